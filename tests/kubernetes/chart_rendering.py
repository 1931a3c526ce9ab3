"""Checks the chart without a cluster: `helm lint`, golden files, and the messages for invalid values."""

import difflib
import json
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "deploy/helm/quorate"
GOLDEN = Path(__file__).resolve().parent / "chart_golden"

# Arguments of `--set`, and a part of the error.
INVALID = {
    "replica=5": "replica",
    "replicas=0": "replicas",
    "resources.limits.memory=2G": "memory",
    "users.backup.level=view": "backup",
    "users.orders.prefix=orders/": "users.orders: set read or write",
    "users.orders.level=view,tls.mode=none": "users need TLS",
    "backup.enabled=true": "exactly one of backup.claim and backup.bucket",
    "backup.run.enabled=true": "exactly one of backup.claim and backup.bucket",
    "backup.run.enabled=true,backup.enabled=true,backup.claim=backups": "set backup.enabled=false",
    "backup.run.keep=14": "keep",
    "readReplicas.nodes=-1": "nodes",
    "readReplicas.nodes=1,replicas=1": "set replicas to 3 or more",
    "readReplicas.nodes=1,config.labels=use=reads": "the chart uses the label `use`",
    "readReplicas.resources.limits.memory=2G": "memory",
    "tls.name=node.example.com": "tls.name needs",
    "tls.mode=certManager,tls.issuerRef.name=vault": "tls.issuerRef needs tls.name",
    "tls.mode=none,tls.external.secret=kv": "tls.external.secret needs",
    "tls.privateKey.algorithm=RSA": "tls.privateKey needs",
    "tls.mode=certManager,tls.privateKey.size=521": "tls.privateKey.size must be",
    "tls.caConfigMap.name=company": "tls.caConfigMap needs",
    "users.shop.certificate=shop": "begins with external:",
    "config.data_dir=/other": "config.data_dir: the chart sets this option",
}


def check(helm: Path) -> None:
    for values in sorted(GOLDEN.glob("*.values.yaml")):
        succeed(run(helm, "lint", "--strict", CHART, "--values", values))
        rendered = succeed(run(helm, "template", "db", CHART, "--values", values))
        compare(values.with_name(values.name.replace(".values", "")), without_variable_parts(rendered))
    for setting, message in INVALID.items():
        result = run(helm, "template", "db", CHART, "--set", setting)
        assert result.returncode != 0 and message in result.stderr, f"{setting}: {result.stderr}"
    check_monitoring(helm)
    check_alerts_for_backups(helm)
    check_read_replicas(helm)
    check_access(helm)
    check_company_ca(helm)
    check_keys_and_authorities(helm)
    check_reused_values(helm)
    check_lookups()
    print("the renderings are as expected", flush=True)


def run(helm: Path, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
    command = [helm, *arguments, "--namespace", "shop"]
    return subprocess.run(command, capture_output=True, text=True, env={"KUBECONFIG": os.devnull})


def succeed(result: subprocess.CompletedProcess[str]) -> str:
    assert result.returncode == 0, f"{result.args}:\n{result.stdout}{result.stderr}"
    return result.stdout


def without_variable_parts(rendered: str) -> str:
    """Removes random keys, the content of deploy/monitoring, and the empty lines that Helm may add."""
    rendered = re.sub(r"(?m)^(  (ca\.crt|tls\.crt|tls\.key|quorate\.json)): \S.*$", r"\1: ...", rendered)
    rendered = re.sub(r"(?m)^(    - name: quorate\n      rules:)(\n      .*)+", r"\1 ...", rendered)
    return "".join(line + "\n" for line in rendered.splitlines() if line.strip())


def compare(golden: Path, rendered: str) -> None:
    if os.environ.get("UPDATE_GOLDEN"):
        golden.write_text(rendered)
    difference = "\n".join(
        difflib.unified_diff(golden.read_text().split("\n"), rendered.split("\n"), lineterm="")
    )
    assert not difference, f"{golden} differs; UPDATE_GOLDEN=1 accepts this:\n{difference}"


def check_monitoring(helm: Path) -> None:
    settings = "monitoring.rules=true,monitoring.dashboard=true,tls.mode=none"
    rendered = succeed(run(helm, "template", "db", CHART, "--set", settings))
    alerts = (ROOT / "deploy/monitoring/alerts.yaml").read_text()
    assert re.findall(r"alert: \w+", rendered) == re.findall(r"alert: \w+", alerts)
    for expression in re.findall(r"expr: (.*(?:\n {10}.*)*)", rendered):
        # Apart from limited metrics and lists of labels, only functions may have an underscore.
        outside = re.sub(
            r'\w+\{namespace="shop",cluster="db"[^}]*\}|(by|without)\s+\([^)]*\)', "", expression
        )
        assert not re.search(r"\bup\b|\w+_\w+\b(?!\()", outside), f"not limited to the release: {expression}"
    [dashboard] = re.findall(r"quorate\.json: (.*)", rendered)
    assert json.loads(json.loads(dashboard)) == json.loads(
        (ROOT / "deploy/monitoring/dashboard.json").read_text()
    )


def check_alerts_for_backups(helm: Path) -> None:
    """An alert without its metric would always fire."""
    settings = "monitoring.rules=true,backup.run.enabled=true,backup.claim=backups,backup.run.prove=never"
    rendered = succeed(run(helm, "template", "db", CHART, "--set", settings))
    assert re.findall(r"alert: (QuorateBackup\w+)", rendered) == ["QuorateBackupMissing"]
    assert "proofs" not in rendered


def check_read_replicas(helm: Path) -> None:
    def render(settings: str) -> str:
        return without_variable_parts(succeed(run(helm, "template", "db", CHART, "--set", settings)))

    rendered = render("readReplicas.nodes=2")
    for unchanged in (GOLDEN / "default.yaml").read_text().split("---\n"):
        assert unchanged in rendered, f"read replicas change an object of the voters:\n{unchanged}"
    removed = render("readReplicas.scaleDownFrom=2,replicas=4,scaleDownFrom=3")
    assert re.findall(r'args: \["node","(\w+)".*"--timeout=60s",(.*)\]', removed) == [
        ("decommission", '"db-reads-0","db-reads-1"'),
        ("recommission", '"db-3"'),
    ]


def check_access(helm: Path) -> None:
    def render(settings: str) -> str:
        return succeed(run(helm, "template", "db", CHART, "--set", settings))

    accepting = render("acceptCertified=true,monitoring.serviceMonitor=true")
    assert "QUORATE_ACCEPT_CERTIFIED" in accepting and "user-prometheus" in accepting
    assert "QUORATE_REQUIRE_USERS" not in accepting and "refuse-others" not in accepting

    earlier = render("image.tag=0.10.0,users.orders.level=view")
    assert '"prune"' not in earlier and "marks-users" not in earlier and 'names: "orders"' in earlier

    plain = render("tls.mode=none,readReplicas.nodes=1,config.allowed_hosts=kv.example.com")
    voters, readers = sorted(names.split(",") for names in re.findall(r'--allowed-hosts=(.*)"', plain))
    assert {"db.shop.svc", "kv.example.com"} <= set(voters)
    assert {"db-reads.shop.svc", "kv.example.com"} <= set(readers)


def check_company_ca(helm: Path) -> None:
    def render(settings: str) -> str:
        common = "users.shop.certificate=external:shop,monitoring.serviceMonitor=true"
        rendered = succeed(run(helm, "template", "db", CHART, "--set", f"{common},{settings}"))
        assert '"--certificate=external:shop"' in rendered and "db-user-shop" not in rendered
        return rendered

    second = render("tls.external.secret=kv")
    assert "--external-tls-dir=/external-tls" in second and 'secretName: "kv"' in second

    only = render("tls.mode=certManager,tls.name=node.example.com,tls.issuerRef.name=vault")
    assert "node.quorate" not in only and "isCA" not in only
    assert re.findall(r"issuerRef: (.*)", only) == ['{"name":"vault"}'] * 2
    assert only.count('QUORATE_TLS_NAME, value: "node.example.com"') == only.count("QUORATE_TLS_DIR")
    assert "[prometheus.node.example.com]" in only and "=external:prometheus.node.example.com" in only
    assert re.findall(r"=external:DNS:([\w.]+)", only) == ["prometheus.node.example.com"]


def check_keys_and_authorities(helm: Path) -> None:
    settings = (
        "tls.mode=certManager,tls.name=node.example.com,tls.issuerRef.name=vault,"
        "tls.privateKey.algorithm=RSA,tls.privateKey.size=3072,"
        "tls.caConfigMap.name=company,tls.caConfigMap.key=all.pem,"
        "readReplicas.nodes=1,monitoring.serviceMonitor=true,backup.run.enabled=true,backup.claim=backups"
    )
    rendered = succeed(run(helm, "template", "db", CHART, "--set", settings))
    keys = [json.loads(key) for key in re.findall(r"privateKey: (.*)", rendered)]
    assert keys == [{"algorithm": "RSA", "size": 3072, "rotationPolicy": "Always"}] * 4
    assert rendered.count('{key: "all.pem", path: ca.crt}') == rendered.count("- name: tls\n") > 3
    assert 'configMap: {name: "company", key: "all.pem"}' in rendered and "key: ca.crt" not in rendered


def check_lookups() -> None:
    """A forbidden lookup fails the installation, and an account may have rights only for its objects."""
    templates = "\n".join(path.read_text() for path in (CHART / "templates").iterdir())
    read = set(re.findall(r'lookup "[^"]+" "(\w+)"', templates))
    created = set(re.findall(r"(?m)^kind: (\w+)", templates))
    assert read and read <= created, f"the chart reads {read - created}, but does not create them"


def check_reused_values(helm: Path) -> None:
    """With `--reuse-values`, Helm takes the defaults of the earlier chart, which lacks the newer values."""
    with tempfile.TemporaryDirectory() as folder:
        chart = Path(shutil.copytree(CHART, f"{folder}/quorate"))
        values, count = re.subn(
            r"(?m)^  (run|keySecret):.*\n(    .*\n)*", "", (CHART / "values.yaml").read_text()
        )
        assert count == 2
        values, count = re.subn(r"(?m)^readReplicas:\n(  .*\n)*", "", values)
        assert count == 1
        values, count = re.subn(
            r"(?m)^  (external|name|issuerRef|privateKey|caConfigMap):.*\n(    .*\n)*", "", values
        )
        assert count == 5
        (chart / "values.yaml").write_text(values)
        full = succeed(run(helm, "template", "db", chart, "--values", GOLDEN / "full.values.yaml"))
        assert without_variable_parts(full) == (GOLDEN / "full.yaml").read_text()
        settings = "monitoring.rules=true,backup.run.enabled=true,backup.claim=backups"
        rendered = succeed(run(helm, "template", "db", chart, "--set", settings))
        assert '["backup","run","/backups","--prove-dir=/proofs","--listen-metrics=' in rendered
        earlier, present = (
            succeed(run(helm, "template", "db", path, "--set", "readReplicas.nodes=2"))
            for path in (chart, CHART)
        )
        assert without_variable_parts(earlier) == without_variable_parts(present)
