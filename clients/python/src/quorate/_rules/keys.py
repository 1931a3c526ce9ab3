"""Reads and writes keys."""

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from typing import Any, Protocol
from uuid import UUID

from quorate import ops
from quorate._rules import arguments
from quorate._rules.arguments import OMITTED
from quorate._rules.bounds import is_bound
from quorate._rules.effects import BATCH_GET, DELETE_RANGE, FOLLOW, GET, SCAN, WRITE, Steps
from quorate._rules.ids import PendingWrite
from quorate._rules.leaders import Shortcut
from quorate._rules.sender import Lane, Sender
from quorate.errors import ConditionFailed, LockLost, OutOfBounds, QuorateError, UnknownOutcome
from quorate.types import Data, Entry, Time, Written
from quorate.v1 import kv_pb2
from quorate.v1.kv_pb2 import Answered, Condition, Freshness, KeyRange, Operation

WRITE_BYTES_MAX = 4_194_304
# The keys in one write of a range deletion. More would delay the other requests of the shard.
DELETION_STEP_KEYS = 1_000


@dataclass(frozen=True)
class ReadMode:
    """The consistency of a read."""

    is_follower: bool = False
    freshness: Freshness | None = None


LINEARIZABLE = ReadMode()


def read_mode(
    *,
    max_staleness: Time | None = None,
    after: int | None = None,
    at: int | None = None,
    follower: bool = False,
    **unknown: object,
) -> ReadMode:
    if unknown:
        raise TypeError(f"unexpected keyword argument {next(iter(unknown))!r}")
    modes = [ReadMode(is_follower=True)] if follower else []
    if max_staleness is not None:
        staleness_ms = arguments.milliseconds("max_staleness", max_staleness)
        modes.append(ReadMode(freshness=Freshness(max_staleness_ms=staleness_ms)))
    if after is not None:
        modes.append(ReadMode(freshness=Freshness(after=arguments.unsigned("after", after))))
    if at is not None:
        modes.append(ReadMode(freshness=Freshness(at=arguments.unsigned("at", at))))
    if len(modes) > 1:
        raise arguments.invalid("consistency", "give only one of max_staleness, after, at and follower")
    return modes[0] if modes else LINEARIZABLE


def conditions_of(
    key: Data,
    *,
    if_version: int = OMITTED,
    if_value: Data = OMITTED,
    if_absent: bool = False,
    if_present: bool = False,
) -> list[Condition]:
    conditions = [
        ops.has_version(key, if_version) if arguments.has_condition("if_version", if_version) else None,
        ops.has_value(key, if_value) if arguments.has_condition("if_value", if_value) else None,
        ops.absent(key) if arguments.has_condition("if_absent", if_absent) and if_absent else None,
        ops.present(key) if arguments.has_condition("if_present", if_present) and if_present else None,
    ]
    return [condition for condition in conditions if condition is not None]


class Held(Protocol):
    """A lock that a write requires. `locks.Lease` describes the methods."""

    def condition(self) -> Condition: ...

    def check_keyspace(self, keyspace: str) -> None: ...

    def check(self) -> None: ...

    def lose(self) -> LockLost: ...


class Session:
    """The highest timestamp that the answers of a session have included."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self.as_of = 0

    def observe(self, as_of: int) -> None:
        with self._mutex:
            self.as_of = max(self.as_of, as_of)


@dataclass(frozen=True)
class Keys:
    """The keys of a cluster or of one keyspace."""

    sender: Sender
    run: Callable[[Steps[Any]], Any]
    """The entry point of the driver, for `UnknownOutcome.resolve`."""
    timeout: float
    """Infinite if requests wait without a limit."""
    keyspace: str = ""
    session: Session | None = None
    lane: Lane | None = None
    """For gets, scans and writes. `None`: the lane for their cost, and small ones may go to the leader."""

    def within(self, keyspace: str) -> "Keys":
        # In the protocol, an empty name means all keys of the cluster.
        if not keyspace:
            raise arguments.invalid("keyspace", "the name must not be empty")
        return replace(self, keyspace=keyspace)

    def with_timeout(self, timeout: Time | None) -> "Keys":
        return replace(self, timeout=arguments.timeout(timeout))

    def with_session(self) -> "Keys":
        return replace(self, session=Session())

    def until(self, deadline: float, least: float = 0) -> "Keys":
        """The same keys, for one request that ends at the deadline, but has at least `least` seconds."""
        return replace(self, timeout=max(self.sender.time_left(deadline), least))

    def deadline(self) -> float:
        return self.sender.environment.now() + self.timeout

    def get(self, key: Data, mode: ReadMode = LINEARIZABLE) -> Steps[Entry | None]:
        request = kv_pb2.GetRequest(key=arguments.key(key), **self.read_fields(mode))
        shortcut = self._shortcut(request.key, is_write=False) if mode is LINEARIZABLE else None
        response = yield from self.sender.read(GET, request, self.deadline(), None, self.lane, shortcut)
        if shortcut is not None:
            shortcut.observe(response.answered)
        self.observe(response.answered, response.answered.as_of)
        return _entry(request.key, response)

    def get_many(self, keys: Iterable[Data], mode: ReadMode = LINEARIZABLE) -> Steps[list[Entry | None]]:
        entries, _ = yield from self.snapshot(keys, mode)
        return entries

    def snapshot(
        self, keys: Iterable[Data], mode: ReadMode = LINEARIZABLE
    ) -> Steps[tuple[list[Entry | None], int]]:
        """The keys at one moment, and the highest timestamp of their shards."""
        request = kv_pb2.BatchGetRequest(keys=arguments.keys(keys), **self.read_fields(mode))
        if not request.keys:
            return [], 0
        # This is the get of a transaction. Several keys can have several leaders.
        is_get = len(request.keys) == 1 and mode is LINEARIZABLE
        shortcut = self._shortcut(request.keys[0], is_write=False) if is_get else None
        response = yield from self.sender.read(BATCH_GET, request, self.deadline(), None, self.lane, shortcut)
        for answered in response.answered:
            if shortcut is not None:
                shortcut.observe(answered)
            self.observe(answered, answered.as_of)
        entries = [_entry(key, item) for key, item in zip(request.keys, response.items, strict=True)]
        return entries, max((answered.as_of for answered in response.answered), default=0)

    def set_delay(self, keys: Iterable[bytes], delay_id: int, *, is_on: bool) -> Steps[None]:
        """Asks the nodes to delay the writes that change these keys without a read, or to end that.

        This is only a hint. A linearizable read would take a part of the time that the nodes give the run.
        """
        request = kv_pb2.BatchGetRequest(
            keys=keys,
            read=kv_pb2.READ_KIND_FOLLOWER,
            keyspace=self.keyspace,
            delay_writes=is_on,
            delay_id=delay_id,
        )
        with suppress(QuorateError):
            yield from self.sender.read(BATCH_GET, request, self.deadline(), lane=self.lane)

    def now(self, keys: KeyRange) -> Steps[int]:
        """A timestamp at which the range has every write that was acknowledged before."""
        # The last write can be so old that the next one removes its history, so use a clock too.
        scan = kv_pb2.ScanRequest(range=keys, limit=1, keys_only=True, one_cut=True, keyspace=self.keyspace)
        scan.read = kv_pb2.READ_KIND_FOLLOWER
        pages = yield from self.sender.read(SCAN, scan, self.deadline())
        now: int = pages[0].answered.timestamp
        start = b""
        while True:
            follow = kv_pb2.FollowRequest(range=keys, part=KeyRange(start=start), keyspace=self.keyspace)
            shard = yield from self.sender.read(FOLLOW, follow, self.deadline())
            now, start = max(now, shard.up_to), shard.end
            if not start:
                return now

    def write(
        self,
        operations: Sequence[Operation | ops.BoundedAdd],
        conditions: Sequence[Condition] = (),
        request_id: UUID | str | None = None,
        holding: Held | None = None,
        result: Callable[[Written], Any] = lambda written: written,
    ) -> Steps[Any]:
        """Applies the operations if all conditions hold. `result` selects what the caller gets."""
        write = PendingWrite(self.sender.ids, arguments.request_id(request_id))
        if holding is not None:
            holding.check_keyspace(self.keyspace)
            # A write with a given id may have been applied while the lock was held.
            if request_id is None:
                holding.check()
        plain = [each.operation if isinstance(each, ops.BoundedAdd) else each for each in operations]
        # They come last, so that the conditions of the caller keep their indexes.
        bounds = [
            bound for each in operations if isinstance(each, ops.BoundedAdd) for bound in each.conditions
        ]
        with self.resolvable(lambda known: self.write(operations, conditions, known, holding, result)):
            return result((yield from self.send(plain, [*conditions, *bounds], write, holding)))

    def send(
        self,
        operations: Sequence[Operation],
        conditions: Sequence[Condition],
        write: PendingWrite,
        holding: Held | None,
    ) -> Steps[Written]:
        """Sends a write. The caller makes an `UnknownOutcome` resolvable."""
        held = [] if holding is None else [holding.condition()]
        request = kv_pb2.WriteRequest(
            operations=operations, conditions=[*held, *conditions], keyspace=self.keyspace
        )
        _check_size(request)
        shortcut = self._shortcut(_first_key(request.operations), is_write=True)
        keys, deadline = len(request.operations) + len(request.conditions), self.deadline()
        response = yield from self.sender.write(WRITE, request, keys, write, deadline, self.lane, shortcut)
        if shortcut is not None:
            shortcut.observe(response.answered)
        self.observe(response.answered, response.answered.as_of)
        if not response.HasField("condition_failed"):
            write.waited = write.waited or response.waited_us / 1e6
            return Written(response.done.version, response.done.deleted, tuple(response.done.numbers))
        index = response.condition_failed.condition - len(held)
        if holding is not None and index < 0:
            raise holding.lose()
        error = OutOfBounds if is_bound(conditions[index]) else ConditionFailed
        raise error(conditions[index].key, response.condition_failed.actual, index)

    def put(
        self,
        put: Operation,
        conditions: list[Condition],
        request_id: UUID | str | None,
        holding: Held | None = None,
    ) -> Steps[int]:
        return self.write([put], conditions, request_id, holding, lambda written: written.version)

    def delete(
        self,
        key: Data,
        conditions: list[Condition],
        request_id: UUID | str | None,
        holding: Held | None = None,
    ) -> Steps[bool]:
        operations = [ops.delete(key)]
        return self.write(operations, conditions, request_id, holding, lambda written: written.deleted > 0)

    def add(
        self,
        add: Operation | ops.BoundedAdd,
        conditions: list[Condition],
        request_id: UUID | str | None,
        holding: Held | None = None,
    ) -> Steps[int]:
        return self.write([add], conditions, request_id, holding, lambda written: written.numbers[0])

    def delete_range(self, keys: KeyRange, is_all: bool) -> Steps[int]:
        is_bounded = bool(keys.start or keys.end)
        if is_bounded and is_all:
            raise arguments.invalid("all", "cannot be combined with prefix, start or end")
        if not is_bounded and not is_all:
            raise arguments.invalid("range", "it contains every key; to delete them all, pass all=True")
        request = kv_pb2.DeleteRangeRequest(range=keys, limit=DELETION_STEP_KEYS, keyspace=self.keyspace)
        return self._delete_rest(request, 0, None)

    def read_fields(self, mode: ReadMode) -> dict[str, Any]:
        """The fields that the requests of all reads have."""
        if mode.is_follower and self.session is not None:
            mode = ReadMode(freshness=Freshness(after=self.session.as_of))
        kind = kv_pb2.READ_KIND_FOLLOWER if mode.is_follower else kv_pb2.READ_KIND_UNSPECIFIED
        return {"keyspace": self.keyspace, "read": kind, "freshness": mode.freshness}

    def observe(self, answered: Answered, as_of: int) -> None:
        """Notes the times of an answer."""
        self.sender.ids.observe(answered)
        if self.session is not None:
            self.session.observe(as_of)

    @contextmanager
    def resolvable(self, again: Callable[[UUID], Steps[Any]]) -> Iterator[None]:
        """Makes `again` the steps of `resolve`, if the block raises `UnknownOutcome`."""
        try:
            yield
        except UnknownOutcome as error:
            request_id = error.request_id
            error._resolve = lambda: self.run(again(request_id))
            raise

    def _shortcut(self, key: bytes, is_write: bool) -> Shortcut | None:
        if self.lane is not None or not key:
            return None
        return self.sender.leaders.shortcut(self.keyspace, key, is_write)

    def _delete_rest(
        self, request: kv_pb2.DeleteRangeRequest, deleted: int, request_id: UUID | None
    ) -> Steps[int]:
        with self.resolvable(lambda known: self._delete_rest(request, deleted, known)):
            while True:
                response = yield from self._delete_step(request, deleted, request_id)
                self.observe(response.answered, response.answered.as_of)
                deleted, request_id = deleted + int(response.deleted), None
                if not response.resume_key:
                    return deleted
                request = kv_pb2.DeleteRangeRequest(
                    range=request.range,
                    limit=request.limit,
                    keyspace=self.keyspace,
                    resume_key=response.resume_key,
                )

    def _delete_step(
        self, request: kv_pb2.DeleteRangeRequest, deleted: int, request_id: UUID | None
    ) -> Steps[Any]:
        write = PendingWrite(self.sender.ids, request_id)
        try:
            deadline = self.deadline()
            return (yield from self.sender.write(DELETE_RANGE, request, request.limit, write, deadline))
        except QuorateError as error:
            if not deleted or isinstance(error, UnknownOutcome):
                raise
            # Any other error would promise that nothing was changed.
            message = f"only {deleted} keys of the range were deleted; call resolve() to continue ({error})"
            raise UnknownOutcome(message, self.sender.ids.new()) from error


def _entry(key: bytes, item: kv_pb2.GetResponse | kv_pb2.BatchGetItem) -> Entry | None:
    if not item.HasField("found"):
        return None
    entry = Entry(key, item.found.value, item.found.version, item.found.ttl_s or None)
    if entry.ttl is not None:
        # An entry is frozen, and its constructor takes only the fields.
        object.__setattr__(entry, "_ttl_left", item.found.ttl_left_ms / 1000)
    return entry


def _first_key(operations: Sequence[Operation]) -> bytes:
    """The leader of this key coordinates a write to several shards. Empty if the write is invalid."""
    kind = operations[0].WhichOneof("kind") if operations else None
    return bytes(getattr(operations[0], kind).key) if kind else b""


def _check_size(request: kv_pb2.WriteRequest) -> None:
    """A node does not read a message that is far too large, so its refusal would have no details."""
    # The framing of 1,000 conditions and 1,000 operations takes less than the margin.
    if request.ByteSize() > WRITE_BYTES_MAX + 65_536:
        raise arguments.invalid("write", f"its keys and values must have at most {WRITE_BYTES_MAX} bytes")
