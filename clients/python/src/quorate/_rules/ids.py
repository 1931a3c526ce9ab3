"""Request ids, which make the retries of a write safe.

A shard recognizes late repetitions by the time in the id. So ids have the time of the cluster's clock.
"""

import math
from uuid import UUID
from weakref import WeakKeyDictionary

from quorate._rules.effects import Environment
from quorate._rules.failures import Failure
from quorate.errors import QuorateError, UnknownOutcome
from quorate.v1.kv_pb2 import ROLE_LEADER, Answered

# Leaders whose clocks differ by hours could refuse the ids alternately.
ATTEMPTS_FOR_TIME_MAX = 8
RANDOM_BYTES = 10
# Reading random bytes lets the writer of a stream run. Once for each id, it would make its messages small.
RANDOMS_AT_ONCE = 64


def uuid7(wall_ms: int, random: bytes) -> UUID:
    bits = int.from_bytes(random, "big") & ~(0xF << 76 | 0b11 << 62)
    return UUID(int=wall_ms % 2**48 << 80 | 7 << 76 | 0b10 << 62 | bits)


def wall_ms_of(request_id: UUID) -> int:
    return request_id.int >> 80


class RequestIds:
    """Creates the ids of one client."""

    def __init__(self, environment: Environment) -> None:
        self._environment = environment
        self._offset_ms = 0
        self._randoms: tuple[object, list[bytes]] = None, []
        self.clusters: WeakKeyDictionary[UUID, bytes] = WeakKeyDictionary()
        """Those that may have applied a write. No other one would recognize its id."""

    def new(self, age: float = 0) -> UUID:
        wall_ms = self._environment.wall_ms()
        return uuid7(wall_ms + self._offset_ms - int(age * 1000), self._take_random(wall_ms))

    def observe(self, answered: Answered) -> None:
        # Leaders assign timestamps. The clock of a follower may be far behind.
        if answered.role == ROLE_LEADER and answered.timestamp:
            self.observe_wall(answered.timestamp >> 16)

    def observe_wall(self, cluster_ms: int) -> None:
        self._offset_ms = cluster_ms - self._environment.wall_ms()

    def _take_random(self, wall_ms: int) -> bytes:
        """A copy of the process, from a fork or from a restored image, must not use the same bytes."""
        owner = self._environment.process_id(), wall_ms // 100
        earlier_owner, randoms = self._randoms
        try:
            if owner == earlier_owner:
                return randoms.pop()
        except IndexError:
            pass
        read = self._environment.random_bytes(RANDOMS_AT_ONCE * RANDOM_BYTES)
        first, *others = [read[start : start + RANDOM_BYTES] for start in range(0, len(read), RANDOM_BYTES)]
        self._randoms = owner, others
        return first


class PendingWrite:
    """The id of one write, and whether an attempt may have been applied. Then the id never changes."""

    def __init__(self, ids: RequestIds, given: UUID | None, age: float = 0) -> None:
        self.id = given or ids.new(age)
        self.waited: float | None = None
        """Its wait in a node, if that is known. Infinite after a refusal for overload."""
        self._ids = ids
        # The caller may have sent its id before.
        self._is_uncertain = given is not None
        self._refused_times = 0
        self.cluster = b"" if given is None else ids.clusters.get(given, b"")
        """The only one in which the write may be repeated."""

    def bind(self, cluster: bytes) -> None:
        self.cluster = self._ids.clusters[self.id] = cluster

    def maybe_replace_id(self, failure: Failure) -> bool:
        """Records an attempt that was sent. Returns whether the write has a new id with a better time."""
        self._is_uncertain |= failure.may_be_applied
        if failure.reason == "OVERLOADED":
            self.waited = math.inf
        if failure.clock_error_ms is None:
            return False
        self._refused_times += 1
        self._ids.observe_wall(wall_ms_of(self.id) + failure.clock_error_ms)
        if self._is_uncertain or self._refused_times >= ATTEMPTS_FOR_TIME_MAX:
            return False
        self.id = self._ids.new()
        return True

    def error(self, last: Failure) -> QuorateError:
        """The error for the caller. Most refusals say nothing about earlier attempts."""
        if not self._is_uncertain or _covers_earlier_attempts(last):
            return last.error()
        message = f"write {self.id} may have been applied; "
        if last.reason == "TOO_LATE_TO_KNOW" or last.is_cluster_replaced:
            message += f"read its keys to find out (last attempt: {last.message})"
            return UnknownOutcome(message, self.id, "TOO_LATE_TO_KNOW")
        return UnknownOutcome(f"{message}call resolve() to find out (last attempt: {last.message})", self.id)


def _covers_earlier_attempts(failure: Failure) -> bool:
    """Whether the shard has looked up the id before it refused the write."""
    is_reused = failure.reason == "INVALID" and failure.subject == "request_id"
    return is_reused or failure.reason in ("NO_SUM", "SPANNING")
