//! Placement splits growing data at the default size limits and merges none of it again, in simulated time.
//!
//! The nodes report each key as 64 MiB, so that a few keys reach these limits.

use std::ops::Range;
use std::time::Duration;

use quorate::client::kv::{ReadOptions, WriteOptions};
use quorate::client::{Admin, Kv};
use quorate::env::clock::Clock;
use quorate::server::start::assembly::Assembly;
use quorate::types::overview::Arrangement;
use quorate::types::report::Report;
use quorate::types::request::Operation;
use quorate::types::rule::Rule;
use quorate::types::{Key, KeyRange};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

use crate::contention::{SETTLED, client};
use crate::simulation::cluster::{Cluster, EPOCH_MS};
use crate::simulation::fault::Plan;
use crate::simulation::run::in_virtual_time;
use crate::time_limits::{PATIENCE, wait};

const KEY_BYTES: u64 = 64 << 20;
/// 768 MiB: above the base limit, and below a quarter of the raised one.
const FIRST_KEYS: u64 = 12;
/// 5 GiB more, all in the last shard.
const ALL_KEYS: u64 = 92;
/// 40 gets per second are above `split_operations`, and half of them are not.
const GET_INTERVAL: Duration = Duration::from_millis(25);
const SETTINGS: [(&str, &str); 3] =
    [("split_operations", "25"), ("split_sustained", "2s"), ("merge_sustained", "2s")];
/// In this time placement has a report, and its step is done.
const REACTION: Duration = Duration::from_secs(4);
/// Long enough for the load to fade, for `merge_sustained`, and for a merge.
const IDLE: Duration = Duration::from_secs(8);

#[test]
fn no_split_is_undone_while_data_grows_and_load_comes_and_goes() {
    for nodes in [1, 3, 4, 9] {
        in_virtual_time(1, async {
            let cluster = started(nodes, |assembly| adapt(assembly, enlarge));
            let kv = configure(&cluster).await;

            store(&kv, 0..FIRST_KEYS).await;
            sleep(REACTION).await;
            assert_eq!(shards(&cluster).len(), 1, "{nodes} nodes: a split below the raised limit");

            read_until(&kv, FIRST_KEYS, || shards(&cluster).len() > 1).await;
            let split_for_load = shards_at_rest(&cluster).await;
            assert_eq!(split_for_load.len(), 2, "{nodes} nodes: {split_for_load:?}");

            store(&kv, FIRST_KEYS..ALL_KEYS).await;
            wait(PATIENCE, || shards(&cluster).len() > 2).await;
            let end = Instant::now() + REACTION;
            read_until(&kv, ALL_KEYS, || Instant::now() >= end).await;
            let split_for_size = shards_at_rest(&cluster).await;
            assert_eq!(split_for_size.len(), 3, "{nodes} nodes: {split_for_size:?}");
            assert_eq!(split_for_size[0], split_for_load[0], "{nodes} nodes: the small shard has changed");
        });
    }
}

/// One node is enough, and makes five minutes cheap.
#[test]
fn five_minutes_without_room_for_a_copy_cause_one_split() {
    in_virtual_time(1, async {
        let cluster = started(1, |assembly| adapt(assembly, enlarge_on_small_disk));
        let kv = configure(&cluster).await;

        store(&kv, 0..FIRST_KEYS).await;
        sleep(Duration::from_secs(295)).await;
        assert_eq!(shards(&cluster).len(), 1, "a short lack of room has caused a split");

        wait(PATIENCE, || shards(&cluster).len() > 1).await;
        assert_eq!(shards_at_rest(&cluster).await.len(), 2);
    });
}

fn started(nodes: u64, adapt: fn(&mut Assembly)) -> Cluster {
    let resize = |plan: &mut Plan| {
        plan.nodes = nodes;
        plan.drifts_ppm = vec![0; nodes as usize];
    };
    Cluster::started(resize, adapt)
}

fn adapt(assembly: &mut Assembly, adjust_report: fn(&mut Report)) {
    assembly.adjust_report = adjust_report;
    // Comparisons of replicas would only take time here.
    assembly.selfcheck.interval = PATIENCE;
    assembly.selfcheck.scrub_bytes_per_s = 0;
}

fn enlarge(report: &mut Report) {
    for shard in &mut report.led {
        shard.size.bytes = shard.size.keys * KEY_BYTES;
    }
}

/// A copy needs three times the size of its shard.
fn enlarge_on_small_disk(report: &mut Report) {
    enlarge(report);
    report.usage.disk.spare_bytes = Some(2 * FIRST_KEYS * KEY_BYTES);
}

/// Sets no size, since that would replace the limits under test. Returns a client.
async fn configure(cluster: &Cluster) -> Kv {
    let clock = Clock::virtual_from(EPOCH_MS, 0);
    sleep(SETTLED).await;

    let nodes = cluster.ids();
    let admin = Admin::new(client(&nodes, cluster, &clock));
    // Shards that lack replicas are never merged.
    let rule = Rule { replicas: nodes.len().min(3), ..Rule::default() };
    admin.arrange(Arrangement::SetRule(rule), None).await.unwrap();
    for (name, value) in SETTINGS {
        let setting = Arrangement::SetSetting { name: name.to_owned(), value: Some(value.to_owned()) };
        admin.arrange(setting, None).await.unwrap();
    }
    Kv::new(client(&nodes, cluster, &clock))
}

fn key(number: u64) -> Key {
    format!("{number:02}").into()
}

async fn store(kv: &Kv, numbers: Range<u64>) {
    let puts = numbers.map(|number| Operation::Put { key: key(number), value: "1".into() });
    kv.write(Vec::new(), puts.collect(), WriteOptions::default()).await.unwrap();
}

/// Reads the first `keys` evenly.
async fn read_until(kv: &Kv, keys: u64, is_done: impl Fn() -> bool) {
    // It has no common divisor with the numbers of keys, so it reaches each key.
    const STRIDE: u64 = 41;

    let began = Instant::now();
    let mut ticks = interval(GET_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut number = 0;
    while !is_done() {
        assert!(began.elapsed() < PATIENCE, "the load causes no split");
        ticks.tick().await;
        kv.get(key(number), ReadOptions::default()).await.unwrap();
        number = (number + STRIDE) % keys;
    }
}

/// The shards, which must stay as they are without load.
async fn shards_at_rest(cluster: &Cluster) -> Vec<(KeyRange, u64)> {
    // The halves of a split can be recorded one after the other.
    sleep(Duration::from_secs(2)).await;
    let before = shards(cluster);

    sleep(IDLE).await;
    assert_eq!(shards(cluster), before, "{} nodes: idle shards have changed", cluster.ids().len());
    before
}

/// The ranges in the order of their keys, each with its epoch, which rises with each split and merge.
fn shards(cluster: &Cluster) -> Vec<(KeyRange, u64)> {
    let placement = cluster.open().into_iter().find_map(|(_, node)| node.registry.placement());
    let state = placement.unwrap().state();
    let mut shards: Vec<_> = state.shards().map(|shard| (shard.range.clone(), shard.epoch.bounds)).collect();
    shards.sort_by(|one, other| one.0.start.cmp(&other.0.start));
    shards
}
