"""`quorate.testing` in a project of its own."""

import asyncio
import os
import subprocess
import sys

import grpc
import pytest

from quorate.testing import Cluster, ClusterError
from quorate.v1.kv_pb2 import SCAN_MOMENT_PER_SHARD, ScanRequest
from quorate.v1.kv_pb2_grpc import KvStub

from .cluster import PATIENCE

FAILING_TEST = f"""
pytest_plugins = ["quorate.testing"]

def test_it(quorate_cluster):
    db = quorate_cluster.connect(timeout={PATIENCE})
    db.put(b"a \\xff", "stored")
    quorate_cluster.restart(quorate_cluster.kill_leader(b"a \\xff"))
    quorate_cluster.kill(db.get(b"a \\xff").text)
"""


def run_pytest(directory, source):
    (directory / "test_it.py").write_text(source)
    environment = {**os.environ, "TMPDIR": str(directory), "QUORATE_TLS_DIR": "of-another-cluster"}
    command = [sys.executable, "-m", "pytest"]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True).stdout


def test_a_failed_test_shows_the_logs_and_leaves_no_files(tmp_path):
    output = run_pytest(tmp_path, FAILING_TEST)
    assert 'ClusterError: there is no node "stored"' in output
    assert "--- end of the log of n3" in output
    assert not list(tmp_path.glob("quorate-test-*"))


def test_pytest_loads_the_package_only_if_a_project_asks_for_it(tmp_path):
    assert "1 passed" in run_pytest(
        tmp_path, "import sys\ndef test_it(): assert 'quorate' not in sys.modules"
    )


def test_split_and_connect_async_ignore_the_environment(monkeypatch):
    async def write(cluster):
        async with cluster.connect_async(timeout=PATIENCE) as db:
            await db.put_many(dict.fromkeys("!kz", "v"))

    with Cluster(nodes=1) as cluster:
        monkeypatch.setenv("QUORATE_TLS_DIR", "of-another-cluster")
        for key in (b"-\0\xff", "m", "m"):
            cluster.split(key)
        asyncio.run(write(cluster))
        with grpc.insecure_channel(cluster.endpoints, [("grpc.enable_http_proxy", 0)]) as channel:
            pages = list(KvStub(channel).Scan(ScanRequest(moment=SCAN_MOMENT_PER_SHARD), timeout=PATIENCE))
    assert [page.resume.start for page in pages] == [b"-\0\xff", b"m", b""]


def test_a_failed_start_names_its_cause(monkeypatch):
    with pytest.raises(ClusterError, match="--nodes"):
        Cluster(nodes=10)

    monkeypatch.setenv("QUORATE_BINARY", "no-such-program")
    with pytest.raises(ClusterError, match="set QUORATE_BINARY"):
        Cluster()
