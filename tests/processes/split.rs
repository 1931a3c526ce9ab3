//! A shard is split into many while clients write and scan and nodes are killed.

#![allow(clippy::unwrap_used)]

use crate::support;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate::testkit::mix::layout::Layout;
use quorate::testkit::processes::Nodes;
use quorate::types::request::{Mutation, ReadKind, Write, WriteKind};
use quorate::types::shard::ShardDescriptor;
use quorate::types::{Key, KeyRange};
use quorate::wire::request::{
    AdminRequest, AdminResponse, Call, KeyRequest, KeyResponse, NodeStatus, Request, Response, Scan,
    SplitShard,
};
use support::{READY, Rig};

const SHARDS: usize = 16;
const CONSTANTS: usize = 2_000;
const SCANNERS: usize = 3;
/// Long election timeouts: about 50 replicas of a debug build share few cores, and only kills should cause
/// elections.
const LONG_TIMEOUTS: &[&str] =
    &["--heartbeat-interval=300ms", "--election-timeout-min=1s", "--election-timeout-max=1500ms"];
const BETWEEN_KILLS: Duration = Duration::from_secs(2);

#[tokio::test(flavor = "multi_thread")]
async fn one_shard_is_split_into_16_during_writes_scans_and_kills() {
    let mut rig = Rig::start(&[support::SMALL_LOG, LONG_TIMEOUTS].concat()).await;
    put_constants(&rig.nodes).await;
    let writers = support::write(&rig.nodes, "fire/", 7);
    let stop = Arc::new(AtomicBool::new(false));
    let scans = Arc::new(AtomicUsize::new(0));
    let scanners: Vec<_> = (0..SCANNERS)
        .map(|number| tokio::spawn(scan_until(rig.nodes.clone(), number, stop.clone(), scans.clone())))
        .collect();
    let splitter = tokio::spawn(split_until(rig.nodes.clone(), SHARDS));

    let mut kills = 0;
    while !splitter.is_finished() || kills < 5 {
        let victim = randomness(kills) % 3;
        rig.processes.kill(victim).unwrap();
        tokio::time::sleep(BETWEEN_KILLS / 2).await;
        rig.processes.start(victim).unwrap();
        // The pause grows, since on a slow machine a node would never be ready before the next one is killed.
        tokio::time::sleep(BETWEEN_KILLS / 2 * (1 + kills as u32 / 5)).await;
        kills += 1;
    }
    splitter.await.unwrap();
    support::wait_acknowledged(&writers, 100, "after the last split").await;
    stop.store(true, Ordering::Relaxed);
    for scanner in scanners {
        scanner.await.unwrap();
    }
    let history = support::stop_and_verify(writers, &rig.nodes).await;
    let scans = scans.load(Ordering::Relaxed);
    println!("{SHARDS} shards, {kills} kills, {scans} scans, {history}");
    assert!(scans > 0, "no scan came to its end");
    assert_covered(&mut rig).await;
}

/// Waits until the shards of every node cover the key space without gaps or overlaps.
async fn assert_covered(rig: &mut Rig) {
    let deadline = tokio::time::Instant::now() + READY;
    loop {
        let statuses = rig.ready(&[0, 1, 2]).await;
        let counts: Vec<usize> = statuses.iter().map(|status| ranges(status).len()).collect();
        if counts.iter().all(|count| *count == SHARDS) {
            return statuses.iter().for_each(|status| assert_seamless(&ranges(status)));
        }
        // A restarted node may still be applying splits.
        assert!(tokio::time::Instant::now() < deadline, "{counts:?} of {SHARDS} shards");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn ranges(status: &NodeStatus) -> Vec<KeyRange> {
    let shards = status.groups.iter().filter_map(|group| group.shard.clone());
    let mut ranges: Vec<KeyRange> = shards.map(|shard| shard.range).collect();
    ranges.sort_by(|left, right| left.start.cmp(&right.start));
    ranges
}

fn assert_seamless(ranges: &[KeyRange]) {
    assert!(ranges[0].start.is_empty() && ranges.last().unwrap().end.is_none());
    for pair in ranges.windows(2) {
        assert_eq!(pair[0].end.as_ref(), Some(&pair[1].start));
    }
}

fn constant(number: usize) -> Key {
    Bytes::from(format!("constant/{number:05}"))
}

async fn put_constants(nodes: &Nodes) {
    for first in (0..CONSTANTS).step_by(100) {
        let put = |number| Mutation::Put { key: constant(number), value: Bytes::from(vec![b'c'; 200]) };
        let write = Request::Keys(KeyRequest::Write(Write {
            id: support::new_id(),
            kind: WriteKind::Keys {
                conditions: Vec::new(),
                operations: (first..first + 100).map(put).collect(),
            },
        }));
        nodes[0].call(call(write, READY)).await.unwrap();
    }
}

/// Scans the key space repeatedly: all keys must be in order, and each constant must occur once.
async fn scan_until(nodes: Nodes, number: usize, stop: Arc<AtomicBool>, scans: Arc<AtomicUsize>) {
    // Stale reads from a follower may go back in time when its node is killed.
    let read = ReadKind::Linearizable;
    let mut node = number;
    while !stop.load(Ordering::Relaxed) {
        match scan_all(&nodes, node, read).await {
            Some(keys) => {
                assert!(keys.windows(2).all(|pair| pair[0] < pair[1]), "out of order or twice");
                let constants = keys.iter().filter(|key| key.starts_with(b"constant/"));
                assert!(constants.eq((0..CONSTANTS).map(constant).collect::<Vec<_>>().iter()));
                scans.fetch_add(1, Ordering::Relaxed);
            }
            // The node is down, or the versions that the scan needs have been collected.
            None => node += 1,
        }
    }
}

/// All keys, read page by page. `None` if a page cannot be read.
async fn scan_all(nodes: &Nodes, node: usize, read: ReadKind) -> Option<Vec<Key>> {
    let (mut keys, mut rest, mut snapshot) = (Vec::new(), Some(KeyRange::ALL), None);
    let mut attempt = node;
    let mut failures = 0;
    while let Some(range) = rest.clone() {
        let scan = Scan {
            range,
            keys_max: 97,
            bytes_max: 1024 * 1024,
            reverse: false,
            keys_only: true,
            read,
            snapshot: snapshot.clone(),
        };
        match nodes[attempt % 3]
            .call(call(Request::Keys(KeyRequest::Scan(scan)), Duration::from_secs(2)))
            .await
        {
            Ok(Response::Keys(KeyResponse::Scan(page))) => {
                keys.extend(page.items.into_iter().map(|item| item.key));
                snapshot = page.rest_snapshot;
                rest = page.rest;
                failures = 0;
            }
            Ok(other) => panic!("a scan was answered {other:?}"),
            Err(_) if failures > 200 => return None,
            Err(_) => {
                failures += 1;
                attempt += 1;
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        }
    }
    Some(keys)
}

/// Splits at random keys until there are `shards` shards.
async fn split_until(nodes: Nodes, shards: usize) {
    let mut ends = BTreeSet::new();
    for draw in 0.. {
        if ends.len() + 1 >= shards {
            return;
        }
        let at = random_key(draw);
        if !ends.contains(&at) && split_at(&nodes, &at, draw).await {
            ends.insert(at);
        }
    }
}

fn random_key(draw: usize) -> Key {
    let number = randomness(draw + 1_000);
    match number % 2 {
        0 => constant(number / 2 % CONSTANTS),
        _ => Layout::new("fire/").register(number as u64 / 2 % 24),
    }
}

/// Splits the shard that holds the key, through any node. Returns true when a shard begins at the key.
async fn split_at(nodes: &Nodes, at: &Key, draw: usize) -> bool {
    for attempt in 0..1_000 {
        let node = &nodes[(draw + attempt) % 3];
        let Some(shard) = shard_of(nodes, at).await else {
            continue;
        };
        if shard.range.start == *at {
            return true;
        }
        let split = Request::Admin(AdminRequest::SplitShard(SplitShard { shard: shard.id, at: at.clone() }));
        match node.call(call(split, Duration::from_secs(2))).await {
            Ok(Response::Admin(AdminResponse::SplitShard(_, right))) => return right.range.start == *at,
            Ok(other) => panic!("a split was answered {other:?}"),
            // The shard's descriptor was out of date, or the node is down: read the descriptor again.
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
    false
}

/// The newest descriptor on any node of the shard that holds a key.
async fn shard_of(nodes: &Nodes, key: &Key) -> Option<ShardDescriptor> {
    let mut newest: Option<ShardDescriptor> = None;
    for node in nodes {
        let query = Request::Admin(AdminRequest::Status(Default::default()));
        let Ok(Response::Admin(AdminResponse::Status(status))) =
            node.call(call(query, Duration::from_secs(2))).await
        else {
            continue;
        };
        let shards = status.groups.into_iter().filter_map(|group| group.shard);
        for shard in shards.filter(|shard| shard.range.contains(key)) {
            if newest.as_ref().is_none_or(|known| known.epoch.bounds < shard.epoch.bounds) {
                newest = Some(shard);
            }
        }
    }
    newest
}

fn call(request: Request, deadline: Duration) -> Call {
    Call { request, deadline, forwarded: false, cluster: None }
}

/// Random numbers that are the same in each run (splitmix64).
fn randomness(number: usize) -> usize {
    let mut mixed = (number as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    (mixed ^ (mixed >> 31)) as usize >> 1
}
