//! Disks of one, two or all three nodes fill completely while clients write.
//!
//! Without a majority of nodes with free disk space, writes are rejected with that reason, while reads and
//! deletes still work. No node ends. Once there is free space, writes continue, and no acknowledged write is
//! missing.
//!
//! One further test has too little space for backups and their proofs.

#![allow(clippy::unwrap_used)]

mod drawn_moments;
mod recovery;
mod sorted_runs;

use crate::support;

use crate::disks;

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use disks::Disks;
use quorate::backup::store::Store;
use quorate::error::Error;
use quorate::testkit::mix;
use quorate::testkit::processes::{Nodes, Processes, ready_status};
use quorate::types::RequestId;
use quorate::types::request::{Mutation, ReadKind, Write, WriteAnswer, WriteKind};
use quorate::wire::request::{Call, Get, KeyRequest, KeyResponse, NodeStatus, Request, Response, Service};
use serde_json::Value as Json;
use support::workload::Workload;
use support::{READY, Rig, run, until};
use tokio::time::{Instant, sleep};

/// A small reserve for small disks.
const SMALL_DISK: &[&str] = &["--free-space-reserve-bytes=64MiB", "--cache-bytes=16MiB"];
/// A quarter of the reserve: a disk with less free space counts as full.
const FULL_BYTES: u64 = 16 * 1024 * 1024;
/// Half of the reserve, which a node allocates in advance in a file of its engine.
const RESERVE_ALLOCATED_BYTES: u64 = 32 * 1024 * 1024;
/// The unit in which the system counts blocks.
const BLOCK_BYTES: u64 = 512;
const ALL: [usize; 3] = [0, 1, 2];

/// A cluster with a small disk for each node.
struct SmallDisks {
    rig: Rig,
    // Declared after `rig`: the processes must end before their disks are unmounted.
    disks: Disks,
    _directory: tempfile::TempDir,
}

impl SmallDisks {
    fn with_nodes(count: usize, engine: &str, sizes: &[&str]) -> Option<SmallDisks> {
        let directory = tempfile::tempdir().unwrap();
        let disks = match Disks::new(directory.path(), count) {
            Ok(disks) => disks,
            Err(error) => {
                support::skip("full_disk", &format!("no disks: {error}"));
                return None;
            }
        };
        let name = |flag: &str| flag.split('=').next().map(str::to_owned);
        let usual =
            support::SMALL_LOG.iter().filter(|flag| sizes.iter().all(|given| name(given) != name(flag)));
        let arguments: Vec<&str> = usual.chain(sizes).copied().chain([engine]).collect();
        let binary = PathBuf::from(env!("CARGO_BIN_EXE_quorate"));
        let rig =
            Rig::of(count, &binary, directory.path(), &arguments, |options| Processes::new(options).unwrap());
        Some(SmallDisks { rig, disks, _directory: directory })
    }

    async fn start(&mut self) {
        self.rig.processes.start_all().unwrap();
        self.rig.ready(&ALL[..self.rig.nodes.len()]).await;
        self.wait_reserve_allocated().await;
    }

    /// Waits until each node has allocated its reserve. A node whose disk fills before that has none.
    async fn wait_reserve_allocated(&self) {
        let deadline = Instant::now() + READY;
        for node in 0..self.rig.nodes.len() {
            let engine = self.rig.processes.data(node).join("engine");
            let engine = engine.join(if engine.join("db").is_dir() { "reserve" } else { "db" });
            while fs::metadata(&engine).unwrap().blocks() * BLOCK_BYTES < RESERVE_ALLOCATED_BYTES {
                assert!(Instant::now() < deadline, "nothing is set aside");
                sleep(Duration::from_millis(20)).await;
            }
        }
    }
}

/// Runs each of these functions as one test for each engine.
macro_rules! with_both_engines {
    ($($name:ident),+) => {
        with_both_engines!(sled, SLED: $($name),+);
        with_both_engines!(fjall, FJALL: $($name),+);
    };
    ($module:ident, $engine:ident: $($name:ident),+) => {
        mod $module {
            $(#[tokio::test(flavor = "multi_thread")]
            async fn $name() {
                if let Some(small_disks) = super::SmallDisks::with_nodes(3, crate::support::$engine, super::SMALL_DISK) {
                    super::$name(small_disks).await;
                }
            })+
        }
    };
}

with_both_engines!(
    doctor_names_the_key_whose_versions_fill_the_disks,
    one_full_disk_does_not_stop_writes,
    a_follower_with_a_full_disk_falls_behind_without_slowing_the_others,
    without_a_majority_with_free_space_writes_are_rejected_and_reads_and_deletes_work,
    three_disks_that_fill_at_once_lose_no_acknowledged_write,
    a_node_with_a_full_disk_reports_it_and_starts_once_there_is_space
);

async fn doctor_names_the_key_whose_versions_fill_the_disks(mut small_disks: SmallDisks) {
    small_disks.start().await;
    let nodes = &small_disks.rig.endpoints();
    // A slow machine would need minutes for the default share, or for a rate that gives a forecast.
    for setting in ["full_percent 10", "slow_min 10s"] {
        run(nodes, &format!("placement set {setting}")).await;
    }
    let mut writes = support::command(
        nodes,
        "bench put --prefix blob --keys 1 --clients 2 --value-size 1000000 --duration 10m",
    );
    let writes = writes.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
    let mut first = Json::Null;
    until("a finding names the key", async || {
        first = support::doctor::report(nodes, "").await["findings"][0].clone();
        first.to_string().contains("Its busiest keys: blob")
    })
    .await;
    drop(writes);
    assert!(first["kind"] == "disk_filling" || first["kind"] == "disk_full", "{first:#}");
    assert!(first["next_step"].to_string().contains("Overwritten and deleted values are kept"), "{first:#}");
    until("the parts are within a tenth of du", async || {
        let list: Json = serde_json::from_str(&run(nodes, "node list -o json").await).unwrap();
        let parts = list[0]["data_directory_bytes"].as_object().into_iter().flatten();
        let sum: u64 = parts.map(|(_, bytes)| bytes.as_u64().unwrap()).sum();
        let mut du = std::process::Command::new("du");
        let du = du
            .args(["--summarize", "--block-size=1"])
            .arg(small_disks.rig.processes.data(0))
            .output()
            .unwrap();
        let du: u64 = String::from_utf8(du.stdout).unwrap().split('\t').next().unwrap().parse().unwrap();
        sum.abs_diff(du) < du / 10
    })
    .await;
}

async fn one_full_disk_does_not_stop_writes(mut small_disks: SmallDisks) {
    small_disks.start().await;
    // First the leader's disk is full, then a follower's.
    for round in 0..2 {
        let leader = small_disks.rig.leader().await;
        let full = (leader + round) % 3;
        let prefix = format!("one{round}/");
        put(&small_disks.rig.nodes, &format!("kept{round}")).await.unwrap();
        small_disks.disks.fill(full);
        wait_put(&small_disks.rig.nodes, "a leader with free space").await;
        let writers = support::write(&small_disks.rig.nodes, &prefix, 1);
        support::wait_acknowledged(&writers, 300, "with one full disk").await;
        reads_and_deletes_work(&small_disks.rig.nodes, &format!("kept{round}")).await;
        small_disks.disks.free_space(full);
        support::wait_acknowledged(&writers, 50, "after space was freed").await;
        small_disks.rig.ready(&ALL).await;
        support::stop_and_verify(writers, &small_disks.rig.nodes).await;
    }
    wait_caught_up(&mut small_disks.rig).await;
}

async fn a_follower_with_a_full_disk_falls_behind_without_slowing_the_others(mut small_disks: SmallDisks) {
    small_disks.start().await;
    let nodes = small_disks.rig.nodes.clone();
    let full = (small_disks.rig.leader().await + 1) % 3;
    put(&nodes, "kept").await.unwrap();
    small_disks.disks.fill(full);
    let heavy = mix::Options { value_bytes: 12_000, ..support::clients("heavy/", 5) };
    let writers = Workload::start(&nodes, &heavy);
    // The follower accepts entries until its disk counts as full, and those already on their way.
    while node_status(&nodes[full]).await.free_bytes >= FULL_BYTES {
        support::wait_acknowledged(&writers, 20, "while its disk fills").await;
    }
    let before = wait_log_stops(&nodes[full], &writers).await;
    support::wait_acknowledged(&writers, 100, "with a follower that takes nothing").await;
    let after = node_status(&nodes[full]).await;
    let applied = |status| support::shard(status).applied_index;
    assert_eq!(applied(&before), applied(&after), "it took more");
    assert!(after.free_bytes > FULL_BYTES / 4, "{after:?}");
    reads_and_deletes_work(&nodes, "kept").await;
    small_disks.disks.free_space(full);
    wait_applied_after(&mut small_disks.rig, applied(&after)).await;
    support::stop_and_verify(writers, &nodes).await;
    wait_caught_up(&mut small_disks.rig).await;
}

/// Waits until the node's log stops growing while the other nodes continue. Returns the node's status.
async fn wait_log_stops(node: &Arc<dyn Service>, writers: &Workload) -> NodeStatus {
    let ends = |status: &NodeStatus| {
        let group = support::shard(status);
        (group.last_index, group.applied_index)
    };
    let deadline = Instant::now() + READY;
    let mut before = node_status(node).await;
    loop {
        support::wait_acknowledged(writers, 100, "while a follower comes to its end").await;
        let now = node_status(node).await;
        if ends(&now) == ends(&before) {
            return now;
        }
        assert!(Instant::now() < deadline, "it takes on: {now:?}");
        before = now;
    }
}

/// A node's status.
async fn node_status(node: &Arc<dyn Service>) -> NodeStatus {
    let deadline = Instant::now() + READY;
    loop {
        match ready_status(node).await {
            Ok(status) => return status,
            Err(why) => assert!(Instant::now() < deadline, "{why}"),
        }
    }
}

/// Waits until each node has applied an entry after `index`.
async fn wait_applied_after(rig: &mut Rig, index: u64) {
    let deadline = Instant::now() + READY;
    loop {
        let all = rig.ready(&ALL).await;
        let applied = all.iter().map(|status| support::shard(status).applied_index);
        if applied.min() > Some(index) {
            return;
        }
        assert!(Instant::now() < deadline, "{all:#?}");
        sleep(Duration::from_millis(100)).await;
    }
}

async fn without_a_majority_with_free_space_writes_are_rejected_and_reads_and_deletes_work(
    mut small_disks: SmallDisks,
) {
    small_disks.start().await;
    for count in [2, 3] {
        let leader = small_disks.rig.leader().await;
        // When two disks are full, the leader is the node with free space.
        let full: Vec<usize> = (1..=count).map(|step| (leader + step) % 3).collect();
        let prefix = format!("full{count}/");
        let writers = support::write(&small_disks.rig.nodes, &prefix, 2);
        support::wait_acknowledged(&writers, 200, "before the disks are full").await;
        let before = support::stop_and_verify(writers, &small_disks.rig.nodes).await;
        put(&small_disks.rig.nodes, "kept").await.unwrap();
        for disk in &full {
            small_disks.disks.fill(*disk);
        }
        wait_rejected(&small_disks.rig.nodes, &full).await;
        // The rejection must last.
        for _ in 0..20 {
            reads_and_deletes_work(&small_disks.rig.nodes, "kept").await;
            let refused = put(&small_disks.rig.nodes, "refused").await;
            assert!(matches!(refused, Err(Error::NoSpace { .. })), "{refused:?}");
        }
        for disk in &full {
            small_disks.disks.free_space(*disk);
        }
        wait_put(&small_disks.rig.nodes, "after space was freed").await;
        small_disks.rig.ready(&ALL).await;
        let writers = support::write(&small_disks.rig.nodes, &format!("after{count}/"), 3);
        support::wait_acknowledged(&writers, 200, "after space was freed").await;
        support::stop_and_verify(writers, &small_disks.rig.nodes).await;
        let kept = before.check(&small_disks.rig.nodes).await;
        kept.unwrap_or_else(|why| panic!("written before the disks were full: {why}"));
        assert_eq!(get(&small_disks.rig.nodes[0], "refused").await, None);
    }
    wait_caught_up(&mut small_disks.rig).await;
}

/// With an entry that cannot commit, the next leader would serve no read.
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_proposes_no_empty_entry_while_its_followers_have_full_disks() {
    let sizes = [SMALL_DISK, &["--log-spare-segments=0"]].concat();
    let Some(mut small_disks) = SmallDisks::with_nodes(3, support::FJALL, &sizes) else { return };
    small_disks.rig.processes.use_faults_files();
    small_disks.start().await;
    let nodes = small_disks.rig.nodes.clone();
    put(&nodes, "kept").await.unwrap();
    for _ in 0..4 {
        write(&nodes, Mutation::Put { key: "replaced".into(), value: vec![7; 500_000].into() })
            .await
            .unwrap();
    }

    let leader = small_disks.rig.leader().await;
    until("even deletes are refused", async || {
        for step in [1, 2] {
            small_disks.disks.fill((leader + step) % 3);
        }
        sleep(Duration::from_secs(2)).await;
        write(&nodes, Mutation::Delete { key: Bytes::from_static(b"deleted") }).await.is_err()
    })
    .await;

    // The replaced versions expire. Leaders look for such versions every 30 seconds.
    let before = support::shard(&node_status(&nodes[leader]).await).last_index;
    for node in ALL {
        fs::write(small_disks.rig.processes.faults_file(node), r#"{"clock_offset_ms": 660000}"#).unwrap();
    }
    sleep(Duration::from_secs(35)).await;
    assert_eq!(support::shard(&node_status(&nodes[leader]).await).last_index, before);
    assert_eq!(get(&nodes[leader], "kept").await.as_deref(), Some("value"));
}

async fn three_disks_that_fill_at_once_lose_no_acknowledged_write(mut small_disks: SmallDisks) {
    small_disks.start().await;
    let nodes = small_disks.rig.nodes.clone();
    put(&nodes, "kept").await.unwrap();
    let writers = support::write(&nodes, "three/", 6);
    support::wait_acknowledged(&writers, 200, "before the disks are full").await;
    small_disks.disks.fill_up_to(0, 80);
    small_disks.rig.begin_rewrite(0).await;
    ALL.iter().for_each(|disk| small_disks.disks.fill(*disk));
    // Requests that have begun may still succeed, and the writers keep trying.
    wait_rejected(&nodes, &ALL).await;
    for _ in 0..20 {
        reads_and_deletes_work(&nodes, "kept").await;
        let refused = put(&nodes, "refused").await;
        assert!(matches!(refused, Err(Error::NoSpace { .. })), "{refused:?}");
    }
    ALL.iter().for_each(|disk| small_disks.disks.free_space(*disk));
    wait_put(&nodes, "after space was freed").await;
    support::wait_acknowledged(&writers, 200, "after space was freed").await;
    small_disks.rig.ready(&ALL).await;
    support::stop_and_verify(writers, &nodes).await;
    assert_eq!(get(&nodes[0], "refused").await, None);
    wait_caught_up(&mut small_disks.rig).await;
}

async fn a_node_with_a_full_disk_reports_it_and_starts_once_there_is_space(mut small_disks: SmallDisks) {
    // The very first start, with an empty data directory.
    small_disks.disks.fill(0);
    small_disks.rig.processes.start(0).unwrap();
    let ended = small_disks.rig.processes.wait_exit(0, READY).await.unwrap();
    assert_ne!(ended.code(), Some(0));
    let output = small_disks.rig.processes.log(0);
    assert!(output.contains("No space left on device"), "{output}");
    small_disks.disks.free_space(0);
    small_disks.start().await;

    let writers = support::write(&small_disks.rig.nodes, "start/", 4);
    support::wait_acknowledged(&writers, 200, "before the disk is full").await;
    let mut started = 0;
    let starts = support::rounds(6, 3);
    for node in ALL.into_iter().cycle().take(starts) {
        small_disks.rig.processes.kill(node).unwrap();
        support::wait_acknowledged(&writers, 50, "without the node").await;
        let said_before = small_disks.rig.processes.log(node).len();
        small_disks.disks.fill(node);
        small_disks.rig.processes.start(node).unwrap();
        // The node either runs with its reserve, or exits and names the missing space.
        match small_disks.rig.processes.wait_exit(node, Duration::from_secs(5)).await {
            Ok(_) => {
                let output = small_disks.rig.processes.log(node);
                let output = &output[said_before..];
                assert!(output.contains("No space left on device"), "{output}");
                assert!(!output.contains("damaged"), "{output}");
                small_disks.disks.free_space(node);
                small_disks.rig.processes.start(node).unwrap();
            }
            Err(_) => {
                started += 1;
                small_disks.disks.free_space(node);
            }
        }
        small_disks.rig.ready(&ALL).await;
        support::wait_acknowledged(&writers, 50, "after space was freed").await;
    }
    println!("{started} of {starts} starts on a full disk went well");
    support::stop_and_verify(writers, &small_disks.rig.nodes).await;
    wait_caught_up(&mut small_disks.rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_run_reports_a_full_place_and_a_small_prove_dir_and_continues() {
    let directory = tempfile::tempdir().unwrap();
    let disks = match Disks::new(directory.path(), 2) {
        Ok(disks) => disks,
        Err(error) => {
            support::skip("full_disk", &format!("no disks: {error}"));
            return;
        }
    };
    // A proof needs more space than a whole disk has.
    let (place, prove_dir) = (disks.path(0).join("backups").display().to_string(), disks.path(1));
    let rig = Rig::start_nodes(1, &[]).await;
    let (node, store) = (rig.endpoints(), Store::open(&place, &|_| None).unwrap());
    run(&node, &format!("backup create {place}")).await;
    run(&node, "put a 1").await;
    let before = store.list().await.unwrap();
    // One page stays free. The data file takes it, so the backup fails at its manifest and has a file to remove.
    let page = disks.path(0).join("page");
    fs::write(&page, "1").unwrap();
    disks.fill(0);
    fs::remove_file(page).unwrap();

    let output = directory.path().join("output");
    let file = fs::File::create(&output).unwrap();
    let words = format!("backup run {place} --changes-every 1s --prove-dir {}", prove_dir.display());
    let _backups =
        support::command(&node, &words).stdout(file.try_clone().unwrap()).stderr(file).spawn().unwrap();
    let error = wait_line(&output, "", "backup has failed").await;
    assert!(error.contains("manifest.json: No space left on device"), "{error}");
    assert_eq!(store.list().await.unwrap(), before);

    disks.free_space(0);
    let backup = wait_line(&output, "backup has failed", "is complete").await;
    assert!(backup.contains("1 change since"), "{backup}");
    let error = wait_line(&output, "is complete", "proof has failed").await;
    assert!(error.contains("too little disk space") && error.contains("--prove-dir"), "{error}");
    wait_line(&output, "proof has failed", "is complete").await;
    assert_eq!(fs::read_dir(prove_dir).unwrap().count(), 0);
}

/// Waits until a file has a whole line with `wanted` after the text `earlier`, and returns that line.
async fn wait_line(file: &Path, earlier: &str, wanted: &str) -> String {
    // `backup run` pauses for 30 seconds after a failure.
    let deadline = Instant::now() + 2 * READY;
    loop {
        let text = fs::read_to_string(file).unwrap();
        let mut lines = text.split_once(earlier).unwrap_or_default().1.split_inclusive('\n');
        if let Some(line) = lines.find(|line| line.contains(wanted) && line.ends_with('\n')) {
            return line.to_owned();
        }
        assert!(Instant::now() < deadline, "`{wanted}` does not follow `{earlier}`:\n{text}");
        sleep(Duration::from_millis(100)).await;
    }
}

/// Waits until all nodes have applied the same entries. All must still run.
async fn wait_caught_up(rig: &mut Rig) {
    let deadline = Instant::now() + READY;
    loop {
        let all = rig.ready(&ALL).await;
        let applied: Vec<u64> = all.iter().map(|status| support::shard(status).applied_index).collect();
        if applied.iter().all(|index| *index == applied[0]) {
            break;
        }
        assert!(Instant::now() < deadline, "applied {applied:?}");
        sleep(Duration::from_millis(100)).await;
    }
    for node in ALL {
        let log = rig.processes.log(node);
        assert!(!log.contains("panicked"), "{log}");
    }
}

async fn reads_and_deletes_work(nodes: &Nodes, kept: &str) {
    for node in nodes {
        let found = get(node, kept).await;
        assert_eq!(found.as_deref(), Some("value"), "{kept}");
    }
    let key = Bytes::from_static(b"deleted");
    write(nodes, Mutation::Delete { key }).await.unwrap();
}

/// Waits until puts are rejected for a reason that lasts. Each node checks its disk at its own moments, and a leader that is
/// low on space hands its shard to a node that seems to have some. That one accepts puts until it has learned better.
async fn wait_rejected(nodes: &Nodes, full: &[usize]) {
    let deadline = Instant::now() + READY;
    for node in ALL {
        let is_final = |status: NodeStatus| match full.contains(&node) {
            true => status.free_bytes < 2 * RESERVE_ALLOCATED_BYTES,
            false => support::shard(&status).role == "leader",
        };
        while !is_final(node_status(&nodes[node]).await) {
            assert!(Instant::now() < deadline, "{:?}", node_status(&nodes[node]).await);
            sleep(Duration::from_millis(20)).await;
        }
    }
    loop {
        match put(nodes, "early").await {
            Err(Error::NoSpace { .. }) => return,
            answer => assert!(Instant::now() < deadline, "still {answer:?}"),
        }
    }
}

async fn wait_put(nodes: &Nodes, what: &str) {
    let deadline = Instant::now() + READY;
    while let Err(error) = put(nodes, "again").await {
        assert!(Instant::now() < deadline, "{what}: {error}");
        sleep(Duration::from_millis(50)).await;
    }
}

async fn put(nodes: &Nodes, key: &str) -> Result<(), Error> {
    let operation = Mutation::Put { key: Bytes::from(key.to_owned()), value: Bytes::from_static(b"value") };
    write(nodes, operation).await
}

/// Writes, and retries until the answer is final. A rejection is final.
async fn write(nodes: &Nodes, operation: Mutation) -> Result<(), Error> {
    let request = Request::Keys(KeyRequest::Write(Write {
        id: RequestId(uuid::Uuid::now_v7().into_bytes()),
        kind: WriteKind::Keys { conditions: Vec::new(), operations: vec![operation] },
    }));
    let deadline = Instant::now() + READY;
    for attempt in 0.. {
        match nodes[attempt % nodes.len()].call(call(request.clone())).await {
            Ok(Response::Keys(KeyResponse::Write(WriteAnswer::Done { .. }, _))) => return Ok(()),
            Err(error @ Error::NoSpace { .. }) => return Err(error),
            other => assert!(Instant::now() < deadline, "{other:?}"),
        }
    }
    unreachable!("there is an attempt after each")
}

/// Linearizable read through this node.
async fn get(node: &Arc<dyn Service>, key: &str) -> Option<String> {
    let request = Request::Keys(KeyRequest::Get(Get {
        key: Bytes::from(key.to_owned()),
        read: ReadKind::Linearizable,
    }));
    let deadline = Instant::now() + READY;
    loop {
        match node.call(call(request.clone())).await {
            Ok(Response::Keys(KeyResponse::Get(found, _))) => {
                let value = found.map(|found| found.value.to_vec());
                return value.map(|value| String::from_utf8(value).unwrap());
            }
            other => assert!(Instant::now() < deadline, "{key}: {other:?}"),
        }
    }
}

fn call(request: Request) -> Call {
    Call { request, deadline: Duration::from_secs(5), forwarded: false, cluster: None }
}
