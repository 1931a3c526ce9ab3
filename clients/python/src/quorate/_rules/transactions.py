"""Transactions: a function reads keys and changes them, as if no other write happened in between.

A transaction takes no locks. The versions that it has read, and the ranges that it has scanned, become the
conditions of one write. If one of them is no longer current, the function runs again, when it has its
turn in a line of `conflict_lines`. A run without changes is confirmed with `range_checks` instead.
"""

import math
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from typing import Any

from quorate import ops
from quorate._rules import arguments, range_checks, turns
from quorate._rules.bounds import Bounds
from quorate._rules.conflict_lines import Subject
from quorate._rules.effects import Invoke, Sleep, Steps, Wait
from quorate._rules.ids import PendingWrite
from quorate._rules.keys import LINEARIZABLE, Keys, ReadMode, read_mode
from quorate._rules.locks import Lease
from quorate._rules.places import RunPlace
from quorate._rules.range_checks import Grant
from quorate._rules.read_set import Part, ReadSet, Span, span_of
from quorate._rules.retries import doubled
from quorate._rules.scans import Scan
from quorate._rules.sender import Lane
from quorate.errors import (
    ConditionFailed,
    Conflict,
    HistoryLost,
    Invalid,
    OutOfBounds,
    QuorateError,
    UnknownOutcome,
)
from quorate.types import Data, Entry, Time
from quorate.v1.kv_pb2 import KeyRange, ScanResponse

PAUSE_FIRST = 0.005
PAUSE_QUICK_MAX = 0.05
PAUSE_MAX = 2.0
# Dozens of clients must fit into the pauses of a run that has scanned, after a few conflicts.
GROWTH_AFTER_SCAN = 8
# A pause takes the same share of the remaining time as that has of this time.
HURRY_SCALE = 40.0
# A transaction with a scan is starving if it has run this often, and has less than this time left.
STARVING_RUNS = 8
STARVING_LEFT = 3.0
PAUSE_STARVING = 0.001
# A request that begins just before the deadline still gets this time, or its outcome would often be unknown.
REQUEST_TIME_MIN = 1.0
# After so many conflicts, a run delays the writes that change its keys without a read. They never lose.
CONFLICTS_BEFORE_DELAY = 2
# The most keys of one request.
DELAYED_KEYS_MAX = 1_000
# After this time, the nodes have ended the delay by themselves.
DELAY_END_MAX = 0.25
# A reader of busy ranges gives up after so many runs that a delay could not protect: its fifth run.
UNPROTECTED_RUNS_MAX = 3


@dataclass(frozen=True)
class _Replace:
    value: bytes | None
    """`None` deletes the key."""
    ttl_s: int | None = None


@dataclass(frozen=True)
class _Add:
    amount: int
    ttl_s: int | None = None
    """That of the first addition. Only a new counter gets it."""


@dataclass(frozen=True)
class _Outdated:
    """Another write has changed a key or range since the run read it. Nothing was changed."""

    description: str
    subject: Subject | None = None
    """Names the line to join."""
    is_busy_range: bool = False
    """Whether the check of a range has failed, which a delay of that range can prevent."""


@dataclass(frozen=True)
class _Commit:
    """The write that ends a run, and what the function has returned in it."""

    operations: list[ops.Operation]
    conditions: list[ops.Condition]
    returned: Any
    read: ReadSet
    counters: range = range(0)
    """The indexes of the conditions that fail if the time of a counter has ended."""


@dataclass(eq=False)
class _Savepoint:
    """The changes of a run before a function has joined it."""

    changes: dict[bytes, _Replace | _Add]
    bounds: dict[bytes, Bounds]
    run: "Run"
    has_own_change: bool = False
    has_other_change: bool = False
    """Another task or thread has changed the transaction since, maybe for the function, as in a pool."""
    has_failed: bool = False


# Those of the joined functions in which the present task runs.
_SAVEPOINTS: ContextVar[tuple[_Savepoint, ...]] = ContextVar("quorate_savepoints", default=())


class Run:
    """What the function has done in one run."""

    def __init__(self, keys: Keys, deadline: float, lease: Lease | None) -> None:
        self._keys = keys
        self._deadline = deadline
        self._lease = lease
        self._read = ReadSet()
        self._changes: dict[bytes, _Replace | _Add] = {}
        self._bounds: dict[bytes, Bounds] = {}
        """Those of the stored numbers. They stay if the function later replaces the key."""
        self._savepoints: list[_Savepoint] = []
        self._has_partial_function = False
        """A joined function has failed, and its changes could not be undone."""
        self._has_failed_read = False
        self._has_ended = False
        self.is_read_only = False
        """Whether it has ended without a write."""

    @property
    def has_scanned(self) -> bool:
        return bool(self._read.ranges)

    def read_keys(self) -> list[bytes]:
        return self._read.named_keys()

    def asked_keys(self) -> list[bytes]:
        return self._read.asked_keys()

    def requested_ranges(self) -> list[Span]:
        return self._read.requested

    def contested(self) -> list[Subject]:
        """The keys and ranges that the function has read and changed."""
        keys = sorted(key for key in self._changes if self._read.has(key))
        return list(dict.fromkeys(map(self._read.subject_of, keys)))

    def get_many(self, given: Iterable[Data]) -> Steps[list[bytes | None]]:
        self._check_running()
        keys = arguments.keys(given)
        if unread := [key for key in dict.fromkeys(keys) if not self._is_known(key)]:
            with self._reading():
                found, as_of = yield from self._in_time().snapshot(unread)
            self._read.add_snapshot(as_of)
            for key, entry in zip(unread, found, strict=True):
                self._read.add_key(key, entry)
        return [self._value(key) for key in keys]

    def scan(self, keys: KeyRange, limit: int | None, reverse: bool) -> Steps[list[tuple[bytes, bytes]]]:
        self._check_running()
        span, most = span_of(keys), 2**64 if limit is None else arguments.unsigned("limit", limit)
        while True:
            gap = self._read.gap(span, reverse)
            pairs = self._pairs(span if gap is None else span.before(gap, reverse), most, reverse)
            if gap is None or len(pairs) == most:
                return pairs
            with self._reading():
                yield from self._read_range(gap, min(most - len(pairs), self._read.room_in(gap)), reverse)

    def ttl(self, given: Data) -> Steps[int | None]:
        key = arguments.key(given)
        yield from self.get_many([key])
        change, entry = self._changes.get(key), self._read.get(key)
        if isinstance(change, _Replace):
            return change.ttl_s
        if entry is not None:
            return entry.ttl
        return None if change is None else change.ttl_s

    def put(self, key: Data, value: Data, ttl: Time | None) -> None:
        self._check_running()
        ttl_s = None if ttl is None else arguments.ttl_s(ttl)
        self._changes[arguments.key(key)] = _Replace(arguments.value(value), ttl_s)
        self._note_change()

    def delete(self, key: Data) -> None:
        self._check_running()
        self._changes[arguments.key(key)] = _Replace(None)
        self._note_change()

    def add(self, key: Data, amount: int, bounds: Bounds | None = None, ttl: Time | None = None) -> None:
        self._check_running()
        key, amount = arguments.key(key), arguments.amount(amount)
        given_ttl_s = None if ttl is None else arguments.ttl_s(ttl)
        match self._changes.get(key, _Add(0, given_ttl_s)):
            case _Add(earlier, ttl_s):
                total = _checked(key, earlier + amount)
                if bounds is not None:
                    stored = bounds.before_adding(total)
                    self._bounds[key] = stored.intersection(self._bounds.get(key, stored))
                self._changes[key] = _Add(total, ttl_s)
            case _Replace(value, ttl_s):
                if bounds is not None and (
                    (number := _number(value)) is None or number + amount not in bounds
                ):
                    raise OutOfBounds(key, 0, 0)
                self._changes[key] = _Replace(
                    _sum(key, value, amount), given_ttl_s if value is None else ttl_s
                )
        self._note_change()

    @contextmanager
    def joined(self) -> Iterator[None]:
        """Undoes the changes of a block that raises an exception. Its reads stay."""
        savepoint, outer = _Savepoint(dict(self._changes), dict(self._bounds), self), _SAVEPOINTS.get()
        self._savepoints.append(savepoint)
        _SAVEPOINTS.set((*outer, savepoint))
        try:
            yield
        except BaseException:
            self._return_to(savepoint)
            raise
        finally:
            self._savepoints.remove(savepoint)
            _SAVEPOINTS.set(outer)

    def _return_to(self, savepoint: _Savepoint) -> None:
        savepoint.has_failed = True
        if savepoint.has_other_change:
            self._has_partial_function = True
        elif savepoint.has_own_change:
            self._changes, self._bounds = savepoint.changes, savepoint.bounds
            self._note_change()

    def _note_change(self) -> None:
        # A task can outlive the function that has started it.
        ended = (each for each in _SAVEPOINTS.get() if each.run is self and each not in self._savepoints)
        self._has_partial_function |= any(each.has_failed for each in ended)
        for savepoint in self._savepoints:
            if savepoint in _SAVEPOINTS.get():
                savepoint.has_own_change = True
            else:
                savepoint.has_other_change = True

    def execute(self, function: Callable[["Run"], Steps[Any]]) -> Steps[_Commit | _Outdated]:
        """Calls the function. A commit without operations needs no write."""
        if self._lease is not None:
            self._lease.check()
        try:
            returned = yield from function(self)
            if self._has_partial_function:
                reason = "a function that joined it has failed while another task or thread changed it"
                raise arguments.invalid("transaction", f"{reason}, so its changes cannot be undone")
        except Exception as error:
            # An outdated value may have caused the exception.
            is_final = self._has_failed_read or isinstance(error, UnknownOutcome)
            if not is_final and (outdated := (yield from self._find_outdated())):
                return outdated
            raise
        finally:
            self._has_ended = True
        if self._changes:
            return self._commit(returned)
        outdated = yield from self._find_outdated()
        if self._lease is not None:
            yield from self._lease.verify()
        return outdated or _Commit([], [], returned, self._read)

    def _commit(self, returned: Any) -> _Commit:
        operations = [_operation(key, self._changes[key]) for key in self._changed_keys()]
        bounds = [bound for key in sorted(self._bounds) for bound in self._bounds[key].conditions(key)]
        reads, counters = self._read.conditions(), list(self._counter_conditions())
        indexes = range(len(reads), len(reads) + len(counters))
        return _Commit(operations, reads + counters + bounds, returned, self._read, indexes)

    def _counter_conditions(self) -> Iterator[ops.Condition]:
        """These fail if the time of a counter that was read has ended.

        It keeps its version until its deletion, but the addition would begin at 0, and a bound sees that 0.
        """
        for key, change in self._changes.items():
            entry = self._read.get(key)
            if not isinstance(change, _Add) or not change.ttl_s or entry is None or not entry.ttl:
                continue
            if number := _number(entry.value):
                yield from (Bounds(at_least=number) if number > 0 else Bounds(at_most=number)).conditions(key)

    def _changed_keys(self) -> list[bytes]:
        """A write begins in the shard of its first key, where additions without a read do not wait.

        The other keys are sorted, so that competing transactions begin in the same shard and one succeeds.
        """
        added = (key for key, change in self._changes.items() if isinstance(change, _Add))
        first = next((key for key in added if not self._read.has(key)), None)
        return sorted(self._changes, key=lambda key: (key != first, key))

    def _find_outdated(self) -> Steps[_Outdated | None]:
        """Checks that all reads were current together. One consistent snapshot needs no check."""
        self.is_read_only = True
        if self._read.snapshots <= 1:
            return None

        asked = self._read.asked_keys()
        found = yield from self._in_time().get_many(asked)
        if (key := self._read.first_outdated(asked, [entry for entry in found if entry])) is not None:
            return _outdated_key(key, self._read)

        try:
            changed = yield from range_checks.find_changed(self._in_time(), self._read.parts_to_check())
        except Invalid as error:
            if not range_checks.is_unsupported(error):
                raise
            # One timestamp shows each write whole, but its order of writes depends on the clocks.
            mode = read_mode(at=self._read.newest)
            return (yield from _find_change(self._keys, self._deadline, self._read, mode))
        if changed is None:
            return None
        return replace(_outdated_range(self._read.range_with(changed)), is_busy_range=True)

    def _read_range(self, gap: Span, limit: int, reverse: bool) -> Steps[None]:
        scan = Scan(
            self._in_time(), gap.message(), LINEARIZABLE, limit, reverse, keys_only=False, per_shard=True
        )
        entries: list[Entry] = []
        pages: list[ScanResponse] = []
        snapshots_before = self._read.snapshots
        while not scan.is_complete:
            entries += yield from scan.next_page()
            if scan.is_unordered:
                advice = "read single keys, or use an ordered keyspace"
                raise arguments.invalid("range", f"a transaction cannot scan a hash keyspace; {advice}")
            pages += scan.pages

        covered = gap if len(entries) < limit else gap.up_to(entries[-1].key, reverse)
        for page in pages:
            self._read.add_snapshot(page.as_of)
        self._read.add_range(covered, entries)
        self._read.add_parts(gap, list(_parts_of(covered, pages)), len(pages), snapshots_before)

    @contextmanager
    def _reading(self) -> Iterator[None]:
        try:
            yield
        except QuorateError:
            self._has_failed_read = True
            raise

    def _pairs(self, span: Span, limit: int, reverse: bool) -> list[tuple[bytes, bytes]]:
        """The first keys that exist for the function, in a range that was read."""
        keys = {key for key in [*self._read.named_keys(), *self._changes] if key in span}
        pairs: list[tuple[bytes, bytes]] = []
        for key in sorted(keys, reverse=reverse):
            if len(pairs) < limit and (value := self._value(key)) is not None:
                pairs.append((key, value))
        return pairs

    def _in_time(self) -> Keys:
        return _in_time(self._keys, self._deadline)

    def _is_known(self, key: bytes) -> bool:
        return self._read.has(key) or isinstance(self._changes.get(key), _Replace)

    def _value(self, key: bytes) -> bytes | None:
        change, entry = self._changes.get(key), self._read.get(key)
        if isinstance(change, _Replace):
            return change.value
        stored = None if entry is None else entry.value
        return stored if change is None else _sum(key, stored, change.amount)

    def _check_running(self) -> None:
        if self._has_ended:
            raise arguments.invalid("transaction", "its function has already returned")


def transact(keys: Keys, function: Callable[[Run], Any], lease: Lease | None) -> Steps[Any]:
    """Runs the function until what it has read is current when its changes are applied."""
    if lease is not None:
        lease.check_keyspace(keys.keyspace)

    def invoke(run: Run) -> Steps[Any]:
        return (yield Invoke(lambda: function(run)))

    return _Runs(keys, invoke, lease).repeat()


def renew(keys: Keys, given: Data, ttl: Time | None, if_value: Data = arguments.OMITTED) -> Steps[Any]:
    """Stores the value of a key again. As a transaction, it waits in line with concurrent renewals."""
    key = arguments.key(given)
    given_ttl_s = None if ttl is None else arguments.ttl_s(ttl)
    required = None if if_value is arguments.OMITTED else arguments.data("if_value", if_value)

    def store_again(run: Run) -> Steps[bool]:
        [value] = yield from run.get_many([key])
        if value is None or (required is not None and value != required):
            return False
        if ttl_s := given_ttl_s or (yield from run.ttl(key)):
            run.put(key, value, ttl_s)
        return True

    return _Runs(keys, store_again, None).repeat()


class _Delay:
    """Makes the writes wait that have changed the reads of an earlier run, so that the next one succeeds."""

    def __init__(self, keys: Keys, lost: Run | None) -> None:
        self._lost = lost
        self._spans = lost.requested_ranges() if lost and lost.is_read_only else []
        self._delayed_keys: list[bytes] = []
        self._id = 0
        self.grant = Grant.UNKNOWN
        is_needed = lost is not None and bool(self._spans or lost.read_keys())
        self.keys = replace(keys, lane=Lane.DELAYING) if is_needed else keys
        """For the requests of the run."""

    def begin(self, deadline: float) -> Steps[None]:
        if self._lost is None:
            return
        self._id = 1 + int(self.keys.sender.environment.jitter() * 2**53)
        if self._spans:
            keys = _in_time(self.keys, deadline)
            self.grant = yield from range_checks.begin_delay(keys, self._spans, self._id)
            self._spans = self._spans if self.grant is Grant.GRANTED else []

        # A conflict names only one key, but all that the run has read may be hot.
        read = self._lost.asked_keys() if self._spans else self._lost.read_keys()
        self._delayed_keys = read[:DELAYED_KEYS_MAX]
        if self._delayed_keys:
            yield from _in_time(self.keys, deadline).set_delay(self._delayed_keys, self._id, is_on=True)

    def end_ranges(self) -> Steps[None]:
        spans, self._spans = self._spans, []
        if spans:
            yield from range_checks.end_delay(self.keys.with_timeout(DELAY_END_MAX), spans, self._id)

    def end(self) -> Steps[None]:
        yield from self.end_ranges()
        if self._delayed_keys:
            soon = self.keys.with_timeout(DELAY_END_MAX)
            yield from soon.set_delay(self._delayed_keys, self._id, is_on=False)


class _Losses:
    """The conflicts of one transaction."""

    def __init__(self) -> None:
        self.count = 0
        self._last: Run | None = None
        self._unprotected = 0

    def note(self, run: Run, outdated: _Outdated, grant: Grant, took: float) -> None:
        """Raises `Conflict` if the run has only read, and further runs would have no better chance."""
        self.count += 1
        self._last = run
        is_too_slow = grant is Grant.GRANTED and took > DELAY_END_MAX
        self._unprotected += outdated.is_busy_range and (is_too_slow or grant is Grant.DENIED)
        if self._unprotected >= UNPROTECTED_RUNS_MAX:
            raise Conflict(
                f"other writes changed {outdated.description} during the last of {self.count} runs; to delay "
                "them, a transaction needs the right to write it, and must take less than 250 ms; "
                "read at one timestamp instead"
            )

    def next_delay(self, keys: Keys) -> _Delay:
        return _Delay(keys, self._last if self.count >= CONFLICTS_BEFORE_DELAY else None)


class _Runs:
    """All runs of one transaction, also those of `resolve`. At most one of their commits is applied."""

    def __init__(self, keys: Keys, function: Callable[[Run], Steps[Any]], lease: Lease | None) -> None:
        self._keys = keys
        self._function = function
        self._lease = lease
        self._now = keys.sender.environment.now
        self._lines = keys.sender.conflict_lines
        self._places = keys.sender.places
        self._ticket = self._lines.new_ticket(keys.keyspace)
        self._uncertain: tuple[_Commit, PendingWrite] | None = None
        """The commit that may have been applied. The function does not run again while there is one."""
        self._applied: _Commit | None = None
        self._refusal: OutOfBounds | None = None
        """The failed bound that has ended the transaction. A further `resolve` must not apply it."""
        self._resolvers = turns.Turns()

    def repeat(self) -> Steps[Any]:
        began, deadline, losses = self._now(), self._keys.deadline(), _Losses()
        first_ended: float | None = None
        try:
            while True:
                delay = losses.next_delay(self._keys)
                run = Run(delay.keys, deadline, self._lease)
                # First the place, or other writes would be delayed during the wait for it.
                place = self._places.join(began, first_ended)
                try:
                    yield from self._places.wait(place, deadline)
                    outcome, took = yield from self._run_with_delay(run, place, delay, deadline)
                finally:
                    self._places.leave(place)
                if first_ended is None:
                    first_ended = self._now()
                match outcome:
                    case _Commit() as commit:
                        self._applied = commit
                        return commit.returned
                    case Subject() as subject:
                        yield from self._wait_in_line(str(subject), deadline)
                    case _Outdated() as outdated:
                        losses.note(run, outdated, delay.grant, took)
                        yield from self._give_way(outdated, losses.count, took, run, deadline)
        finally:
            self._lines.leave(self._ticket)

    def _run_once(
        self, run: Run, place: RunPlace, delay: _Delay, deadline: float
    ) -> Steps[_Commit | _Outdated | Subject]:
        """Returns a subject if the run has joined its line instead of committing."""
        outcome = yield from run.execute(self._function)
        if isinstance(outcome, _Outdated) or not outcome.operations:
            return outcome

        # The commit would wait for this delay too.
        yield from delay.end_ranges()
        keys, write = delay.keys, None
        try:
            if subject := self._lines.begin_commit(self._ticket, run.contested()):
                return subject
            write = PendingWrite(keys.sender.ids, None, self._places.begin_commit(place))
            return (yield from self._apply(keys, deadline, outcome, write))
        finally:
            if write is not None and write.waited is not None:
                self._places.adapt(write.waited)
            self._lines.end_commit(self._ticket)

    def _run_with_delay(
        self, run: Run, place: RunPlace, delay: _Delay, deadline: float
    ) -> Steps[tuple[_Commit | _Outdated | Subject, float]]:
        """Also returns the time of the run."""
        yield from delay.begin(deadline)
        began = self._now()
        try:
            outcome = yield from self._run_once(run, place, delay, deadline)
        except Exception:
            yield from delay.end()
            raise
        took = self._now() - began
        self._places.leave(place)
        yield from delay.end()
        return outcome, took

    def _give_way(
        self, outdated: _Outdated, runs: int, took: float, run: Run, deadline: float
    ) -> Steps[None]:
        """Waits after a conflict: for the turn in a line, or else for the writes of other clients."""
        # One change of a price disturbs all its readers once. In a line, they would wait for no reason.
        if outdated.subject is None or (runs == 1 and outdated.subject not in run.contested()):
            self._lines.leave(self._ticket)
        elif not self._lines.join(self._ticket, outdated.subject):
            yield from self._wait_in_line(outdated.description, deadline)
            return
        left = self._keys.sender.time_left(deadline)
        # Only a commit makes other writes to its ranges wait.
        is_costly = run.has_scanned and not run.is_read_only
        pause = pause_after(runs, took, is_costly, left, self._keys.sender.environment.jitter())
        if pause >= left:
            message = f"another write changed {outdated.description} during the last of {runs} runs"
            raise Conflict(f"{message}; nothing was changed, retry")
        yield Sleep(pause)

    def _wait_in_line(self, description: str, deadline: float) -> Steps[None]:
        if not (yield from self._lines.wait(self._ticket, deadline)):
            message = f"other transactions of this client competed for {description} until the deadline"
            raise Conflict(f"{message}; nothing was changed, retry")

    def _apply(
        self, keys: Keys, deadline: float, commit: _Commit, write: PendingWrite
    ) -> Steps[_Commit | _Outdated]:
        try:
            yield from self._send(_in_time(keys, deadline), commit, write)
        except OutOfBounds as error:
            if error.index in commit.counters:
                yield from _delete_ended(_in_time(keys, deadline), commit.read.get(error.key))
                return _outdated_key(error.key, commit.read)
            # An outdated value, such as a price, may have decided on the amount.
            if outdated := (yield from _find_change(keys, deadline, commit.read, LINEARIZABLE)):
                return outdated
            self._refusal = error
            raise
        except ConditionFailed as error:
            return _outdated_by(commit.conditions[error.index], commit.read)
        return commit

    def _send(self, keys: Keys, commit: _Commit, write: PendingWrite) -> Steps[None]:
        # Noted first, because the caller can be cancelled.
        self._uncertain = commit, write
        try:
            with keys.resolvable(lambda _: self._resolve()):
                yield from keys.send(commit.operations, commit.conditions, write, self._lease)
        except QuorateError as error:
            if not isinstance(error, UnknownOutcome):
                self._uncertain = None
            raise
        self._applied, self._uncertain = commit, None

    def _resolve(self) -> Steps[Any]:
        # One call at a time, or two of them could both run the function again.
        turn = self._resolvers.join(turns.BYTES_MAX, due=0)
        try:
            if not turn.is_granted:
                yield Wait(turn, math.inf)
            if self._uncertain is not None:
                commit, write = self._uncertain
                again = PendingWrite(self._keys.sender.ids, write.id)
                yield from self._apply(self._keys, self._keys.deadline(), commit, again)
            if self._refusal is not None:
                raise self._refusal
            return (yield from self.repeat()) if self._applied is None else self._applied.returned
        finally:
            self._resolvers.end(turn)


def pause_after(runs: int, took: float, has_scanned: bool, left: float, jitter: float) -> float:
    """The pause after a conflict, in a run that `took` so long.

    Runs that fail delay the one that succeeds, most of all with a range. So pauses are multiples of a run.
    They shrink toward the deadline: the transactions that have waited longest then try most often.
    """
    # A run that begins directly after a conflict is just behind the next run of the winner, and nearly always
    # loses. One that begins during the commit of the winner waits for it, and is then ahead. So the pause is
    # a random part of a run.
    if has_scanned and runs >= STARVING_RUNS and left < STARVING_LEFT:
        return PAUSE_STARVING + min(took, PAUSE_QUICK_MAX) * jitter
    factor = GROWTH_AFTER_SCAN ** min(runs - 1, 10) if has_scanned else runs
    long: float = min(took * factor, PAUSE_MAX, left * left / HURRY_SCALE)
    return max(long * (1 - jitter / 2), doubled(PAUSE_FIRST, PAUSE_QUICK_MAX, runs, jitter))


def _in_time(keys: Keys, deadline: float) -> Keys:
    return keys.until(deadline, least=REQUEST_TIME_MIN)


def _delete_ended(keys: Keys, counter: Entry | None) -> Steps[None]:
    """The next run would read the counter again. After a failure, that run has the same conflict."""
    if counter is not None:
        with suppress(QuorateError):
            yield from keys.delete(counter.key, [ops.has_version(counter.key, counter.version)], None)


def _find_change(keys: Keys, deadline: float, read: ReadSet, mode: ReadMode) -> Steps[_Outdated | None]:
    try:
        key = read.first_outdated(read.named_keys(), (yield from _read_again(keys, deadline, read, mode)))
    except HistoryLost:
        # All shards were idle for so long that the next write has ended the history of that timestamp.
        return _Outdated("a shard")
    return None if key is None else _outdated_key(key, read)


def _read_again(keys: Keys, deadline: float, read: ReadSet, mode: ReadMode) -> Steps[list[Entry]]:
    """The existing keys among all that was read. Ends early in a range that has more keys than before."""
    found = yield from _in_time(keys, deadline).get_many(read.single_keys(), mode)
    current = [entry for entry in found if entry is not None]
    for span in read.ranges:
        limit = read.count_in(span) + 1
        scan = Scan(
            _in_time(keys, deadline),
            span.message(),
            mode,
            limit,
            reverse=False,
            keys_only=True,
            per_shard=True,
        )
        while not scan.is_complete:
            current += yield from scan.next_page()
    return current


def _parts_of(covered: Span, pages: list[ScanResponse]) -> Iterator[Part]:
    """Divides what a scan has covered among its pages."""
    unread = covered
    for page in pages:
        rest = unread.within(span_of(page.resume)) if page.HasField("resume") else None
        read = [unread] if rest is None or rest.is_empty else unread.without(rest)
        yield from (Part(span, page.as_of) for span in read)
        if rest is None or rest.is_empty:
            return
        unread = rest


def _outdated_by(failed: ops.Condition, read: ReadSet) -> _Outdated:
    if failed.key:
        return _outdated_key(failed.key, read)
    return _outdated_range(span_of(failed.no_other_keys))


def _outdated_range(span: Span) -> _Outdated:
    return _Outdated(str(span), Subject(span.start, is_range=True))


def _outdated_key(key: bytes, read: ReadSet) -> _Outdated:
    return _Outdated(f"key {key!r}", read.subject_of(key))


def _operation(key: bytes, change: _Replace | _Add) -> ops.Operation:
    if isinstance(change, _Add):
        return ops.add(key, change.amount, ttl=change.ttl_s)
    return ops.delete(key) if change.value is None else ops.put(key, change.value, ttl=change.ttl_s)


def _number(value: bytes | None) -> int | None:
    """Reads a number as a node does, which accepts less than `int`. An absent key counts as 0."""
    digits = re.fullmatch(rb"([+-]?)0*([0-9]{1,19})", b"0" if value is None else value)
    if digits is None or (number := int(digits[1] + digits[2])) not in arguments.NUMBERS:
        return None
    return number


def _sum(key: bytes, value: bytes | None, amount: int) -> bytes:
    if (number := _number(value)) is None:
        raise _no_sum(key, "its value is not a whole number of 64 bits")
    return b"%d" % _checked(key, number + amount)


def _checked(key: bytes, number: int) -> int:
    if number not in arguments.NUMBERS:
        raise _no_sum(key, "the sum would not fit into 64 bits")
    return number


def _no_sum(key: bytes, reason: str) -> Invalid:
    return Invalid(f"nothing can be added to key {key!r}: {reason}; nothing was changed", "NO_SUM")
