//! Watches keys in three shards, while nodes are killed and restarted and shards are split and merged.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use quorate::client::kv::{Outcome, WriteOptions};
use quorate::client::watch::WatchBatch;
use quorate::client::{Admin, Kv, WatchOptions};
use quorate::error::Result;
use quorate::types::read::WatchStart;
use quorate::types::{Key, KeyRange, Timestamp, Value};
use quorate::wire::proto::v1;
use quorate::wire::proto::v1::kv_client::KvClient;
use quorate::wire::request::OverviewQuery;
use tokio::time::{sleep, timeout};

use crate::support::{READY, Rig, run, until};

const KEYS: u64 = 30;
const PROGRESS: Duration = Duration::from_millis(500);

fn job(number: u64) -> Key {
    format!("job/{number:02}").into()
}

async fn split(admin: &Admin, at: Key) {
    loop {
        let shards = admin.shards(READY).await.unwrap();
        let shard = shards.iter().find(|known| known.shard.range.contains(&at));
        if let Some(known) = shard
            && (known.shard.range.start == at
                || admin.split_shard(known.shard.id, at.clone(), None).await.is_ok())
        {
            return;
        }
        sleep(Duration::from_millis(50)).await;
    }
}

/// The versions that were acknowledged, and those that a watch has returned.
#[derive(Default)]
struct Seen {
    stop: AtomicBool,
    written: Mutex<BTreeSet<(Key, Timestamp)>>,
    watched: Mutex<BTreeMap<Key, Vec<Timestamp>>>,
    resolved: Mutex<Timestamp>,
}

async fn write(kv: Kv, first: u64, seen: Arc<Seen>) {
    for number in (first..).step_by(3) {
        if seen.stop.load(Ordering::Relaxed) {
            return;
        }
        let key = job(number % KEYS);
        let value = number.to_string().into();
        if let Ok(written) = kv.put(key.clone(), value, WriteOptions::default()).await
            && let Outcome::Done { version, .. } = written.outcome
        {
            seen.written.lock().unwrap().insert((key, version));
        }
        sleep(Duration::from_millis(5)).await;
    }
}

async fn watch(kv: Kv, seen: Arc<Seen>) {
    let options = WatchOptions { progress: PROGRESS, ..WatchOptions::of(KeyRange::of_prefix(b"job/")) };
    let mut batches = kv.watch(options);
    while let Some(batch) = batches.next().await {
        // A majority can be missing for a while.
        let Ok(batch) = batch else { continue };
        for change in batch.changes {
            assert!(change.version > *seen.resolved.lock().unwrap(), "{change:?} was resolved before");
            seen.watched.lock().unwrap().entry(change.key).or_default().push(change.version);
        }
        if let Some(resolved) = batch.resolved {
            *seen.resolved.lock().unwrap() = resolved;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_change_is_returned_once_while_nodes_are_killed_and_shards_change() {
    let mut rig = Rig::start(&[]).await;
    let admin = Admin::new(rig.client(&[0, 1, 2]));
    split(&admin, job(10)).await;
    split(&admin, job(20)).await;
    let seen = Arc::<Seen>::default();
    let watching = tokio::spawn(watch(Kv::new(rig.client(&[0, 1, 2])), Arc::clone(&seen)));
    while *seen.resolved.lock().unwrap() == Timestamp::ZERO {
        sleep(Duration::from_millis(20)).await;
    }
    let writers: Vec<_> = (0..3)
        .map(|first| tokio::spawn(write(Kv::new(rig.client(&[0, 1, 2])), first, Arc::clone(&seen))))
        .collect();
    for (victim, at) in [(0, 5), (1, 15), (2, 25)] {
        sleep(Duration::from_millis(500)).await;
        rig.processes.kill(victim).unwrap();
        sleep(Duration::from_secs(1)).await;
        rig.processes.start(victim).unwrap();
        rig.ready(&[0, 1, 2]).await;
        split(&admin, job(at)).await;
    }
    seen.stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await.unwrap();
    }
    let last = seen.written.lock().unwrap().iter().map(|(_, version)| *version).max().unwrap();
    let complete = async {
        while *seen.resolved.lock().unwrap() < last {
            assert!(!watching.is_finished(), "the watch has ended");
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(READY, complete).await.unwrap();
    watching.abort();
    let (written, watched) = (seen.written.lock().unwrap(), seen.watched.lock().unwrap());
    for (key, versions) in watched.iter() {
        assert!(versions.is_sorted_by(|one, next| one < next), "{key:?}: {versions:?}");
    }
    assert!(written.len() > 300, "{}", written.len());
    for (key, version) in written.iter() {
        assert!(watched[key].binary_search(version).is_ok(), "{key:?} has no version {version}");
    }
}

/// The value of the next change; `None` for a deletion. The test makes one change at a time.
async fn next(stream: &mut tonic::Streaming<v1::WatchResponse>, resolved: &mut u64) -> Option<Value> {
    loop {
        let message = stream.message().await.unwrap().unwrap();
        *resolved = message.resolved.max(*resolved);
        if let Some(change) = message.changes.into_iter().next() {
            return change.value;
        }
    }
}

/// Programs in other languages use the stream.
#[tokio::test(flavor = "multi_thread")]
async fn a_stream_continues_at_another_node() {
    let mut rig = Rig::start(&[]).await;
    let kv = Kv::new(rig.client(&[0, 1, 2]));
    let put = async |value: &'static str| {
        kv.put("lock".into(), value.into(), WriteOptions::default()).await.unwrap();
    };
    put("a").await;
    let address = |node| format!("http://{}", rig.processes.client_address(node));
    let (first, second) = (address(0), address(1));
    let begin = v1::WatchRequest { prefixes: vec!["lo".into()], current: true, ..Default::default() };
    let mut stream = KvClient::connect(first).await.unwrap().watch(begin).await.unwrap().into_inner();
    let mut resolved = 0;
    assert_eq!(next(&mut stream, &mut resolved).await.unwrap(), "a");
    put("b").await;
    assert_eq!(next(&mut stream, &mut resolved).await.unwrap(), "b");
    kv.delete("lock".into(), WriteOptions::default()).await.unwrap();
    assert_eq!(next(&mut stream, &mut resolved).await, None);
    rig.processes.kill(0).unwrap();
    assert!(stream.message().await.is_err());
    put("c").await;
    let again = v1::WatchRequest { prefixes: vec!["lo".into()], after: resolved, ..Default::default() };
    let mut stream = KvClient::connect(second).await.unwrap().watch(again).await.unwrap().into_inner();
    let mut value = next(&mut stream, &mut resolved).await;
    while value.as_deref() != Some(b"c") {
        value = next(&mut stream, &mut resolved).await;
    }
}

/// The keys of the next changes. They must come before the node would answer a waiting request anyway, after 20 s.
async fn next_keys(batches: &mut BoxStream<'static, Result<WatchBatch>>) -> Vec<Key> {
    loop {
        let batch = timeout(Duration::from_secs(12), batches.next()).await.unwrap().unwrap().unwrap();
        if !batch.changes.is_empty() {
            return batch.changes.into_iter().map(|change| change.key).collect();
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_watch_follows_a_split_a_merge_and_the_loss_of_its_only_endpoint() {
    let mut rig = Rig::start(&[]).await;
    let (kv, admin) = (Kv::new(rig.client(&[1, 2])), Admin::new(rig.client(&[1, 2])));
    let endpoints = rig.processes.client_address(1);
    let mut batches = Kv::new(rig.client(&[0])).watch(WatchOptions::of(KeyRange::of_prefix(b"job/")));
    assert!(batches.next().await.unwrap().unwrap().resolved.is_some());
    let put = async || kv.put(job(5), "1".into(), WriteOptions::default()).await.unwrap();
    let split_and_put = async {
        split(&admin, job(1)).await;
        put().await
    };
    assert_eq!(tokio::join!(next_keys(&mut batches), split_and_put).0, [job(5)]);
    let overview = async || admin.overview(OverviewQuery { shards: true }, None).await.unwrap();
    until("placement knows both shards", async || overview().await.shards.len() == 2).await;
    let merge_and_put = async {
        run(&endpoints, "shard merge s1").await;
        put().await
    };
    assert_eq!(tokio::join!(next_keys(&mut batches), merge_and_put).0, [job(5)]);
    rig.processes.kill(0).unwrap();
    assert_eq!(tokio::join!(next_keys(&mut batches), put()).0, [job(5)]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_current_keys_of_a_prefix_are_found_in_all_shards_of_a_hash_keyspace() {
    let rig = Rig::start_nodes(1, &[]).await;
    run(&rig.endpoints(), "keyspace create jobs --hash --buckets 65536 --parts 4").await;
    let admin = Admin::new(rig.client(&[0]));
    until("the keyspace is split", async || admin.shards(READY).await.unwrap().len() > 4).await;
    let kv = Kv::new(rig.client(&[0])).within("jobs".parse().unwrap());
    let mut missing: BTreeSet<Key> = (0..KEYS).map(job).collect();
    for key in &missing {
        kv.put(key.clone(), "1".into(), WriteOptions::default()).await.unwrap();
    }
    let mut batches = kv.watch(WatchOptions::of(KeyRange::of_prefix(b"job/")).from(WatchStart::Current));
    while !missing.is_empty() {
        assert!(next_keys(&mut batches).await.iter().all(|key| missing.remove(key)));
    }
}
