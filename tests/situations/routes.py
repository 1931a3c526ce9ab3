"""The situations of applications that send their writes to the leader, past their own node.

Each situation has a new cluster, in which the second of three nodes leads. The first endpoint of the
applications is the advertised address of the first node. Each acknowledged write must be one version.
"""

import json
import socket
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from itertools import pairwise

from clusters import AS_ROOT, Cluster, Node, Site, host_and_port
from programs import WRITES_AT_ONCE, BusyWriter, Settings, Standby

# Also the limit for the longest wait, since an application ends after an error.
TIMEOUT = 30
# An application that opens more connections to a silent address in one situation has no pauses between them.
CONNECTIONS_MAX = 20
CLIENT_CONNECTIONS_MAX = 8
# An application with more refused calls in one situation keeps using a leader that has no room for it.
REFUSALS_MAX = 20
ROLE = "role set app --all-keys --read --level operate"


class SilentPort:
    """Accepts connections, and answers nothing."""

    def __init__(self, site: Site) -> None:
        self._listener = site.cleanup.enter_context(socket.create_server((site.host, 0)))
        self.address = f"{site.host}:{self._listener.getsockname()[1]}"
        self.connections: list[socket.socket] = []
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                self.connections.append(self._listener.accept()[0])


class NodeRelay:
    """Takes over the node port of a stopped node. While `cut` is set, nothing passes from or to `victim`."""

    def __init__(self, site: Site, node: Node, victim: Node, cut: threading.Event) -> None:
        self._node, self._victim, self._cut = node, victim, cut
        self._port = host_and_port(node.node_address)[1]
        node.listen_node_address = f"{site.host}:{self._port + 200}"
        self._listener = site.cleanup.enter_context(socket.create_server(host_and_port(node.node_address)))
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._serve, args=self._listener.accept(), daemon=True).start()

    def _serve(self, caller: socket.socket, origin: tuple[str, int]) -> None:
        is_affected = self._node is self._victim or self._victim.has_connection(origin[1], self._port)
        target = host_and_port(self._node.listen_node_address)
        with suppress(OSError), caller, socket.create_connection(target) as node:
            answers = threading.Thread(target=self._copy, args=(node, caller, is_affected), daemon=True)
            answers.start()
            self._copy(caller, node, is_affected)
            answers.join()

    def _copy(self, source: socket.socket, target: socket.socket, is_affected: bool) -> None:
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65_536):
                while is_affected and self._cut.is_set():
                    time.sleep(0.1)
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)


class Stage:
    """The cluster and the applications of one situation."""

    def __init__(self, site: Site, writers: list[BusyWriter]) -> None:
        self.site = site
        self.writers = writers
        self.cluster = Cluster(site, size=3)
        self.own, self.leader, self.third = self.cluster.nodes
        self.settings = Settings(self.own.address, TIMEOUT, TIMEOUT)
        # The cluster that has replaced the first one, and a version between its copies and its own writes.
        self.successor: tuple[Cluster, int] | None = None

        self.cluster.run(f"{ROLE} --write")
        site.token_file.write_text(self.cluster.run("user create app --role app --token"))
        self.cluster.run("placement pause")
        self._move_leader(self.leader.name)

    def leader_silent(self) -> None:
        """When the former leader continues, it finds requests that were repeated elsewhere."""
        self._start_with_routes()
        self.leader.freeze()
        self._wait_for_writes()
        self.leader.thaw()
        self.leader.wait_until_ready()
        self._wait_for_writes()

    def leader_cut_off(self) -> None:
        """The applications still reach the leader, but the other nodes do not."""
        cut = threading.Event()
        for node in self.cluster.nodes:
            node.stop()
            NodeRelay(self.site, node, self.leader, cut)
            node.start()
            node.wait_until_ready()
        self._move_leader(self.leader.name)
        self._start_with_routes()

        cut.set()
        health = f"health --endpoints {self.leader.address} {AS_ROOT}"
        self._wait(lambda: self.site.attempt(health).returncode != 0, "the leader has lost its majority")
        self._wait_for_writes()
        cut.clear()
        self.leader.wait_until_ready()
        self._wait_for_writes()

    def leader_full(self) -> None:
        """The leader has reached its limit of client connections. Their own node has room."""
        self.leader.stop()
        self.leader.cluster_flags += f" --client-connections-max {CLIENT_CONNECTIONS_MAX}"
        self.leader.start()
        self.leader.wait_until_ready()
        self._move_leader(self.leader.name)

        with ExitStack() as held:
            for _ in range(CLIENT_CONNECTIONS_MAX):
                held.enter_context(self.leader.open_idle_connection())
            self._start()
            self._wait(lambda: self.leader.refusal_count() > 0, "one has tried the leader")
            for _ in range(20):
                self._wait_for_writes()

            refusals = self.leader.refusal_count()
            assert refusals <= REFUSALS_MAX * len(self.writers), f"the leader has refused {refusals} calls"

    def addresses_unreachable(self) -> None:
        """The address of the first leader is silent, and that of the next one refuses connections."""
        silent = SilentPort(self.site)
        for node, address in ((self.leader, silent.address), (self.third, f"{self.site.host}:17399")):
            node.stop()
            node.cluster_flags += f" --advertise-client {address}"
            node.start()
            node.wait_until_ready()
        self._move_leader(self.leader.name)

        # Commands learn the address too.
        earlier = len(silent.connections)
        self._start()
        self._wait(lambda: len(silent.connections) >= earlier + len(self.writers), "all have tried it")
        self._wait_for_writes()
        tries = len(silent.connections) - earlier
        assert tries <= CONNECTIONS_MAX * len(self.writers), f"{tries} connections to the silent address"

        self._move_leader(self.third.name)
        self._wait_for_writes()

    def promoted_beside_source(self) -> None:
        """The standby gets the endpoint. The former cluster keeps its leader and its majority."""
        standby = Standby(self.site)
        standby.start(self.cluster, self.settings)
        self.site.wait_until(standby.has_begun, "the standby is complete")
        self._start_with_routes()
        successor = standby.target
        successor.run("standby promote --planned --drill")
        self.successor = (successor, int(successor.run("put promoted value").split()[-1]))

        self.own.kill()
        self.cluster.nodes.remove(self.own)
        successor.move_to([self.own.address])
        self._wait(lambda: all(map(self._new_versions, self.writers)), "all write to the promoted cluster")
        self._wait_for_writes()

    def source_closed(self) -> None:
        """The standby has one of four endpoints from the start."""
        standby = Standby(self.site)
        standby.start(self.cluster, self.settings)
        self.site.wait_until(standby.has_begun, "the standby is complete")
        successor = standby.target
        endpoints = ",".join(node.address for node in self.cluster.nodes + successor.nodes)
        self.settings = Settings(endpoints, self.site.patience, TIMEOUT)
        self._start_with_routes()

        # They pause, so that one version separates the copies from their later writes.
        for writer in self.writers:
            writer.freeze(True)
        source = f"--source {self.own.address} --source-tls-dir certs/node"
        successor.run(f"standby promote --planned --close-source {source}")
        self.successor = (successor, int(successor.run("put promoted value").split()[-1]))
        for writer in self.writers:
            writer.freeze(False)

        self._wait_for_writes()
        self.cluster.run("standby reopen --force")
        self._wait_for_writes()

    def finish(self) -> dict[BusyWriter, str]:
        """Ends the applications with a refusal, which leaves no write in doubt. Returns their faults."""
        clusters = [self.cluster, *([self.successor[0]] if self.successor else [])]
        self._check_running()
        for cluster in clusters:
            cluster.run(ROLE)
        self.site.wait_until(lambda: all(each.has_ended for each in self.writers), "the programs have ended")

        faults = {}
        for writer in self.writers:
            old, new = _versions(self.cluster, writer.key), self._new_versions(writer)
            print(f"  {writer}: {self._summary(old, new)}", flush=True)
            if fault := _fault(writer, old, new):
                faults[writer] = fault

        for cluster in clusters:
            cluster.kill()
        return faults

    def _start(self) -> None:
        for writer in self.writers:
            writer.start(self.cluster, self.settings)
        self.site.wait_until(
            lambda: all(each.has_begun() for each in self.writers), "the programs have begun"
        )

    def _start_with_routes(self) -> None:
        def is_own_node_passed() -> bool:
            before = self.own.write_count()
            self._wait_for_writes()
            return self.own.write_count() == before

        self._start()
        self._wait(is_own_node_passed, "all writes go to the leader")

    def _wait_for_writes(self) -> None:
        """Returns when each application has finished a write that it began after this call."""
        before = {each: each.acknowledged() for each in self.writers}
        self._wait(
            lambda: all(each.acknowledged() > count + each.at_once for each, count in before.items()),
            "all programs write",
        )

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        def is_met() -> bool:
            self._check_running()
            return condition()

        self.site.wait_until(is_met, what)

    def _check_running(self) -> None:
        for writer in self.writers:
            assert not writer.has_ended, f"{writer} has ended: {writer.last_log()}"

    def _move_leader(self, name: str) -> None:
        self.cluster.run(f"shard transfer-leader s1 --to {name}")

    def _new_versions(self, writer: BusyWriter) -> list[int]:
        if self.successor is None:
            return []
        cluster, promoted_at = self.successor
        return [version for version in _versions(cluster, writer.key) if version > promoted_at]

    def _summary(self, old: list[int], new: list[int]) -> str:
        """For a comparison by hand. The upper 48 bits of a version are milliseconds."""
        gap_ms = max((later - earlier) >> 16 for earlier, later in pairwise(sorted(old + new)))
        summary = f"{len(old) + len(new)} writes, at most {gap_ms} ms apart"
        if self.successor is not None:
            late_ms = (old[-1] - self.successor[1]) >> 16
            summary += f", the last in the former cluster {late_ms} ms after the promotion"
        return summary


def _versions(cluster: Cluster, key: str) -> list[int]:
    lines = cluster.run(f"history {key} -o json").splitlines()
    return sorted(int(entry["version"]) for entry in map(json.loads, lines) if "version" in entry)


def _fault(writer: BusyWriter, old: list[int], new: list[int]) -> str | None:
    acknowledged = writer.acknowledged()
    if not acknowledged <= len(old) + len(new) <= acknowledged + writer.unknown():
        return f"{acknowledged} acknowledged writes have made {len(old) + len(new)} versions"

    # Concurrent writes have no order.
    late = sum(version > new[0] for version in old) if new else 0
    if late >= WRITES_AT_ONCE:
        return f"{late} writes have reached the former cluster after the first one in the promoted cluster"
    return None


ROUTE_SITUATIONS = (
    Stage.leader_silent,
    Stage.leader_cut_off,
    Stage.leader_full,
    Stage.addresses_unreachable,
    Stage.promoted_beside_source,
    Stage.source_closed,
)


def run_with_routes(site: Site, writers: list[BusyWriter]) -> int:
    """Returns the number of faults."""
    fault_count = 0
    for situation in ROUTE_SITUATIONS:
        began = time.monotonic()
        stage = Stage(site, writers)
        situation(stage)
        faults = stage.finish()

        print(f"{situation.__name__}: {time.monotonic() - began:.0f} s", flush=True)
        for writer, fault in faults.items():
            print(f"FAILED {situation.__name__}, {writer}: {fault}; last log: {writer.last_log()}")
        fault_count += len(faults)
    return fault_count
