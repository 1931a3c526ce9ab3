"""A stand-in for the kubelets and the storage driver of made-up machines.

A real kubelet changes settings of the whole kernel, so no test starts one.
"""

import threading
import time

from chart_control_plane import NAMESPACE, Json
from kubelet_pod import Machine, Pod

MACHINES = 6
ZONES = "abc"
STORAGE_CLASS = "directories"


class Kubelet:
    def __init__(self, machine: Machine) -> None:
        self.machine = machine
        # All pods that have ever run, by their uid.
        self.pods: dict[str, Pod] = {}
        for number in range(MACHINES):
            self.register(f"machine-{number}", ZONES[number % len(ZONES)])
        default = {"storageclass.kubernetes.io/is-default-class": "true"}
        metadata = {"name": STORAGE_CLASS, "annotations": default}
        storage = {
            "metadata": metadata,
            "provisioner": "example.org/directories",
            "allowVolumeExpansion": True,
        }
        machine.api.call("POST", "/apis/storage.k8s.io/v1/storageclasses", storage)
        threading.Thread(target=self.run, daemon=True).start()

    def register(self, name: str, zone: str) -> None:
        labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone}
        status = {"capacity": {"cpu": "4", "memory": "16Gi", "pods": "20"}}
        self.machine.api.call(
            "POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}, "status": status}
        )

    def run(self) -> None:
        while True:
            for claim in self.machine.api.items("persistentvolumeclaims"):
                self.maybe_provision(claim)
            self.update_pods(self.machine.api.items("pods"))
            time.sleep(0.3)

    def maybe_provision(self, claim: Json) -> None:
        name, uid = claim["metadata"]["name"], claim["metadata"]["uid"]
        folder = self.machine.work / "volumes" / uid
        if folder.exists():
            return
        folder.mkdir(parents=True)
        spec = {
            "storageClassName": STORAGE_CLASS,
            "accessModes": claim["spec"]["accessModes"],
            "capacity": claim["spec"]["resources"]["requests"],
            "hostPath": {"path": str(folder)},
            "claimRef": {"namespace": NAMESPACE, "name": name, "uid": uid},
        }
        self.machine.api.call("POST", "/api/v1/persistentvolumes", {"metadata": {"name": uid}, "spec": spec})

    def update_pods(self, pods: list[Json]) -> None:
        for pod in pods:
            uid = pod["metadata"]["uid"]
            if uid not in self.pods and "nodeName" in pod["spec"]:
                self.pods[uid] = Pod(self.machine, pod)
                threading.Thread(target=self.pods[uid].run, daemon=True).start()
        wanted = {pod["metadata"]["uid"] for pod in pods if "deletionTimestamp" not in pod["metadata"]}
        for uid in self.pods.keys() - wanted:
            self.pods[uid].deleted.set()
