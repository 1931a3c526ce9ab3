"""Follows the changes of keys across streams, so that each version is delivered once."""

import math
from collections import deque
from dataclasses import replace
from functools import partial
from uuid import UUID

from quorate._rules import arguments, failures
from quorate._rules.effects import Open, Receive, Sleep, Steps, Stream
from quorate._rules.failures import Failure
from quorate._rules.keys import Keys
from quorate._rules.pins import ClusterPin
from quorate._rules.retries import BACKOFF_MAX
from quorate._rules.sender import Lane
from quorate.errors import Invalid
from quorate.types import Cursor, Data, Delete, Event, Put, Reset, Resolved
from quorate.v1.kv_pb2 import KeyRange, KeyVersion, WatchRequest, WatchResponse

PROGRESS_MS = 5_000
# How often a silent watch checks whether the client has moved to another cluster.
ROUTE_CHECK_INTERVAL = 5.0
# A watch without a node warns after the first time, which outlasts an election, and then at the interval.
WARNING_DELAY = 5.0
WARNING_INTERVAL = 60.0


def watched_range(key: Data | None, prefix: Data | None, start: Data | None, end: Data | None) -> KeyRange:
    if key is None:
        span = arguments.key_range(prefix, start, end)
        # A node ends such a stream at once, which would look like a failure of the node.
        if span.end and span.end <= span.start:
            raise arguments.invalid("end", "must be after start")
        return span
    if (prefix, start, end) != (None, None, None):
        raise arguments.invalid("key", "cannot be combined with prefix, start or end")
    return arguments.range_of_key(key)


class Position:
    """What a watch has delivered.

    A new stream continues after the highest resolved timestamp, never after the version of a change: shards
    are not in order, and the keys of one write share a version.
    """

    def __init__(self, current: bool, after: int | None, cluster: UUID | str | None = None) -> None:
        # In the protocol, 0 means "from now on".
        if after is not None and arguments.unsigned("after", after) == 0:
            raise arguments.invalid("after", "must be greater than zero; for all keys, pass current=True")
        if cluster is None and isinstance(after, Cursor):
            cluster = after.cluster
        self.cluster = b"" if cluster is None else arguments.uuid("cluster", cluster).bytes
        """That of the position: at first the given one, then that of the last stream."""
        self._wants_current = current
        self._resolved = after or 0
        self._newest: dict[bytes, int] = {}
        """The delivered versions above `_resolved`, which a new stream sends again."""
        self._has_delivered = after is not None

    def request(self) -> WatchRequest:
        current = self._wants_current and not self._resolved
        return WatchRequest(current=current, after=self._resolved, progress_ms=PROGRESS_MS)

    def is_opened_by(self, response: WatchResponse) -> bool:
        """Whether the next stream could continue after this response. A watch from now needs its start."""
        return bool(self._wants_current or self._resolved or response.resolved)

    def begin_stream(self, cluster: bytes) -> list[Event]:
        """The events before those of a new stream. The current keys do not show what was deleted."""
        self.cluster = cluster
        if self._resolved or not self._has_delivered:
            return []
        self._newest.clear()
        return [Reset()]

    def maybe_start_over(self, failure: Failure) -> bool:
        """Returns whether the watch can overcome the loss of history by reading the current keys."""
        if not (failure.is_history_lost and self._wants_current):
            return False
        self._resolved = 0
        return True

    def accept(self, response: WatchResponse) -> list[Event]:
        self._has_delivered = True
        events: list[Event] = []
        for change in response.changes:
            if change.version > self._newest.get(change.key, 0):
                self._newest[change.key] = change.version
                events.append(change_of(change))
        if response.resolved > self._resolved:
            self._resolved = response.resolved
            self._newest = {key: newest for key, newest in self._newest.items() if newest > self._resolved}
            events.append(Resolved(Cursor(self._resolved, self.cluster.hex())))
        return events


class Watcher:
    """One watch. It has one reader at a time; `close` may be called from any thread."""

    def __init__(self, keys: Keys, span: KeyRange, position: Position) -> None:
        self._keys = keys
        self._sender = keys.sender
        self._span = span
        self._position = position
        self._pin = ClusterPin(keys.sender.routes, position.cluster)
        self._events: deque[Event] = deque()
        self._stream: Stream | None = None
        self._address = ""
        self._warn_at = math.inf
        self._was_open = False
        self._is_closed = False

    def open(self) -> Steps[None]:
        """Returns when no later change can be missed. Raises an error at the deadline of a request."""
        if not self._was_open and (failure := (yield from self._connect(self._keys.deadline()))):
            self._raise_unless_closed(failure)

    def next_event(self, until: float = math.inf, wake_at: float = math.inf) -> Steps[Event | None]:
        """The next event; `None` at `until` or after `close`. Outlasts an outage. Cancel-safe.

        `wake_at` also ends the wait, but no request: a node would look silent after so short a time.
        """
        yield from self.open()
        while not self._events and not self._is_closed and self._sender.time_left(min(until, wake_at)):
            if self._stream is None:
                failure = yield from self._connect(min(self._keys.deadline(), until))
            else:
                failure = yield from self._receive(self._stream, until, wake_at)
            if failure is not None:
                yield from self._recover(failure, until)
        return self._events.popleft() if self._events and not self._is_closed else None

    def next_or_end(self) -> Steps[Event | None]:
        """The next event; `None` after the watch or its client was closed."""
        try:
            return (yield from self.next_event())
        except Invalid as error:
            if error.reason != failures.CLOSED.reason or not self._was_open:
                raise
            return None

    def close(self) -> None:
        self._is_closed = True
        if (stream := self._stream) is not None:
            stream.close()

    def _receive(self, stream: Stream, until: float, wake_at: float) -> Steps[Failure | None]:
        yield from self._sender.maintain_routes(self._address, min(self._keys.deadline(), until))
        # The former source of a promoted standby would keep the stream open, without any changes.
        if self._sender.routes.has_left(self._position.cluster):
            stream.close()
            self._stream = None
            return failures.no_answer(self._address, "the client has moved to another cluster")

        time_left = self._sender.time_left(min(until, wake_at))
        outcome = yield Receive(stream, min(ROUTE_CHECK_INTERVAL, time_left))
        if not isinstance(outcome, Failure):
            self._events += [] if outcome is None else self._position.accept(outcome)
            return None
        stream.close()
        self._stream = None
        if outcome.is_silence:
            self._sender.note(self._address, outcome, self._sender.environment.now())
        failure = failures.other_cluster_at(self._address) if outcome.actual_cluster else outcome
        if failure.retry_after is not None and not failure.stays_at_node and not self._is_closed:
            self._sender.routes.leave(self._address)
        # The stream has the token with which it began. Only the refusal of a new stream is final.
        if failure.reason == "UNAUTHENTICATED":
            return replace(failure, retry_after=0)
        return failure

    def _recover(self, failure: Failure, until: float) -> Steps[None]:
        if failure.retry_after is None and not self._maybe_start_over(failure):
            self._raise_unless_closed(failure)
        if not self._is_closed:
            # The watches of a failed node do not all return at the same moment.
            yield Sleep(min(BACKOFF_MAX * self._sender.environment.jitter(), self._sender.time_left(until)))

    def _maybe_start_over(self, failure: Failure) -> bool:
        if not self._position.maybe_start_over(failure):
            return False
        self._pin = ClusterPin(self._sender.routes)
        return True

    def _raise_unless_closed(self, failure: Failure) -> None:
        if not self._is_closed:
            raise failure.error()

    def _connect(self, deadline: float) -> Steps[Failure | None]:
        def attempt(address: str, limit: float, _is_apart: bool) -> Steps[Failure | None]:
            until = min(self._sender.environment.now() + limit, deadline)
            send = partial(self._open_at, address, until)
            failure = yield from self._pin.attempt(self._sender.follower, address, send, deadline)
            if failure is not None and self._maybe_start_over(failure):
                failure = yield from self._pin.attempt(self._sender.follower, address, send, deadline)
            return failure

        if self._warn_at == math.inf:
            self._warn_at = self._sender.environment.now() + WARNING_DELAY
        return (yield from self._sender.repeat(attempt, deadline, Lane.WATCHES, on_failure=self._maybe_warn))

    def _maybe_warn(self, failure: Failure) -> None:
        """An open watch raises no error during an outage, and would look like one without changes."""
        environment = self._sender.environment
        if environment.now() >= self._warn_at:
            self._warn_at = environment.now() + WARNING_INTERVAL
            nodes = ",".join(self._sender.routes.addresses)
            cause = f"reason={failure.reason} message={failure.message}"
            environment.warn(f"no node serves a watch, still trying: nodes={nodes} {cause}")

    def _open_at(self, address: str, until: float, cluster: bytes) -> Steps[Failure | None]:
        if self._is_closed:
            return failures.CLOSED
        request = self._position.request()
        request.ranges.append(self._span)
        request.keyspace, request.cluster_id = self._keys.keyspace, cluster
        began = self._sender.environment.now()
        stream = yield Open(address, request)
        if isinstance(stream, Failure):
            return stream
        try:
            responses = yield from self._first_responses(stream, address, until)
            self._sender.note(address, responses, began)
            if isinstance(responses, Failure):
                return responses
            self._stream, self._address, self._was_open = stream, address, True
            self._warn_at = math.inf
        finally:
            if self._stream is not stream or self._is_closed:
                stream.close()
        self._events += self._position.begin_stream(cluster)
        self._events += [event for response in responses for event in self._position.accept(response)]
        return None

    def _first_responses(
        self, stream: Stream, address: str, until: float
    ) -> Steps[list[WatchResponse] | Failure]:
        responses: list[WatchResponse] = []
        while not responses or not self._position.is_opened_by(responses[-1]):
            outcome = yield Receive(stream, self._sender.time_left(until))
            if outcome is None:
                return failures.no_answer(address, "the watch did not begin in time")
            if isinstance(outcome, Failure):
                return outcome
            responses.append(outcome)
        return responses


def change_of(change: KeyVersion) -> Put | Delete:
    if change.HasField("value"):
        return Put(change.key, change.value, change.version, change.ttl_s or None)
    return Delete(change.key, change.version)
