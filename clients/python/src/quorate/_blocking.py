"""Performs the effects of rules in the calling thread."""

import inspect
import queue
import threading
import time
from typing import Any, TypeVar, cast

import grpc

from quorate._rules import failures
from quorate._rules.effects import WATCH, Call, Effect, Invoke, Open, Receive, Sleep, Steps
from quorate._transport import Transport, end_of_stream, failure_of

T = TypeVar("T")


class Driver:
    """Has one channel for each node that was used. Thread-safe."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._mutex = threading.Lock()
        self._channels: dict[str, grpc.Channel] = {}
        self._is_closed = False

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
        with self._mutex:
            channels, self._channels, self._is_closed = self._channels, {}, True
        for channel in channels.values():
            channel.close()

    def _perform(self, effect: Effect) -> Any:
        match effect:
            case Call() | Open():
                return self._send(effect)
            case Receive(stream, timeout):
                return cast(_Stream, stream).receive(timeout)
            case Sleep(seconds):
                return time.sleep(seconds)
            case Invoke(function):
                return _refuse_coroutine(function())

    def _send(self, effect: Call | Open) -> Any:
        channel = self._channel(effect.address)
        if channel is None:
            return failures.CLOSED
        try:
            if isinstance(effect, Open):
                return _Stream(effect.address, self._transport.start(channel, WATCH, effect.request, None))
            response = self._transport.start(channel, effect.method, effect.request, effect.timeout)
            return list(response) if effect.method.is_stream else response
        except grpc.RpcError as error:
            return failure_of(effect.address, error)
        except ValueError as error:
            # gRPC raises this if another thread has closed the channel.
            if not self._is_closed:
                raise
            return failures.no_answer(effect.address, str(error))

    def _channel(self, address: str) -> grpc.Channel | None:
        with self._mutex:
            if not self._is_closed and address not in self._channels:
                self._channels[address] = self._transport.open_channel(grpc, address)
            return self._channels.get(address)


class _Stream:
    """Reads a call in a thread, because gRPC cannot wait for one response with a timeout.

    The thread reads one response ahead, so a slow reader slows down the node instead of filling the memory.
    """

    def __init__(self, address: str, call: Any) -> None:
        self._address = address
        self._call = call
        self._received: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._taken = threading.Semaphore(0)
        threading.Thread(target=self._read, name="quorate-watch", daemon=True).start()

    def receive(self, timeout: float | None) -> Any:
        try:
            outcome = self._received.get(timeout=timeout)
        except queue.Empty:
            return None
        self._taken.release()
        return outcome

    def close(self) -> None:
        self._call.cancel()
        self._taken.release()

    def _read(self) -> None:
        end = end_of_stream(self._address)
        try:
            for response in self._call:
                self._received.put(response)
                self._taken.acquire()
        except grpc.RpcError as error:
            end = failure_of(self._address, error)
        finally:
            self._received.put(end)


def _refuse_coroutine(returned: T) -> T:
    """The transaction would otherwise succeed without having run."""
    if inspect.iscoroutine(returned):
        returned.close()
        raise TypeError("an async function needs a client of quorate.aio; nothing was changed")
    return returned
