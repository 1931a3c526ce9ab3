"""A cluster of real nodes for one test, which can kill and pause them. It runs `quorate dev --temporary`.

For the fixture `quorate_cluster`, write `pytest_plugins = ["quorate.testing"]` in `conftest.py`.
PYTEST_DONT_REWRITE
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import threading
from collections.abc import Generator, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import quote

from quorate import aio
from quorate._rules import arguments
from quorate._rules.settings import Settings, settings_of
from quorate.client import Client, _client_of
from quorate.types import Time

_LOG_LINES_SHOWN = 30
_ADVICE = "put the program from the archive of a release into PATH, or set QUORATE_BINARY to its path"


class ClusterError(Exception):
    """The cluster did not start, or a command for it has failed."""


@dataclass(frozen=True)
class Node:
    """A node, with its addresses for gRPC, the console, the HTTP API and the etcd API."""

    name: str
    client: str
    http: str
    api: str
    etcd: str
    log: Path


class Cluster:
    """A new cluster on free ports. `close` removes its processes and files, and so does a kill of the test.

    The program is `QUORATE_BINARY`, or `quorate` in `PATH`.
    """

    endpoints: str
    """The addresses of all nodes, for `QUORATE_ENDPOINTS` of another program."""
    nodes: list[Node]

    def __init__(self, nodes: int = 3) -> None:
        """Starts 1 to 9 nodes, and waits until they are ready."""
        self._lock = threading.Lock()
        self._unread_answers = 0
        program = os.environ.get("QUORATE_BINARY") or "quorate"
        # The test may change its directory or `PATH` before `split` runs the program again.
        found = shutil.which(program)
        self._program = program if found is None else os.path.abspath(found)
        with ExitStack() as stack:
            self._process = stack.enter_context(_spawn(self._program, nodes))
            # Closing the input is not enough if the test has forked a child, which has a copy of it.
            stack.callback(self._process.terminate)
            description = self._read()
            self._cleanup = stack.pop_all()

        self.endpoints = description["endpoints"]
        self.nodes = [
            Node(node["name"], node["client"], node["http"], node["api"], node["etcd"], Path(node["log"]))
            for node in description["nodes"]
        ]

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        if error_type is not None:
            print(self.logs(), file=sys.stderr)
        self.close()

    def close(self) -> None:
        """Closes the clients, kills the nodes and removes their data."""
        with suppress(BrokenPipeError):
            self._cleanup.close()

    def connect(self, *, timeout: Time | None = 10) -> Client:
        """A new client. It ignores variables such as `QUORATE_TLS_DIR`, which belong to another cluster."""
        return self._cleanup.enter_context(_client_of(self._settings(timeout)))

    def connect_async(self, *, timeout: Time | None = 10) -> aio.Client:
        """The same for asyncio. Use it in `async with`, because the cluster cannot close it."""
        return aio._client_of(self._settings(timeout))

    def split(self, key: str | bytes) -> None:
        """Makes a shard begin at a key, unless one does. Turns merging off, so that the shards stay apart."""
        at = arguments.key(key).hex()
        self._run("placement", "set", "merge_bytes", "0")
        self._run("shard", "split", "--hex", "--at", at)

    def leader(self, key: str | bytes, *, keyspace: str = "") -> str:
        """The name of the node that leads the shard of a key."""
        return self._ask("leader", key, keyspace)

    def kill_leader(self, key: str | bytes, *, keyspace: str = "") -> str:
        """Kills the node that leads the shard of a key, and returns its name."""
        return self._ask("kill-leader", key, keyspace)

    def kill(self, node: str) -> None:
        """Ends a node with SIGKILL. It stays down until its restart."""
        self._ask("kill", node)

    def pause(self, node: str) -> None:
        """Stops a node with SIGSTOP. Its connections stay open, but it does not answer."""
        self._ask("pause", node)

    def resume(self, node: str) -> None:
        """Lets a paused node continue."""
        self._ask("resume", node)

    def restart(self, node: str) -> None:
        """Starts a node again with its data and addresses. If a majority runs, waits until it is ready."""
        self._ask("restart", node)

    def logs(self) -> str:
        """The end of the log of each node. Empty after `close`."""
        lines = []
        for node in self.nodes:
            with suppress(FileNotFoundError):
                log = node.log.read_text(errors="replace").splitlines()
                lines += [f"--- end of the log of {node.name}", *log[-_LOG_LINES_SHOWN:]]
        return "\n".join(lines)

    def _settings(self, timeout: Time | None) -> Settings:
        return settings_of({}, self.endpoints, timeout, cluster=None, tls_dir=None, token=None)

    def _run(self, *words: str) -> None:
        variables = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
        command = [self._program, "--endpoints", self.endpoints, *words]
        result = subprocess.run(
            command, env=variables, stdin=subprocess.DEVNULL, capture_output=True, encoding="utf-8"
        )
        if result.returncode != 0:
            raise ClusterError(f"quorate {' '.join(words)}: {result.stderr.strip()}")

    def _ask(self, *words: str | bytes) -> str:
        with self._lock:
            # `_read` reports why the program has ended.
            with suppress(BrokenPipeError):
                print(*(quote(word) for word in words), file=self._process.stdin, flush=True)
            # An interrupted call leaves its answer in the pipe.
            self._unread_answers += 1
            while self._unread_answers:
                answer = self._read()
                self._unread_answers -= 1

        if "error" in answer:
            raise ClusterError(answer["error"])
        return str(answer["node"])

    def _read(self) -> Any:
        assert self._process.stdout and self._process.stderr
        line = self._process.stdout.readline()
        if not line:
            raise ClusterError(f"quorate dev has ended: {self._process.stderr.read().strip()}")
        return json.loads(line)


def _spawn(program: str, nodes: int) -> subprocess.Popen[str]:
    try:
        return subprocess.Popen(
            [program, "dev", "--temporary", "-o", "json", "--nodes", str(nodes)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            encoding="utf-8",
            # In its own group, the program survives a kill of the test's group, and can remove its files.
            start_new_session=True,
        )
    except OSError as error:
        raise ClusterError(f"start {program}: {error.strerror}; {_ADVICE}") from None


# `Cluster` also works without pytest.
with suppress(ImportError):
    import pytest

    _CLUSTER = pytest.StashKey[Cluster]()

    @pytest.fixture
    def quorate_cluster(request: pytest.FixtureRequest) -> Iterator[Cluster]:
        """Three new nodes. If the test fails, its report has the end of their logs."""
        with Cluster() as cluster:
            request.node.stash[_CLUSTER] = cluster
            yield cluster

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, None]:
        report = (yield).get_result()
        if report.failed and _CLUSTER in item.stash:
            report.sections.append(("Quorate nodes", item.stash[_CLUSTER].logs()))
