//! Rolling upgrade: the nodes of a cluster with an earlier release are replaced one by one, while clients
//! write and shards are split. The clients use this library, and the commands of the earlier release work afterwards.
//! This release restores the backups of the earlier one, which refuses encrypted backups.
//!
//! `tests/upgrade` builds the earlier release and sets `QUORATE_EARLIER` to its path.

use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::Arc;

use bytes::Bytes;
use quorate::client::{Admin, Kv};
use quorate::testkit::processes::{Options, Processes};
use quorate::types::ShardId;
use serde_json::Value as Json;
use tokio::process::Command;

use crate::placement::Load;
use crate::support;
use crate::support::{READY, Rig, run};

const ALL: [usize; 3] = [0, 1, 2];

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_upgraded_node_by_node_during_writes() {
    let Some(earlier) = earlier_program() else {
        return;
    };
    let directory = tempfile::tempdir().unwrap();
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

#[tokio::test(flavor = "multi_thread")]
async fn earlier_backups_are_restored_and_the_earlier_release_refuses_encrypted_ones() {
    let Some(earlier) = earlier_program() else {
        return;
    };
    let directory = tempfile::tempdir().unwrap();
    let [place, key_file] =
        ["backups", "backup.keys"].map(|name| directory.path().join(name).display().to_string());
    let make = |options| Processes::new(Options { binary: earlier.clone(), ..options }).unwrap();
    let original_rig = Rig::start_with(1, &[], make).await;
    let original = original_rig.endpoints();
    let mut backups = Vec::new();
    for (changes, is_incremental) in [(["put a 1", "put b 1"], false), (["delete a", "put c 2"], true)] {
        for words in changes {
            run(&original, words).await;
        }
        let kind = if is_incremental { " --incremental" } else { "" };
        let created = output_of(&earlier, &original, &format!("backup create {place}{kind} -o json")).await;
        assert!(created.status.success(), "{created:?}");
        let created: Json = serde_json::from_slice(&created.stdout).unwrap();
        assert_eq!(created["previous"].is_string(), is_incremental, "{created}");
        backups.push((created["backup"].as_str().unwrap().to_owned(), run(&original, "export").await));
    }
    for (name, exported) in backups {
        let restored = Rig::start_nodes(1, &[]).await;
        run(&restored.endpoints(), &format!("restore {place} --backup {name}")).await;
        assert_eq!(run(&restored.endpoints(), "export").await, exported, "{name}");
    }

    // The earlier release must not take one of the older backups instead.
    run(&original, &format!("backup new-key {key_file}")).await;
    run(&original, &format!("backup create {place} --key-file {key_file}")).await;
    for command in ["backup verify", "restore"] {
        let refused = output_of(&earlier, &original, &format!("{command} {place}")).await;
        let error = String::from_utf8_lossy(&refused.stderr);
        let names_the_need = error.contains("use a program that supports format 1, encrypted");
        assert!(!refused.status.success() && names_the_need && !error.contains("damaged"), "{refused:?}");
    }
}

/// `None` if the test is skipped.
fn earlier_program() -> Option<PathBuf> {
    let earlier = std::env::var_os("QUORATE_EARLIER");
    if earlier.is_none() {
        let why = "QUORATE_EARLIER names no earlier program; tests/upgrade builds one";
        support::skip("QUORATE_REQUIRE_UPGRADE", "upgrade", why);
    }
    earlier.map(PathBuf::from)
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
        let output = output_of(program, endpoints, words).await;
        let has_expected = String::from_utf8_lossy(&output.stdout).contains(expected);
        assert!(output.status.success() && has_expected, "{words}: {output:?}");
    }
}

async fn output_of(program: &Path, endpoints: &str, words: &str) -> Output {
    let mut command = Command::new(program);
    command.args(words.split(' ')).args(["--timeout", "60s"]).env("QUORATE_ENDPOINTS", endpoints);
    command.output().await.unwrap()
}
