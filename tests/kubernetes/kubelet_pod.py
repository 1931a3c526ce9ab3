"""Runs the containers of one pod, with a network namespace and a root directory of its own."""

import base64
import http.client
import os
import re
import shlex
import shutil
import signal
import ssl
import subprocess
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path

from chart_control_plane import HOST, Api, ApiError, Json
from kubelet_network import Network

DEVICES = ["/dev/null", "/dev/random", "/dev/urandom"]
# A kubelet does not verify the certificates of probed containers either.
PROBE_TLS = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
PROBE_TLS.check_hostname = False
PROBE_TLS.verify_mode = ssl.CERT_NONE


@dataclass(frozen=True)
class Machine:
    """What all pods share."""

    api: Api
    network: Network
    binary: Path
    work: Path
    # Images that cannot be pulled. All others contain `binary`.
    missing_images: set[str] = field(default_factory=set)


def program(name: str) -> str:
    path = shutil.which(name)
    assert path, f"{name} is not installed"
    return path


def expand(text: str, variables: dict[str, str]) -> str:
    return re.sub(r"\$\$|\$\((\w+)\)", lambda it: variables.get(it[1], it[0]) if it[1] else "$", text)


class Pod:
    def __init__(self, machine: Machine, pod: Json) -> None:
        self.machine = machine
        self.metadata, self.spec = pod["metadata"], pod["spec"]
        self.name, self.uid = self.metadata["name"], self.metadata["uid"]
        self.root = machine.work / "pods" / self.uid
        self.log = machine.work / f"{self.name}.log"
        self.deleted = threading.Event()
        self.address = ""
        self.reported: tuple[str, bool] | None = None

    def run(self) -> None:
        """Returns when the pod is deleted."""
        if self.spec["containers"][0]["image"] not in self.machine.missing_images:
            self.run_containers()
        self.deleted.wait()
        self.call("DELETE", "", {"gracePeriodSeconds": 0, "preconditions": {"uid": self.uid}})

    def run_containers(self) -> None:
        self.prepare_root()
        self.address = self.machine.network.attach(self.name, self.uid)
        self.report("Pending", is_ready=False)
        [container] = self.spec["containers"]
        containers = [*self.spec.get("initContainers", []), container]
        code = next((code for code in map(self.run_container, containers) if code != 0), 0)
        if self.spec["restartPolicy"] == "Always":
            # No step of the life cycle should need a restart of the container. A process that has just
            # started does not handle the signal yet.
            assert self.deleted.is_set() and code in (0, -signal.SIGTERM), (
                f"{self.name} has exited with {code}"
            )
        self.machine.network.detach(self.name, self.uid, self.address)
        self.report("Succeeded" if code == 0 else "Failed", is_ready=False)

    def prepare_root(self) -> None:
        """All containers of a pod have the same mounts. The root directory is not writable for their user."""
        for folder in ["dev", "etc", "proc"]:
            (self.root / folder).mkdir(parents=True)
        (self.root / "etc/resolv.conf").write_text(f"nameserver {HOST}\n")
        files = {"/quorate": self.machine.binary} | {device: Path(device) for device in DEVICES}
        for target, source in files.items():
            (self.root / target.lstrip("/")).touch()
            self.bind(source, target)
        self.bind(Path("/proc"), "/proc")
        volumes = {volume["name"]: volume for volume in self.spec.get("volumes", [])}
        for mount in self.spec["containers"][0].get("volumeMounts", []):
            volume, path = volumes[mount["name"]], self.root / mount["mountPath"].lstrip("/")
            path.mkdir()
            if "secret" in volume:
                self.write_secret(volume["secret"], path)
            elif "ephemeral" in volume:
                self.bind(self.claimed(f"{self.name}-{volume['name']}"), mount["mountPath"])
            else:
                self.bind(self.claimed(volume["persistentVolumeClaim"]["claimName"]), mount["mountPath"])

    def bind(self, source: Path, target: str) -> None:
        subprocess.run(["mount", "--bind", source, self.root / target.lstrip("/")], check=True)

    def write_secret(self, volume: Json, folder: Path) -> None:
        for name, content in self.machine.api.call("GET", f"secrets/{volume['secretName']}")["data"].items():
            (folder / name).write_bytes(base64.b64decode(content))
            self.give_to_group(folder / name, volume["defaultMode"])

    def claimed(self, claim: str) -> Path:
        volume: str = self.machine.api.call("GET", f"persistentvolumeclaims/{claim}")["spec"]["volumeName"]
        folder = self.machine.work / "volumes" / volume
        self.give_to_group(folder, 0o2775)
        return folder

    def give_to_group(self, path: Path, mode: int) -> None:
        os.chown(path, 0, self.spec["securityContext"]["fsGroup"])
        path.chmod(mode)

    def run_container(self, container: Json) -> int:
        variables = {entry["name"]: self.value_of(entry) for entry in container["env"]}
        user = "{runAsUser}:{runAsGroup}".format(**self.spec["securityContext"])
        enter = [program("env"), "-i", *(f"{name}={value}" for name, value in variables.items())]
        enter += [program("nsenter"), f"--net=/run/netns/{self.uid}"]
        enter += [program("chroot"), f"--userspec={user}", str(self.root)]
        # For `kubectl exec`.
        (self.machine.work / f"{self.name}.sh").write_text(f'exec {shlex.join(enter)} "$@"\n')
        arguments = [expand(argument, variables) for argument in container["args"]]
        with self.log.open("a") as log:
            process = subprocess.Popen([*enter, "/quorate", *arguments], stdout=log, stderr=log)
        self.watch(process, container)
        process.terminate()
        try:
            return process.wait(self.spec["terminationGracePeriodSeconds"])
        except subprocess.TimeoutExpired:
            process.kill()
            return process.wait()

    def value_of(self, variable: Json) -> str:
        if "value" in variable:
            return str(variable["value"])
        fields = {f"metadata.labels['{name}']": value for name, value in self.metadata["labels"].items()}
        fields["metadata.name"] = self.name
        return str(fields.get(variable["valueFrom"]["fieldRef"]["fieldPath"], ""))

    def watch(self, process: subprocess.Popen[bytes], container: Json) -> None:
        """Returns when the container has ended, or is to be stopped."""
        if "readinessProbe" not in container:
            while process.poll() is None and not self.deleted.wait(0.1):
                pass
            return
        readiness, liveness = container["readinessProbe"], container.get("livenessProbe")
        alive_at, failures = time.monotonic(), readiness["failureThreshold"]
        while process.poll() is None:
            failures = 0 if self.probe(readiness, container) else failures + 1
            self.report("Running", is_ready=failures < readiness["failureThreshold"])
            if not liveness or self.probe(liveness, container):
                alive_at = time.monotonic()
            elif time.monotonic() - alive_at > liveness["periodSeconds"] * liveness["failureThreshold"]:
                return
            if self.deleted.wait(readiness["periodSeconds"]):
                return

    def probe(self, probe: Json, container: Json) -> bool:
        get, timeout = probe["httpGet"], probe["timeoutSeconds"]
        [port] = [port["containerPort"] for port in container["ports"] if port["name"] == get["port"]]
        connection = http.client.HTTPConnection(self.address, port, timeout=timeout)
        if get["scheme"] == "HTTPS":
            connection = http.client.HTTPSConnection(self.address, port, timeout=timeout, context=PROBE_TLS)
        try:
            connection.request("GET", get["path"])
            return connection.getresponse().status == 200
        except (OSError, http.client.HTTPException):
            return False
        finally:
            connection.close()

    def report(self, phase: str, is_ready: bool) -> None:
        if self.reported == (phase, is_ready):
            return
        self.reported = (phase, is_ready)
        now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
        ready = {"type": "Ready", "status": str(is_ready), "lastTransitionTime": now}
        status = {
            "phase": phase,
            "podIP": self.address,
            "podIPs": [{"ip": self.address}],
            "conditions": [ready],
        }
        self.call("PATCH", "/status", {"metadata": {"uid": self.uid}, "status": status})

    def call(self, method: str, part: str, body: Json) -> None:
        try:
            self.machine.api.call(method, f"pods/{self.name}{part}", body)
        except ApiError as error:
            # The pod is gone, or a new one has its name.
            if error.status not in (404, 409) and "metadata.uid" not in str(error):
                raise
