"""Control groups for the machines of one run. Each kubelet takes its group for the root of all groups."""

import contextlib
import errno
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")
IS_VERSION_2 = (ROOT / "cgroup.controllers").exists()
NEEDED = {"cpu", "cpuset", "memory", "pids"}


def hierarchies() -> dict[str, Path]:
    """The folders below which a run may have groups, by the controllers of their hierarchy."""
    if IS_VERSION_2:
        # The group of this process has processes, so it cannot pass controllers on.
        return {",".join((ROOT / "cgroup.subtree_control").read_text().split()): ROOT}

    entries = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    own = {names: ROOT / names.removeprefix("name=") / path[1:] for _, names, path in entries if names}
    return {names: folder for names, folder in own.items() if folder.is_dir()}


def obstacle() -> str | None:
    missing = NEEDED - set(",".join(hierarchies()).split(","))
    return f"the control groups of this machine lack {', '.join(sorted(missing))}" if missing else None


@contextlib.contextmanager
def created(run: str) -> Iterator[None]:
    folders = [parent / run for parent in hierarchies().values()]
    try:
        for folder in folders:
            create(folder)
        print(f"version {2 if IS_VERSION_2 else 1} of control groups", flush=True)
        yield
    finally:
        for folder in folders:
            remove(folder)


def create(folder: Path) -> None:
    if IS_VERSION_2:
        pass_controllers_on(folder.parent)
    folder.mkdir()

    # In version 1, a new group has no processor and no memory node.
    for name in ["cpuset.cpus", "cpuset.mems"]:
        if not IS_VERSION_2 and (folder / name).exists():
            (folder / name).write_text((folder.parent / name).read_text())


def pass_controllers_on(folder: Path) -> None:
    """Changes nothing where that was done, as in the root of the host."""
    passed_on = folder / "cgroup.subtree_control"
    if not passed_on.read_text().strip():
        names = (folder / "cgroup.controllers").read_text().split()
        passed_on.write_text(" ".join(f"+{name}" for name in names))


def remove(folder: Path) -> None:
    """A group stays busy until the kernel has ended its killed processes."""
    end = time.monotonic() + 60
    while folder.exists():
        try:
            for file in sorted(folder.rglob("cgroup.procs"), key=lambda path: -len(path.parts)):
                file.parent.rmdir()
        except OSError as error:
            if error.errno != errno.EBUSY or time.monotonic() > end:
                raise
            time.sleep(0.2)


def enter(run: str, group: str) -> None:
    """Moves this process into a new group of the run."""
    for parent in hierarchies().values():
        create(parent / run / group)
        (parent / run / group / "cgroup.procs").write_text("0")


def mount_as_root() -> None:
    """In new namespaces for mounts and control groups: hides all groups above that of this process."""
    controllers = [line.split(":")[1] for line in Path("/proc/self/cgroup").read_text().splitlines()]
    subprocess.run(["umount", "--recursive", ROOT], check=True)
    if IS_VERSION_2:
        subprocess.run(["mount", "--types=cgroup2", "cgroup2", ROOT], check=True)
        create_leaf_for_processes()
        return

    subprocess.run(["mount", "--types=tmpfs", "cgroup", ROOT], check=True)
    for names in filter(None, controllers):
        folder = ROOT / names.removeprefix("name=")
        options = f"none,{names}" if names.startswith("name=") else names
        folder.mkdir()
        subprocess.run(["mount", "--types=cgroup", "--options", options, "cgroup", folder], check=True)


def create_leaf_for_processes() -> None:
    """In version 2, only a group without processes can pass controllers on to those of pods."""
    (ROOT / "machine").mkdir()
    (ROOT / "machine/cgroup.procs").write_text("0")
    pass_controllers_on(ROOT)
