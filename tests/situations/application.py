"""The application that programs.py describes, with a first argument that selects `python` or `asyncio`."""

import asyncio
import sys
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import quorate

PAUSE = 0.5
WRITE_PAUSE = 0.02
WRITES_AT_ONCE = 4


def run_blocking(
    task: str, key: str, endpoints: str, tls_dir: str, token_file: str, timeout: int, ttl: int
) -> None:
    with quorate.connect(endpoints, timeout=timeout, tls_dir=tls_dir, token_file=token_file) as db:
        if task == "requests":
            while True:
                try:
                    db.put(key, "value")
                    db.get(key)
                    print("done")
                except quorate.UnknownOutcome as error:
                    print_results([error])
                time.sleep(PAUSE)
        elif task == "writes":
            with ThreadPoolExecutor(WRITES_AT_ONCE) as threads:
                while True:
                    puts = [threads.submit(db.put, key, "value") for _ in range(WRITES_AT_ONCE)]
                    print_results([put.exception() for put in puts])
                    time.sleep(WRITE_PAUSE)
        elif task == "lock":
            with db.lock(key, ttl=ttl) as lock:
                print("held")
                while lock.held:
                    time.sleep(PAUSE)
        else:
            with db.watch(prefix=key, current=task == "mirror") as watch:
                for event in watch:
                    print_event(event)


async def run_asyncio(
    task: str, key: str, endpoints: str, tls_dir: str, token_file: str, timeout: int, ttl: int
) -> None:
    async with quorate.aio.connect(endpoints, timeout=timeout, tls_dir=tls_dir, token_file=token_file) as db:
        if task == "requests":
            while True:
                # Concurrent requests use the stream.
                print_results(await asyncio.gather(db.get(key), db.put(key, "value"), return_exceptions=True))
                await asyncio.sleep(PAUSE)
        elif task == "writes":
            while True:
                puts = [db.put(key, "value") for _ in range(WRITES_AT_ONCE)]
                print_results(await asyncio.gather(*puts, return_exceptions=True))
                await asyncio.sleep(WRITE_PAUSE)
        elif task == "lock":
            async with db.lock(key, ttl=ttl):
                print("held")
                await asyncio.Event().wait()
        else:
            async with db.watch(prefix=key, current=task == "mirror") as watch:
                async for event in watch:
                    print_event(event)


def print_results(results: Sequence[object]) -> None:
    errors = [result for result in results if isinstance(result, BaseException)]
    print("done\n" * (len(results) - len(errors)), end="")
    for error in errors:
        if not isinstance(error, quorate.UnknownOutcome) or "another cluster now" not in str(error):
            raise error
        print("unknown")


def print_event(event: quorate.Event) -> None:
    key = event.key.decode() if isinstance(event, quorate.Put | quorate.Delete) else ""
    print(type(event).__name__.lower(), key)


if __name__ == "__main__":
    client, task, key, endpoints, tls_dir, token_file, timeout, ttl = sys.argv[1:]
    if client == "asyncio":
        asyncio.run(run_asyncio(task, key, endpoints, tls_dir, token_file, int(timeout), int(ttl)))
    else:
        run_blocking(task, key, endpoints, tls_dir, token_file, int(timeout), int(ttl))
