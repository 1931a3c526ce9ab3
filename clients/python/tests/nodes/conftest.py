"""The clusters and clients of the tests. Tests share a cluster, and each uses keys of its own."""

import os
import shutil
import time
from contextlib import ExitStack
from functools import partial
from uuid import uuid4

import grpc
import pytest

from quorate._rules import streams
from quorate.v1.kv_pb2 import GetRequest
from quorate.v1.kv_pb2_grpc import KvStub

from . import clients
from .cluster import PATIENCE, Cluster, wait_until


@pytest.fixture(scope="session")
def program():
    path = os.environ.get("QUORATE_BINARY")
    assert path, "set QUORATE_BINARY to the path of the program quorate"
    return os.path.abspath(path)


@pytest.fixture(scope="session")
def shared_cluster(program, tmp_path_factory):
    directory = tmp_path_factory.mktemp("cluster")
    with Cluster(program, directory, size=3) as cluster:
        cluster.run("placement", "set", "merge_bytes", "0")
        cluster.split("h")
        cluster.split("p")
        for node in cluster.nodes:
            wait_until(partial(knows_all_releases, node), f"{node.name} knows the releases of all nodes")
        yield cluster
    # The logs stay for the analysis of a failure.
    for node in cluster.nodes:
        shutil.rmtree(directory / node.name)


def knows_all_releases(node):
    """Until then, a new node refuses reads at a timestamp."""
    request = GetRequest(key=b"k", freshness={"at": int(time.time() * 1000) << 16})
    with grpc.insecure_channel(node.address, [("grpc.enable_http_proxy", 0)]) as channel:
        return KvStub(channel).Get.future(request, timeout=10).exception() is None


@pytest.fixture
def cluster(shared_cluster):
    """Three nodes with three shards, which begin at "h" and "p"."""
    yield shared_cluster
    if any(node.is_disturbed for node in shared_cluster.nodes):
        shared_cluster.recover()


@pytest.fixture(scope="session")
def hashed(shared_cluster):
    shared_cluster.run("keyspace", "create", "zhashed", "--hash", "--buckets", "4", "--parts", "2")
    return "zhashed"


@pytest.fixture(scope="session")
def loop():
    loop = clients.Loop()
    yield loop
    loop.close()


@pytest.fixture
def connect(loop):
    """Creates clients, and closes them after the test."""

    def connect(kind, endpoints, timeout=PATIENCE, **options):
        return stack.enter_context(clients.connect(kind, loop, endpoints, timeout=timeout, **options))

    with ExitStack() as stack:
        yield connect


@pytest.fixture(params=clients.KINDS)
def kind(request):
    return request.param


@pytest.fixture
def db(cluster, connect, kind):
    return connect(kind, cluster.endpoints)


@pytest.fixture
def name():
    """A text that no other test has in its keys."""
    return uuid4().hex[:12]


@pytest.fixture
def streaming(monkeypatch):
    """Even a request alone uses a stream. That stays open, and is soon replaced after a failure."""
    monkeypatch.setattr(streams, "CONCURRENT_MIN", 1)
    monkeypatch.setattr(streams, "IDLE_MAX", PATIENCE)
    monkeypatch.setattr(streams, "PAUSE_LONG", streams.PAUSE_SHORT)
