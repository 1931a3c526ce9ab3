//! What Kubernetes needs from the etcd API beyond small requests. `tests/kubernetes` has the tests with its programs.

use std::path::Path;

use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt as _, stream};
use quorate::testkit::processes::Processes;
use quorate::wire::proto::etcd::kv_client::KvClient;
use quorate::wire::proto::etcd::range_request::SortOrder;
use quorate::wire::proto::etcd::request_op::Request;
use quorate::wire::proto::etcd::watch_client::WatchClient;
use quorate::wire::proto::etcd::watch_request::RequestUnion;
use quorate::wire::proto::etcd::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest, WatchRequest, WatchResponse,
};
use tokio::process::Command;

use crate::etcd::{connect, start, start_with};
use crate::support::{self, Rig, counter, run, try_run, until};

fn put(key: &str, value: impl Into<Bytes>) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.into(), ..Default::default() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_answer_ends_before_its_limit_and_the_next_one_continues_it() {
    const KEYS: usize = 40;
    let rig = start(1).await;
    let mut kv =
        KvClient::new(connect(&rig.processes.etcd_address(0)).await).max_decoding_message_size(usize::MAX);
    for number in 0..KEYS {
        kv.put(put(&format!("s/{number:02}"), vec![7; 1 << 20])).await.unwrap();
    }
    let all = RangeRequest { key: "s/".into(), range_end: "s0".into(), limit: 10_000, ..Default::default() };
    let mut read = async |request| kv.range(request).await.unwrap().into_inner();
    let first = read(all.clone()).await;
    assert!(first.more && first.count == KEYS as i64 && first.kvs.len() < KEYS, "{}", first.kvs.len());
    let key = [&first.kvs.last().unwrap().key[..], b"\0"].concat().into();
    let second = read(RangeRequest { key, ..all.clone() }).await;
    assert_eq!((second.more, first.kvs.len() + second.kvs.len()), (false, KEYS));
    let keys = read(RangeRequest { keys_only: true, ..all.clone() }).await;
    assert_eq!((keys.more, keys.kvs.len()), (false, KEYS));
    let last = read(RangeRequest { limit: 3, sort_order: SortOrder::Descend.into(), ..all.clone() }).await;
    assert_eq!(Vec::from_iter(last.kvs.into_iter().map(|kv| kv.key)), ["s/39", "s/38", "s/37"]);
    assert_eq!((last.more, last.count), (true, KEYS as i64));
    let counted = read(RangeRequest { count_only: true, ..all }).await;
    assert_eq!((counted.more, counted.kvs.len(), counted.count), (false, 0, KEYS as i64));
}

/// Stores keys below a prefix, and lists them in pages that go to the nodes in turn. Meanwhile, keys behind the pages are
/// deleted. Returns the number of records that the nodes have read for the list.
async fn records_read_by_list(rig: &Rig, prefix: &str, keys: i64) -> u64 {
    let channels = join_all((0..3).map(async |node| connect(&rig.processes.etcd_address(node)).await)).await;
    let (mut writer, key) = (KvClient::new(channels[0].clone()), |number| format!("{prefix}/{number:05}"));
    for first in (0..keys).step_by(100) {
        let puts = (first..first + 100).map(|number| Some(Request::RequestPut(put(&key(number), ""))));
        let success = puts.map(|request| RequestOp { request }).collect();
        writer.txn(TxnRequest { success, ..Default::default() }).await.unwrap();
    }
    let counted = async || {
        let of_node =
            async |node| counter(&rig.processes.http_address(node), "quorate_etcd_keys_counted_total").await;
        join_all((0..3).map(of_node)).await.into_iter().sum::<u64>()
    };
    let (before, range_end) = (counted().await, Bytes::from(format!("{prefix}0")));
    let mut request = RangeRequest { key: key(0).into(), range_end, limit: 100, ..Default::default() };
    for (listed, channel) in (0..keys).step_by(100).zip(channels.iter().cycle()) {
        let page = KvClient::new(channel.clone()).range(request.clone()).await.unwrap().into_inner();
        assert_eq!((page.count, page.kvs.len(), page.more), (keys - listed, 100, listed + 100 < keys));
        if listed == 0 {
            request.revision = page.header.unwrap().revision;
        }
        request.key = [&page.kvs[99].key[..], b"\0"].concat().into();
        let last = DeleteRangeRequest { key: key(keys - 1 - listed / 100).into(), ..Default::default() };
        writer.delete_range(last).await.unwrap();
    }
    let read = counted().await - before + keys as u64;
    let now = RangeRequest { key: key(0).into(), revision: 0, count_only: true, ..request };
    assert_eq!(writer.range(now).await.unwrap().into_inner().count, keys - keys / 100);
    read
}

#[tokio::test(flavor = "multi_thread")]
async fn a_list_of_ten_times_the_keys_reads_at_most_twelve_times_the_records() {
    let rig = start(3).await;
    let few = records_read_by_list(&rig, "few", 2_000).await;
    let many = records_read_by_list(&rig, "many", 20_000).await;
    println!("{few} and {many} records");
    assert!(few > 2_000 && many <= 12 * few, "{few} and {many} records");
}

/// The response after the one that confirms the watch.
async fn watched(address: &str, start_revision: i64, prev_kv: bool) -> WatchResponse {
    let create = WatchCreateRequest { key: "k".into(), start_revision, prev_kv, ..Default::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([request]).chain(stream::pending());
    let responses = WatchClient::new(connect(address).await).watch(requests).await.unwrap().into_inner();
    responses.skip(1).next().await.unwrap().unwrap()
}

async fn start_with_faults() -> Rig {
    let with_faults = |options| {
        let mut processes = Processes::new(options).unwrap();
        processes.use_faults_files();
        processes
    };
    start_with(1, with_faults).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_is_told_the_compacted_revision_before_its_history_is_removed() {
    let rig = start_with_faults().await;
    let address = rig.processes.etcd_address(0);
    let mut kv = KvClient::new(connect(&address).await);
    let puts = stream::repeat(kv.clone()).take(3_000).map(async |mut kv| kv.put(put("k", "")).await.unwrap());
    puts.buffer_unordered(50).count().await;
    std::fs::write(rig.processes.faults_file(0), r#"{"sync_delay_ms": 300}"#).unwrap();
    let revision = kv.put(put("k", "")).await.unwrap().into_inner().header.unwrap().revision;
    kv.compact(CompactionRequest { revision, physical: false }).await.unwrap();
    assert_eq!(watched(&address, revision - 1, false).await.compact_revision, revision);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_as_compacted_if_it_wants_an_earlier_value_that_is_gone() {
    let rig = start_with_faults().await;
    let address = rig.processes.etcd_address(0);
    let mut kv = KvClient::new(connect(&address).await);
    kv.put(put("k", "old")).await.unwrap();
    let changed = kv.put(put("k", "new")).await.unwrap().into_inner().header.unwrap().revision;
    assert_eq!(watched(&address, changed, true).await.events[0].prev_kv.as_ref().unwrap().value, "old");
    std::fs::write(rig.processes.faults_file(0), r#"{"clock_offset_ms": 3600000}"#).unwrap();
    until("the watch ends", async || {
        // Only a write makes the shard forget its history. It can fail while the clock jumps.
        let _ = kv.clone().put(put("other", "")).await;
        let response = watched(&address, changed, true).await;
        assert!(response.events.iter().all(|event| event.prev_kv.is_some()), "{response:?}");
        response.compact_revision > changed
    })
    .await;
    assert_eq!(watched(&address, changed, false).await.events[0].kv.as_ref().unwrap().value, "new");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_limit_of_a_user_applies_to_its_etcd_clients() {
    let directory = tempfile::tempdir().unwrap();
    let certs = directory.path().join("certs");
    let mut rig = Rig::new(Path::new(env!("CARGO_BIN_EXE_quorate")), directory.path(), &[]);
    let (node, shown) = (&rig.processes.client_address(0), certs.display());
    run(node, &format!("cert node n1 n2 n3 --dir {shown}")).await;
    run(node, &format!("cert client alice bob --dir {shown}")).await;
    support::tls::use_certificates(&mut rig, &certs, "bob");
    rig.processes.start_all().unwrap();
    rig.ready(&[0, 1, 2]).await;
    for words in [
        "keyspace create etcd --etcd",
        "role set kube --keyspace etcd --read",
        "user create bob --role kube --certificate bob",
        "user create alice --role kube --certificate alice",
        "user limit alice --operations-per-second 1",
    ] {
        try_run(node, &format!("{words} --tls-dir {shown}/n1")).await.unwrap();
    }
    let url = format!("https://{}/v3/kv/range", rig.processes.etcd_address(0));
    let read = async |name: &str| {
        let files =
            format!("--cacert {shown}/ca.crt --cert {shown}/{name}/tls.crt --key {shown}/{name}/tls.key");
        let mut curl = Command::new("curl");
        curl.args(files.split(' ')).args(["--silent", "--noproxy", "*", "--data", r#"{"key":"aw=="}"#, &url]);
        String::from_utf8(curl.output().await.unwrap().stdout).unwrap()
    };
    let answers = async |name| join_all([(); 8].map(|()| read(name))).await.concat();
    until("alice is refused", async || answers("alice").await.contains("too many requests")).await;
    until("bob is served", async || answers("bob").await.matches("revision").count() == 8).await;
}
