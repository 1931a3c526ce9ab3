"""Kubernetes with its machines, and what the steps of the life cycle ask about the release `db`."""

import json
import re
from pathlib import Path

import chart_images
import chart_volumes
from chart_clients import MANUAL, Administrator, blocks
from chart_control_plane import ApiError, ControlPlane, Json, until
from chart_machine import Machine

[VALUES] = blocks(MANUAL, "yaml")
[REPOSITORY] = re.findall(r"repository: ([^,]+)", VALUES)
# The chart knows an earlier image by its tag, and the last release can have the version of the present one.
EARLIER_TAG = "0.0.0"


class Release:
    def __init__(self, binary: Path, tools: Path, work: Path, machines: int) -> None:
        self.work = work
        control_plane = ControlPlane(binary, tools, work)
        self.api = control_plane.api
        self.admin = Administrator(binary, tools, work, control_plane.kubeconfig)
        chart_volumes.provide(self.api, work / "volumes")

        started = [Machine(number, tools, work) for number in range(1, machines + 1)]
        self.machines = {machine.name: machine for machine in started}
        for machine in started:
            self.prepare(machine)

    def prepare(self, machine: Machine) -> None:
        """All tags of the manual name the present program. `EARLIER_TAG` names the last release."""
        images = dict.fromkeys(re.findall(r"tag(?:: |=)([\d.]+)", MANUAL), "present")
        if (self.work / "earlier").exists():
            images[EARLIER_TAG] = "earlier"
        machine.load_images(
            {f"{REPOSITORY}:{tag}": chart_images.name_of(self.work, image) for tag, image in images.items()}
        )

        path = f"/api/v1/nodes/{machine.name}"
        until(f"{machine.name} is ready", lambda: self.api.has(path) and is_ready(self.api.call("GET", path)))

    def write_values(self, text: str) -> None:
        (self.admin.home / "values.yaml").write_text(text)

    def create_claim(self, name: str) -> None:
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        self.api.call("POST", "persistentvolumeclaims", {"metadata": {"name": name}, "spec": spec})

    def evict(self, pod: str) -> bool:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        try:
            self.api.call_once("POST", f"pods/{pod}/eviction", eviction)
        except ApiError as error:
            assert error.status == 429, error
            return False
        return True

    def voter_pods(self) -> list[Json]:
        return self.api.items("pods?labelSelector=app.kubernetes.io/component=node")

    def pods(self) -> dict[str, str]:
        """The uids of the pods by their names."""
        return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in self.voter_pods()}

    def ready_pods(self) -> int:
        return sum(is_ready(pod) for pod in self.voter_pods() if "deletionTimestamp" not in pod["metadata"])

    def wait_ready(self, count: int) -> None:
        until(f"{count} pods are ready", lambda: self.ready_pods() == count, seconds=300)

    def wait_replaced(self, before: dict[str, str]) -> None:
        until("all pods are replaced", lambda: len(self.pods().items() - before.items()) == len(before))

    def nodes(self) -> dict[str, Json]:
        """The newest member with each name."""
        return {node["name"]: node for node in json.loads(self.admin.quorate("node list -o json"))}

    def read_replica_nodes(self) -> list[set[str]]:
        """For each shard, the names of the nodes with its read replicas."""
        names = {node["id"]: name for name, node in self.nodes().items()}
        shards = json.loads(self.admin.quorate("shard list -o json"))["shards"]
        return [
            {names[replica["node"]] for replica in shard["replicas"] if replica["role"] == "read replica"}
            for shard in shards
        ]


def is_ready(resource: Json) -> bool:
    conditions = resource["status"].get("conditions", [])
    return any((condition["type"], condition["status"]) == ("Ready", "True") for condition in conditions)
