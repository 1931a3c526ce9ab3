"""Sends the first attempt of a request to the leader of its shard, so that no node must forward them all.

This is only a shortcut. No request waits for a route or a connection, a node forwards a request with a wrong
route, and all retries go to the client's own node. A supervisor prepares the shortcuts in the background.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Any

from google.protobuf.empty_pb2 import Empty

from quorate._rules import retries
from quorate._rules.effects import GET, HEALTH, STATUS, Call, Method, Steps
from quorate._rules.failures import RETRY_SOON, Failure
from quorate._rules.routes import Routes
from quorate._rules.shard_map import Route, ShardMap
from quorate.types import Direct
from quorate.v1.cluster_pb2 import StatusRequest
from quorate.v1.kv_pb2 import READ_KIND_FOLLOWER, ROLE_LEADER, Answered, GetRequest

TICK = 0.1
# Half a second. Ticks are counted, so that a pause of the whole process is no silence of a node.
SILENT_TICKS_MAX = 5
# A leader with a long queue answers a health check. Repeating its requests would add to its load.
CHECK_AT_TICK = 3
# An attempt with less time would leave too little for the own node after such a silence.
TIMEOUT_MIN = 0.9
# Leaves time for a slow answer before the last confirmation is too old.
REFRESH_INTERVAL = 0.3
# The requests in a second from which a client locates shards, and from which it connects to one leader.
BUSY_REQUESTS_MIN = 20
PEER_REQUESTS_MIN = 10
# Full: the own node forwards the requests for further leaders.
PEERS_MAX = 16
PEER_IDLE_MAX = 10.0
# The time until an address is tried again. It doubles until a connection has worked for `STEADY_MIN`.
PAUSE_AFTER_LOSS = 2.0
PAUSE_AFTER_PROBE = 15.0
PAUSE_MAX = 300.0
STEADY_MIN = 10.0

# The node cannot serve this client.
_REFUSALS_OF_CLIENT = ("WRONG_CLUSTER", "UNAUTHENTICATED")
# The own node may know of a new right or keyspace earlier.
_REFUSALS_IN_DOUBT = (*_REFUSALS_OF_CLIENT, "PERMISSION_DENIED", "NO_KEYSPACE")


class PeerPhase(Enum):
    PROBING = auto()
    READY = auto()
    UNUSABLE = auto()
    """The probe has failed."""
    LOST = auto()


@dataclass(eq=False)
class Peer:
    """A connection to a node other than the client's own."""

    address: str
    node: int
    cluster: bytes
    opened_at: float
    used_at: float
    phase: PeerPhase = PeerPhase.PROBING
    waiting: set["Shortcut"] = field(default_factory=set)
    silent_ticks: int = 0
    """Since anything has arrived while requests wait."""
    unanswered_ticks: int = 0
    """The same without the answers to health checks."""

    def note_answer(self) -> None:
        self.silent_ticks = self.unanswered_ticks = 0

    def check(self) -> Steps[None]:
        outcome = yield Call(self.address, HEALTH, Empty(), retries.ATTEMPT_FIRST, is_direct=True)
        if not isinstance(outcome, Failure):
            self.silent_ticks = 0

    def probe(self) -> Steps[None]:
        """A reported address may lead anywhere from here."""
        request = StatusRequest(cluster_id=self.cluster)
        status = yield Call(self.address, STATUS, request, retries.ATTEMPT_FIRST, is_direct=True)
        found = None if isinstance(status, Failure) else (status.cluster_id, status.member.id, status.ready)
        if found != (self.cluster, self.node, True):
            self.phase = PeerPhase.UNUSABLE
            return

        # A node with too many connections still reports its status. Others refuse an empty key without work.
        get = GetRequest(read=READ_KIND_FOLLOWER, cluster_id=self.cluster)
        read = yield Call(self.address, GET, get, retries.ATTEMPT_FIRST, is_direct=True)
        is_refused = isinstance(read, Failure) and read.retry_after is not None
        self.phase = PeerPhase.UNUSABLE if is_refused else PeerPhase.READY


@dataclass
class Plan:
    """What the supervisor must do, in this order."""

    disconnect: list[str] = field(default_factory=list)
    connect: list[Peer] = field(default_factory=list)
    """Each needs its `probe`."""
    check: list[Peer] = field(default_factory=list)
    refresh: Steps[None] | None = None


class Leaders:
    """Shared by all threads or tasks of a client.

    Only the supervisor adds and removes peers. Requests take no lock, since a lost count does no harm.
    """

    def __init__(self, routes: Routes, now: Callable[[], float], direct: Direct) -> None:
        self.routes = routes
        self.now = now
        self.shards = ShardMap(b"", now)
        self.peers: dict[str, Peer] = {}
        self.demand: dict[str, int] = {}
        """The requests since `_counted_from` for each leader without a connection."""
        self._direct = direct
        self._requests = 0
        self._counted_from = now()
        self._is_busy = self._is_supervised = False
        self._next_refresh_at = -math.inf
        self._pauses: dict[str, float] = {}
        self._paused_until: dict[str, float] = {}

    def successor(self) -> "Leaders":
        """The same without any route or connection, for another process or event loop."""
        return Leaders(self.routes, self.now, self._direct)

    def shortcut(self, keyspace: str, key: bytes, is_write: bool) -> "Shortcut | None":
        """For a write with this first key, or a linearizable get."""
        if not self._is_permitted():
            return None
        self._requests += 1
        return Shortcut(self, keyspace, key, is_write) if self._is_supervised else None

    def waiting_for(self, address: str) -> int:
        peer = self.peers.get(address)
        return 0 if peer is None else len(peer.waiting)

    def take_turn(self) -> bool:
        """Whether the driver should start a supervisor, which calls `tick` and at its end `stop`."""
        if self._is_supervised:
            return False
        self._maybe_end_count(self.now())
        self._is_supervised = self._is_busy
        return self._is_supervised

    def tick(self) -> Plan | None:
        """`None`: the supervisor is no longer needed."""
        now = self.now()
        if self.shards.cluster != self.routes.learned_cluster:
            self.shards = ShardMap(self.routes.learned_cluster, self.now)
        if not self._is_busy and not self.peers:
            return None

        plan = Plan(self._remove_peers(now), self._add_peers(now))
        plan.check = [peer for peer in self.peers.values() if peer.silent_ticks == CHECK_AT_TICK]
        is_needed = self.shards.has_wanted or (self._is_busy and bool(self.peers))
        if is_needed and now >= self._next_refresh_at:
            self._next_refresh_at = math.inf
            plan.refresh = self._refresh(now)
        self._maybe_end_count(now)
        return plan

    def stop(self) -> Plan:
        """No request may use a connection that is not supervised."""
        peers, self.peers = self.peers, {}
        self._next_refresh_at, self._is_supervised = -math.inf, False
        return Plan(list(peers))

    def _is_permitted(self) -> bool:
        routes = self.routes
        if self._direct == "off" or len(routes.members) < 2:
            return False
        # Any other endpoint is a proxy or a Service, which may be there for a reason.
        own = routes.current
        return self._direct == "on" or routes.members.get(routes.node_ids.get(own, 0)) == own

    def _maybe_end_count(self, now: float) -> None:
        if (seconds := now - self._counted_from) >= 1:
            self._is_busy = self._requests >= BUSY_REQUESTS_MIN * seconds
            self._requests, self.demand, self._counted_from = 0, {}, now

    def _refresh(self, began: float) -> Steps[None]:
        try:
            yield from self.shards.refresh(self.routes.current)
        finally:
            self._next_refresh_at = began + REFRESH_INTERVAL

    def _remove_peers(self, now: float) -> list[str]:
        removed = []
        for peer in list(self.peers.values()):
            self._count_tick(peer)
            has_failed = peer.phase in (PeerPhase.UNUSABLE, PeerPhase.LOST)
            if has_failed:
                self._pause(peer, now)
            if has_failed or now - peer.used_at >= PEER_IDLE_MAX or peer.cluster != self.shards.cluster:
                removed.append(self.peers.pop(peer.address).address)
        return removed

    def _count_tick(self, peer: Peer) -> None:
        if not (waiting := peer.waiting.copy()):
            peer.note_answer()
            return
        peer.silent_ticks += 1
        peer.unanswered_ticks += 1
        # A leader that is cut off from its followers still answers checks. The own node knows its successor.
        is_stalled = peer.unanswered_ticks > SILENT_TICKS_MAX
        is_replaced = is_stalled and waiting.pop().locate_again() not in (0, peer.node)
        if is_replaced or peer.silent_ticks > SILENT_TICKS_MAX:
            peer.phase = PeerPhase.LOST

    def _pause(self, peer: Peer, now: float) -> None:
        earlier = 0 if now - peer.opened_at >= STEADY_MIN else self._pauses.get(peer.address, 0)
        least = PAUSE_AFTER_LOSS if peer.phase is PeerPhase.LOST else PAUSE_AFTER_PROBE
        pause = self._pauses[peer.address] = min(max(2 * earlier, least), PAUSE_MAX)
        self._paused_until[peer.address] = now + pause

    def _add_peers(self, now: float) -> list[Peer]:
        added = []
        for address, count in self.demand.copy().items():
            is_due = count >= PEER_REQUESTS_MIN and now >= self._paused_until.get(address, -math.inf)
            if is_due and address not in self.peers and len(self.peers) < PEERS_MAX:
                node = self.routes.node_ids.get(address, 0)
                self.peers[address] = Peer(address, node, self.shards.cluster, now, now)
                added.append(self.peers[address])
        return added


class Shortcut:
    """The way of one request to its leader."""

    __slots__ = ("_is_taken", "_is_write", "_key", "_keyspace", "_leaders", "_route", "_shards")

    def __init__(self, leaders: Leaders, keyspace: str, key: bytes, is_write: bool) -> None:
        self._leaders = leaders
        self._shards = leaders.shards
        self._keyspace = keyspace
        self._key = key
        self._is_write = is_write
        self._is_taken = False
        self._route: Route | None = None

    def take_peer(self, is_apart: bool, timeout: float) -> Peer | None:
        """The leader for the next attempt. `None`: the attempt goes to the own node."""
        if self._is_taken:
            return None
        self._is_taken = True
        self._route = route = self._shards.find(self._keyspace, self._key)
        # Large requests can keep a slow link silent for a long time.
        if route is None or is_apart or timeout < TIMEOUT_MIN:
            return None

        leaders, routes = self._leaders, self._leaders.routes
        own = routes.current
        address = routes.members.get(route.leader, own)
        if address == own or (not self._is_write and routes.node_ids.get(own) in route.replicas):
            return None
        if (peer := leaders.peers.get(address)) is None:
            leaders.demand[address] = leaders.demand.get(address, 0) + 1
            return None

        now = leaders.now()
        is_same_cluster = peer.cluster == self._shards.cluster == routes.learned_cluster
        if not (peer.phase is PeerPhase.READY and is_same_cluster and self._shards.is_confirmed(own, now)):
            return None
        peer.used_at = now
        return peer

    def attempt(self, peer: Peer, method: Method, request: Any, timeout: float) -> Steps[Any]:
        request.cluster_id = peer.cluster
        began = self._leaders.now()
        peer.waiting.add(self)
        try:
            outcome = yield Call(peer.address, method, request, timeout, is_direct=True)
        finally:
            peer.waiting.discard(self)

        if not isinstance(outcome, Failure):
            peer.note_answer()
            return outcome
        return self._note_failure(peer, outcome, retries.has_timed_out(self._leaders.now() - began, timeout))

    def observe(self, answered: Answered) -> None:
        """Compares the route with the replica that has answered any attempt."""
        self._shards.last_used = self._keyspace, self._key
        route, routes = self._route, self._leaders.routes
        if route is not None and route.shard == answered.shard:
            node = route.leader if answered.role == ROLE_LEADER else routes.node_ids.get(routes.current, 0)
            if route.replicas.get(node) == answered.replica:
                return

        # The own node can have the same outdated route. It corrects that when it forwards a request.
        self._doubt_route()
        self._shards.want(answered.shard, self._keyspace, self._key)

    def locate_again(self) -> int:
        """Asks for a newer route. Returns the leader that is known by now, or 0."""
        route = self._shards.find(self._keyspace, self._key)
        self._shards.want(0 if route is None else route.shard, self._keyspace, self._key)
        return 0 if route is None else route.leader

    def _note_failure(self, peer: Peer, failure: Failure, has_timed_out: bool) -> Failure:
        if failure.is_from_node:
            peer.note_answer()
        # One request can be slow at a node that answers others.
        if failure.reason in _REFUSALS_OF_CLIENT or not (failure.is_from_node or has_timed_out):
            peer.phase = PeerPhase.LOST

        if failure.reason in _REFUSALS_IN_DOUBT:
            message = f"{peer.address}: {failure.message}"
            failure = replace(failure, reason="UNAVAILABLE", message=message, retry_after=RETRY_SOON)
        elif failure.retry_after is not None and not failure.stays_at_node:
            self._doubt_route()
        return replace(failure, leader=peer.address)

    def _doubt_route(self) -> None:
        if self._route is not None:
            self._route.leader = 0
