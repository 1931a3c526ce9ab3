//! Rolling upgrade: the nodes of a cluster with an earlier release are replaced one by one, while clients
//! write, run transactions, and shards are split.
//! The clients use this library, and the commands of the earlier release work afterwards.
//! This release restores the backups of the earlier one, which reads encrypted backups.
//!
//! `tests/upgrade` builds the earlier release and sets `QUORATE_EARLIER` to its path.

mod standby;

use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::Arc;

use bytes::Bytes;
use quorate::client::kv::{ReadOptions, ScanOptions};
use quorate::client::transaction::FunctionError;
use quorate::client::{Admin, Kv, Transaction};
use quorate::testkit::processes::{Options, Processes};
use quorate::types::{KeyRange, ShardId, Value};
use serde_json::Value as Json;
use tokio::process::Command;
use tokio_util::sync::CancellationToken;

use crate::placement::Load;
use crate::support;
use crate::support::{READY, Rig, run, until};

const ALL: [usize; 3] = [0, 1, 2];
/// The first split puts them into different shards.
const ACCOUNTS: [&str; 2] = ["account", "wallet"];
/// Equal to the version of the last release until the next one is prepared.
const THIS_RELEASE: &str = env!("CARGO_PKG_VERSION");
const BOUNDED_ADDITION: &str = "add bounded 1 --at-most 5";
const READ_REPLICA_RULE: &str = "rule set copied/ --read-replicas 1:region=eu";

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
    let (kv, stop) = (Kv::new(client), CancellationToken::new());
    let clients = Load::writing(&kv, keys.collect());
    let transfers = tokio::spawn(transfer_until(kv.clone(), stop.clone()));
    rig.processes.use_binary(Path::new(env!("CARGO_BIN_EXE_quorate")));
    let release = release_of(&earlier).await;
    let mut last = ShardId(1);
    for (node, at) in ALL.into_iter().zip(["g", "n", "v"]) {
        support::wait_acknowledged(&writers, 100, "before the stop").await;
        run(&rig.endpoints(), "rule set  --spread rack").await;
        let ended = rig.processes.terminate(node, READY).await.unwrap();
        assert_eq!(ended.code(), Some(0), "n{}", node + 1);
        support::wait_acknowledged(&writers, 100, "with one node stopped").await;
        rig.processes.start(node).unwrap();
        rig.ready(&ALL).await;
        check_versions(&rig, node, &release).await;
        if node == 0 {
            check_doctor(&rig, &release).await;
        }
        // Replicas of both releases apply this split.
        let split = admin.split_shard(last, Bytes::from(at), None).await;
        last = split.unwrap().1.id;
    }
    support::wait_acknowledged(&writers, 100, "after the upgrade").await;
    assert_eq!(kv.transact(book).await.unwrap().returned, 0);
    assert_eq!(kv.transact(book).await.unwrap().returned, 1);
    run(&rig.endpoints(), READ_REPLICA_RULE).await;
    assert_eq!(run(&rig.endpoints(), BOUNDED_ADDITION).await.trim(), "1");
    stop.cancel();
    let transfers = transfers.await.unwrap();
    let balances = kv.batch_get(ACCOUNTS.map(Bytes::from).to_vec(), ReadOptions::default()).await.unwrap();
    let balances: Vec<i64> =
        balances.found.iter().map(|found| number(&found.as_ref().unwrap().value)).collect();
    assert_eq!(balances, [-transfers, transfers]);
    let puts = clients.end().await;
    check_commands(&earlier, &rig.endpoints()).await;
    let nodes = rig.nodes.clone();
    let history = support::stop_and_verify(writers, &nodes).await;
    println!("{puts} puts and {transfers} transfers of clients, none failed; {history}");
}

#[tokio::test(flavor = "multi_thread")]
async fn earlier_backups_are_restored_and_the_earlier_release_reads_encrypted_ones() {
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

    run(&original, &format!("backup new-key {key_file}")).await;
    run(&original, &format!("backup create {place} --key-file {key_file}")).await;
    let verified =
        output_of(&earlier, &original, &format!("backup verify {place} --key-file {key_file}")).await;
    assert!(verified.status.success(), "{verified:?}");
}

/// Moves 1 between the accounts, again and again. Returns how often.
async fn transfer_until(kv: Kv, stop: CancellationToken) -> i64 {
    let mut transfers = 0;
    while !stop.is_cancelled() {
        kv.transact(transfer).await.unwrap();
        transfers += 1;
    }
    transfers
}

async fn transfer(txn: Transaction) -> Result<(), FunctionError> {
    let balances = txn.get_many(ACCOUNTS).await?;
    for (index, amount) in [(0, -1), (1, 1)] {
        txn.put(ACCOUNTS[index], (balances[index].as_ref().map_or(0, number) + amount).to_string());
    }
    Ok(())
}

fn number(value: &Value) -> i64 {
    String::from_utf8_lossy(value).parse().unwrap()
}

/// Adds a seat. Returns the number of seats before.
async fn book(txn: Transaction) -> Result<usize, FunctionError> {
    let booked = txn.scan(ScanOptions::of(KeyRange::of_prefix(b"seat/"))).await?.len();
    txn.put(format!("seat/{booked}"), "booked");
    Ok(booked)
}

/// Checks that `quorate status` shows this release for the nodes up to `upgraded`, and for the others only if they report it too.
async fn check_versions(rig: &Rig, upgraded: usize, earlier: &str) {
    until("the status shows which nodes are upgraded", async || {
        let status = support::try_run(&rig.endpoints(), "status").await.unwrap_or_default();
        ALL.into_iter().all(|node| {
            let line = status.lines().find(|line| line.contains(&rig.processes.client_address(node)));
            let version = line.and_then(|line| line.split_whitespace().last());
            let has_this_version = node <= upgraded || earlier == THIS_RELEASE;
            version.is_some_and(|version| (version == THIS_RELEASE) == has_this_version)
        })
    })
    .await;
}

/// It is asked through a node of the earlier release, and only n1 is upgraded.
async fn check_doctor(rig: &Rig, earlier: &str) {
    let report = support::doctor::report(&rig.processes.client_address(1), "").await;
    let has_kind = |finding: &Json| finding["kind"] == "mixed_versions";
    let is_mixed = report["findings"].as_array().unwrap().iter().any(has_kind);
    assert_eq!(is_mixed, earlier != THIS_RELEASE, "{report:#}");
}

/// The version that a program reports.
pub(crate) async fn release_of(program: &Path) -> String {
    let output = Command::new(program).arg("--version").output().await.unwrap();
    String::from_utf8(output.stdout).unwrap().split_whitespace().nth(1).unwrap().to_owned()
}

/// `None` if the test is skipped.
pub(crate) fn earlier_program() -> Option<PathBuf> {
    let earlier = std::env::var_os("QUORATE_EARLIER");
    if earlier.is_none() {
        let why = "QUORATE_EARLIER names no earlier program; tests/upgrade builds one";
        support::skip("upgrade", why);
    }
    earlier.map(PathBuf::from)
}

/// Writes and reads with the commands of `program`.
pub(crate) async fn check_commands(program: &Path, endpoints: &str) {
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
