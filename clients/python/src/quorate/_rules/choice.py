"""Chooses the cluster of a new client, from the answers of all its endpoints.

The first answer proves little: it can come from a drill, or from a node that has lost its disk and founded
another cluster. `clients/choices.txt` has the cases, for all libraries.
"""

import math
import threading
from collections.abc import Sequence
from dataclasses import dataclass, replace

from quorate._rules import retries
from quorate._rules.effects import STATUS, Call, Connect, Environment, Job, Join, Link, Sleep, Start, Steps
from quorate._rules.failures import RETRY_SOON, Failure
from quorate._rules.routes import Certainty, Identity, Routes
from quorate.v1.cluster_pb2 import StatusRequest, StatusResponse

# How long the other endpoints may take after the first answer.
WAIT = 1.0
# The same if the cluster is certain, and only the member that the client prefers is missing.
WAIT_FOR_PREFERRED = 0.5
# The time for an answer doubles after each poll in which all endpoints were silent, at most so often.
DOUBLINGS_MAX = 2
# How often a request looks at the poll of another one. This causes no traffic.
LOOK_INTERVAL = 0.005

NO_CLUSTER = Identity(b"")


@dataclass(frozen=True)
class Choice:
    """What a poll means for a client."""

    certainty: Certainty = Certainty.OPEN
    cluster: Identity = NO_CLUSTER
    refusal: Failure | None = None
    """For the requests that the choice does not serve. `None` without any status."""


class Poll:
    """The replies of all endpoints to one question for their status."""

    def __init__(self, endpoints: Sequence[str], required: bytes) -> None:
        self._endpoints = endpoints
        self._required = required
        self.statuses: dict[str, StatusResponse] = {}
        self.failures: dict[str, Failure] = {}

    def record(self, address: str, outcome: StatusResponse | Failure) -> None:
        if isinstance(outcome, Failure):
            self.failures[address] = outcome
        else:
            self.statuses[address] = outcome

    def patience(self) -> float:
        """How long after the first status the pending endpoints are still awaited."""
        choice = self.choose()
        answers = self._answers(choice.cluster)
        if not answers:
            return WAIT

        # A node that is not ready may be left over from a cluster whose addresses another one has taken.
        is_ready = any(self.statuses[address].ready for address in answers)
        pending = set(self._endpoints).difference(self.statuses, self.failures)
        if self._required or (is_ready and all(self._leads_to(each, choice.cluster) for each in pending)):
            usable = (address for address in self._endpoints if address not in self.failures)
            preferred = next(address for address in usable if self._leads_to(address, choice.cluster))
            return WAIT_FOR_PREFERRED if preferred in pending else 0
        return WAIT

    def choose(self) -> Choice:
        """The choice if no further endpoint answers."""
        if self._required:
            return Choice(Certainty.FINAL, Identity(self._required))
        if not (clusters := self._clusters()):
            return Choice()
        if all(self._leads_to(address, clusters[0]) for address in self._endpoints):
            return Choice(Certainty.FINAL, clusters[0])

        best = [it for it in clusters if not it.is_drill and not any(_outranks(one, it) for one in clusters)]
        best.sort(key=lambda cluster: (not cluster.is_promoted, -len(self._answers(cluster))))
        if not best:
            advice = "to use it, give only its nodes, or set `cluster`"
            return Choice(refusal=self._without_source(clusters[0], "was promoted in a drill", advice))
        if rivals := [other for other in best[1:] if not self._beats(best[0], other)]:
            return Choice(refusal=self._tie(best[0], rivals[0]))
        if best[0].is_standby:
            advice = "ask for a follower read, or run `quorate standby promote`"
            refusal = self._without_source(best[0], "is a standby", advice)
            return Choice(Certainty.PROVISIONAL, best[0], refusal)
        return Choice(Certainty.FINAL, best[0])

    def entry(self, cluster: Identity) -> str | None:
        """The first endpoint that has answered for a cluster."""
        return next(iter(self._answers(cluster)), None)

    def witness(self, cluster: Identity) -> str | None:
        """The endpoint that knows most of a cluster. Some nodes learn of a promotion later than others."""

        def knowledge(address: str) -> tuple[bool, ...]:
            said = Identity.of(self.statuses[address])
            return said.is_drill or said.is_promoted, bool(said.source), said.is_standby

        return max(self._answers(cluster), key=knowledge, default=None)

    def failure_at(self, address: str) -> Failure | None:
        """Why no request is sent to an address after a poll without any status.

        `None` if a server refuses only this client or this call: the request then gets its own answer.
        """
        failures = self.failures.values()
        if any(each.is_unimplemented or each.reason not in ("UNAVAILABLE", "TIMEOUT") for each in failures):
            return None

        # A stopped or silent node says less than a failed handshake.
        telling = (each for each in failures if not _is_vague(each))
        failure = next(telling, None) or self.failures.get(address) or _no_answer(address)
        return replace(failure, may_be_applied=False)

    def _clusters(self) -> list[Identity]:
        ids = dict.fromkeys(
            self.statuses[each].cluster_id for each in self._endpoints if each in self.statuses
        )
        witnesses = [self.witness(Identity(cluster_id)) for cluster_id in ids]
        return [Identity.of(self.statuses[address]) for address in witnesses if address]

    def _answers(self, cluster: Identity) -> list[str]:
        answered = (address for address in self._endpoints if address in self.statuses)
        return [address for address in answered if self.statuses[address].cluster_id == cluster.id]

    def _beats(self, cluster: Identity, other: Identity) -> bool:
        """Decides between unrelated clusters.

        The former source of a promoted one gets a new id when it starts empty, and may have most endpoints.
        But a few of the promoted cluster's addresses prove nothing: they may be stale entries of the list.
        """
        lead = len(self._answers(cluster)) - len(self._answers(other))
        if cluster.is_promoted and not other.is_promoted:
            return lead >= 0 or self._lists_majority_of(cluster)
        return lead > 0

    def _lists_majority_of(self, cluster: Identity) -> bool:
        """Whether the endpoints lead to more than half of the members of a cluster."""
        listed = sum(self._leads_to(address, cluster) for address in self._endpoints)
        return listed > len(self._members(cluster)) // 2

    def _members(self, cluster: Identity) -> set[str]:
        members = (member for each in self._answers(cluster) for member in self.statuses[each].members)
        return {member.client_address for member in members if member.client_address}

    def _leads_to(self, address: str, cluster: Identity) -> bool:
        """Whether an endpoint has answered for a cluster, or has not answered and is one of its members."""
        if address in self.statuses:
            return self.statuses[address].cluster_id == cluster.id
        return address in self._members(cluster)

    def _tie(self, one: Identity, other: Identity) -> Failure:
        message = (
            f"{self.witness(one)} belongs to cluster {one.id.hex()}, but {self.witness(other)} belongs to "
            f"cluster {other.id.hex()}; give only nodes of one cluster, or set `cluster`"
        )
        return Failure("INVALID", message, subject="endpoints")

    def _without_source(self, cluster: Identity, state: str, advice: str) -> Failure:
        message = (
            f"{self.witness(cluster)}: its cluster {state}, and no endpoint answers for the source; "
            f"nothing was changed; {advice}"
        )
        return Failure("UNAVAILABLE", message, RETRY_SOON)


def _outranks(cluster: Identity, other: Identity) -> bool:
    """Whether one answer of a cluster beats any number of answers of the other one."""
    if cluster.id == other.id or cluster.is_drill:
        return False
    if not other.is_standby:
        return cluster.succeeds(other)
    if not other.source:
        # The node has just started.
        return not cluster.is_standby
    return cluster.id == other.source or cluster.succeeds(Identity(other.source))


def _is_vague(failure: Failure) -> bool:
    return failure.is_silence or "refused" in failure.message


def _no_answer(address: str) -> Failure:
    return Failure("UNAVAILABLE", f"{address}: no answer in time", RETRY_SOON, is_from_node=False)


class Chooser:
    """Runs one poll at a time for all threads or tasks of a client. A client with one endpoint needs none.

    The first request that needs a poll performs it. If that request ends early, another one begins again.
    """

    def __init__(self, routes: Routes, environment: Environment) -> None:
        self._routes = routes
        self._now = environment.now
        self._silent_polls = 0
        self._last: Poll | None = None
        self.forget_poll()

    def forget_poll(self) -> None:
        """For a child process or a new event loop, which lacks the thread or task that asks."""
        self._turn = threading.Lock()

    def choose(
        self, address: str, needs_source: bool, wait_max: float, deadline: float
    ) -> Steps[Failure | None]:
        """Returns `None` if a request may be sent. A poll waits at most `wait_max` after its first answer."""
        before, turn = self._last, self._turn
        while self._last is before and not self._routes.serves(needs_source) and self._now() < deadline:
            if not turn.acquire(blocking=False):
                yield Sleep(LOOK_INTERVAL)
                continue
            try:
                if closed := (yield from self._poll(wait_max, deadline)):
                    return closed
                break
            finally:
                turn.release()

        if self._routes.serves(needs_source):
            return None
        if self._last is None:
            return _no_answer(address)

        refusal = self._last.choose().refusal or self._last.failure_at(address)
        may_try = self._last is not before and self._routes.certainty is Certainty.OPEN
        return refusal or (None if may_try else _no_answer(address))

    def maybe_look_for_source(self, deadline: float) -> Steps[None]:
        """Moves a client that has begun at a standby to its source, if that answers."""
        if self._routes.certainty is Certainty.PROVISIONAL:
            yield from self.choose(self._routes.current, True, (deadline - self._now()) / 2, deadline)

    def _poll(self, wait_max: float, deadline: float) -> Steps[Failure | None]:
        """Each call has a new connection, which can be closed while its node is silent."""
        poll = Poll(self._routes.given, self._routes.required_cluster)
        links: dict[str, Link] = {}
        try:
            for address in self._routes.given:
                link = yield Connect(address)
                if isinstance(link, Failure):
                    return link
                links[address] = link

            # An endpoint that had less time than usual may be the one that decides.
            if (yield from self._ask(poll, links, wait_max, deadline)):
                self._adopt(poll, links)
            return None
        finally:
            for link in links.values():
                link.close()

    def _ask(self, poll: Poll, links: dict[str, Link], wait_max: float, deadline: float) -> Steps[bool]:
        """Returns whether the poll has ended before the deadline."""
        limit = retries.attempt_time(0, min(self._silent_polls, DOUBLINGS_MAX))
        began, first_answer, is_silent = self._now(), math.inf, True
        jobs: dict[Job, str] = {}
        try:
            for address, link in links.items():
                try:
                    jobs[(yield Start(self._status(address, link, limit)))] = address
                except RuntimeError:
                    # The process can start no thread, as while it exits.
                    poll.record(address, (yield from self._status(address, link, min(WAIT, wait_max))))

            end = began + limit
            while jobs and self._now() < min(end, deadline):
                for job in (yield Join(list(jobs), min(end, deadline) - self._now())):
                    poll.record(jobs.pop(job), job.result())
                    is_silent &= retries.has_timed_out(self._now() - began, limit)
                if poll.statuses:
                    first_answer = min(first_answer, self._now())
                    end = first_answer + min(poll.patience(), wait_max)
        finally:
            for job in jobs:
                job.cancel()

        self._silent_polls = self._silent_polls + 1 if is_silent else 0
        return not jobs or end <= deadline

    def _adopt(self, poll: Poll, links: dict[str, Link]) -> None:
        routes, choice, now = self._routes, poll.choose(), self._now()
        entry, witness = poll.entry(choice.cluster), poll.witness(choice.cluster)
        if entry is not None and witness is not None:
            if not routes.is_connected(entry):
                links.pop(entry).keep()
            routes.enter(entry, witness, poll.statuses[witness], now)
            routes.note_answer(entry, now)

        routes.conclude(choice.certainty)
        self._last = poll

    def _status(self, address: str, link: Link, timeout: float) -> Steps[StatusResponse | Failure]:
        began = self._now()
        status: StatusResponse | Failure = yield Call(address, STATUS, StatusRequest(), timeout, link=link)
        return status.after(self._now() - began) if isinstance(status, Failure) else status
