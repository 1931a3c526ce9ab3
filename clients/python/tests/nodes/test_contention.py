"""Bounds, and many transactions of one client on one key."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import quorate
from quorate import ops

from .cluster import PATIENCE


def test_failed_bound_changes_nothing(db, name):
    stock, order = "q" + name, "a" + name
    assert db.add(stock, 2, at_most=2, ttl=600, if_absent=True) == 2
    with pytest.raises(quorate.OutOfBounds) as raised:
        db.write([ops.put(order, "v"), ops.add(stock, -3, at_least=0)], conditions=[ops.absent(order)])
    assert (raised.value.key, raised.value.index) == (stock.encode(), 1)
    with pytest.raises(quorate.OutOfBounds, match=stock):
        db.transact(lambda txn: (txn.get(order), txn.put(order, "v"), txn.add(stock, 1, at_most=2)))
    assert (db.get(order), db.add(stock, -2, at_least=0)) == (None, 0)

    db.put(stock, "text")
    with pytest.raises(quorate.OutOfBounds):
        db.add(stock, 1, at_least=0)


def test_bound_does_not_hide_a_new_key_from_a_scanned_range(db, name):
    seen = []

    def function(txn):
        seen.append(len(txn.scan(prefix=name)))
        if len(seen) == 1:
            db.put(name + "/new", "1")
        txn.add(name + "/new", 1, at_most=5)

    db.transact(function)
    assert seen == [0, 1]


def test_crowd_of_transactions_needs_few_runs_for_each(db, name):
    runs = []

    def increment(txn):
        runs.append(None)
        txn.put(name, str(int(txn.get(name) or 0) + 1))

    with ThreadPoolExecutor(24) as threads:
        list(threads.map(lambda _: db.transact(increment), range(72)))
    assert db.get(name).text == "72"
    assert len(runs) <= 3 * 72


def test_closing_the_client_ends_the_wait_in_a_line(cluster, connect, kind, db, name, monkeypatch):
    monkeypatch.setattr("quorate._rules.conflict_lines.TURN_MAX", 2 * PATIENCE)
    client = connect(kind, cluster.endpoints, timeout=None)
    has_turn, has_read, may_end = threading.Event(), threading.Event(), threading.Event()

    def lose_once_and_block(txn):
        if txn.get(name) is None:
            db.put(name, "rival")
        else:
            has_turn.set()
            may_end.wait(PATIENCE)
        txn.put(name, "head")

    def follow(txn):
        txn.put(name, txn.get(name))
        has_read.set()

    with ThreadPoolExecutor(2) as threads:
        threads.submit(client.transact, lose_once_and_block)
        assert has_turn.wait(PATIENCE)
        waiter = threads.submit(client.transact, follow)
        assert has_read.wait(PATIENCE)
        client.close()
        assert waiter.exception(PATIENCE / 2).reason == "CLOSED"
        may_end.set()


def test_transaction_that_reads_a_hot_key_commits_during_a_rush(cluster, connect, loop, name):
    stock, buyers, sold = "q" + name, 300, 0

    async def buy(db, is_over):
        nonlocal sold
        while not is_over.is_set():
            await db.add(stock, -1, at_least=0)
            sold += 1

    async def report(txn, shard):
        runs.append(None)
        txn.put(f"{shard}{name}/report", await txn.get(stock))

    async def rush(db):
        is_over = asyncio.Event()
        await db.put(stock, "1000000")
        buying = asyncio.gather(*(buy(db, is_over) for _ in range(buyers)))
        try:
            while sold < buyers and not buying.done():
                await asyncio.sleep(0.01)
            for shard in "qa":
                await db.transact(partial(report, shard=shard))
        finally:
            is_over.set()
            await buying
        return int((await db.get(stock)).value)

    runs = []
    assert loop.call(rush, connect("asyncio", cluster.endpoints).inner) == 1000000 - sold
    # Usually the third run commits. On a busy machine, the delay can end before the commit arrives.
    assert len(runs) <= 2 * 10
