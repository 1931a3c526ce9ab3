"""Finds a node that answers after one was silent. A power cut can silence a third of all nodes at once.

Probes change nothing, so they go to several nodes at once. Requests still go to one node at a time.
"""

import math
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass
from enum import IntEnum, auto
from itertools import zip_longest

from google.protobuf.empty_pb2 import Empty

from quorate._rules import retries
from quorate._rules.effects import (
    GET,
    HEALTH,
    STATUS,
    Call,
    Connect,
    Environment,
    Job,
    Join,
    Link,
    Sleep,
    Start,
    Steps,
)
from quorate._rules.failures import RETRY_SOON, Failure
from quorate._rules.routes import Routes
from quorate.v1.cluster_pb2 import StatusRequest, StatusResponse
from quorate.v1.kv_pb2 import READ_KIND_FOLLOWER, GetRequest

PROBES_AT_ONCE = 3
PROBE_INTERVAL = 0.25
# A standby may be closer than the nodes of its source, so they get more time than one interval.
OTHER_CLUSTER_DELAY = 1.0
# A ready node counts as usable if it needs longer for the read that reveals a full node.
READ_MAX = 0.5
# The time of a probe doubles after a search without any answer, for a slow link.
DOUBLINGS_MAX = 2
# How often a request looks at the search of another one. This causes no traffic.
SEARCH_POLL = 0.05
# A search that makes no progress for this long has lost its thread at a fork, or its event loop.
STALL_MAX = 2.0


class Rank(IntEnum):
    """What a probe has found, from the best to the worst."""

    READY = auto()
    ANSWERS = auto()
    """The node is not ready, is full, or does not report its status."""
    OTHER_CLUSTER = auto()
    UNUSABLE = auto()


@dataclass(frozen=True)
class Finding:
    address: str
    rank: Rank
    status: StatusResponse | None = None
    is_silent: bool = False
    refusal: str = ""


def probe_order(
    given: Sequence[str], learned: Sequence[str], silent: Collection[str], jitter: Callable[[], float]
) -> list[str]:
    """Given and learned addresses alternate, because a network may drop the packets to all learned ones."""
    order: list[str] = []
    for is_silent in (False, True):
        groups = [[each for each in group if (each in silent) == is_silent] for group in (given, learned)]
        order += _alternate([_spread(group, jitter) for group in groups])
    return order


def _spread(addresses: Sequence[str], jitter: Callable[[], float]) -> list[str]:
    """Takes from each third in turn, since lists are ordered by zone. At random, so that no order is slow."""
    size = max(math.ceil(len(addresses) / PROBES_AT_ONCE), 1)
    parts = [addresses[start : start + size] for start in range(0, len(addresses), size)]
    return list(_alternate([sorted(part, key=lambda _: jitter()) for part in parts]))


def _alternate(lists: list[list[str]]) -> Iterator[str]:
    return (address for row in zip_longest(*lists) for address in row if address is not None)


class Searcher:
    """Runs one search at a time for all threads or tasks of a client.

    The first request that needs a search performs it. If that request ends early, another one begins again.
    """

    def __init__(self, routes: Routes, environment: Environment) -> None:
        self._routes = routes
        self._environment = environment
        self._failed_searches = 0

    def leave_silent_node(self, deadline: float) -> Steps[Failure | None]:
        """Returns when the current address is not silent, or with a failure if no node was found."""
        routes, now = self._routes, self._environment.now
        while routes.needs_search(origin := routes.current):
            if now() >= deadline:
                return _nothing_found(origin, routes.refusal)
            if routes.take_turn_to_search(now(), now() + STALL_MAX):
                return (yield from self._search(origin, deadline, Rank.OTHER_CLUSTER))
            yield Sleep(max(min(SEARCH_POLL, deadline - now()), 0))
        return None

    def maybe_find_ready_node(self, deadline: float) -> Steps[None]:
        """For an idle client."""
        now = self._environment.now()
        if len(self._routes.addresses) > 1 and self._routes.take_turn_to_search(now, now + STALL_MAX):
            yield from self._search(self._routes.current, deadline, Rank.READY)

    def _search(self, origin: str, deadline: float, worst: Rank) -> Steps[Failure | None]:
        timeout = retries.attempt_time(0, min(self._failed_searches, DOUBLINGS_MAX))
        search = _Search(self._routes, self._environment, timeout)
        try:
            found = yield from search.run(origin, deadline, worst)
            if isinstance(found, Failure):
                self._failed_searches += self._environment.now() < deadline
                return found
            self._failed_searches = 0
            self._routes.move_to(found.address, found.status, self._environment.now())
            return None
        finally:
            # Not earlier: the other requests wait only while the current address counts as silent.
            for finding in search.findings:
                self._routes.note_probe(finding.address, finding.is_silent)
            self._routes.end_search()
            search.close()


class _Search:
    """The probes of one search. Each has a new connection, since an old one may be dead or in a pause."""

    def __init__(self, routes: Routes, environment: Environment, probe_timeout: float) -> None:
        self._routes = routes
        self._now = environment.now
        self._jitter = environment.jitter
        self._probe_timeout = probe_timeout
        self._unprobed: deque[str] = deque()
        self._links: dict[str, Link] = {}
        self._jobs: list[Job] = []
        self.findings: list[Finding] = []
        self._best = Finding("", Rank.UNUSABLE)
        self._last_probe_at = self._now()

    def run(self, origin: str, deadline: float, worst: Rank) -> Steps[Finding | Failure]:
        """The best node, if it has the rank `worst` or a better one."""
        self._unprobed = self._order(origin)
        next_round_at, due = self._now(), 0
        while (now := self._now()) < (end := min(deadline, self._end(worst))):
            self._routes.continue_search(now + STALL_MAX)
            if now >= next_round_at:
                next_round_at, due = now + PROBE_INTERVAL, due + PROBES_AT_ONCE
            if closed := (yield from self._start_probes(due)):
                return closed
            ended = (yield Join(list(self._jobs), min(next_round_at, end) - now)) if self._jobs else []
            due = len(ended)
            for job in [job for job in self._jobs if job in ended]:
                self._jobs.remove(job)
                self._note(job.result())

        if self._best.rank > worst:
            return _nothing_found(origin, self._routes.refusal)
        if self._best.rank is Rank.READY:
            self._links.pop(self._best.address).keep()
        return self._best

    def close(self) -> None:
        for job in self._jobs:
            job.cancel()
        for link in self._links.values():
            link.close()

    def _order(self, origin: str) -> deque[str]:
        routes = self._routes
        others = [address for address in routes.addresses if address != origin]
        given = [address for address in others if routes.is_given(address)]
        learned = [address for address in others if not routes.is_given(address)]
        order = deque(probe_order(given, learned, routes.silent, self._jitter))
        # The node may only have been slow, and may be the only one that this client can reach.
        order.insert(PROBES_AT_ONCE, origin)
        return order

    def _end(self, worst: Rank) -> float:
        """When the search ends unless a better node answers."""
        rank = self._best.rank
        if rank is Rank.READY or not (self._unprobed or self._jobs):
            return -math.inf
        if self._unprobed or rank > worst:
            return math.inf
        if rank is Rank.ANSWERS:
            return self._last_probe_at + PROBE_INTERVAL
        return self._last_probe_at + OTHER_CLUSTER_DELAY

    def _start_probes(self, count: int) -> Steps[Failure | None]:
        for _ in range(min(count, len(self._unprobed))):
            address = self._unprobed.popleft()
            link = yield Connect(address)
            if isinstance(link, Failure):
                return link
            self._links[address], self._last_probe_at = link, self._now()
            try:
                self._jobs.append((yield Start(self._probe(address, link))))
            except RuntimeError:
                # The process can start no thread, as while it exits.
                self._note((yield from self._probe(address, link)))
                break
        return None

    def _note(self, finding: Finding) -> None:
        self.findings.append(finding)
        if finding.rank <= Rank.ANSWERS:
            self._routes.refusal = ""
        self._routes.refusal = _more_useful_refusal(self._routes.refusal, finding.refusal)
        if finding.rank < self._best.rank:
            self._best = finding
        if finding is not self._best or finding.rank is not Rank.READY:
            self._links.pop(finding.address).close()

    def _probe(self, address: str, link: Link) -> Steps[Finding]:
        # A status can be large. The health check tells a slow link from a silent node.
        began = self._now()
        health = yield Call(address, HEALTH, Empty(), self._probe_timeout, link=link)
        if isinstance(health, Failure) and not health.is_from_node and not health.is_unimplemented:
            elapsed = self._now() - began
            is_vague = health.is_silence or retries.has_timed_out(elapsed, self._probe_timeout)
            refusal = "" if is_vague else health.message
            return Finding(address, Rank.UNUSABLE, None, health.after(elapsed).is_silence, refusal)

        status = yield Call(address, STATUS, StatusRequest(), self._probe_timeout, link=link)
        if isinstance(status, Failure):
            rank = Rank.UNUSABLE if status.is_unimplemented else Rank.ANSWERS
            return Finding(address, rank, refusal=status.message if status.is_unimplemented else "")
        if self._routes.has_left(status.cluster_id):
            return Finding(address, Rank.OTHER_CLUSTER if self._routes.is_given(address) else Rank.UNUSABLE)
        if not status.ready:
            return Finding(address, Rank.ANSWERS)

        # A full node answers only the two calls above. Other nodes refuse an empty key without any work.
        read = yield Call(address, GET, GetRequest(read=READ_KIND_FOLLOWER), READ_MAX, link=link)
        is_full = isinstance(read, Failure) and read.reason == "OVERLOADED"
        return Finding(address, Rank.ANSWERS if is_full else Rank.READY, status)


def _more_useful_refusal(earlier: str, later: str) -> str:
    """A stopped node says less than a failed handshake."""
    return earlier if earlier and (not later or "refused" in later) else later


def _nothing_found(origin: str, refusal: str) -> Failure:
    message = f"{origin}: no answer, and the search has found no other node"
    if refusal:
        message += f"; {refusal}"
    return Failure("UNAVAILABLE", message, RETRY_SOON, is_from_node=False)
