"""Lets one test use both clients: the client for asyncio gets a blocking facade."""

import asyncio
import inspect
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import quorate
from quorate import aio

from .cluster import wait_until

KINDS = ["blocking", "asyncio"]
_END = object()


class Loop:
    """An event loop in a thread."""

    def __init__(self):
        self._loop = asyncio.new_event_loop()
        self._loop.set_default_executor(ThreadPoolExecutor(32))
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()

    def call(self, function, *args, **kwargs):
        async def call():
            result = function(*args, **kwargs)
            return await result if inspect.isawaitable(result) else result

        result = asyncio.run_coroutine_threadsafe(call(), self._loop).result()
        is_wrapped = inspect.isasyncgen(result) or type(result).__module__ == aio.__name__
        return Facade(self, result) if is_wrapped else result

    def close(self):
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()


class Facade:
    """Calls the methods of an object of `quorate.aio` in the loop, and waits for them."""

    def __init__(self, loop, inner):
        self.loop, self.inner = loop, inner

    def __getattr__(self, name):
        member = getattr(self.inner, name)
        return (
            (lambda *args, **kwargs: self.loop.call(member, *args, **kwargs)) if callable(member) else member
        )

    def __enter__(self):
        return self.loop.call(self.inner.__aenter__)

    def __exit__(self, *error):
        return self.loop.call(self.inner.__aexit__, *error)

    def __iter__(self):
        return self

    def __next__(self):
        item = self.loop.call(anext, self.inner, _END)
        if item is _END:
            raise StopIteration
        return item

    def write(self, *args, **kwargs):
        return self.loop.call(self.inner.write, *args, **_with_inner_lock(kwargs))

    def transact(self, function, **kwargs):
        def in_thread(txn):
            return asyncio.to_thread(function, Facade(self.loop, txn))

        return self.loop.call(self.inner.transact, in_thread, **_with_inner_lock(kwargs))


def _with_inner_lock(kwargs):
    return {name: given.inner if name == "holding" else given for name, given in kwargs.items()}


def connect(kind, loop, endpoints, **options):
    if kind == "blocking":
        return quorate.connect(endpoints, **options)
    return loop.call(aio.connect, endpoints, **options)


def resolve_patiently(db, error):
    """The result of a write, as soon as the cluster can tell it."""

    def attempt():
        with suppress(quorate.UnknownOutcome):
            return [db.loop.call(error.resolve) if isinstance(db, Facade) else error.resolve()]

    return wait_until(attempt, f"write {error.request_id} is resolved")[0]


def open_stream(cluster, db):
    """Returns when the requests of a client go through a stream. Needs the fixture `streaming`."""

    def is_counted():
        before = cluster.stream_requests()
        db.get("none")
        return cluster.stream_requests() > before

    wait_until(is_counted, "a node counts a request in a stream")
    return db
