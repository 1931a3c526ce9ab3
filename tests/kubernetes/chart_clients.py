"""The clients of the life cycle: an administrator who follows the manual, and an application."""

import base64
import http.client
import itertools
import os
import re
import socket
import ssl
import subprocess
import textwrap
import threading
import time
from pathlib import Path

from chart_control_plane import DOMAIN, Api, Json
from chart_rendering import ROOT

MANUAL = (ROOT / "docs/kubernetes.md").read_text()
# The manual's own time limits are hours.
COMMANDS_MAX_S = 900


class Administrator:
    def __init__(self, binary: Path, tools: Path, work: Path, kubeconfig: Path) -> None:
        self.home = work / "home"
        self.home.mkdir()
        self.use_checkout(ROOT)
        (self.home / "quorate").symlink_to(binary)
        path = f"{self.home}:{tools}:{os.environ['PATH']}"
        self.variables = {"PATH": path, "HOME": str(self.home), "KUBECONFIG": str(kubeconfig)}
        self.not_run = set(blocks(MANUAL, "sh"))

    def use_checkout(self, checkout: Path) -> None:
        (self.home / "deploy").unlink(missing_ok=True)
        (self.home / "deploy").symlink_to(checkout / "deploy")

    def block(self, heading: str, number: int = 0) -> str:
        """A block of commands of the manual, which the caller runs."""
        block = blocks(MANUAL.split(f"\n## {heading}\n")[1].split("\n## ")[0], "sh")[number]
        self.not_run.discard(block)
        return block

    def follow(self, heading: str, number: int = 0) -> str:
        return self.run(self.block(heading, number))

    def run(self, commands: str) -> str:
        result = self.attempt(commands)
        assert result.returncode == 0, f"{commands}\nfailed:\n{result.stdout}{result.stderr}"
        return result.stdout

    def run_in_vain(self, commands: str) -> str:
        result = self.attempt(commands)
        assert result.returncode != 0, f"{commands}\nhas not failed:\n{result.stdout}{result.stderr}"
        return result.stdout + result.stderr

    def attempt(self, commands: str) -> subprocess.CompletedProcess[str]:
        shell = ["timeout", "--verbose", str(COMMANDS_MAX_S), "sh", "-e", "-c", commands]
        return subprocess.run(shell, cwd=self.home, env=self.variables, capture_output=True, text=True)

    def quorate(self, arguments: str) -> str:
        return self.run(f"kubectl exec db-0 -- /quorate {arguments}")


def blocks(text: str, language: str) -> list[str]:
    return [textwrap.dedent(block) for block in re.findall(rf"(?s)```{language}\n(.*?) *```", text)]


class Application:
    """Puts new keys through the Service, each with a new command. The value is the key.

    It uses the chart's certificate for `orders`, and one of a company's CA, in turn.
    """

    def __init__(self, api: Api, binary: Path, home: Path, timeout_s: int) -> None:
        self.binary = binary
        self.timeout_s = timeout_s
        self.home = home
        (home / "orders").mkdir()
        for name, content in api.call("GET", "secrets/db-user-orders")["data"].items():
            (home / "orders" / name).write_bytes(base64.b64decode(content))

        self.acknowledged: list[str] = []
        self.errors: list[str] = []
        # Whoever holds it stops the writes.
        self.turn = threading.Lock()
        threading.Thread(target=self.write, daemon=True).start()

    def take_errors(self) -> list[str]:
        with self.turn:
            errors = self.errors
            self.errors = []
        return errors

    def write(self) -> None:
        for number in itertools.count():
            key = f"orders/{'abc'[number % 3]}/{number}"
            with self.turn:
                result = self.put(key, ["orders", "shop"][number % 2])
                if result.returncode == 0:
                    self.acknowledged.append(key)
                else:
                    self.errors.append(result.stderr)
            time.sleep(0.1)

    def put(self, key: str, user: str, service: str = "db") -> subprocess.CompletedProcess[str]:
        host = f"{service}.{DOMAIN}"
        name = "node.quorate" if user == "orders" else host
        options = [f"--endpoints={host}:7400", f"--tls-dir={user}", f"--tls-name={name}"]
        command = [str(self.binary), "put", key, key, f"--timeout={self.timeout_s}s", *options]
        return subprocess.run(command, cwd=self.home, env={}, capture_output=True, text=True)


class PutsOutsideOfRole:
    """Puts a key that `orders` may not write, again and again, at each pod as soon as that has an address."""

    def __init__(self, api: Api, home: Path) -> None:
        self.api = api
        self.tls = ssl.create_default_context(cafile=home / "orders/ca.crt")
        self.tls.load_cert_chain(home / "orders/tls.crt", home / "orders/tls.key")
        self.statuses: set[int] = set()
        self.is_stopped = threading.Event()
        self.thread = threading.Thread(target=self.run, daemon=True)
        self.thread.start()

    def stop(self) -> set[int]:
        """Returns the statuses of all answers."""
        self.is_stopped.set()
        self.thread.join()
        return self.statuses

    def run(self) -> None:
        while not self.is_stopped.wait(0.05):
            for pod in self.api.items("pods?labelSelector=app.kubernetes.io/component=node"):
                if "podIP" in pod["status"]:
                    self.put_at(pod["status"]["podIP"])

    def put_at(self, address: str) -> None:
        connection = http.client.HTTPConnection("node.quorate")
        try:
            plain = socket.create_connection((address, 7404), timeout=1)
            connection.sock = self.tls.wrap_socket(plain, server_hostname="node.quorate")
            connection.request("PUT", "/v1/keys/forbidden", "1")
            self.statuses.add(connection.getresponse().status)
        except (OSError, http.client.HTTPException):
            pass
        finally:
            connection.close()


def gauges(pod: Json) -> dict[str, float]:
    """The metrics of the pod that makes backups."""
    [port] = pod["spec"]["containers"][0]["ports"]
    connection = http.client.HTTPConnection(pod["status"]["podIP"], port["containerPort"], timeout=30)
    connection.request("GET", "/metrics")
    text = connection.getresponse().read().decode()
    connection.close()
    return {name: float(value) for name, value in re.findall(r"(?m)^(\w+) (\S+)$", text)}
