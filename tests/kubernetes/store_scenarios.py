"""Tests Quorate as the store of real control planes. `store` starts it; arguments select scenarios."""

import base64
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from store_gigabytes import gigabytes
from store_programs import (
    ADDRESSES,
    MANUAL,
    MAPS,
    NODES,
    ControlPlane,
    Programs,
    block,
    etcdctl,
    manual_store_flags,
    programs_in,
    shell,
    until,
    wait_for_nodes,
    words_of,
)

SECRETS = "/api/v1/namespaces/default/secrets"
PODS = "/api/v1/namespaces/default/pods"
EVENTS = "/api/v1/namespaces/default/events"
AS_NODE = "--endpoints 10.0.0.1:7400 --tls-dir certs/n1"


def deploy(plane: ControlPlane, name: str) -> None:
    """Creates a Deployment, and waits until the controllers have put its pods on a machine."""
    room = {"cpu": "64", "memory": "64Gi", "pods": "100"}
    plane.create("/api/v1/nodes", "machine", status={"capacity": room, "allocatable": room})
    pod = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "c", "image": "none"}]}}
    spec = {"replicas": 3, "selector": {"matchLabels": {"app": name}}, "template": pod}
    plane.create("/apis/apps/v1/namespaces/default/deployments", name, spec=spec)
    placed = f"{PODS}?labelSelector=app%3D{name}&fieldSelector=spec.nodeName%3Dmachine"
    until(f"the pods of {name} are placed", lambda: len(plane.get(placed)["items"]) == 3)


def define_widgets(plane: ControlPlane) -> str:
    version = {
        "name": "v1",
        "served": True,
        "storage": True,
        "schema": {"openAPIV3Schema": {"type": "object"}},
    }
    names = {"plural": "widgets", "kind": "Widget"}
    spec = {"group": "example.test", "scope": "Cluster", "names": names, "versions": [version]}
    plane.create("/apis/apiextensions.k8s.io/v1/customresourcedefinitions", "widgets.example.test", spec=spec)
    return "/apis/example.test/v1/widgets"


def killed_nodes(programs: Programs) -> None:
    programs.start_nodes()
    plane = ControlPlane(programs)
    plane.start_api_server()
    plane.start_controllers()
    widgets, created = define_widgets(plane), []
    version = plane.get(MAPS)["metadata"]["resourceVersion"]
    events = plane.open("GET", f"{MAPS}?watch=true&resourceVersion={version}")
    for node in NODES:
        for number in range(40):
            if number == 10:
                programs.kill(f"n{node}")
            created.append(f"object-{node}-{number:02}")
            plane.create(MAPS, created[-1])
            plane.create(widgets, created[-1], apiVersion="example.test/v1", kind="Widget")
        deploy(plane, f"without-n{node}")
        programs.start_node(node)
        wait_for_nodes()
    assert plane.names(MAPS, limit=7) == plane.names(widgets, limit=7) == created
    watched = [json.loads(events.readline()) for _ in created]
    assert [event["object"]["metadata"]["name"] for event in watched] == created


def many_secrets(programs: Programs) -> None:
    """The API server lists them at its start, with a limit that their 550 MB do not reach."""
    programs.start_nodes()
    plane = ControlPlane(programs)
    plane.start_api_server()
    data = {"value": base64.b64encode(os.urandom(1_000_000)).decode()}
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda number: plane.create(SECRETS, f"secret-{number}", data=data), range(550)))
    plane.kill_api_server()
    plane.start_api_server()
    # From the cache of the API server, which has all objects or none.
    until("the secrets are listed", lambda: plane.get(f"{SECRETS}/secret-99?resourceVersion=0"))


def restore(programs: Programs) -> None:
    programs.start_nodes()
    plane = ControlPlane(programs)
    plane.start_api_server()
    plane.start_controllers()
    deploy(plane, "before")
    shell(f"quorate backup create backups {AS_NODE}")
    plane.create(MAPS, "lost")
    programs.kill_nodes()
    shutil.rmtree("data")
    programs.start_nodes(serves_etcd=False)
    shell(f"quorate restore backups {AS_NODE}")
    programs.kill_nodes()
    programs.start_nodes()
    deploy(plane, "after")
    assert len(plane.names(PODS)) == 6
    assert plane.names(MAPS) == []


def move(programs: Programs) -> None:
    """The API server keeps the certificate that it has used with etcd."""
    issue = shlex.quote(str(MANUAL.parents[1] / "tests/support/company-cert"))
    shell(f"{issue} etcd rsa /CN=etcd serverAuth,clientAuth {','.join(f'IP:{it}' for it in ADDRESSES)}")
    shell(f"{issue} client rsa /CN=kube-apiserver-etcd-client clientAuth")
    files = ["--etcd-cafile=etcd/ca.crt", "--etcd-certfile=client/tls.crt", "--etcd-keyfile=client/tls.key"]
    old = "https://10.0.0.9:2379"
    tls = "--client-cert-auth --trusted-ca-file=etcd/ca.crt --cert-file=etcd/tls.crt --key-file=etcd/tls.key"
    programs.start("etcd", f"etcd --listen-client-urls={old} --advertise-client-urls={old} {tls}".split())
    shell("cat etcd/ca.crt >> certs/ca.crt")
    programs.start_nodes("--external-tls-dir=etcd")
    shell(block("export QUORATE_ENDPOINTS"))
    plane = ControlPlane(programs)
    plane.start_api_server([f"--etcd-servers={old}", *files, "--event-ttl=60s"])
    plane.start_controllers()
    deploy(plane, "before")
    copy = subprocess.Popen(
        words_of(block("quorate etcd copy")),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    assert copy.stdout and b"press Enter" in copy.stdout.readline()
    plane.create(MAPS, "during")
    plane.create(EVENTS, "expiring", involvedObject={"kind": "Pod", "namespace": "default", "name": "any"})
    before = plane.get(PODS)["items"]
    plane.kill_api_server()
    said, _ = copy.communicate(b"\n")
    assert copy.returncode == 0, said
    programs.kill("etcd")
    assert "expiring" in shell(f"{etcdctl('n1')} get --prefix /registry/events/ --keys-only")
    plane.start_api_server([manual_store_flags()[0], *files])
    assert (plane.get(PODS)["items"], plane.names(MAPS)) == (before, ["during"])
    deploy(plane, "after")
    until("the event has expired with its lease", lambda: "expiring" not in plane.names(EVENTS))


def shared_keyspace(programs: Programs) -> None:
    programs.start_nodes()
    shell(block("admin="))
    planes = {"shop": ControlPlane(programs, 6443), "blog": ControlPlane(programs, 6444)}
    for name, plane in planes.items():
        plane.start_api_server(words_of(block("kube-apiserver --etcd-prefix").replace("shop", name))[1:])
        plane.create(MAPS, f"of-{name}")
    planes["shop"].start_controllers()
    deploy(planes["shop"], "shop")
    for name, other in (("shop", "blog"), ("blog", "shop")):
        assert planes[name].names(MAPS) == [f"of-{name}"]
        key = f"/{other}/configmaps/default/of-{other}"
        assert key in shell(f"{etcdctl(other)} get {key} --keys-only")
        for request in (f"get {key}", "get --prefix /", f"put {key} x", f"del {key}", f"watch --rev 1 {key}"):
            said = shell(f"! timeout 20 {etcdctl(name)} {request} 2>&1")
            assert "permission denied" in said, f"{request}: {said}"


def overrides(programs: Programs) -> None:
    """Pods move to their own keyspace. Then the node of the API server is silent, killed, or has no data."""
    domain = "etcd.example.com"
    Path("hosts").write_text("".join(f"10.0.0.{node} pods.{domain} events.{domain}\n" for node in NODES))
    names = " ".join(f"'n{node}=10.0.0.{node},*.{domain}'" for node in NODES)
    shell(f"mount --bind hosts /etc/hosts; rm -r certs/n?; quorate cert node {names}")
    flags = {node: [f"--etcd-domain={domain}", f"--labels=node=n{node}"] for node in NODES}
    for node in NODES:
        programs.start_node(node, *flags[node])
    wait_for_nodes()
    plane = ControlPlane(programs)
    plane.start_api_server()
    plane.start_controllers()
    deploy(plane, "before")
    before = plane.get(PODS)["items"]
    plane.kill_api_server()
    shell(block("for name in pods") + block("files="))
    store_flags = manual_store_flags() + words_of(block("--etcd-servers-overrides"))
    plane.start_api_server(store_flags)
    assert plane.get(PODS)["items"] == before

    def write_to_all(name: str) -> None:
        plane.create(MAPS, name)
        plane.create(EVENTS, name, involvedObject={"kind": "Pod", "namespace": "default", "name": "any"})
        deploy(plane, name)

    with programs.silent(1):
        write_to_all("silent")
    wait_for_nodes()
    programs.kill("n2")
    write_to_all("killed")
    programs.start_node(2, *flags[2])
    wait_for_nodes()
    shell(f"quorate rule set '' --replicas 1 --require node=n3 {AS_NODE}")
    until("only n3 has replicas", lambda: not re.search(r"\bn[12]\b", shell(f"quorate shard list {AS_NODE}")))
    write_to_all("remote")
    assert (len(plane.names(PODS)), plane.names(MAPS)) == (12, ["killed", "remote", "silent"])
    for resource in ("pods", "events"):
        keys = f"get --prefix /registry/{resource}/default/remote --keys-only"
        assert "remote" in shell(f"{etcdctl('n1').replace('10.0.0.1', f'{resource}.{domain}')} {keys}")
    assert shell(f"{etcdctl('n1')} get --prefix /registry/pods/") == ""
    shell("umount /etc/hosts")


def kubeadm(programs: Programs) -> None:
    """Other checks fail, because this machine has no kubelet."""
    config = block("apiVersion: kubeadm").replace("/etc/kubernetes/quorate", str(Path("certs").resolve()))
    own = "kind: InitConfiguration\nlocalAPIEndpoint: {advertiseAddress: 10.0.0.9}"
    release = shell("kubeadm version -o short").strip()
    Path("kubeadm.yaml").write_text(
        f"{config}kubernetesVersion: {release}\n---\napiVersion: kubeadm.k8s.io/v1beta4\n{own}\n"
    )
    words = [str(shutil.which("kubeadm")), "init", "phase", "preflight", "--dry-run", "--config=kubeadm.yaml"]
    # Without a PATH, it starts no other program.
    variables = {"PATH": "", "KUBEADM_INIT_DRYRUN_DIR": str(Path("dry-run").resolve())}
    for flags, is_refused in ((["--etcd-version=3.5.13"], True), ([], False)):
        programs.start_nodes(*flags)
        done = subprocess.run(words, env=variables, capture_output=True, text=True)
        assert "Running pre-flight checks" in done.stdout, done.stdout + done.stderr
        assert ("ExternalEtcd" in done.stderr) == is_refused, done.stderr
        programs.kill_nodes()


SCENARIOS = [kubeadm, killed_nodes, move, shared_keyspace, overrides, restore, many_secrets]


def main() -> None:
    known = {scenario.__name__: scenario for scenario in [*SCENARIOS, gigabytes]}
    if unknown := set(sys.argv[1:]) - known.keys():
        sys.exit(f"there is no scenario {', '.join(sorted(unknown))}; use: {' '.join(known)}")

    shell("ip link set lo up" + "".join(f"; ip address add {address}/32 dev lo" for address in ADDRESSES))
    for scenario in [known[name] for name in sys.argv[1:]] or SCENARIOS:
        began = time.monotonic()
        with tempfile.TemporaryDirectory() as top, programs_in(Path(top, "test")) as programs:
            scenario(programs)
        print(f"{scenario.__name__}: passed in {time.monotonic() - began:.0f} s", flush=True)


if __name__ == "__main__":
    main()
