"""Nodes as child processes, and waits for conditions."""

import os
import random
import signal
import socket
import subprocess
import time
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from pathlib import Path

# A debug build on a busy machine is slow. Only a failing test waits this long.
PATIENCE = 120


def wait_until(condition, what):
    deadline = time.monotonic() + PATIENCE
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {PATIENCE} s until {what}"
        time.sleep(0.05)
    return result


def clean_environment():
    """Without the variables of the user, which could name another cluster."""
    return {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}


def free_addresses(count):
    """Addresses on a loopback host of their own, so that no other program takes the port of a killed node."""
    host = f"127.{random.randint(64, 254)}.{random.randint(0, 255)}.{random.randint(1, 254)}"
    with ExitStack() as stack:
        listeners = [stack.enter_context(socket.create_server((host, 0))) for _ in range(count)]
        return [f"{host}:{listener.getsockname()[1]}" for listener in listeners]


class Node:
    def __init__(self, program, directory, name):
        self.name = name
        self.address, self.node_address, self.http_address = free_addresses(3)
        self.log = directory / f"{name}.log"
        self.command = [program, "serve", "--name", name, "--data-dir", directory / name]
        self.command += ["--listen-client", self.address, "--listen-node", self.node_address]
        self.command += ["--cache-bytes", "64MiB"]
        # The node ends with this process, however that ends.
        self.command += ["--listen-http", self.http_address, "--stop-on-stdin-close"]
        self.process = None
        self.is_disturbed = False

    def start(self):
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                self.command, stdin=subprocess.PIPE, stdout=log, stderr=log, env=clean_environment()
            )

    def kill(self):
        self._end(signal.SIGKILL)

    def stop(self):
        self._end(signal.SIGTERM)

    def pause(self):
        self.is_disturbed = True
        self.process.send_signal(signal.SIGSTOP)
        os.waitid(os.P_PID, self.process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def recover(self):
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGCONT)
        else:
            assert self.is_disturbed, f"{self.name} has ended by itself:\n{self.log.read_text()[-4000:]}"
            self.start()
        self.is_disturbed = False

    def metric(self, name):
        """The sum of all its series."""
        with closing(HTTPConnection(self.http_address, timeout=PATIENCE)) as connection:
            connection.request("GET", "/metrics")
            lines = connection.getresponse().read().decode().splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(name))

    def _end(self, number):
        self.is_disturbed = True
        self.process.send_signal(number)
        self.process.wait(PATIENCE)
        self.process.stdin.close()


class Cluster:
    def __init__(self, program, directory, size, has_tls=False):
        self.program = program
        self.nodes = [Node(program, directory, f"n{number + 1}") for number in range(size)]
        self.endpoints = ",".join(node.address for node in self.nodes)
        self.certificates = Path(directory, "certs")
        self.environment = {**clean_environment(), "QUORATE_ENDPOINTS": self.endpoints}
        members = ",".join(f"{node.name}={node.node_address}" for node in self.nodes)
        for node in self.nodes:
            node.command += ["--initial-cluster", members, "--initial-cluster-token", "python"]
        if has_tls:
            self._create_certificates()

    def __enter__(self):
        with ExitStack() as stack:
            for node in self.nodes:
                node.start()
                stack.callback(node.kill)
            self.recover()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_):
        self._stack.close()

    def recover(self):
        """Resumes or restarts all nodes, and waits until each of them serves requests."""
        for node in self.nodes:
            node.recover()
        for node in self.nodes:
            self.run("scan", "--prefix", "none/", "--endpoints", node.address)
            wait_until(lambda node=node: self._is_ready(node), f"{node.name} is ready")

    def run(self, *arguments):
        """Repeats a command until it succeeds, as an administrator would after an election."""
        deadline = time.monotonic() + PATIENCE
        while (result := self.attempt(*arguments)).returncode != 0:
            assert time.monotonic() < deadline, f"quorate {arguments}: {result.stderr}"
            time.sleep(0.2)
        return result.stdout

    def attempt(self, *arguments):
        command = [self.program, *arguments]
        return subprocess.run(command, env=self.environment, capture_output=True, text=True, timeout=PATIENCE)

    def stream_requests(self):
        """The requests that have arrived in streams at the nodes that run now."""
        running = (node for node in self.nodes if not node.is_disturbed)
        return sum(node.metric("quorate_stream_requests_total") for node in running)

    def split(self, key):
        self._change_shards(lambda: key in self.shard_starts(), "split", "--at", key)

    def merge(self, left, right):
        """Merges the shard of the key `left` with the one that begins at `right`."""
        self._change_shards(lambda: right not in self.shard_starts(), "merge", left)

    def shard_starts(self):
        return [line.split()[1] for line in self.run("shard", "list", "--wide").splitlines() if line.strip()]

    def _change_shards(self, is_done, *arguments):
        """A command that has failed may still have changed the shards, so it is not simply repeated."""
        wait_until(lambda: is_done() or self.attempt("shard", *arguments).returncode == 0, arguments)

    def _is_ready(self, node):
        return self.attempt("health", "--endpoints", node.address).returncode == 0

    def _create_certificates(self):
        self.run("cert", "node", "--dir", self.certificates, *(node.name for node in self.nodes))
        self.run("cert", "client", "--dir", self.certificates, "client")
        self.environment["QUORATE_TLS_DIR"] = str(self.certificates / "n1")
        for node in self.nodes:
            node.command += ["--tls-dir", self.certificates / node.name]
