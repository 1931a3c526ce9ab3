//! A cluster from before 0.9.0 is not upgraded node by node, but by stopping all nodes. `tests/upgrade COMMIT` runs this.

use std::fs;
use std::path::Path;

use quorate::commands::common::failure::EXIT_BAD_INPUT;
use quorate::testkit::processes::{TOKEN, free_ports};
use tokio::time::timeout;

use crate::support::{READY, Rig, command, run, try_run, until};
use crate::upgrade::{check_commands, earlier_program};

const ALL: [usize; 3] = [0, 1, 2];

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_refused_unchanged_until_all_nodes_are_stopped() {
    let Some(earlier) = earlier_program() else {
        return;
    };
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::new(&earlier, directory.path(), &[]);
    rig.processes.start_all().unwrap();
    rig.ready(&ALL).await;
    run(&rig.endpoints(), "put greeting hello").await;

    rig.processes.terminate(0, READY).await.unwrap();
    let identity = rig.processes.data(0).join("identity");
    let before = fs::read(&identity).unwrap();
    rig.processes.use_binary(Path::new(env!("CARGO_BIN_EXE_quorate")));
    rig.processes.start(0).unwrap();
    let ended = rig.processes.wait_exit(0, READY).await.unwrap();
    let log = rig.processes.log(0);
    assert_eq!(ended.code(), Some(EXIT_BAD_INPUT.into()), "{log}");
    assert!(log.contains("Upgrade all nodes to 0.10.0 first"), "{log}");
    assert_eq!(fs::read(&identity).unwrap(), before);

    for node in [1, 2] {
        rig.processes.terminate(node, READY).await.unwrap();
    }
    rig.processes.start_all().unwrap();
    rig.ready(&ALL).await;
    assert_eq!(run(&rig.endpoints(), "get greeting").await.trim(), "hello");
    check_commands(&earlier, &rig.endpoints()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_down_is_refused_until_it_is_upgraded() {
    let Some(earlier) = earlier_program() else {
        return;
    };
    let this = Path::new(env!("CARGO_BIN_EXE_quorate"));
    let directory = tempfile::tempdir().unwrap();
    let mut rig = Rig::new(&earlier, directory.path(), &[]);
    rig.processes.start_all().unwrap();
    rig.ready(&ALL).await;
    rig.processes.kill_all().unwrap();
    rig.processes.use_binary(this);
    rig.processes.start(0).unwrap();
    rig.processes.start(1).unwrap();
    rig.ready(&[0, 1]).await;
    rig.processes.use_binary(&earlier);
    rig.processes.start(2).unwrap();
    let advice = "n3 is unavailable: it runs a release from before 0.9.0; stop it";
    until("all nodes log the refusal", async || {
        ALL.iter().all(|node| rig.processes.log(*node).contains(advice))
    })
    .await;

    rig.processes.use_binary(this);
    rig.processes.terminate(0, READY).await.unwrap();
    rig.processes.start(0).unwrap();
    rig.ready(&[0, 1]).await;
    run(&rig.processes.client_address(0), "put greeting hello --ttl 1h").await;
    rig.processes.kill(1).unwrap();
    try_run(&rig.processes.client_address(0), "put other 1 --timeout 3s")
        .await
        .expect_err("n3 counts for a majority");

    // It names only an upgraded node.
    let mut joining = command("", "serve --name n4");
    let ports = free_ports(3).unwrap();
    for (flag, port) in ["--listen-client", "--listen-node", "--listen-http"].into_iter().zip(ports) {
        joining.args([flag, &format!("127.0.0.1:{port}")]);
    }
    joining.args(["--join", &rig.processes.node_address(0), "--initial-cluster-token", TOKEN]);
    joining.arg("--data-dir").arg(directory.path().join("joining")).env_remove("QUORATE_ENDPOINTS");
    let output = timeout(READY, joining.output()).await.expect("n4 has joined").unwrap();
    let log = String::from_utf8_lossy(&output.stderr);
    assert!(log.contains(&rig.processes.node_address(2)) && log.contains("0.10.0 first"), "{log}");

    rig.processes.kill(2).unwrap();
    rig.processes.start(2).unwrap();
    rig.ready(&[0, 2]).await;
    assert_eq!(run(&rig.processes.client_address(2), "get greeting").await.trim(), "hello");
}
