"""Scans in transactions and conditions on ranges, with both clients."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import quorate
from quorate import ops

from .cluster import PATIENCE

SEATS = 3
CLIENTS = 6


class SoldOut(Exception):
    pass


@pytest.fixture
def both_shards(db):
    """An empty range around the bound between two shards."""
    span = {"start": "gz/", "end": "h0"}
    yield span
    db.delete_range(**span)


def keys_of(pairs):
    return [key.decode() for key, _ in pairs]


def test_competing_clients_never_book_more_seats_than_there_are(cluster, connect, kind, db, both_shards):
    have_counted = threading.Barrier(CLIENTS, timeout=PATIENCE)

    def compete(number):
        client, seat, counts = clients[number], f"{['gz', 'h'][number % 2]}/{number}", []

        def book(txn):
            counts.append(len(txn.scan(**both_shards)))
            # In their first runs, all clients see only free seats.
            if len(counts) == 1:
                have_counted.wait()
            if counts[-1] >= SEATS:
                raise SoldOut
            txn.put(seat, "booked")
            return seat

        with suppress(SoldOut):
            return client.transact(book)

    clients = [connect(kind, cluster.nodes[number % 3].address) for number in range(CLIENTS)]
    with ThreadPoolExecutor(CLIENTS) as pool:
        for _ in range(3):
            booked = sorted(filter(None, pool.map(compete, range(CLIENTS))))
            assert len(booked) == SEATS
            assert [entry.key.decode() for entry in db.scan(**both_shards)] == booked
            db.delete_range(**both_shards)


@pytest.mark.parametrize("later", ["get", "same scan", "wider scan"])
def test_key_that_is_inserted_after_a_scan_stays_absent_and_causes_another_run(db, name, later):
    new, seen = f"{name}/a/new", []

    def function(txn):
        first = keys_of(txn.scan(prefix=f"{name}/a/"))
        if not seen:
            db.put(new, "v")
        if later == "get":
            second = [new] if txn.get(new) else []
        else:
            second = keys_of(txn.scan(prefix=f"{name}/a/" if later == "same scan" else f"{name}/"))
        seen.append((first, second))
        txn.put("z" + name, str(len(second)))

    db.transact(function)
    assert (seen, db.get("z" + name).text) == ([([], []), ([new], [new])], "1")


@pytest.mark.parametrize(
    ("reverse", "added", "taken"), [(False, 7, [4]), (False, 1, [4, 1]), (True, 1, [5]), (True, 7, [5, 7])]
)
def test_scan_with_a_limit_is_disturbed_only_by_keys_before_its_last(db, name, reverse, added, taken):
    db.write(ops.put(f"{name}/{number}", str(number)) for number in (4, 5))
    seen = []

    def take(txn):
        [(key, value)] = txn.scan(prefix=f"{name}/", limit=1, reverse=reverse)
        if not seen:
            db.put(f"{name}/{added}", str(added))
        seen.append(int(value))
        txn.delete(key)

    db.transact(take)
    assert seen == taken
    assert {int(entry.value) for entry in db.scan(prefix=f"{name}/")} == {4, 5, added} - {taken[-1]}


def test_scan_sees_own_changes_also_in_a_keyspace(cluster, db, name):
    cluster.run("keyspace", "create", "z" + name)
    space = db.keyspace("z" + name)
    space.write(ops.put(key, "1") for key in "abce")

    def function(txn):
        txn.delete("a")
        txn.put("b", "new")
        txn.add("c", 2)
        txn.put("d", "")
        return txn.scan(limit=2), txn.scan(reverse=True)

    first, backwards = space.transact(function)
    assert first == [(b"b", b"new"), (b"c", b"3")]
    assert backwards[::-1] == [*first, (b"d", b""), (b"e", b"1")]
    assert [(entry.key, entry.value) for entry in space.scan()] == backwards[::-1]


def test_transaction_without_changes_returns_the_keys_of_one_moment(db, both_shards):
    db.put("gz/token", "v")
    seen = []

    def find(txn):
        left = txn.scan(prefix="gz/")
        if not seen:
            db.write([ops.delete("gz/token"), ops.put("h/token", "v")])
        seen.append(keys_of(left + txn.scan(prefix="h/")))
        return seen[-1]

    assert (db.transact(find), seen[0]) == (["h/token"], ["gz/token", "h/token"])


def test_write_requires_that_a_range_has_no_other_keys(db, name):
    version = db.put(f"{name}/a", "v")
    put, no_other = [ops.put(f"{name}/b", "v")], ops.no_other_keys(prefix=f"{name}/")
    with db.lock("z" + name, ttl=600) as lock:
        with pytest.raises(quorate.ConditionFailed, match="range of condition 1 has another key") as raised:
            db.write(put, conditions=[ops.absent(f"{name}/b"), no_other], holding=lock)
        assert (raised.value.key, raised.value.version, raised.value.index) == (b"", version, 1)
        assert db.get(f"{name}/b") is None
        written = db.write(put, conditions=[no_other, ops.present(f"{name}/a")], holding=lock)
    assert db.get(f"{name}/b").version == written.version


def test_transaction_scans_a_thousand_keys_and_no_more(db, name):
    def count(txn, limit=None):
        txn.put("z" + name, str(len(txn.scan(prefix=f"{name}/", limit=limit))))

    db.put_many((f"{name}/{number}", "v") for number in range(1001))
    with pytest.raises(quorate.Invalid, match="at most 1000 keys"):
        db.transact(count)
    assert db.get("z" + name) is None
    db.transact(lambda txn: count(txn, 1000))
    assert db.get("z" + name).text == "1000"
    db.delete_range(prefix=f"{name}/")


def test_hash_keyspace_is_refused(db, hashed, name):
    space = db.keyspace(hashed)
    for prefix in (name, None):
        with pytest.raises(quorate.Invalid, match="cannot scan a hash keyspace"):
            space.transact(lambda txn, prefix=prefix: (txn.put(name, "v"), txn.scan(prefix=prefix)))
    with pytest.raises(quorate.Invalid, match="hash keyspace") as raised:
        space.write([ops.put(name, "v")], conditions=[ops.no_other_keys(prefix=name)])
    assert (raised.value.field, space.get(name)) == ("conditions.no_other_keys", None)
