"""Starts Quorate as the manual says, and the programs of a control plane."""

import json
import os
import re
import shlex
import signal
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.client import HTTPException, HTTPResponse
from pathlib import Path
from typing import Any

MANUAL = Path(__file__).resolve().parents[2] / "docs/kubernetes-store.md"
NODES = (1, 2, 3)
# API servers refuse a loopback address as their own.
ADDRESSES = ["10.0.0.1", "10.0.0.2", "10.0.0.3", "10.0.0.9"]
WAIT_SECONDS = 240
TOKEN = "administrator"
MAPS = "/api/v1/namespaces/default/configmaps"

Json = dict[str, Any]


def block(beginning: str) -> str:
    """The block of the manual that begins with these words."""
    blocks: list[str] = re.findall(r"^```\w+\n(.*?)^```", MANUAL.read_text(), re.MULTILINE | re.DOTALL)
    (found,) = (text for text in blocks if text.startswith(beginning))
    return found


def words_of(command: str) -> list[str]:
    return shlex.split(command.replace("\\\n", " "))


def manual_store_flags() -> list[str]:
    return words_of(block("kube-apiserver --etcd-servers"))[1:]


def etcdctl(name: str) -> str:
    files = f"--cacert certs/ca.crt --cert certs/{name}/tls.crt --key certs/{name}/tls.key"
    return f"etcdctl --endpoints https://10.0.0.1:2379 {files}"


def shell(commands: str) -> str:
    done = subprocess.run(["bash", "-euc", commands], capture_output=True, text=True, timeout=WAIT_SECONDS)
    assert done.returncode == 0, f"{commands}\n{done.stdout}{done.stderr}"
    return done.stdout


def until(what: str, is_so: Callable[[], object], seconds: int = WAIT_SECONDS) -> None:
    """Errors of connections count as "not yet"."""
    end, error = time.monotonic() + seconds, None
    while time.monotonic() < end:
        try:
            if is_so():
                return
        except (OSError, HTTPException) as failure:
            error = failure
        time.sleep(0.3)
    raise AssertionError(f"not within {seconds} s: {what}; last error: {error}")


class Programs:
    """Running programs by name. Each has a log in the working directory."""

    def __init__(self) -> None:
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, name: str, words: list[str]) -> None:
        with open(f"{name}.log", "ab") as log:
            self.running[name] = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self, name: str) -> None:
        process = self.running.pop(name)
        process.kill()
        process.wait()

    @contextmanager
    def silent(self, node: int) -> Iterator[None]:
        """The machine of a node answers nothing."""
        chain = f"chain input {{ type filter hook input priority 0; ip daddr 10.0.0.{node} drop; }}"
        shell(f"nft 'table ip silence {{ {chain}; }}'")
        self.running[f"n{node}"].send_signal(signal.SIGSTOP)
        yield
        shell("nft delete table ip silence")
        self.running[f"n{node}"].send_signal(signal.SIGCONT)

    def start_node(self, node: int, *flags: str, serves_etcd: bool = True) -> None:
        *own, option, members = words_of(block("quorate serve"))
        own = [word.replace("n1", f"n{node}").replace("10.0.0.1", f"10.0.0.{node}") for word in own]
        if not serves_etcd:
            place = own.index("--listen-etcd")
            del own[place : place + 2]
        self.start(f"n{node}", [*own, option, members, *flags])

    def start_nodes(self, *flags: str, serves_etcd: bool = True) -> None:
        for node in NODES:
            self.start_node(node, *flags, serves_etcd=serves_etcd)
        wait_for_nodes()

    def kill_nodes(self) -> None:
        for node in NODES:
            self.kill(f"n{node}")


def wait_for_nodes() -> None:
    context = ssl.create_default_context(cafile="certs/ca.crt")
    for node in NODES:
        url = f"https://10.0.0.{node}:7402/readyz"
        until(f"n{node} is ready", lambda: urllib.request.urlopen(url, timeout=5, context=context))  # noqa: B023


@contextmanager
def programs_in(directory: Path) -> Iterator[Programs]:
    """Changes to a new directory with the certificates of the manual. Prints the logs after a failure."""
    directory.mkdir()
    os.chdir(directory)
    shell(block("quorate cert node"))
    programs = Programs()
    try:
        yield programs
    except BaseException:
        for log in sorted(directory.glob("*.log")):
            print(f"--- {log.name}", *log.read_text(errors="replace").splitlines()[-15:], sep="\n")
        raise
    finally:
        for name in list(programs.running):
            programs.kill(name)


class ControlPlane:
    """An API server, its controllers, and a client with all rights."""

    def __init__(self, programs: Programs, port: int = 6443) -> None:
        self.programs, self.port, self.url = programs, port, f"https://10.0.0.9:{port}"
        self.context = ssl.create_default_context()
        self.context.check_hostname, self.context.verify_mode = False, ssl.CERT_NONE
        Path("tokens").write_text(f"{TOKEN},admin,1,system:masters\n")

    def start_api_server(self, store_flags: list[str] | None = None, seconds: int = WAIT_SECONDS) -> None:
        # Any key signs the tokens of service accounts.
        key = "certs/apiserver/tls.key"
        flags = f"""--bind-address=10.0.0.9 --advertise-address=10.0.0.9 --secure-port={self.port}
            --cert-dir=serving-{self.port} --token-auth-file=tokens --service-cluster-ip-range=10.96.0.0/16
            --service-account-issuer=https://issuer.test --service-account-signing-key-file={key}
            --service-account-key-file=certs/apiserver/tls.crt
            --disable-admission-plugins=TaintNodesByCondition,ServiceAccount""".split()
        store_flags = store_flags or manual_store_flags()
        self.programs.start(f"api-{self.port}", ["kube-apiserver", *store_flags, *flags])
        until("the API server is ready", lambda: self.open("GET", "/readyz").read() == b"ok", seconds)

    def kill_api_server(self) -> None:
        self.programs.kill(f"api-{self.port}")

    def start_controllers(self) -> None:
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "c", "cluster": {"server": self.url, "insecure-skip-tls-verify": True}}],
            "users": [{"name": "c", "user": {"token": TOKEN}}],
            "contexts": [{"name": "c", "context": {"cluster": "c", "user": "c"}}],
            "current-context": "c",
        }
        Path("kubeconfig").write_text(json.dumps(config))
        # With elections, they would exit while the API server is down.
        flags = ["--kubeconfig=kubeconfig", "--secure-port=0", "--leader-elect=false"]
        controllers = "--controllers=deployment,replicaset,garbagecollector,namespace"
        self.programs.start("controllers", ["kube-controller-manager", controllers, *flags])
        self.programs.start("scheduler", ["kube-scheduler", *flags])

    def open(self, method: str, path: str, body: Json | None = None, timeout: int = 60) -> HTTPResponse:
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.url + path, data, headers, method=method)
        response: HTTPResponse = urllib.request.urlopen(request, timeout=timeout, context=self.context)
        return response

    def get(self, path: str) -> Json:
        found: Json = json.load(self.open("GET", path))
        return found

    def create(self, path: str, name: str, **fields: object) -> None:
        """Repeats the request until the object exists."""

        def attempt() -> bool:
            try:
                self.open("POST", path, {"metadata": {"name": name}, **fields}).read()
            except urllib.error.HTTPError as error:
                assert error.code in (404, 409, 429) or error.code >= 500, error.read()
                return error.code == 409
            return True

        until(f"{path}/{name} is created", attempt)

    def names(self, path: str, limit: int = 500) -> list[str]:
        """Lists objects page by page."""
        names, rest = [], ""
        while True:
            page = self.get(f"{path}?limit={limit}&continue={rest}")
            names += [item["metadata"]["name"] for item in page["items"]]
            if not (rest := page["metadata"].get("continue")):
                return names
