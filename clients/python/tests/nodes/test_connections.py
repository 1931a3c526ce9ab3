"""When a client opens connections."""

import gc
import select
import socket
import weakref
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import grpc
import pytest

import quorate
from quorate import _idle, _transport
from quorate._connections import Connections
from quorate._rules import routes, sender
from quorate._rules.settings import settings_of
from quorate._transport import Transport, Use

from . import clients
from .cluster import PATIENCE, wait_until
from .relay import Firewall, Relay


def test_client_connects_at_its_first_request_and_keeps_the_connection(cluster, connect, kind, name):
    with closing(Relay(cluster.nodes[0].address, b"no request has this text")) as relay:
        db = connect(kind, relay.address)
        assert relay.connections == 0
        assert [db.session().add(name, 1) for _ in range(20)] == list(range(1, 21))
        # A busy machine can miss a keepalive ping.
        assert 1 <= relay.connections <= 3


def test_only_address_gets_a_new_connection_after_a_silent_attempt(cluster, connect, kind, monkeypatch):
    # Neither a ping nor a search may replace the connection.
    monkeypatch.setattr(_transport, "_PING_TIMEOUT_MS", 2 * PATIENCE * 1000)
    monkeypatch.setattr(routes.Routes, "learn", lambda *_: None)
    with closing(Firewall(cluster.nodes[0].address)) as firewall:
        db = connect(kind, firewall.address)
        db.get("none")
        firewall.forget()
        assert db.with_timeout(20).get("none") is None


def test_client_keeps_trying_a_failed_node_at_short_intervals(connect):
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        # With the default intervals of gRPC, which grow, the last attempts would be more than a minute apart.
        listener.settimeout(30)
        db = connect("blocking", f"127.0.0.1:{listener.getsockname()[1]}")
        with closing(db):
            request = pool.submit(db.get, "k")
            for _ in range(15):
                listener.accept()[0].close()
        assert request.exception(PATIENCE).reason == "CLOSED"


def test_search_passes_silent_endpoints_and_closes_its_connections(cluster, connect, kind, name):
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(8)]
        silent = [f"127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]
        db = connect(kind, [*silent, cluster.nodes[0].address])
        with ThreadPoolExecutor() as pool:
            assert sorted(pool.map(lambda _: db.add(name, 1), range(4))) == [1, 2, 3, 4]

        assert len(select.select(listeners[1:], [], [], 0)[0]) >= 2
        assert not any(each for (_, use), each in db._driver._connections._open.items() if use is Use.PROBE)


def test_idle_client_learns_the_members_and_can_be_dropped(cluster, loop, kind, monkeypatch):
    monkeypatch.setattr(_idle, "TICK", 0.02)
    monkeypatch.setattr(sender, "IDLE_PAUSE", 0)
    monkeypatch.setattr(routes, "LEARN_INTERVAL_MAX", 0.1)
    db = clients.connect(kind, loop, cluster.nodes[0].address, timeout=PATIENCE)
    db.get("k")
    known = db._keys.sender.routes
    known.addresses = (known.current,)
    wait_until(lambda: len(known.addresses) == 3, "the client knows all nodes again")

    driver = weakref.ref(db._driver)
    del db
    wait_until(lambda: gc.collect() >= 0 and driver() is None, "the client is collected")


def test_no_connection_gets_more_calls_than_a_proxy_takes():
    address = "127.0.0.1:7400"
    # A channel connects only at its first call.
    connections = Connections(Transport(settings_of({}, address, None, None, None, None)), grpc)
    assert connections.take(address, Use.DIRECT) is None
    connections.add_direct(address)
    calls = Counter(connections.take(address, use) for use in Use for _ in range(250))
    for channel in connections.close():
        channel.close()
    assert max(calls.values()) == 100


def test_error_at_the_http_port_names_the_right_port(cluster, connect, kind):
    db = connect(kind, cluster.nodes[0].http_address, timeout=3)
    with pytest.raises(quorate.Unavailable, match=r"port for HTTP .*; use the port for clients, 7400"):
        db.get("k")
