"""What a transaction has read, and the conditions under which that is still current.

A transaction reads each key once. A key that a scan has covered and not found stays absent for all later
reads. Otherwise a later read would name it in a condition, and the check of the range would accept it.
"""

import threading
from collections.abc import Iterable
from dataclasses import dataclass

from quorate import ops
from quorate._rules import arguments
from quorate._rules.conflict_lines import Subject
from quorate.errors import Invalid
from quorate.types import Entry
from quorate.v1.kv_pb2 import KeyRange

# The most conditions on keys and on ranges in one write.
KEYS_MAX = 1_000
RANGES_MAX = 16


@dataclass(frozen=True)
class Span:
    """The keys from `start` to before `end`. Without an end, all following keys."""

    start: bytes
    end: bytes | None

    def __contains__(self, key: bytes) -> bool:
        return self.start <= key and (self.end is None or key < self.end)

    def __str__(self) -> str:
        return f"the range from {self.start!r}" + ("" if self.end is None else f" to {self.end!r}")

    @property
    def is_empty(self) -> bool:
        return self.start not in self

    def message(self) -> KeyRange:
        return KeyRange(start=self.start, end=self.end)

    def before(self, gap: "Span", reverse: bool) -> "Span":
        """The part that a scan passes before it reaches a gap inside this range."""
        if not reverse:
            return Span(self.start, gap.start)
        return Span(self.start, self.start) if gap.end is None else Span(gap.end, self.end)

    def up_to(self, last: bytes, reverse: bool) -> "Span":
        """The part that a scan has covered if it ends with this key."""
        return Span(last, self.end) if reverse else Span(self.start, last + b"\0")

    def without(self, other: "Span") -> list["Span"]:
        parts = [Span(self.start, other.start if self.end is None else min(self.end, other.start))]
        if other.end is not None:
            parts.append(Span(max(self.start, other.end), self.end))
        return [part for part in parts if not part.is_empty]

    def within(self, other: "Span") -> "Span":
        ends = (end for end in (self.end, other.end) if end is not None)
        return Span(max(self.start, other.start), min(ends, default=None))


def span_of(keys: KeyRange) -> Span:
    if keys.end and keys.end < keys.start:
        raise arguments.invalid("range", "the end is before the start")
    return Span(keys.start, keys.end or None)


@dataclass(frozen=True)
class Part:
    """What a scan has read at one timestamp of its shard."""

    span: Span
    as_of: int


class ReadSet:
    """Several threads or tasks of one function can add to it. The first result for a key stays."""

    def __init__(self) -> None:
        self._mutex = threading.Lock()
        self._entries: dict[bytes, Entry | None] = {}
        """The keys that a get has asked for or a scan has found."""
        self.ranges: list[Span] = []
        """What scans have covered, in order. No two of them touch."""
        self.requested: list[Span] = []
        """The same without the limits of the scans."""
        self._asked: list[bytes] = []
        """The keys whose results come from gets."""
        self._parts: list[Part] = []
        self._last_scan_at = -1
        """`snapshots` at the end of the last scan that no other read has overlapped."""
        self.snapshots = 0
        """The number of consistent snapshots that were read."""
        self.newest = 0
        """The highest of their timestamps."""

    def has(self, key: bytes) -> bool:
        """Whether the key needs no further read."""
        return key in self._entries or self._is_covered(key)

    def get(self, key: bytes) -> Entry | None:
        return self._entries.get(key)

    def named_keys(self) -> list[bytes]:
        """All keys that were asked for or found, in order."""
        with self._mutex:
            return sorted(self._entries)

    def single_keys(self) -> list[bytes]:
        """Those of them that no scan has covered."""
        return [key for key in self.named_keys() if not self._is_covered(key)]

    def asked_keys(self) -> list[bytes]:
        """Those of them whose results come from gets."""
        with self._mutex:
            return sorted(self._asked)

    def parts_to_check(self) -> list[Part]:
        """What must be unchanged after a second read of `asked_keys` has found the same versions.

        If the last read was a page, all else must have been current at its moment, and it needs no check.
        But an absent key can have existed at that moment without a trace in a second read.
        """
        is_moment = self._last_scan_at == self.snapshots and all(map(self.get, self._asked))
        return self._parts[:-1] if is_moment else self._parts

    def subject_of(self, key: bytes) -> Subject:
        """The first key of a queue differs from run to run, so a range stands for its keys."""
        covering = (Subject(span.start, is_range=True) for span in self.ranges if key in span)
        return next(covering, Subject(key))

    def count_in(self, span: Span) -> int:
        return sum(key in span for key in self.named_keys())

    def room_in(self, span: Span) -> int:
        """The most keys that a scan of a range must read to notice that they are too many."""
        return max(KEYS_MAX - sum(key not in span for key in self.named_keys()), 0) + 1

    def gap(self, span: Span, reverse: bool) -> Span | None:
        """The first part of a range that no scan has covered; with `reverse`, the last one."""
        gaps = [] if span.is_empty else [span]
        for covered in self.ranges:
            gaps = [part for gap in gaps for part in gap.without(covered)]
        return gaps[-1 if reverse else 0] if gaps else None

    def add_snapshot(self, as_of: int) -> None:
        with self._mutex:
            self.snapshots += 1
            self.newest = max(self.newest, as_of)

    def add_key(self, key: bytes, entry: Entry | None) -> None:
        with self._mutex:
            if not self.has(key):
                self._entries[key] = entry
                self._asked.append(key)

    def add_range(self, span: Span, entries: list[Entry]) -> None:
        """Adds all keys of a range. Fails, and adds nothing, if no write could check them."""
        with self._mutex:
            new = {entry.key: entry for entry in entries if not self.has(entry.key)}
            ranges = _merged([*self.ranges, span])
            if len(self._entries) + len(new) > KEYS_MAX:
                advice = "give the scan a limit or a smaller range, or keep a counter of the keys"
                raise _too_many(f"{KEYS_MAX} keys", advice)
            if len(ranges) > RANGES_MAX:
                advice = "scan fewer ranges, or one that covers several"
                raise _too_many(f"{RANGES_MAX} separate ranges", advice)
            # The keys come first, or `has` and `get` in another thread would take them for absent.
            self._entries.update(new)
            self.ranges = ranges

    def add_parts(self, requested: Span, parts: list[Part], pages: int, snapshots_before: int) -> None:
        """Notes how `add_range` got its keys: in so many pages, which began after `snapshots_before`."""
        with self._mutex:
            self.requested = _merged([*self.requested, requested])
            self._parts += [part for part in parts if not part.span.is_empty]
            self._last_scan_at = snapshots_before + pages

    def conditions(self) -> list[ops.Condition]:
        """The versions detect changes and deletions, and the ranges detect additions."""
        versions = [ops.has_version(key, _version(self.get(key))) for key in self.named_keys()]
        return versions + [ops.no_other_keys(start=span.start, end=span.end) for span in self.ranges]

    def first_outdated(self, compared: list[bytes], current: list[Entry]) -> bytes | None:
        """A key that differs from what was read. `current` has all keys that a second read has found."""
        versions = {entry.key: entry.version for entry in current}
        keys = [*compared, *versions]
        return next((key for key in keys if _version(self.get(key)) != versions.get(key, 0)), None)

    def range_with(self, part: Part) -> Span:
        return next(span for span in self.ranges if part.span.start in span)

    def _is_covered(self, key: bytes) -> bool:
        return any(key in span for span in self.ranges)


def _merged(spans: Iterable[Span]) -> list[Span]:
    """The same keys in as few ranges as possible, in order."""
    merged: list[Span] = []
    for span in sorted(spans, key=lambda span: span.start):
        if not merged or (merged[-1].end is not None and merged[-1].end < span.start):
            merged.append(span)
        elif merged[-1].end is not None and merged[-1].end in span:
            merged[-1] = Span(merged[-1].start, span.end)
    return merged


def _too_many(most: str, advice: str) -> Invalid:
    return arguments.invalid("range", f"a transaction can read at most {most}; {advice}")


def _version(entry: Entry | None) -> int:
    return 0 if entry is None else entry.version
