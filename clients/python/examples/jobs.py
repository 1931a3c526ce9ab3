"""A worker for a queue of jobs, with asyncio. Start as many as you like, then add jobs:

    quorate put job/todo/1 "some text"

A job runs under a lock, so one worker runs it. If that worker dies, the lock expires and another one runs the
job again. Its result is stored once in any case.
"""

import asyncio
from contextlib import suppress

import quorate.aio
from quorate import ops


async def work(name: str, text: str) -> str:
    print("running", name, flush=True)
    await asyncio.sleep(0.05)
    return text.upper()


async def run_if_free(db: quorate.aio.Client, name: str) -> None:
    async with db.lock(f"job/lock/{name}", ttl=30, wait=0) as lock:
        # Another worker may have finished the job just before.
        job = await db.get(f"job/todo/{name}")
        if job is None:
            return
        result = await work(name, job.text)
        await db.write([ops.delete(job.key), ops.put(f"result/{name}", result)], holding=lock)


async def main() -> None:
    async with quorate.aio.connect(timeout=None) as db, db.watch(prefix="job/", current=True) as watch:
        async for event in watch:
            if not isinstance(event, quorate.Put | quorate.Delete):
                continue
            _, kind, name = event.key.decode().split("/", 2)
            is_new = kind == "todo" and isinstance(event, quorate.Put)
            is_unlocked = kind == "lock" and isinstance(event, quorate.Delete)
            if (is_new or is_unlocked) and await db.get(f"job/todo/{name}"):
                with suppress(quorate.LockTimeout, quorate.LockLost):
                    await run_if_free(db, name)


if __name__ == "__main__":
    asyncio.run(main())
