"""Sends a request to one node after another, until it has a result or its deadline has passed."""

# The annotations of inner functions would be evaluated for each request.
from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Any, TypeAlias, TypeVar

from google.protobuf.empty_pb2 import Empty

from quorate._rules import retries
from quorate._rules.choice import Chooser
from quorate._rules.conflict_lines import ConflictLines
from quorate._rules.effects import (
    BATCH_GET,
    HEALTH,
    KEY_HISTORY,
    SERVING,
    STATUS,
    Call,
    Environment,
    Method,
    Sleep,
    Steps,
    Wait,
)
from quorate._rules.failures import NO_TURN, Failure, other_cluster_at, unsupported
from quorate._rules.following import Follower
from quorate._rules.ids import PendingWrite, RequestIds
from quorate._rules.leaders import Leaders, Shortcut
from quorate._rules.lock_waiters import LockLines
from quorate._rules.pins import ClusterPin
from quorate._rules.places import Places
from quorate._rules.retries import ATTEMPT_FIRST, SMALL_BYTES_MAX
from quorate._rules.routes import Certainty, Routes
from quorate._rules.search import Searcher
from quorate._rules.turns import KEY_COST, LARGE_COST, Turn, Turns
from quorate.types import Direct
from quorate.v1.cluster_pb2 import StatusRequest, StatusResponse
from quorate.v1.kv_pb2 import READ_KIND_FOLLOWER

T = TypeVar("T")

# How often a request in a line looks at the probe. This causes no traffic.
LINE_POLL = 0.1
# Small requests go by deadline, so that commits precede new work. A longer one counts as this one.
DUE_MAX = 60.0
# With more large attempts in progress, further ones leave the stream and the connection of small requests.
SHARING_ATTEMPTS_MAX = 2
# A request waits for the check of a given address at most this long, and at most this share of its time.
RETURN_CHECK_MAX = 0.25
RETURN_CHECK_SHARE = 0.1
# The time for the next node to answer while others are silent. After it, the search begins.
QUICK_CHECK_MAX = 0.5
# An attempt for a lock takes at most this share of the time left, unless that is less than a first attempt.
LOCK_ATTEMPT_SHARE = 1 / 3
# An idle client asks for the members at most this often, and each time for at most the second value.
IDLE_PAUSE = 5.0
IDLE_ROUND_MAX = 30.0

Attempt: TypeAlias = Callable[[str, float, bool], Steps[T | Failure]]
"""Tries a request at an address, for at most the given time, and if told so apart from small requests."""


class Lane(Enum):
    """Each lane has its own turns, so its requests never wait for those of another."""

    SMALL = auto()
    LARGE = auto()
    LOCKS = auto()
    WATCHES = auto()
    """Only while they begin."""
    DELAYING = auto()
    """Runs of transactions for which a node delays other writes. Those writes can fill their own lane."""


@dataclass
class _Progress:
    """The attempts of one request."""

    address: str
    began: float
    deadline: float
    place: retries.Place
    size: int
    cost: int
    is_write: bool
    is_batch_get: bool
    """Under overload it needs several rounds, which a retry begins again."""
    lane: Lane
    needs_source: bool
    """Whether a standby refuses the request."""
    attempts: int = 0
    timeouts: int = 0
    queued: float = 0
    """The time of the attempts that a node has refused for overload."""
    has_met_silence: bool = False
    attempted: dict[str, None] = field(default_factory=dict)
    tried_since_wait: set[str] = field(default_factory=set)
    check_timeouts: dict[str, int] = field(default_factory=dict)

    @property
    def due(self) -> float:
        """The place among the requests that wait for a turn. Retries keep it."""
        return self.began if self.lane is Lane.LARGE else min(self.deadline, self.began + DUE_MAX)

    @property
    def is_patient(self) -> bool:
        """Whether its attempts grow with the time of other requests. A lock has no time for that."""
        return (self.is_write or self.is_batch_get) and self.lane is not Lane.LOCKS

    def attempt_min(self, failure: Failure) -> float:
        """The least time for another attempt."""
        if not (self.is_write and self.is_patient) or failure.reason != "OVERLOADED":
            return retries.ATTEMPT_MIN
        return max(retries.ATTEMPT_MIN, retries.reserve_of(self.deadline - self.began))


class Sender:
    """Shared by all threads or tasks of a client."""

    def __init__(
        self, routes: Routes, environment: Environment, maybe_reread_token: Callable[[], bool], direct: Direct
    ) -> None:
        self.routes = routes
        self.environment = environment
        self.ids = RequestIds(environment)
        self.turns = {lane: Turns() for lane in Lane}
        self.conflict_lines = ConflictLines(environment.now)
        self.places = Places(environment.now)
        self.lock_lines = LockLines()
        self.leaders = Leaders(routes, environment.now, direct)
        self.follower = Follower(routes, environment)
        self._lines = retries.Lines()
        self._chooser = Chooser(routes, environment)
        self._searcher = Searcher(routes, environment)
        self._next_idle_round_at = -math.inf
        self._maybe_reread_token = maybe_reread_token

    def forget_waiters(self) -> None:
        """For a child process or a new event loop, which lacks the threads or tasks that have turns."""
        for turns in self.turns.values():
            turns.reset()
        self.conflict_lines.reset()
        self.places.reset()
        self.lock_lines = LockLines()
        self._chooser.forget_poll()
        self.leaders = self.leaders.successor()

    def read(
        self,
        method: Method,
        request: Any,
        deadline: float,
        pin: ClusterPin | None = None,
        lane: Lane | None = None,
        shortcut: Shortcut | None = None,
    ) -> Steps[Any]:
        """The pages of one read share a `pin`."""
        size = request.ByteSize()

        def attempt(address: str, limit: float, is_apart: bool) -> Steps[Any]:
            def send(cluster: bytes) -> Steps[Any]:
                timeout = min(limit, self.time_left(deadline))
                return self._call(address, method, request, timeout, is_apart, None, cluster, shortcut)

            if pin is not None:
                return (yield from pin.attempt(self.follower, address, send, deadline))
            _, outcome = yield from self.follower.attempt(address, self.routes.own.id, False, send, deadline)
            return outcome

        # Lookups of shards and keyspaces have no kind of read, and a standby answers them.
        needs_source = (
            method is KEY_HISTORY or getattr(request, "read", READ_KIND_FOLLOWER) != READ_KIND_FOLLOWER
        )
        outcome = yield from self.repeat(
            attempt, deadline, lane, size, needs_source=needs_source, is_batch_get=method is BATCH_GET
        )
        if isinstance(outcome, Failure):
            raise outcome.error()
        return outcome

    def write(
        self,
        method: Method,
        request: Any,
        keys: int,
        write: PendingWrite,
        deadline: float,
        lane: Lane | None = None,
        shortcut: Shortcut | None = None,
    ) -> Steps[Any]:
        """The write changes or checks so many `keys`."""
        size = request.ByteSize()

        def attempt(address: str, limit: float, is_apart: bool) -> Steps[Any]:
            def send(cluster: bytes) -> Steps[Any]:
                timeout, direct = min(limit, self.time_left(deadline)), None if write.cluster else shortcut
                return self._call(address, method, request, timeout, is_apart, write, cluster, direct)

            while True:
                cluster, outcome = yield from self.follower.attempt(
                    address, write.cluster or self.routes.own.id, bool(write.cluster), send, deadline
                )
                if not isinstance(outcome, Failure):
                    return outcome
                if outcome.may_be_applied:
                    write.bind(cluster)
                if not write.maybe_replace_id(outcome):
                    return outcome

        outcome = yield from self.repeat(
            attempt, deadline, lane, size, keys, is_write=True, needs_source=True
        )
        if isinstance(outcome, Failure):
            raise write.error(outcome)
        return outcome

    def repeat(
        self,
        attempt: Attempt[T],
        deadline: float,
        lane: Lane | None,
        size: int = 0,
        keys: int = 0,
        is_write: bool = False,
        needs_source: bool = False,
        on_failure: Callable[[Failure], None] | None = None,
        is_batch_get: bool = False,
    ) -> Steps[T | Failure]:
        """The result of the first successful attempt, or the failure to report."""
        yield from self._maybe_return(deadline)
        cost = size + KEY_COST * keys
        is_large = cost >= LARGE_COST if is_write else size > SMALL_BYTES_MAX
        lane = lane or (Lane.LARGE if is_large else Lane.SMALL)
        began, place = self.environment.now(), retries.Place(self._lines)
        progress = _Progress(
            self.routes.current,
            began,
            deadline,
            place,
            size,
            cost,
            is_write,
            is_batch_get,
            lane,
            needs_source,
        )
        reported = None
        try:
            while True:
                outcome = yield from self._attempt_in_cluster(attempt, progress)
                if not isinstance(outcome, Failure):
                    progress.place.succeed()
                    return outcome
                if outcome is NO_TURN:
                    return reported or NO_TURN
                if (failure := outcome).retry_after is None:
                    return failure
                reported = retries.more_useful(reported, failure)
                if on_failure is not None:
                    on_failure(reported)
                if not (yield from self._prepare_retry(progress, failure)):
                    break
        finally:
            progress.place.leave()
        if wait := min(retries.wait_before_error(failure), self.time_left(deadline)):
            yield Sleep(wait)
        tried = ", ".join(progress.attempted)
        return replace(reported, message=f"{reported.message}; gave up at the deadline, tried {tried}")

    def maintain_routes(self, watched: str, deadline: float) -> Steps[None]:
        """Follows the endpoints and the members for a client that only reads a watch at `watched`."""
        yield from self._maybe_return(deadline)
        # The current address decides which cluster the client uses.
        current = self.routes.current
        if current != watched and (yield from self.maybe_learn(current, deadline)):
            self.routes.leave(current)
        yield from self.maybe_learn(watched, deadline)
        yield from self._look_at_strangers(min(deadline, self.environment.now() + QUICK_CHECK_MAX))

    def maybe_learn(self, address: str, deadline: float) -> Steps[Failure | None]:
        """Asks for the addresses if they may be outdated. Returns a failure if the node is unusable."""
        if not self.routes.take_turn_to_learn(address, self.environment.now()):
            return None
        outcome = yield from self._learn(address, deadline)
        return outcome if isinstance(outcome, Failure) and not outcome.is_from_node else None

    def take_idle_round(self) -> bool:
        """Whether the driver should run `learn_while_idle`. Requests keep the addresses current otherwise."""
        now = self.environment.now()
        if now < self._next_idle_round_at or not self.routes.is_outdated(now):
            return False
        self._next_idle_round_at = now + IDLE_ROUND_MAX
        return True

    def learn_while_idle(self) -> Steps[None]:
        """Asks the current node for the members, or else another ready node of its cluster."""
        address, now = self.routes.current, self.environment.now()
        deadline = now + IDLE_ROUND_MAX
        try:
            is_usable = not self.routes.needs_search(address)
            if is_usable and self.routes.take_turn_to_learn(address, now):
                outcome = yield from self._learn(address, deadline)
                if isinstance(outcome, Failure):
                    # A request may have found another node meanwhile.
                    is_usable = outcome.is_from_node or self.routes.current != address
                else:
                    is_usable = outcome.ready
            if not is_usable:
                yield from self._searcher.maybe_find_ready_node(deadline)
            yield from self._look_at_strangers(self.environment.now() + ATTEMPT_FIRST)
        finally:
            self._next_idle_round_at = self.environment.now() + IDLE_PAUSE

    def note(self, address: str, outcome: object, began: float) -> None:
        """Remembers whether a node has answered an attempt."""
        now = self.environment.now()
        if isinstance(outcome, Failure) and not outcome.is_from_node:
            self.routes.note_no_answer(address, outcome.after(now - began).is_silence, now)
        else:
            self.routes.note_answer(address, now)

    def time_left(self, deadline: float) -> float:
        return max(deadline - self.environment.now(), 0)

    def _look_at_strangers(self, deadline: float) -> Steps[None]:
        """Looks for the source of a standby, or for the promoted standby of a source, if that is due."""
        if (address := self.routes.take_turn_for_stranger(self.environment.now())) is not None:
            yield from self._chooser.maybe_look_for_source(deadline)
            yield from self.follower.look_for_successor(address, deadline)

    def _learn(self, address: str, deadline: float) -> Steps[StatusResponse | Failure]:
        began = self.environment.now()
        timeout = min(self.time_left(deadline), ATTEMPT_FIRST)
        outcome: StatusResponse | Failure = yield from self._call(
            address, STATUS, StatusRequest(), timeout, False, None, self.routes.cluster_id(address)
        )
        now = self.environment.now()
        if isinstance(outcome, Failure):
            # A node that is slow to report its status may still serve other requests.
            self.routes.postpone_learning(address, now + 5 * (now - began))
            return outcome

        self.routes.learn(address, outcome, now)
        if not (yield from self.follower.maybe_follow(address, outcome.cluster_id, deadline)):
            return replace(other_cluster_at(address), is_from_node=False)
        return outcome

    def _maybe_return(self, deadline: float) -> Steps[None]:
        address = self.routes.take_turn_to_return(self.environment.now())
        if address is None:
            return
        origin, began = self.routes.current, self.environment.now()
        timeout = min(RETURN_CHECK_MAX, RETURN_CHECK_SHARE * self.time_left(deadline))
        outcome = yield Call(address, HEALTH, Empty(), timeout)
        if retries.has_timed_out(self.environment.now() - began, timeout):
            self.routes.pause_returns(began)
        # Silence is not noted, because each check would then cause a request for the status.
        if isinstance(outcome, Failure) or outcome.value != SERVING:
            return
        self.routes.note_answer(address, self.environment.now())

        timeout = min(ATTEMPT_FIRST, RETURN_CHECK_SHARE * self.time_left(deadline))
        end = self.environment.now() + timeout
        status = yield Call(address, STATUS, StatusRequest(cluster_id=self.routes.required_cluster), timeout)
        if isinstance(status, Failure):
            return
        if (yield from self.follower.maybe_follow(address, status.cluster_id, end)):
            self.routes.return_to(address, origin)

    def _attempt_in_cluster(self, attempt: Attempt[T], progress: _Progress) -> Steps[T | Failure]:
        """Chooses the cluster first, if that is still needed."""
        routes, turns, needs_source = self.routes, self.turns[progress.lane], progress.needs_source
        if routes.certainty is Certainty.PROVISIONAL and not needs_source:
            share = min(QUICK_CHECK_MAX, RETURN_CHECK_SHARE * self.time_left(progress.deadline))
            yield from self._look_at_strangers(self.environment.now() + share)
        if routes.serves(needs_source):
            return (yield from self._attempt_in_turn(attempt, progress, turns))

        wait_max = (progress.deadline - progress.began) / 2
        refusal = yield from self._chooser.choose(progress.address, needs_source, wait_max, progress.deadline)
        if refusal is not None:
            return refusal
        if routes.serves(needs_source):
            progress.address = routes.current

        outcome = yield from self._attempt_in_turn(attempt, progress, turns)
        if routes.certainty is Certainty.OPEN and not isinstance(outcome, Failure):
            # No endpoint reports its status.
            routes.conclude(Certainty.FINAL)
        return outcome

    def _attempt_in_turn(self, attempt: Attempt[T], progress: _Progress, turns: Turns) -> Steps[T | Failure]:
        turn = turns.join(progress.cost, progress.due)
        try:
            if not turn.is_granted and not (yield from self._wait_for_turn(turn, progress)):
                return NO_TURN
            if unreachable := (yield from self._avoid_silent_nodes(progress)):
                return unreachable
            limit = self._attempt_time(progress)
            unreachable = yield from self.maybe_learn(progress.address, progress.deadline)
            if unreachable := unreachable or (yield from self._maybe_check(progress, limit)):
                return unreachable
            is_crowded = progress.lane is Lane.LARGE and turn.others >= SHARING_ATTEMPTS_MAX
            is_apart = is_crowded or progress.size > SMALL_BYTES_MAX
            began = self.environment.now()
            if progress.is_patient and (progress.lane is Lane.LARGE or self._is_alive(progress.address)):
                limit = max(limit, turns.patience)
            outcome = yield from attempt(progress.address, limit, is_apart)
            is_refused = isinstance(outcome, Failure) and outcome.reason == "UNAUTHENTICATED"
            if is_refused and self._maybe_reread_token():
                outcome = yield from attempt(progress.address, limit, is_apart)
            took = self.environment.now() - began
            if retries.has_timed_out(took, limit):
                self._count_timeout(progress)
            # A node serves a refused write before newer ones, so its last attempt would hide the queue.
            if isinstance(outcome, Failure):
                progress.queued += took if outcome.reason == "OVERLOADED" else 0
            elif progress.is_patient:
                turns.record_success(progress.queued + took)
            return outcome
        finally:
            turns.end(turn)

    def _is_alive(self, address: str) -> bool:
        """Whether a node has just answered a request or a lookup. Pings notice a silent node only later."""
        now = self.environment.now()
        return self.routes.has_just_answered(address, now) or self.leaders.shards.is_confirmed(address, now)

    def _avoid_silent_nodes(self, progress: _Progress) -> Steps[Failure | None]:
        """Replaces a silent address with the result of a search."""
        if progress.attempts and self._needs_quick_check(progress):
            yield from self._check(progress.address, min(QUICK_CHECK_MAX, self.time_left(progress.deadline)))
        if not self.routes.needs_search(progress.address):
            return None
        progress.attempted[progress.address] = None
        failure = yield from self._searcher.leave_silent_node(progress.deadline)
        progress.address = self.routes.current
        return failure

    def _needs_quick_check(self, progress: _Progress) -> bool:
        """A lock has no time for a second silent node. The leader of its shard may have been the first."""
        routes, address, now = self.routes, progress.address, self.environment.now()
        if len(routes.addresses) == 1 or address in routes.silent or routes.has_just_answered(address, now):
            return False
        return routes.has_recent_silence(now) or (progress.lane is Lane.LOCKS and progress.timeouts > 0)

    def _attempt_time(self, progress: _Progress) -> float:
        limit = retries.attempt_time(progress.size, progress.timeouts)
        if progress.lane is not Lane.LOCKS:
            return limit
        return min(limit, max(LOCK_ATTEMPT_SHARE * self.time_left(progress.deadline), ATTEMPT_FIRST))

    def _count_timeout(self, progress: _Progress) -> None:
        """A read may have a large answer. For a small write, a silent node is likelier than a slow link."""
        is_small_write = progress.is_write and progress.size <= SMALL_BYTES_MAX
        if is_small_write and self.routes.needs_search(progress.address) and not progress.has_met_silence:
            progress.has_met_silence = True
        else:
            progress.timeouts += 1

    def _wait_for_turn(self, turn: Turn, progress: _Progress) -> Steps[bool]:
        """Gives up before the deadline: a write that is sent just before it has an unknown outcome."""
        left = self.time_left(progress.deadline)
        reserve = retries.reserve_of(left)
        yield Wait(turn, left - reserve)
        # The requests before this one may have left a node that has failed.
        if self.routes.current not in progress.tried_since_wait:
            progress.address = self.routes.current
        return turn.is_granted and self.time_left(progress.deadline) > reserve / 2

    def _prepare_retry(self, progress: _Progress, failure: Failure) -> Steps[bool]:
        """Selects the node for the next attempt, and waits. Returns whether there is time for it."""
        progress.attempted[failure.leader or progress.address] = None
        if failure.leader and not failure.stays_at_node:
            progress.address = self.routes.current
            return self.time_left(progress.deadline) >= retries.ATTEMPT_MIN

        progress.attempts += 1
        progress.tried_since_wait.add(progress.address)
        has_untried = self.routes.has_untried(progress.tried_since_wait)
        if not failure.stays_at_node:
            progress.address = self.routes.leave(progress.address, progress.tried_since_wait)
        if retries.is_long_refusal(failure):
            progress.place.join(failure.subject)
            if not progress.place.take_turn():
                return (yield from self._wait_in_line(progress))
        jitter = self.environment.jitter()
        wait = retries.wait_before_retry(failure, progress.attempts, has_untried, jitter)
        if wait + progress.attempt_min(failure) > self.time_left(progress.deadline):
            return False
        if wait:
            yield Sleep(wait)
            progress.tried_since_wait.clear()
            if not failure.stays_at_node:
                yield from self._maybe_check_silent_node(progress)
        return True

    def _maybe_check_silent_node(self, progress: _Progress) -> Steps[None]:
        """All nodes that answer have refused a request. One that was silent may serve it by now."""
        routes = self.routes
        silent = [address for address in routes.addresses if address in routes.silent]
        if not silent or routes.current in silent:
            return
        address = silent[int(self.environment.jitter() * len(silent))]
        timeout = min(RETURN_CHECK_MAX, RETURN_CHECK_SHARE * self.time_left(progress.deadline))
        outcome = yield Call(address, HEALTH, Empty(), timeout)
        if not isinstance(outcome, Failure):
            routes.note_answer(address, self.environment.now())

    def _wait_in_line(self, progress: _Progress) -> Steps[bool]:
        while self.time_left(progress.deadline) >= LINE_POLL + retries.ATTEMPT_MIN:
            yield Sleep(LINE_POLL)
            if progress.place.take_turn():
                progress.address = self.routes.current
                progress.tried_since_wait.clear()
                return True
        return False

    def _maybe_check(self, progress: _Progress, limit: float) -> Steps[Failure | None]:
        """Makes sure that a node answers before it gets a write, or an attempt with a long time limit.

        gRPC does not say whether a failed call was sent. Without this check, a node that has been down for
        hours would make a write uncertain, and a paused node would take all the time of a long attempt.
        """
        address = progress.address
        if limit <= ATTEMPT_FIRST and (not progress.is_write or self.routes.is_connected(address)):
            return None
        began, timeouts = self.environment.now(), progress.check_timeouts.get(address, 0)
        timeout = min(self.time_left(progress.deadline), retries.attempt_time(0, timeouts))
        failure = yield from self._check(address, timeout)
        has_timed_out = retries.has_timed_out(self.environment.now() - began, timeout)
        progress.check_timeouts[address] = timeouts + has_timed_out
        return failure

    def _check(self, address: str, timeout: float) -> Steps[Failure | None]:
        began = self.environment.now()
        outcome = yield Call(address, HEALTH, Empty(), timeout)
        self.note(address, outcome, began)
        return outcome if isinstance(outcome, Failure) and not outcome.is_from_node else None

    def _call(
        self,
        address: str,
        method: Method,
        request: Any,
        timeout: float,
        is_apart: bool,
        write: PendingWrite | None,
        cluster: bytes,
        shortcut: Shortcut | None = None,
    ) -> Steps[Any]:
        sent = type(request)()
        sent.CopyFrom(request)
        sent.cluster_id = cluster
        if write is not None:
            sent.request_id = write.id.bytes
        if shortcut is not None and (peer := shortcut.take_peer(is_apart, timeout)) is not None:
            return (yield from shortcut.attempt(peer, method, sent, timeout))

        began = self.environment.now()
        outcome = yield Call(address, method, sent, timeout, is_apart)
        if method.new_call and isinstance(outcome, Failure) and outcome.is_unimplemented:
            outcome = unsupported(address, method.new_call)
        self.note(address, outcome, began)
        return outcome
