"""Limits the attempts that a client has in progress. The others wait here, where they are not yet sent."""

import heapq
import threading
from collections.abc import Callable
from itertools import count

# The cost of a write is its bytes, and this for each operation and condition. Nodes measure it alike.
KEY_COST = 256
# From this cost on, a write is large.
LARGE_COST = 8 * 2**10
# It allows 40 MB/s at a round trip of 100 ms.
BYTES_MAX = 4 * 2**20
# An attempt counts at least this much, which allows 256.
BYTES_LEAST = 16 * 2**10
# A write may take this many times as long as the last one. A node lets it wait for at least half of that.
PATIENCE_FACTOR = 3


class Turn:
    """The right of one attempt to be sent, now or later."""

    def __init__(self, weight: int) -> None:
        self.weight = weight
        self.is_granted = False
        self.has_ended = False
        self.others = 0
        """The attempts that were in progress when it was granted."""
        self.wake: Callable[[], object] = lambda: None
        """Called after `is_granted` has become true. A driver sets it before it waits."""


class Turns:
    """Grants turns for `BYTES_MAX` together. Full: the turn waits, and the one that is due first is next."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Forgets all turns, as after a fork, which does not copy the threads that have them."""
        # Reentrant, because the garbage collector ends the turn of an abandoned task at any moment.
        self._mutex = threading.RLock()
        self._free = BYTES_MAX
        self.granted = 0
        """The number of attempts in progress."""
        self.patience = 0.0
        """The least time for a patient request. Behind slow ones, a shorter attempt would be repeated."""
        self._waiting: list[tuple[float, int, Turn]] = []
        self._numbers = count()

    def join(self, cost: int, due: float) -> Turn:
        """A turn for a request of this cost. The caller must `end` it, also if it was not granted."""
        turn = Turn(min(max(cost, BYTES_LEAST), BYTES_MAX))
        with self._mutex:
            heapq.heappush(self._waiting, (due, next(self._numbers), turn))
            self._grant()
        return turn

    def end(self, turn: Turn) -> None:
        with self._mutex:
            turn.has_ended = True
            if turn.is_granted:
                self._free += turn.weight
                self.granted -= 1
            self._grant()
            if not self.granted:
                self.patience = 0.0

    def record_success(self, took: float) -> None:
        """Takes the time of a patient request that still has its turn."""
        self.patience = PATIENCE_FACTOR * took

    def _grant(self) -> None:
        while self._waiting and ((first := self._waiting[0][2]).has_ended or first.weight <= self._free):
            turn = heapq.heappop(self._waiting)[2]
            if not turn.has_ended:
                self._free -= turn.weight
                turn.others = self.granted
                self.granted += 1
                turn.is_granted = True
                turn.wake()
