"""The life cycle of a release. After each step, the cluster has every write that it has acknowledged."""

import json
import os
import shlex
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path

from chart_clients import Administrator, Application, blocks, gauges, put
from chart_control_plane import ApiError, ControlPlane, Json, until
from chart_rendering import ROOT
from kubelet import Kubelet
from kubelet_network import DNS_CACHE_S, DOMAIN, SLICES, Dns, Network, addresses_of
from kubelet_pod import Machine

# Added to the values of the manual: the API and a company's CA for the application, a shorter upgrade,
# smaller files, and timeouts for a busy machine.
TEST_VALUES = """
api: {enabled: true}
tls: {external: {secret: company}}
minReadySeconds: 2
config:
  shutdown_delay: 2s
  log_segment_bytes: 8MiB
  free_space_reserve_bytes: 16MiB
  heartbeat_interval: 300ms
  election_timeout_min: 1500ms
  election_timeout_max: 2250ms
"""
# The longest time without an acknowledged write: far more than an election, and less than a repair.
PAUSE_MAX_S = 20
UPGRADE = "helm upgrade db deploy/helm/quorate --reuse-values --wait"


def check(binary: Path, tools: Path, work: Path, only_upgrade: bool) -> None:
    """Must run as the first process of new namespaces."""
    os.umask(0o022)
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    threading.excepthook = lambda failure: fail(failure.exc_value, work)
    try:
        LifeCycle(binary, tools, work).run(only_upgrade)
    except Exception as error:
        fail(error, work)


def fail(error: BaseException | None, work: Path) -> None:
    """Ends the test, from any thread."""
    for log in sorted(work.glob("*.log")):
        print(f"--- end of {log.name}", *log.read_text().splitlines()[-25:], sep="\n")
    print(*traceback.format_exception(error), sep="", flush=True)
    os._exit(1)


class LifeCycle:
    def __init__(self, binary: Path, tools: Path, work: Path) -> None:
        self.began = time.monotonic()
        self.work = work
        network = Network()
        control_plane = ControlPlane(binary, tools, work)
        self.api = control_plane.api
        Dns(self.api)
        self.machine = Machine(self.api, network, binary, work)
        Kubelet(self.machine)
        self.admin = Administrator(binary, tools, work, control_plane.kubeconfig)
        self.report("the control plane runs")
        self.install()
        self.application = Application(self.api, work, self.admin.home / "shop")

    def run(self, only_upgrade: bool) -> None:
        self.step(self.check_installation)
        if only_upgrade:
            self.step(self.upgrade)
            return

        self.step(self.render_the_change_to_cert_manager)
        self.step(self.add_and_remove_read_replicas)
        self.step(self.grow_to_five_pods)
        self.step(self.shrink_to_three_pods)
        self.step(self.replace_all_volumes)
        self.step(self.upgrade)
        self.step(self.enlarge_volumes)
        self.step(self.back_up_with_a_cron_job)
        self.step(self.back_up_prove_and_restore)
        self.step(self.evict_one_pod_and_repair_all, pause_max_s=DNS_CACHE_S + 60)
        self.step(self.grow_with_the_volumes_of_removed_nodes)
        self.step(self.shrink_and_grow_at_once)
        assert not self.admin.not_run, f"not run: {self.admin.not_run}"

    def step(self, action: Callable[[], None], pause_max_s: float = PAUSE_MAX_S) -> None:
        action()
        before = len(self.application.acknowledged)
        until("further writes are acknowledged", lambda: len(self.application.acknowledged) > before + 3)
        acknowledged = list(self.application.acknowledged)
        records = map(json.loads, self.admin.quorate("export --prefix orders/").splitlines())
        stored = {record["key"]: record["value"] for record in records}
        lost = [key for key in acknowledged if stored.get(key) != key]
        assert not lost, f"{len(lost)} acknowledged writes are lost, first {lost[0]}"
        pause_s = self.application.take_longest_pause_s()
        assert pause_s < pause_max_s, f"no write for {pause_s:.1f} s: {self.application.last_error}"
        name = action.__name__.replace("_", " ")
        self.report(f"{name}: {len(acknowledged)} writes are kept; longest pause {pause_s:.1f} s")

    def report(self, text: str) -> None:
        print(f"{time.monotonic() - self.began:4.0f} s  {text}", flush=True)

    def install(self) -> None:
        [values] = blocks(self.admin.manual, "yaml")
        shop = '  shop: {prefix: orders/, write: true, certificate: "external:shop"}\n'
        (self.admin.home / "values.yaml").write_text(values + shop + TEST_VALUES)
        issue = shlex.quote(str(ROOT / "tests/support/company-cert"))
        self.admin.run(f"{issue} kv ec /CN=kv serverAuth 'DNS:*.{DOMAIN}'")
        self.admin.run(f"{issue} shop ec /CN=shop clientAuth")
        self.admin.run("kubectl create secret generic company --from-file kv")
        self.admin.follow("Install")
        self.admin.quorate("shard split --at orders/b --at orders/c")

    def check_installation(self) -> None:
        until("the nodes report their zones", lambda: all(node["labels"] for node in self.nodes().values()))
        assert sorted(node["labels"]["zone"] for node in self.nodes().values()) == ["a", "b", "c"]
        assert not json.loads(self.admin.quorate("user list -o json"))["certified"]
        for identity in self.application.identities:
            for key, expected in [("greeting", 403), ("orders/first", 200)]:
                status, answer = put(self.application.connect(identity=identity), key)
                assert status == expected, answer

    def render_the_change_to_cert_manager(self) -> None:
        """cert-manager does not run, but Helm needs its kinds."""
        for kind in ["Issuer", "Certificate"]:
            self.api.define_kind("cert-manager.io", kind)
        rendered = self.admin.run(f"{UPGRADE} --set tls.mode=certManager --dry-run=server")
        assert "commonName: Quorate CA shop.db\n" in rendered and "{algorithm: RSA," in rendered, rendered

    def add_and_remove_read_replicas(self) -> None:
        voters, names = self.pods(), {"db-reads-0", "db-reads-1"}
        self.admin.follow("Add read replicas")
        until(
            "each shard has both read replicas", lambda: all(on == names for on in self.read_replica_nodes())
        )
        clients = addresses_of(f"db.{DOMAIN}", self.api.items(SLICES))
        assert set(clients) == {pod["status"]["podIP"] for pod in self.node_pods()}
        status, answer = put(self.application.connect("db-reads"), "orders/forwarded")
        assert status == 200, answer

        self.admin.run(f"{UPGRADE} --set readReplicas.nodes=0")
        assert not any(self.read_replica_nodes())
        assert all(node["duty"] == "leave" for name, node in self.nodes().items() if name in names)
        assert self.pods() == voters, "a voter was restarted"
        self.admin.quorate("rule delete ''")

    def grow_to_five_pods(self) -> None:
        """The new pods get the majority of a shard, so that the next step has to move it back."""
        before = self.pods()
        self.admin.quorate("placement pause")
        self.admin.follow("Add and remove pods", 0)
        assert before.items() < self.pods().items(), "a pod was restarted"
        for old, new in [("db-0", "db-3"), ("db-1", "db-4")]:
            self.admin.quorate(f"shard add-replica s1 --node {new}")
            self.admin.quorate(f"shard remove-replica s1 --node {old}")
        self.admin.quorate("placement resume")

    def shrink_to_three_pods(self) -> None:
        self.admin.follow("Add and remove pods", 1)
        until("the pods are gone", lambda: len(self.pods()) == 3)
        stopped = {name: node for name, node in self.nodes().items() if name not in self.pods()}

        # Placement removes a stopped node without replicas a moment before the other nodes do.
        removed = {name for name, node in stopped.items() if node["duty"] is None}
        until("the removed nodes are not listed", lambda: not removed & self.nodes().keys())
        for name, node in stopped.items():
            assert name in removed or (node["duty"], node["replicas"]) == ("leave", 0), node

    def replace_all_volumes(self) -> None:
        newest = max(node["id"] for node in self.nodes().values())
        self.admin.follow("Replace volumes")
        nodes = self.nodes()
        assert all(nodes[name]["id"] > newest and nodes[name]["ready"] for name in self.pods()), nodes

    def upgrade(self) -> None:
        pods, nodes, secret = self.pods(), self.nodes(), self.api.call("GET", "secrets/db-node")
        self.admin.follow("Upgrade")
        assert not pods.items() & self.pods().items(), "a pod was not restarted"
        assert all(self.nodes()[name]["id"] == nodes[name]["id"] for name in pods)
        assert self.api.call("GET", "secrets/db-node")["data"] == secret["data"]

    def enlarge_volumes(self) -> None:
        before = self.pods()
        self.admin.follow("Enlarge volumes")
        assert self.pods() == before, "a pod was restarted"

    def back_up_with_a_cron_job(self) -> None:
        """This also creates the user, so that the next step does not wait for a retry."""
        self.create_claim("nightly")
        self.admin.follow("Back up and restore", 0)
        self.admin.run(
            f"{UPGRADE} --set backup.enabled=true,backup.claim=nightly,backup.keySecret=backup-keys"
        )
        self.admin.run("kubectl create job nightly --from cronjob/db-backup")
        self.admin.run("kubectl wait job nightly --for condition=Complete --timeout 2m")
        self.admin.run(f"{UPGRADE} --set backup.enabled=false,backup.keySecret= --no-hooks")

    def back_up_prove_and_restore(self) -> None:
        self.create_claim("backups")
        self.admin.follow("Back up and restore", 1)
        [pod] = self.api.items("pods?labelSelector=app.kubernetes.io/component=backup")
        until("a backup is proved", lambda: gauges(pod)["quorate_backup_proof_timestamp_seconds"] > 0)
        self.admin.quorate("delete greeting")
        self.admin.follow("Back up and restore", 2)
        assert self.admin.quorate("get greeting").strip() == "hello"

    def evict_one_pod_and_repair_all(self) -> None:
        """New pods lack their image. Then they get each other's addresses, and their names follow later."""
        before = self.pods()
        self.machine.missing_images.add(self.node_pods()[0]["spec"]["containers"][0]["image"])
        assert (self.evict("db-0"), self.evict("db-1")) == (True, False)
        self.admin.run("kubectl delete pod db-1 db-2 --wait=false")
        until("all pods are replaced", lambda: len(self.pods().items() - before.items()) == 3)
        assert self.ready_pods() == 0
        self.admin.follow("If no pod can start")
        until("all pods are ready", lambda: self.ready_pods() == 3)

    def grow_with_the_volumes_of_removed_nodes(self) -> None:
        assert self.nodes().keys() == self.pods().keys(), "the decommissioned nodes are still members"
        self.admin.follow("Add and remove pods", 0)
        assert len(list(self.work.glob("volumes/*/removed-*/identity"))) == 2
        assert self.nodes().keys() == self.pods().keys()

    def shrink_and_grow_at_once(self) -> None:
        """The pod returns before its node is removed."""
        self.admin.run(f"{UPGRADE} --set replicas=4 && {UPGRADE} --set replicas=5")
        until("all pods are ready", lambda: self.ready_pods() == 5)
        assert self.nodes()["db-4"]["duty"] == "serve"

    def read_replica_nodes(self) -> list[set[str]]:
        """For each shard, the names of the nodes with its read replicas."""
        names = {node["id"]: name for name, node in self.nodes().items()}
        shards = json.loads(self.admin.quorate("shard list -o json"))["shards"]
        return [
            {names[replica["node"]] for replica in shard["replicas"] if replica["role"] == "read replica"}
            for shard in shards
        ]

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

    def node_pods(self) -> list[Json]:
        return self.api.items("pods?labelSelector=app.kubernetes.io/component=node")

    def pods(self) -> dict[str, str]:
        """The uids of the pods by their names."""
        return {pod["metadata"]["name"]: pod["metadata"]["uid"] for pod in self.node_pods()}

    def ready_pods(self) -> int:
        pods = [pod for pod in self.node_pods() if "deletionTimestamp" not in pod["metadata"]]
        conditions = [condition for pod in pods for condition in pod["status"].get("conditions", [])]
        return sum((condition["type"], condition["status"]) == ("Ready", "True") for condition in conditions)

    def nodes(self) -> dict[str, Json]:
        """The newest member with each name."""
        return {node["name"]: node for node in json.loads(self.admin.quorate("node list -o json"))}
