//! Long scans: concurrent writes neither change their result nor interrupt them.

use std::time::Duration;

use quorate::env::rng::Randomness;
use quorate::types::request::{Mutation, ReadKind, Write, WriteKind};
use quorate::types::{Key, KeyRange, RequestId, Timestamp};
use quorate::wire::request::{KeyRequest, KeyResponse, Page, Request, Response, Scan, ScanMoment};

use super::cases::run_test;
use super::cluster::{NODES, TestCluster};
use super::write_history::WriteHistory;

const KEYS: [&str; 3] = ["a", "b", "c"];
/// Longer than the time for which old versions are kept.
const LONG_MS: u64 = 3_600_000;

fn put(cluster: &TestCluster, key: &str, value: &str) -> Write {
    let operation =
        Mutation::Put { key: Key::copy_from_slice(key.as_bytes()), value: value.to_owned().into() };
    Write {
        id: RequestId::new(cluster.clocks()[0].wall_ms(), Randomness.bytes()),
        kind: WriteKind::Keys { conditions: Vec::new(), operations: vec![operation] },
    }
}

/// Reads the next page, which has one key.
async fn next_page(cluster: &TestCluster, node: usize, earlier: Option<Page>) -> Page {
    let (range, snapshot) = match earlier {
        None => (KeyRange::ALL, None),
        Some(earlier) => (earlier.rest.unwrap(), earlier.rest_snapshot),
    };
    let scan = Scan {
        range,
        keys_max: 1,
        bytes_max: 1_024,
        reverse: false,
        keys_only: false,
        read: ReadKind::Linearizable,
        snapshot,
        moment: ScanMoment::PerShard,
        skips_etcd: false,
    };
    match cluster.ask_from(node, Request::Keys(KeyRequest::Scan(scan))).await {
        Response::Keys(KeyResponse::Scan(page)) => page,
        other => unreachable!("unexpected response to a scan: {other:?}"),
    }
}

/// The last write of an idle shard has its newest timestamp, which is already older than all kept versions.
#[test]
fn a_scan_of_an_idle_shard_survives_later_writes() {
    run_test(async {
        let (cluster, mut write_history) = (TestCluster::start().await, WriteHistory::default());
        // One of the nodes is the leader, the others are followers.
        for node in NODES {
            let first = KEYS.map(|key| put(&cluster, key, "first"));
            write_history.write(&cluster, &first).await;
            cluster.clocks().iter().for_each(|clock| clock.advance_ms(LONG_MS));
            // Nodes follow a jump of their clocks once they have compared them.
            tokio::time::sleep(Duration::from_secs(2)).await;
            let recent = Timestamp::from_wall(cluster.clocks()[0].wall_ms() - LONG_MS / 2);
            let mut page = next_page(&cluster, node, None).await;
            assert!(page.as_of > recent, "n{node} starts with an old timestamp");
            let as_of = page.as_of;
            let mut found = Vec::new();
            loop {
                assert_eq!(page.as_of, as_of);
                let items = page.items.iter();
                found.extend(items.map(|item| (item.key.clone(), item.versioned.value.clone())));
                if page.rest.is_none() {
                    break;
                }
                let second = KEYS.map(|key| put(&cluster, key, "second"));
                write_history.write(&cluster, &second).await;
                page = next_page(&cluster, node, Some(page)).await;
            }
            assert_eq!(found, KEYS.map(|key| (key.into(), "first".into())));
        }
    });
}
