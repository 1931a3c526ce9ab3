//! Watches whose readers are slow, or whose nodes fail. Placement is paused.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, ready};
use futures::{FutureExt, StreamExt};
use quorate::client::kv::WriteOptions;
use quorate::client::watch::{self, Source};
use quorate::client::{Kv, WatchOptions};
use quorate::error::{Error, Result};
use quorate::types::read::WatchStart;
use quorate::types::request::Operation;
use quorate::types::{Key, KeyRange, Timestamp};
use quorate::wire::request::{KeyRequest, KeyResponse};
use tokio::time::{Instant, sleep, timeout};

use crate::contention::{leader_of, slow_down, three_shards};
use crate::levels::simulated;
use crate::simulation::fault::Crash;
use crate::time_limits::{NODES, PATIENCE, clients};

const CHANGES: usize = 300;
/// The changes that a consumer handles before it is killed.
const CHANGES_PER_LIFE: usize = 20;

/// The shard of the key with a number, named by its first letter. The last shard stays idle.
const ORDERS: [fn(usize) -> &'static str; 3] = [
    |number| ["a", "m"][number % 2],
    |number| ["a", "m"][2 * number / CHANGES],
    |number| ["m", "a"][2 * number / CHANGES],
];

#[test]
fn a_consumer_that_is_killed_after_a_few_changes_reaches_the_end() {
    for shard_of in ORDERS {
        simulated(async |cluster| {
            let (kv, _) = clients(cluster, &three_shards(cluster).await);
            let mut position = kv.now(KeyRange::ALL).await.unwrap();
            for number in 0..CHANGES {
                let key = format!("{}{number}", shard_of(number));
                kv.put(key.into(), "1".into(), WriteOptions::default()).await.unwrap();
            }
            slow_down(cluster, 5);

            let mut seen = BTreeSet::new();
            while seen.len() < CHANGES {
                let next = consume(&kv, position, &mut seen).await;
                assert!(next > position, "the position has not moved after {} changes", seen.len());
                position = next;
            }
        });
    }
}

/// One life of a consumer. Returns its last position.
async fn consume(kv: &Kv, mut position: Timestamp, seen: &mut BTreeSet<Key>) -> Timestamp {
    let mut batches = kv.watch(WatchOptions::of(KeyRange::ALL).from(WatchStart::After(position)));
    let mut left = CHANGES_PER_LIFE;
    while seen.len() < CHANGES {
        let batch = batches.next().await.unwrap().unwrap();
        let Some(rest) = left.checked_sub(batch.changes.len()) else { break };
        left = rest;
        seen.extend(batch.changes.into_iter().map(|change| change.key));
        position = batch.resolved.unwrap_or(position);
    }
    position
}

#[test]
fn a_shard_without_a_majority_delays_the_missed_changes_of_others_only_briefly() {
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        let before = kv.now(KeyRange::ALL).await.unwrap();
        kv.put("a".into(), "1".into(), WriteOptions::default()).await.unwrap();

        let stopped = leader_of(cluster, "z").1.group().id();
        for (_, opened) in cluster.open() {
            opened.registry.group(stopped).unwrap().stop().await;
        }

        let mut batches = kv.watch(WatchOptions::of(KeyRange::ALL).from(WatchStart::After(before)));
        let batch = timeout(Duration::from_secs(3), batches.next()).await.unwrap().unwrap().unwrap();
        assert_eq!((batch.changes.len(), batch.resolved), (1, None));
    });
}

/// Fails every second request.
struct Flaky(Kv, AtomicU32);

impl Source for Flaky {
    fn ask(&self, request: KeyRequest, resume: Option<Key>) -> BoxFuture<'static, Result<KeyResponse>> {
        if self.1.fetch_add(1, Ordering::Relaxed).is_multiple_of(2) {
            return ready(Err(Error::unavailable("s1", "it has no leader"))).boxed();
        }
        self.0.ask(request, resume)
    }
}

#[test]
fn short_outages_during_one_snapshot_are_no_lasting_one() {
    const KEYS: usize = 2_500;
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        for first in (0..KEYS).step_by(100) {
            let put = |number| Operation::Put { key: format!("a{number}").into(), value: "1".into() };
            kv.write(Vec::new(), (first..first + 100).map(put).collect(), WriteOptions::default())
                .await
                .unwrap();
        }

        let options = WatchOptions::of(KeyRange::of_prefix(b"a")).from(WatchStart::Current);
        let mut batches = watch::start(Arc::new(Flaky(kv, AtomicU32::new(0))), options);
        let mut count = 0;
        while count < KEYS {
            count += batches.next().await.unwrap().unwrap().changes.len();
            sleep(Duration::from_secs(12)).await;
        }
    });
}

#[test]
fn a_watch_that_reaches_no_node_says_so() {
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        let mut batches = kv.watch(WatchOptions::of(KeyRange::of_prefix(b"a")));
        batches.next().await.unwrap().unwrap();
        timeout(Duration::from_secs(5), batches.next()).await.unwrap_err();

        for node in NODES {
            cluster.lose(node, Crash::Kill { kept: 0 });
        }
        let began = Instant::now();
        timeout(PATIENCE, batches.next()).await.unwrap().unwrap().unwrap_err();
        assert!(began.elapsed() < Duration::from_secs(15), "{:?}", began.elapsed());
    });
}
