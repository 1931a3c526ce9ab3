"""A worker for a queue of jobs, with asyncio. Start several, then: quorate put job/todo/1 "some text"

A transaction moves a job to `taken/WORKER/`, so one worker runs it. If that worker dies, its lock
expires and another one runs the job again. Its result is stored once in any case.
"""

import asyncio
import random
from contextlib import suppress
from functools import partial
from uuid import uuid4

import quorate.aio
from quorate import ops


async def work(name: str, text: str) -> str:
    print("running", name, flush=True)
    await asyncio.sleep(0.05)
    return text.upper()


async def find(db: quorate.aio.Client, limit: int) -> list[bytes]:
    """The jobs of dead workers, or else the first ones. In a transaction, these scans would conflict."""
    taken = [entry.key async for entry in db.scan(prefix="taken/")]
    locks = await db.get_many(b"job/worker/" + key.split(b"/")[1] for key in taken)
    lost = [key for key, lock in zip(taken, locks, strict=True) if not lock]
    return lost or [entry.key async for entry in db.scan(prefix="job/todo/", limit=limit)]


async def take(key: bytes, worker: str, txn: quorate.aio.Transaction) -> tuple[str, str] | None:
    if (text := await txn.get(key)) is None:
        return None
    name = key.decode().split("/", 2)[2]
    txn.delete(key)
    txn.put(f"taken/{worker}/{name}", text)
    return name, text.decode()


async def serve(db: quorate.aio.Client, worker: str) -> None:
    lock, limit = db.lock(f"job/worker/{worker}", ttl=30), 1
    async with lock, db.watch(prefix="job/", current=True) as watch:
        async for _ in watch:
            while keys := await find(db, limit):
                if job := await db.transact(partial(take, random.choice(keys), worker), holding=lock):
                    result = ops.put(f"result/{job[0]}", await work(*job))
                    await db.write([ops.delete(f"taken/{worker}/{job[0]}"), result], holding=lock)
                limit = max(limit - 1, 1) if job else min(limit + 8, 100)  # More choice, fewer conflicts.


async def main() -> None:
    async with quorate.aio.connect(timeout=None) as db:
        while True:
            with suppress(quorate.LockLost):
                await serve(db, uuid4().hex)


if __name__ == "__main__":
    asyncio.run(main())
