//! The client library against an in-memory cluster with injected faults. The tests run in paused tokio time,
//! so a deadline of ten seconds passes at once.

#![allow(clippy::unwrap_used, reason = "a test ends at the first surprise")]

mod choices;
mod lines;
mod outcomes;
mod other_cluster;
mod put_many;
mod released;
mod released_types;
mod transaction;
mod transaction_scans;
mod tunnel;
mod waiting;

use crate::fake;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use fake::{Cluster, Fault, START_MS};
use futures::StreamExt;
use proptest::prelude::*;
use quorate::client::kv::{Outcome, ReadOptions, ScanOptions, WriteOptions};
use quorate::client::sender::Options;
use quorate::client::{Admin, Kv, RequestIds, Sender, retry};
use quorate::error::{Effect, Error};
use quorate::types::request::{Condition, Operation};
use quorate::types::{GroupId, KeyRange, NodeId, RequestId, ShardId, Timestamp};
use tokio::time::Instant;

const SHARD: GroupId = GroupId::Shard(ShardId(1));

/// Unique request ids with the given time.
fn ids(wall_ms: u64) -> Arc<RequestIds> {
    let count = AtomicU64::new(0);
    Arc::new(RequestIds::new(
        move || wall_ms,
        move || {
            let mut bytes = [0; 10];
            bytes[2..].copy_from_slice(&count.fetch_add(1, Ordering::Relaxed).to_be_bytes());
            bytes
        },
    ))
}

fn sender(cluster: &Cluster, endpoints: &str) -> Arc<Sender> {
    if endpoints.contains(',') {
        cluster.expect_new_client();
    }
    let endpoints = endpoints.split(',').map(String::from).collect();
    let channel = Arc::new(cluster.clone());
    let sender = Sender::new(channel, endpoints, ids(START_MS), Options::default());
    Arc::new(sender.unwrap())
}

fn kv(cluster: &Cluster, endpoints: &str) -> Kv {
    Kv::new(sender(cluster, endpoints))
}

fn all(cluster: &Cluster) -> Kv {
    kv(cluster, "n1:7400,n2:7400,n3:7400")
}

async fn put(kv: &Kv, key: &'static str) -> Result<RequestId, Error> {
    let value = Bytes::from_static(b"value");
    let written = kv.put(Bytes::from_static(key.as_bytes()), value, WriteOptions::default());
    Ok(written.await?.id)
}

async fn get(kv: &Kv, key: &'static str) -> Result<Option<Bytes>, Error> {
    let found = kv.get(Bytes::from_static(key.as_bytes()), ReadOptions::default());
    Ok(found.await?.found.map(|versioned| versioned.value))
}

fn not_leader(leader: Option<u64>) -> Error {
    Error::NotLeader { group: SHARD, leader: leader.map(NodeId) }
}

fn no_space() -> Error {
    Error::NoSpace { free_bytes: 7 }
}

#[tokio::test(start_paused = true)]
async fn get_returns_the_value_and_version_that_was_put() {
    let cluster = Cluster::new();
    let kv = all(&cluster);
    assert_eq!(get(&kv, "a").await, Ok(None));
    let value = Bytes::from_static(b"1");
    let written = kv.put("a".into(), value.clone(), WriteOptions::default());
    let Outcome::Done { version, .. } = written.await.unwrap().outcome else {
        panic!("no condition, so none can fail");
    };
    let found = kv.get("a".into(), ReadOptions::default()).await.unwrap();
    let versioned = found.found.unwrap();
    assert_eq!((versioned.value, versioned.version), (value, version));
}

#[tokio::test(start_paused = true)]
async fn a_dead_node_is_skipped_without_delay_and_not_tried_again() {
    let cluster = Cluster::new();
    cluster.state().down.insert(1);
    cluster.state().leader = Some(2);
    let kv = all(&cluster);
    let started = Instant::now();
    put(&kv, "a").await.unwrap();
    assert!(started.elapsed() < Duration::from_millis(5));
    put(&kv, "b").await.unwrap();
    assert_eq!(cluster.take_calls(), "n2 write n2 status n2 write");
}

#[tokio::test(start_paused = true)]
async fn a_write_is_retried_until_there_is_a_leader() {
    let cluster = Cluster::new();
    cluster.state().leader = None;
    let kv = all(&cluster);
    let election = async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.state().leader = Some(3);
    };
    let (result, ()) = tokio::join!(put(&kv, "a"), election);
    assert!(result.is_ok());
    let calls = cluster.take_calls().matches("write").count();
    assert!((6..30).contains(&calls), "{calls}");
}

#[tokio::test(start_paused = true)]
async fn a_write_whose_answer_is_lost_is_retried_with_its_id_and_applied_once() {
    let cluster = Cluster::new();
    cluster.fault(1, Fault::LoseAnswer);
    let id = put(&all(&cluster), "a").await.unwrap();
    assert_eq!(cluster.take_calls(), "n1 write n3 status n3 write");
    assert_eq!(cluster.state().versions, [("a".into(), id)]);
}

#[tokio::test(start_paused = true)]
async fn a_write_without_an_answer_is_unknown_at_its_deadline() {
    let cluster = Cluster::new();
    cluster.state().every_write = Some(Fault::LoseAnswer);
    let kv = all(&cluster);
    let started = Instant::now();
    let error = put(&kv, "a").await.unwrap_err();
    let Error::Unknown { request, .. } = error else {
        panic!("{error}");
    };
    assert!((9..11).contains(&started.elapsed().as_secs()));
    assert_eq!(cluster.state().versions, [("a".into(), request)]);
    // A retry with the same id returns the outcome.
    cluster.state().every_write = None;
    let options = WriteOptions { id: Some(request), deadline: None };
    let written = kv.put("a".into(), "value".into(), options).await.unwrap();
    assert_eq!(written.id, request);
    assert_eq!(cluster.state().versions.len(), 1);
    // An error does not change it.
    cluster.state().down.extend([1, 2, 3]);
    let again = kv.put("a".into(), "value".into(), options).await;
    assert!(matches!(again, Err(Error::Unknown { .. })), "{again:?}");
}

#[tokio::test(start_paused = true)]
async fn a_write_that_was_not_applied_is_not_reported_as_unknown() {
    let cluster = Cluster::new();
    cluster.state().down.extend([1, 2, 3]);
    let error = put(&all(&cluster), "a").await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");

    let cluster = Cluster::new();
    cluster.fault(1, Fault::Refuse(no_space()));
    assert_eq!(put(&all(&cluster), "a").await, Err(no_space()));
    assert_eq!(cluster.take_calls(), "n1 write");
}

#[tokio::test(start_paused = true)]
async fn an_unanswered_read_is_retried_on_other_nodes_until_its_deadline() {
    let cluster = Cluster::new();
    cluster.store("a", "1");
    cluster.fault(1, Fault::Hang);
    let kv = all(&cluster);
    assert_eq!(get(&kv, "a").await, Ok(Some("1".into())));
    for node in [1, 2, 3] {
        for _ in 0..20 {
            cluster.fault(node, Fault::Hang);
        }
    }
    let error = get(&kv, "a").await.unwrap_err();
    assert!(matches!(error, Error::Timeout { .. }), "{error}");
    // The error names the whole deadline, not the time that was left for the last attempt.
    let output = error.to_string();
    assert!(output.ends_with("did not finish within 10000 ms"), "{output}");
    for node in ["n1:7400", "n2:7400", "n3:7400"] {
        assert!(output.contains(node), "{output}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_redirect_to_a_node_with_unknown_address_requests_the_address() {
    let cluster = Cluster::new();
    cluster.state().leader = Some(3);
    cluster.fault(1, Fault::Refuse(not_leader(Some(3))));
    let kv = kv(&cluster, "n1:7400");
    put(&kv, "a").await.unwrap();
    assert_eq!(cluster.take_calls(), "n1 write n1 status n3 write");
}

#[tokio::test(start_paused = true)]
async fn the_client_caches_the_leader_and_finds_a_new_one() {
    let cluster = Cluster::new();
    cluster.state().leader = Some(2);
    let kv = kv(&cluster, "n1:7400");
    for _ in 0..3 {
        put(&kv, "a").await.unwrap();
    }
    assert_eq!(cluster.take_calls(), "n1 write n1 status n2 write n2 write");
    cluster.state().leader = Some(3);
    for _ in 0..2 {
        put(&kv, "a").await.unwrap();
    }
    assert_eq!(cluster.take_calls(), "n2 write n3 write");
    cluster.state().down.insert(3);
    cluster.state().leader = Some(2);
    for _ in 0..2 {
        put(&kv, "a").await.unwrap();
    }
    assert_eq!(cluster.take_calls(), "n3 write n1 write n2 write");
}

#[tokio::test(start_paused = true)]
async fn a_reader_follows_the_new_leader_while_the_old_one_still_answers() {
    let cluster = Cluster::new();
    let kv = kv(&cluster, "n1:7400");
    for _ in 0..3 {
        get(&kv, "a").await.unwrap();
    }
    assert_eq!(cluster.take_calls(), "n1 get n1 status n1 get n1 get");
    cluster.state().leader = Some(3);
    tokio::time::advance(Duration::from_secs(1)).await;
    for _ in 0..3 {
        get(&kv, "a").await.unwrap();
    }
    assert_eq!(cluster.take_calls(), "n1 get n1 status n3 get n3 get");
}

#[tokio::test(start_paused = true)]
async fn a_node_without_the_shard_tells_the_client_where_it_is() {
    let cluster = Cluster::new();
    cluster.add_node();
    let kv = kv(&cluster, "n4:7400");
    for _ in 0..3 {
        get(&kv, "a").await.unwrap();
    }
    let calls = "n4 get n4 status n4 locate n1 get n1 get";
    assert_eq!(cluster.take_calls(), calls);
}

#[tokio::test(start_paused = true)]
async fn an_overloaded_node_is_retried_after_the_delay_that_it_requested() {
    let cluster = Cluster::new();
    let full = Error::Overloaded { queue: "proposals".into(), retry_after: Duration::from_millis(300) };
    cluster.fault(1, Fault::Refuse(full));
    let started = Instant::now();
    put(&all(&cluster), "a").await.unwrap();
    assert!(started.elapsed() >= Duration::from_millis(300));
    assert_eq!(cluster.take_calls(), "n1 write n1 write");
}

#[tokio::test(start_paused = true)]
async fn a_request_of_a_flood_fails_no_sooner_than_the_node_has_asked_it_to_return() {
    let cluster = Cluster::new();
    for _ in 0..2 {
        let full = Error::Overloaded { queue: "floods".into(), retry_after: Duration::from_secs(5) };
        cluster.fault(1, Fault::Refuse(full));
    }
    let started = Instant::now();
    assert!(matches!(put(&all(&cluster), "a").await, Err(Error::Overloaded { .. })));
    assert_eq!(started.elapsed().as_secs(), Options::default().deadline.as_secs());
}

#[tokio::test(start_paused = true)]
async fn one_request_retries_a_shard_without_a_majority_and_the_others_follow_its_success() {
    const REQUESTS: usize = 100;
    let cluster = Cluster::new();
    let (reason, retry_after) = ("no majority".to_owned(), Duration::from_secs(1));
    let lost = Error::Unavailable { what: "s1".into(), reason, retry_after };
    // All first attempts and two retries.
    (0..REQUESTS + 2).for_each(|_| cluster.fault(1, Fault::Refuse(lost.clone())));
    let kv = kv(&cluster, "n1:7400");
    let started = Instant::now();
    futures::future::try_join_all((0..REQUESTS).map(|_| put(&kv, "a"))).await.unwrap();
    assert_eq!(started.elapsed().as_secs(), 3, "three waits of the probe, and none of the others");
}

#[tokio::test(start_paused = true)]
async fn request_ids_use_the_clusters_time_once_it_is_known() {
    let cluster = Cluster::new();
    let kv = all(&cluster);
    cluster.state().timestamp = Timestamp::from_wall(START_MS + 3_600_000);
    assert_eq!(put(&kv, "a").await.unwrap().wall_ms(), START_MS);
    let wall_ms = put(&kv, "b").await.unwrap().wall_ms();
    assert_eq!(wall_ms, START_MS + 3_600_000);
}

const HOUR_MS: u64 = 3_600_000;

fn clock_ahead(by_ms: u64) -> Error {
    Error::ClockAhead { wait: Duration::from_millis(by_ms) }
}

fn clock_behind(by_ms: u64) -> Error {
    Error::ClockBehind { by: Duration::from_millis(by_ms), retry_window: Duration::from_secs(300) }
}

#[tokio::test(start_paused = true)]
async fn a_write_rejected_for_the_time_of_its_id_is_retried_with_the_clusters_time() {
    let cases = [(clock_ahead(HOUR_MS), START_MS - HOUR_MS), (clock_behind(HOUR_MS), START_MS + HOUR_MS)];
    for (refusal, cluster_ms) in cases {
        let cluster = Cluster::new();
        cluster.state().timestamp = Timestamp::from_wall(cluster_ms);
        cluster.fault(1, Fault::Refuse(refusal));
        let kv = all(&cluster);
        let started = Instant::now();
        let first = put(&kv, "a").await.unwrap();
        let second = put(&kv, "b").await.unwrap();
        assert_eq!((first.wall_ms(), second.wall_ms()), (cluster_ms, cluster_ms));
        assert_eq!(started.elapsed(), Duration::ZERO);
        assert_eq!(cluster.take_calls(), "n1 write n1 write n1 status n1 write");
        let written = [("a".into(), first), ("b".into(), second)];
        assert_eq!(cluster.state().versions, written);
    }
}

#[tokio::test(start_paused = true)]
async fn an_id_chosen_by_the_caller_is_never_replaced() {
    let id = RequestId::new(START_MS, [7; 10]);
    let options = WriteOptions { id: Some(id), deadline: None };
    let cluster = Cluster::new();
    let kv = all(&cluster);
    cluster.fault(1, Fault::Refuse(clock_behind(HOUR_MS)));
    let late = kv.put("a".into(), "1".into(), options).await;
    assert!(matches!(late, Err(Error::TooLateToKnow { request, .. }) if request == id));
    // For a short time difference, the client waits.
    cluster.fault(1, Fault::Refuse(clock_ahead(2_000)));
    let started = Instant::now();
    let written = kv.put("a".into(), "1".into(), options).await.unwrap();
    assert_eq!(written.id, id);
    assert!(started.elapsed() >= Duration::from_secs(2));
}

#[tokio::test(start_paused = true)]
async fn a_failed_condition_is_an_outcome_and_not_an_error() {
    let cluster = Cluster::new();
    cluster.store("a", "1");
    let kv = all(&cluster);
    let condition = Condition::Version { key: "a".into(), version: Timestamp::ZERO };
    let delete = Operation::Delete { key: "a".into() };
    let written = kv.write(vec![condition], vec![delete], WriteOptions::default());
    let outcome = written.await.unwrap().outcome;
    let Outcome::ConditionFailed { condition: 0, actual } = outcome else {
        panic!("{outcome:?}");
    };
    assert!(actual > Timestamp::ZERO);
}

async fn scanned(kv: &Kv, options: ScanOptions) -> Vec<String> {
    let mut keys = Vec::new();
    let mut pages = kv.scan(options);
    while let Some(page) = pages.next().await {
        for item in page.unwrap().items {
            keys.push(String::from_utf8(item.key.to_vec()).unwrap());
        }
    }
    keys
}

#[tokio::test(start_paused = true)]
async fn a_scan_reads_pages_of_one_snapshot_and_stops_at_its_limit() {
    let cluster = Cluster::new();
    for number in 0..25 {
        cluster.store(format!("k{number:02}"), "v");
    }
    let kv = all(&cluster);
    let mut options = ScanOptions::of(KeyRange::ALL);
    options.page_keys = 10;
    let keys = scanned(&kv, options.clone()).await;
    assert_eq!((keys.len(), cluster.state().pages), (25, 3));
    assert!(keys.is_sorted());

    options.reverse = true;
    options.limit = Some(12);
    let keys = scanned(&kv, options.clone()).await;
    assert_eq!((keys.len(), keys[0].as_str(), keys[11].as_str()), (12, "k24", "k13"));

    let timestamps = kv.scan(options).map(|page| page.unwrap().as_of);
    let timestamps: Vec<Timestamp> = timestamps.collect().await;
    assert!(timestamps.len() == 2 && timestamps[0] == timestamps[1]);
}

/// A cluster with the keys k00 to k29 in pages of ten. Shards are split before the given pages.
fn split_during_scan(cuts: &[(u64, &str)]) -> (Cluster, ScanOptions) {
    let cluster = Cluster::new();
    for number in 0..30 {
        cluster.store(format!("k{number:02}"), "v");
    }
    for (page, at) in cuts {
        let at = Bytes::copy_from_slice(at.as_bytes());
        let mut state = cluster.state();
        state.cuts.entry(*page).or_default().push(at);
    }
    let mut options = ScanOptions::of(KeyRange::ALL);
    options.page_keys = 10;
    (cluster, options)
}

#[tokio::test(start_paused = true)]
async fn a_scan_per_shard_reads_a_consistent_snapshot_of_each() {
    let (cluster, options) = split_during_scan(&[]);
    cluster.split("k15");
    cluster.split("x");
    let kv = all(&cluster).per_shard();
    for reverse in [false, true] {
        let mut options = options.clone();
        options.reverse = reverse;
        let pages: Vec<_> = kv.scan(options).map(Result::unwrap).collect().await;
        let shards = pages.iter().map(|page| (page.answered.shard.0, page.items.len()));
        let mut expected = [(1, 10), (1, 5), (2, 10), (2, 5), (3, 0)];
        if reverse {
            expected = [(3, 0), (2, 10), (2, 5), (1, 10), (1, 5)];
        }
        assert_eq!(shards.collect::<Vec<_>>(), expected);
        for pair in pages.windows(2) {
            let is_one_cut = pair[0].as_of == pair[1].as_of;
            assert_eq!(is_one_cut, pair[0].answered.shard == pair[1].answered.shard);
        }
        assert!(pages[4].rest.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn batch_get_sends_one_request_and_keeps_the_order_of_the_keys() {
    let cluster = Cluster::new();
    cluster.split("m");
    for key in ["a", "b", "x"] {
        cluster.store(key, key);
    }
    cluster.state().leaders.insert(2, 3);
    let kv = kv(&cluster, "n1:7400");
    let keys = ["x", "a", "none", "b", "x"].map(Bytes::from);
    for calls in ["n1 batch-get", "n1 status n3 batch-get"] {
        let found = kv.batch_get(keys.to_vec(), ReadOptions::default());
        let found = found.await.unwrap();
        let values = found.found.into_iter();
        let values: Vec<_> = values.map(|found| found.map(|one| one.value)).collect();
        let expected = ["x", "a", "", "b", "x"].map(|value| (!value.is_empty()).then(|| value.into()));
        assert_eq!(values, expected);
        let mut shards: Vec<u64> = found.answered.iter().map(|one| one.shard.0).collect();
        shards.sort_unstable();
        assert_eq!(shards, [1, 2]);
        assert_eq!(cluster.take_calls(), calls);
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_split_requests_go_to_the_leader_of_each_half() {
    let cluster = Cluster::new();
    let kv = kv(&cluster, "n1:7400");
    for _ in 0..2 {
        put(&kv, "x").await.unwrap();
    }
    cluster.take_calls();
    cluster.split("m");
    cluster.state().leaders.insert(2, 3);
    tokio::time::sleep(Duration::from_secs(2)).await;
    for _ in 0..3 {
        put(&kv, "x").await.unwrap();
    }
    put(&kv, "a").await.unwrap();
    let calls = "n1 write n1 status n3 write n3 write n1 write";
    assert_eq!(cluster.take_calls(), calls);
}

#[tokio::test(start_paused = true)]
async fn the_list_of_shards_combines_the_status_of_all_nodes() {
    let cluster = Cluster::new();
    cluster.split("m");
    cluster.split("c");
    cluster.state().leaders.insert(3, 2);
    let admin = Admin::new(sender(&cluster, "n1:7400"));
    let shards = admin.shards(Duration::from_secs(1)).await.unwrap();
    let seen = shards.iter().map(|view| (view.shard.id.0, view.leader));
    let expected = [(1, 1), (3, 2), (2, 1)].map(|(id, leader)| (id, Some(NodeId(leader))));
    assert_eq!(seen.collect::<Vec<_>>(), expected);
    let (left, right) = admin.split_shard(ShardId(2), "x".into(), None).await.unwrap();
    assert_eq!(left.range.end.as_deref(), Some(&b"x"[..]));
    assert_eq!((right.id, right.range.end), (ShardId(4), None));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]
    #[test]
    fn a_scan_returns_each_key_once_and_in_order_despite_splits(
        cuts in prop::collection::vec((0..8u64, 0..32u8), 0..12),
        reverse: bool,
        bounds in (0..32u8, 0..32u8),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        let cuts: Vec<_> = cuts.into_iter().map(|(page, at)| (page, format!("k{at:02}"))).collect();
        let cuts: Vec<_> = cuts.iter().map(|(page, at)| (*page, at.as_str())).collect();
        let (cluster, mut options) = split_during_scan(&cuts);
        let (start, end) = (bounds.0.min(bounds.1), bounds.0.max(bounds.1));
        options.page_keys = 4;
        options.reverse = reverse;
        options.range = KeyRange {
            start: format!("k{start:02}").into(),
            end: (end < 31).then(|| format!("k{end:02}").into()),
        };
        let end = if end < 31 { end } else { 30 };
        let mut expected: Vec<_> = (start..end).map(|number| format!("k{number:02}")).collect();
        expected.truncate(expected.iter().filter(|key| key.as_str() < "k30").count());
        if reverse {
            expected.reverse();
        }
        prop_assert_eq!(runtime.block_on(scanned(&all(&cluster), options)), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_scan_requests_the_next_page_only_after_the_last_was_consumed() {
    let cluster = Cluster::new();
    for number in 0..100 {
        cluster.store(format!("k{number:02}"), "v");
    }
    let mut options = ScanOptions::of(KeyRange::ALL);
    options.page_keys = 10;
    let mut pages = all(&cluster).scan(options);
    pages.next().await.unwrap().unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(cluster.state().pages, 1);
}

#[tokio::test(start_paused = true)]
async fn a_scan_that_fails_ends_with_the_error() {
    let cluster = Cluster::new();
    cluster.store("a", "1");
    cluster.fault(1, Fault::Refuse(Error::invalid("range", "is wrong")));
    let pages: Vec<_> = all(&cluster).scan(ScanOptions::of(KeyRange::ALL)).collect().await;
    assert_eq!(pages, [Err(Error::invalid("range", "is wrong"))]);
}

#[tokio::test(start_paused = true)]
async fn a_range_delete_is_sent_in_batches() {
    let cluster = Cluster::new();
    for number in 0..5 {
        cluster.store(format!("k{number}"), "v");
    }
    let kv = all(&cluster);
    let options = WriteOptions::default();
    let first = kv.delete_range(KeyRange::ALL, 3, options).await.unwrap();
    assert_eq!((first.deleted, first.resume), (3, Some("k3".into())));
    let second = kv.delete_range(KeyRange::ALL, 3, options).await.unwrap();
    assert_eq!((second.deleted, second.resume), (2, None));
    assert_ne!(first.id, second.id);
}

#[tokio::test(start_paused = true)]
async fn all_nodes_are_found_from_one_address_and_missing_answers_are_reported() {
    let cluster = Cluster::new();
    cluster.state().down.insert(2);
    let admin = Admin::new(sender(&cluster, "n1:7400"));
    let seen = admin.cluster(Duration::from_secs(1)).await.unwrap();
    let nodes: Vec<u64> = seen.nodes.keys().map(|node| node.0).collect();
    let silent: Vec<u64> = seen.silent.keys().map(|node| node.0).collect();
    assert_eq!((nodes, silent), (vec![1, 3], vec![2]));
    admin.transfer_leader(SHARD, Some(NodeId(3)), None).await.unwrap();
    assert_eq!(cluster.state().leader, Some(3));
}

#[tokio::test(start_paused = true)]
async fn a_node_without_a_placement_replica_does_not_prevent_the_transfer_of_placements_leader() {
    let cluster = Cluster::new();
    let what = GroupId::Placement.to_string();
    cluster.fault(1, Fault::Refuse(Error::NotFound { what }));
    let admin = Admin::new(sender(&cluster, "n1:7400,n2:7400,n3:7400"));
    let to = Some(NodeId(3));
    let transferred = admin.transfer_leader(GroupId::Placement, to, None).await;
    assert_eq!(transferred, Ok(()));
    assert_eq!(cluster.take_calls(), "n1 transfer n2 transfer");
}

fn any_fault() -> impl Strategy<Value = Fault> {
    prop_oneof![
        Just(Fault::LoseAnswer),
        Just(Fault::Hang),
        Just(Fault::Refuse(no_space())),
        Just(Fault::Refuse(Error::invalid("value", "is wrong"))),
        Just(Fault::Refuse(Error::unavailable("s1", "it has no leader"))),
        Just(Fault::Refuse(not_leader(None))),
        (1..4u64).prop_map(|node| Fault::Refuse(not_leader(Some(node)))),
        Just(Fault::Refuse(Error::Internal("broken".into()))),
        Just(Fault::Refuse(Error::Timeout { what: "the write".into(), after: Duration::from_secs(1) })),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]
    #[test]
    fn a_write_is_applied_at_most_once_and_never_after_a_definite_error(
        faults in prop::collection::vec((1..4u64, any_fault()), 0..12),
        endless in prop::option::of(any_fault()),
    ) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build()
            .unwrap();
        let cluster = Cluster::new();
        for (node, fault) in faults {
            cluster.fault(node, fault);
        }
        cluster.state().every_write = endless;
        let kv = all(&cluster);
        let result = runtime.block_on(put(&kv, "a"));
        let versions = cluster.state().versions.clone();
        match result {
            Ok(id) => prop_assert_eq!(versions, vec![("a".into(), id)]),
            Err(error) if error.effect() == Effect::None => {
                prop_assert!(versions.is_empty(), "{error}, and yet it happened");
                prop_assert!(!retry::may_have_happened(&error));
            }
            Err(_) => prop_assert!(versions.len() <= 1),
        }
    }
}
