//! The loads. A new kind of request joins this list.
//!
//! Half of the clients of a load use keys that the node has, and half keys for which it forwards their requests.

use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use quorate::client::kv::{ReadOptions, ScanOptions};
use quorate::client::{Kv, WatchOptions};
use quorate::types::read::WatchStart;
use quorate::types::{KeyRange, Timestamp};
use quorate::wire::batch::RequestBatch;
use quorate::wire::proto::v1::numbered_request::Kind;
use quorate::wire::proto::{etcd, v1};

use super::cluster::{CHANGES, Cluster, LARGE_BYTES, MEDIUM_BYTES, SIDES, client_of_one, medium_key};
use super::readers::{Exchange, Pace, Question};
use crate::support::requests::numbered;

/// A stream is read up to this length, which is more than the node may keep for each of its readers.
const STREAM_BYTES: usize = 1_500_000;
/// Each of these fills most of the answer to a batch read.
const BATCH_KEYS: usize = 35;

pub(super) struct Load {
    pub name: &'static str,
    pub clients: usize,
    work: Work,
}

enum Work {
    /// The clients take turns with these.
    Exchanges(Vec<Exchange>),
    /// Each client is a program with our library, which must see no error.
    Library { address: String, before_changes: Timestamp },
}

impl Load {
    /// Returns when all clients have their answers. They read at full speed from `resumed` on.
    pub(super) async fn run(&self, clients: usize, resumed: Instant) {
        let client = |number: usize| match &self.work {
            Work::Exchanges(exchanges) => {
                let is_slow = number % 3 == 2 && resumed < Instant::now() + Duration::from_secs(60);
                let pace =
                    if is_slow { Pace::Slow { until: resumed } } else { Pace::Stopped { until: resumed } };
                tokio::spawn(exchanges[number % exchanges.len()].clone().complete(pace))
            }
            Work::Library { address, before_changes } => {
                tokio::spawn(use_library(Kv::new(client_of_one(address)), number, *before_changes, resumed))
            }
        };
        try_join_all((0..clients).map(client).map(AbortOnDropHandle::new)).await.unwrap();
    }
}

pub(super) fn all(cluster: &Cluster) -> Vec<Load> {
    let library =
        Work::Library { address: cluster.addresses.clients.clone(), before_changes: cluster.before_changes };
    let mut loads =
        vec![batch_gets(cluster), cold_reads(cluster), Load { name: "library", clients: 120, work: library }];
    loads.extend(reads(cluster));
    loads.extend(watches(cluster));
    loads.extend(writes(cluster));
    loads.extend(through_http(cluster));
    loads.extend(through_etcd(cluster));
    loads
}

pub(super) fn batch_gets(cluster: &Cluster) -> Load {
    load("batch-gets", 280, &cluster.addresses.clients, BATCH_KEYS * MEDIUM_BYTES, |side| {
        Question::call(
            "/quorate.v1.Kv/BatchGet",
            [v1::BatchGetRequest { keys: batch(side), ..Default::default() }],
        )
    })
}

/// Batch reads of more data than the cache has.
fn cold_reads(cluster: &Cluster) -> Load {
    let exchange = |(side, first): (&str, usize)| {
        let keys = (first..first + BATCH_KEYS).map(|number| medium_key(side, number)).collect();
        let question =
            Question::call("/quorate.v1.Kv/BatchGet", [v1::BatchGetRequest { keys, ..Default::default() }]);
        Exchange {
            address: cluster.addresses.clients.clone(),
            question,
            answer_bytes: BATCH_KEYS * MEDIUM_BYTES,
        }
    };
    let batches =
        ["near/other", "out"].into_iter().flat_map(|side| (0..4).map(move |part| (side, part * BATCH_KEYS)));
    Load { name: "cold-reads", clients: 120, work: Work::Exchanges(batches.map(exchange).collect()) }
}

fn reads(cluster: &Cluster) -> [Load; 5] {
    let address = &cluster.addresses.clients;
    let get = |key: String| v1::GetRequest { key: key.into(), ..Default::default() };
    [
        load("gets", 600, address, LARGE_BYTES, |side| {
            Question::call("/quorate.v1.Kv/Get", [get(format!("{side}/large"))])
        }),
        load("scans", 240, address, STREAM_BYTES, |side| {
            let scan = v1::ScanRequest { prefix: format!("{side}/medium/").into(), ..Default::default() };
            Question::call("/quorate.v1.Kv/Scan", [scan])
        }),
        load("histories", 300, address, LARGE_BYTES, |side| {
            let history = v1::KeyHistoryRequest { key: format!("{side}/large").into(), ..Default::default() };
            Question::call("/quorate.v1.Kv/KeyHistory", [history])
        }),
        load("gets-in-streams", 150, address, 3 * LARGE_BYTES, |side| {
            let requests = (0..3).map(|number| numbered(number, Kind::Get(get(format!("{side}/large")))));
            Question::call("/quorate.v1.Kv/Requests", [RequestBatch::of(requests)])
        }),
        load("connections", 1_400, address, 1, |side| {
            Question::call("/quorate.v1.Kv/Get", [get(format!("{side}/small"))])
        }),
    ]
}

fn watches(cluster: &Cluster) -> [Load; 2] {
    let address = &cluster.addresses.clients;
    let watch = |prefix: String, watch: v1::WatchRequest| {
        Question::call("/quorate.v1.Kv/Watch", [v1::WatchRequest { prefixes: vec![prefix.into()], ..watch }])
    };
    let late = v1::WatchRequest { after: cluster.before_changes.0, ..Default::default() };
    let current = v1::WatchRequest { current: true, ..Default::default() };
    [
        load("late-watches", 300, address, STREAM_BYTES / 3, |side| {
            watch(format!("{side}/changed/"), late.clone())
        }),
        load("current-watches", 300, address, STREAM_BYTES, |side| {
            watch(format!("{side}/medium/"), current.clone())
        }),
    ]
}

fn writes(cluster: &Cluster) -> [Load; 2] {
    let address = &cluster.addresses.clients;
    let put = |side: &str| v1::PutRequest {
        key: format!("{side}/written").into(),
        value: vec![7; LARGE_BYTES].into(),
        ..Default::default()
    };
    [
        load("large-writes", 90, address, 1, |side| Question::call("/quorate.v1.Kv/Put", [put(side)])),
        // A refusal is an answer too.
        load("writes-in-streams", 150, address, 1, |side| {
            let batch = |number| RequestBatch::of([numbered(number, Kind::Put(put(side)))]);
            Question::call("/quorate.v1.Kv/Requests", (0..4).map(batch))
        }),
    ]
}

fn through_http(cluster: &Cluster) -> [Load; 3] {
    let address = &cluster.addresses.api;
    let after = cluster.before_changes.0;
    let page = |target: String| Question::Page { target };
    [
        load("http-gets", 600, address, LARGE_BYTES, |side| page(format!("/v1/keys/{side}/large"))),
        // With little memory, a page is shorter.
        load("http-scans", 240, address, 2 * MEDIUM_BYTES, |side| {
            page(format!("/v1/scan?prefix={side}/medium/"))
        }),
        load("http-watches", 150, address, STREAM_BYTES / 3, |side| {
            page(format!("/v1/watch?prefix={side}/changed/&after={after}"))
        }),
    ]
}

fn through_etcd(cluster: &Cluster) -> [Load; 4] {
    let address = &cluster.addresses.etcd;
    let (key, range_end) = (Bytes::from_static(b"/pods/"), Bytes::from_static(b"/pods0"));
    let list = etcd::RangeRequest { key: key.clone(), range_end: range_end.clone(), ..Default::default() };
    let create = etcd::WatchCreateRequest { key, range_end, start_revision: 2, ..Default::default() };
    let watch =
        etcd::WatchRequest { request_union: Some(etcd::watch_request::RequestUnion::CreateRequest(create)) };
    [
        load("etcd-lists", 90, address, 5 * LARGE_BYTES, |_| {
            Question::call("/etcdserverpb.KV/Range", [list.clone()])
        }),
        load("etcd-watches", 300, address, STREAM_BYTES, |_| {
            Question::call("/etcdserverpb.Watch/Watch", [watch.clone()])
        }),
        json_lists(cluster),
        json_watches(cluster),
    ]
}

/// The first 20 keys below `/pods/`.
fn json_lists(cluster: &Cluster) -> Load {
    let body = r#"{"key":"L3BvZHMv","range_end":"L3BvZHMw","limit":20}"#;
    load("json-lists", 90, &cluster.addresses.etcd, 4 * LARGE_BYTES / 3, |_| Question::Post {
        target: "/v3/kv/range",
        body,
    })
}

fn json_watches(cluster: &Cluster) -> Load {
    let body = r#"{"create_request":{"key":"L3BvZHMv","range_end":"L3BvZHMw","start_revision":2}}"#;
    load("json-watches", 90, &cluster.addresses.etcd, STREAM_BYTES, |_| Question::Post {
        target: "/v3/watch",
        body,
    })
}

/// The loads whose clients never read their answers: one with gRPC, and one with HTTP/1.1, which buffers answers differently.
pub(super) fn stopping(cluster: &Cluster) -> [Load; 2] {
    let [.., http_watches] = through_http(cluster);
    [batch_gets(cluster), http_watches]
}

/// The questions of connections that stay idle after a large answer.
pub(super) fn before_idling(cluster: &Cluster) -> Vec<Exchange> {
    let [gets, ..] = through_http(cluster);
    let exchanges = |load: Load| match load.work {
        Work::Exchanges(exchanges) => exchanges,
        Work::Library { .. } => Vec::new(),
    };
    [gets, json_lists(cluster)].into_iter().flat_map(exchanges).collect()
}

fn load(
    name: &'static str,
    clients: usize,
    address: &str,
    answer_bytes: usize,
    question: impl Fn(&str) -> Question,
) -> Load {
    let exchanges =
        SIDES.map(|side| Exchange { address: address.to_owned(), question: question(side), answer_bytes });
    Load { name, clients, work: Work::Exchanges(exchanges.into()) }
}

fn batch(side: &str) -> Vec<Bytes> {
    (0..BATCH_KEYS).map(|number| medium_key(side, number)).collect()
}

async fn use_library(kv: Kv, number: usize, before_changes: Timestamp, resumed: Instant) {
    let side = SIDES[number % SIDES.len()];
    let range = |name: &str| KeyRange::of_prefix(format!("{side}/{name}/").as_bytes());
    match number / SIDES.len() % 3 {
        0 => {
            let mut batches =
                kv.watch(WatchOptions::of(range("changed")).from(WatchStart::After(before_changes)));
            let mut changes = 0;
            while changes < CHANGES {
                changes += batches.next().await.unwrap().unwrap().changes.len();
                sleep_until(resumed).await;
            }
            assert_eq!(changes, CHANGES);
        }
        1 => {
            sleep_until(resumed).await;
            kv.batch_get(batch(side), ReadOptions::default()).await.unwrap();
        }
        _ => {
            sleep_until(resumed).await;
            let scan = ScanOptions { limit: Some(BATCH_KEYS as u64), ..ScanOptions::of(range("medium")) };
            let pages: Vec<_> = kv.scan(scan).try_collect().await.unwrap();
            assert_eq!(pages.iter().map(|page| page.items.len()).sum::<usize>(), BATCH_KEYS);
        }
    }
}
