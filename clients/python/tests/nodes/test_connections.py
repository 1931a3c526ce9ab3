"""When a client opens connections."""

import socket
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import grpc
import pytest

import quorate
from quorate._connections import Connections
from quorate._rules.settings import settings_of
from quorate._transport import Transport, Use

from .cluster import PATIENCE
from .relay import Relay


def test_client_connects_at_its_first_request_and_keeps_the_connection(cluster, connect, kind, name):
    with closing(Relay(cluster.nodes[0].address, b"no request has this text")) as relay:
        db = connect(kind, relay.address)
        assert relay.connections == 0
        assert [db.session().add(name, 1) for _ in range(20)] == list(range(1, 21))
        # A busy machine can miss a keepalive ping.
        assert 1 <= relay.connections <= 3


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


def test_no_connection_gets_more_calls_than_a_proxy_takes():
    address = "127.0.0.1:7400"
    # A channel connects only at its first call.
    connections = Connections(Transport(settings_of({}, address, None, None, None, None)), grpc)
    calls = Counter(connections.take(address, use) for use in Use for _ in range(250))
    for channel in connections.close():
        channel.close()
    assert max(calls.values()) == 100


def test_error_at_the_http_port_names_the_right_port(cluster, connect, kind):
    db = connect(kind, cluster.nodes[0].http_address, timeout=3)
    with pytest.raises(quorate.Unavailable, match=r"port for HTTP .*; use the port for clients, 7400"):
        db.get("k")
