"""Keeps a client in its cluster.

Each request names that cluster, since a node of another one can get the address of a stopped node. The client
follows another cluster only if that has replaced its own.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from quorate._rules import failures
from quorate._rules.choice import WAIT
from quorate._rules.effects import STATUS, Call, Environment, Job, Join, Start, Steps
from quorate._rules.failures import Failure
from quorate._rules.retries import ATTEMPT_FIRST, has_timed_out
from quorate._rules.routes import Identity, Routes
from quorate.v1.cluster_pb2 import StatusRequest, StatusResponse

T = TypeVar("T")


def votes_needed(own: Identity, other: Identity, endpoints: int, is_own_required: bool) -> float:
    """How many endpoints must answer for another cluster before it has replaced the own one."""
    majority = endpoints // 2 + 1
    if own.id in (b"", other.id) or other.succeeds(own):
        return 1
    if is_own_required:
        # The client does not go there. It only stops waiting for its own cluster.
        return majority
    if other.is_drill:
        return endpoints
    if own.is_standby and own.source == other.id:
        return 1
    if other.is_standby and not own.is_standby:
        return math.inf
    # The former source may return with most of the endpoints, and with a new id if it starts empty.
    return endpoints if own.is_promoted else majority


def is_veto(own: Identity, status: StatusResponse) -> bool:
    """Whether one answer keeps a client out of an unrelated cluster: its own still works, or has a successor.

    A node that is not ready may be left over from a cluster whose addresses another one has taken.
    """
    return (status.cluster_id == own.id and status.ready) or Identity.of(status).succeeds(own)


class Follower:
    """Shared by all threads or tasks of a client."""

    def __init__(self, routes: Routes, environment: Environment) -> None:
        self._routes = routes
        self._now = environment.now

    def attempt(
        self,
        address: str,
        cluster: bytes,
        is_bound: bool,
        send: Callable[[bytes], Steps[T | Failure]],
        deadline: float,
    ) -> Steps[tuple[bytes, T | Failure]]:
        """Makes an attempt in a cluster, whose id it passes to `send`. Also returns the id of the last call.

        If the client follows another cluster, the attempt is repeated there, unless it is bound to this one.
        """
        outcome = yield from send(cluster)
        if not isinstance(outcome, Failure) or not outcome.actual_cluster or outcome.leader:
            return cluster, outcome

        actual = outcome.actual_cluster
        if not (yield from self.maybe_follow(address, actual, deadline)):
            return cluster, failures.other_cluster_at(address)
        if self._routes.required_cluster not in (b"", actual):
            return cluster, outcome
        if is_bound:
            return cluster, failures.cluster_replaced(address)

        outcome = yield from send(actual)
        if isinstance(outcome, Failure) and outcome.actual_cluster:
            return actual, failures.other_cluster_at(address)
        return actual, outcome

    def maybe_follow(self, address: str, cluster: bytes, deadline: float) -> Steps[bool]:
        """Whether the cluster at an address is that of the client, or has replaced it.

        The client then uses it, unless it requires another one.
        """
        routes, own = self._routes, self._routes.own
        # From here, a reported address can lead to another cluster, as behind a tunnel.
        if own.id == cluster or not routes.is_given(address):
            return own.id == cluster

        deadline = min(deadline, self._now() + ATTEMPT_FIRST)
        status = yield from self._status(address, deadline)
        if isinstance(status, Failure) and status.is_from_node:
            # The requests will get the same refusal, for example of the token.
            status = StatusResponse(cluster_id=cluster)
        if isinstance(status, Failure) or status.cluster_id != cluster:
            return False

        needed = votes_needed(own, Identity.of(status), len(routes.given), bool(routes.required_cluster))
        others = [given for given in routes.given if given != address]
        if needed > 1 and not (yield from self._has_votes(others, own, cluster, needed - 1, deadline)):
            return False
        routes.follow(address, own.id, status, self._now())
        return True

    def look_for_successor(self, address: str, deadline: float) -> Steps[None]:
        """Asks an endpoint that may belong to a standby.

        After its promotion, the former source would keep watches open, without any changes.
        """
        own = self._routes.own
        status = yield from self._status(address, deadline)
        if not isinstance(status, Failure) and Identity.of(status).succeeds(own):
            self._routes.follow(address, own.id, status, self._now())

    def _has_votes(
        self, addresses: list[str], own: Identity, cluster: bytes, missing: float, deadline: float
    ) -> Steps[bool]:
        """Whether enough further endpoints answer for a cluster, and none has a veto."""
        began = self._now()
        jobs: list[Job] = []
        try:
            # The process can start no thread while it exits.
            with suppress(RuntimeError):
                for address in addresses if missing <= len(addresses) else []:
                    job = yield Start(self._status(address, deadline))
                    jobs.append(job)

            end = deadline
            while jobs and missing <= len(jobs) and self._now() < end:
                for job in (yield Join(list(jobs), end - self._now())):
                    jobs.remove(job)
                    if isinstance(status := job.result(), Failure):
                        continue
                    if is_veto(own, status):
                        return False
                    missing -= status.cluster_id == cluster
                if missing <= 0:
                    end = min(deadline, began + WAIT)

            # The deadline may have cut off a veto.
            return missing <= 0 and not has_timed_out(self._now() - began, deadline - began)
        finally:
            for job in jobs:
                job.cancel()

    def _status(self, address: str, deadline: float) -> Steps[StatusResponse | Failure]:
        status: StatusResponse | Failure = yield Call(
            address, STATUS, StatusRequest(), max(deadline - self._now(), 0)
        )
        return status
