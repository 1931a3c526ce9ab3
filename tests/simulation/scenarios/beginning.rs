//! What clients bring from another cluster is refused: positions and request ids from before a history began. In simulated time.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt};
use quorate::backup::beginning::{Beginning, begin};
use quorate::client::kv::{ReadOptions, WriteOptions};
use quorate::client::{Admin, Kv, WatchOptions};
use quorate::env::clock::Clock;
use quorate::error::{Error, Result};
use quorate::types::request::{Operation, ReadKind};
use quorate::types::{Key, KeyRange, RequestId, Timestamp};
use quorate::wire::request::WatchStart;
use tokio::time::sleep;

use crate::contention::{SETTLED, client, leader_of, three_shards};
use crate::levels::simulated;
use crate::simulation::cluster::{EPOCH_MS, FOREVER};
use crate::simulation::fault::Crash;

const MINUTE_MS: u64 = 60_000;

#[test]
fn a_new_cluster_refuses_earlier_positions_and_ids_but_no_client_with_a_slow_clock() {
    simulated(async |cluster| {
        let slow = Clock::virtual_from(EPOCH_MS - MINUTE_MS, 0);
        sleep(SETTLED).await;
        let kv = Kv::new(client(&cluster.ids(), cluster, &slow));
        let earlier = Timestamp::from_wall(EPOCH_MS - 1_000);

        assert_too_late(add(&kv, &["a"], Some(RequestId::new(earlier.wall_ms(), [1; 10]))).await);
        assert_lost(watch(&kv, "a", earlier).await);
        assert_lost(get(&kv, "a", earlier).await);

        let kv = Kv::new(client(&cluster.ids(), cluster, &slow));
        add(&kv, &["a"], None).await.unwrap();
        add(&kv, &["a"], None).await.unwrap();
        let pages: Vec<_> = kv.history("a".into(), None).try_collect().await.unwrap();
        assert_eq!(pages.iter().map(|page| page.versions.len()).sum::<usize>(), 2);
    });
}

#[test]
fn a_history_begins_only_in_its_range_and_for_all_later_leaders() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let sender = client(&cluster.ids(), cluster, &clock);
        let (kv, admin) = (Kv::new(Arc::clone(&sender)), Admin::new(sender));
        add(&kv, &["h", "m", "z"], None).await.unwrap();
        let before = kv.now(KeyRange::ALL).await.unwrap();
        let old_id = |number| Some(RequestId::new(before.wall_ms(), [number; 10]));
        sleep(Duration::from_secs(1)).await;

        // A backup holds the history of the last shard.
        admin.hold_history("z".into(), before, None).await.unwrap();
        let ranges = [KeyRange::of_prefix(b"m"), KeyRange::of_prefix(b"z")];
        assert_eq!(begin(&kv, &admin, &ranges, Timestamp::ZERO).await.unwrap(), Beginning::Recorded);
        cluster.crash(&[leader_of(cluster, "m").0], Crash::Kill { kept: u64::MAX }, None, FOREVER);
        sleep(SETTLED).await;

        let slow = Kv::new(client(&cluster.ids(), cluster, &Clock::virtual_from(EPOCH_MS, 0)));
        add(&slow, &["m", "h", "z"], None).await.unwrap();
        assert_too_late(add(&kv, &["m"], old_id(1)).await);
        assert_too_late(add(&kv, &["z", "h"], old_id(2)).await);
        assert_lost(watch(&kv, "m", before).await);
        assert_lost(watch(&kv, "z", before).await);

        // Only a hold from before the beginning keeps earlier moments readable.
        admin.hold_history("m".into(), before, None).await.unwrap();
        assert_lost(get(&kv, "m", before).await);
        get(&kv, "z", before).await.unwrap();

        add(&kv, &["h"], old_id(3)).await.unwrap();
        watch(&kv, "h", before).await.unwrap();
        get(&kv, "h", before).await.unwrap();
    });
}

async fn add(kv: &Kv, keys: &[&'static str], id: Option<RequestId>) -> Result<()> {
    let operations = keys.iter().map(|key| Operation::Add { key: Key::from(*key), amount: 1 }).collect();
    kv.write(Vec::new(), operations, WriteOptions { id, deadline: None }).await.map(drop)
}

async fn get(kv: &Kv, key: &'static str, at: Timestamp) -> Result<()> {
    kv.get(key.into(), ReadOptions { read: ReadKind::At(at), deadline: None }).await.map(drop)
}

/// Waits for the first batch of a watch.
async fn watch(kv: &Kv, prefix: &str, after: Timestamp) -> Result<()> {
    let options = WatchOptions::of(KeyRange::of_prefix(prefix.as_bytes())).from(WatchStart::After(after));
    kv.watch(options).next().await.unwrap().map(drop)
}

#[track_caller]
fn assert_lost(read: Result<()>) {
    assert!(
        read.as_ref().is_err_and(Error::is_history_lost),
        "a position of another cluster has passed: {read:?}"
    );
}

#[track_caller]
fn assert_too_late(write: Result<()>) {
    let is_refused = matches!(write, Err(Error::ClockBehind { .. } | Error::TooLateToKnow { .. }));
    assert!(is_refused, "an id of another cluster has passed: {write:?}");
}
