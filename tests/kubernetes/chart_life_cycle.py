"""The life cycle of a release. After each step, the cluster has every write that it has acknowledged."""

import json
import os
import re
import shlex
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path

from chart_clients import Application, PutsOutsideOfRole, gauges
from chart_control_plane import DOMAIN, until
from chart_release import EARLIER_TAG, VALUES, Release
from chart_rendering import ROOT

# Added to the values of the manual: a user with a certificate of a company's CA, the HTTP API, smaller files,
# and timeouts for a busy machine.
TEST_VALUES = """\
  shop: {prefix: orders/, write: true, certificate: "external:shop"}
tls: {external: {secret: company}}
api: {enabled: true}
config:
  log_segment_bytes: 8MiB
  free_space_reserve_bytes: 16MiB
  heartbeat_interval: 300ms
  election_timeout_min: 1500ms
  election_timeout_max: 2250ms
"""
EARLIER_VALUES = re.sub(r"tag: [\d.]+", f"tag: {EARLIER_TAG}", VALUES)
# The time limit of each put: that of the command, and one for a machine that runs other tests too.
DEFAULT_TIMEOUT_S = 10
GATE_TIMEOUT_S = 20
UPGRADE = "helm upgrade db deploy/helm/quorate --reset-then-reuse-values"
VOTERS = "--selector app.kubernetes.io/component=node"


def check(binary: Path, tools: Path, work: Path, is_short: bool) -> None:
    """Must run as the first process of new namespaces."""
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    threading.excepthook = lambda failure: fail(failure.exc_value, work)
    try:
        life_cycle = LifeCycle(binary, tools, work, machines=1 if is_short else 5)
        if is_short:
            life_cycle.run_short()
        else:
            life_cycle.run_long()
    except Exception as error:
        fail(error, work)


def fail(error: BaseException | None, work: Path) -> None:
    """Ends the test, from any thread."""
    for log in [*sorted(work.glob("*.log")), *sorted(work.glob("machine-*/log/pods/*/*/*.log"))]:
        lines = log.read_text(errors="replace").splitlines()[-12:]
        print(f"--- end of {log.relative_to(work)}", *(line[:400] for line in lines), sep="\n")
    print(*traceback.format_exception(error), sep="", flush=True)
    os._exit(1)


class LifeCycle(Release):
    def __init__(self, binary: Path, tools: Path, work: Path, machines: int) -> None:
        self.began = time.monotonic()
        super().__init__(binary, tools, work, machines)
        self.binary = binary
        issue = shlex.quote(str(ROOT / "tests/support/company-cert"))
        self.admin.run(f"{issue} kv ec /CN=kv serverAuth 'DNS:*.{DOMAIN}'")
        self.admin.run(f"{issue} shop ec /CN=shop clientAuth")
        self.admin.run("kubectl create secret generic company --from-file kv")
        self.report("Kubernetes runs")

    def run_short(self) -> None:
        self.write_values(VALUES + TEST_VALUES)
        self.admin.follow("Try it on one machine")
        self.start_application(timeout_s=GATE_TIMEOUT_S)
        self.step(self.check_rights)
        self.step(self.delete_a_pod)

    def run_long(self) -> None:
        self.try_on_one_machine("the image of the last release", EARLIER_VALUES)
        self.try_on_one_machine("no TLS", VALUES.split("users:")[0] + "tls: {mode: none}\n")
        self.install_the_last_release()
        self.step(self.upgrade_chart_and_image)
        self.step(self.check_rights)
        self.step(self.check_zones)
        self.step(self.delete_a_pod)
        self.step(self.render_the_change_to_cert_manager)
        self.step(self.remove_a_user_and_roll_back)
        self.step(self.add_and_remove_read_replicas)
        self.step(self.grow_to_five_pods)
        self.step(self.shrink_to_three_pods)
        self.step(self.replace_a_dead_machine)
        self.step(self.grow_with_the_claims_of_removed_pods)
        self.step(self.shrink_and_grow_at_once)
        self.step(self.install_again_with_too_few_pods, is_outage=True)
        self.step(self.shrink_and_delete_the_claims)
        self.step(self.replace_all_volumes)
        self.step(self.enlarge_volumes)
        self.step(self.back_up_prove_and_restore)
        self.step(self.lose_all_volumes, is_outage=True)
        self.step(self.back_up_with_a_cron_job)
        self.step(self.lose_the_majority_with_kubectl_scale, is_outage=True)
        self.step(self.evict_one_pod_and_repair_all, is_outage=True)
        self.step(self.uninstall_and_install_again, is_outage=True)
        assert not self.admin.not_run, f"not run: {self.admin.not_run}"

    def step(self, action: Callable[[], None], is_outage: bool = False) -> None:
        action()
        before = len(self.application.acknowledged)
        until("further writes are acknowledged", lambda: len(self.application.acknowledged) > before + 10)
        errors = self.application.take_errors()
        assert is_outage or not errors, f"{len(errors)} puts have failed, first: {errors[0]}"

        acknowledged = list(self.application.acknowledged)
        records = map(json.loads, self.admin.quorate("export --prefix orders/").splitlines())
        stored = {record["key"]: record["value"] for record in records}
        lost = [key for key in acknowledged if stored.get(key) != key]
        assert not lost, f"{len(lost)} acknowledged writes are lost, first {lost[0]}"
        name = action.__name__.replace("_", " ")
        self.report(f"{name}: {len(acknowledged)} writes are kept; {len(errors)} have failed")

    def report(self, text: str) -> None:
        print(f"{time.monotonic() - self.began:4.0f} s  {text}", flush=True)

    def start_application(self, timeout_s: int = DEFAULT_TIMEOUT_S) -> None:
        self.admin.quorate("shard split --at orders/b --at orders/c")
        self.application = Application(self.api, self.binary, self.admin.home, timeout_s)

    def try_on_one_machine(self, name: str, values: str) -> None:
        self.write_values(values + "nodeSelector: {kubernetes.io/hostname: machine-1}\n")
        self.admin.follow("Try it on one machine")
        self.admin.run("helm test db && helm uninstall db --wait && kubectl delete pvc --all")
        self.report(f"one machine, with {name}")

    def install_the_last_release(self) -> None:
        self.admin.use_checkout(self.work / "earlier")
        self.write_values(EARLIER_VALUES + TEST_VALUES)
        self.admin.follow("Install")
        self.admin.use_checkout(ROOT)
        self.start_application()

    def upgrade_chart_and_image(self) -> None:
        pods = self.pods()
        nodes = self.nodes()
        secret = self.api.call("GET", "secrets/db-node")
        self.admin.follow("Upgrade")
        assert not pods.items() & self.pods().items(), "a pod was not restarted"
        assert all(self.nodes()[name]["id"] == nodes[name]["id"] for name in pods)
        assert self.api.call("GET", "secrets/db-node")["data"] == secret["data"]

    def check_rights(self) -> None:
        assert "Succeeded" in self.admin.run("helm test db --logs")
        assert not json.loads(self.admin.quorate("user list -o json"))["certified"]
        for user in ["orders", "shop"]:
            refusal = self.application.put("forbidden", user).stderr
            assert f"{user} may not do this" in refusal, refusal

    def check_zones(self) -> None:
        until("the nodes report their zones", lambda: all(node["labels"] for node in self.nodes().values()))
        assert sorted(node["labels"]["zone"] for node in self.nodes().values()) == ["a", "b", "c"]

    def delete_a_pod(self) -> None:
        self.admin.run("kubectl delete pod db-1")
        self.wait_ready(3)

    def render_the_change_to_cert_manager(self) -> None:
        """cert-manager does not run, but Helm needs its kinds."""
        for kind in ["Issuer", "Certificate"]:
            self.api.define_kind("cert-manager.io", kind)
        rendered = self.admin.run(f"{UPGRADE} --set tls.mode=certManager --dry-run=server")
        assert "commonName: Quorate CA shop.db\n" in rendered and "{algorithm: RSA," in rendered, rendered

    def remove_a_user_and_roll_back(self) -> None:
        def has_user() -> bool:
            users = json.loads(self.admin.quorate("user list -o json"))["users"]
            return any(user["name"] == "reports" for user in users)

        self.admin.run(f"{UPGRADE} --set users.reports.level=view")
        self.admin.run(f"{UPGRADE} --set users.reports=null")
        assert not has_user()
        self.admin.run("helm rollback db")
        assert has_user()
        self.admin.run("helm rollback db")
        assert not has_user()

    def add_and_remove_read_replicas(self) -> None:
        voters = self.pods()
        names = {"db-reads-0", "db-reads-1"}
        self.admin.follow("Add read replicas")
        until("each shard has both", lambda: all(on == names for on in self.read_replica_nodes()))
        [behind_service] = self.api.call("GET", "endpoints/db")["subsets"]
        assert {address["targetRef"]["name"] for address in behind_service["addresses"]} == voters.keys()
        forwarded = self.application.put("orders/forwarded", "shop", service="db-reads")
        assert forwarded.returncode == 0, forwarded.stderr

        self.admin.run(f"{UPGRADE} --wait --set readReplicas.nodes=0")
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
        assert "\nreplicas: 5\n" in (self.admin.home / "values.yaml").read_text()
        for old, new in [("db-0", "db-3"), ("db-1", "db-4")]:
            self.admin.quorate(f"shard add-replica s1 --node {new}")
            self.admin.quorate(f"shard remove-replica s1 --node {old}")
        self.admin.quorate("placement resume")

    def shrink_to_three_pods(self) -> None:
        self.admin.follow("Add and remove pods", 1)
        until("the pods are gone", lambda: len(self.pods()) == 3)
        until("their nodes are removed", lambda: self.nodes().keys() == self.pods().keys())

    def replace_a_dead_machine(self) -> None:
        """The new pod takes the machine of a removed one. Afterward, the dead machine is replaced too."""
        former = self.nodes()["db-1"]["id"]
        machine = self.machines[self.api.call("GET", "pods/db-1")["spec"]["nodeName"]]
        machine.turn_off()
        until("Kubernetes notices it", lambda: self.ready_pods() == 2)
        self.admin.follow("Replace a dead machine")
        assert self.nodes()["db-1"]["id"] > former

        machine.turn_on()
        self.prepare(machine)

    def grow_with_the_claims_of_removed_pods(self) -> None:
        """One pod returns to its volume. The machine of the other is in use."""
        self.admin.run(f"{UPGRADE} --set replicas=5 --no-hooks")
        self.wait_ready(4)
        assert len(list(self.work.glob("volumes/*/removed-*/identity"))) == 1

        [pending] = [pod["metadata"]["name"] for pod in self.voter_pods() if "nodeName" not in pod["spec"]]
        self.admin.run(f"kubectl delete pvc data-{pending} && kubectl delete pod {pending}")
        self.wait_ready(5)

    def shrink_and_grow_at_once(self) -> None:
        """The pod returns before its node is removed."""
        self.admin.run(f"{UPGRADE} --wait --set replicas=4 && {UPGRADE} --wait --set replicas=5")
        self.wait_ready(5)
        assert self.nodes()["db-4"]["duty"] == "serve"

    def install_again_with_too_few_pods(self) -> None:
        self.admin.run("helm get values db --output yaml >values.yaml && helm uninstall db --wait")
        self.admin.run("helm install db deploy/helm/quorate --values values.yaml --set replicas=3 --no-hooks")
        assert "keep the claims from data-db-3 on" in self.admin.run("helm get notes db")
        self.admin.run(f"{UPGRADE} --wait --timeout 10m --set replicas=5")

    def shrink_and_delete_the_claims(self) -> None:
        self.shrink_to_three_pods()
        self.admin.follow("Add and remove pods", 2)

    def replace_all_volumes(self) -> None:
        newest = max(node["id"] for node in self.nodes().values())
        self.admin.follow("Replace volumes")
        nodes = self.nodes()
        assert all(nodes[name]["id"] > newest and nodes[name]["ready"] for name in self.pods()), nodes

    def enlarge_volumes(self) -> None:
        before = self.pods()
        self.admin.follow("Enlarge volumes")
        assert self.pods() == before, "a pod was restarted"

    def back_up_prove_and_restore(self) -> None:
        self.create_claim("backups")
        self.admin.follow("Back up and restore", 0)
        self.admin.follow("Back up and restore", 1)
        [pod] = self.api.items("pods?labelSelector=app.kubernetes.io/component=backup")
        until("a backup is proved", lambda: gauges(pod)["quorate_backup_proof_timestamp_seconds"] > 0)
        log = self.admin.run("kubectl logs deployment/db-backup")
        assert "error" not in log, log

        for options in ("[]", '["--again"]'):
            self.admin.run(f"{UPGRADE} --no-hooks --set-json 'backup.restoreOptions={options}'")
            self.admin.quorate("delete greeting")
            assert "restored" in self.admin.follow("Back up and restore", 2)
            assert self.admin.quorate("get greeting").strip() == "hello"

        self.admin.run(f"{UPGRADE} --no-hooks --set 'backup.restoreOptions={{--backup=missing}}'")
        assert "missing" in self.admin.run_in_vain(self.admin.block("Back up and restore", 2))

    def lose_all_volumes(self) -> None:
        heading = "After the loss of all volumes"
        lost = json.loads(self.admin.quorate("status -o json"))["cluster"]
        self.admin.quorate("user create ann --role orders --token")
        outside_of_role = PutsOutsideOfRole(self.api, self.admin.home)

        # The application stops, so that the last backup has all its writes.
        with self.application.turn:
            backup = "/quorate backup create /backups --key-file /keys/backup.keys"
            self.admin.run(f"kubectl exec deployment/db-backup -- {backup}")
            before = self.pods()
            self.admin.run("kubectl delete pvc data-db-0 data-db-1 data-db-2 --wait=false")
            self.admin.run(f"kubectl delete pod {VOTERS} --wait=false")
            self.wait_replaced(before)
            self.wait_ready(3)
            until("the new cluster refuses the certificate", lambda: 401 in outside_of_role.statuses)

            assert lost in self.admin.follow(heading, 0)
            self.admin.run(f"LOST={lost}\n{self.admin.block(heading, 1)}")
            self.admin.follow("Back up and restore", 2)
            self.admin.follow(heading, 2)

        statuses = outside_of_role.stop()
        assert statuses <= {401, 403, 503}, statuses
        assert "forbidden" not in self.admin.quorate("scan --keys-only --prefix f")
        assert "ann" in self.admin.quorate("user list")
        assert "--from-cluster" not in self.admin.run("kubectl get cronjob db-restore --output yaml")

    def back_up_with_a_cron_job(self) -> None:
        self.admin.run(f"{UPGRADE} --wait --set backup.run.enabled=false,backup.enabled=true")
        self.admin.run("kubectl create job nightly --from cronjob/db-backup")
        self.admin.run("kubectl wait job nightly --for condition=Complete --timeout 2m")

    def lose_the_majority_with_kubectl_scale(self) -> None:
        self.admin.run("kubectl scale statefulset db --replicas 1")
        until("the pods are gone", lambda: len(self.pods()) == 1)
        self.admin.run_in_vain("helm test db")
        assert "error: " in self.admin.run("kubectl describe pod db-test")

        assert "conflict" in self.admin.run_in_vain(f"{UPGRADE} --wait")
        self.admin.run(f"{UPGRADE} --wait --timeout 10m --force-conflicts && helm test db")

    def evict_one_pod_and_repair_all(self) -> None:
        assert (self.evict("db-0"), self.evict("db-1")) == (True, False)
        before = self.pods()
        self.admin.run(f"{UPGRADE} --set image.tag=missing --no-hooks")
        self.admin.run(f"kubectl delete pod {VOTERS} --wait=false")
        self.wait_replaced(before)
        assert self.ready_pods() == 0

        self.admin.follow("If no pod can start")
        self.wait_ready(3)

    def uninstall_and_install_again(self) -> None:
        assert "WARNING" not in self.admin.follow("Uninstall, and install again")
