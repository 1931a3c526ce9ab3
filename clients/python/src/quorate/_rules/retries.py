"""Decides whether and when a failed request is repeated."""

import threading
from dataclasses import dataclass
from weakref import WeakValueDictionary

from quorate._rules.failures import Failure

# A node that is paused or partitioned delays a small request by this time.
ATTEMPT_FIRST = 2.0
DOUBLINGS_MAX = 5
SMALL_BYTES_MAX = 64 * 2**10
# The first attempt of a large request has time for a link of 2 Mbit/s.
BYTES_PER_SECOND = 250_000
BACKOFF_FIRST = 0.01
# A new leader is usually elected within a second. A longer wait would prolong the outage for the client.
BACKOFF_MAX = 0.25
# With less time, a retry would probably only make the outcome of a write unknown.
ATTEMPT_MIN = 0.1
# The same after a wait in the client, and for a write at an overloaded node, which may begin it late.
RESERVE_MAX = 2.0
# A node that asks for such a wait cannot serve the request for some time. Elections take less.
WAIT_LONG = 1.0
# With a shorter wait, an overloaded node has a turn for the request. With this one, it has none left.
WAIT_OVERBOOKED = 5.0


def attempt_time(size: int, timeouts: int) -> float:
    """The time limit of an attempt with `size` bytes. A timeout may have been caused by a slow link."""
    transfer = size / BYTES_PER_SECOND if size > SMALL_BYTES_MAX else 0
    return (ATTEMPT_FIRST + transfer) * 2.0 ** min(timeouts, DOUBLINGS_MAX)


def reserve_of(time: float) -> float:
    """The last part of a time, in which a request no longer waits in a queue."""
    return min(RESERVE_MAX, time / 2)


def has_timed_out(elapsed: float, limit: float) -> bool:
    """A node or a proxy can report the end of the time slightly early."""
    return elapsed >= 0.9 * limit


def doubled(first: float, most: float, count: int, jitter: float) -> float:
    """The pause after `count` failures. The jitter reduces it by up to half, so that clients spread."""
    return min(first * 2.0 ** min(count - 1, 10), most) * (1 - jitter / 2)


def wait_before_retry(failure: Failure, attempts: int, has_untried: bool, jitter: float) -> float:
    if has_untried and not failure.stays_at_node:
        return 0
    return (failure.retry_after or 0) + doubled(BACKOFF_FIRST, BACKOFF_MAX, attempts, jitter)


def wait_before_error(failure: Failure) -> float:
    """A program that floods a node would otherwise send its next request at once."""
    wait = failure.retry_after or 0
    return wait if failure.reason == "OVERLOADED" and wait >= WAIT_LONG else 0


def is_long_refusal(failure: Failure) -> bool:
    """Whether one request is enough to find out when the shard or queue serves again."""
    least = {"UNAVAILABLE": WAIT_LONG, "OVERLOADED": WAIT_OVERBOOKED}.get(failure.reason)
    return least is not None and (failure.retry_after or 0) >= least


def more_useful(earlier: Failure | None, later: Failure) -> Failure:
    """The failure to report. The explanation of a node says more than a later timeout."""
    is_vague = later.retry_after is not None and (not later.is_from_node or later.reason == "TIMEOUT")
    return earlier if earlier and earlier.is_from_node and is_vague else later


@dataclass
class Line:
    """The requests that one shard or queue has refused. Only one of them, the probe, retries."""

    probe: "Place | None" = None
    is_served: bool = False


class Lines:
    """The lines of a client, by the name of what refuses. A line ends with its last request."""

    def __init__(self) -> None:
        self.mutex = threading.Lock()
        self._lines: WeakValueDictionary[str, Line] = WeakValueDictionary()

    def line(self, subject: str) -> Line:
        with self.mutex:
            line = self._lines.get(subject)
            if line is None or line.is_served:
                line = self._lines[subject] = Line()
            return line


class Place:
    """The place of one request in a line, if it has one."""

    def __init__(self, lines: Lines) -> None:
        self._lines = lines
        self._line: Line | None = None

    def join(self, subject: str) -> None:
        line = self._lines.line(subject)
        if line is not self._line:
            self.leave()
            self._line = line

    def take_turn(self) -> bool:
        """Whether the request may be sent. It becomes the probe if the line has none."""
        if self._line is None or self._line.is_served:
            return True
        with self._lines.mutex:
            self._line.probe = self._line.probe or self
            return self._line.probe is self

    def succeed(self) -> None:
        if self._line is not None:
            self._line.is_served = True

    def leave(self) -> None:
        if self._line is not None and self._line.probe is self:
            self._line.probe = None
        self._line = None
