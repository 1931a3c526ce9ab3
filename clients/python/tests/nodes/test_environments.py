"""What depends on the release of grpcio: gevent, anyio, forks, event loops, slow links, full connections."""

import asyncio
import socket
import subprocess
import sys
import textwrap
import threading
import warnings
from contextlib import closing

import anyio
import pytest

import quorate
from quorate import _process, aio

from .cluster import PATIENCE, wait_until
from .relay import SlowLink


def output_of(cluster, program, *arguments):
    command = [sys.executable, "-c", textwrap.dedent(program), *arguments]
    result = subprocess.run(
        command, env=cluster.environment, capture_output=True, text=True, timeout=PATIENCE
    )
    assert result.returncode == 0, result.stderr
    return result.stdout.split()


def test_greenlet_waits_for_the_lock_of_another(cluster, name):
    program = """
        from gevent import monkey
        monkey.patch_all()
        import sys, gevent, quorate

        def hold():
            with db.lock(sys.argv[1], ttl=600):
                print("taken")
                gevent.sleep(0.3)
                print("done")

        with quorate.connect(timeout=None) as db:
            gevent.joinall([gevent.spawn(hold), gevent.spawn(hold)], raise_error=True)
    """
    assert output_of(cluster, program, name) == ["taken", "done"] * 2


def test_interrupt_while_the_renewals_begin_leaves_no_lock(cluster, connect, name, monkeypatch):
    def start_and_interrupt(thread):
        start(thread)
        if thread.name == "quorate-lock":
            renewers.append(thread)
            raise KeyboardInterrupt

    db, start, renewers = connect("blocking", cluster.endpoints), threading.Thread.start, []
    monkeypatch.setattr(threading.Thread, "start", start_and_interrupt)
    with pytest.raises(KeyboardInterrupt), db.lock(name, ttl=600):
        pass
    assert db.get(name) is None
    wait_until(lambda: not renewers[0].is_alive(), "the renewals have ended")


def test_lock_is_released_when_anyio_cancels_the_block_and_the_client(cluster, connect, name):
    async def hold():
        with anyio.CancelScope() as scope:
            async with aio.connect(cluster.endpoints, timeout=PATIENCE) as db, db.lock(name, ttl=600):
                scope.cancel()
                await anyio.sleep(PATIENCE)
        await wait_for_other_tasks()
        return scope.cancelled_caught

    async def wait_for_other_tasks():
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)

    assert anyio.run(hold)
    db = connect("blocking", cluster.endpoints)
    wait_until(lambda: db.get(name) is None, "the lock is released")


@pytest.mark.parametrize(
    "wait",
    [lambda db: db.get("k"), lambda db: anext(db.scan()), lambda db: db.watch(key="k").__aenter__()],
    ids=["get", "scan", "watch"],
)
def test_timeout_of_anyio_catches_its_own_cancellation(wait):
    async def give_up(port):
        async with aio.connect(f"127.0.0.1:{port}", timeout=None) as db:
            with anyio.move_on_after(0.1) as scope:
                await wait(db)
        return scope.cancelled_caught

    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert anyio.run(give_up, silent.getsockname()[1])


def test_only_a_fork_with_an_open_watch_is_warned_of(db, name):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        with db.watch(key=name):
            _process._warn_of_fork()
        _process._warn_of_fork()
    assert sum("after a fork" in str(each.message) for each in caught) == 1


def test_children_use_their_own_and_the_inherited_client(cluster, name):
    # No thread may be in gRPC at a fork. So there is no watch, and the lock needs no renewal.
    program = """
        import multiprocessing, sys, quorate

        key, db = sys.argv[1], quorate.connect(timeout=None)
        works = [lambda: db.add(key, 1), lambda: quorate.connect(timeout=None).add(key, 1)]
        with db.lock(key + "/lock", ttl=600):
            for work in works:
                child = multiprocessing.get_context("fork").Process(target=work, daemon=True)
                child.start()
                child.join()
                assert child.exitcode == 0
                print(db.get(key).text)
    """
    assert output_of(cluster, program, name) == ["1", "2"]


def test_children_neither_hold_nor_release_the_lock_of_the_parent(cluster, name):
    program = """
        import os, sys, quorate

        key, db = sys.argv[1], quorate.connect(timeout=None)
        with db.lock(key, ttl=600) as lock:
            if child := os.fork():
                assert os.waitpid(child, 0)[1] == 0
                print(db.get(key) is not None)
            print(lock.held, flush=True)
        os._exit(0)
    """
    assert output_of(cluster, program, name) == ["False", "True", "True"]


def test_client_and_watch_continue_in_the_next_event_loop(cluster, name):
    db = aio.connect(cluster.endpoints, timeout=PATIENCE)
    watch = db.watch(key=name)

    async def count():
        await watch.__aenter__()
        await db.add(name, 1)
        async for event in watch:
            if isinstance(event, quorate.Put):
                return event.text

    assert [asyncio.run(count()) for _ in range(2)] == ["1", "2"]
    with closing(asyncio.new_event_loop()) as other:
        other.run_until_complete(db.get(name))
        with pytest.raises(quorate.Invalid, match="another event loop"):
            asyncio.run(db.get(name))
        other.run_until_complete(db.close())


def test_value_that_needs_longer_than_an_attempt_and_a_ping_passes_a_slow_link(cluster, connect, name):
    value = bytes(10**6)
    with closing(SlowLink(cluster.nodes[0].address, bytes_per_second=220_000)) as link:
        db = connect("blocking", link.address)
        # The client must not learn the addresses that avoid the link.
        db._keys.sender.routes.take_turn_to_learn = lambda *_: False
        with db.watch(key=name) as watch:
            connect("blocking", cluster.endpoints).put(name, value)
            db.put(f"{name}/copy", value)
            assert next(event.value for event in watch if isinstance(event, quorate.Put)) == value


def test_more_watches_than_a_connection_takes_leave_room_for_a_burst_of_writes(cluster, connect, loop, name):
    async def burst(db):
        watches = await asyncio.gather(*(db.watch(key=f"{name}/w").__aenter__() for _ in range(1_030)))
        versions = await asyncio.gather(*(db.put(f"{name}/{number}", "v") for number in range(300)))
        return len(watches), len(versions)

    assert loop.call(burst, connect("asyncio", cluster.nodes[0].address).inner) == (1_030, 300)


# Runs `burst` until a stream has answered requests. Only the program decides when that stream ends.
BURSTS = """
    import asyncio, atexit, os, sys, quorate
    from concurrent.futures import ThreadPoolExecutor
    from quorate._rules import streams

    key, answered, receive = sys.argv[1], [], streams.RequestStream.receive
    streams.IDLE_MAX, streams.PAUSE_SHORT, streams.PAUSE_LONG = 3600, 0, 0

    def note_answers(stream, message, now):
        answered.extend(message[:1])
        receive(stream, message, now)

    streams.RequestStream.receive = note_answers
    # The function keeps the clients alive. The oldest grpcio logs an error if they end that late.
    atexit.register(setattr, streams.RequestStream, "receive", receive)

    def with_threads(db):
        answered.clear()
        with ThreadPoolExecutor(8) as pool:
            while not answered:
                list(pool.map(db.get, [key] * 32))

    async def with_tasks(db):
        answered.clear()
        while not answered:
            await asyncio.gather(*(db.get(key) for _ in range(32)))
"""


def output_after_bursts(cluster, program, name, before="", is_fork_clean=True):
    """The program must end by itself, and without a warning."""
    text = "\n".join(map(textwrap.dedent, [before, BURSTS, program]))
    result = subprocess.run(
        [sys.executable, "-c", text, name],
        env=cluster.environment,
        capture_output=True,
        text=True,
        timeout=PATIENCE,
    )
    # gRPC logs this at each fork after a call with asyncio.
    logged = [
        line for line in result.stderr.splitlines() if "skipping fork() handlers" not in line or is_fork_clean
    ]
    assert (result.returncode, logged) == (0, [])
    return result.stdout.split()


def test_program_with_open_streams_and_stopped_event_loops_ends_silently(cluster, name):
    program = """
        with_threads(quorate.connect(timeout=None))
        db = quorate.aio.connect(timeout=None)
        asyncio.run(with_tasks(db))
        for _ in range(2):
            loop = asyncio.new_event_loop()
            loop.run_until_complete(with_tasks(db))
            loop.close()
        print("done")
    """
    assert output_after_bursts(cluster, program, name) == ["done"]


def test_greenlets_share_a_stream_and_store_many_pairs(cluster, name):
    program = """
        db = quorate.connect(timeout=None)
        with_threads(db)
        print(db.put_many((f"{key}/{number}", "v") for number in range(300)))
    """
    patch = "from gevent import monkey; monkey.patch_all()"
    assert output_after_bursts(cluster, program, name, before=patch) == ["300"]


@pytest.mark.parametrize(
    "burst", ["with_threads(db)", "loop.run_until_complete(with_tasks(aio_db))"], ids=["blocking", "asyncio"]
)
def test_children_work_after_concurrent_requests_of_the_parent(cluster, name, burst):
    program = f"""
        db, aio_db = quorate.connect(timeout=None), quorate.aio.connect(timeout=None)
        loop = asyncio.new_event_loop()
        for _ in range(5):
            {burst}
            if not (child := os.fork()):
                with_threads(db)
                db.add(key, 1)
                os._exit(0)
            assert os.waitpid(child, 0)[1] == 0
        print(db.get(key).text)
    """
    assert output_after_bursts(cluster, program, name, is_fork_clean="aio" not in burst) == ["5"]


# Idle clients ask for the members all the time.
IDLE = """
    import socket, time
    from quorate import _idle
    from quorate._rules import routes, sender

    _idle.TICK, sender.IDLE_PAUSE, routes.LEARN_INTERVAL_MAX = 0.001, 0, 0

    def take_turn_to_learn(known, address, now):
        known._next_status_at[address] = now
        return True

    routes.Routes.take_turn_to_learn = take_turn_to_learn

    def learn_again(db):
        known = db._keys.sender.routes
        known.addresses, known._outdated_at = (known.current,), 0
        while len(known.addresses) < 3:
            time.sleep(0.01)
"""


def with_idle_rounds(program):
    return textwrap.dedent(IDLE) + textwrap.dedent(program)


@pytest.mark.parametrize("before", ["", "from gevent import monkey; monkey.patch_all()"], ids=["", "gevent"])
def test_program_ends_silently_while_idle_clients_ask_for_the_members(cluster, name, before):
    program = """
        db = quorate.connect(timeout=None)
        db.get(key)
        learn_again(db)
        silent = socket.create_server(("127.0.0.1", 0))
        waiting = quorate.connect(f"127.0.0.1:{silent.getsockname()[1]}", timeout=0.1)
        try:
            waiting.get(key)
        except quorate.Unavailable:
            time.sleep(0.1)
            print("done")
    """
    assert output_after_bursts(cluster, with_idle_rounds(program), name, before=before) == ["done"]


def test_idle_client_learns_the_members_after_its_event_loop(cluster, name):
    first = "db = quorate.aio.connect(timeout=None); print(asyncio.run(db.add(key, 1)))"
    assert output_after_bursts(cluster, first + with_idle_rounds("learn_again(db)"), name) == ["1"]


def test_children_of_an_idle_client_learn_the_members_too(cluster, name):
    program = """
        db = quorate.connect(timeout=None)
        db.get(key)
        for _ in range(5):
            learn_again(db)
            if not (child := os.fork()):
                learn_again(db)
                db.add(key, 1)
                os._exit(0)
            assert os.waitpid(child, 0)[1] == 0
        print(db.get(key).text)
    """
    assert output_after_bursts(cluster, with_idle_rounds(program), name) == ["5"]
