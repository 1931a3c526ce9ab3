"""Performs the effects of rules in the calling task."""

import asyncio
import inspect
import math
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any, TypeVar, cast

import grpc
import grpc.aio

from quorate import _blocking, _idle, _process
from quorate._connections import Connection, Connections
from quorate._direct import Supervisor
from quorate._rules import arguments, failures
from quorate._rules.effects import (
    CANCEL_DELAY_MAX,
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
from quorate._rules.leaders import Plan
from quorate._rules.retries import ATTEMPT_FIRST
from quorate._rules.sender import Sender
from quorate._rules.streams import Request
from quorate._rules.turns import Turn
from quorate._streams import TICK, Streams
from quorate._transport import Transport, Use, end_of_stream, failure_of, use_of

T = TypeVar("T")


class Driver:
    """Has the channels of a client. Belongs to the event loop of its first request, until that is closed."""

    def __init__(self, transport: Transport, sender: Sender) -> None:
        self._transport = transport
        self._sender = sender
        self._connections = Connections(transport, grpc.aio)
        self._requests = Streams(transport, Connections(transport, grpc), sender, _wake)
        self._streams: set[_Stream] = set()
        self._background: set[asyncio.Task[Any]] = set()
        self._learning: asyncio.Task[None] | None = None
        self._loop: asyncio.AbstractEventLoop | None = None
        _process.follow_forks(self)

    async def run(self, steps: Steps[T]) -> T:
        self._enter_loop()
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
        self._enter_loop()
        _idle.forget(self)
        if self._learning is not None:
            self._learning.cancel()
        await _outlast_cancellation(self._spawn(self._close(set(self._background))))

    def call_soon(self, function: Callable[[], None]) -> None:
        """Calls a function in the event loop, unless that is closed. Any thread may use this."""
        if self._loop is not None:
            with suppress(RuntimeError):
                self._loop.call_soon_threadsafe(function)

    def maybe_learn(self) -> None:
        """Uses the event loop and its connections while that runs, and otherwise a thread."""
        # With gevent, the supervisor would be a greenlet, which an event loop does not run.
        if not _process.has_gevent() and (leaders := self._sender.leaders).take_turn():
            connections = self._connections
            Supervisor(
                leaders, self._requests, lambda plan: self.call_soon(partial(self._follow, connections, plan))
            ).start()
        if self._connections.is_closed or not self._sender.take_idle_round():
            return
        if (loop := self._loop) is not None and loop.is_running():
            self.call_soon(self._start_learning)
        elif not _process.has_gevent():
            driver = _blocking.Driver(self._transport, self._sender, learns_while_idle=False)
            _idle.start_round(lambda job: _learn_and_close(driver, job), driver.close)

    def has_watch(self) -> bool:
        return bool(self._streams)

    def continue_in_child(self) -> None:
        """Leaves the connections and the event loop to the parent."""
        _process.inherited += [self._connections, self._requests, *self._streams]
        self._leave_loop()

    def _start_learning(self) -> None:
        if not self._connections.is_closed:
            self._learning = asyncio.create_task(self.run(self._sender.learn_while_idle()))
            self._learning.add_done_callback(_ignore_error)

    def _follow(self, connections: Connections, plan: Plan) -> None:
        """Calls cannot use the channels of the supervisor, so they have their own to the same leaders."""
        for address in plan.disconnect:
            for channel in connections.remove(address, Use.DIRECT):
                self._spawn(channel.close())
        for peer in plan.connect:
            connections.add_direct(peer.address)
            if (connection := connections.take(peer.address, Use.DIRECT)) is not None:
                connection.channel.get_state(try_to_connect=True)
                connections.give_back(connection, None)

    def _enter_loop(self) -> None:
        loop = asyncio.get_running_loop()
        if self._loop is loop:
            return
        if self._loop is not None:
            if not self._loop.is_closed():
                raise arguments.invalid("client", "another event loop uses it; connect once in each loop")
            requests = self._requests
            channels = self._leave_loop().close()
            requests.close()
            for channel in channels:
                self._spawn(channel.close())
        self._loop = loop
        if not self._connections.is_closed:
            _idle.follow(self)

    def _leave_loop(self) -> Connections:
        """Forgets all that belongs to the event loop. Watches continue on new connections."""
        for stream in self._streams:
            stream.disown()
        self._sender.forget_waiters()
        earlier, self._connections = self._connections, self._connections.successor()
        self._requests = Streams(self._transport, self._requests.connections.successor(), self._sender, _wake)
        self._loop, self._learning, self._streams, self._background = None, None, set(), set()
        return earlier

    async def _close(self, background: set[asyncio.Task[Any]]) -> None:
        try:
            # The releases of locks need the channels.
            if background:
                await asyncio.wait(background, timeout=ATTEMPT_FIRST)
        finally:
            channels = self._connections.close()
            for stream in list(self._streams):
                stream.close()
        # Without the grace period, gRPC would cancel the tasks that wait for a response.
        await asyncio.gather(self._close_requests(), *(channel.close(ATTEMPT_FIRST) for channel in channels))

    async def _close_requests(self) -> None:
        """The requests in streams have the same grace period as calls."""
        requests = self._requests
        until = requests.now() + ATTEMPT_FIRST
        try:
            while requests.retire() and requests.now() < until:
                await asyncio.sleep(TICK)
        finally:
            requests.close()

    async def _perform(self, effect: Effect) -> Any:
        match effect:
            case Call():
                return await self._attempt(effect)
            case Connect(address):
                return self._connect(address)
            case Open():
                return self._open(effect)
            case Receive(stream, timeout):
                return await cast(_Stream, stream).receive(timeout)
            case Sleep(seconds):
                return await asyncio.sleep(seconds)
            case Wait(turn, timeout):
                return await _wait(turn, timeout)
            case Shield():
                return await self._shield(effect)
            case Invoke(function):
                returned = function()
                return await returned if inspect.isawaitable(returned) else returned
            case Start(steps):
                job = asyncio.create_task(self.run(steps))
                job.add_done_callback(_ignore_error)
                return job
            case Join(jobs, timeout):
                return (await asyncio.wait(jobs, timeout=timeout, return_when=asyncio.FIRST_COMPLETED))[0]

    async def _attempt(self, effect: Call) -> Any:
        # With gevent, the threads of a stream would be greenlets, which an event loop does not run.
        is_possible = not self._connections.is_closed and not _process.has_gevent()
        if not is_possible or (stream := self._requests.stream_for(effect)) is None:
            return await self._call(effect)
        has_ended = asyncio.get_running_loop().create_future()
        if (request := stream.submit(effect, has_ended)) is None:
            return await self._call(effect)
        try:
            await has_ended
        except BaseException:
            stream.abandon(request)
            raise
        outcome = self._requests.outcome_of(request)
        return await self._call(outcome) if isinstance(outcome, Call) else outcome

    async def _call(self, effect: Call) -> Any:
        """Sends in a task of its own, because gRPC replaces a cancellation with one that anyio cannot catch.

        The timeout then also begins after all tasks that are ready, which can take seconds.
        """
        task = asyncio.create_task(self._send(effect))
        try:
            await asyncio.wait([task])
        finally:
            task.cancel()
        # gRPC cancels a call that has outlasted the grace period of `close`, or whose leader is silent.
        if task.cancelled():
            closed = "connection to this leader" if effect.is_direct else "client"
            return failures.no_answer(effect.address, f"the {closed} was closed")
        return task.result()

    async def _send(self, effect: Call) -> Any:
        if isinstance(effect.link, _Link):
            is_closed = self._connections.is_closed
            return failures.CLOSED if is_closed else await self._send_on(effect.link.connection, effect)
        connection = self._connections.take(effect.address, use_of(effect))
        if connection is None:
            return failures.NOT_CONNECTED if effect.is_direct else failures.CLOSED
        outcome = None
        try:
            outcome = await self._send_on(connection, effect)
            connection.note(outcome, self._sender.environment.now())
        finally:
            self._give_back(connection, outcome)
        return outcome

    async def _send_on(self, connection: Connection, effect: Call) -> Any:
        try:
            call = self._transport.start(connection.stub(effect.method), effect.request, effect.timeout)
            return [response async for response in call] if effect.method.is_stream else await call
        except grpc.RpcError as error:
            return failure_of(effect.address, error, connection.use)

    def _connect(self, address: str) -> Any:
        connections, loop = self._connections, asyncio.get_running_loop()
        if (connection := connections.take(address, Use.PROBE)) is None:
            return failures.CLOSED

        def end(is_kept: bool) -> None:
            # The garbage collector can end a search after its event loop.
            for channel in connections.end_probe(connection, is_kept) if loop.is_running() else []:
                self._spawn(channel.close())

        return _Link(connection, end)

    def _open(self, effect: Open) -> Any:
        connection = self._connections.take(effect.address, Use.WATCHES)
        if connection is None:
            return failures.CLOSED

        def at_end(end: object) -> None:
            self._streams.discard(stream)
            self._give_back(connection, end)

        call = self._transport.start(connection.stub(WATCH), effect.request, None)
        stream = _Stream(effect.address, call, at_end)
        self._streams.add(stream)
        return stream

    def _give_back(self, connection: Connection, outcome: object) -> None:
        if self._connections.give_back(connection, outcome):
            self._spawn(connection.channel.close())

    async def _shield(self, effect: Shield) -> Any:
        if effect.may_continue:
            return await _outlast_cancellation(self._spawn(self.run(effect.steps)))
        task = asyncio.create_task(self.run(effect.steps))
        task.add_done_callback(_ignore_error)
        try:
            return await _outlast_cancellation(task)
        finally:
            task.cancel()

    def _spawn(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        task = asyncio.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)
        task.add_done_callback(_ignore_error)
        return task


class _Link:
    def __init__(self, connection: Connection, end: Callable[[bool], None]) -> None:
        self.connection = connection
        self._end = end

    def close(self) -> None:
        self._end(False)

    def keep(self) -> None:
        self._end(True)


class _Stream:
    """Reads a call in a task of its own, because gRPC ends the call if a read is cancelled."""

    def __init__(self, address: str, call: Any, at_end: Callable[[object], None]) -> None:
        self._address = address
        self._call = call
        self._at_end = at_end
        self._reading: asyncio.Task[Any] | None = None
        self._failure: failures.Failure | None = None
        self._has_ended = False

    async def receive(self, timeout: float | None) -> Any:
        """Cancel-safe: the next call gets the response."""
        if self._has_ended:
            return end_of_stream(self._address)
        reading = self._reading = self._reading or asyncio.create_task(self._read())
        await asyncio.wait([reading], timeout=timeout)
        if not reading.done():
            return None
        self._reading = None
        return end_of_stream(self._address) if reading.cancelled() else reading.result()

    def close(self) -> None:
        if self._has_ended:
            return
        self._has_ended = True
        # The event loop may be closed already.
        with suppress(RuntimeError):
            self._call.cancel()
            if self._reading is not None:
                self._reading.cancel()
        self._at_end(self._failure)

    def disown(self) -> None:
        """Ends the stream without using its event loop."""
        self._has_ended = True

    async def _read(self) -> Any:
        try:
            response = await self._call.read()
        except grpc.RpcError as error:
            self._failure = failure_of(self._address, error)
            return self._failure
        return response if isinstance(response, WATCH.response) else end_of_stream(self._address)


def _learn_and_close(driver: _blocking.Driver, job: "Future[None]") -> None:
    try:
        driver.learn(job)
    finally:
        driver.close()


def _wake(ended: list[Request]) -> None:
    def resume() -> None:
        for request in ended:
            if not request.waiter.done():
                request.waiter.set_result(None)

    # The event loop may be closed already.
    with suppress(RuntimeError):
        ended[0].waiter.get_loop().call_soon_threadsafe(resume)


async def _wait(turn: Turn, timeout: float) -> None:
    loop = asyncio.get_running_loop()
    woken = loop.create_future()

    def wake() -> None:
        if not woken.done() and not loop.is_closed():
            woken.set_result(None)

    turn.wake = wake
    timer = None if timeout == math.inf else loop.call_later(timeout, wake)
    try:
        await woken
    finally:
        if timer is not None:
            timer.cancel()


async def _outlast_cancellation(task: asyncio.Task[T]) -> T:
    """Awaits a task. A cancellation does not reach it, and is delayed by up to `CANCEL_DELAY_MAX`."""
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        now = asyncio.get_running_loop().time
        until = now() + CANCEL_DELAY_MAX
        # anyio cancels each further wait too.
        while not task.done() and now() < until:
            with suppress(asyncio.CancelledError):
                await asyncio.wait([task], timeout=until - now())
        raise
    return task.result()


def _ignore_error(task: asyncio.Task[Any]) -> None:
    """asyncio would log the error of a task whose caller was cancelled."""
    if not task.cancelled():
        task.exception()
