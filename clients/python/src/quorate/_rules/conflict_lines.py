"""The lines in which the transactions of one client wait after a conflict.

If all losers ran again at once, one would succeed, and the runs of the others would delay it. So they run
one at a time, the oldest first. No result depends on the lines: the conditions of each commit decide.

A run *contests* a key or range that it reads and changes. Runs that only read it do not disturb each other.
"""

import threading
from bisect import bisect_left, insort
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from typing import NamedTuple, TypeAlias

from quorate._rules.effects import Steps, Wait
from quorate._rules.failures import CLOSED
from quorate._rules.turns import Turn

# A function that blocks, or that starts another transaction, delays its line by at most this time.
TURN_MAX = 1.0


class Subject(NamedTuple):
    """What transactions compete for: a key, or the scanned range that starts at it."""

    key: bytes
    is_range: bool = False

    def __str__(self) -> str:
        return f"the range from {self.key!r}" if self.is_range else f"key {self.key!r}"


_Name: TypeAlias = tuple[str, Subject]
"""A subject with its keyspace."""


@dataclass(eq=False)
class Ticket:
    """The place of one transaction, which is in at most one line. Only `ConflictLines` changes it."""

    number: int
    """Lower for an older transaction."""
    keyspace: str
    line: "_Line | None" = None
    """Where it waits or has the turn."""
    turn: Turn = field(default_factory=lambda: Turn(0))
    """Stays granted when the turn expires, until the transaction leaves or joins a line."""
    committing: list[_Name] = field(default_factory=list)
    """What its commit in progress contests, if that has no turn."""


@dataclass(eq=False)
class _Line:
    name: _Name
    head: Ticket
    """Has the turn. A line without a head is removed."""
    turn_ends_at: float
    waiting: list[Ticket] = field(default_factory=list)
    """The oldest first. The calls of `transact` in progress limit their number."""


class ConflictLines:
    """The lines of a client and of those derived from it, by keyspace and subject. Thread-safe."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._numbers = count()
        self._is_closed = False
        self.reset()

    def reset(self) -> None:
        """Forgets all lines, as after a fork, which does not copy the threads in them."""
        # Reentrant, because the garbage collector ends the turn of an abandoned task at any moment.
        self._mutex = threading.RLock()
        self._lines: dict[_Name, _Line] = {}
        self._committing: dict[_Name, Ticket] = {}

    def new_ticket(self, keyspace: str) -> Ticket:
        """The caller must `leave` with it when the transaction ends."""
        return Ticket(next(self._numbers), keyspace)

    def join(self, ticket: Ticket, subject: Subject) -> bool:
        """Joins a line after a conflict. Returns whether the transaction has the turn without waiting."""
        name = ticket.keyspace, subject
        with self._mutex:
            line = self._lines.get(name)
            if line is not None and line.head is ticket:
                self._grant(line, ticket)
                return True
            self.leave(ticket)
            if (line := self._line_in_use(name)) is not None:
                self._enqueue(line, ticket)
                return False
            self._open(name, ticket)
            return True

    def begin_commit(self, ticket: Ticket, contested: list[Subject]) -> Subject | None:
        """Lets a run commit, or puts it into a line and returns the subject of that. Then call `end_commit`.

        New runs would always beat the head of a line. A run with a turn commits despite other lines, or two
        lines could pass it back and forth.
        """
        if ticket.turn.is_granted or not contested:
            return None
        names = [(ticket.keyspace, subject) for subject in contested]
        with self._mutex:
            for name in names:
                if (line := self._line_in_use(name)) is not None:
                    self._enqueue(line, ticket)
                    return name[1]
            # All first runs of a crowd read before any has lost. A node would refuse them one by one.
            if rivaled := next((name for name in names if name in self._committing), None):
                self._open(rivaled, ticket)
            else:
                ticket.committing = names
                self._committing.update(dict.fromkeys(names, ticket))
        return None

    def end_commit(self, ticket: Ticket) -> None:
        if not ticket.committing:
            return
        with self._mutex:
            names, ticket.committing = ticket.committing, []
            for name in names:
                if self._committing.get(name) is ticket:
                    del self._committing[name]

    def wait(self, ticket: Ticket, deadline: float) -> Steps[bool]:
        """Waits after joining. Returns whether the transaction has got its turn before the deadline."""
        while not self._is_closed and self._now() < deadline:
            line = ticket.line
            if line is None or ticket.turn.is_granted:
                return True
            yield Wait(ticket.turn, max(min(line.turn_ends_at, deadline) - self._now(), 0))
            with self._mutex:
                self._maybe_expire_turn(line)
        if self._is_closed:
            raise CLOSED.error()
        return False

    def leave(self, ticket: Ticket) -> None:
        """Ends the turn or the wait, if the transaction has one."""
        if ticket.line is None and not ticket.turn.is_granted:
            return
        with self._mutex:
            line, ticket.line, ticket.turn = ticket.line, None, Turn(0)
            if line is None or not self._has(line):
                return
            if line.head is ticket:
                self._pass_turn(line)
            else:
                del line.waiting[bisect_left(line.waiting, ticket.number, key=_number_of)]

    def close(self) -> None:
        """Ends all waits, also later ones, with the error of a closed client."""
        with self._mutex:
            self._is_closed = True
            for ticket in [ticket for line in list(self._lines.values()) for ticket in line.waiting]:
                _wake(ticket)

    def _has(self, line: _Line) -> bool:
        return self._lines.get(line.name) is line

    def _line_in_use(self, name: _Name) -> _Line | None:
        if (line := self._lines.get(name)) is not None:
            self._maybe_expire_turn(line)
        return self._lines.get(name)

    def _open(self, name: _Name, ticket: Ticket) -> None:
        line = self._lines[name] = _Line(name, ticket, 0)
        self._grant(line, ticket)

    def _enqueue(self, line: _Line, ticket: Ticket) -> None:
        insort(line.waiting, ticket, key=_number_of)
        ticket.line = line

    def _maybe_expire_turn(self, line: _Line) -> None:
        if self._now() >= line.turn_ends_at:
            if line.head.line is line:
                line.head.line = None
            self._pass_turn(line)

    def _pass_turn(self, line: _Line) -> None:
        if line.waiting:
            self._grant(line, line.waiting.pop(0))
        elif self._has(line):
            del self._lines[line.name]

    def _grant(self, line: _Line, ticket: Ticket) -> None:
        line.head, line.turn_ends_at = ticket, self._now() + TURN_MAX
        ticket.line = line
        _wake(ticket)


def _number_of(ticket: Ticket) -> int:
    return ticket.number


def _wake(ticket: Ticket) -> None:
    ticket.turn.is_granted = True
    ticket.turn.wake()
