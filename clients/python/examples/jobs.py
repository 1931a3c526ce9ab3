"""A worker for a queue of jobs, with asyncio. Start as many as you like, then add jobs:

    quorate put job/todo/1 "some text"

A transaction moves the first job to `taken/WORKER/`, so one worker runs it. If that worker dies, its lock
expires and another one runs the job again. Its result is stored once in any case.
"""

import asyncio
from contextlib import suppress
from uuid import uuid4

import quorate.aio
from quorate import ops


async def work(name: str, text: str) -> str:
    print("running", name, flush=True)
    await asyncio.sleep(0.05)
    return text.upper()


async def take(txn: quorate.aio.Transaction, worker: str) -> tuple[str, str] | None:
    """Takes a job of a dead worker, or else the first one of the queue."""
    taken = await txn.scan(prefix="taken/")
    lost = [(key, text) for key, text in taken if not await txn.get(b"job/worker/" + key.split(b"/")[1])]
    # Because of the limit, new jobs behind the first one cause no conflict.
    for key, text in lost or await txn.scan(prefix="job/todo/", limit=1):
        name = key.decode().split("/", 2)[2]
        txn.delete(key)
        txn.put(f"taken/{worker}/{name}", text)
        return name, text.decode()
    return None


async def serve(db: quorate.aio.Client, worker: str) -> None:
    lock = db.lock(f"job/worker/{worker}", ttl=30)
    async with lock, db.watch(prefix="job/", current=True) as watch:
        async for _ in watch:
            while job := await db.transact(lambda txn: take(txn, worker), holding=lock):
                name, text = job
                result = ops.put(f"result/{name}", await work(name, text))
                await db.write([ops.delete(f"taken/{worker}/{name}"), result], holding=lock)


async def main() -> None:
    async with quorate.aio.connect(timeout=None) as db:
        while True:
            with suppress(quorate.LockLost):
                await serve(db, uuid4().hex)


if __name__ == "__main__":
    asyncio.run(main())
