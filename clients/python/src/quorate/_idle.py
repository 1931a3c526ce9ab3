"""Lets idle clients ask for the members, so that they outlast the replacement of all their nodes.

One thread of the process looks at all clients. It keeps none of them alive, and ends after the last one.
"""

import atexit
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Protocol
from weakref import WeakSet

from quorate import _process

TICK = 1.0
# How long a fork or the end of the program waits for a node, and then for the thread whose call was ended.
ANSWER_DELAY_MAX = 0.25
THREAD_END_MAX = 1.0


class Learner(Protocol):
    """A driver."""

    def maybe_learn(self) -> None:
        """Begins to ask for the members, or to follow the leaders, if that is due. Does not wait."""


@dataclass(eq=False)
class _Round:
    """A thread that works for one client in the background."""

    interrupt: Callable[[], None]
    job: "Future[None]" = field(default_factory=Future)
    has_finished: threading.Event = field(default_factory=threading.Event)


class _Schedule:
    """The clients of one process. gRPC can crash if a call is open at a fork, or when the program ends."""

    def __init__(self) -> None:
        self.learners: WeakSet[Learner] = WeakSet()
        self.rounds: set[_Round] = set()
        self._mutex = threading.RLock()
        self._has_thread = False
        self._pauses = 0

    def add(self, learner: Learner) -> None:
        # Without a thread, requests still work.
        with self._mutex, suppress(RuntimeError):
            self.learners.add(learner)
            if not self._has_thread:
                _process.start_thread(_process.IDLE_THREAD, self._run)
                self._has_thread = True

    def remove(self, learner: Learner) -> None:
        with self._mutex:
            self.learners.discard(learner)

    def admit(self, started: _Round) -> bool:
        with self._mutex:
            if not self._pauses:
                self.rounds.add(started)
            return not self._pauses

    def pause(self) -> None:
        """Returns when no round is in gRPC."""
        with self._mutex:
            self._pauses += 1
            rounds = list(self.rounds)
        for each in rounds:
            each.job.cancel()
        for each in rounds:
            if not each.has_finished.wait(ANSWER_DELAY_MAX / len(rounds)):
                each.interrupt()
        for each in rounds:
            each.has_finished.wait(THREAD_END_MAX)

    def resume(self) -> None:
        with self._mutex:
            self._pauses -= 1

    def _run(self) -> None:
        sleep(TICK)
        # A greenlet continues in the child of a fork, which has another schedule.
        while self is _schedule and self._tick():
            sleep(TICK)

    def _tick(self) -> bool:
        with self._mutex:
            for learner in [] if self._pauses else list(self.learners):
                learner.maybe_learn()
            self._has_thread = bool(self.learners)
            return self._has_thread


_schedule = _Schedule()


def follow(learner: Learner) -> None:
    if learner not in _schedule.learners:
        _schedule.add(learner)


def forget(learner: Learner) -> None:
    _schedule.remove(learner)


def start_round(work: Callable[["Future[None]"], None], interrupt: Callable[[], None]) -> bool:
    """Returns whether it began. `work` must end when its job is cancelled, and `interrupt` end its call."""
    started, rounds = _Round(interrupt), _schedule.rounds

    def run() -> None:
        try:
            work(started.job)
        finally:
            rounds.discard(started)
            started.has_finished.set()

    if not _schedule.admit(started):
        return False
    try:
        _process.start_thread(_process.IDLE_THREAD, run)
    except RuntimeError:
        rounds.discard(started)
        return False
    return True


def sleep(seconds: float) -> None:
    if _process.has_gevent():
        # Otherwise `gevent.wait()` would wait for this greenlet.
        sys.modules["gevent"].sleep(seconds, ref=False)
    else:
        # The tests of an application may replace `time.sleep`.
        threading.Event().wait(seconds)


def _continue_in_child() -> None:
    """A child that gRPC cannot serve safely may never use its inherited clients, and must not crash."""
    global _schedule
    learners, _schedule = list(_schedule.learners), _Schedule()
    for learner in learners if _process.is_child_safe else []:
        follow(learner)


atexit.register(lambda: _schedule.pause())
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=lambda: _schedule.pause(),
        after_in_parent=lambda: _schedule.resume(),
        after_in_child=_continue_in_child,
    )
