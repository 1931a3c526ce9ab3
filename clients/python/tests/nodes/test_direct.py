"""Requests that go to the leaders, also when the reported addresses are silent or lead elsewhere."""

import socket
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

import pytest

from quorate import _streams
from quorate._rules import leaders, retries, sender
from quorate._rules.failures import Failure
from quorate._rules.routes import Routes
from quorate._transport import Use

from .cluster import PATIENCE, Cluster, wait_until
from .relay import Relay
from .test_environments import output_after_bursts


class Valve(Relay):
    """Passes requests on, and drops the responses while `is_silent`."""

    is_silent = False

    def __init__(self, target):
        super().__init__(target, marker=b"no request has this text")

    def _copy_responses(self, client, node):
        with suppress(OSError), client, node:
            while data := node.recv(65_536):
                if not self.is_silent:
                    client.sendall(data)


@pytest.fixture
def eager(monkeypatch):
    """A client on a slow machine counts as busy too."""
    monkeypatch.setattr(leaders, "BUSY_REQUESTS_MIN", 1)
    monkeypatch.setattr(leaders, "PEER_REQUESTS_MIN", 1)
    monkeypatch.setattr(leaders, "PAUSE_MAX", 1)


@pytest.fixture
def direct(eager, monkeypatch):
    """Counts the direct attempts: "done", "failed"."""

    def count(*arguments):
        outcome = yield from attempt(*arguments)
        outcomes["failed" if isinstance(outcome, Failure) else "done"] += 1
        return outcome

    outcomes, attempt = Counter(), leaders.Shortcut.attempt
    monkeypatch.setattr(leaders.Shortcut, "attempt", count)
    return outcomes


@pytest.fixture
def advertise(monkeypatch):
    """Makes the nodes seem to report other addresses."""

    def learn_others(routes, address, status, now):
        for member in status.members:
            member.client_address = replaced.get(member.client_address, member.client_address)
        learn(routes, address, status, now)

    replaced, learn = {}, Routes.learn
    monkeypatch.setattr(Routes, "learn", learn_others)
    return replaced.update


@pytest.fixture
def nodes(cluster):
    """The leader of all shards, and a follower."""
    cluster.run("placement", "pause")
    rows = [line.split() for line in cluster.run("shard", "list").splitlines()[1:]]
    for shard, *_ in rows:
        cluster.run("shard", "transfer-leader", shard, "--to", cluster.nodes[0].name)
    yield cluster.nodes[:2]
    cluster.run("placement", "resume")


def count_until(db, key, condition, what, threads=1):
    """Adds to a counter until the condition holds, and checks that each addition was applied once."""

    def add(_):
        numbers, until = [db.add(key, 1)], time.monotonic() + PATIENCE
        while not condition():
            assert time.monotonic() < until, f"waited {PATIENCE} s until {what}"
            numbers.append(db.add(key, 1))
        return numbers

    first = db.add(key, 1)
    with ThreadPoolExecutor(threads) as pool:
        numbers = sorted(number for part in pool.map(add, range(threads)) for number in part)
    assert numbers == list(range(first + 1, first + 1 + len(numbers)))


def has_direct_stream():
    return any(each._use is Use.DIRECT and each._state._waiting for each in list(_streams._RUNNING))


def test_busy_client_writes_to_the_leader_and_leaves_nothing_when_idle(
    nodes, connect, kind, name, direct, monkeypatch
):
    leader, follower = nodes
    db = connect(kind, follower.address)
    count_until(db, name, lambda: direct["done"] > 20, "calls go to the leader")
    assert not has_direct_stream()
    before = leader.metric("quorate_stream_requests_total")
    count_until(
        db, name, lambda: leader.metric("quorate_stream_requests_total") > before, "a stream", threads=8
    )

    monkeypatch.setattr(leaders, "PEER_IDLE_MAX", 0.2)
    wait_until(lambda: not db._keys.sender.leaders._is_supervised, "the supervisor has ended")
    pools = [db._driver._connections._open, db._driver._requests.connections._open]
    wait_until(lambda: all((leader.address, Use.DIRECT) not in pool for pool in pools), "all are closed")
    wait_until(lambda: "quorate-answers" not in [each.name for each in threading.enumerate()], "no stream")


@pytest.mark.parametrize("threads", [1, 8], ids=["calls", "stream"])
def test_silent_leader_is_left_before_the_deadline_and_no_write_is_doubled(
    nodes, connect, kind, name, direct, advertise, threads, monkeypatch
):
    def silence_once_direct():
        valve.is_silent |= direct["done"] > 20 and (threads == 1 or has_direct_stream())
        return valve.is_silent and direct["failed"]

    # Only the silence may end the wait.
    monkeypatch.setattr(leaders, "PEER_IDLE_MAX", 2 * PATIENCE)
    monkeypatch.setattr(retries, "attempt_time", lambda *_: PATIENCE)
    monkeypatch.setattr(sender, "ATTEMPT_FIRST", PATIENCE)
    monkeypatch.setattr("quorate._transport._PING_TIMEOUT_MS", PATIENCE * 1000)
    leader, follower = nodes
    with closing(Valve(leader.address)) as valve:
        advertise({leader.address: valve.address})
        db = connect(kind, follower.address)
        count_until(db, name, silence_once_direct, "an attempt has met the silence", threads)
        assert db._keys.sender.routes.current == follower.address

        valve.is_silent, before = False, direct["done"]
        count_until(db, name, lambda: direct["done"] > before, "the leader is used again")


def test_reported_address_that_is_silent_gets_no_request(nodes, connect, kind, name, direct, advertise):
    leader, follower = nodes
    with socket.create_server(("127.0.0.1", 0)) as silent:
        advertise({leader.address: f"127.0.0.1:{silent.getsockname()[1]}"})
        db = connect(kind, follower.address)
        count_until(db, name, lambda: db._keys.sender.leaders._pauses, "the probe has failed")
    assert not direct


def test_reported_address_of_another_cluster_gets_no_request(
    nodes, connect, name, direct, advertise, program, tmp_path
):
    leader, follower = nodes
    with Cluster(program, tmp_path, size=1) as other:
        advertise({leader.address: other.endpoints})
        db = connect("blocking", follower.address)
        count_until(db, name, lambda: db._keys.sender.leaders._pauses, "the probe has failed")
    assert not direct


def test_user_with_rights_for_one_hash_keyspace_finds_its_leaders(program, tmp_path, connect, direct):
    with Cluster(program, tmp_path, size=3, has_tls=True) as cluster:
        cluster.run("keyspace", "create", "orders", "--hash", "--buckets", "16", "--parts", "4")
        cluster.run("role", "set", "app", "--keyspace", "orders", "--read", "--write")
        token = cluster.run("user", "create", "app", "--role", "app", "--token").strip()
        nodes = cluster.nodes
        clients = [connect("blocking", n.address, tls_dir=cluster.certificates, token=token) for n in nodes]

        def is_each_write_direct():
            """Each key has its leader at the node of one client."""
            before = direct["done"]
            for db in clients:
                for number in range(20):
                    db.keyspace("orders").put(str(number), "v")
            return direct["done"] - before == 40

        wait_until(is_each_write_direct, "all routes are right")


# Writes until requests go to the leader.
DIRECT = """
    from quorate._rules import leaders

    leaders.BUSY_REQUESTS_MIN = leaders.PEER_REQUESTS_MIN = leaders.PAUSE_MAX = 1

    def is_direct(db):
        return any(peer.used_at > peer.opened_at for peer in list(db._keys.sender.leaders.peers.values()))

    def write_with_threads(db):
        with ThreadPoolExecutor(8) as pool:
            while not is_direct(db):
                list(pool.map(lambda _: db.put(key + "/burst", "v"), range(64)))

    async def write_with_tasks(db):
        while not is_direct(db):
            await asyncio.gather(*(db.put(key + "/burst", "v") for _ in range(32)))
        await db.put(key + "/burst", "v")
"""


@pytest.mark.parametrize("before", ["", "from gevent import monkey; monkey.patch_all()"], ids=["", "gevent"])
def test_program_with_connections_to_leaders_ends_silently(cluster, nodes, name, before):
    program = f"""
    write_with_threads(quorate.connect("{nodes[1].address}", timeout=None))
    if {not before}:
        db = quorate.aio.connect("{nodes[1].address}", timeout=None)
        asyncio.run(write_with_tasks(db))
        asyncio.run(db.get(key))
        loop = asyncio.new_event_loop()
        loop.run_until_complete(write_with_tasks(db))
        loop.close()
    print("done")
    """
    assert output_after_bursts(cluster, DIRECT + program, name, before=before) == ["done"]


def test_children_and_their_parent_find_the_leaders_again(cluster, nodes, name):
    program = f"""
    db = quorate.connect("{nodes[1].address}", timeout=None)
    for _ in range(3):
        write_with_threads(db)
        if not (child := os.fork()):
            assert not db._keys.sender.leaders.peers
            write_with_threads(db)
            db.add(key, 1)
            os._exit(0)
        assert not db._keys.sender.leaders.peers
        assert os.waitpid(child, 0)[1] == 0
    print(db.get(key).text)
    """
    assert output_after_bursts(cluster, DIRECT + program, name) == ["3"]


def test_greenlet_leaves_a_silent_leader(cluster, nodes, name):
    leader, follower = nodes
    program = f"""
    import signal
    from quorate._rules import retries

    leaders.PEER_IDLE_MAX, retries.attempt_time = 3600, lambda *_: 3600
    quorate._transport._PING_TIMEOUT_MS = 3_600_000
    db = quorate.connect("{follower.address}", timeout=None)
    write_with_threads(db)
    os.kill({leader.process.pid}, signal.SIGSTOP)
    print(db.add(key, 1))
    """
    leader.is_disturbed = True
    patch = "from gevent import monkey; monkey.patch_all()"
    try:
        assert output_after_bursts(cluster, DIRECT + program, name, before=patch) == ["1"]
    finally:
        cluster.recover()
