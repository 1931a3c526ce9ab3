"""The two clients of the life cycle: an administrator who follows the manual, and an application."""

import base64
import http.client
import os
import random
import re
import shlex
import socket
import ssl
import subprocess
import threading
import time
from pathlib import Path

from chart_control_plane import Api, Json
from chart_rendering import ROOT
from kubelet_network import DOMAIN, SLICES, addresses_of

# The manual's own time limits are hours.
COMMANDS_MAX_S = 300

# A real `kubectl exec` needs a real kubelet.
KUBECTL = """#!/bin/sh
if [ "$1" = exec ]; then pod=$2; shift 3; exec sh {work}/"$pod".sh "$@"; fi
exec {kubectl} "$@"
"""


class Administrator:
    def __init__(self, binary: Path, tools: Path, work: Path, kubeconfig: Path) -> None:
        self.home = work / "home"
        self.home.mkdir()
        (self.home / "deploy").symlink_to(ROOT / "deploy")
        (self.home / "quorate").symlink_to(binary)
        kubectl = KUBECTL.format(work=shlex.quote(str(work)), kubectl=shlex.quote(str(tools / "kubectl")))
        (self.home / "kubectl").touch(0o755)
        (self.home / "kubectl").write_text(kubectl)
        path = f"{self.home}:{tools}:{os.environ['PATH']}"
        self.variables = {"PATH": path, "HOME": str(self.home), "KUBECONFIG": str(kubeconfig)}
        self.manual = (ROOT / "docs/kubernetes.md").read_text()
        self.not_run = set(blocks(self.manual, "sh"))

    def follow(self, heading: str, number: int = 0) -> None:
        """Runs a block of commands of the manual."""
        block = blocks(self.manual.split(f"\n## {heading}\n")[1].split("\n## ")[0], "sh")[number]
        self.not_run.discard(block)
        self.run(block)

    def run(self, commands: str) -> str:
        result = subprocess.run(
            ["timeout", "--verbose", str(COMMANDS_MAX_S), "sh", "-e", "-c", commands],
            cwd=self.home,
            env=self.variables,
            capture_output=True,
            text=True,
        )
        assert result.returncode == 0, f"{commands}\nfailed:\n{result.stdout}{result.stderr}"
        return result.stdout

    def quorate(self, arguments: str) -> str:
        return self.run(f"kubectl exec db-0 -- /quorate {arguments}")


def blocks(text: str, language: str) -> list[str]:
    return re.findall(rf"(?s)```{language}\n(.*?)```", text)


class Application:
    """Puts new keys through the ready pods of the Service. The value is the key.

    Each connection has the chart's certificate for `orders`, or one of a company's CA.
    """

    def __init__(self, api: Api, work: Path, of_company: Path) -> None:
        self.api = api
        for name, content in api.call("GET", "secrets/db-user-orders")["data"].items():
            (work / name).write_bytes(base64.b64decode(content))
        self.identities = {"orders": tls_of(work), "shop": tls_of(of_company)}
        self.acknowledged: list[str] = []
        self.acknowledged_at = time.monotonic()
        self.longest_pause_s = 0.0
        self.last_error = ""
        threading.Thread(target=self.write, daemon=True).start()

    def take_longest_pause_s(self) -> float:
        """The longest time without an acknowledged write since the last call."""
        longest, self.longest_pause_s = self.longest_pause_s, 0.0
        return max(longest, time.monotonic() - self.acknowledged_at)

    def write(self) -> None:
        while True:
            try:
                self.write_some()
            except (OSError, http.client.HTTPException) as error:
                self.last_error = repr(error)
                time.sleep(0.2)

    def write_some(self) -> None:
        connection = self.connect(identity=random.choice(list(self.identities)))
        try:
            for _ in range(20):
                number = len(self.acknowledged)
                key = f"orders/{'abc'[number % 3]}/{number}"
                status, answer = put(connection, key)
                if status != 200:
                    raise http.client.HTTPException(answer)
                self.acknowledged.append(key)
                self.longest_pause_s = max(self.longest_pause_s, time.monotonic() - self.acknowledged_at)
                self.acknowledged_at = time.monotonic()
                time.sleep(0.05)
        finally:
            connection.close()

    def connect(self, name: str = "db", identity: str = "shop") -> http.client.HTTPConnection:
        service = f"{name}.{DOMAIN}"
        addresses = addresses_of(service, self.api.items(SLICES))
        if not addresses:
            raise ConnectionError("no pod is ready")
        connection = http.client.HTTPConnection(service)
        plain = socket.create_connection((random.choice(addresses), 7404), timeout=3)
        host = "node.quorate" if identity == "orders" else service
        connection.sock = self.identities[identity].wrap_socket(plain, server_hostname=host)
        return connection


def tls_of(directory: Path) -> ssl.SSLContext:
    tls = ssl.create_default_context(cafile=directory / "ca.crt")
    tls.load_cert_chain(directory / "tls.crt", directory / "tls.key")
    return tls


def put(connection: http.client.HTTPConnection, key: str) -> tuple[int, str]:
    connection.request("PUT", f"/v1/keys/{key}?timeout_ms=2000", key)
    response = connection.getresponse()
    return response.status, response.read().decode()


def gauges(pod: Json) -> dict[str, float]:
    """The metrics of the pod that makes backups."""
    [port] = pod["spec"]["containers"][0]["ports"]
    connection = http.client.HTTPConnection(pod["status"]["podIP"], port["containerPort"], timeout=30)
    connection.request("GET", "/metrics")
    text = connection.getresponse().read().decode()
    connection.close()
    return {name: float(value) for name, value in re.findall(r"(?m)^(\w+) (\S+)$", text)}
