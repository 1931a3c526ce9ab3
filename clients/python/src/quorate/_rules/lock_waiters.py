"""Limits how many waiters try to take a lock after it has become free.

No result depends on it: the condition of the write decides. Waiters in one client form a line. Those in
different clients draw a pause.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TypeAlias

from quorate._rules.turns import Turn

# These watch the key and try. The second has its watch open when the first takes the lock.
FRONT_WAITERS = 2
# Of 60 waiters, about four draw the first slot.
SLOTS_MAX = 16
# Limits slots times missed handovers. After 512 of those, a waiter no longer pauses, so it cannot starve.
SLOTS_BY_MISSED_MAX = 1024
SLOT_MIN = 0.005
# A slow write during an outage must not leave the lock free for long.
SLOT_MAX = 0.1

LockName: TypeAlias = tuple[str, bytes]
"""A key with its keyspace."""


class LockLines:
    """The lines of a client, in the order of arrival. The calls in progress limit them. Thread-safe."""

    def __init__(self) -> None:
        # Reentrant, because the garbage collector ends the turn of an abandoned task at any moment.
        self._mutex = threading.RLock()
        self._lines: dict[LockName, list[Turn]] = {}

    def is_front_full(self, name: LockName) -> bool:
        return len(self._lines.get(name, ())) >= FRONT_WAITERS

    @contextmanager
    def join(self, name: LockName) -> Iterator[Turn]:
        """The turn is granted when the waiter is at the front."""
        turn = Turn(0)
        with self._mutex:
            line = self._lines.setdefault(name, [])
            line.append(turn)
            _grant_front(line)
        try:
            yield turn
        finally:
            with self._mutex:
                line.remove(turn)
                _grant_front(line)
                if not line:
                    self._lines.pop(name, None)


def pause(missed: int, last_try: float, jitter: float) -> float:
    """The time between a deletion and the try of a waiter that has missed so many handovers.

    It is a drawn number of slots, each long enough to see the write of a waiter in an earlier one. Only
    missed handovers show that there are many waiters, so the slots first become more. They become fewer
    again, so that old waiters win.
    """
    slots = min(missed, SLOTS_MAX, SLOTS_BY_MISSED_MAX // max(missed, 1))
    return min(max(2 * last_try, SLOT_MIN), SLOT_MAX) * int(slots * jitter)


def _grant_front(line: list[Turn]) -> None:
    for turn in line[:FRONT_WAITERS]:
        if not turn.is_granted:
            turn.is_granted = True
            turn.wake()
