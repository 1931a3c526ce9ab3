"""The default storage class: a new folder for each claim, which only the machine of its first pod may use."""

import threading
import time
from pathlib import Path

from chart_control_plane import NAMESPACE, Api, Json

STORAGE_CLASS = "folders"
SELECTED_MACHINE = "volume.kubernetes.io/selected-node"


def provide(api: Api, volumes: Path) -> None:
    storage_class = {
        "metadata": {
            "name": STORAGE_CLASS,
            "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
        },
        "provisioner": "example.org/folders",
        "volumeBindingMode": "WaitForFirstConsumer",
        "allowVolumeExpansion": True,
    }
    api.call("POST", "/apis/storage.k8s.io/v1/storageclasses", storage_class)
    threading.Thread(target=watch_claims, args=(api, volumes), daemon=True).start()


def watch_claims(api: Api, volumes: Path) -> None:
    while True:
        for claim in api.items("persistentvolumeclaims"):
            folder = volumes / claim["metadata"]["uid"]
            if SELECTED_MACHINE in claim["metadata"].get("annotations", {}) and not folder.exists():
                folder.mkdir(parents=True)
                api.call("POST", "/api/v1/persistentvolumes", volume_for(claim, folder))
        time.sleep(0.5)


def volume_for(claim: Json, folder: Path) -> Json:
    metadata = claim["metadata"]
    machine = metadata["annotations"][SELECTED_MACHINE]
    on_machine = {"key": "kubernetes.io/hostname", "operator": "In", "values": [machine]}
    spec = {
        "storageClassName": STORAGE_CLASS,
        "accessModes": claim["spec"]["accessModes"],
        "capacity": claim["spec"]["resources"]["requests"],
        "local": {"path": str(folder)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_machine]}]}},
        "claimRef": {"namespace": NAMESPACE, "name": metadata["name"], "uid": metadata["uid"]},
    }
    return {"metadata": {"name": metadata["uid"]}, "spec": spec}
