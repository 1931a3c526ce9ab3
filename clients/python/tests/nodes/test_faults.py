"""The guarantees of both clients while nodes, connections and clocks fail. Requests go through streams."""

import os
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import islice, pairwise
from types import SimpleNamespace

import pytest

import quorate
from quorate import _transport, ops

from .clients import KINDS, open_stream, resolve_patiently
from .cluster import PATIENCE, Node, wait_until
from .relay import Relay
from .workload import BALANCE, GoWorkload, Workload

pytestmark = pytest.mark.usefixtures("streaming")


@pytest.mark.parametrize("error_s", [3600, -3600])
def test_writes_succeed_with_a_wrong_clock(cluster, db, name, monkeypatch, error_s):
    open_stream(cluster, db)
    wrong = SimpleNamespace(**{**vars(time), "time_ns": lambda: time.time_ns() + error_s * 10**9})
    # The reads have taught the client the time of the cluster.
    db._keys.sender.ids.observe_wall(time.time_ns() // 10**6)
    monkeypatch.setattr(_transport, "time", wrong)
    assert abs((db.new_request_id().int >> 80) / 1000 - time.time() - error_s) < 600
    assert [db.add(name, 1), db.add(name, 1), db.add(name, 1, request_id=db.new_request_id())] == [1, 2, 3]


def test_transfers_watches_and_locks_outlast_each_fault_of_each_node(cluster, connect, name):
    # With one address, the clients must learn the others.
    clients = [open_stream(cluster, connect(kind, cluster.nodes[0].address)) for kind in KINDS]
    workloads = [Workload(db, f"{name}/{index}", f"lock/{name}") for index, db in enumerate(clients)]
    if go := os.environ.get("QUORATE_GO_WORKLOAD"):
        workloads.append(GoWorkload(clients[0], f"{name}/go", f"lock/{name}", go, cluster.nodes[0].address))
    with ThreadPoolExecutor(4 * len(workloads)) as pool, ExitStack() as stack:
        writers, watchers = [], []
        for workload in workloads:
            watcher, *own_writers = workload.start(pool, stack)
            watchers.append(watcher)
            writers += own_writers
        for fault in faults(cluster):
            wait_for_progress(cluster, workloads, writers + watchers, fault)
        finish(workloads, writers)
    assert [watcher.result() for watcher in watchers] == [None] * len(workloads)
    for workload in workloads:
        check_transfers_and_watch(workload)
    holdings = sorted((each for load in workloads for each in load.holdings), key=lambda each: each.fence)
    for earlier, later in pairwise(holdings):
        assert earlier.fence < later.fence and earlier.last_held < later.began


def faults(cluster):
    """Causes one fault after the other, and yields while it lasts."""
    yield "the start"
    for fault in (Node.kill, Node.pause, Node.stop):
        for node in cluster.nodes:
            fault(node)
            yield f"{fault.__name__} of {node.name}"
            cluster.recover()
        cluster.split("t")
        yield "a split"
        cluster.merge("q", "t")
        yield "a merge"


def wait_for_progress(cluster, workloads, threads, fault):
    goals, streamed = [workload.next_goal() for workload in workloads], cluster.stream_requests()

    def has_continued():
        for thread in threads:
            assert not thread.done(), thread.result()
        return all(is_reached() for is_reached in goals) and cluster.stream_requests() > streamed

    wait_until(has_continued, f"all work continues after {fault}")


def finish(workloads, writers):
    for workload in workloads:
        workload.is_stopping = True
    for writer in writers:
        writer.result(PATIENCE)
    for workload in workloads:
        final = workload.db.get_many([*workload.accounts, workload.counter])
        last = {(entry.key, entry.version) for entry in final}
        wait_until(
            lambda last=last, seen=workload.seen: (
                last <= {(event.key, event.version) for event in list(seen)}
            ),
            "the watch has the last versions",
        )


def check_transfers_and_watch(workload):
    made = int(workload.db.get(workload.counter).value)
    assert made == len(workload.acknowledged)
    assert workload.values_seen(workload.counter) == list(range(1, made + 1))
    sent, received = (Counter(side) for side in zip(*workload.acknowledged, strict=True))
    for account in workload.accounts:
        balances = [BALANCE, *workload.values_seen(account)]
        steps = Counter(later - earlier for earlier, later in pairwise(balances))
        assert steps == Counter({-1: sent[account], 1: received[account]})
        assert int(workload.db.get(account).value) == balances[-1]


def test_idle_client_that_only_watches_leaves_its_paused_node(cluster, connect, name):
    def first_version(watch):
        return next(event.version for event in watch if isinstance(event, quorate.Put))

    paused, other, _ = cluster.nodes
    with ThreadPoolExecutor() as pool, ExitStack() as stack:
        watches = [stack.enter_context(connect(kind, paused.address).watch(key=name)) for kind in KINDS]
        # After its second cursor, a connection has no other traffic that could reveal the pause.
        assert all(next(watch).cursor < next(watch).cursor for watch in watches)
        writer = connect("blocking", other.address)
        readers = [pool.submit(first_version, watch) for watch in watches]
        paused.pause()
        version = writer.put(name, "v")
        assert [reader.result(PATIENCE) for reader in readers] == [version, version]


@pytest.mark.parametrize("stream", [True, False])
def test_write_whose_response_is_lost_is_applied_once(cluster, connect, kind, name, stream):
    direct = connect(kind, cluster.endpoints)
    with closing(Relay(cluster.nodes[0].address, name.encode())) as relay:
        sums = []

        # On a slow machine, the client can time out and use another node before the relay gets a response.
        def add_until_lost():
            db = connect(kind, relay.address, stream=stream)
            sums.append((open_stream(cluster, db) if stream else db).add(name, 1))
            return relay.lost

        wait_until(add_until_lost, "the relay has lost a response")
    assert sums == list(range(1, len(sums) + 1))
    assert int(direct.get(name).value) == len(sums)


def test_paused_majority_makes_a_write_unknown_and_ends_a_lock(cluster, connect, name):
    clients = {f"{name}/{kind}": connect(kind, cluster.endpoints) for kind in KINDS}
    with ExitStack() as stack:
        locks, errors = [], {}
        for kind, (key, db) in zip(KINDS, clients.items(), strict=True):
            assert open_stream(cluster, db).get(key) is None
            stack.enter_context(pytest.raises(quorate.LockLost))
            locks.append(stack.enter_context(connect(kind, cluster.endpoints).lock(f"{key}/lock", ttl=6)))
        # A node that knows of the lost majority refuses a write for certain. A paused one receives it.
        used = {current_node(cluster, db) for db in clients.values()}
        for node in sorted(cluster.nodes, key=lambda node: node not in used)[:2]:
            node.pause()
        for key, db in clients.items():
            with pytest.raises(quorate.UnknownOutcome) as raised:
                db.with_timeout(1).add(key, 1)
            errors[key] = raised.value
        wait_until(lambda: not any(lock.held for lock in locks), "the locks end")
        cluster.recover()
    for key, db in clients.items():
        assert [resolve_patiently(db, errors[key]) for _ in range(2)] == [1, 1]
        assert db.get(key).text == "1"


def current_node(cluster, db):
    return next(node for node in cluster.nodes if node.address == db._keys.sender.routes.current)


def test_scan_returns_each_key_once_while_its_node_is_killed(cluster, connect, name):
    keys = [f"{first}/{name}/{number:04}".encode() for first in ("oz", "p") for number in range(1100)]
    clients = [connect(kind, cluster.nodes[0].address) for kind in KINDS]
    for start in range(0, len(keys), 550):
        clients[0].write(ops.put(key, "old") for key in keys[start : start + 550])
    scans = [db.scan(start=keys[0], end=keys[-1] + b"\0") for db in clients]
    beginnings = [list(islice(scan, 10)) for scan in scans]
    clients[0].write(ops.put(key, "after the moment of the scans") for key in (keys[1050], keys[-1]))
    cluster.nodes[0].kill()
    for beginning, scan in zip(beginnings, scans, strict=True):
        assert [(entry.key, entry.text) for entry in [*beginning, *scan]] == [(key, "old") for key in keys]


def test_put_many_outlasts_a_killed_node_and_is_completed_after_a_lost_majority(cluster, db, name):
    def pairs():
        for number in range(6_000):
            if number == 4_400:
                killed.kill()
            if number == 5_200:
                next(node for node in cluster.nodes if node is not killed).pause()
            yield f"{'aiq'[number % 3]}/{name}/{number % 3_000}", str(number)

    killed = current_node(cluster, open_stream(cluster, db))
    with pytest.raises(quorate.Incomplete) as raised:
        db.with_timeout(8).put_many(pairs())
    error = raised.value
    rest = list(error.rest)
    cluster.recover()
    for _, unknown in error.unknown:
        resolve_patiently(db, unknown)
    assert error.failed == []
    assert error.stored + sum(len(pairs) for pairs, _ in error.unknown) + db.put_many(rest) == 6_000
    values = [int(entry.value) for first in "aiq" for entry in db.scan(prefix=f"{first}/{name}/")]
    assert sorted(values) == list(range(3_000, 6_000))
