"""Sends a request to one node after another, until it has a result or its deadline has passed."""

from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, field, replace
from typing import Any, TypeAlias, TypeVar
from uuid import UUID

from google.protobuf.empty_pb2 import Empty

from quorate._rules import retries
from quorate._rules.effects import HEALTH, STATUS, Call, Environment, Method, Sleep, Steps
from quorate._rules.failures import Failure
from quorate._rules.ids import PendingWrite, RequestIds
from quorate._rules.routes import Routes
from quorate.v1.cluster_pb2 import StatusRequest

T = TypeVar("T")

# A node that is paused or partitioned delays a request by this time.
ATTEMPT_MAX = 2.0
# How often a request in a line looks at the probe. This causes no traffic.
LINE_POLL = 0.1

Attempt: TypeAlias = Callable[[str], Steps[T | Failure]]
"""Tries a request at the node with the given address."""


@dataclass
class _Progress:
    """The attempts of one request."""

    address: str
    deadline: float
    place: retries.Place
    attempted: list[str] = field(default_factory=list)
    tried_since_wait: set[str] = field(default_factory=set)


class Sender:
    """Shared by all threads or tasks of a client."""

    def __init__(self, routes: Routes, environment: Environment) -> None:
        self.routes = routes
        self.environment = environment
        self.ids = RequestIds(environment)
        self._lines = retries.Lines()

    def read(self, method: Method, request: Any, deadline: float) -> Steps[Any]:
        outcome = yield from self.repeat(lambda node: self._call(node, method, request, deadline), deadline)
        if isinstance(outcome, Failure):
            raise outcome.error()
        return outcome

    def write(self, method: Method, request: Any, request_id: UUID | None, deadline: float) -> Steps[Any]:
        write, request = PendingWrite(self.ids, request_id), deepcopy(request)

        def attempt(address: str) -> Steps[Any]:
            if unreachable := (yield from self._connect(address, deadline)):
                return unreachable
            while True:
                request.request_id = write.id.bytes
                outcome = yield from self._call(address, method, request, deadline)
                if not isinstance(outcome, Failure) or not write.maybe_replace_id(outcome):
                    return outcome

        outcome = yield from self.repeat(attempt, deadline)
        if isinstance(outcome, Failure):
            raise write.error(outcome)
        return outcome

    def repeat(self, attempt: Attempt[T], deadline: float) -> Steps[T | Failure]:
        """The result of the first successful attempt, or the failure to report."""
        progress = _Progress(self.routes.current, deadline, retries.Place(self._lines))
        reported = None
        try:
            while True:
                unreachable = yield from self.maybe_learn(progress.address, deadline)
                outcome = unreachable or (yield from attempt(progress.address))
                if not isinstance(outcome, Failure):
                    progress.place.succeed()
                    return outcome
                failure = self.routes.interpret(progress.address, outcome)
                if failure.retry_after is None:
                    return failure
                reported = retries.more_useful(reported, failure)
                if not (yield from self._prepare_retry(progress, failure)):
                    break
        finally:
            progress.place.leave()
        if wait := min(retries.wait_before_error(failure), self.time_left(deadline)):
            yield Sleep(wait)
        tried = ", ".join(dict.fromkeys(progress.attempted))
        return replace(reported, message=f"{reported.message}; gave up at the deadline, tried {tried}")

    def maybe_learn(self, address: str, deadline: float) -> Steps[Failure | None]:
        """Asks for the addresses if they may be outdated. Returns a failure if the node is down."""
        began = self.environment.now()
        if not self.routes.take_turn_to_learn(address, began):
            return None
        outcome = yield from self._call(address, STATUS, StatusRequest(), deadline)
        now = self.environment.now()
        if not isinstance(outcome, Failure):
            self.routes.learn(outcome, now)
            return None
        # A node that is slow to report its status may still serve other requests.
        self.routes.postpone_learning(address, now + 5 * (now - began))
        return None if outcome.is_from_node else outcome

    def time_left(self, deadline: float) -> float:
        return max(deadline - self.environment.now(), 0)

    def _prepare_retry(self, progress: _Progress, failure: Failure) -> Steps[bool]:
        """Selects the node for the next attempt, and waits. Returns whether there is time for it."""
        progress.attempted.append(progress.address)
        progress.tried_since_wait.add(progress.address)
        has_untried = not progress.tried_since_wait.issuperset(self.routes.addresses)
        if not retries.stays_at_node(failure):
            progress.address = self.routes.leave(progress.address, progress.tried_since_wait)
        if retries.is_long_refusal(failure):
            progress.place.join(failure.subject)
            if not progress.place.take_turn():
                return (yield from self._wait_in_line(progress))
        jitter = self.environment.jitter()
        wait = retries.wait_before_retry(failure, len(progress.attempted), has_untried, jitter)
        if wait + retries.ATTEMPT_MIN > self.time_left(progress.deadline):
            return False
        if wait:
            yield Sleep(wait)
            progress.tried_since_wait.clear()
        return True

    def _wait_in_line(self, progress: _Progress) -> Steps[bool]:
        while self.time_left(progress.deadline) >= LINE_POLL + retries.ATTEMPT_MIN:
            yield Sleep(LINE_POLL)
            if progress.place.take_turn():
                progress.address = self.routes.current
                progress.tried_since_wait.clear()
                return True
        return False

    def _connect(self, address: str, deadline: float) -> Steps[Failure | None]:
        """Makes sure that a node answers before it gets a write.

        gRPC does not say whether a failed call was sent. Without this check, a node that has been down for
        hours would make a write uncertain.
        """
        if self.routes.is_connected(address):
            return None
        outcome = yield Call(address, HEALTH, Empty(), min(self.time_left(deadline), ATTEMPT_MAX))
        self._note(address, outcome)
        return outcome if isinstance(outcome, Failure) and not outcome.is_from_node else None

    def _call(self, address: str, method: Method, request: Any, deadline: float) -> Steps[Any]:
        request = deepcopy(request)
        request.cluster_id = self.routes.cluster_id(address)
        outcome = yield Call(address, method, request, min(self.time_left(deadline), ATTEMPT_MAX))
        self._note(address, outcome)
        return outcome

    def _note(self, address: str, outcome: object) -> None:
        if isinstance(outcome, Failure) and not outcome.is_from_node:
            self.routes.note_silence(address)
        else:
            self.routes.note_answer(address)
