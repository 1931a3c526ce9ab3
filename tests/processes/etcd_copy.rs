//! `quorate etcd copy` from a real etcd.

#![allow(clippy::unwrap_used)]

use std::cell::Cell;
use std::process::Stdio;

use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use quorate::client::Kv;
use quorate::client::kv::ScanOptions;
use quorate::etcd::names;
use quorate::types::{Key, KeyRange};
use quorate::wire::proto::etcd::kv_client::KvClient;
use quorate::wire::proto::etcd::lease_client::LeaseClient;
use quorate::wire::proto::etcd::request_op::Request;
use quorate::wire::proto::etcd::watch_client::WatchClient;
use quorate::wire::proto::etcd::watch_request::RequestUnion;
use quorate::wire::proto::etcd::{
    CompactionRequest, DeleteRangeRequest, KeyValue, LeaseGrantRequest, LeaseLeasesRequest,
    LeaseTimeToLiveRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    WatchCreateRequest, WatchRequest,
};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Child;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::etcd::{Etcd, connect, start};
use crate::support::{READY, Rig, command, run, try_run, until};
use crate::tls::{cert, text};

/// A cluster of one node, and an etcd.
struct Both {
    rig: Rig,
    etcd: Etcd,
    old: Channel,
    new: Channel,
}

impl Both {
    async fn start() -> Option<Both> {
        let rig = start(1).await;
        let etcd = Etcd::start()?;
        let (old, new) = (connect(&etcd.address).await, connect(&rig.processes.etcd_address(0)).await);
        until("etcd answers", async || all(&old).await.is_ok()).await;
        Some(Both { rig, etcd, old, new })
    }

    fn words(&self, options: &str) -> String {
        format!("etcd copy --from http://{} {options}", self.etcd.address).trim_end().to_owned()
    }

    async fn copy(&self, options: &str) -> Result<String, (i32, String)> {
        try_run(&self.rig.endpoints(), &self.words(options)).await
    }

    /// Starts a copy and waits until it follows the changes.
    async fn follow(&self, options: &str) -> Child {
        let mut command = command(&self.rig.endpoints(), &self.words(options));
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        let mut lines = BufReader::new(child.stderr.as_mut().unwrap()).lines();
        let mut printed = String::new();
        while !printed.contains("then press Enter") {
            let line = timeout(READY, lines.next_line()).await.unwrap().unwrap();
            printed += &line.unwrap_or_else(|| panic!("the copy has ended: {printed}"));
        }
        child
    }

    /// The stored keys of the keyspace `etcd` in a range, without its prefix.
    async fn stored(&self, range: KeyRange) -> Vec<Key> {
        let keyspace = names::keyspace();
        let pages = Kv::new(self.rig.client(&[0])).scan(ScanOptions::of(keyspace.stored_range(&range)));
        let items = pages.map_ok(|page| page.items).try_concat().await.unwrap();
        items.iter().map(|item| keyspace.strip_prefix(&item.key).unwrap()).collect()
    }
}

/// Presses Enter. Returns whether the command has succeeded, and its further output.
async fn press_enter(mut copy: Child) -> (bool, String) {
    copy.stdin.as_mut().unwrap().write_all(b"\n").await.unwrap();
    let output = timeout(READY, copy.wait_with_output()).await.unwrap().unwrap();
    (output.status.success(), text(&output))
}

async fn all(channel: &Channel) -> Result<RangeResponse, Status> {
    let range = RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
    Ok(kv.range(range).await?.into_inner())
}

async fn keys(channel: &Channel) -> Vec<Key> {
    all(channel).await.unwrap().kvs.into_iter().map(|kv| kv.key).collect()
}

async fn put(channel: &Channel, key: &str, value: impl Into<Key>, lease: i64) -> i64 {
    let put = PutRequest { key: key.to_owned().into(), value: value.into(), lease, ..Default::default() };
    KvClient::new(channel.clone()).put(put).await.unwrap().into_inner().header.unwrap().revision
}

async fn delete(channel: &Channel, key: &str) {
    let delete = DeleteRangeRequest { key: key.to_owned().into(), ..Default::default() };
    KvClient::new(channel.clone()).delete_range(delete).await.unwrap();
}

async fn grant(channel: &Channel, id: i64, ttl: i64) {
    LeaseClient::new(channel.clone()).lease_grant(LeaseGrantRequest { id, ttl }).await.unwrap();
}

/// All leases with their granted times and their keys.
async fn leases(channel: &Channel) -> Vec<(i64, i64, Vec<Key>)> {
    let mut client = LeaseClient::new(channel.clone());
    let mut leases = Vec::new();
    for lease in client.lease_leases(LeaseLeasesRequest {}).await.unwrap().into_inner().leases {
        let query = LeaseTimeToLiveRequest { id: lease.id, keys: true };
        let mut found = client.lease_time_to_live(query).await.unwrap().into_inner();
        found.keys.sort();
        leases.push((lease.id, found.granted_ttl, found.keys));
    }
    leases.sort();
    leases
}

/// Enough keys for several pages and parts.
async fn put_many(channel: &Channel) {
    for batch in 0..23 {
        let puts = (0..100).map(|at| {
            let put = PutRequest { key: format!("many/{batch}/{at}").into(), ..Default::default() };
            RequestOp { request: Some(Request::RequestPut(put)) }
        });
        let txn = TxnRequest { success: puts.collect(), ..Default::default() };
        KvClient::new(channel.clone()).txn(txn).await.unwrap();
    }
}

/// The revision to which a watch from this one is told to go on.
async fn compacted_for(channel: &Channel, start_revision: i64) -> i64 {
    let create = WatchCreateRequest { key: "a".into(), start_revision, ..Default::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([create]).chain(stream::pending());
    let mut responses = WatchClient::new(channel.clone()).watch(requests).await.unwrap().into_inner();
    loop {
        let response = timeout(READY, responses.message()).await.unwrap().unwrap().unwrap();
        if response.canceled {
            return response.compact_revision;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_follows_changes_and_keeps_revisions_versions_and_leases() {
    let Some(both) = Both::start().await else { return };
    let Both { old, new, .. } = &both;
    for (id, ttl) in [(7, 600), (8, 700), (9, 800)] {
        grant(old, id, ttl).await;
    }
    for (key, lease) in [("a", 0), ("a", 0), ("deleted", 7), ("leased", 7), ("moved", 7)] {
        put(old, key, "first", lease).await;
    }
    put(old, &"k".repeat(names::KEY_BYTES_MAX), vec![1; 1_500_000], 0).await;
    put_many(old).await;
    let copy = both.follow("").await;
    let write = KvClient::new(new.clone()).put(PutRequest { key: "a".into(), ..Default::default() }).await;
    assert_eq!(write.unwrap_err().code(), Code::Unavailable);
    assert_eq!(all(new).await.unwrap_err().code(), Code::Unavailable);

    delete(old, "deleted").await;
    put(old, "moved", "second", 8).await;
    put(old, "followed", "second", 0).await;
    let followed = KeyRange::of_key(&names::record(b"followed"));
    until("the change is copied", async || both.stored(followed.clone()).await.len() == 1).await;
    let last = put(old, "a", "last", 0).await;
    let (is_done, printed) = press_enter(copy).await;
    let result = format!("2305 keys and 3 leases at revision {last}; keyspace etcd is open");
    assert!(is_done && printed.contains(&result) && !printed.contains("warning"), "{printed}");

    let (copied, original) = (all(new).await.unwrap(), all(old).await.unwrap());
    assert!(copied.kvs == original.kvs, "the keys differ");
    assert_eq!(leases(new).await, leases(old).await);
    let revision = copied.header.unwrap().revision;
    assert!(revision > last + 1_000_000, "{revision}");
    assert_eq!(compacted_for(new, last + 1).await, revision);
    assert_eq!(put(new, "a", "after", 0).await, revision + 1);
    let KeyValue { create_revision, version, .. } = all(new).await.unwrap().kvs[0];
    assert_eq!((create_revision, version), (2, 4));

    let (code, refusal) = both.copy("--finish").await.unwrap_err();
    assert!(code == 3 && refusal.contains("revisions of its own; nothing was changed"), "{refusal}");
    assert_eq!(all(new).await.unwrap().kvs[0].value, "after");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_compacts_each_revision_is_copied() {
    let Some(both) = Both::start().await else { return };
    let Both { old, new, .. } = &both;
    // More parts than are read at once.
    for number in 0..20 {
        put(old, &format!("many/{number}/large"), vec![1; 1_100_000], 0).await;
    }
    let is_following = Cell::new(false);
    let write_and_compact = async {
        for number in (0_u64..).take_while(|_| !is_following.get()) {
            let revision = put(old, &format!("many/{}/0", number % 20), number.to_string(), 0).await;
            let compaction = CompactionRequest { revision, physical: false };
            KvClient::new(old.clone()).compact(compaction).await.unwrap();
        }
    };
    let (copy, ()) = tokio::join!(both.follow("").inspect(|_| is_following.set(true)), write_and_compact);
    let (is_done, printed) = press_enter(copy).await;
    assert!(is_done, "{printed}");
    assert_eq!(all(new).await.unwrap().kvs, all(old).await.unwrap().kvs);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_stays_closed_while_a_client_writes_to_the_source() {
    let Some(both) = Both::start().await else { return };
    let Both { old, new, .. } = &both;
    put_many(old).await;
    let has_ended = Cell::new(false);
    let write = async {
        for number in (0_u64..).take_while(|_| !has_ended.get()) {
            put(old, "counter", number.to_string(), 0).await;
        }
    };
    let (copied, ()) = tokio::join!(both.copy("--finish").inspect(|_| has_ended.set(true)), write);
    let (_, refusal) = copied.unwrap_err();
    assert!(refusal.contains("stop all writers") && refusal.contains("stays closed"), "{refusal}");

    both.copy("--finish").await.unwrap();
    assert!(all(new).await.unwrap().kvs == all(old).await.unwrap().kvs, "the keys differ");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refused_copy_changes_nothing_and_a_repeated_one_leaves_no_mixture() {
    let Some(both) = Both::start().await else { return };
    let Both { old, new, .. } = &both;
    grant(old, 7, 600).await;
    for (key, lease) in [("a/deleted", 0), ("a/kept", 0), ("a/replaced", 7), ("b/other", 7)] {
        put(old, key, "first", lease).await;
    }
    let long = "z".repeat(names::KEY_BYTES_MAX + 1);
    put(old, &long, "", 0).await;
    run(&both.rig.endpoints(), "keyspace create plain").await;
    for (options, expected, reason) in [
        ("--finish", 3, "has 1921 bytes, but the limit is 1920; nothing was changed"),
        ("--prefix ghost/", 3, "no key begins with this prefix; nothing was changed"),
        ("--keyspace ghost", 4, "there is no keyspace ghost; nothing was changed"),
        ("--keyspace plain", 3, "not for etcd clients; nothing was changed"),
        ("--cacert ca.crt", 3, "need a URL with https://; nothing was changed"),
    ] {
        let (code, refusal) = both.copy(options).await.unwrap_err();
        assert!(code == expected && refusal.contains(reason), "{options}: {code}: {refusal}");
    }
    assert_eq!(both.stored(KeyRange::ALL).await, Vec::<Key>::new());
    delete(old, &long).await;

    let (_, ended) = both.copy("").await.unwrap_err();
    assert!(ended.contains("without Enter") && ended.contains("stays closed"), "{ended}");
    let replaced = both.follow("--prefix b/").await;
    delete(old, "a/deleted").await;
    put(old, "a/replaced", "second", 0).await;
    let mut killed = both.follow("").await;
    let (is_done, printed) = press_enter(replaced).await;
    assert!(!is_done && printed.contains("has taken over the keyspace"), "{printed}");
    killed.kill().await.unwrap();
    assert_eq!(all(new).await.unwrap_err().code(), Code::Unavailable);

    delete(old, "a/kept").await;
    put(old, "a/kept", "again", 0).await;
    both.copy("--prefix a/ --finish").await.unwrap();
    assert_eq!(all(new).await.unwrap().kvs, all(old).await.unwrap().kvs[..2]);
    assert_eq!(leases(new).await, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn copied_leases_end_although_no_client_writes() {
    let Some(both) = Both::start().await else { return };
    let Both { old, new, .. } = &both;
    assert_eq!(keys(new).await, Vec::<Key>::new(), "this creates the keyspace");
    // The node looks for leases in a new keyspace once.
    tokio::time::sleep(std::time::Duration::from_millis(1_500)).await;
    grant(old, 7, 3).await;
    put(old, "ends", "", 7).await;
    put(old, "stays", "", 0).await;
    both.copy("--finish").await.unwrap();
    until("the lease ends", async || keys(new).await == ["stays"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_of_an_unused_etcd_does_not_use_up_the_keyspace() {
    let Some(both) = Both::start().await else { return };
    let (is_done, printed) = press_enter(both.follow("").await).await;
    assert!(
        is_done && printed.contains("has no keys") && printed.contains("takes another copy"),
        "{printed}"
    );
    assert_eq!(keys(&both.new).await, Vec::<Key>::new());
    put(&both.old, "later", "", 0).await;
    both.copy("--finish").await.unwrap();
    assert_eq!(keys(&both.new).await, ["later"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_replaces_an_unfinished_copy() {
    let Some(both) = Both::start().await else { return };
    put(&both.old, "copied", "", 0).await;
    both.copy("").await.unwrap_err();
    let kv = Kv::new(both.rig.client(&[0]));
    assert!(quorate::backup::etcd::begin(&kv, &names::keyspace()).await.unwrap());
    assert_eq!(both.stored(names::records(&KeyRange::ALL)).await, Vec::<Key>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unfinished_copy_stays_closed_after_a_restore_and_after_an_import() {
    let Some(both) = Both::start().await else { return };
    grant(&both.old, 7, 600).await;
    put(&both.old, "leased", "", 7).await;
    both.copy("").await.unwrap_err();
    let (place, copy) = (tempfile::tempdir().unwrap(), both.words("--finish"));
    run(&both.rig.endpoints(), &format!("backup create {}", place.path().display())).await;
    let exported = place.path().join("exported.jsonl");
    run(&both.rig.endpoints(), &format!("export {}", exported.display())).await;
    // A test may have only one cluster at a time.
    drop(both.rig);
    let rig = start(1).await;
    run(&rig.endpoints(), &format!("restore {}", place.path().display())).await;
    let restored = connect(&rig.processes.etcd_address(0)).await;
    assert_eq!(all(&restored).await.unwrap_err().code(), Code::Unavailable);
    run(&rig.endpoints(), &format!("import {}", exported.display())).await;
    assert_eq!(all(&restored).await.unwrap_err().code(), Code::Unavailable);
    run(&rig.endpoints(), &copy).await;
    assert_eq!(leases(&restored).await, leases(&both.old).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_with_tls_needs_its_ca_and_a_certificate() {
    let (rig, dir) = (start(1).await, tempfile::tempdir().unwrap());
    cert(dir.path(), &["node", "old=127.0.0.1"]);
    cert(dir.path(), &["client", "mover"]);
    cert(dir.path(), &["node", "--dir", "others", "other"]);
    let file = |name: &str| dir.path().join(name).display().to_string();
    let arguments = [
        format!("--cert-file={}", file("certs/old/tls.crt")),
        format!("--key-file={}", file("certs/old/tls.key")),
        format!("--trusted-ca-file={}", file("certs/ca.crt")),
        "--client-cert-auth".to_owned(),
    ];
    let Some(etcd) = Etcd::start_with("https", &arguments) else { return };
    until("etcd listens", async || tokio::net::TcpStream::connect(&etcd.address).await.is_ok()).await;
    let copy = async |authority: &str, options: &str| {
        let words =
            format!("etcd copy --from https://{} --cacert {} {options}", etcd.address, file(authority));
        try_run(&rig.endpoints(), &words).await
    };
    let own =
        format!("--finish --cert {} --key {}", file("certs/mover/tls.crt"), file("certs/mover/tls.key"));
    for (authority, options) in [("others/ca.crt", own.as_str()), ("certs/ca.crt", "--timeout 1s")] {
        let (code, refusal) = copy(authority, options).await.unwrap_err();
        assert!(code == 2 && refusal.contains("nothing was changed"), "{refusal}");
    }
    assert!(copy("certs/ca.crt", &own).await.unwrap().contains("0 keys and 0 leases"));
}
