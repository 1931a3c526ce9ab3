"""The state of one call of `Kv.Requests`, which carries many requests in each message.

Calls work without it. So a stream takes requests only after it has worked in both directions, and the rules
above see no difference between a request in it and a call.
"""

import math
from dataclasses import replace
from enum import Enum, auto
from itertools import count
from typing import Any

from quorate._rules import failures
from quorate._rules.effects import WRITE, Call
from quorate._rules.failures import Failure
from quorate._rules.retries import ATTEMPT_FIRST, SMALL_BYTES_MAX
from quorate.v1.kv_pb2 import AnswerBatch, NumberedAnswer, RequestBatch

# A request alone shares no message, and as a call it does not pass through other threads.
CONCURRENT_MIN = 2
# A stream to a leader costs four more threads, so it opens only when this many requests wait for that node.
CONCURRENT_DIRECT_MIN = 4
OPENING_MAX = ATTEMPT_FIRST
# An idle client then sends no pings, and has no threads.
IDLE_MAX = 1.0
# How long a node has to end a retired stream in which no request waits.
ENDING_MAX = 1.0
# The time until the next stream. The long one is for a node without the call, and for a proxy that breaks it.
PAUSE_SHORT = 1.0
PAUSE_LONG = 60.0
# Reads are calls for this time after a large answer, which delays the small ones behind it.
LARGE_ANSWER_PAUSE = 1.0
# A node starts no request before its whole message has arrived.
BATCH_BYTES = 256 * 2**10


def fits_stream(call: Call, concurrent: int) -> bool:
    """Whether a stream should carry an attempt, which is one of `concurrent` in progress."""
    return concurrent >= CONCURRENT_MIN and call.method.field != "" and not call.is_large and not call.link


class Phase(Enum):
    OPENING = auto()
    OPEN = auto()
    RETIRED = auto()
    """The client sends nothing more, and reads the remaining answers."""
    ENDED = auto()


class Request:
    """One attempt in a stream."""

    __slots__ = ("began", "call", "encoded", "number", "outcome", "waiter")

    def __init__(self, number: int, call: Call, waiter: Any, now: float) -> None:
        self.number = number
        self.call = call
        self.waiter = waiter
        self.began = now
        # In the protocol, 0 means the default.
        timeout_ms = max(int(call.timeout * 1000), 1)
        self.encoded = _encode(number=number, timeout_ms=timeout_ms, **{call.method.field: call.request})
        self.outcome: Any = None
        """The response or a `Failure`. `None` at the end: it has had no effect, and must become a call."""

    def as_call(self, now: float) -> Call:
        """The same attempt with the rest of its time."""
        return replace(self.call, timeout=max(self.began + self.call.timeout - now, 0))


class RequestStream:
    """Each request ends exactly once, unless it is abandoned. `take_ended` returns it then.

    The turns of the client limit the number of requests. The garbage collector can abandon one in the middle
    of any method, so loops use copies.
    """

    def __init__(self, address: str, now: float) -> None:
        self.phase = Phase.OPENING
        self.next_opening_at = math.inf
        self.cause: Failure | None = None
        """The failure that has retired or ended the stream."""
        self._address = address
        self._numbers = count(1)
        self._waiting: dict[int, Request] = {}
        self._unsent: dict[int, bytes] = {}
        """Requests, and cancellations of those that were sent."""
        self._ended: list[Request] = []
        self._used_at = self._arrived_at = self._reads_from = now

    @property
    def has_unsent(self) -> bool:
        return bool(self._unsent)

    def submit(self, call: Call, waiter: Any, now: float) -> Request | None:
        """`None`: the attempt must be a call."""
        if self.phase is not Phase.OPEN or (now < self._reads_from and call.method is not WRITE):
            return None
        request = Request(next(self._numbers), call, waiter, now)
        self._waiting[request.number] = request
        self._unsent[request.number] = request.encoded
        return request

    def abandon(self, request: Request) -> None:
        """Forgets a request whose caller no longer waits. A write may still be applied."""
        number = request.number
        if self._waiting.pop(number, None) is None or self._unsent.pop(number, None) is not None:
            return
        if self.phase is Phase.OPEN and request.call.method is not WRITE:
            self._unsent[number] = _encode(number=number, cancel={})

    def take_batch(self) -> bytes:
        """The next message, or no bytes. Its requests may have an effect from now on."""
        batch = bytearray()
        for number in list(self._unsent):
            batch += self._unsent.pop(number, b"")
            if len(batch) >= BATCH_BYTES:
                break
        return bytes(batch)

    def receive(self, message: bytes, now: float) -> None:
        batch = AnswerBatch.FromString(message)
        self._used_at = self._arrived_at = now
        if self.phase is Phase.OPENING:
            self.phase = Phase.OPEN
        if len(message) > SMALL_BYTES_MAX and any(map(_is_large, batch.answers)):
            self._reads_from = now + LARGE_ANSWER_PAUSE
        for answer in batch.answers:
            if (request := self._waiting.pop(answer.number, None)) is not None:
                self._finish(request, self._outcome_of(request, answer, now))
        if batch.closing:
            self.retire(now, PAUSE_SHORT)

    def check_times(self, now: float) -> None:
        if self._waiting:
            self._used_at = now
        late = [each for each in list(self._waiting.values()) if now >= self._expiry_of(each)]
        for request in late:
            self._expire(request)
        if any(self._arrived_at <= max(request.began, now - ATTEMPT_FIRST) for request in late):
            self.retire(now, PAUSE_SHORT)
        unused = now - self._used_at
        if self.phase is Phase.OPENING and unused >= OPENING_MAX:
            self.end(now, "the stream did not open in time", PAUSE_LONG)
        elif self.phase is Phase.OPEN and unused >= IDLE_MAX:
            self.retire(now, 0)
        elif self.phase is Phase.RETIRED and unused >= ENDING_MAX:
            self.end(now, "the node did not end the stream", PAUSE_SHORT)

    def next_expiry(self) -> float:
        """When the time of the first waiting request ends."""
        return min(map(self._expiry_of, list(self._waiting.values())), default=math.inf)

    def retire(self, now: float, pause: float) -> None:
        """Sends nothing more. The first reason decides on the time until the next stream."""
        if self.phase not in (Phase.OPENING, Phase.OPEN):
            return
        self.phase, self.next_opening_at, self._used_at = Phase.RETIRED, now + pause, now
        unsent, self._unsent = self._unsent, {}
        for number in unsent:
            if (request := self._waiting.pop(number, None)) is not None:
                self._finish(request, None)

    def end(self, now: float, text: str, pause: float) -> None:
        """Fails the requests as a broken connection would. The status of a stream says nothing about them."""
        self.retire(now, pause)
        self.phase = Phase.ENDED
        failure = failures.no_answer(self._address, text)
        self.cause = self.cause or failure
        waiting, self._waiting = self._waiting, {}
        for request in waiting.values():
            self._finish(request, failure)

    def take_ended(self) -> list[Request]:
        ended, self._ended = self._ended, []
        return ended

    def _expiry_of(self, request: Request) -> float:
        """A long attempt lasts only while the node answers others, or a silent node would delay it more."""
        return min(request.began + request.call.timeout, max(request.began, self._arrived_at) + ATTEMPT_FIRST)

    def _outcome_of(self, request: Request, answer: NumberedAnswer, now: float) -> Any:
        field = request.call.method.field
        if answer.HasField(field):
            return getattr(answer, field)
        if answer.failure.stream_full:
            return None
        failure = failures.of_status(self._address, answer.failure.message, answer.failure.details)
        if failure.reason == "UNAUTHENTICATED":
            # The connection may need renewed certificates.
            self.cause = failure
            self.retire(now, PAUSE_SHORT)
        return failure

    def _expire(self, request: Request) -> None:
        is_sent = request.number not in self._unsent
        self.abandon(request)
        text = f"{self._address}: no answer in time"
        failure = Failure("UNAVAILABLE", text, failures.RETRY_SOON, is_sent, is_from_node=False)
        self._finish(request, failure)

    def _finish(self, request: Request, outcome: Any) -> None:
        request.outcome = outcome
        self._ended.append(request)


def _encode(**fields: Any) -> bytes:
    """A batch of one request. Joined together, encoded batches are one batch."""
    batch = RequestBatch()
    batch.requests.add(**fields)
    return batch.SerializeToString()


def _is_large(answer: NumberedAnswer) -> bool:
    return answer.ByteSize() > SMALL_BYTES_MAX
