"""Concurrent requests in a stream, with nodes and proxies that refuse, withhold, break or close it."""

import asyncio
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from itertools import count

import grpc
import pytest

import quorate
from quorate import _streams
from quorate._rules import streams
from quorate.v1.kv_pb2 import AnswerBatch

from ..rules.script import status_of
from .clients import Facade, open_stream
from .cluster import PATIENCE, wait_until
from .proxy import Proxy


@pytest.fixture
def behind(cluster, connect, streaming):
    """Connects through a proxy that serves streams with the given function."""

    def behind(kind, serve, **options):
        proxy = stack.enter_context(closing(Proxy(cluster.nodes[0].address, serve)))
        db = connect(kind, proxy.address, **options)
        # The client must not learn the addresses that avoid the proxy.
        db._keys.sender.routes.take_turn_to_learn = lambda *_: False
        return db, proxy

    with ExitStack() as stack:
        yield behind


def count_until(db, name, condition, what):
    """Adds to a counter until the condition holds, and checks that each addition was applied once."""
    numbers = count(1)

    def add():
        assert db.add(name, 1) == next(numbers)
        return condition()

    wait_until(add, what)
    assert db.add(name, 1) == next(numbers)


def withholding(arrived):
    """Opens a stream, and answers no request in it."""

    def serve(proxy, batches, context):
        yield AnswerBatch()
        for batch in batches:
            arrived.extend(request.WhichOneof("kind") for request in batch.requests)
        arrived.append("end")

    return serve


def test_concurrent_requests_use_a_stream_that_ends_when_it_is_idle(cluster, db, name):
    def burst():
        keys = [f"{name}/{number}" for number in range(32)]
        versions = list(pool.map(lambda key: db.put(key, key), keys))
        assert [(entry.text, entry.version) for entry in pool.map(db.get, keys)] == [
            *zip(keys, versions, strict=True)
        ]
        assert [entries[0].text for entries in pool.map(lambda key: db.get_many([key]), keys)] == keys
        return cluster.stream_requests() > before

    with ThreadPoolExecutor(16) as pool:
        for _ in range(2):
            before = cluster.stream_requests()
            wait_until(burst, "a stream carries requests")
            wait_until(lambda: not _streams._RUNNING, "the idle stream has ended")
    assert not [thread for thread in threading.enumerate() if thread.name == "quorate-answers"]


def test_refusals_in_a_stream_are_those_of_calls(cluster, db, name, streaming):
    open_stream(cluster, db)
    db.put(name, "text")
    with pytest.raises(quorate.ConditionFailed):
        db.put(name, "v", if_absent=True)
    for request, reason in [
        (lambda: db.add(name, 1), "NO_SUM"),
        (lambda: db.keyspace(name).get("k"), "NO_KEYSPACE"),
    ]:
        with pytest.raises(quorate.Invalid) as raised:
            request()
        assert raised.value.reason == reason


def test_sequential_requests_are_calls(cluster, connect, kind, name):
    with closing(Proxy(cluster.nodes[0].address, None)) as proxy:
        db = connect(kind, proxy.address)
        assert [db.add(name, 1) for _ in range(5)] == [1, 2, 3, 4, 5]
        assert proxy.calls["Requests"] == 0


def test_option_turns_the_stream_off(behind, kind, name):
    db, proxy = behind(kind, None, stream=False)
    assert [db.add(name, 1) for _ in range(5)] == [1, 2, 3, 4, 5]
    assert proxy.calls["Requests"] == 0


def never_answer(proxy, batches, context):
    yield from (AnswerBatch() for _ in batches if False)


def end_as_too_large(proxy, batches, context):
    yield AnswerBatch()
    context.abort(grpc.StatusCode.UNKNOWN, "received HTTP status 413")


@pytest.mark.parametrize("serve", [None, never_answer, end_as_too_large])
def test_stream_that_is_missing_withheld_or_ended_leaves_calls_for_long(
    behind, kind, name, serve, monkeypatch
):
    monkeypatch.setattr(streams, "PAUSE_SHORT", 0)
    monkeypatch.setattr(streams, "PAUSE_LONG", PATIENCE)
    db, proxy = behind(kind, serve)
    count_until(db, name, lambda: proxy.calls["Requests"] and not _streams._RUNNING, "the stream has ended")
    assert all(db.get(name) for _ in range(10))
    assert proxy.calls["Requests"] == 1


def test_write_in_a_broken_stream_is_unknown_whatever_its_status_says(behind, kind, name):
    def serve(proxy, batches, context):
        for batch in batches:
            if answers := proxy.answers(batch):
                lost.extend(answers)
                context.set_trailing_metadata([("grpc-status-details-bin", status_of("permission_denied"))])
                context.abort(grpc.StatusCode.PERMISSION_DENIED, "nothing was changed")
            yield AnswerBatch()

    lost = []
    db, _ = behind(kind, serve)
    count_until(db, name, lambda: lost, "the stream has lost an answer")


def test_request_that_a_full_stream_refuses_becomes_a_call(behind, kind, name):
    def serve(proxy, batches, context):
        failure = {"stream_full": True, "details": status_of("overloaded", retry_ms=3_600_000)}
        for batch in batches:
            refused.extend(batch.requests)
            yield AnswerBatch(
                answers=[{"number": each.number, "failure": failure} for each in batch.requests]
            )

    refused = []
    db, _ = behind(kind, serve)
    count_until(db, name, lambda: len(refused) >= 3, "the stream has refused requests")


def test_closing_stream_is_half_closed_read_to_its_end_and_replaced(behind, kind, name):
    def serve(proxy, batches, context):
        next(batches)
        yield AnswerBatch()
        answers = proxy.answers(next(batches))
        yield AnswerBatch(closing=True)
        later.append(list(batches))
        yield AnswerBatch(answers=answers)

    later = []
    db, _ = behind(kind, serve)
    count_until(db, name, lambda: len(later) >= 2, "two streams have closed")
    assert later[:2] == [[], []]


def test_silent_stream_is_retired_after_a_timeout(behind, kind, name):
    arrived = []
    db, _ = behind(kind, withholding(arrived))
    count_until(db, name, lambda: "write" in arrived and "end" in arrived, "the stream is retired")


def test_close_ends_a_write_in_a_stream_as_unknown(behind, kind, name, monkeypatch):
    monkeypatch.setattr("quorate._rules.retries.ATTEMPT_FIRST", PATIENCE)
    arrived = []
    db, _ = behind(kind, withholding(arrived))
    with ThreadPoolExecutor() as pool:
        adding = pool.submit(count_until, db, name, lambda: False, "the client is closed")
        wait_until(lambda: arrived, "a write is in the stream")
        db.close()
        assert isinstance(adding.exception(PATIENCE), quorate.UnknownOutcome)
    wait_until(lambda: not _streams._RUNNING, "the stream has ended")


def interrupt(db, work, is_due):
    """Interrupts the thread, or cancels the task, in which `work` uses the client."""

    async def cancel(client):
        async def repeat():
            while True:
                await work(client)

        task = asyncio.create_task(repeat())
        await asyncio.to_thread(wait_until, is_due, "the interrupt is due")
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()

    def send_signal():
        wait_until(is_due, "the interrupt is due")
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)

    if isinstance(db, Facade):
        return db.loop.call(cancel, db.inner)
    earlier = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    with ThreadPoolExecutor() as pool, pytest.raises(KeyboardInterrupt):
        pool.submit(send_signal)
        while True:
            work(db)
    signal.signal(signal.SIGUSR1, earlier)


def test_interrupt_cancels_a_read_in_a_stream(behind, kind, name, monkeypatch):
    monkeypatch.setattr("quorate._rules.retries.ATTEMPT_FIRST", PATIENCE)
    arrived = []
    db, _ = behind(kind, withholding(arrived))
    interrupt(db, lambda client: client.get(name), lambda: arrived)
    wait_until(lambda: arrived == ["get", "cancel"], "the read is cancelled")


def test_interrupt_ends_the_retries_of_put_many(behind, kind, loop, name):
    def pairs():
        yield name, "the shard is located"
        proxy.close()

    db, proxy = behind(kind, None, timeout=None)
    db.put(name, "the client is connected")
    tasks = len(loop.call(asyncio.all_tasks))
    routes, left = db._keys.sender.routes, []
    routes.leave = lambda address, _: left.append(address) or address
    interrupt(db, lambda client: client.put_many(pairs()), lambda: left)

    def has_ended():
        jobs = [thread for thread in threading.enumerate() if thread.name == "quorate-job"]
        return not jobs and len(loop.call(asyncio.all_tasks)) <= tasks

    wait_until(has_ended, "the write has ended")
