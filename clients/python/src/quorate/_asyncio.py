"""Performs the effects of rules in the calling task."""

import asyncio
from typing import Any, TypeVar, cast
from weakref import WeakSet

import grpc
import grpc.aio

from quorate._rules import failures
from quorate._rules.effects import WATCH, Call, Effect, Invoke, Open, Receive, Sleep, Steps
from quorate._rules.sender import ATTEMPT_MAX
from quorate._transport import Transport, end_of_stream, failure_of

T = TypeVar("T")


class Driver:
    """Has one channel for each node that was used. Belongs to the event loop of its first request."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._channels: dict[str, grpc.aio.Channel] = {}
        self._streams: WeakSet[_Stream] = WeakSet()
        self._is_closed = False

    async def run(self, steps: Steps[T]) -> T:
        resume: Any = steps.send
        result: Any = None
        while True:
            try:
                effect = resume(result)
            except StopIteration as end:
                return cast(T, end.value)
            try:
                resume, result = steps.send, await self._perform(effect)
            except BaseException as error:
                resume, result = steps.throw, error

    async def close(self) -> None:
        channels, self._channels, self._is_closed = self._channels, {}, True
        for stream in list(self._streams):
            stream.close()
        # Without the grace period, gRPC would cancel the tasks that wait for a response.
        await asyncio.gather(*(channel.close(ATTEMPT_MAX) for channel in channels.values()))

    async def _perform(self, effect: Effect) -> Any:
        match effect:
            case Call():
                return failures.CLOSED if self._is_closed else await self._call(effect)
            case Open():
                return failures.CLOSED if self._is_closed else self._open(effect)
            case Receive(stream, timeout):
                return await cast(_Stream, stream).receive(timeout)
            case Sleep(seconds):
                return await asyncio.sleep(seconds)
            case Invoke(function):
                return await function()

    async def _call(self, effect: Call) -> Any:
        channel = self._channel(effect.address)
        call = self._transport.start(channel, effect.method, effect.request, effect.timeout)
        try:
            return [response async for response in call] if effect.method.is_stream else await call
        except grpc.RpcError as error:
            return failure_of(effect.address, error)

    def _open(self, effect: Open) -> "_Stream":
        call = self._transport.start(self._channel(effect.address), WATCH, effect.request, None)
        stream = _Stream(effect.address, call)
        self._streams.add(stream)
        return stream

    def _channel(self, address: str) -> grpc.aio.Channel:
        if address not in self._channels:
            self._channels[address] = self._transport.open_channel(grpc.aio, address)
        return self._channels[address]


class _Stream:
    """Reads a call in a task of its own, because gRPC ends the call if a read is cancelled."""

    def __init__(self, address: str, call: Any) -> None:
        self._address = address
        self._call = call
        self._reading: asyncio.Task[Any] | None = None

    async def receive(self, timeout: float | None) -> Any:
        """Cancel-safe: the next call gets the response."""
        reading = self._reading = self._reading or asyncio.create_task(self._read())
        await asyncio.wait([reading], timeout=timeout)
        if not reading.done():
            return None
        self._reading = None
        return end_of_stream(self._address) if reading.cancelled() else reading.result()

    def close(self) -> None:
        self._call.cancel()
        if self._reading is not None:
            self._reading.cancel()

    async def _read(self) -> Any:
        try:
            response = await self._call.read()
        except grpc.RpcError as error:
            return failure_of(self._address, error)
        return response if isinstance(response, WATCH.response) else end_of_stream(self._address)
