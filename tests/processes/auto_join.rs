//! With `--auto-join`, all nodes have the same list and token: the first ones, later ones, emptied ones and removed ones.

#![allow(clippy::unwrap_used)]

use std::path::Path;

use quorate::testkit::processes::{Processes, TOKEN};
use quorate::types::NodeId;

use crate::support::{READY, Rig, run, try_run, until};

/// Three listed nodes and an unlisted one, all stopped. Each has the unlisted one in `--join`, or the listed ones.
fn four_nodes(directory: &Path) -> Rig {
    let mut rig = Rig::new(Path::new(env!("CARGO_BIN_EXE_quorate")), directory, &["--auto-join"]);
    let unlisted = rig.add(TOKEN);
    let processes = &mut rig.processes;
    let listed = [0, 1, 2].map(|node| format!("n{}={}", node + 1, processes.node_address(node)));
    processes.set_arguments(unlisted, &["--initial-cluster", &listed.join(",")]);
    let address = processes.node_address(unlisted);
    for node in 0..3 {
        processes.set_arguments(node, &["--join", &address, "--labels", "zone="]);
    }
    rig
}

/// Waits until a node logs this text more often than `before`.
async fn wait_logged(rig: &Rig, node: usize, text: &str, before: usize) {
    until(text, async || rig.processes.log(node).matches(text).count() > before).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn listed_nodes_form_the_cluster_and_unlisted_emptied_and_removed_nodes_join_it() {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = four_nodes(directory.path());
    rig.processes.start(3).unwrap();
    wait_logged(&rig, 3, "this node is not in --initial-cluster", 0).await;
    rig.processes.start_all().unwrap();
    let first = rig.ready(&[0, 1, 2, 3]).await;
    assert!(first.iter().all(|status| status.cluster == first[0].cluster), "{first:?}");
    assert_eq!([0, 1, 2].map(|node| first[node].member.id), [1, 2, 3].map(NodeId));
    let endpoints = rig.endpoints();
    run(&endpoints, "put greeting hello").await;

    rig.processes.kill(0).unwrap();
    rig.processes.wipe(0).unwrap();
    rig.processes.start(0).unwrap();
    let emptied = rig.ready(&[0]).await.remove(0);
    assert!(emptied.cluster == first[0].cluster && emptied.member.id > first[3].member.id, "{emptied:?}");

    let removed = first[3].member.id;
    run(&endpoints, &format!("node decommission --id {removed} --no-wait")).await;
    rig.processes.terminate(3, READY).await.unwrap();
    let remove = format!("node remove --id {removed}");
    until("the node is removed", async || try_run(&endpoints, &remove).await.is_ok()).await;
    until("all nodes know of the removal", async || {
        let statuses = rig.ready(&[0, 1, 2]).await;
        statuses.iter().flat_map(|status| &status.members).all(|member| member.id != removed)
    })
    .await;
    rig.processes.start(3).unwrap();
    let returned = rig.ready(&[3]).await.remove(0);
    assert!(returned.member.id > emptied.member.id, "{returned:?}");
    let former = rig.processes.data(3).join(format!("removed-{removed}"));
    assert!(former.join("identity").is_file() && former.join("wal").is_dir());
    assert_eq!(run(&rig.processes.client_address(3), "get greeting").await.trim_end(), "hello");
}

#[tokio::test(flavor = "multi_thread")]
async fn emptied_listed_nodes_form_no_cluster_beside_a_node_that_may_have_one() {
    const SILENT: &str = "of --join may belong to a cluster";
    let directory = tempfile::tempdir().unwrap();
    let mut rig = four_nodes(directory.path());
    rig.processes.start_all().unwrap();
    rig.ready(&[0, 1, 2, 3]).await;
    rig.processes.kill_all().unwrap();

    let before = [0, 1, 2].map(|node| rig.processes.log(node).matches(SILENT).count());
    for node in 0..3 {
        rig.processes.wipe(node).unwrap();
        rig.processes.start(node).unwrap();
    }
    for (node, before) in before.into_iter().enumerate() {
        wait_logged(&rig, node, SILENT, before).await;
    }
    rig.processes.start(3).unwrap();
    for node in 0..3 {
        // Placement has lost its majority.
        wait_logged(&rig, node, "join request failed", 0).await;
        assert_eq!(rig.processes.log(node).matches("cluster formed").count(), 1);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_listed_node_joins_the_cluster_that_calls_it_after_it_was_emptied() {
    let make = |options| {
        let mut processes = Processes::new(options).unwrap();
        processes.set_arguments(0, &["--join", &processes.node_address(0)]);
        processes
    };
    let mut rig = Rig::start_with(1, &["--auto-join"], make).await;
    let list = format!("n1={}", rig.processes.node_address(0));
    for _ in 0..2 {
        let added = rig.add(TOKEN);
        rig.processes.set_arguments(added, &["--initial-cluster", &list]);
    }
    rig.processes.start_all().unwrap();
    // The new nodes are ready only when the first one may stop.
    let cluster = rig.ready(&[0, 1, 2]).await[0].cluster;
    run(&rig.endpoints(), "put greeting hello").await;

    rig.processes.kill(0).unwrap();
    rig.processes.wipe(0).unwrap();
    rig.processes.start(0).unwrap();
    assert_eq!(rig.ready(&[0]).await[0].cluster, cluster);
    assert_eq!(run(&rig.processes.client_address(0), "get greeting").await.trim_end(), "hello");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_data_is_refused_without_join() {
    let directory = tempfile::tempdir().unwrap();
    let mut rig = four_nodes(directory.path());
    rig.processes.start_all().unwrap();
    rig.ready(&[0, 1, 2, 3]).await;

    rig.processes.kill(0).unwrap();
    rig.processes.set_arguments(0, &[]);
    rig.processes.start(0).unwrap();
    rig.ready(&[0]).await;

    rig.processes.kill(0).unwrap();
    rig.processes.wipe(0).unwrap();
    rig.processes.start(0).unwrap();
    wait_logged(&rig, 0, "a node without data also needs --join", 0).await;
}
