//! The commands that a new user tries first.

use std::process::{Command, Stdio};

use quorate::testkit::processes::free_ports;
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncBufReadExt as _, BufReader};

use crate::run;
use crate::support::manual::Shell;
use crate::support::{self, Rig, try_run};

#[tokio::test(flavor = "multi_thread")]
async fn the_readme_works_with_quorate_dev() {
    if Command::new("curl").arg("--version").output().is_err() {
        return support::skip("the README", "curl is not installed");
    }
    let (_permit, ports) = (support::machine::take_permit(), free_ports(30).unwrap());
    let address = |port| format!("127.0.0.1:{port}");
    let shell =
        Shell::new((7400..).zip(&ports).map(|(shown, port)| (address(shown), address(*port))).collect());
    let mut dev = support::command("127.0.0.1:1", &format!("dev --base-port {}", ports[0]));
    let mut dev = dev.current_dir(shell.directory.path()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(dev.stdout.take().unwrap()).lines();
    while lines.next_line().await.unwrap().expect("dev has ended") != "3 nodes are ready:" {}
    let differences = shell.run("README.md");
    assert!(differences.is_empty(), "{}", differences.join("\n"));
    kill_process(Pid::from_raw(dev.id().unwrap() as i32).unwrap(), Signal::INT).unwrap();
    assert!(dev.wait().await.unwrap().success());
    assert!(shell.directory.path().join(".quorate-dev/n1.log").exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_changes_two_shards_or_none() {
    let (rig, file) = (Rig::start(&[]).await, tempfile::NamedTempFile::new().unwrap());
    let nodes = &rig.endpoints();
    run(nodes, "shard split --at b").await;
    run(nodes, "put alice 100").await;
    std::fs::write(&file, "expect alice 100\nput alice 70\nadd bob 30\n").unwrap();
    let transfer = async || {
        let mut command = support::command(nodes, "txn --timeout 60s");
        command.stdin(file.reopen().unwrap()).output().await.unwrap()
    };
    let (first, second) = (transfer().await, transfer().await);
    assert!(first.status.success(), "{first:?}");
    assert!(String::from_utf8_lossy(&second.stderr).contains("nothing was changed"), "{second:?}");
    assert_eq!(run(nodes, "scan").await, "alice\t70\nbob\t30\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_returns_changes_in_order() {
    let rig = Rig::start(&[]).await;
    let [first, second] = &[0, 1].map(|node| rig.processes.client_address(node));
    let version = run(first, "put job queued").await.replace("version ", "");
    let watch = format!("watch job --limit 2 --after {}", version.trim());
    let change = async {
        run(first, "put job running").await;
        run(first, "delete job").await;
    };
    let (changes, ()) = tokio::join!(run(second, &watch), change);
    let changes: Vec<&str> = changes.lines().collect();
    assert!(changes[0].starts_with("put\tjob\trunning\t"), "{changes:?}");
    assert!(changes[1].starts_with("delete\tjob\t"), "{changes:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_restored_into_a_new_cluster() {
    let backups = tempfile::tempdir().unwrap();
    let (source, target) = (Rig::start_nodes(1, &[]).await, Rig::start_nodes(1, &[]).await);
    let (source, target) = (&source.endpoints(), &target.endpoints());
    run(source, "put early 1").await;
    run(source, &format!("backup create {}", backups.path().display())).await;
    run(source, "put late 2").await;
    run(target, &format!("restore {}", backups.path().display())).await;
    assert_eq!(run(target, "scan").await, "early\t1\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_with_tls_serves_only_clients_with_tls() {
    let directory = tempfile::tempdir().unwrap();
    let certs = directory.path().join("certs");
    let mut rig = Rig::new(env!("CARGO_BIN_EXE_quorate").as_ref(), directory.path(), &[]);
    let nodes = &rig.endpoints();
    for holders in ["node n1 n2 n3", "client shop"] {
        run(nodes, &format!("cert {holders} --dir {}", certs.display())).await;
    }
    support::tls::use_certificates(&mut rig, &certs, "shop");
    rig.processes.start_all().unwrap();
    rig.ready(&[0, 1, 2]).await;
    let as_shop = format!("--tls-dir {}", certs.join("shop").display());
    run(nodes, &format!("put greeting hello {as_shop}")).await;
    assert_eq!(run(nodes, &format!("get greeting {as_shop}")).await, "hello");
    let (_, error) = try_run(nodes, "get greeting").await.unwrap_err();
    assert!(error.contains("--tls-dir"), "{error}");
}
