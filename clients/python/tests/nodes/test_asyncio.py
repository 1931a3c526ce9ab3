"""Cancellation, which only the client for asyncio has."""

import asyncio
import sys

import pytest

import quorate
from quorate import aio

from .cluster import PATIENCE, wait_until


@pytest.fixture
def run(cluster, connect, loop):
    db = connect("asyncio", cluster.endpoints).inner
    return lambda function: loop.call(function, db)


def test_lost_lock_cancels_its_block_and_not_the_rest_of_the_task(run, name):
    async def lose(db):
        with pytest.raises(aio.LockLost) as raised:
            async with db.lock(name, ttl=3):
                await db.delete(name)
                await asyncio.sleep(PATIENCE)
        assert isinstance(raised.value.__context__, asyncio.CancelledError)
        assert sys.version_info < (3, 11) or asyncio.current_task().cancelling() == 0

    run(lose)


def test_cancelled_holder_stays_cancelled_and_releases_the_lock(run, name):
    async def hold(db, entered):
        async with db.lock(name, ttl=600):
            entered.set()
            await asyncio.sleep(PATIENCE)

    async def cancel(db):
        entered = asyncio.Event()
        holder = asyncio.create_task(hold(db, entered))
        await asyncio.wait_for(entered.wait(), PATIENCE)
        holder.cancel()
        await asyncio.wait([holder])
        return holder.cancelled(), await db.get(name)

    assert run(cancel) == (True, None)


@pytest.mark.parametrize("is_taken", [False, True])
def test_cancellation_while_a_lock_is_taken_or_released_leaves_no_lock(run, cluster, connect, name, is_taken):
    async def hold(db):
        def cancel_soon():
            asyncio.get_running_loop().call_later(0, asyncio.current_task().cancel)

        if not is_taken:
            cancel_soon()
        async with db.lock(name, ttl=600):
            cancel_soon()

    async def cancel(db):
        await db.put(name + "/other", "the client is connected")
        holder = asyncio.create_task(hold(db))
        await asyncio.wait([holder])
        return holder.cancelled()

    assert run(cancel)
    db = connect("blocking", cluster.endpoints)
    wait_until(lambda: db.get(name) is None, "the lock is released")


def test_cancelled_wait_for_an_event_loses_none(run, name):
    async def write(db):
        return [await db.put(name, str(number)) for number in range(20)]

    async def poll(db):
        versions = []
        async with db.watch(key=name) as watch:
            writer = asyncio.create_task(write(db))
            while len(versions) < 20:
                reader = asyncio.create_task(anext(watch))
                await asyncio.sleep(0.001)
                reader.cancel()
                await asyncio.wait([reader])
                if not reader.cancelled() and isinstance(event := reader.result(), aio.Put):
                    versions.append(event.version)
        assert versions == await writer

    run(lambda db: asyncio.wait_for(poll(db), PATIENCE))


def test_concurrent_transactional_functions_count_each_once(run, name):
    @aio.transactional
    async def increment(txn):
        number = int(await txn.get(name) or 0) + 1
        txn.put(name, str(number))
        return number

    async def count(db):
        return await asyncio.gather(*(increment(db) for _ in range(9)), db.transact(increment))

    assert sorted(run(count)) == list(range(1, 11))


@aio.transactional
async def add_and_fail(txn, key):
    txn.add(key, -1, at_least=0)
    await asyncio.sleep(0)
    raise ValueError(key)


def test_exception_of_a_joined_function_undoes_its_changes_and_bounds(run, name):
    async def outer(txn):
        txn.put(f"{name}/before", "1")
        with pytest.raises(ValueError, match=name):
            await add_and_fail(txn, f"{name}/stock")

    async def keys(db):
        await db.transact(outer)
        return [entry.key async for entry in db.scan(prefix=name)]

    assert run(keys) == [f"{name}/before".encode()]


def test_joined_function_that_fails_beside_another_task_makes_the_commit_invalid(run, name):
    async def put(txn):
        txn.put(f"{name}/other", "1")

    async def outer(txn):
        await asyncio.gather(add_and_fail(txn, name), put(txn), return_exceptions=True)

    with pytest.raises(quorate.Invalid, match="cannot be undone"):
        run(lambda db: db.transact(outer))
