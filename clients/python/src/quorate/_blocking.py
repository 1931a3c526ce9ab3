"""Performs the effects of rules in the calling thread."""

import inspect
import queue
import threading
import time
from collections.abc import Callable
from concurrent import futures
from contextlib import closing, suppress
from typing import Any, TypeVar, cast
from weakref import WeakSet

import grpc

from quorate import _idle, _process
from quorate._connections import Connection, Connections
from quorate._direct import Supervisor
from quorate._rules import failures
from quorate._rules.effects import (
    WATCH,
    Call,
    Connect,
    Effect,
    Invoke,
    Join,
    Open,
    Receive,
    Shield,
    Sleep,
    Start,
    Steps,
    Wait,
)
from quorate._rules.sender import Sender
from quorate._rules.streams import Request
from quorate._rules.turns import Turn
from quorate._streams import Streams
from quorate._transport import Transport, Use, end_of_stream, failure_of, use_of

T = TypeVar("T")


class Driver:
    """Has the channels of a client. Thread-safe."""

    def __init__(self, transport: Transport, sender: Sender, learns_while_idle: bool = True) -> None:
        self._learns_while_idle = learns_while_idle
        self._transport = transport
        self._sender = sender
        self._connections = Connections(transport, grpc)
        self._requests = Streams(transport, self._connections, sender, _wake)
        self._streams: WeakSet[_Stream] = WeakSet()
        _process.follow_forks(self)

    def run(self, steps: Steps[T]) -> T:
        resume: Any = steps.send
        result: Any = None
        while True:
            try:
                effect = resume(result)
            except StopIteration as end:
                return cast(T, end.value)
            try:
                resume, result = steps.send, self._perform(effect)
            except BaseException as error:
                resume, result = steps.throw, error

    def close(self) -> None:
        _idle.forget(self)
        _close_all(self._connections.close())

    def maybe_learn(self) -> None:
        if self._sender.take_idle_round():
            _idle.start_round(self.learn, self.interrupt_learning)
        if (leaders := self._sender.leaders).take_turn():
            Supervisor(leaders, self._requests).start()

    def learn(self, job: "futures.Future[None]") -> None:
        with suppress(futures.CancelledError):
            self.run(_until_cancelled(self._sender.learn_while_idle(), job))

    def interrupt_learning(self) -> None:
        """The node does not answer. Other calls to it fail too, and are retried."""
        _close_all(self._connections.remove(self._sender.routes.current, Use.SMALL))

    def has_watch(self) -> bool:
        return any(stream.is_open for stream in list(self._streams))

    def continue_in_child(self) -> None:
        """Leaves the connections to the parent. Watches continue on new ones."""
        _process.inherited += [self._connections, *self._streams]
        for stream in self._streams:
            stream.disown()
        self._connections, self._streams = self._connections.successor(), WeakSet()
        self._requests = Streams(self._transport, self._connections, self._sender, _wake)
        self._sender.forget_waiters()

    def _perform(self, effect: Effect) -> Any:
        match effect:
            case Call():
                return self._attempt(effect)
            case Connect(address):
                connection = self._take(address, Use.PROBE)
                return failures.CLOSED if connection is None else _Link(self._connections, connection)
            case Open():
                return self._open(effect)
            case Receive(stream, timeout):
                return cast(_Stream, stream).receive(timeout)
            case Sleep(seconds):
                return time.sleep(seconds)
            case Wait(turn, timeout):
                return _wait(turn, timeout)
            case Shield(steps):
                return self.run(steps)
            case Invoke(function):
                return _refuse_coroutine(function())
            case Start(steps):
                return self._start(steps)
            case Join(jobs, timeout):
                return futures.wait(jobs, timeout, futures.FIRST_COMPLETED).done

    def _attempt(self, effect: Call) -> Any:
        if (stream := self._requests.stream_for(effect)) is None:
            return self._call(effect)
        has_ended = threading.Lock()
        has_ended.acquire()
        if (request := stream.submit(effect, has_ended)) is None:
            return self._call(effect)
        try:
            has_ended.acquire()
        except BaseException:
            stream.abandon(request)
            raise
        outcome = self._requests.outcome_of(request)
        return self._call(outcome) if isinstance(outcome, Call) else outcome

    def _call(self, effect: Call) -> Any:
        if isinstance(effect.link, _Link):
            with effect.link.in_call:
                return self._send(effect.link.connection, effect)
        connection = self._take(effect.address, use_of(effect))
        if connection is None:
            return failures.NOT_CONNECTED if effect.is_direct else failures.CLOSED
        outcome = None
        try:
            outcome = self._send(connection, effect)
            connection.note(outcome, self._sender.environment.now())
        finally:
            self._give_back(connection, outcome)
        return outcome

    def _send(self, connection: Connection, effect: Call) -> Any:
        try:
            response = self._transport.start(connection.stub(effect.method), effect.request, effect.timeout)
            return list(response) if effect.method.is_stream else response
        except (grpc.RpcError, ValueError) as error:
            return self._failure_of(connection, error)

    def _open(self, effect: Open) -> Any:
        connection = self._take(effect.address, Use.WATCHES)
        if connection is None:
            return failures.CLOSED
        try:
            call = self._transport.start(connection.stub(WATCH), effect.request, None)
        except (grpc.RpcError, ValueError) as error:
            self._give_back(connection, None)
            return self._failure_of(connection, error)
        stream = _Stream(effect.address, call, lambda end: self._give_back(connection, end))
        self._streams.add(stream)
        return stream

    def _start(self, steps: Steps[T]) -> "futures.Future[T]":
        job: futures.Future[T] = futures.Future()

        def work() -> None:
            # The job may have been cancelled.
            with suppress(futures.InvalidStateError):
                try:
                    job.set_result(self.run(_until_cancelled(steps, job)))
                except BaseException as error:
                    job.set_exception(error)

        try:
            _process.start_thread("quorate-job", work)
        except BaseException:
            job.cancel()
            raise
        return job

    def _take(self, address: str, use: Use) -> Connection | None:
        _process.maybe_adapt_to_gevent()
        if self._learns_while_idle and not self._connections.is_closed:
            _idle.follow(self)
        return self._connections.take(address, use)

    def _give_back(self, connection: Connection, outcome: object) -> None:
        if self._connections.give_back(connection, outcome):
            connection.channel.close()

    def _failure_of(self, connection: Connection, error: Exception) -> failures.Failure:
        if isinstance(error, grpc.RpcError):
            return failure_of(connection.address, error, connection.use)
        # gRPC raises a `ValueError` if another thread has closed the channel.
        if not self._connections.is_closed and not connection.is_retired:
            raise error
        return failures.no_answer(connection.address, str(error))


class _Link:
    def __init__(self, connections: Connections, connection: Connection) -> None:
        self._connections = connections
        self.connection = connection
        self.in_call = threading.RLock()

    def close(self) -> None:
        self.connection.is_retired = True
        _close_all(self._connections.end_probe(self.connection, is_kept=False))
        # The program may fork or exit next, and no thread may be in gRPC then.
        if self.in_call.acquire(timeout=_idle.THREAD_END_MAX):
            self.in_call.release()

    def keep(self) -> None:
        _close_all(self._connections.end_probe(self.connection, is_kept=True))


class _Stream:
    """Reads a call in a thread, because gRPC cannot wait for one response with a timeout.

    The thread reads one response ahead, so a slow reader slows down the node instead of filling the memory.
    """

    def __init__(self, address: str, call: Any, at_end: Callable[[failures.Failure], None]) -> None:
        self._address = address
        self._call = call
        self._received: queue.SimpleQueue[Any] = queue.SimpleQueue()
        # Unlike a semaphore, this is safe when the garbage collector calls `close`.
        self._taken: queue.SimpleQueue[None] = queue.SimpleQueue()
        self._is_inherited = False
        self.is_open = True
        try:
            _process.start_thread("quorate-watch", lambda: self._read(at_end))
        except BaseException:
            self.close()
            raise

    def receive(self, timeout: float | None) -> Any:
        if self._is_inherited:
            return end_of_stream(self._address)
        try:
            outcome = self._received.get(timeout=timeout)
        except queue.Empty:
            return None
        self._taken.put(None)
        return outcome

    def close(self) -> None:
        self.is_open = False
        if not self._is_inherited:
            self._call.cancel()
            self._taken.put(None)

    def disown(self) -> None:
        """Ends the stream in a child process, and leaves the call to the parent."""
        self._is_inherited = True

    def _read(self, at_end: Callable[[failures.Failure], None]) -> None:
        end = end_of_stream(self._address)
        try:
            for response in self._call:
                self._received.put(response)
                self._taken.get()
        except grpc.RpcError as error:
            end = failure_of(self._address, error)
        finally:
            self.is_open = False
            at_end(end)
            self._received.put(end)


def _close_all(channels: list[Any]) -> None:
    for channel in channels:
        channel.close()


def _wake(ended: list[Request]) -> None:
    for request in ended:
        request.waiter.release()


def _until_cancelled(steps: Steps[T], job: "futures.Future[T]") -> Steps[T]:
    """A thread cannot be interrupted, so its steps end before their next effect."""
    result = None
    with closing(steps):
        while not job.cancelled():
            try:
                effect = steps.send(result)
            except StopIteration as end:
                return cast(T, end.value)
            result = yield effect
    raise futures.CancelledError


def _wait(turn: Turn, timeout: float) -> None:
    granted = threading.Event()
    turn.wake = granted.set
    if not turn.is_granted:
        granted.wait(timeout if timeout < threading.TIMEOUT_MAX else None)


def _refuse_coroutine(returned: T) -> T:
    """The transaction would otherwise succeed without having run."""
    if inspect.iscoroutine(returned):
        returned.close()
        raise TypeError("an async function needs a client of quorate.aio; nothing was changed")
    return returned
