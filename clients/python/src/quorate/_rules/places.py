"""Limits the transactions that a client runs at once, while nodes report that commits wait.

The reads of a run become outdated while its commit waits in a node. So a run waits here instead, before its
first read. A function can begin another transaction, so places expire. The waiters check that.
"""

import math
import threading
from bisect import insort
from collections.abc import Callable
from dataclasses import dataclass, field

from quorate._rules.effects import Steps, Wait
from quorate._rules.failures import NO_TURN
from quorate._rules.retries import reserve_of
from quorate._rules.turns import Turn

LIMIT_MAX = 1024.0
LIMIT_MIN = 4.0
# A commit that has waited for longer lowers the limit by `DECREASE`.
WAIT_GOAL = 0.1
DECREASE = 0.5
# Any other one adds this for each transaction per place. So clients get places in proportion to their demand.
INCREASE = 0.05
# A run is starving if it asks for a place this long after the first run of its transaction has ended.
STARVING_AFTER = 0.5
STARVING_FACTOR = 0.8
STARVING_LIMIT_MIN = 8.0
# How long a function and a commit keep their place.
FUNCTION_MAX = 1.0
COMMIT_MAX = 4.0
ID_AGE_MAX = 10.0


@dataclass(eq=False)
class RunPlace:
    """Belongs to one run of the transaction that `began` then."""

    began: float
    turn: Turn = field(default_factory=lambda: Turn(0))
    has_waited: bool = False
    is_starving: bool = False
    until: float = math.inf
    is_committing: bool = False


class Places:
    """The places of a client and of those derived from it. Full: runs wait, the oldest first. Thread-safe."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self.reset()

    def reset(self) -> None:
        """Forgets all runs, as after a fork, which does not copy their threads."""
        # Reentrant, because the garbage collector ends the run of an abandoned task at any moment.
        self._mutex = threading.RLock()
        self.limit = LIMIT_MAX
        self._holders: set[RunPlace] = set()
        self._waiting: list[RunPlace] = []
        self._next_expiry = -math.inf

    def join(self, began: float, first_ended: float | None = None) -> RunPlace:
        """Takes a place or begins to wait. The caller must `leave` in both cases."""
        place = RunPlace(began)
        place.is_starving = first_ended is not None and self._now() - first_ended > STARVING_AFTER
        with self._mutex:
            insort(self._waiting, place, key=lambda other: other.began)
            self._grant()
            place.has_waited = not place.turn.is_granted
        return place

    def wait(self, place: RunPlace, deadline: float) -> Steps[None]:
        """Raises `Unavailable` if the place is not granted in time."""
        end = deadline - reserve_of(deadline - self._now())
        while not place.turn.is_granted:
            if self._now() >= end:
                raise NO_TURN.error()
            yield Wait(place.turn, max(min(self._next_expiry, end) - self._now(), 0))
            self._expire()

    def begin_commit(self, place: RunPlace) -> float:
        """Returns the age for the request id. Nodes serve older ids first, so the wait here counts there."""
        now = self._now()
        place.until, place.is_committing = now + COMMIT_MAX, True
        return min(now - place.began, ID_AGE_MAX) if place.has_waited else 0

    def adapt(self, waited: float) -> None:
        """Takes the wait of a commit in a node, before its run leaves."""
        with self._mutex:
            used = len(self._holders)
            if waited > WAIT_GOAL:
                self.limit = max(min(self.limit, used) - DECREASE, LIMIT_MIN)
            else:
                self.limit = min(self.limit + INCREASE * (used + len(self._waiting)) / self.limit, LIMIT_MAX)

    def leave(self, place: RunPlace) -> None:
        """Ends the run or its wait, unless that has happened."""
        if place.turn.has_ended:
            return
        with self._mutex:
            place.turn.has_ended = True
            if place.is_starving:
                self._maybe_shrink()
            self._holders.discard(place)
            if not place.turn.is_granted and place in self._waiting:
                self._waiting.remove(place)
            self._grant()
            if not self._holders:
                self.limit = LIMIT_MAX

    def _maybe_shrink(self) -> None:
        """A hot key serves one run at a time, so it keeps up only while runs are short.

        That needs fewer runs than the queue of a node admits. At the maximum, no node has reported waits.
        """
        if self.limit < LIMIT_MAX:
            used = min(self.limit, len(self._holders))
            self.limit = max(STARVING_FACTOR * used, min(self.limit, STARVING_LIMIT_MIN))

    def _grant(self) -> None:
        while self._waiting and len(self._holders) < self.limit:
            place = self._waiting.pop(0)
            place.until = self._now() + FUNCTION_MAX
            self._holders.add(place)
            place.turn.is_granted = True
            place.turn.wake()

    def _expire(self) -> None:
        with self._mutex:
            if (now := self._now()) < self._next_expiry:
                return
            self._next_expiry = now + FUNCTION_MAX
            for place in self._holders.copy():
                if place.until > now:
                    self._next_expiry = min(self._next_expiry, place.until)
                    continue
                if not place.is_committing:
                    self.adapt(0)
                self._holders.discard(place)
            self._grant()
