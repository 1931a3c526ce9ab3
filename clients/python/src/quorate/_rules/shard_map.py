"""The shards of one cluster and their leaders, as far as the requests of a client have needed them."""

import math
from bisect import bisect_right
from collections.abc import Callable
from dataclasses import dataclass

from quorate._rules.effects import LIST_KEYSPACES, LOCATE, Call, Steps
from quorate._rules.failures import Failure
from quorate._rules.layouts import Layout, layout_of
from quorate.v1.admin_pb2 import ListKeyspacesRequest
from quorate.v1.placement_pb2 import LocateRequest, ShardRoute

# After a promotion or a restore, requests go to the former cluster for at most this time.
CONFIRMATION_AGE_MAX = 1.0
# Full: all routes are forgotten, and those in use are learned again.
ROUTES_MAX = 4_096
# The shards that one refresh locates. Full: a later answer asks again.
WANTED_MAX = 32
# The leader of placement lists the keyspaces, so clients ask rarely.
LISTING_PAUSE = 5.0
# A keyspace can be deleted, and its name used again.
LISTING_AGE_MAX = 60.0


@dataclass(eq=False)
class Route:
    start: bytes
    end: bytes
    """Empty: no upper bound."""
    shard: int
    replicas: dict[int, int]
    """Their ids, by node id."""
    leader: int
    """A node id. 0: not known, or in doubt."""


class ShardMap:
    """Requests read it without a lock, so a change replaces the lists."""

    def __init__(self, cluster: bytes, now: Callable[[], float]) -> None:
        self.cluster = cluster
        self._now = now
        self._routes: tuple[list[bytes], list[Route]] = [], []
        self._layouts = {"": Layout()}
        self._listed_at = -math.inf
        self._confirmation = "", -math.inf
        self._wanted: dict[int, tuple[str, bytes]] = {}
        self.last_used = "", b""
        """The keyspace and key of an answered request. The user has the right to locate it."""

    @property
    def has_wanted(self) -> bool:
        return bool(self._wanted)

    def find(self, keyspace: str, key: bytes) -> Route | None:
        if (layout := self._layouts.get(keyspace)) is None:
            return None
        stored = layout.stored(key)
        starts, routes = self._routes
        index = bisect_right(starts, stored) - 1
        if index < 0 or b"" < routes[index].end <= stored:
            return None
        return routes[index]

    def is_confirmed(self, own: str, now: float) -> bool:
        """Whether this address has just proved to be of the cluster."""
        address, asked_at = self._confirmation
        return address == own and now - asked_at < CONFIRMATION_AGE_MAX

    def want(self, shard: int, keyspace: str, key: bytes) -> None:
        if len(self._wanted) < WANTED_MAX:
            self._wanted[shard] = keyspace, key

    def refresh(self, own: str) -> Steps[None]:
        """Locates the wanted shards and one more. Each request names the cluster, so answers confirm it."""
        wanted, self._wanted = self._wanted, {}
        keys = list(wanted.copy().values())
        if any(self._needs_listing(keyspace) for keyspace, _ in keys):
            yield from self._list_keyspaces(own)

        for keyspace, key in [*keys, self.last_used]:
            if (layout := self._layouts.get(keyspace)) is None:
                continue
            asked_at, request = self._now(), LocateRequest(key=layout.stored(key), cluster_id=self.cluster)
            outcome = yield Call(own, LOCATE, request, CONFIRMATION_AGE_MAX)
            if not isinstance(outcome, Failure):
                self._confirmation = own, asked_at
                self._insert(_route_of(outcome.route))
            elif outcome.reason == "WRONG_CLUSTER":
                self._confirmation, self._routes = ("", -math.inf), ([], [])
                return
            elif not outcome.is_from_node:
                return

    def _needs_listing(self, keyspace: str) -> bool:
        pause = LISTING_AGE_MAX if keyspace in self._layouts else LISTING_PAUSE
        return keyspace != "" and self._now() - self._listed_at >= pause

    def _list_keyspaces(self, own: str) -> Steps[None]:
        self._listed_at, request = self._now(), ListKeyspacesRequest(cluster_id=self.cluster)
        outcome = yield Call(own, LIST_KEYSPACES, request, CONFIRMATION_AGE_MAX)
        if not isinstance(outcome, Failure):
            listed = {each.name: layout_of(each) for each in outcome.keyspaces if not each.retired}
            self._layouts = {"": Layout(), **listed}

    def _insert(self, route: Route) -> None:
        """Replaces the routes that overlap it."""
        known = self._routes[1] if len(self._routes[1]) < ROUTES_MAX else []
        before = [each for each in known if b"" < each.end <= route.start]
        after = [each for each in known if b"" < route.end <= each.start]
        routes = [*before, route, *after]
        self._routes = [each.start for each in routes], routes


def _route_of(located: ShardRoute) -> Route:
    shard = located.shard
    replicas = {replica.node: replica.id for replica in shard.replicas}
    return Route(shard.range.start, shard.range.end, shard.id, replicas, located.leader)
