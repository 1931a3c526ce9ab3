"""Carries concurrent requests in calls of `Kv.Requests`, for both drivers.

Threads do the work, also for asyncio. A stream outlasts its requests, and a call of `grpc.aio` cannot be
ended once its event loop has stopped, or while that loop waits for a fork.
"""

import atexit
import logging
import os
import queue
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeAlias

import grpc
from google.protobuf.message import DecodeError

from quorate import _process
from quorate._connections import Connections
from quorate._rules import streams
from quorate._rules.effects import Call
from quorate._rules.failures import Failure
from quorate._rules.sender import Lane, Sender
from quorate._rules.streams import Phase, Request, RequestStream
from quorate._transport import Transport, Use, log_failure, use_of

_LOG = logging.getLogger("quorate")

# How often a stream checks its time limits. This costs less than a timer for each request.
TICK = 0.02
# A client has many streams to leaders. Their requests have more time than this, so they can check less often.
DIRECT_TICK_MAX = 0.5
# How long a fork waits for the answers that are on their way.
FORK_DELAY_MAX = 0.5
# The threads of a cancelled call end at once, unless a watch shares them.
THREAD_END_MAX = 0.5

Wake: TypeAlias = Callable[[list[Request]], None]
"""Wakes the waiters of requests that have ended. Any thread calls it."""


class Streams:
    """The streams of a client: at most one that takes requests for each node and use. Thread-safe."""

    def __init__(self, transport: Transport, connections: Connections, sender: Sender, wake: Wake) -> None:
        self.transport = transport
        self.connections = connections
        self.now = sender.environment.now
        self.wake = wake
        self._sender = sender
        self._turns = sender.turns[Lane.SMALL]
        self._mutex = threading.Lock()
        self._latest: dict[tuple[str, Use], Stream] = {}

    def stream_for(self, call: Call) -> "Stream | None":
        """The stream that may take an attempt. Opens one in the background if that is due."""
        if not self.transport.has_streams or not streams.fits_stream(call, self._turns.granted):
            return None
        target = call.address, use_of(call)
        stream = self._latest.get(target)
        if stream is not None and stream.is_current():
            if stream.token != self.transport.token.current():
                stream.retire()
            return stream
        if call.is_direct and self._sender.leaders.waiting_for(call.address) < streams.CONCURRENT_DIRECT_MIN:
            return None
        with self._mutex:
            if self._latest.get(target) is not stream or self.connections.is_closed:
                return None
            stream = self._latest[target] = Stream(self, *target)
        stream.start()
        return None

    def retire(self) -> bool:
        """Sends nothing more. Returns whether a stream still runs."""
        running = [stream for stream in list(_RUNNING) if stream.owner is self]
        for stream in running:
            stream.retire()
        return bool(running)

    def disconnect(self, address: str) -> None:
        """Closes the connections to a leader. The requests in them fail."""
        channels = self.connections.remove(address, Use.DIRECT)
        with self._mutex:
            stream = self._latest.pop((address, Use.DIRECT), None)
        if stream is not None:
            stream.end("the client has closed the connection to this leader")
        for channel in channels:
            channel.close()

    def close(self) -> None:
        """Closes the connections. The requests in their streams fail."""
        for channel in self.connections.close():
            channel.close()

    def outcome_of(self, request: Request) -> Any:
        """The result of the attempt, or the `Call` that replaces it."""
        if request.outcome is None:
            return request.as_call(self.now())
        if isinstance(request.outcome, Failure):
            log_failure(request.call.address, request.outcome)
        return request.outcome


class Stream:
    """One call. A thread supervises it, another one reads it, and a thread of gRPC writes it."""

    def __init__(self, owner: Streams, address: str, use: Use) -> None:
        self.owner = owner
        self.token = owner.transport.token.current()
        """That of the user when the stream began. The node uses it for all requests."""
        self.has_finished = threading.Event()
        self._address = address
        self._use = use
        self._now = owner.now
        self._state = RequestStream(address, self._now())
        # Reentrant, because the garbage collector abandons the request of a dropped task at any moment.
        self._mutex = threading.RLock()
        self._for_writer: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._is_writer_waiting = False
        self._has_ended = threading.Event()
        self._threads: list[threading.Thread] = []

    def start(self) -> None:
        try:
            _RUNNING.add(self)
            _process.start_thread("quorate-stream", self._run)
        except BaseException as error:
            self.end("the stream did not start")
            self._finish()
            # Calls need no further thread.
            if not isinstance(error, RuntimeError):
                raise

    def is_current(self) -> bool:
        """Whether it is too early for the next stream."""
        return self._state.phase is Phase.OPEN or self._now() < self._state.next_opening_at

    def submit(self, call: Call, waiter: Any) -> Request | None:
        """`None`: the attempt must be a call."""
        with self._mutex:
            request = self._state.submit(call, waiter, self._now())
            self._maybe_wake_writer()
        return request

    def abandon(self, request: Request) -> None:
        with self._changing() as state:
            state.abandon(request)

    def retire(self) -> None:
        with self._changing() as state:
            if state.phase is Phase.OPENING:
                state.end(self._now(), "the client has ended the stream", streams.PAUSE_SHORT)
            state.retire(self._now(), streams.PAUSE_SHORT)

    def end(self, text: str, pause: float | None = None) -> None:
        with self._changing() as state:
            state.end(self._now(), text, streams.PAUSE_SHORT if pause is None else pause)

    @contextmanager
    def _changing(self) -> Iterator[RequestStream]:
        """Wakes all that wait for a change of the state."""
        with self._mutex:
            yield self._state
            ended = self._state.take_ended()
            self._maybe_wake_writer()
            if self._state.phase is Phase.ENDED:
                self._has_ended.set()
        if ended:
            self.owner.wake(ended)

    def _maybe_wake_writer(self) -> None:
        if self._is_writer_waiting and (self._state.has_unsent or not self._may_write()):
            self._for_writer.put(None)
            self._is_writer_waiting = False

    def _may_write(self) -> bool:
        return self._state.phase is Phase.OPEN or self._state.phase is Phase.OPENING

    def _run(self) -> None:
        connection = None
        try:
            _process.maybe_adapt_to_gevent()
            if (connection := self.owner.connections.take(self._address, self._use)) is not None:
                self._supervise(self.owner.transport.start_stream(connection.channel, self._batches()))
        except (grpc.RpcError, ValueError, RuntimeError) as error:
            # The channel was closed, or the process can start no thread.
            self.end(str(error))
        finally:
            self.end("the client was closed")
            if connection is not None and self.owner.connections.give_back(connection, self._state.cause):
                connection.channel.close()
            self._finish()

    def _supervise(self, call: Any) -> None:
        try:
            # The callback runs in the thread in which gRPC waits for events.
            call.add_callback(self._note_thread)
            _process.start_thread("quorate-answers", lambda: self._read(call))
            pause = TICK
            while not self._has_ended.wait(pause):
                with self._changing() as state:
                    state.check_times(self._now())
                    if self._use is Use.DIRECT:
                        pause = min(max(state.next_expiry() - self._now(), TICK), DIRECT_TICK_MAX)
        finally:
            call.cancel()
        self._wait_for_threads()

    def _finish(self) -> None:
        _RUNNING.discard(self)
        self.has_finished.set()

    def _batches(self) -> Iterator[bytes]:
        """Requests gather while gRPC sends the message before them."""
        self._note_thread()
        yield b""
        while True:
            with self._mutex:
                if not self._may_write():
                    return
                batch = self._state.take_batch()
                self._is_writer_waiting = not batch
            if batch:
                yield batch
            else:
                self._for_writer.get()

    def _read(self, call: Any) -> None:
        self._note_thread()
        text, pause = "the stream has ended", streams.PAUSE_LONG
        try:
            for message in call:
                with self._changing() as state:
                    state.receive(message, self._now())
        except grpc.RpcError as error:
            text = error.details() or error.code().name
            if error.code() is grpc.StatusCode.UNAVAILABLE:
                pause = streams.PAUSE_SHORT
        except DecodeError as error:
            text = f"decode answers: {error}"
        finally:
            self.end(text, pause)
        _LOG.debug("stream ended: node=%s message=%s", self._address, text)

    def _note_thread(self) -> None:
        if not _process.has_gevent():
            self._threads.append(threading.current_thread())

    def _wait_for_threads(self) -> None:
        """No thread may be in gRPC at a fork."""
        until = self._now() + THREAD_END_MAX
        # The list can grow meanwhile.
        for thread in self._threads:
            thread.join(max(until - self._now(), 0))


_RUNNING: set[Stream] = set()
"""Also those of clients that were dropped."""


def _end_all(delay_max: float) -> None:
    """gRPC can crash if a call is open at a fork, or at the end of the interpreter."""
    running = list(_RUNNING)
    for stream in running:
        stream.retire()
    for stream in running:
        if not stream.has_finished.wait(delay_max / len(running)):
            stream.end("the process forks or exits")
    for stream in running:
        stream.has_finished.wait(2 * THREAD_END_MAX)


def _leave_to_parent() -> None:
    _process.inherited += _RUNNING
    _RUNNING.clear()


atexit.register(_end_all, 0)
if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=lambda: _end_all(FORK_DELAY_MAX), after_in_child=_leave_to_parent)
