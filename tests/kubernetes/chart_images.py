"""The images of a run, as files for containerd. Docker keeps none of them."""

import re
import shutil
import subprocess
from pathlib import Path

from chart_rendering import ROOT

# The last release, as in tests/upgrade.
EARLIER_COMMIT = re.findall(r"release=\$\{1:-(\w+)\}", (ROOT / "tests/upgrade").read_text())[0]
# The first process of each pod, which only keeps its namespaces open.
PAUSE_SOURCE = "#include <unistd.h>\nint main(void) { return pause(); }\n"
PAUSE_DOCKERFILE = 'FROM scratch\nCOPY pause /pause\nENTRYPOINT ["/pause"]\n'


def name_of(work: Path, image: str) -> str:
    """The name of `pause`, `present` or `earlier`. Each run has its own."""
    return f"localhost/{image}:{work.name}"


def files(work: Path) -> list[Path]:
    return sorted((work / "images").glob("*.tar"))


def build(work: Path, binary: Path) -> None:
    pause = work / "images/pause"
    pause.mkdir(parents=True)
    compiler = ["cc", "-static", "-x", "c", "-o", str(pause / "pause"), "-"]
    subprocess.run(compiler, input=PAUSE_SOURCE, text=True, check=True)
    (pause / "Dockerfile").write_text(PAUSE_DOCKERFILE)
    save(work, pause)

    build_quorate(work, "present", ROOT, binary)


def build_earlier(work: Path, binary: Path) -> None:
    """Also writes the folder `deploy` of the last release to `earlier`."""
    checkout = work / "earlier"
    checkout.mkdir()
    git = ["git", "-c", f"safe.directory={ROOT}", "archive", EARLIER_COMMIT, "deploy"]
    archive = subprocess.check_output(git, cwd=ROOT)
    subprocess.run(["tar", "--extract"], input=archive, cwd=checkout, check=True)
    build_quorate(work, "earlier", checkout, binary)


def build_quorate(work: Path, image: str, checkout: Path, binary: Path) -> None:
    """As deploy/build, but without the licenses, and outside of the checkout."""
    context = work / "images" / image
    (context / "deploy/image/doc").mkdir(parents=True)
    shutil.copy(checkout / "deploy/Dockerfile.scratch", context / "Dockerfile")
    subprocess.run(["strip", "--strip-debug", "-o", context / "deploy/image/quorate", binary], check=True)
    save(work, context)


def save(work: Path, context: Path) -> None:
    name = name_of(work, context.name)
    options = ["--quiet", "--no-cache", "--force-rm", "--network=none"]
    try:
        subprocess.check_output(["docker", "build", *options, "--tag", name, context])
        subprocess.run(["docker", "save", "--output", f"{context}.tar", name], check=True)
    finally:
        subprocess.run(["docker", "image", "rm", name], capture_output=True)
