//! Rolling upgrade: the nodes of a cluster with an earlier release are replaced one by one, while clients
//! write and shards are split. The clients use this library, and the commands of the earlier release work afterwards.
//!
//! `tests/upgrade` builds the earlier release and sets `QUORATE_EARLIER` to its path.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use quorate::client::{Admin, Kv};
use quorate::types::ShardId;
use tokio::process::Command;

use crate::placement::Load;
use crate::support;
use crate::support::{READY, Rig};

const ALL: [usize; 3] = [0, 1, 2];

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_upgraded_node_by_node_during_writes() {
    let Some(earlier) = std::env::var_os("QUORATE_EARLIER") else {
        let why = "QUORATE_EARLIER names no earlier program; tests/upgrade builds one";
        support::skip("QUORATE_REQUIRE_UPGRADE", "upgrade", why);
        return;
    };
    let directory = tempfile::tempdir().unwrap();
    let earlier = PathBuf::from(earlier);
    let mut rig = Rig::new(&earlier, directory.path(), support::SMALL_LOG);
    rig.processes.start_all().unwrap();
    rig.ready(&ALL).await;
    let writers = support::write(&rig.nodes, "upgrade/", 1);
    let client = rig.client(&ALL);
    let admin = Admin::new(Arc::clone(&client));
    let keys = (b'a'..=b'z').map(|letter| Bytes::from(vec![letter; 3]));
    let clients = Load::writing(&Kv::new(client), keys.collect());
    rig.processes.use_binary(Path::new(env!("CARGO_BIN_EXE_quorate")));
    let mut last = ShardId(1);
    for (node, at) in ALL.into_iter().zip(["g", "n", "v"]) {
        support::wait_acknowledged(&writers, 100, "before the stop").await;
        let ended = rig.processes.terminate(node, READY).await.unwrap();
        assert_eq!(ended.code(), Some(0), "n{}", node + 1);
        support::wait_acknowledged(&writers, 100, "with one node stopped").await;
        rig.processes.start(node).unwrap();
        rig.ready(&ALL).await;
        // Replicas of both releases apply this split.
        let split = admin.split_shard(last, Bytes::from(at), None).await;
        last = split.unwrap().1.id;
    }
    support::wait_acknowledged(&writers, 100, "after the upgrade").await;
    let puts = clients.end().await;
    check_commands(&earlier, &rig.endpoints()).await;
    let nodes = rig.nodes.clone();
    let history = support::stop_and_verify(writers, &nodes).await;
    println!("{puts} puts of clients, none failed; {history}");
}

/// Writes and reads with the commands of `program`.
async fn check_commands(program: &Path, endpoints: &str) {
    for (words, expected) in [
        ("put earlier/a first", "version"),
        ("cas earlier/a second --expect first", "version"),
        ("get earlier/a", "second"),
        ("scan --prefix earlier/", "second"),
        ("delete earlier/a", ""),
    ] {
        let mut command = Command::new(program);
        command.args(words.split(' ')).args(["--timeout", "60s"]).env("QUORATE_ENDPOINTS", endpoints);
        let output = command.output().await.unwrap();
        let has_expected = String::from_utf8_lossy(&output.stdout).contains(expected);
        assert!(output.status.success() && has_expected, "{words}: {output:?}");
    }
}
