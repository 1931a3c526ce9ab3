"""One turn of `cargo bench -- contention --python PATH`, on the cluster in `QUORATE_ENDPOINTS`.

    contention.py queue|example CLIENTS SECONDS

The jobs are below `job/todo/`. Prints the jobs that were done in time, the runs of their transactions, the
failures, and the seconds of the slowest transaction.
"""

import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import quorate

EXAMPLE = Path(__file__).parents[1] / "examples" / "jobs.py"


@dataclass
class Counts:
    done: int = 0
    runs: int = 0
    failed: int = 0
    slowest: float = 0


def take_jobs(end: float) -> Counts:
    counts = Counts()

    def take_first(txn: quorate.Transaction) -> None:
        counts.runs += time.monotonic() < end
        [(key, text)] = txn.scan(prefix="job/todo/", limit=1)
        txn.delete(key)
        txn.put(b"taken/" + key, text)

    with quorate.connect() as db:
        while (began := time.monotonic()) < end:
            try:
                db.transact(take_first)
                counts.done += time.monotonic() < end
            except quorate.QuorateError:
                counts.failed += 1
            counts.slowest = max(counts.slowest, time.monotonic() - began)
    return counts


def queue(clients: int, seconds: float) -> Counts:
    """Each thread has a client of its own."""
    with ThreadPoolExecutor(clients) as threads:
        each = list(threads.map(take_jobs, [time.monotonic() + seconds] * clients))
    done, runs = sum(one.done for one in each), sum(one.runs for one in each)
    return Counts(done, runs, sum(one.failed for one in each), max(one.slowest for one in each))


def example(clients: int, seconds: float) -> Counts:
    """Each worker is a process. The time begins when all have their locks."""
    workers = [subprocess.Popen([sys.executable, EXAMPLE], stdout=subprocess.DEVNULL) for _ in range(clients)]
    try:
        with quorate.connect() as db:
            while len(list(db.scan(prefix="job/worker/"))) < clients and not ended(workers):
                time.sleep(0.1)
            before = len(list(db.scan(prefix="result/")))
            time.sleep(seconds)
            return Counts(done=len(list(db.scan(prefix="result/"))) - before, failed=ended(workers))
    finally:
        for worker in workers:
            worker.kill()
            worker.wait()


def ended(workers: list[subprocess.Popen[bytes]]) -> int:
    return sum(worker.poll() is not None for worker in workers)


if __name__ == "__main__":
    counts = {"queue": queue, "example": example}[sys.argv[1]](int(sys.argv[2]), float(sys.argv[3]))
    print(counts.done, counts.runs, counts.failed, counts.slowest)
