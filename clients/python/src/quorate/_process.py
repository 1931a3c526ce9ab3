"""Adapts gRPC to the process around it: to forks and to gevent."""

import _thread
import functools
import os
import sys
import threading
import warnings
from collections.abc import Callable
from typing import Protocol
from weakref import WeakSet

import grpc

# With earlier releases, gRPC can crash after any fork.
_GRPC_FOR_FORKS = (1, 86)
# Threads with this name have left gRPC before a fork.
IDLE_THREAD = "quorate-idle"


class Forkable(Protocol):
    """A driver."""

    def has_watch(self) -> bool: ...

    def continue_in_child(self) -> None: ...


_DRIVERS: WeakSet[Forkable] = WeakSet()

inherited: list[object] = []
"""The channels and calls of the parent process. The garbage collector must not close them in a child."""

is_child_safe = False
"""Whether gRPC is certain to work in the child of the latest fork."""


def follow_forks(driver: Forkable) -> None:
    _DRIVERS.add(driver)


def maybe_adapt_to_gevent() -> None:
    """If gevent has replaced the threads, a wait in gRPC would stop all of them."""
    if has_gevent():
        _adapt_to_gevent(os.getpid())


def start_thread(name: str, function: Callable[[], None]) -> None:
    """Starts a daemon thread. It may run even if this call is interrupted."""
    if has_gevent():
        # A greenlet continues after a fork. `threading` forgets it there, and would fail at its end.
        _thread.start_new_thread(function, ())
    else:
        threading.Thread(target=function, name=name, daemon=True).start()


def has_gevent() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


@functools.cache
def _adapt_to_gevent(_process: int) -> None:
    from grpc.experimental.gevent import init_gevent

    init_gevent()


def _warn_of_fork() -> None:
    """gRPC does not prepare for a fork while one of its threads waits for a response."""
    if any(driver.has_watch() for driver in list(_DRIVERS)):
        message = (
            "gRPC may crash after a fork while a watch of Quorate is open or a lock is awaited; "
            "fork before that, or start processes with the method spawn"
        )
        warnings.warn(message, RuntimeWarning, stacklevel=2)


def _judge_fork() -> None:
    """Any other thread may be in gRPC, also for another library."""
    global is_child_safe
    release = tuple(int(part) for part in grpc.__version__.split(".")[:2])
    others = {thread for thread in threading.enumerate() if thread.name != IDLE_THREAD}
    has_watch = any(driver.has_watch() for driver in list(_DRIVERS))
    is_child_safe = release >= _GRPC_FOR_FORKS and others <= {threading.current_thread()} and not has_watch


def _continue_in_child() -> None:
    for driver in list(_DRIVERS):
        driver.continue_in_child()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_judge_fork)
    os.register_at_fork(before=_warn_of_fork, after_in_child=_continue_in_child)
