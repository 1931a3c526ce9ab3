"""Clusters with TLS, as child processes on a loopback address of their own."""

import http.client
import itertools
import json
import os
import random
import shutil
import signal
import socket
import ssl
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[2]
AS_ROOT = "--tls-dir certs/node"
ZONES = ("a", "b", "c")
SMALL = "--cache-bytes 16MiB --log-segment-bytes 8MiB"
# The preface of HTTP/2, and empty settings.
HTTP2_OPENING = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0"


def host_and_port(address: str) -> tuple[str, int]:
    host, port = address.split(":")
    return host, int(port)


class Site:
    """The directory, the certificates and the processes of one run."""

    def __init__(self, directory: Path, patience: int, cleanup: ExitStack) -> None:
        self.directory = directory
        self.patience = patience
        self.token_file = directory / "token"
        self.quorate = os.path.abspath(os.environ["QUORATE_BINARY"])
        # No other program takes the port of a stopped node there.
        self.host = f"127.{random.randint(64, 254)}.{random.randint(0, 255)}.{random.randint(1, 254)}"
        self.node_numbers = itertools.count(1)
        self.cleanup = cleanup
        # The variables of the user could name another cluster.
        self._variables = {name: text for name, text in os.environ.items() if not name.startswith("QUORATE_")}
        self._variables["PYTHONPATH"] = str(CHECKOUT / "clients/python/src")

        directory.mkdir()
        cleanup.callback(shutil.rmtree, directory / "data", ignore_errors=True)
        self.run("cert node node")

    def command(self, words: str) -> list[str]:
        return [self.quorate, *words.split()]

    def spawn(self, name: str, command: list[str]) -> subprocess.Popen[bytes]:
        """The process writes to NAME.out and NAME.log, and is killed at the end of the run."""
        with (
            open(self.directory / f"{name}.out", "wb") as out,
            open(self.directory / f"{name}.log", "ab") as log,
        ):
            process = subprocess.Popen(
                command,
                cwd=self.directory,
                env=self._variables,
                stdin=subprocess.PIPE,
                stdout=out,
                stderr=log,
            )
        self.cleanup.enter_context(process)
        self.cleanup.callback(process.kill)
        return process

    def attempt(self, words: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self.command(words),
            cwd=self.directory,
            env=self._variables,
            capture_output=True,
            text=True,
            timeout=2 * self.patience,
        )

    def run(self, words: str) -> str:
        result = self.attempt(words)
        assert result.returncode == 0, f"quorate {words}: {result.stderr}"
        return result.stdout

    def wait_until(self, condition: Callable[[], bool], what: str) -> None:
        deadline = time.monotonic() + self.patience
        while not condition():
            assert time.monotonic() < deadline, f"waited {self.patience} s until {what}"
            time.sleep(0.3)


class Node:
    def __init__(self, site: Site, zone: str = "") -> None:
        self._site = site
        self.zone = zone
        number = next(site.node_numbers)
        self.name = f"n{number}"
        self.address = f"{site.host}:{17400 + number}"
        self.node_address = f"{site.host}:{17500 + number}"
        self.listen_node_address = self.node_address
        self._http_address = f"{site.host}:{17600 + number}"
        self.cluster_flags = ""

    def start(self) -> None:
        words = (
            f"serve --name {self.name} --data-dir data/{self.name} {AS_ROOT} {self.cluster_flags} "
            f"--listen-client {self.address} --listen-node {self.listen_node_address} "
            f"--listen-http {self._http_address} --stop-on-stdin-close"
        )
        if self.zone:
            words += f" --labels zone={self.zone} {SMALL}"
        self._process = self._site.spawn(self.name, self._site.command(words))

    def wait_until_ready(self) -> None:
        health = f"health --endpoints {self.address} {AS_ROOT}"
        self._site.wait_until(lambda: self._site.attempt(health).returncode == 0, f"{self.name} is ready")

    def stop(self) -> None:
        self._process.terminate()
        self._process.wait(self._site.patience)

    def freeze(self) -> None:
        self._process.send_signal(signal.SIGSTOP)

    def thaw(self) -> None:
        self._process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def has_connection(self, from_port: int, to_port: int) -> bool:
        """Whether one of the sockets of the process has these ports."""
        files = set()
        with suppress(OSError):
            for descriptor in Path(f"/proc/{self._process.pid}/fd").iterdir():
                with suppress(OSError):
                    files.add(os.readlink(descriptor))

        rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines()[1:])
        ports = [f"{from_port:04X}", f"{to_port:04X}"]
        return any([row[1][-4:], row[2][-4:]] == ports and f"socket:[{row[9]}]" in files for row in rows)

    def open_idle_connection(self) -> socket.socket:
        tls = self._tls()
        tls.set_alpn_protocols(["h2"])
        connection = tls.wrap_socket(socket.create_connection(host_and_port(self.address)))
        connection.sendall(HTTP2_OPENING)
        return connection

    def write_count(self) -> int:
        """The writes that the node has answered."""
        return self._count("quorate_requests_total", 'kind="write"')

    def refusal_count(self) -> int:
        """The calls that the node has refused because of a limit."""
        return self._count("quorate_calls_refused_total")

    def _count(self, metric: str, label: str = "") -> int:
        with closing(http.client.HTTPSConnection(self._http_address, context=self._tls())) as connection:
            connection.request("GET", "/metrics")
            lines = connection.getresponse().read().decode().splitlines()

        counters = [line for line in lines if line.startswith(metric)]
        assert counters, f"{self.name} has no counter {metric}"
        return sum(int(line.split()[-1]) for line in counters if label in line)

    def _tls(self) -> ssl.SSLContext:
        certificates = self._site.directory / "certs/node"
        tls = ssl.create_default_context(cafile=certificates / "ca.crt")
        tls.load_cert_chain(certificates / "tls.crt", certificates / "tls.key")
        tls.check_hostname = False
        return tls


@dataclass(frozen=True)
class ClusterState:
    versions: dict[str, int]
    """Of all keys."""
    last_change: int
    """The version that the programs must reach."""

    def watched(self) -> set[str]:
        return {key for key in self.versions if key.startswith("watched/")}


class Cluster:
    def __init__(self, site: Site, size: int, has_zones: bool = False) -> None:
        self._site = site
        self._zones = itertools.cycle(ZONES if has_zones else [""])
        self.nodes = [Node(site, next(self._zones)) for _ in range(size)]
        self._cluster_token = self.nodes[0].name
        members = ",".join(f"{node.name}={node.node_address}" for node in self.nodes)
        self._start(self.nodes, f"--initial-cluster {members}")

    @property
    def flags(self) -> str:
        return f"--endpoints {','.join(node.address for node in self.nodes)} {AS_ROOT}"

    def run(self, words: str) -> str:
        return self._site.run(f"{words} {self.flags} --timeout {self._site.patience}s")

    def state(self, last_change: int = 0, flags: str = "") -> ClusterState:
        entries = map(json.loads, self.run(f"scan --start a -o json{flags}").splitlines())
        return ClusterState({entry["key"]: int(entry["version"]) for entry in entries}, last_change)

    def grow(self, count: int) -> None:
        added = [Node(self._site, next(self._zones)) for _ in range(count)]
        self._start(added, f"--join {self.nodes[0].node_address}")
        self.nodes += added

    def decommission(self, leaving: list[Node]) -> None:
        self.nodes = [node for node in self.nodes if node not in leaving]
        with ThreadPoolExecutor() as pool:
            list(pool.map(self.run, [f"node decommission {node.name}" for node in leaving]))

    def freeze(self, zone: str) -> None:
        """Later commands use only the other nodes."""
        for node in self.nodes:
            if node.zone == zone:
                node.freeze()
        self.nodes = [node for node in self.nodes if node.zone != zone]

    def move_to(self, addresses: list[str]) -> None:
        """Restarts the nodes with the first of these client addresses."""
        for node, address in zip(self.nodes, addresses, strict=False):
            node.stop()
            node.address = address
            node.start()
        for node in self.nodes:
            node.wait_until_ready()

    def kill(self) -> None:
        for node in self.nodes:
            node.kill()

    def _start(self, nodes: list[Node], flags: str) -> None:
        for node in nodes:
            node.cluster_flags = f"{flags} --initial-cluster-token {self._cluster_token}"
            node.start()
        for node in nodes:
            node.wait_until_ready()
