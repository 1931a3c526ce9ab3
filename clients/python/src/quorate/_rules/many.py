"""`put_many`: stores any number of pairs, with one write for many keys of a shard.

It stops at the first failure that further pairs would meet too, so a cluster that is down costs one timeout.
An overload stops it only if no write succeeds meanwhile: under a rate limit, its own writes compete.
"""

from collections import Counter, deque
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, NamedTuple

from quorate._rules import arguments
from quorate._rules.effects import Job, Join, Start, Steps
from quorate._rules.keys import Keys
from quorate._rules.retries import SMALL_BYTES_MAX
from quorate._rules.shards import Shards
from quorate.errors import Incomplete, Invalid, QuorateError, UnknownOutcome
from quorate.types import Pairs, Time
from quorate.v1.kv_pb2 import Operation

# Pairs that are read and not yet stored. Full: reading waits.
HELD_PAIRS_MAX = 4_096
HELD_BYTES_MAX = 16 * 2**20
BATCH_PAIRS_MAX = 128
# With its framing, a batch has the short attempts of a small request. A larger pair is sent alone.
BATCH_BYTES_MAX = SMALL_BYTES_MAX - 4_096
# Writes in progress. Full: pairs wait in batches, which grow meanwhile.
WRITES_MAX = 16
WRITES_OF_SHARD_MAX = 4
# More would wait for their turns, and that counts towards their timeouts.
WRITING_BYTES_MAX = 2 * 2**20
# Refused pairs. Full: `put_many` stops, and only the writes in progress can add some more.
FAILED_MAX = 1_000


class _Pair(NamedTuple):
    position: int
    key: bytes
    value: bytes
    shard: bytes


@dataclass
class _Batch:
    """Pairs with different keys for one write."""

    pairs: list[_Pair] = field(default_factory=list)
    size: int = 0


class _Write(NamedTuple):
    batch: _Batch
    stored_before: int
    """The pairs that the call had stored when this write began."""


class _Backlog:
    """The pairs that are read and not yet stored. Of those with one key, only the first is in a batch."""

    def __init__(self) -> None:
        self._batches: dict[bytes, deque[_Batch]] = {}
        self._followers: dict[bytes, list[_Pair]] = {}
        self._writes: Counter[bytes] = Counter()
        self._pairs = self._size = self._writing_size = 0

    def is_full(self) -> bool:
        return self._pairs >= HELD_PAIRS_MAX or self._size >= HELD_BYTES_MAX

    def add(self, pair: _Pair) -> None:
        self._pairs += 1
        self._size += len(pair.key) + len(pair.value)
        if pair.key in self._followers:
            self._followers[pair.key].append(pair)
        else:
            self._followers[pair.key] = []
            self._gather(pair)

    def take_batch(self) -> _Batch | None:
        """The batch to send now, if there is one. Shards take turns. The caller must `end_write`."""
        if self._writes.total() >= WRITES_MAX or self._writing_size >= WRITING_BYTES_MAX:
            return None
        shard = next((each for each in self._batches if self._writes[each] < WRITES_OF_SHARD_MAX), None)
        if shard is None:
            return None
        batches = self._batches.pop(shard)
        batch = batches.popleft()
        if batches:
            self._batches[shard] = batches
        self._writes[shard] += 1
        self._writing_size += batch.size
        return batch

    def end_write(self, batch: _Batch) -> None:
        self._writes -= Counter([batch.pairs[0].shard])
        self._writing_size -= batch.size

    def put_back(self, pairs: list[_Pair]) -> None:
        batch = _Batch(pairs, sum(len(pair.key) + len(pair.value) for pair in pairs))
        self._batches.setdefault(pairs[0].shard, deque()).appendleft(batch)

    def remove(self, batch: _Batch) -> None:
        """Makes room for further pairs, and for the next ones with the same keys."""
        self._pairs -= len(batch.pairs)
        self._size -= batch.size
        for pair in batch.pairs:
            if followers := self._followers[pair.key]:
                self._gather(followers.pop(0))
            else:
                del self._followers[pair.key]

    def unsent(self) -> list[tuple[bytes, bytes]]:
        """In the order of the input."""
        batched = (batch.pairs for batches in self._batches.values() for batch in batches)
        return [(pair.key, pair.value) for pair in sorted(chain(*batched, *self._followers.values()))]

    def _gather(self, pair: _Pair) -> None:
        size = len(pair.key) + len(pair.value)
        batches = self._batches.get(pair.shard)
        if batches is None:
            batches = self._batches[pair.shard] = deque([_Batch()])
        elif len(batches[-1].pairs) >= BATCH_PAIRS_MAX or batches[-1].size + size > BATCH_BYTES_MAX:
            batches.append(_Batch())
        batches[-1].pairs.append(pair)
        batches[-1].size += size


class PutMany:
    """One call of `put_many`."""

    def __init__(self, keys: Keys, pairs: Pairs, ttl: Time | None) -> None:
        if isinstance(pairs, str | bytes):
            raise TypeError("pairs must be a mapping or an iterable of pairs, not one key")
        self._keys = keys
        self._ttl_s = None if ttl is None else arguments.ttl_s(ttl)
        self._input: Iterator[Any] = iter(pairs.items() if isinstance(pairs, Mapping) else pairs)
        self._numbered = enumerate(self._input)
        self._has_read_all = False
        self._input_error: Exception | None = None
        self._shards = Shards(keys)
        self._backlog = _Backlog()
        self._writes: dict[Job, _Write] = {}
        self._stored = 0
        self._failed: dict[int, tuple[Any, Exception]] = {}
        """By their positions in the input."""
        self._unknown: list[tuple[list[tuple[bytes, bytes]], UnknownOutcome]] = []
        self._stopped_by: Exception | None = None

    def run(self) -> Steps[int]:
        try:
            while True:
                yield from self._read()
                while self._stopped_by is None and (batch := self._backlog.take_batch()):
                    self._writes[(yield Start(self._write(batch)))] = _Write(batch, self._stored)
                if not self._writes:
                    return self._result()
                for job in (yield Join(list(self._writes))):
                    self._finish(self._writes.pop(job), job.result())
        finally:
            for job in self._writes:
                job.cancel()

    def _read(self) -> Steps[None]:
        is_first = True
        while self._stopped_by is None and not self._backlog.is_full() and (read := self._next_pair()):
            position, key, value = read
            shard = None
            try:
                if is_first:
                    yield from self._shards.refresh()
                if (shard := self._shards.known(key)) is None:
                    shard = yield from self._shards.locate(key)
            except QuorateError as error:
                self._stopped_by = error
            self._backlog.add(_Pair(position, key, value, shard or b""))
            is_first = False

    def _next_pair(self) -> tuple[int, bytes, bytes] | None:
        """The next valid pair of the input, with its position."""
        while not self._has_read_all and self._stopped_by is None:
            try:
                position, given = next(self._numbered)
            except Exception as error:
                self._has_read_all = True
                self._input_error = None if isinstance(error, StopIteration) else error
                break
            key: Any = given
            try:
                key, value = _unpack(given)
                key = arguments.data("key", key)
                return position, arguments.key(key), arguments.value(value)
            except (Invalid, TypeError, ValueError) as error:
                self._fail(position, key, error)
        return None

    def _write(self, batch: _Batch) -> Steps[QuorateError | None]:
        operations = [self._operation(pair) for pair in batch.pairs]
        try:
            yield from self._keys.write(operations, result=lambda written: written.version)
        except QuorateError as error:
            return error
        return None

    def _operation(self, pair: _Pair) -> Operation:
        if self._ttl_s is None:
            return Operation(put={"key": pair.key, "value": pair.value})
        return Operation(put_with_ttl={"key": pair.key, "value": pair.value, "ttl_s": self._ttl_s})

    def _finish(self, write: _Write, error: QuorateError | None) -> None:
        batch, pairs = write.batch, write.batch.pairs
        self._backlog.end_write(batch)
        if error is None:
            self._stored += len(pairs)
            self._backlog.remove(batch)
        elif isinstance(error, UnknownOutcome):
            # The write could still replace a later pair with one of its keys.
            self._stopped_by = self._stopped_by or error
            self._unknown.append(([(pair.key, pair.value) for pair in pairs], error))
            self._backlog.remove(batch)
        elif error.reason == "OVERLOADED" and self._stored > write.stored_before:
            self._backlog.put_back(pairs)
        elif not _is_caused_by_a_pair(error):
            self._stopped_by = self._stopped_by or error
            self._backlog.put_back(pairs)
        elif len(pairs) > 1:
            self._backlog.put_back(pairs[len(pairs) // 2 :])
            self._backlog.put_back(pairs[: len(pairs) // 2])
        else:
            self._fail(pairs[0].position, pairs[0].key, error)
            self._backlog.remove(batch)

    def _fail(self, position: int, key: Any, error: Exception) -> None:
        # The frames of a traceback would keep the value.
        self._failed[position] = (key, error.with_traceback(None))
        if len(self._failed) >= FAILED_MAX:
            self._stopped_by = self._stopped_by or error

    def _result(self) -> int:
        stopped_by = self._input_error or self._stopped_by
        if self._failed or self._stopped_by is not None:
            rest = chain(self._backlog.unsent(), () if self._has_read_all else self._input)
            failed = [self._failed[position] for position in sorted(self._failed)]
            raise Incomplete(self._stored, failed, self._unknown, stopped_by, rest) from stopped_by
        if self._input_error is not None:
            raise self._input_error
        return self._stored


def _is_caused_by_a_pair(error: QuorateError) -> bool:
    """Whether the other pairs of a refused write can be stored.

    A standby of 0.10.0, for example, refuses all writes as invalid, and names no key or value.
    """
    if isinstance(error, Invalid) and error.reason == "INVALID":
        return error.field.endswith(("key", "value"))
    return error.reason in ("PERMISSION_DENIED", "SPANNING")


def _unpack(given: Any) -> tuple[Any, Any]:
    """Two characters, the two keys of a mapping, or a set of two in any order would pass as a pair."""
    if isinstance(given, str | bytes | Mapping | Set):
        raise TypeError(f"a pair must be a key and a value, not {type(given).__name__}")
    key, value = given
    return key, value
