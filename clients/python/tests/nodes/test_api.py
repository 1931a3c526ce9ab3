"""Each method of both clients, with a healthy cluster."""

import gc
import threading
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest

import quorate
from quorate import Delete, Entry, Put, Resolved, ops
from quorate._rules.pages import _decode, _encode
from quorate.v1.kv_pb2 import ScanResponse

from .cluster import PATIENCE, free_addresses, wait_until


def next_change(watch):
    return next(event for event in watch if not isinstance(event, Resolved))


def test_put_get_and_delete(db, name):
    assert db.get(name) is None
    version = db.put(name, "grüß")
    assert db.get(name) == Entry(name.encode(), "grüß".encode(), version)
    assert db.get(name).text == "grüß"
    empty = db.put(name, b"", ttl=600)
    assert db.get_many(["z" + name, name]) == [None, Entry(name.encode(), b"", empty, 600)]
    assert 0 < db.get(name).ttl_left <= 600
    assert db.get_many([]) == []
    assert (db.delete(name), db.delete(name)) == (True, False)


def test_history_has_the_versions_of_a_key_in_a_hash_keyspace(db, hashed, name):
    keys, key = db.keyspace(hashed), name.encode()
    assert keys.history(key).versions == ()
    first = Put(key, b"one", keys.put(key, "one"))
    expiring = Put(key, b"", keys.put(key, "", ttl=600), 600)
    deletion = Delete(key, keys.write([ops.delete(key)]).version)
    whole, newest = keys.history(key), keys.history(key, limit=2)
    assert (whole.versions, newest.versions) == ((deletion, expiring, first), (deletion, expiring))
    assert whole.since <= first.version < newest.since <= expiring.version


def test_failed_condition_changes_nothing(db, name):
    version = db.put(name, "one", if_absent=True)
    for condition in ({"if_absent": True}, {"if_version": 0}, {"if_version": version - 1}, {"if_value": ""}):
        with pytest.raises(quorate.ConditionFailed) as raised:
            db.put(name, "two", **condition)
        assert raised.value.version == version
    assert db.delete(name, if_version=version, if_value="one", if_present=True)
    with pytest.raises(quorate.ConditionFailed):
        db.add(name, 1, if_present=True)


def test_additions_and_writes_of_several_shards(db, name):
    assert (db.add("a" + name, 5, ttl=600), db.add("a" + name, -7)) == (5, -2)
    db.put("i" + name, "text")
    with pytest.raises(quorate.Invalid) as raised:
        db.add("i" + name, 1)
    assert raised.value.reason == "NO_SUM"
    operations = [ops.add("q" + name, 3), ops.delete("i" + name), ops.add("a" + name, 1)]
    written = db.write(operations, conditions=[ops.present("i" + name)])
    assert written == quorate.Written(db.get("a" + name).version, 1, (3, -1))


@pytest.mark.parametrize("reverse", [False, True])
def test_pages_and_count_have_each_key_once(db, hashed, name, reverse):
    keys = [f"{shard}{name}/{number}".encode() for shard in "aiq" for number in range(5)]
    for space, span in [(db, {"start": "a", "end": "r"}), (db.keyspace(hashed), {"prefix": "i" + name})]:
        space.put_many(dict.fromkeys(keys, "v"))
        expected = [entry.key for entry in space.scan(**span, reverse=reverse)]
        # Other tests have left keys too.
        limit = len(expected) // 5 + 1
        pages = [space.page(**span, limit=limit, reverse=reverse)]
        while cursor := pages[-1].cursor:
            assert len(pages[-1].entries) == limit
            pages.append(space.page(**span, limit=limit, reverse=reverse, cursor=cursor))
        paged = [entry.key for page in pages for entry in page.entries]
        assert [key for key in paged if key in keys] == [key for key in expected if key in keys] != []
        assert space.count(prefix="i" + name) == 5
        space.write(map(ops.delete, keys))


def test_cursor_of_another_prefix_reveals_no_key_in_a_hash_keyspace(db, hashed, name):
    keys = db.keyspace(hashed)
    keys.put_many({f"{name}/{owner}/{number}": owner for owner in "abc" for number in range(20)})
    own = ScanResponse(resume={"start": f"{name}/b/".encode(), "end": f"{name}/b0".encode()})
    for owner, reverse in [("a", False), ("c", True)]:
        cursor = keys.page(prefix=f"{name}/{owner}/", limit=1, reverse=reverse).cursor
        with pytest.raises(quorate.Invalid, match="cursor"):
            keys.page(prefix=f"{name}/b/", cursor=cursor)
        # Only the node can read `resume_key`.
        own.resume_key = _decode(cursor).resume_key
        page = keys.page(prefix=f"{name}/b/", cursor=_encode(own), reverse=reverse)
        assert {entry.text for entry in page.entries} <= {"b"}
    keys.delete_range(prefix=name)


def test_transaction_gives_a_time_to_live_only_to_a_new_counter(db, name):
    new, existing = "a" + name, "q" + name

    def count(txn):
        txn.add(new, 1, ttl=600, at_most=1)
        txn.add(existing, 1, ttl=600)
        return [txn.ttl(new), txn.ttl(existing)]

    db.put(existing, "1")
    assert db.transact(count) == [600, None]
    assert [(entry.text, entry.ttl) for entry in db.get_many([new, existing])] == [("1", 600), ("2", None)]


def test_renewal_keeps_the_value(db, name):
    assert not db.renew(name, 600)
    version = db.put(name, "session", ttl=600)
    assert db.renew(name)
    renewed = db.get(name)
    assert (renewed.text, renewed.ttl) == ("session", 600)
    assert renewed.version > version
    assert (db.renew(name, if_value="other"), db.get(name)) == (False, renewed)
    assert db.renew(name, if_value="session")


def test_put_many_needs_one_write_for_each_shard(db, hashed, name):
    pairs = {f"{'aiq'[number % 3]}{name}/{number}": str(number) for number in range(120)}
    for keys, shards in [(db, 3), (db.keyspace(hashed), 2)]:
        assert keys.put_many(pairs, ttl=600) == 120
        entries = keys.get_many(pairs)
        assert [(entry.text, entry.ttl) for entry in entries] == [(value, 600) for value in pairs.values()]
        # Writes to different shards can get the same version.
        assert len({entry.version for entry in entries}) <= shards
        keys.write(map(ops.delete, pairs))


def test_put_many_reports_the_pair_that_the_node_refuses(db, hashed, name):
    too_long = b"k" * 2_048
    with pytest.raises(quorate.Incomplete, match="2 stored, 1 failed, 0 unknown") as raised:
        db.keyspace(hashed).put_many([(name, "1"), (too_long, "v"), (name, bytes(100_000))])
    assert [(key, error.reason) for key, error in raised.value.failed] == [(too_long, "INVALID")]
    assert db.keyspace(hashed).get(name).value == bytes(100_000)
    db.keyspace(hashed).delete(name)


def test_request_id_applies_a_write_once(db, name):
    db.put("a" + name, "the client learns the time of the cluster")
    request_id = db.new_request_id()
    assert [db.add(name, 1, request_id=request_id) for _ in range(2)] == [1, 1]
    with pytest.raises(quorate.Invalid, match="already used"):
        db.add(name, 2, request_id=request_id)


def test_limits_of_sizes(db, name):
    keys, value = [f"{name}/{number}" for number in range(4)], bytes(2**20)
    db.write(ops.put(key, value) for key in keys[:3])
    assert [entry.value for entry in db.scan(prefix=name)] == [value] * 3
    with pytest.raises(quorate.Invalid):
        db.write(ops.put(key, value) for key in keys)
    assert db.delete_range(prefix=name) == 3


def test_scan_and_range_deletion_cross_shards(db, name):
    keys = [f"{first}{name}".encode() for first in ("gz", "h", "hz")]
    db.write(ops.put(key, "v") for key in keys)
    span = {"start": "gz", "end": "i"}
    assert [entry.key for entry in db.scan(**span)] == keys
    last = db.scan(**span, reverse=True, limit=2, keys_only=True)
    assert [(entry.key, entry.value) for entry in last] == [(keys[2], b""), (keys[1], b"")]
    assert db.delete_range(**span) == 3


def test_reads_of_each_consistency(db, name):
    session = db.session()
    old = session.put(name, "old")
    assert session.get(name, follower=True).text == db.get(name, after=old).text == "old"
    assert db.get(name, max_staleness=0).text == "old"
    moment = db.now()
    db.write([ops.put(name, "new"), ops.put("z" + name, "new")])
    assert [entry and entry.text for entry in db.get_many([name, "z" + name], at=moment)] == ["old", None]
    assert [entry.text for entry in db.scan(prefix=name, at=moment)] == ["old"]


def test_hash_keyspace(db, hashed, name):
    space, keys = db.keyspace(hashed), [f"{name}/{number:04}".encode() for number in range(1100)]
    with space.watch(key=keys[0]) as watch:
        version = space.write(ops.put(key, "v") for key in keys[:600]).version
        assert next_change(watch) == Put(keys[0], b"v", version)
    space.write(ops.put(key, "v") for key in keys[600:])
    assert db.get(keys[0]) is None
    assert sorted(entry.key for entry in space.scan(at=space.now())) == keys
    assert sorted(entry.key for entry in space.scan(prefix=name)) == keys
    assert space.delete_range(prefix=f"{name}/00") == 100
    assert space.delete_range(all=True) == 1000


def test_missing_keyspace_and_wrong_cluster_are_invalid(cluster, connect, kind, db):
    with pytest.raises(quorate.Invalid) as missing:
        db.keyspace("missing").get("k")
    with pytest.raises(quorate.Invalid) as wrong:
        connect(kind, cluster.endpoints, cluster=uuid4()).put("k", "v")
    assert (missing.value.reason, wrong.value.reason) == ("NO_KEYSPACE", "WRONG_CLUSTER")


def test_write_without_a_reachable_node_is_unavailable_and_not_unknown(connect, kind):
    with pytest.raises(quorate.Unavailable):
        connect(kind, free_addresses(2), timeout=0.5).put("k", "v")


def test_transaction_runs_again_after_a_concurrent_write(db, name):
    seen = []

    def double(txn):
        seen.append(txn.get(name))
        if len(seen) == 1:
            db.put(name, "4")
        txn.put("z" + name, str(2 * int(seen[-1] or 0)))
        return len(seen)

    assert (db.transact(double), seen, db.get("z" + name).text) == (2, [None, b"4"], "8")


def test_transactional_function_joins_a_transaction(cluster, connect, name):
    @quorate.transactional
    def count(txn, amount):
        txn.add(name, amount)

    def count_and_fail(txn):
        count(txn, 10)
        raise KeyError(txn.get(name))

    db = connect("blocking", cluster.endpoints)
    count(db, amount=1)
    with pytest.raises(KeyError, match="11"):
        db.transact(count_and_fail)
    assert db.get(name).text == "1"


def test_watch_begins_now_with_current_keys_or_after_a_cursor(db, name):
    old, new = f"{name}/old".encode(), f"{name}/new".encode()
    first = db.put(old, "1")
    with db.watch(prefix=name, current=True) as current, db.watch(prefix=name) as now:
        assert next(current) == Put(old, b"1", first)
        cursor = next(now).cursor
        second = db.put(new, "2", ttl=1)
        assert next_change(now) == next_change(current) == Put(new, b"2", second, 1)
        expired = next_change(now)
    assert (type(expired), expired.key) == (Delete, new)
    with db.watch(prefix=name, after=cursor) as later:
        assert [next_change(later), next_change(later)] == [Put(new, b"2", second, 1), expired]


def test_watch_of_one_key_has_no_longer_keys(db, name):
    longest = name.encode().ljust(2048, b"k")
    with db.watch(key=name) as short, db.watch(key=longest) as long:
        db.put(longest, "long")
        db.put(name, "short")
        assert (next_change(short).text, next_change(long).text) == ("short", "long")


def test_read_before_the_history_raises_history_lost(db, name):
    db.put(name, "v")
    with pytest.raises(quorate.HistoryLost):
        db.get(name, at=1)


def test_closing_ends_a_waiting_watch(db, name):
    with ThreadPoolExecutor() as pool, db.watch(key=name) as first, db.watch(key=name) as second:
        ended, other = pool.submit(list, first), pool.submit(list, second)
        db.put(name + "/other", "both readers wait meanwhile")
        first.close()
        assert all(isinstance(event, Resolved) for event in ended.result(PATIENCE))
        db.close()
        assert all(isinstance(event, Resolved) for event in other.result(PATIENCE))
    with pytest.raises(quorate.Invalid, match="closed"):
        db.put(name, "v")
    wait_until(lambda: all(each.name != "quorate-watch" for each in threading.enumerate()), "the threads end")


def test_dropped_watch_ends(db, name):
    db.put(name, "v")
    watch = db.watch(key=name, current=True)
    assert next(watch).text == "v"
    assert db._driver.has_watch()
    del watch
    wait_until(lambda: gc.collect() >= 0 and not db._driver.has_watch(), "the watch ends")


def test_lock_is_renewed_and_passed_on_with_a_higher_fence(db, name):
    def take():
        with db.lock(name, ttl=600, wait=PATIENCE) as lock:
            return lock.fence

    with ThreadPoolExecutor() as pool, db.watch(key=name) as watch:
        with db.lock(name, ttl=12) as lock:
            taken = next_change(watch)
            waiter = pool.submit(take)
            with pytest.raises(quorate.LockTimeout), db.lock(name, wait=0.2):
                pass
            renewed = next_change(watch)
            assert (taken.version, taken.value, taken.ttl) == (lock.fence, renewed.value, 12)
            db.transact(lambda txn: txn.put("z" + name, "done"), holding=lock)
            assert lock.held and not waiter.done()
        assert not lock.held
        assert waiter.result(PATIENCE) > lock.fence
    assert db.get(name) is None


def test_lock_that_another_client_has_replaced_is_lost(db, name):
    with pytest.raises(quorate.LockLost), db.lock(name, ttl=600) as lock:
        db.put(name, "another holder")
        with pytest.raises(quorate.LockLost):
            db.transact(lambda txn: txn.put("z" + name, "done"), holding=lock)
        assert not lock.held
    assert (db.get(name).text, db.get("z" + name)) == ("another holder", None)
