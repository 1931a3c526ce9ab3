"""The network and the programs of Kubernetes that all machines share. One Quorate node is their store."""

import json
import os
import secrets
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

Json = dict[str, Any]

NAMESPACE = "shop"
SERVER = "https://127.0.0.1:6443"
DOMAIN = f"{NAMESPACE}.svc.cluster.local"
POD_NETWORK = "10.77.0.0/16"
SERVICE_NETWORK = "10.78.0.0/24"
# The address of the test and of all machines on the network of the pods.
HOST = "10.77.0.1"
BRIDGE = "pods"
# Addresses are cached for 30 s, as in a cluster of kubeadm.
COREFILE = """. {{
    bind {host}
    kubernetes cluster.local {{
        kubeconfig {kubeconfig} test
        ttl 30
    }}
    cache 30
    loadbalance
}}
"""
# Timeouts of the store for a busy machine.
PATIENT = ["--heartbeat-interval=500ms", "--election-timeout-min=3s", "--election-timeout-max=4s"]


def until(what: str, holds: Callable[[], object], seconds: float = 120) -> None:
    end = time.monotonic() + seconds
    while not holds():
        assert time.monotonic() < end, f"waited {seconds} s in vain: {what}"
        time.sleep(0.3)


class ApiError(Exception):
    def __init__(self, status: int, message: str) -> None:
        super().__init__(f"{status}: {message}")
        self.status = status


class Api:
    """A client of the API server. A path without a leading slash is in the test's namespace."""

    def __init__(self, token: str, authority: Path) -> None:
        self.token = token
        tls = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=authority))
        self.opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), tls)

    def call(self, method: str, path: str, body: Json | None = None) -> Json:
        """Repeats a call while the server asks for that, as the clients of Kubernetes do."""
        for _ in range(30):
            try:
                return self.call_once(method, path, body)
            except ApiError as error:
                if error.status != 429:
                    raise
            time.sleep(1)
        return self.call_once(method, path, body)

    def call_once(self, method: str, path: str, body: Json | None = None) -> Json:
        answer: Json = json.loads(self.send(method, path, body))
        return answer

    def send(self, method: str, path: str, body: Json | None) -> bytes:
        path = path if path.startswith("/") else f"/api/v1/namespaces/{NAMESPACE}/{path}"
        kind = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        data = None if body is None else json.dumps(body).encode()
        try:
            with self.opener.open(
                urllib.request.Request(SERVER + path, data, headers, method=method)
            ) as response:
                return bytes(response.read())
        except urllib.error.HTTPError as error:
            raise ApiError(error.code, f"{method} {path}: {error.read().decode()}") from None

    def items(self, path: str) -> list[Json]:
        return list(self.call("GET", path)["items"] or [])

    def has(self, path: str) -> bool:
        try:
            self.send("GET", path, None)
        except (ApiError, OSError):
            return False
        return True

    def define_kind(self, group: str, kind: str) -> None:
        """Adds a custom resource that may have any fields."""
        plural = f"{kind.lower()}s"
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        spec = {
            "group": group,
            "names": {"kind": kind, "plural": plural},
            "scope": "Namespaced",
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        }
        definition = {"metadata": {"name": f"{plural}.{group}"}, "spec": spec}
        self.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", definition)
        until(f"the API server knows {plural}", lambda: self.has(f"/apis/{group}/v1/{plural}"))


class ControlPlane:
    """Its processes end with the process namespace of the test."""

    def __init__(self, binary: Path, tools: Path, work: Path) -> None:
        self.work = work
        self.kubeconfig = work / "kubeconfig"
        token = secrets.token_hex(16)
        self.create_network()
        self.write_credentials(token)
        self.api = Api(token, work / "server.crt")
        self.start(binary, "serve", f"--data-dir={work}/store", "--listen-etcd=127.0.0.1:2379", *PATIENT)
        self.start_api_server(tools)
        # The controller manager exits if the API server is not healthy within 10 s.
        until("the API server is healthy", lambda: self.api.has("/healthz"))
        common = [f"--kubeconfig={self.kubeconfig}", "--leader-elect=false", "--secure-port=0"]
        self.start(tools / "kube-controller-manager", *common, "--flex-volume-plugin-dir=plugins")
        self.start(tools / "kube-scheduler", *common)
        self.start_proxy(tools)
        self.start_name_server(tools)

        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.api.call("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE, "labels": labels}})
        until("the controllers run", lambda: self.api.has("serviceaccounts/default"))

    def create_network(self) -> None:
        """It has no route to the outside. Without a fixed address, the bridge would take that of a pod."""
        commands = f"""
            link set lo up
            link add {BRIDGE} up address 02:00:0a:4d:00:01 type bridge
            address add {HOST}/16 dev {BRIDGE}
            route add {SERVICE_NETWORK} dev {BRIDGE}
        """
        subprocess.run(["ip", "-batch", "-"], input=commands, text=True, check=True)
        # This setting belongs to the network namespace.
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")

    def start_proxy(self, tools: Path) -> None:
        # For the lock file of iptables.
        subprocess.run(["mount", "--types=tmpfs", "run", "/run"], check=True)
        # With 0, it leaves these settings of the host alone.
        settings = ["max-per-core", "tcp-timeout-established", "tcp-timeout-close-wait"]
        self.start(
            tools / "kube-proxy",
            f"--kubeconfig={self.kubeconfig}",
            f"--cluster-cidr={POD_NETWORK}",
            "--hostname-override=machine-1",
            "--oom-score-adj=0",
            *(f"--conntrack-{setting}=0" for setting in settings),
        )

    def start_name_server(self, tools: Path) -> None:
        """The clients of the test use it too."""
        (self.work / "Corefile").write_text(COREFILE.format(host=HOST, kubeconfig=self.kubeconfig))
        self.start(tools / "coredns")

        (self.work / "resolv.conf").write_text(f"nameserver {HOST}\n")
        hidden = Path("/etc/resolv.conf").resolve()
        if hidden.is_relative_to("/run"):
            hidden.parent.mkdir(parents=True, exist_ok=True)
            hidden.touch()
        subprocess.run(["mount", "--bind", self.work / "resolv.conf", hidden], check=True)

    def write_credentials(self, token: str) -> None:
        request = (
            "openssl req -x509 -newkey rsa:2048 -nodes -keyout server.key -out server.crt -subj /CN=test"
        )
        command = [*request.split(), "-addext", "subjectAltName=IP:127.0.0.1"]
        subprocess.run(command, cwd=self.work, check=True, capture_output=True)
        (self.work / "tokens").write_text(f"{token},admin,admin,system:masters\n")
        cluster = {"server": SERVER, "certificate-authority": str(self.work / "server.crt")}
        configuration = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [
                {"name": "test", "context": {"cluster": "test", "user": "test", "namespace": NAMESPACE}}
            ],
            "current-context": "test",
        }
        self.kubeconfig.touch(0o600)
        self.kubeconfig.write_text(json.dumps(configuration))

    def start_api_server(self, tools: Path) -> None:
        self.start(
            tools / "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--bind-address=127.0.0.1",
            f"--advertise-address={HOST}",
            f"--service-cluster-ip-range={SERVICE_NETWORK}",
            "--kubelet-preferred-address-types=InternalIP",
            "--tls-cert-file=server.crt",
            "--tls-private-key-file=server.key",
            "--token-auth-file=tokens",
            "--service-account-issuer=test",
            "--service-account-key-file=server.key",
            "--service-account-signing-key-file=server.key",
            "--feature-gates=PodTopologyLabelsAdmission=true",
        )

    def start(self, program: Path, *arguments: str) -> None:
        variables = {"PATH": os.environ["PATH"]}
        with (self.work / f"{program.name}.log").open("w") as log:
            subprocess.Popen([program, *arguments], cwd=self.work, env=variables, stdout=log, stderr=log)
