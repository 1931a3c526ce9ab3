"""When a request goes to the leader of its shard, and what happens when that fails."""

from bisect import bisect_right
from dataclasses import replace

import pytest

import quorate
from quorate import ops
from quorate._rules import failures, leaders, shard_map
from quorate._rules.effects import BATCH_GET, GET, LIST_KEYSPACES, LOCATE, STATUS, Call
from quorate._rules.keys import read_mode
from quorate._rules.layouts import siphash
from quorate._rules.routes import Identity
from quorate._rules.sender import Lane
from quorate._rules.settings import settings_of
from quorate.v1 import admin_pb2, kv_pb2, placement_pb2
from quorate.v1.cluster_pb2 import Member, StatusResponse

from .script import BROKEN, CLUSTER, NO_LEADER, OTHER_CLUSTER, RESTORED, Script, done, found, refusal


class Cluster(Script):
    """Nodes with shards, and a supervisor that ticks as time passes. The address "v" is a proxy for "a"."""

    def __init__(self, endpoints="a", direct="auto", members="abcd"):
        self.direct = direct
        super().__init__(nodes=endpoints, members=members)
        self.shards = {b"": "abc", b"h": "bac", b"p": "cbd"}
        """The nodes with replicas, the leader first, by the first key."""
        self.keyspaces = [{"name": "hashed", "prefix": b"z", "hash": {"buckets": 2}}]
        self.connected, self.connects, self.background = set(), [], []
        self.is_supervised = False
        self.leaders = self.keys.sender.leaders

    def put(self, key, keys=None):
        """Returns the addresses of all attempts."""
        return self.route_of((keys or self.keys).write([ops.put(key, "v")]))

    def route_of(self, steps):
        self.calls.clear()
        self.run(steps)
        return self.addresses

    def load(self, *keys, seconds=3, per_tick=4, client=None):
        for _ in range(round(seconds / leaders.TICK)):
            for key in keys * per_tick:
                self.put(key, client)
            self.tick()
        return self

    def tick(self):
        self.time += leaders.TICK
        self.is_supervised = self.is_supervised or self.leaders.take_turn()
        if not self.is_supervised:
            return
        if (plan := self.leaders.tick()) is None:
            plan, self.is_supervised = self.leaders.stop(), False
        self.connected -= set(plan.disconnect)
        self.connected |= {peer.address for peer in plan.connect}
        self.connects += [peer.address for peer in plan.connect]

        now = self.time
        work = [peer.probe() for peer in plan.connect] + [peer.check() for peer in plan.check]
        for steps in filter(None, [*work, plan.refresh]):
            self.run(steps)
            self.time = now

    def perform(self, effect):
        if not isinstance(effect, Call):
            return super().perform(effect)
        address, request = effect.address, effect.request
        is_probe = effect.method is GET and not request.key
        is_request = bool(effect.method.field) and not is_probe
        (self.calls if is_request else self.background).append(effect)

        if is_request and effect.is_direct and address in self.paused:
            until = self.time + effect.timeout
            while address in self.connected and self.time < until:
                self.tick()
            return BROKEN
        if address in self.down + self.paused:
            return super().perform(effect)
        if getattr(request, "cluster_id", b"") not in (b"", self.clusters.get(address, CLUSTER)):
            return RESTORED
        if is_request:
            return self.answer(effect.timeout) if self.answers else self.serve(effect)
        return self.describe(effect)

    def describe(self, call):
        if call.method is LIST_KEYSPACES:
            return admin_pb2.ListKeyspacesResponse(keyspaces=self.keyspaces)
        if call.method is LOCATE:
            shard, start, end, nodes = self.shard_of(call.request.key)
            replicas = [{"id": 1000 * shard + ord(node), "node": ord(node)} for node in nodes]
            described = {"id": shard, "range": {"start": start, "end": end}, "replicas": replicas}
            return placement_pb2.LocateResponse(route={"shard": described, "leader": ord(nodes[0])})
        if call.method is not STATUS:
            return super().describe(call)
        return StatusResponse(
            cluster_id=self.clusters.get(call.address, CLUSTER),
            member=Member(id=ord(call.address.replace("v", "a"))),
            members=[Member(id=ord(each), client_address=each) for each in self.members],
            ready=call.address not in self.not_ready,
        )

    def serve(self, call):
        request, is_read = call.request, call.method in (GET, BATCH_GET)
        if is_read:
            key = request.key if call.method is GET else request.keys[0]
        else:
            key = request.operations[0].put.key
        if request.keyspace:
            key = b"z" + bytes([0, siphash(key) >> 63]) + key
        shard, _, _, nodes = self.shard_of(key)
        node = call.address if is_read and call.address in nodes else nodes[0]
        role = kv_pb2.ROLE_LEADER if node == nodes[0] else kv_pb2.ROLE_FOLLOWER
        answered = {"shard": shard, "replica": 1000 * shard + ord(node), "role": role}
        if call.method is BATCH_GET:
            return kv_pb2.BatchGetResponse(items=[{}] * len(request.keys), answered=[answered])
        return found(**answered) if is_read else done(**answered)

    def shard_of(self, key):
        starts = sorted(self.shards)
        index = bisect_right(starts, key) - 1
        start = starts[index]
        return list(self.shards).index(start) + 1, start, [*starts, b""][index + 1], self.shards[start]

    def count(self, method):
        return sum(call.method is method for call in self.background)


@pytest.fixture
def busy():
    return Cluster().load("a", "h", "p")


def test_write_goes_to_the_leader_of_its_first_operation_and_names_the_cluster(busy):
    assert [busy.put(key) for key in ("a", "h", "o", "p", "z")] == ["a", "b", "b", "c", "c"]
    write = busy.keys.write([ops.put("p", "v"), ops.put("a", "v")], [ops.absent("h")])
    assert busy.route_of(write) == "c"
    assert (busy.requests[0].cluster_id, busy.calls[0].timeout) == (CLUSTER, 2)


def test_only_gets_that_the_own_node_would_forward_go_to_the_leader(busy):
    keys = busy.keys
    assert [busy.route_of(keys.get(key)) for key in "hp"] == ["a", "c"]
    assert [busy.route_of(keys.get_many(many)) for many in (["h"], ["p"], ["p", "q"])] == ["a", "c", "a"]
    weak = [read_mode(follower=True), read_mode(max_staleness=1), read_mode(after=1)]
    assert [busy.route_of(keys.get("p", mode)) for mode in weak] == ["a"] * 3
    # The answer of the own follower is no news.
    assert busy.put("h") == "b"


def test_locks_large_writes_and_hurried_writes_stay_with_the_own_node(busy):
    assert busy.put("h", replace(busy.keys, lane=Lane.LOCKS)) == "a"
    assert busy.route_of(busy.keys.write([ops.put("h", bytes(70_000))])) == "a"
    assert busy.put("h", busy.keys.with_timeout(0.6)) == "a"


def test_keys_of_a_hash_keyspace_go_to_the_leader_of_their_bucket():
    cluster, keys = Cluster(), [b"1", b"2", b"3", b"4", b"5", b"6"]
    cluster.shards |= {b"z": "bcd", b"z\0\1": "dbc"}
    hashed = cluster.keys.within("hashed")
    cluster.load(*keys, client=hashed)
    assert [cluster.put(key, hashed) for key in keys] == ["bd"[siphash(key) >> 63] for key in keys]
    assert (cluster.connected, cluster.count(LIST_KEYSPACES)) == ({"b", "d"}, 1)


@pytest.mark.parametrize(
    ("endpoint", "direct", "expected"),
    [("a", "auto", "b"), ("v", "auto", "v"), ("v", "on", "b"), ("a", "off", "a")],
)
def test_default_goes_direct_only_from_an_advertised_address(endpoint, direct, expected):
    cluster = Cluster(endpoint, direct).load("h")
    assert cluster.put("h") == expected
    assert bool(cluster.count(LOCATE)) == (expected == "b")


def test_setting_comes_from_the_argument_then_from_the_variable():
    def direct(variable, given=None):
        return settings_of({"QUORATE_DIRECT": variable}, None, 1, None, None, None, direct=given).direct

    assert [direct(""), direct("off"), direct("off", "on")] == ["auto", "off", "on"]
    for wrong in [("yes", None), ("", True)]:
        with pytest.raises(quorate.Invalid, match="is not auto, on or off"):
            direct(*wrong)


def test_few_requests_locate_nothing_and_open_no_connection():
    cluster = Cluster().load("h", seconds=30, per_tick=1)
    assert (cluster.count(LOCATE), cluster.connects) == (0, [])


def test_few_requests_for_one_leader_open_no_connection_to_it():
    cluster = Cluster()
    for _ in range(30):
        cluster.load("h", seconds=0.2).put("p")
    assert cluster.connects == ["b"]


def test_idle_connections_are_closed_and_the_supervisor_ends(busy):
    busy.load("h", seconds=11)
    assert busy.connected == {"b"}
    busy.load(seconds=3).background.clear()
    busy.load(seconds=8)
    assert (busy.connected, busy.is_supervised, busy.background) == (set(), False, [])


def test_connections_and_routes_have_limits(monkeypatch):
    nodes = "bcdefghijklmnopqrstu"
    cluster = Cluster(members="a" + nodes)
    cluster.shards |= {node.encode(): node for node in nodes}
    cluster.load(*nodes)
    assert len(cluster.connected) == leaders.PEERS_MAX
    assert [cluster.put(key) for key in nodes].count("a") == len(nodes) - leaders.PEERS_MAX

    monkeypatch.setattr(shard_map, "ROUTES_MAX", 5)
    cluster.load(*nodes, seconds=1)
    assert sum(cluster.leaders.shards.find("", key.encode()) is not None for key in nodes) <= 5


def test_routes_follow_a_new_leader_a_split_and_a_merge(busy):
    busy.shards |= {b"h": "dbc", b"t": "bcd"}
    assert [busy.put(key) for key in "hhtt"] == ["b", "a", "c", "a"]
    busy.load("h", "p", "t", seconds=2)
    assert [busy.put(key) for key in "hpt"] == ["d", "c", "b"]
    del busy.shards[b"t"]
    busy.load("t", seconds=1)
    assert [busy.put(key) for key in "hpt"] == ["d", "c", "c"]


def test_silent_leader_costs_half_a_second_and_the_write_keeps_its_id(busy):
    busy.paused, began = "b", busy.time
    assert busy.put("h") == "ba"
    assert 0.5 <= busy.time - began < 0.65
    assert len({request.request_id for request in busy.requests}) == 1
    assert [busy.put(key) for key in "hap"] == ["a", "a", "c"]

    busy.paused = ""
    assert busy.load("h", seconds=1).put("h") == "a"
    assert busy.load("h", seconds=2).put("h") == "b"


@pytest.mark.parametrize("others", [["h"], []], ids=["requests", "checks"])
def test_slow_request_waits_while_its_leader_answers_others(busy, others):
    slow = busy.keys.write([ops.put("h", "v")])
    assert next(slow).address == "b"
    assert busy.load(*others, seconds=1.5).connected == {"b", "c"}
    slow.close()


def test_wait_for_a_leader_that_answers_only_checks_ends_when_it_is_replaced(busy):
    stalled = busy.keys.write([ops.put("h", "v")])
    assert next(stalled).address == "b"
    busy.load(seconds=1.2).shards[b"h"] = "cab"
    assert busy.load(seconds=0.5).connected == {"c"}
    stalled.close()


@pytest.mark.parametrize("fault", ["down", "paused", "not_ready", "full", "clusters"])
def test_unusable_address_gets_no_request_and_is_tried_rarely(fault):
    cluster = Cluster()
    setattr(cluster, fault, {"b": OTHER_CLUSTER} if fault == "clusters" else "b")
    for _ in range(1_200):
        assert cluster.load("h", seconds=0.1, per_tick=2).put("h") == "a"
    assert cluster.connects == ["b"] * 4


@pytest.mark.parametrize(
    "failure",
    [BROKEN, NO_LEADER, RESTORED, failures.NOT_CONNECTED]
    + [refusal(kind) for kind in ("unauthenticated", "permission_denied", "no_keyspace")],
)
def test_direct_failure_is_repeated_at_the_own_node_at_once(busy, failure):
    busy.answers.append(failure)
    assert (busy.put("h"), busy.sleeps, busy.put("a")) == ("ba", [], "a")


def test_leader_of_another_cluster_gets_no_further_request(busy):
    busy.clusters = {"b": OTHER_CLUSTER}
    assert [busy.put("h"), busy.load("h", seconds=1).put("h")] == ["ba", "a"]
    assert busy.connected == {"c"}


def test_overloaded_leader_gets_its_pause(busy):
    busy.answers.append(refusal("overloaded", 300))
    assert (busy.put("h"), busy.put("h")) == ("ba", "b")
    assert busy.sleeps[0] >= 0.3


def test_refusal_is_final_and_says_nothing_about_an_unanswered_direct_attempt(busy):
    busy.answers.extend([refusal("keyspace_full"), BROKEN, refusal("keyspace_full")])
    with pytest.raises(quorate.Full):
        busy.put("h")
    with pytest.raises(quorate.UnknownOutcome):
        busy.put("h")


def test_routes_end_when_the_own_address_leads_to_another_cluster():
    cluster = Cluster("v", "on").load("h")
    cluster.clusters = {"v": OTHER_CLUSTER}
    cluster.load("h", seconds=0.4)
    for _ in range(50):
        assert cluster.load("h", seconds=0.1).put("h") == "v"


def test_routes_end_when_the_client_has_learned_of_another_cluster(busy):
    busy.clusters = dict.fromkeys("abcd", OTHER_CLUSTER)
    busy.keys.sender.routes.own = Identity(OTHER_CLUSTER)
    assert busy.put("h") == "a"
    busy.tick()
    assert busy.connected == set()


def test_routes_need_a_confirmation_of_the_current_node_from_the_last_second(busy):
    busy.time += 1
    assert busy.put("h") == "a"
    assert busy.load("h", seconds=0.1).put("h") == "b"
    assert not busy.leaders.shards.is_confirmed("d", busy.time)
