"""The programs in `examples` and the code in the README."""

import re
import subprocess
import sys
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import NamedTemporaryFile

from quorate import ops

from .cluster import PATIENCE, wait_until

ROOT = Path(__file__).parents[2]
PER_ROUND = 8
PRICE = 3


def test_readme_prints_what_it_says(cluster):
    code = "\n".join(re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL))
    command = [sys.executable, "-c", code]
    result = subprocess.run(
        command, env=cluster.environment, capture_output=True, text=True, timeout=PATIENCE
    )
    assert result.returncode == 0, result.stderr
    assert result.stdout.splitlines() == re.findall(r"# prints: (.*)", code)


def test_examples_are_short():
    lengths = {path.name: len(path.read_text().splitlines()) for path in ROOT.glob("examples/*.py")}
    assert sorted(lengths) == ["jobs.py", "shop.py", "test_shop.py"]
    assert lengths["jobs.py"] < 60
    assert lengths["shop.py"] <= 200


@contextmanager
def example(cluster, name, outputs):
    """Each process gets its own file in `outputs`. In a shared file, unbuffered lines would be mixed."""
    command = [sys.executable, ROOT / "examples" / name]
    outputs.mkdir(exist_ok=True)
    with (
        NamedTemporaryFile(dir=outputs, delete=False) as file,
        subprocess.Popen(command, env=cluster.environment, stdin=subprocess.PIPE, stdout=file) as process,
    ):
        try:
            yield process
            assert process.poll() is None, f"{name} has ended"
        finally:
            process.kill()


def test_each_order_is_charged_once_and_each_job_runs_once_while_nodes_are_killed(cluster, connect, tmp_path):
    db = connect("blocking", cluster.endpoints)
    setup = f"product pen office {PRICE}\nrestock pen 1000\ndeposit ann 1000\n"
    command = [sys.executable, ROOT / "examples/shop.py"]
    subprocess.run(command, env=cluster.environment, input=setup, text=True, check=True, timeout=PATIENCE)
    charged, ran = tmp_path / "shop", tmp_path / "jobs"
    count = 0
    with ExitStack() as stack:
        shops = [stack.enter_context(example(cluster, "shop.py", charged)) for _ in range(2)]
        for _ in range(2):
            stack.enter_context(example(cluster, "jobs.py", ran))
        for node in cluster.nodes:
            submit(db, shops, range(count, count + PER_ROUND))
            # The node fails in the middle of the work, and more work arrives while it is down.
            wait_for_work(charged, ran, count + 1)
            node.kill()
            submit(db, shops, range(count + PER_ROUND, count + 2 * PER_ROUND))
            count += 2 * PER_ROUND
            wait_for_work(charged, ran, count)
            cluster.recover()
        wait_until(lambda: len(list(db.scan(prefix="result/"))) == count, "all jobs are finished")
    assert sorted(checkouts(charged)) == sorted(f"checkout {n} ann: charged {PRICE}" for n in range(count))
    totals = [int(entry.value) for entry in db.get_many(["balance/ann", "stock/pen"])]
    assert [*totals, db.count(prefix="order/")] == [1000 - PRICE * count, 1000 - count, count]
    assert sorted(lines(ran)) == sorted(f"running {number}" for number in range(count))
    assert [entry.text for entry in db.scan(prefix="result/")] == ["TEXT"] * count
    assert [*db.scan(prefix="job/todo/"), *db.scan(prefix="taken/")] == []


def test_job_of_a_dead_worker_runs_before_the_queue(cluster, connect, tmp_path):
    db, ran = connect("blocking", cluster.endpoints), tmp_path / "jobs"
    jobs = ["job/todo/a", "job/todo/b", "taken/alive/c", "taken/dead/d", "job/worker/alive"]
    db.write(ops.put(key, "text") for key in jobs)
    with example(cluster, "jobs.py", ran):
        wait_until(lambda: db.get("result/b"), "the queue is empty")
        db.delete("job/worker/alive")
        wait_until(lambda: db.get("result/c"), "the job of the other worker is finished")
    assert lines(ran) == [f"running {name}" for name in "dabc"]
    db.write(ops.delete(f"result/{name}") for name in "abcd")


def submit(db, shops, numbers):
    db.write(ops.put(f"job/todo/{number}", "text") for number in numbers)
    for number in numbers:
        shop = shops[number % len(shops)]
        shop.stdin.write(b"\npick %d pen 1\ncheckout %d ann\n" % (number, number))
        shop.stdin.flush()


def lines(outputs):
    return [line for path in outputs.iterdir() for line in path.read_text().splitlines()]


def checkouts(outputs):
    return [line for line in lines(outputs) if line.startswith("checkout")]


def wait_for_work(charged, ran, count):
    wait_until(lambda: len(checkouts(charged)) >= count, f"{count} orders end")
    wait_until(lambda: len(lines(ran)) >= count, f"{count} jobs run")
