//! One bit flips in a file of one of three nodes, or in a message between nodes.
//!
//! Damaged data is never served. It is detected at once or by the next check, and is either repaired from the
//! other replicas or rejected with instructions for the administrator.
//!
//! | damaged | detected | result |
//! |---|---|---|
//! | identity, segment header, vote, log entry | at the next start | the node does not start |
//! | engine, in a place that sled does not check | at the next start | the node does not start |
//! | stored value | by comparing the replicas' state | the replica is rebuilt |
//! | stored value, so that it cannot be decoded | by the same comparison | the replica is rebuilt |
//! | rolling hash of the applied entries | by comparing these hashes | the replica is rebuilt |
//! | entry or snapshot in a message | when it is received | it is rejected and sent again |
//!
//! `wire/checked.rs` tests every bit of a message between nodes, `codec/frame.rs` every bit of a snapshot's
//! chunk.

#![allow(clippy::unwrap_used)]

use crate::support;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate::codec::layout;
use quorate::codec::layout::Family;
use quorate::engine::disk::Options;
use quorate::engine::{Batch, BufferedEngine, Engine, buffer};
use quorate::shard;
use quorate::shard::Row;
use quorate::testkit::processes::{Nodes, Processes};
use quorate::testkit::relay::{Link, Relay};
use quorate::types::request::{Mutation, ReadKind, Write, WriteAnswer, WriteKind};
use quorate::types::{KeyRange, NodeId, ReplicaId};
use quorate::wire::request::{
    AdminRequest, AdminResponse, Call, KeyRequest, KeyResponse, NodeStatus, Request, Response, Service,
    StatusQuery,
};
use support::{FJALL, READY, Rig, SLED};
use tokio::time::{Instant, sleep};

/// Compares replicas often, so that the test does not have to wait.
const FREQUENT_CHECKS: &[&str] = &[
    "--checkpoint-interval=1s",
    "--log-segment-bytes=8MiB",
    "--self-check-interval=500ms",
    "--scrub-bytes-per-second=64MiB",
    "--scrub-interval=500ms",
];

/// A cluster with some data and without writers.
async fn cluster_with_data(arguments: &[&str]) -> Rig {
    let rig = Rig::start(arguments).await;
    let writers = support::write(&rig.nodes, "rot/", 11);
    support::wait_acknowledged(&writers, 400, "before anything rots").await;
    support::stop_and_verify(writers, &rig.nodes).await;
    rig
}

fn flip(file: &Path, at: usize) {
    let mut bytes = fs::read(file).unwrap();
    bytes[at] ^= 0x10;
    fs::write(file, bytes).unwrap();
}

/// The segments of the log, oldest first.
fn segments(data: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(data.join("wal")).unwrap();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.retain(|path| path.file_name().unwrap().to_string_lossy().starts_with("log-"));
    paths.sort();
    paths
}

/// The first record of a kind that is followed by another write: its file, and a position in its body.
fn record(data: &Path, kind: u8) -> (PathBuf, usize) {
    for path in segments(data) {
        let bytes = fs::read(&path).unwrap();
        let mut at = 512;
        loop {
            let length = u32::from_le_bytes(bytes[at..at + 4].try_into().unwrap()) as usize;
            if length == 0 {
                break;
            }
            let next = u32::from_le_bytes(bytes[at + length..at + length + 4].try_into().unwrap());
            if bytes[at + 9] == kind && next != 0 {
                return (path, at + 20);
            }
            at += length;
        }
    }
    panic!("no record of kind {kind}");
}

const ENTRIES: u8 = 2;
const VOTE: u8 = 3;

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_damaged_file_does_not_start_and_explains_what_to_do() {
    refuses_damaged_files(SLED, [("engine", "engine/db", 25), ("flushes", "engine/flushes", 3)]).await;
}

/// The tests of `engine/fjall` damage all parts of its tables.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_fjall_and_a_damaged_file_does_not_start_either() {
    refuses_damaged_files(FJALL, [("number", "engine/db/current", 0), ("checksum", "engine/db/current", 9)])
        .await;
}

async fn refuses_damaged_files(engine: &str, of_engine: [(&'static str, &str, usize); 2]) {
    let mut rig = cluster_with_data(&[support::SMALL_LOG, &[engine]].concat()).await;
    let damaged = 1;
    let data = rig.processes.data(damaged).to_owned();
    let writers = support::write(&rig.nodes, "more/", 12);
    let buffered = support::kill_with_buffer_file(&mut rig, damaged).await;
    writers.stop().await;
    let whole = tempfile::tempdir().unwrap();
    copy_all(&data, whole.path());
    let targets = [
        ("identity", data.join("identity"), 40),
        ("segment header", segments(&data).pop().unwrap(), 20),
        target("vote", record(&data, VOTE)),
        target("log entry", record(&data, ENTRIES)),
        ("buffer", buffered, 50),
    ];
    let of_engine = of_engine.map(|(what, file, at)| (what, data.join(file), at));
    for (what, file, at) in targets.into_iter().chain(of_engine) {
        flip(&file, at);
        let earlier = rig.processes.log(damaged);
        rig.processes.start(damaged).unwrap();
        let ended = rig.processes.wait_exit(damaged, READY).await.unwrap();
        assert!(!ended.success(), "{what}: {ended}");
        let output = rig.processes.log(damaged);
        let output = output.strip_prefix(&earlier).unwrap();
        // A listener that starts at the same time can log after the error.
        let output = output.lines().rfind(|line| !line.contains(r#""level":"INFO""#)).unwrap_or_default();
        assert!(output.contains("move") && output.contains("new"), "{what}: {output}");
        assert!(output.contains(&*data.to_string_lossy()), "{what}: {output}");
        // The other nodes continue to serve, with all data.
        let others: Nodes = [0, 2].map(|node| rig.nodes[node].clone()).to_vec();
        support::scan(&others, KeyRange::ALL, ReadKind::Linearizable).await;
        if what != "identity" {
            // The node rejects an identity file from an earlier start as an old copy, so keep the current
            // one.
            fs::copy(data.join("identity"), whole.path().join("identity")).unwrap();
        }
        rig.processes.wipe(damaged).unwrap();
        copy_all(whole.path(), &data);
    }
    rig.processes.start(damaged).unwrap();
    rig.ready(&[0, 1, 2]).await;
}

fn target(what: &'static str, (file, at): (PathBuf, usize)) -> (&'static str, PathBuf, usize) {
    (what, file, at)
}

fn copy_all(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let to = to.join(path.file_name().unwrap());
        match path.is_dir() {
            true => copy_all(&path, &to),
            false => drop(fs::copy(&path, &to).unwrap()),
        }
    }
}

/// Changes the engine's data on a stopped node. All checksums stay valid.
fn damage_engine(data: &Path, change: impl Fn(&dyn Engine, ReplicaId, Row) -> Batch) {
    let engine =
        BufferedEngine::on_disk(&data.join("engine"), &Options::default(), &buffer::Options::default())
            .unwrap();
    let replica = shard::replicas(&engine).unwrap()[0];
    let row = Row::decode(&engine.get(&layout::row(replica)).unwrap().unwrap()).unwrap();
    let batch = change(&engine, replica, row);
    engine.write(batch).unwrap();
    engine.flush().unwrap();
}

/// Flips one bit of the first stored value.
fn damage_value(engine: &dyn Engine, _: ReplicaId, row: Row) -> Batch {
    let slot_range = &row.slot_ranges[0];
    let (start, end) = layout::family(slot_range.slot, Family::Newest, &slot_range.range);
    let mut pairs = engine.scan(&start, &end, false);
    let (engine_key, mut value) = pairs.next().unwrap().unwrap();
    *value.last_mut().unwrap() ^= 1;
    let mut batch = Batch::default();
    batch.put(engine_key, value);
    batch
}

/// Changes the first byte of the first stored value, which defines its format.
fn damage_value_format(engine: &dyn Engine, _: ReplicaId, row: Row) -> Batch {
    let slot_range = &row.slot_ranges[0];
    let (start, end) = layout::family(slot_range.slot, Family::Newest, &slot_range.range);
    let mut pairs = engine.scan(&start, &end, false);
    let (engine_key, mut value) = pairs.next().unwrap().unwrap();
    value[0] ^= 0x80;
    let mut batch = Batch::default();
    batch.put(engine_key, value);
    batch
}

/// Changes the rolling hash, as if the replica had once applied something else.
fn damage_applied_hash(_: &dyn Engine, replica: ReplicaId, mut row: Row) -> Batch {
    row.rolling_hash.0 ^= 1;
    let mut batch = Batch::default();
    batch.put(layout::row(replica), row.encode());
    batch
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_with_a_damaged_value_is_rebuilt() {
    for engine in [SLED, FJALL] {
        let mut rig = cluster_with_data(&[FREQUENT_CHECKS, &[engine]].concat()).await;
        let damaged = rig.leader().await;
        assert_rebuilt_after(&mut rig, (damaged + 1) % 3, "stored data", damage_value).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_with_an_unreadable_value_is_rebuilt() {
    let mut rig = cluster_with_data(FREQUENT_CHECKS).await;
    let damaged = rig.leader().await;
    // The replica finds the damage when it applies an entry, or a comparison finds it.
    assert_rebuilt_after(&mut rig, (damaged + 1) % 3, "stored data", damage_value_format).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_that_applied_something_else_is_rebuilt() {
    let mut rig = cluster_with_data(FREQUENT_CHECKS).await;
    let leader = rig.leader().await;
    assert_rebuilt_after(&mut rig, (leader + 1) % 3, "applied entries", damage_applied_hash).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_applied_something_else_transfers_leadership_and_is_rebuilt() {
    let mut rig = cluster_with_data(FREQUENT_CHECKS).await;
    // The leader has the longest log, so it often becomes leader again. The test must pass in both cases.
    let leader = rig.leader().await;
    rig.processes.kill_all().unwrap();
    assert_rebuilt_after(&mut rig, leader, "applied entries", damage_applied_hash).await;
}

async fn assert_rebuilt_after(
    rig: &mut Rig,
    damaged: usize,
    what: &str,
    change: impl Fn(&dyn Engine, ReplicaId, Row) -> Batch,
) {
    rig.processes.kill(damaged).unwrap();
    let data = rig.processes.data(damaged).to_owned();
    damage_engine(&data, change);
    rig.processes.start_all().unwrap();
    let node = NodeId(damaged as u64 + 1);
    let old = wait_rebuilt(rig, damaged).await;
    let after = rig.ready(&[0, 1, 2]).await;
    let here = support::shard(&after[damaged]);
    assert!(old.iter().all(|id| *id != here.replica), "{node} has {old:?} again");
    let logs = (0..3).map(|node| rig.processes.log(node)).collect::<String>();
    assert!(logs.contains(what), "{logs}");
    assert_same_data(rig).await;
    let writers = support::write(&rig.nodes, "after/", 12);
    support::wait_acknowledged(&writers, 100, "after the rebuilding").await;
    support::stop_and_verify(writers, &rig.nodes).await;
}

/// Checks that all nodes return the same data, each from its own state.
async fn assert_same_data(rig: &Rig) {
    let mut seen: Vec<Vec<(Bytes, Bytes)>> = Vec::new();
    for node in &rig.nodes {
        let one: Nodes = vec![node.clone()];
        let scanned = support::scan(&one, KeyRange::ALL, ReadKind::Follower).await;
        seen.push(scanned.into_iter().map(|item| (item.0, item.1.value)).collect());
    }
    assert!(!seen[0].is_empty() && seen[0] == seen[1] && seen[1] == seen[2]);
}

/// Waits until a new replica of the shard is a voter on the node. Returns the ids of the previous ones.
async fn wait_rebuilt(rig: &mut Rig, damaged: usize) -> Vec<ReplicaId> {
    let mut seen: Vec<ReplicaId> = Vec::new();
    let deadline = Instant::now() + READY;
    loop {
        assert!(Instant::now() < deadline, "not rebuilt after {READY:?}");
        let status = quorate::testkit::processes::ready_status(&rig.nodes[damaged]).await;
        if let Some(id) = status.ok().and_then(|status| member(&status)) {
            if !seen.contains(&id) {
                seen.push(id);
            }
            if seen.len() == 2 {
                seen.pop();
                return seen;
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// The node's replica, if the shard has three replicas and this is one of them.
fn member(status: &NodeStatus) -> Option<ReplicaId> {
    let group = status.groups.iter().find(|group| group.shard.is_some())?;
    let replicas = &group.shard.as_ref()?.replicas;
    let is_listed = replicas.iter().any(|replica| replica.id == group.replica);
    (is_listed && replicas.len() == 3 && group.role != "learner").then_some(group.replica)
}

/// Logged by a node that receives a damaged message from another node.
const MESSAGE_REJECTED: &str = "rejected a corrupt message from another node";

/// A cluster whose nodes are connected through a relay.
async fn behind_relay() -> Rig {
    let make = |options| Processes::behind(Relay::new(1), options).unwrap();
    Rig::start_with(3, support::SMALL_LOG, make).await
}

fn relay(rig: &Rig) -> &Relay {
    rig.processes.relay().expect("it was started behind one")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_snapshot_is_rejected_and_sent_again() {
    let mut rig = behind_relay().await;
    let behind = (rig.leader().await + 1) % 3;
    let others = [(behind + 1) % 3, (behind + 2) % 3];
    let held = support::shard(&rig.ready(&[behind]).await[0]).last_index;
    rig.processes.kill(behind).unwrap();
    let writers = support::write(&rig.nodes, "rot/", 13);
    support::wait_acknowledged(&writers, 400, "without the third").await;
    let purged = |status: &NodeStatus| support::shard(status).purged_index > held;
    wait_for(&mut rig, &others, "the log is purged", purged).await;
    support::stop_and_verify(writers, &rig.nodes).await;
    // Only a snapshot can bring a key from that time. Snapshots that arrive before the node is open are
    // rejected for another reason, so damage all of them until the node logs a damaged one.
    for way in Link::across(&others, &[behind]) {
        relay(&rig).flip_bits(way, Bytes::from_static(b"rot/reg/"));
    }
    rig.processes.start(behind).unwrap();
    let deadline = Instant::now() + READY;
    while !rig.processes.log(behind).contains(MESSAGE_REJECTED) {
        let now = Instant::now();
        assert!(now < deadline, "the damaged snapshot was not rejected");
        sleep(Duration::from_millis(20)).await;
    }
    assert!(relay(&rig).flipped_bits() > 0);
    relay(&rig).heal();
    let caught_up = |status: &NodeStatus| support::shard(status).purged_index > held;
    wait_for(&mut rig, &[behind], "it has caught up", caught_up).await;
    wait_same_state(&mut rig).await;
    assert_same_data(&rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_entry_is_rejected_and_sent_again() {
    let mut rig = behind_relay().await;
    let leader = rig.leader().await;
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    for (round, follower) in others.into_iter().cycle().take(10).enumerate() {
        let value = format!("to be damaged {round}");
        let way = Link { from: leader, to: follower };
        let before = relay(&rig).flipped_bits();
        relay(&rig).flip_bits(way, Bytes::from(value.clone()));
        let deadline = Instant::now() + READY;
        // Write through the leader, so that only the entry passes the relay. Repeat until an entry was
        // damaged.
        while relay(&rig).flipped_bits() == before {
            assert!(Instant::now() < deadline, "no message was damaged");
            put(&rig.nodes[leader], &value).await;
        }
        relay(&rig).heal();
    }
    wait_same_state(&mut rig).await;
    assert_same_data(&rig).await;
    for follower in others {
        assert!(rig.processes.log(follower).contains(MESSAGE_REJECTED));
    }
}

/// Writes a value.
async fn put(node: &Arc<dyn Service>, value: &str) {
    let value = Bytes::from(value.to_owned());
    let put = Mutation::Put { key: Bytes::from_static(b"key"), value };
    let write = Write {
        id: support::new_id(),
        kind: WriteKind::Keys { conditions: Vec::new(), operations: vec![put] },
    };
    let answer = node.call(call(Request::Keys(KeyRequest::Write(write)))).await.unwrap();
    assert!(matches!(answer, Response::Keys(KeyResponse::Write(WriteAnswer::Done { .. }, _))));
}

/// Waits until all replicas have the same state at the same position.
async fn wait_same_state(rig: &mut Rig) {
    let deadline = Instant::now() + READY;
    loop {
        rig.ready(&[0, 1, 2]).await;
        let mut states = Vec::new();
        for node in &rig.nodes {
            let request = Request::Admin(AdminRequest::Status(StatusQuery { state_hash: true }));
            let Response::Admin(AdminResponse::Status(status)) = node.call(call(request)).await.unwrap()
            else {
                panic!("a status was answered with something else");
            };
            let group = support::shard(&status);
            states.push((group.applied_index, group.state_hash));
        }
        let applied = |state: &(u64, _)| state.0;
        if states.iter().all(|state| applied(state) == applied(&states[0])) {
            assert!(states.iter().all(|state| *state == states[0]), "{states:?}");
            return;
        }
        let now = Instant::now();
        assert!(now < deadline, "they do not come to one position: {states:?}");
    }
}

fn call(request: Request) -> Call {
    Call { request, deadline: READY, forwarded: false, cluster: None }
}

/// Waits until a condition holds for each of these nodes.
async fn wait_for(rig: &mut Rig, nodes: &[usize], what: &str, holds: impl Fn(&NodeStatus) -> bool) {
    let deadline = Instant::now() + READY;
    loop {
        let statuses = rig.ready(nodes).await;
        if statuses.iter().all(&holds) {
            return;
        }
        let now = Instant::now();
        assert!(now < deadline, "{what}: {statuses:#?}");
        sleep(Duration::from_millis(100)).await;
    }
}
