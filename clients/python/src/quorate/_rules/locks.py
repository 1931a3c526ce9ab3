"""Locks: a key with a time to live, whose value is a random text that identifies the holder."""

import math
import threading
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import count

from quorate import ops
from quorate._rules import arguments, lock_waiters
from quorate._rules.effects import Shield, Steps, Wait
from quorate._rules.keys import Keys
from quorate._rules.retries import ATTEMPT_FIRST
from quorate._rules.routes import LEARN_INTERVAL_MIN
from quorate._rules.sender import Lane
from quorate._rules.watches import Position, Watcher
from quorate.errors import ConditionFailed, LockLost, LockTimeout, QuorateError, Unavailable, UnknownOutcome
from quorate.types import Data, Delete, Put, Reset, Time

# After a change of the leader, a wrong clock can shorten a longer time to live.
TTL_S_MAX = 600
RENEWAL_RETRY = 0.25
# The time for a release after the lock has ended, or when it may never have been taken.
RELEASE_TIME_MIN = 1.0
# The least time of a request in a wait with a limit, if the client has no timeout.
REQUEST_TIME_MIN = 10.0


@dataclass(frozen=True)
class LockRequest:
    key: bytes
    ttl_s: int
    wait: float


def lock_request(key: Data, ttl: Time, wait: Time | None) -> LockRequest:
    ttl_s = arguments.ttl_s(ttl)
    if ttl_s > TTL_S_MAX:
        raise arguments.invalid("ttl", f"must be at most {TTL_S_MAX} seconds for a lock")
    return LockRequest(
        arguments.key(key), ttl_s, math.inf if wait is None else arguments.seconds("wait", wait)
    )


class Lease:
    """One holding of a lock. When it has ended, it never begins again.

    Its time counts from the first attempt of a write, because a retry can return the result of that attempt.
    """

    def __init__(self, keys: Keys, request: LockRequest) -> None:
        self.fence = 0
        self._keys = replace(keys, lane=Lane.LOCKS)
        self._key, self._ttl_s = request.key, request.ttl_s
        self._value = keys.sender.environment.random_bytes(16).hex().encode()
        self._now = keys.sender.environment.now
        self._process_id = keys.sender.environment.process_id()
        self._mutex = threading.Lock()
        self._ends_at = self._renew_at = -math.inf

    @property
    def is_inherited(self) -> bool:
        """Whether this is a copy in a forked child. The lock stays with the parent."""
        return self._keys.sender.environment.process_id() != self._process_id

    @property
    def is_held(self) -> bool:
        if self.is_inherited:
            return False
        with self._mutex:
            return self._now() < self._ends_at

    def condition(self) -> ops.Condition:
        return ops.has_value(self._key, self._value)

    def check_keyspace(self, keyspace: str) -> None:
        if keyspace != self._keys.keyspace:
            raise arguments.invalid("holding", "the lock must be in the same keyspace as the changed keys")

    def check(self) -> None:
        if not self.is_held:
            raise self.lose()

    def lose(self) -> LockLost:
        """Ends the lease, and returns the error that says so."""
        # The mutex may have been locked at the fork.
        if self.is_inherited:
            return LockLost(f"lock {self._key!r} belongs to the parent process")
        with self._mutex:
            self._ends_at = -math.inf
        return LockLost(f"lock {self._key!r} has ended, and another client may hold it")

    def take(self) -> Steps[bool]:
        """Tries once to take the lock. Returns whether it is held."""
        began = self._now()
        try:
            # The release after a cancellation could otherwise overtake this write.
            put = self._keys.put(self._put(), [ops.absent(self._key)], None)
            self.fence = yield Shield(put, may_continue=False)
        except ConditionFailed:
            return False
        except UnknownOutcome as error:
            yield from self.release()
            message = f"lock {self._key!r} is not held, but may be blocked for {self._ttl_s} s; retry"
            raise Unavailable(message) from error
        except (QuorateError, GeneratorExit):
            raise
        except BaseException:
            # The caller was cancelled or interrupted while the write was on its way.
            yield from self.release()
            raise
        self._count_from(began)
        if not self.is_held:
            yield from self.release()
        return self.is_held

    def time_to_maintenance(self) -> float:
        return min(self.time_to_renewal(), LEARN_INTERVAL_MIN)

    def maintain(self) -> Steps[None]:
        """Renews the lease, or asks for the members: all known nodes can leave between two rare renewals."""
        sender = self._keys.sender
        address = sender.routes.current
        if self.time_to_renewal() < ATTEMPT_FIRST:
            yield from self.renew()
        elif (yield from sender.maybe_learn(address, self._renew_at)):
            sender.routes.leave(address)

    def time_to_renewal(self) -> float:
        return self._keys.sender.time_left(min(self._renew_at, self._ends_at))

    def renew(self) -> Steps[None]:
        """Tries to extend the lease. Returns at its end at the latest."""
        began = self._now()
        if not self.is_held:
            return
        try:
            yield from self._until_end().put(self._put(), [self.condition()], None)
        except ConditionFailed:
            self.lose()
        except QuorateError:
            self._renew_at = self._now() + RENEWAL_RETRY
        else:
            with self._mutex:
                if self._now() < self._ends_at:
                    self._count_from(began)

    def verify(self) -> Steps[None]:
        """Raises `LockLost` unless the key still has the value of this lease."""
        # Many transactions can do this at once, and must not delay the renewals.
        entry = yield from replace(self._keys, lane=Lane.SMALL).get(self._key)
        if entry is None or entry.value != self._value:
            raise self.lose()

    def release(self) -> Steps[bool]:
        """Tries to delete the key, which expires otherwise. Returns false if the lock was lost before."""
        if self.is_inherited:
            return True
        was_held, ends_at, keys = self.is_held, self._ends_at, self._until_end(RELEASE_TIME_MIN)
        self.lose()
        try:
            yield Shield(keys.delete(self._key, [self.condition()], None), may_continue=True)
        except ConditionFailed:
            # A slow release can arrive after the key has expired. That is no loss.
            return was_held and self._now() >= ends_at
        except QuorateError:
            return was_held
        return was_held

    def _put(self) -> ops.Operation:
        return ops.put(self._key, self._value, ttl=self._ttl_s)

    def _count_from(self, began: float) -> None:
        self._ends_at = began + self._ttl_s
        self._renew_at = began + self._ttl_s / 3

    def _until_end(self, least: float = 0) -> Keys:
        return self._keys.until(min(self._ends_at, self._keys.deadline()), least)


def acquire(keys: Keys, request: LockRequest) -> Steps[Lease]:
    """Takes the lock as soon as it is free."""
    until = keys.sender.environment.now() + request.wait
    if keys.timeout == math.inf:
        keys = keys.until(until, REQUEST_TIME_MIN)

    name, lines = (keys.keyspace, request.key), keys.sender.lock_lines
    lease = None
    # Otherwise the try would overtake the line.
    if not request.wait or not lines.is_front_full(name):
        lease = yield from _try_to_take(keys, request)
    if lease is None and keys.sender.time_left(until):
        with lines.join(name) as turn:
            if not turn.is_granted:
                yield Wait(turn, keys.sender.time_left(until))
            if turn.is_granted:
                lease = yield from _take_when_free(keys, request, until)
    if lease is None:
        raise LockTimeout(f"lock {request.key!r} did not become free within {request.wait:g} s")
    return lease


def _try_to_take(keys: Keys, request: LockRequest) -> Steps[Lease | None]:
    lease = Lease(keys, request)
    return lease if (yield from lease.take()) else None


def _take_when_free(keys: Keys, request: LockRequest, until: float) -> Steps[Lease | None]:
    watcher = Watcher(keys, arguments.range_of_key(request.key), Position(current=True, after=None))
    environment, handovers = keys.sender.environment, count()
    try:
        yield from watcher.open()
        # The holder may have released the lock before the watch was open, so the first try does not wait.
        while True:
            began = environment.now()
            if lease := (yield from _try_to_take(keys, request)):
                return lease
            if not (yield from _wait_until_free(keys, watcher, handovers, environment.now() - began, until)):
                return None
    finally:
        watcher.close()


def _wait_until_free(
    keys: Keys, watcher: Watcher, handovers: Iterator[int], last_try: float, until: float
) -> Steps[bool]:
    """Waits for a deletion and a pause in which no other client takes the lock. False if `until` is first."""
    environment = keys.sender.environment
    try_at = math.inf
    while keys.sender.time_left(until):
        event = yield from watcher.next_event(until, wake_at=try_at)
        if event is None:
            break
        if isinstance(event, Put):
            try_at = math.inf
        elif isinstance(event, Delete | Reset):
            try_at = environment.now() + lock_waiters.pause(next(handovers), last_try, environment.jitter())
    return try_at < math.inf
