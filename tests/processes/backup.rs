//! A backup of all shards at one timestamp, while clients write, a shard is split and a node is killed. The state at
//! moments between incremental backups. A restored cluster for etcd clients.

#![allow(clippy::unwrap_used)]

use crate::{etcd, support, tls};

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Output};
use std::slice;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{StreamExt as _, stream};
use quorate::backup::running;
use quorate::backup::store::Store;
use quorate::client::kv::WriteOptions;
use quorate::client::{Admin, Kv, Sender, Snapshots};
use quorate::etcd::names;
use quorate::testkit::processes::{Options, Processes};
use quorate::types::{Key, KeyRange};
use quorate::wire::proto::etcd::kv_client::KvClient;
use quorate::wire::proto::etcd::lease_client::LeaseClient;
use quorate::wire::proto::etcd::watch_client::WatchClient;
use quorate::wire::proto::etcd::watch_request::RequestUnion;
use quorate::wire::proto::etcd::{
    LeaseGrantRequest, LeaseTimeToLiveRequest, PutRequest, RangeRequest, WatchCreateRequest, WatchRequest,
    WatchResponse,
};
use serde_json::Value as Json;
use sha2::{Digest, Sha256};
use support::connect::connect;
use support::s3::Storage;
use support::{READY, Rig};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tonic::Code;
use tonic::transport::Channel;

const WRITERS: usize = 6;
const KEYS: u64 = 40;

/// The last acknowledged value of each key. Values of a key rise.
type Acknowledged = Arc<Mutex<BTreeMap<String, u64>>>;

/// Writes rising numbers to the keys of each writer, until it is aborted.
fn start_writers(sender: &Arc<Sender>, acknowledged: &Acknowledged) -> Vec<JoinHandle<()>> {
    let writer = |number: usize| {
        let (kv, acknowledged) = (Kv::new(Arc::clone(sender)), Arc::clone(acknowledged));
        tokio::spawn(async move {
            for value in 1..u64::MAX {
                let key = format!("{number}/{:02}", value % KEYS);
                let bytes = Key::from(value.to_string());
                kv.put(Key::from(key.clone()), bytes, WriteOptions::default()).await.unwrap();
                acknowledged.lock().unwrap().insert(key, value);
            }
        })
    };
    (0..WRITERS).map(writer).collect()
}

fn endpoints(rig: &Rig) -> String {
    let addresses: Vec<String> = (0..3).map(|node| rig.processes.client_address(node)).collect();
    addresses.join(",")
}

fn quorate(endpoints: &str, words: &[&str]) -> Output {
    quorate_with(&BTreeMap::new(), endpoints, words)
}

/// With these variables.
fn quorate_with(variables: &BTreeMap<&str, String>, endpoints: &str, words: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
    command.args(words).envs(variables).env("QUORATE_ENDPOINTS", endpoints).output().unwrap()
}

#[track_caller]
fn succeed(endpoints: &str, words: &[&str]) -> Output {
    let output = quorate(endpoints, words);
    assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
    output
}

/// The records in the lines of an export.
fn records(lines: &[u8]) -> BTreeMap<String, u64> {
    let lines = std::str::from_utf8(lines).unwrap().lines();
    let records = lines.map(|line| {
        let record: Json = serde_json::from_str(line).unwrap();
        let value = record["value"].as_str().unwrap().parse().unwrap();
        (record["key"].as_str().unwrap().to_owned(), value)
    });
    records.collect()
}

#[track_caller]
fn assert_contains(acknowledged: &BTreeMap<String, u64>, records: &BTreeMap<String, u64>) {
    for (key, value) in acknowledged {
        let found = records.get(key);
        assert!(found >= Some(value), "{key}: {value} was acknowledged before, but the copy has {found:?}");
    }
}

async fn settled(acknowledged: &Acknowledged) {
    while acknowledged.lock().unwrap().len() < WRITERS * KEYS as usize {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Starts a command. Tests change the cluster meanwhile.
fn spawn(endpoints: &str, words: &[&str]) -> JoinHandle<Output> {
    let endpoints = endpoints.to_owned();
    let words: Vec<String> = words.iter().map(ToString::to_string).collect();
    tokio::task::spawn_blocking(move || {
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        quorate(&endpoints, &words)
    })
}

fn sha256(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

fn json(output: &Output) -> Json {
    serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|error| panic!("{error}: {}", String::from_utf8_lossy(&output.stderr)))
}

/// Starts another cluster, of one node.
async fn new_cluster(directory: &Path) -> Processes {
    let mut cluster = Processes::new(Options {
        binary: env!("CARGO_BIN_EXE_quorate").into(),
        nodes: 1,
        dir: directory.join("new"),
        arguments: Vec::new(),
    })
    .unwrap();
    let etcd = cluster.etcd_address(0);
    cluster.set_arguments(0, &["--listen-etcd", &etcd]);
    let address = cluster.client_address(0);
    cluster.start_all().unwrap();
    cluster.wait_ready(&[0], &connect(slice::from_ref(&address)), READY).await.unwrap();
    cluster
}

/// The exports of the cluster and of a restored one must have the SHA-256 that `verify` prints.
#[tokio::test(flavor = "multi_thread")]
async fn a_copy_has_all_acknowledged_writes_despite_writers_a_split_and_kills() {
    let mut rig = Rig::start(&[]).await;
    let endpoints = endpoints(&rig);
    let directory = tempfile::tempdir().unwrap();
    let backups = directory.path().join("backups");
    let backups = backups.to_str().unwrap();
    let acknowledged = Acknowledged::default();
    let writers = start_writers(&rig.client(&[0, 1, 2]), &acknowledged);
    settled(&acknowledged).await;
    for (node, at) in ["3/", "1/"].into_iter().enumerate() {
        let before = acknowledged.lock().unwrap().clone();
        let create = spawn(&endpoints, &["backup", "create", backups, "-o", "json"]);
        rig.processes.kill(node).unwrap();
        quorate(&endpoints, &["shard", "split", "--at", at]);
        let created = create.await.unwrap();
        assert!(created.status.success(), "{}", String::from_utf8_lossy(&created.stderr));
        let timestamp = json(&created)["timestamp"].as_str().unwrap().to_owned();
        let exported = succeed(&endpoints, &["export", "--at", &timestamp]).stdout;
        assert_contains(&before, &records(&exported));
        let verified = json(&succeed(&endpoints, &["backup", "verify", backups, "-o", "json"]));
        assert_eq!(verified["sha256"], sha256(&exported));
        rig.processes.start(node).unwrap();
        rig.ready(&[0, 1, 2]).await;
    }
    writers.iter().for_each(JoinHandle::abort);

    let restored = new_cluster(directory.path()).await;
    let address = restored.client_address(0);
    succeed(&address, &["restore", backups]);
    let verified = json(&succeed(&endpoints, &["backup", "verify", backups, "-o", "json"]));
    assert_eq!(verified["sha256"], sha256(&succeed(&address, &["export"]).stdout));
}

/// Puts and deletes keys until it is aborted.
pub(crate) fn start_changes(sender: &Arc<Sender>) -> Vec<JoinHandle<()>> {
    let client = |number: usize| {
        let kv = Kv::new(Arc::clone(sender));
        tokio::spawn(async move {
            for value in 1..u64::MAX {
                let key = Key::from(format!("{number}/{:02}", value * value % KEYS));
                let options = WriteOptions::default();
                match value % 5 {
                    0 => kv.delete(key, options).await.unwrap(),
                    _ => kv.put(key, Key::from(value.to_string()), options).await.unwrap(),
                };
            }
        })
    };
    (0..WRITERS).map(client).collect()
}

/// Exports all keys at the current timestamp.
async fn moment(sender: &Arc<Sender>, endpoints: &str) -> (String, Vec<u8>) {
    let snapshots = Snapshots::new(Kv::new(Arc::clone(sender)), Admin::new(Arc::clone(sender)));
    let at = snapshots.now(&KeyRange::ALL).await.unwrap().0.to_string();
    let exported = succeed(endpoints, &["export", "--at", &at]).stdout;
    (at, exported)
}

/// Between the two incremental backups, a shard is split and merged again.
#[tokio::test(flavor = "multi_thread")]
async fn the_state_at_moments_between_incremental_backups_can_be_restored() {
    let rig = Rig::start(&[]).await;
    let (endpoints, sender) = (endpoints(&rig), rig.client(&[0, 1, 2]));
    let directory = tempfile::tempdir().unwrap();
    let backups = directory.path().join("backups");
    let backups = backups.to_str().unwrap();
    let changes = start_changes(&sender);
    let create = async |is_incremental: bool| {
        let words = ["backup", "create", backups, "-o", "json", "--incremental"];
        let created = spawn(&endpoints, &words[..5 + usize::from(is_incremental)]).await.unwrap();
        assert!(created.status.success(), "{}", String::from_utf8_lossy(&created.stderr));
        assert_eq!(json(&created)["previous"].is_string(), is_incremental);
    };
    create(false).await;
    create(true).await;
    let mut moments = vec![moment(&sender, &endpoints).await];
    succeed(&endpoints, &["shard", "split", "--at", "3/"]);
    moments.push(moment(&sender, &endpoints).await);
    succeed(&endpoints, &["shard", "merge", "0/"]);
    moments.push(moment(&sender, &endpoints).await);
    create(true).await;
    changes.iter().for_each(JoinHandle::abort);

    for (at, exported) in moments {
        let directory = tempfile::tempdir().unwrap();
        let restored = new_cluster(directory.path()).await;
        let address = restored.client_address(0);
        succeed(&address, &["restore", backups, "--to", &at]);
        assert_eq!(sha256(&succeed(&address, &["export"]).stdout), sha256(&exported), "at {at}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_works_with_full_disks_and_says_what_a_lost_majority_may_miss() {
    let start = |options| {
        let mut processes = Processes::new(options).unwrap();
        processes.use_faults_files();
        processes
    };
    let mut rig = Rig::start_with(3, &[], start).await;
    let endpoints = endpoints(&rig);
    let directory = tempfile::tempdir().unwrap();
    let backups = directory.path().to_str().unwrap();
    for key in ["a", "b"] {
        succeed(&endpoints, &["put", key, "1"]);
    }
    for node in 0..3 {
        std::fs::write(rig.processes.faults_file(node), r#"{"full": true}"#).unwrap();
    }
    while quorate(&endpoints, &["put", "c", "1"]).status.success() {}
    let expected = succeed(&endpoints, &["export"]).stdout;
    let check = |code, what: &str| {
        let created = quorate(&endpoints, &["backup", "create", backups, "--timeout", "3s"]);
        let message = String::from_utf8([created.stdout, created.stderr].concat()).unwrap();
        assert_eq!(created.status.code(), Some(code), "{message}");
        assert!(message.contains(what), "{message}");
        let verified = json(&succeed(&endpoints, &["backup", "verify", backups, "-o", "json"]));
        assert_eq!(verified["sha256"], sha256(&expected));
    };
    check(0, "is complete");
    rig.processes.kill_these(&[0, 1]).unwrap();
    check(6, "acknowledged writes may be missing");
    let refused = quorate(&endpoints, &["restore", backups]);
    assert_eq!(refused.status.code(), Some(3));
}

/// The rate stops the first backup after its first page, until its process is killed.
#[tokio::test(flavor = "multi_thread")]
async fn an_incremental_backup_starts_no_second_full_copy() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = new_cluster(directory.path()).await;
    let (address, place) = (cluster.client_address(0), directory.path().join("backups"));
    let place = place.to_str().unwrap();
    for key in ["a", "z"] {
        succeed(&address, &["put", key, &"v".repeat(10_000)]);
    }
    succeed(&address, &["shard", "split", "--at", "m"]);
    let mut slow =
        support::command(&address, &format!("backup create {place} --rate 1 --quiet")).spawn().unwrap();
    let store = Store::open(place, &|_| None).unwrap();
    let is_marked = |files: Vec<String>| files.iter().any(|file| file.ends_with(running::MARK));
    support::until("the backup runs", async || store.list().await.is_ok_and(is_marked)).await;
    let refused = quorate(&address, &["backup", "create", place, "--incremental"]);
    let message = String::from_utf8_lossy(&refused.stderr);
    assert!(refused.status.code() == Some(1) && message.contains("is running"), "{message}");
    succeed(&address, &["backup", "create", place]);
    succeed(&address, &["backup", "create", place, "--incremental"]);
    slow.kill().await.unwrap();
}

fn put(key: &str, value: &str, lease: i64) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), lease, ..Default::default() }
}

/// The second response to a watch of all keys: the first one only says that the watch exists.
async fn watched(channel: Channel, start_revision: i64) -> WatchResponse {
    let (key, range_end) = (Key::from_static(b"\0"), Key::from_static(b"\0"));
    let create = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([create]).chain(stream::pending());
    let mut responses = WatchClient::new(channel).watch(requests).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    timeout(READY, responses.message()).await.unwrap().unwrap().unwrap()
}

/// The backup is in a bucket of a storage with TLS that fails from time to time.
#[tokio::test(flavor = "multi_thread")]
async fn etcd_clients_continue_with_a_restored_cluster() {
    let directory = tempfile::tempdir().unwrap();
    tls::cert(directory.path(), &["node", "storage"]);
    let storage = Storage::start_with_tls(&directory.path().join("certs/storage")).await;
    let run = |address: &str, words: &[&str]| quorate_with(&storage.variables(), address, words);
    let rig = etcd::start(1).await;
    let channel = etcd::connect(&rig.processes.etcd_address(0)).await;
    let (mut kv, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel));
    let lease = leases.lease_grant(LeaseGrantRequest { ttl: 600, id: 0 }).await.unwrap().into_inner().id;
    for request in [put("a", "1", 0), put("a", "2", 0), put("leased", "3", lease)] {
        kv.put(request).await.unwrap();
    }
    let (key, range_end) = (Key::from_static(b"\0"), Key::from_static(b"\0"));
    let all = RangeRequest { key, range_end, ..Default::default() };
    let before = kv.range(all.clone()).await.unwrap().into_inner();
    let place = "s3://backups/etcd";
    for words in [&["create", place][..], &["create", place], &["prune", place, "--keep", "1"]] {
        let done = run(&rig.processes.client_address(0), &[&["backup"], words].concat());
        assert!(done.status.success(), "{words:?}: {}", String::from_utf8_lossy(&done.stderr));
    }
    let manifests = storage.keys().into_iter().filter(|key| key.ends_with("/manifest.json"));
    assert_eq!(manifests.count(), 1);

    // A restore that was interrupted after its first key. The clients try to connect meanwhile.
    let restored = new_cluster(directory.path()).await;
    let address = restored.client_address(0);
    let native = Kv::new(support::client_of(vec![address.clone()]));
    let first = &before.kvs[0];
    let record = names::Record {
        created: first.create_revision,
        modified: first.mod_revision,
        version: first.version,
        lease: 0,
        value: first.value.clone(),
    };
    let stored = names::keyspace().with_prefix(&names::record(&first.key));
    native.put(stored.clone(), names::encode(&record), WriteOptions::default()).await.unwrap();
    let channel = etcd::connect(&restored.etcd_address(0)).await;
    let (mut kv, mut leases) = (KvClient::new(channel.clone()), LeaseClient::new(channel.clone()));
    assert_eq!(kv.range(all.clone()).await.unwrap_err().code(), Code::Unavailable);
    assert_eq!(kv.put(put("b", "1", 0)).await.unwrap_err().code(), Code::Unavailable);

    let output = run(&address, &["restore", place]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let after = kv.range(all).await.unwrap().into_inner();
    assert_eq!(after.kvs, before.kvs);
    let revision = after.header.unwrap().revision;
    assert!(revision > before.header.unwrap().revision + 1_000_000_000, "{revision}");
    let time = LeaseTimeToLiveRequest { id: lease, keys: true };
    let time = leases.lease_time_to_live(time).await.unwrap().into_inner();
    assert!(time.ttl > 500 && time.keys == ["leased"], "{time:?}");
    let next = kv.put(put("b", "1", 0)).await.unwrap().into_inner();
    assert_eq!(next.header.unwrap().revision, revision + 1);
    let events = watched(channel.clone(), revision + 1).await.events;
    assert_eq!(events[0].kv.as_ref().unwrap().key, "b");
    // A client that continues where it was must list the keys again.
    assert_eq!(watched(channel, 3).await.compact_revision, revision);

    let refused = native.put(stored, Key::new(), WriteOptions::default()).await.unwrap_err();
    assert!(refused.to_string().contains("through the etcd API only"), "{refused}");
    assert_eq!(run(&address, &["restore", place]).status.code(), Some(3));
}
