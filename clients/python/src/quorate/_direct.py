"""Supervises the connections of a busy client to the leaders of shards, for both drivers.

Threads do the work, also for asyncio, since it outlasts the requests. They end before a fork.
"""

from collections.abc import Callable
from concurrent.futures import Future
from contextlib import closing, suppress
from functools import partial
from typing import Any

import grpc

from quorate import _idle
from quorate._rules import failures
from quorate._rules.effects import Call, Steps
from quorate._rules.leaders import TICK, Leaders, Plan
from quorate._streams import Streams
from quorate._transport import Use, failure_of, use_of


class Supervisor:
    """Performs the plans of `Leaders`. Closing the connection of a silent leader ends the waits for it."""

    def __init__(
        self, leaders: Leaders, streams: Streams, on_change: Callable[[Plan], None] = lambda _: None
    ) -> None:
        self._leaders = leaders
        self._streams = streams
        self._connections = streams.connections
        self._on_change = on_change

    def start(self) -> None:
        if not _idle.start_round(self._supervise, lambda: None):
            self._leaders.stop()

    def _supervise(self, job: "Future[None]") -> None:
        try:
            while not job.cancelled() and not self._connections.is_closed:
                plan = self._leaders.tick()
                if plan is None or not self._perform(plan):
                    return
                _idle.sleep(TICK)
        finally:
            self._perform(self._leaders.stop())

    def _perform(self, plan: Plan) -> bool:
        """Returns whether all threads have started."""
        if plan.disconnect or plan.connect:
            self._on_change(plan)
        for address in plan.disconnect:
            self._streams.disconnect(address)

        for peer in plan.connect:
            self._connections.add_direct(peer.address)
            if not self._start(peer.probe(), peer.address, Use.DIRECT):
                return False
        if not all(self._start(peer.check(), peer.address, Use.DIRECT) for peer in plan.check):
            return False
        return plan.refresh is None or self._start(plan.refresh, self._leaders.routes.current, Use.SMALL)

    def _start(self, steps: Steps[None], address: str, use: Use) -> bool:
        def interrupt() -> None:
            for channel in self._connections.remove(address, use):
                channel.close()

        return _idle.start_round(partial(self._run, steps), interrupt)

    def _run(self, steps: Steps[None], job: "Future[None]") -> None:
        outcome = None
        with closing(steps), suppress(StopIteration):
            while not job.cancelled():
                effect = steps.send(outcome)
                assert isinstance(effect, Call), "probes, checks and refreshes only make calls"
                outcome = self._call(effect)

    def _call(self, call: Call) -> Any:
        if (connection := self._connections.take(call.address, use_of(call))) is None:
            return failures.NOT_CONNECTED
        outcome = None
        try:
            outcome = self._streams.transport.start(connection.stub(call.method), call.request, call.timeout)
        except grpc.RpcError as error:
            outcome = failure_of(call.address, error, Use.PROBE)
        except ValueError as error:
            # Another thread has closed the channel.
            outcome = failures.no_answer(call.address, str(error))
        finally:
            if self._connections.give_back(connection, outcome):
                connection.channel.close()
        return outcome
