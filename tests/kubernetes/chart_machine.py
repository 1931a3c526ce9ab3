"""A machine of Kubernetes: containerd and a kubelet, with their own processes, mounts and control groups.

The class is for the test. As a program, this file is the first process of such a machine.
"""

import json
import os
import resource
import socket
import subprocess
import sys
from pathlib import Path

import chart_control_groups
import chart_images
from chart_control_plane import BRIDGE, HOST, POD_NETWORK, Json, until

ZONES = "abc"
CNI_PLUGINS = "/usr/lib/cni"
# A kubelet writes these settings of the kernel unless it finds them. It finds them in files of the machine.
KERNEL_SETTINGS = {
    "kernel/keys/root_maxbytes": 25_000_000,
    "kernel/keys/root_maxkeys": 1_000_000,
    "kernel/panic": 10,
    "kernel/panic_on_oops": 1,
    "vm/overcommit_memory": 1,
    "vm/panic_on_oom": 0,
}
CONTAINERD = """version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]

[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
restrict_oom_score_adj = true
disable_apparmor = true
cni.bin_dir = "{plugins}"
cni.conf_dir = "{folder}/cni"
"""


class Machine:
    def __init__(self, number: int, tools: Path, work: Path) -> None:
        self.number = number
        self.name = f"machine-{number}"
        self.tools = tools
        self.work = work
        self.starts = 0
        self.turn_on()

    def turn_on(self) -> None:
        """Each start has an empty disk for the system. Volumes are elsewhere."""
        self.starts += 1
        self.folder = self.work / f"{self.name}.{self.starts}"
        (self.folder / "cni").mkdir(parents=True)
        pause = chart_images.name_of(self.work, "pause")
        containerd = CONTAINERD.format(pause=pause, plugins=CNI_PLUGINS, folder=self.folder)
        (self.folder / "containerd.toml").write_text(containerd)
        (self.folder / "cni/pods.conf").write_text(json.dumps(self.network()))
        (self.folder / "kubelet.json").write_text(json.dumps(self.kubelet_settings()))

        kubelet = [
            str(self.tools / "kubelet"),
            "--config=kubelet.json",
            f"--kubeconfig={self.work}/kubeconfig",
            f"--node-ip={HOST}",
            f"--node-labels=topology.kubernetes.io/zone={ZONES[self.number % len(ZONES)]}",
        ]
        with (self.work / f"{self.name}.log").open("a") as log:
            command = [sys.executable, "-B", __file__, "enter", *kubelet]
            self.process = subprocess.Popen(command, cwd=self.folder, stdout=log, stderr=log)

    def turn_off(self) -> None:
        """Ends all its processes at once, like a power cut."""
        self.process.kill()
        self.process.wait()

    def load_images(self, further_names: dict[str, str]) -> None:
        """`further_names` has the name of a loaded image for each of them."""
        until(f"containerd runs on {self.name}", (self.folder / "run/containerd/containerd.sock").exists)
        for file in chart_images.files(self.work):
            self.runtime("images", "import", str(file))
        for name, loaded in further_names.items():
            self.runtime("images", "tag", loaded, name)

    def runtime(self, *arguments: str) -> None:
        address = f"--address={self.folder}/run/containerd/containerd.sock"
        subprocess.check_output(["ctr", address, "--namespace=k8s.io", *arguments])

    def network(self) -> Json:
        """The pods of all machines are on one bridge, and those of each have their own addresses."""
        own = POD_NETWORK.replace(".0.0/16", f".{self.number}")
        addresses = {"subnet": POD_NETWORK, "rangeStart": f"{own}.1", "rangeEnd": f"{own}.254"}
        return {
            "cniVersion": "0.4.0",
            "name": "pods",
            "type": "bridge",
            "bridge": BRIDGE,
            "hairpinMode": True,
            "ipam": {"type": "host-local", "ranges": [[addresses]], "routes": [{"dst": "0.0.0.0/0"}]},
        }

    def kubelet_settings(self) -> Json:
        return {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "clusterDNS": [HOST],
            "clusterDomain": "cluster.local",
            "resolvConf": "",
            # All kubelets share one network, which only the test reaches.
            "port": 10_300 + self.number,
            "healthzPort": 0,
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            # The limits and the free space of the host are not the kubelet's business.
            "failSwapOn": False,
            "oomScoreAdj": 0,
            "maxOpenFiles": resource.getrlimit(resource.RLIMIT_NOFILE)[1],
            "enforceNodeAllocatable": [],
            "evictionHard": {"nodefs.available": "100Mi"},
            "imageGCHighThresholdPercent": 100,
            "volumePluginDir": f"{self.folder}/plugins",
        }


def enter(kubelet: list[str]) -> None:
    """The new group must come first: a namespace for control groups has the present one as its root."""
    folder = Path.cwd()
    chart_control_groups.enter(folder.parent.name, folder.name)
    namespaces = ["--cgroup", "--uts", "--mount", "--pid", "--mount-proc", "--kill-child"]
    os.execvp("unshare", ["unshare", *namespaces, sys.executable, "-B", __file__, "boot", *kubelet])


def boot(kubelet: list[str]) -> None:
    socket.sethostname(Path.cwd().stem)
    chart_control_groups.mount_as_root()
    for name, hidden in {"run": "/run", "lib": "/var/lib", "log": "/var/log"}.items():
        Path(name).mkdir()
        subprocess.run(["mount", "--bind", name, hidden], check=True)
    for setting, value in KERNEL_SETTINGS.items():
        file = Path(Path(setting).name)
        file.write_text(f"{value}\n")
        subprocess.run(["mount", "--bind", file, f"/proc/sys/{setting}"], check=True)
    subprocess.run(["mount", "--make-rshared", "/"], check=True)

    subprocess.Popen(["containerd", "--config=containerd.toml"])
    until("containerd runs", Path("/run/containerd/containerd.sock").exists)
    subprocess.Popen(kubelet)

    # The first process inherits those whose parents have ended.
    while True:
        os.wait()


if __name__ == "__main__":
    {"enter": enter, "boot": boot}[sys.argv[1]](sys.argv[2:])
