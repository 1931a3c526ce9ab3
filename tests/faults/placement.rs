//! Automatic placement on real processes while clients write: shards are split, joining nodes receive
//! replicas, dead nodes are replaced and leaving nodes are emptied.

#![allow(clippy::unwrap_used)]

use crate::support;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use quorate::client::kv::{ReadOptions, ScanOptions, WriteOptions};
use quorate::client::{Admin, Kv};
use quorate::error::Error;
use quorate::testkit::processes::{Processes, TOKEN};
use quorate::types::node::Duty;
use quorate::types::overview::{Arrangement, NodeOverview, Overview, ShardOverview};
use quorate::types::{GroupId, Key, KeyRange, NodeId, ReplicaId, ShardId};
use quorate::wire::request::OverviewQuery;
use support::Rig;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// Time limit for each change by placement, with a debug build on a busy machine.
const CHANGE_MAX: Duration = Duration::from_secs(120);
/// Time between two polls.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const KIB: u64 = 1024;

/// A cluster and a client of its placement.
struct PlacementTest {
    rig: Rig,
    admin: Admin,
    kv: Kv,
}

impl PlacementTest {
    async fn start(nodes: usize, settings: &[(&str, &str)]) -> PlacementTest {
        let rig = Rig::start_nodes(nodes, support::SMALL_LOG).await;
        PlacementTest::of(rig, settings).await
    }

    async fn of(rig: Rig, settings: &[(&str, &str)]) -> PlacementTest {
        let nodes: Vec<usize> = (0..rig.nodes.len()).collect();
        let client = rig.client(&nodes);
        let placement_test =
            PlacementTest { rig, admin: Admin::new(Arc::clone(&client)), kv: Kv::new(client) };
        for (name, value) in settings {
            let value = Some((*value).to_owned());
            let name = (*name).to_owned();
            placement_test.arrange(Arrangement::SetSetting { name, value }).await;
        }
        placement_test
    }

    async fn arrange(&self, arrangement: Arrangement) {
        self.admin.arrange(arrangement, None).await.unwrap();
    }

    /// Splits the last shard at each of these keys.
    async fn split_at(&self, keys: &[&'static str]) {
        let mut last = ShardId(1);
        for at in keys {
            let at = Bytes::from_static(at.as_bytes());
            let (_, right) = self.admin.split_shard(last, at, None).await.unwrap();
            last = right.id;
        }
    }

    async fn overview(&self) -> Overview {
        let query = OverviewQuery { shards: true };
        self.admin.overview(query, None).await.unwrap()
    }

    /// Polls placement until the condition holds. On timeout, fails with the last reason and placement's
    /// overview.
    async fn until(&self, what: &str, condition: impl Fn(&Overview) -> Result<(), String>) -> Overview {
        let end = Instant::now() + CHANGE_MAX;
        loop {
            let overview = self.overview().await;
            match condition(&overview) {
                Ok(()) => return overview,
                Err(why) if Instant::now() > end => {
                    panic!("{what}: {why}\n{overview:#?}");
                }
                Err(_) => sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Writes `count` values of `bytes` bytes with ascending keys.
    async fn fill(&self, prefix: &str, count: usize, bytes: usize) {
        let puts = (0..count).map(|number| async move {
            let key = Bytes::from(format!("{prefix}{number:06}"));
            let value = Bytes::from(vec![b'v'; bytes]);
            self.kv.put(key, value, WriteOptions::default()).await.unwrap();
        });
        let puts = futures::stream::iter(puts);
        puts.buffer_unordered(64).for_each(|()| async {}).await;
    }

    /// Polls until `values` values are reported in shards smaller than 256 KiB. Reports lag behind writes by
    /// about a second.
    async fn until_split(&self, values: u64) -> Overview {
        self.until("shards are split by size", |overview| {
            all_are_small(overview, 256 * KIB)?;
            let reports = overview.shards.iter().flat_map(|shard| &shard.report);
            let bytes: u64 = reports.map(|report| report.size.bytes).sum();
            match bytes > values * 4 * KIB {
                true => is_idle(overview),
                false => Err(format!("{bytes} bytes are reported")),
            }
        })
        .await
    }

    /// The nodes with a replica of placement, according to the nodes.
    async fn hosts(&self) -> BTreeSet<NodeId> {
        let cluster = self.admin.cluster(Duration::from_secs(2)).await.unwrap();
        let statuses = cluster.nodes.into_values();
        let hosts = statuses.filter(|status| {
            let mut groups = status.groups.iter();
            groups.any(|group| group.group == GroupId::Placement)
        });
        hosts.map(|status| status.member.id).collect()
    }

    /// Polls until placement's replicas are on the expected nodes.
    async fn until_hosts(&self, condition: impl Fn(&BTreeSet<NodeId>) -> bool) {
        let end = Instant::now() + CHANGE_MAX;
        loop {
            let hosts = self.hosts().await;
            if condition(&hosts) {
                return;
            }
            assert!(Instant::now() < end, "placement is on {hosts:?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops a decommissioned node, waits until placement has removed it, and checks that it exits when it is
    /// started again.
    async fn stop_removed_node(&mut self, id: NodeId) {
        let number = id.0 as usize - 1;
        self.rig.processes.kill(number).unwrap();
        self.until("the node is removed", |overview| {
            match overview.nodes.iter().any(|node| node.member.id == id) {
                true => Err("it is listed".to_owned()),
                false => Ok(()),
            }
        })
        .await;
        self.rig.processes.start(number).unwrap();
        let ended = self.rig.processes.wait_exit(number, CHANGE_MAX).await;
        assert!(!ended.unwrap().success());
        let log = self.rig.processes.log(number);
        let notice = format!("{id} was removed from the cluster, and its data directory");
        assert!(log.contains(&notice), "{log}");
        // Each node learns it with its next report.
        let end = Instant::now() + CHANGE_MAX;
        while self.admin.status(None).await.unwrap().members.iter().any(|member| member.id == id) {
            assert!(Instant::now() < end, "a node still lists {id}");
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn join(&mut self, count: usize) -> Vec<NodeId> {
        let added: Vec<usize> = (0..count).map(|_| self.rig.add(TOKEN)).collect();
        for node in &added {
            self.rig.processes.start(*node).unwrap();
        }
        let ready = self.rig.ready(&added).await;
        ready.into_iter().map(|status| status.member.id).collect()
    }
}

fn all_are_small(overview: &Overview, max: u64) -> Result<(), String> {
    for shard in &overview.shards {
        match &shard.report {
            None => return Err(format!("{} has not been reported", shard.shard.id)),
            Some(report) if report.size.bytes >= max => {
                return Err(format!("{} has {} bytes", shard.shard.id, report.size.bytes));
            }
            Some(_) => {}
        }
    }
    Ok(())
}

fn is_idle(overview: &Overview) -> Result<(), String> {
    match overview.operators.first() {
        Some(operator) => Err(format!("{} is under way", operator.action)),
        None => Ok(()),
    }
}

fn node(overview: &Overview, id: NodeId) -> &NodeOverview {
    let mut nodes = overview.nodes.iter();
    nodes.find(|node| node.member.id == id).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn growing_shards_are_split_and_joining_nodes_receive_replicas() {
    let mut placement_test = PlacementTest::start(
        3,
        &[
            ("split_bytes", "262144"),
            ("replica_bytes", "1024"),
            ("replica_rest", "1s"),
            ("leader_rest", "1s"),
        ],
    )
    .await;
    let writers = support::write(&placement_test.rig.nodes, "writers/", 21);
    placement_test.fill("fill/", 1_000, 4096).await;
    let split = placement_test.until_split(1_000).await;
    // 4 MiB in shards of 128 to 256 KiB.
    assert!(split.shards.len() >= 16, "{}", split.shards.len());
    let new = placement_test.join(2).await;
    let even = placement_test
        .until("five nodes have their share", |overview| {
            is_idle(overview)?;
            let shares = overview.shares();
            let mean = shares.values().map(|share| share.bytes).sum::<u64>() / 5;
            let off = shares.values().find(|share| share.bytes.abs_diff(mean) * 100 > mean * 20);
            match (shares.len(), off) {
                (5, None) => Ok(()),
                _ => Err(format!("{shares:?}")),
            }
        })
        .await;
    for id in new {
        assert!(node(&even, id).replicas > 0);
    }
    let nodes = placement_test.rig.nodes.clone();
    let history = support::stop_and_verify(writers, &nodes).await;
    println!("{} shards on five nodes, {:?}; {history}", even.shards.len(), even.shares());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_node_is_replaced_and_a_decommissioned_node_is_emptied() {
    let rig = Rig::start_with(5, support::SMALL_LOG, |options| {
        let mut processes = Processes::new(options).unwrap();
        for (node, zone) in ZONES.iter().enumerate() {
            processes.set_arguments(node, &["--labels", &format!("zone={zone}")]);
        }
        processes
    })
    .await;
    let settings = [("replace_after", "3s"), ("suspect_after", "2s")];
    let mut placement_test = PlacementTest::of(rig, &settings).await;
    placement_test.split_at(&["g", "n", "t"]).await;
    let writers = support::write(&placement_test.rig.nodes, "writers/", 22);
    support::wait_acknowledged(&writers, 50, "at first").await;
    let spread = |overview: &Overview| {
        is_idle(overview)?;
        overview.shards.iter().try_for_each(is_over_three_zones)
    };
    let overview = placement_test.until("all zones have every shard", spread).await;
    // Not the only node in zone c: it could not be replaced there.
    let killed_node = *holders(&overview).iter().find(|id| zone(**id) != "c").unwrap();
    let old = replicas_on(&overview, killed_node);
    placement_test.rig.processes.kill(killed_node.0 as usize - 1).unwrap();
    let replaced = placement_test
        .until("the dead node's replicas are elsewhere", |overview| {
            match replicas_on(overview, killed_node).len() {
                0 => spread(overview),
                count => Err(format!("{count} are still there")),
            }
        })
        .await;
    assert_eq!(node(&replaced, killed_node).health, "dead");
    let is_without = |node, hosts: &BTreeSet<_>| !hosts.contains(&node);
    placement_test.until_hosts(|hosts| is_without(killed_node, hosts)).await;
    support::wait_acknowledged(&writers, 50, "without the dead node").await;
    // The restarted node learns that its replicas were removed. It may receive new ones.
    placement_test.rig.processes.start(killed_node.0 as usize - 1).unwrap();
    placement_test
        .until("the dead node is back", |overview| match node(overview, killed_node).health.as_str() {
            "up" => Ok(()),
            health => Err(health.to_owned()),
        })
        .await;
    // The other node of the same zone, so that the restarted node is needed.
    let mut others = (1..=5).map(NodeId).filter(|id| *id != killed_node);
    let leaving = others.find(|id| zone(*id) == zone(killed_node)).unwrap();
    let duty = |duty| Arrangement::SetDuty { node: leaving, duty };
    placement_test.arrange(duty(Duty::Leave)).await;
    let left = placement_test
        .until("the leaving node is empty", |overview| {
            let node = node(overview, leaving);
            match (node.replicas, node.leaders) {
                (0, 0) => spread(overview),
                held => Err(format!("{held:?}")),
            }
        })
        .await;
    let again = replicas_on(&left, killed_node);
    assert!(!again.is_empty() && again.is_disjoint(&old), "{again:?} of {old:?}");
    placement_test.until_hosts(|hosts| is_without(leaving, hosts)).await;
    support::wait_acknowledged(&writers, 50, "at the end").await;
    let nodes = placement_test.rig.nodes.clone();
    let history = support::stop_and_verify(writers, &nodes).await;
    println!("{history}");
    placement_test.stop_removed_node(leaving).await;
}

/// The zones of the five nodes.
const ZONES: [&str; 5] = ["a", "b", "c", "a", "b"];

fn zone(node: NodeId) -> &'static str {
    ZONES[node.0 as usize - 1]
}

/// Checks that a shard has three replicas, one in each zone.
fn is_over_three_zones(shard: &ShardOverview) -> Result<(), String> {
    let nodes = shard.shard.replicas.iter().map(|replica| replica.node);
    let zones: BTreeSet<_> = nodes.clone().map(zone).collect();
    match (nodes.count(), zones.len()) {
        (3, 3) => Ok(()),
        _ => Err(format!("{:?}", shard.shard.replicas)),
    }
}

fn holders(overview: &Overview) -> BTreeSet<NodeId> {
    let shards = overview.shards.iter();
    let replicas = shards.flat_map(|shard| &shard.shard.replicas);
    replicas.map(|replica| replica.node).collect()
}

fn replicas_on(overview: &Overview, node: NodeId) -> BTreeSet<ReplicaId> {
    let shards = overview.shards.iter();
    let replicas = shards.flat_map(|shard| shard.shard.replica_on(node));
    replicas.map(|replica| replica.id).collect()
}

/// How long placement is down in the test. `QUORATE_WITHOUT_PLACEMENT_SECONDS` sets another time.
const WITHOUT_PLACEMENT: Duration = Duration::from_secs(10);

#[tokio::test(flavor = "multi_thread")]
async fn data_nodes_serve_requests_while_dedicated_placement_nodes_are_down() {
    let rig = Rig::start_with(6, support::SMALL_LOG, |options| {
        let mut processes = Processes::new(options).unwrap();
        for node in 0..6 {
            let role = if node < 3 { "data" } else { "placement" };
            processes.set_arguments(node, &["--role", role]);
        }
        processes
    })
    .await;
    let mut placement_test = PlacementTest::of(rig, &[]).await;
    let own = BTreeSet::from([4, 5, 6].map(NodeId));
    placement_test.until_hosts(|hosts| *hosts == own).await;
    let settled = placement_test
        .until("the shard is on the nodes for data", |overview| {
            let replicas = overview.shards[0].shard.replicas.iter();
            let nodes: BTreeSet<u64> = replicas.map(|replica| replica.node.0).collect();
            match nodes == BTreeSet::from([1, 2, 3]) {
                true => is_idle(overview),
                false => Err(format!("it is on {nodes:?}")),
            }
        })
        .await;
    let data: Vec<_> = placement_test.rig.nodes[..3].to_vec();
    let writers = support::write(&data, "alone/", 23);
    support::wait_acknowledged(&writers, 50, "at first").await;
    placement_test.rig.processes.kill_these(&[3, 4, 5]).unwrap();
    let report = settled.shards[0].report.as_ref().unwrap();
    let leader = settled.shards[0].shard.replicas.iter();
    let mut leader = leader.filter(|replica| replica.id == report.leader);
    let leader = leader.next().unwrap().node.0 as usize - 1;
    placement_test.rig.processes.kill(leader).unwrap();
    let end = Instant::now() + without_placement();
    let mut rounds = 0;
    while Instant::now() < end || rounds == 0 {
        support::wait_acknowledged(&writers, 50, "without placement and a leader").await;
        // A client without cached routes writes and reads.
        let alive: Vec<usize> = (0..3).filter(|node| *node != leader).collect();
        let kv = Kv::new(placement_test.rig.client(&alive));
        let key = Bytes::from(format!("fresh/{rounds}"));
        kv.put(key.clone(), key.clone(), WriteOptions::default()).await.unwrap();
        let got = kv.get(key.clone(), ReadOptions::default()).await.unwrap();
        assert_eq!(got.found.unwrap().value, key);
        rounds += 1;
    }
    for node in [3, 4, 5, leader] {
        placement_test.rig.processes.start(node).unwrap();
    }
    placement_test.rig.ready(&[0, 1, 2, 3, 4, 5]).await;
    placement_test
        .until("placement is back", |overview| match overview.nodes.iter().find(|node| node.health != "up") {
            Some(node) => Err(format!("{} is {}", node.member.name, node.health)),
            None => Ok(()),
        })
        .await;
    let history = support::stop_and_verify(writers, &data).await;
    println!("{rounds} rounds without placement: {history}");
}

fn without_placement() -> Duration {
    let seconds = std::env::var("QUORATE_WITHOUT_PLACEMENT_SECONDS").ok();
    let seconds = seconds.map(|seconds| seconds.parse().unwrap());
    seconds.map_or(WITHOUT_PLACEMENT, Duration::from_secs)
}

/// Reads or writes keys without pause until it is stopped. No request may fail.
pub(crate) struct Load {
    stop: CancellationToken,
    clients: Vec<tokio::task::JoinHandle<u64>>,
}

impl Load {
    fn reading(kv: &Kv, keys: Vec<Bytes>) -> Load {
        let kv = kv.clone();
        Load::start(keys, move |key| {
            let kv = kv.clone();
            async move {
                kv.get(key, ReadOptions::default()).await.unwrap();
            }
        })
    }

    pub(crate) fn writing(kv: &Kv, keys: Vec<Bytes>) -> Load {
        let kv = kv.clone();
        Load::start(keys, move |key| {
            let kv = kv.clone();
            async move {
                let put = kv.put(key.clone(), key, WriteOptions::default());
                put.await.unwrap();
            }
        })
    }

    fn start<F>(keys: Vec<Bytes>, ask: impl Fn(Bytes) -> F + Clone + Send + 'static) -> Load
    where
        F: Future<Output = ()> + Send,
    {
        let stop = CancellationToken::new();
        let client = |index: usize| {
            let (ask, keys, stop) = (ask.clone(), keys.clone(), stop.clone());
            tokio::spawn(async move {
                let mut answered = 0;
                while !stop.is_cancelled() {
                    ask(keys[(index + answered * 7) % keys.len()].clone()).await;
                    answered += 1;
                }
                answered as u64
            })
        };
        Load { clients: (0..8).map(client).collect(), stop }
    }

    /// Stops the load and returns the number of requests. Fails if a request failed.
    pub(crate) async fn end(self) -> u64 {
        self.stop.cancel();
        let mut answered = 0;
        for client in self.clients {
            answered += client.await.unwrap();
        }
        answered
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_key_range_is_split_and_spread_but_a_single_hot_key_is_not() {
    let placement_test = PlacementTest::start(
        3,
        &[
            ("split_operations", "100"),
            ("split_sustained", "2s"),
            ("split_processor_percent", "0"),
            ("leader_rest", "2s"),
        ],
    )
    .await;
    placement_test.fill("some/", 10_000, 16).await;
    // One percent of the keys.
    let range =
        KeyRange { start: Key::from_static(b"some/004950"), end: Some(Key::from_static(b"some/005050")) };
    let keys = (4950..5050).map(|number| format!("some/{number:06}").into());
    let load = Load::reading(&placement_test.kv, keys.collect());
    placement_test
        .until("the busy range is split and led by all", |overview| {
            let shards = overview.shards.iter();
            let shards = shards.filter(|shard| shard.shard.range.overlaps(&range));
            let leaders: BTreeSet<NodeId> = shards.clone().filter_map(leader_of).collect();
            match (shards.count(), leaders.len()) {
                (4.., 3) => Ok(()),
                found => Err(format!("shards and nodes that lead them: {found:?}")),
            }
        })
        .await;
    let reads = load.end().await;
    let quiet = placement_test
        .until("the load is over", |overview| {
            // The right half of a split can be reported later than the left one.
            let ends = overview.shards.iter().map(|it| it.shard.range.end.as_ref());
            let starts = overview.shards.iter().skip(1).map(|it| Some(&it.shard.range.start));
            if !ends.eq(starts.chain([None])) {
                return Err("a shard is missing".to_owned());
            }

            let mut loads = overview.shards.iter().flat_map(|shard| &shard.report);
            match loads.all(|report| report.load.operations < 20) {
                true => is_idle(overview),
                false => Err("a node is busy".to_owned()),
            }
        })
        .await;
    let count = quiet.shards.len();
    let hot = Bytes::from_static(b"some/009000");
    let load = Load::reading(&placement_test.kv, vec![hot.clone()]);
    let mut findings = Vec::new();
    let end = Instant::now() + CHANGE_MAX;
    while !findings.iter().any(|text: &String| text.contains("one hot key")) {
        assert!(Instant::now() < end, "{findings:?}");
        sleep(POLL_INTERVAL).await;
        let overview = placement_test.overview().await;
        let mut shards = overview.shards.iter();
        let shard = shards.find(|shard| shard.shard.range.contains(&hot));
        let id = shard.unwrap().shard.id;
        let explained = placement_test.admin.explain(id, None).await.unwrap();
        findings = explained.findings.into_iter().map(|found| found.text).collect();
    }
    load.end().await;
    let overview = placement_test.overview().await;
    println!(
        "{count} shards after {reads} reads of a hundredth of the keys, {} after one hot key",
        overview.shards.len()
    );
    assert_eq!(count, overview.shards.len(), "the hot key was not split off");
}

fn leader_of(shard: &ShardOverview) -> Option<NodeId> {
    let leader = shard.report.as_ref()?.leader;
    let mut replicas = shard.shard.replicas.iter();
    Some(replicas.find(|replica| replica.id == leader)?.node)
}

/// `tests/simulation/scenarios/time_limits.rs` checks the time that a drain takes.
#[tokio::test(flavor = "multi_thread")]
async fn each_node_in_turn_is_drained_and_recommissioned_under_load() {
    let placement_test = PlacementTest::start(4, &[("leader_rest", "1s")]).await;
    placement_test.split_at(&["g", "n", "t"]).await;
    let writers = support::write(&placement_test.rig.nodes, "writers/", 24);
    support::wait_acknowledged(&writers, 50, "at first").await;
    let keys = (b'a'..=b'z').map(|letter| Bytes::from(vec![letter; 3]));
    let load = Load::writing(&placement_test.kv, keys.collect());
    let mut slowest = Duration::ZERO;
    for id in (1..=4).map(NodeId) {
        let duty = |duty| Arrangement::SetDuty { node: id, duty };
        let began = Instant::now();
        placement_test.arrange(duty(Duty::Drain)).await;
        placement_test
            .until("the node leads nothing", |overview| match node(overview, id).leaders {
                0 => Ok(()),
                leaders => Err(format!("{leaders} leaders")),
            })
            .await;
        slowest = slowest.max(began.elapsed());
        placement_test.arrange(duty(Duty::Leave)).await;
        placement_test
            .until("the node is empty", |overview| match node(overview, id).replicas {
                0 => is_idle(overview),
                replicas => Err(format!("{replicas} replicas")),
            })
            .await;
        placement_test.arrange(duty(Duty::Serve)).await;
        support::wait_acknowledged(&writers, 20, "between").await;
    }
    let puts = load.end().await;
    let nodes = placement_test.rig.nodes.clone();
    let history = support::stop_and_verify(writers, &nodes).await;
    println!("leaders moved off within {slowest:?}; {puts} puts of clients, none failed; {history}");
}

/// Scans all keys repeatedly. Each scan must return every key of `staying` once, in order. Returns the number
/// of scans.
fn scan_repeatedly(kv: &Kv, staying: Vec<Bytes>) -> (tokio::task::JoinHandle<u64>, CancellationToken) {
    let (kv, stop) = (kv.clone(), CancellationToken::new());
    let stopped = stop.clone();
    let scanning = tokio::spawn(async move {
        let mut scans = 0;
        while !stopped.is_cancelled() {
            let mut pages = kv.scan(ScanOptions { page_keys: 50, ..ScanOptions::of(KeyRange::ALL) });
            let mut found: Vec<Bytes> = Vec::new();
            while let Some(page) = pages.next().await {
                let items = page.unwrap().items.into_iter();
                found.extend(items.map(|item| item.key));
            }
            assert!(found.is_sorted_by(|one, next| one < next), "{found:?}");
            found.retain(|key| key.starts_with(b"stay/"));
            assert_eq!(found, staying);
            scans += 1;
        }
        scans
    });
    (scanning, stop)
}

#[tokio::test(flavor = "multi_thread")]
async fn emptied_shards_are_merged_during_writes_and_scans() {
    let mut placement_test = PlacementTest::start(
        3,
        &[
            ("split_bytes", "262144"),
            ("merge_bytes", "0"),
            ("merge_sustained", "2s"),
            ("merge_operations", "1000"),
            ("leader_rest", "1s"),
        ],
    )
    .await;
    let staying: Vec<Bytes> = (0..20).map(|number| format!("stay/{number:02}").into()).collect();
    for key in &staying {
        let put = placement_test.kv.put(key.clone(), key.clone(), WriteOptions::default());
        put.await.unwrap();
    }
    placement_test.fill("fill/", 500, 4096).await;
    let split = placement_test.until_split(500).await;
    let before = split.shards.len();
    assert!(before >= 8, "{before}");
    let writers = support::write(&placement_test.rig.nodes, "writers/", 24);
    support::wait_acknowledged(&writers, 50, "at first").await;
    let (scanning, stop) = scan_repeatedly(&placement_test.kv, staying);
    let mut range = KeyRange::of_prefix(b"fill/");
    loop {
        let deleted = placement_test.kv.delete_range(range.clone(), 1_000, WriteOptions::default());
        match deleted.await.unwrap().resume {
            Some(resume) => range.start = resume,
            None => break,
        }
    }
    let merging =
        Arrangement::SetSetting { name: "merge_bytes".to_owned(), value: Some("131072".to_owned()) };
    placement_test.arrange(merging).await;
    let is_fewer = |overview: &Overview, most: usize| match overview.shards.len() <= most {
        true => Ok(()),
        false => Err(format!("{} shards", overview.shards.len())),
    };
    placement_test.until("a first merge", |overview| is_fewer(overview, before - 1)).await;
    // The node leads some shard at this moment. The other nodes must complete its operators.
    placement_test.rig.processes.kill(1).unwrap();
    support::wait_acknowledged(&writers, 50, "without a node").await;
    placement_test.rig.processes.start(1).unwrap();
    placement_test.rig.ready(&[1]).await;
    let merged = placement_test
        .until("what is empty is merged", |overview| {
            is_fewer(overview, 2)?;
            is_idle(overview)
        })
        .await;
    support::wait_acknowledged(&writers, 50, "at the end").await;
    stop.cancel();
    let scans = scanning.await.unwrap();
    let nodes = placement_test.rig.nodes.clone();
    let history = support::stop_and_verify(writers, &nodes).await;
    println!("{before} shards became {}; {scans} scans; {history}", merged.shards.len());
}

/// Logged by a node at each step of a merge.
const STEPS: [&str; 3] = ["merge prepared", "frozen for a merge", "to be absorbed"];
/// How long the killed node stays away.
const ABSENCE: Duration = Duration::from_secs(2);

/// No put may reach its deadline. `tests/simulation/scenarios/time_limits.rs` checks the exact time for which the shard is blocked.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_failure_during_a_merge_fails_no_write_to_the_right_shard() {
    // Automatic merges and leadership transfers are off, so that only the test causes them.
    let settings = [("merge_bytes", "0"), ("leader_rest", "1h")];
    let mut placement_test = PlacementTest::start(3, &settings).await;
    let writers = support::write(&placement_test.rig.nodes, "writers/", 25);
    for (first, step) in STEPS.into_iter().enumerate() {
        for killed_node in (0..3).cycle().skip(first).take(support::rounds(3, 1)) {
            let failed = placement_test.kill_during_merge(step, killed_node).await;
            assert_eq!(failed, [], "n{} was killed after {step:?}", killed_node + 1);
        }
    }
    let nodes = placement_test.rig.nodes.clone();
    support::stop_and_verify(writers, &nodes).await;
}

impl PlacementTest {
    /// Merges the shard led by n2 into the first shard, led by n1, and kills a node at `step`. Returns the
    /// errors of the puts to the right shard. Afterwards only one shard is left.
    async fn kill_during_merge(&mut self, step: &str, killed_node: usize) -> Vec<Error> {
        let left = ShardId(1);
        let at = Bytes::from_static(b"x");
        let split = self.admin.split_shard(left, at.clone(), None).await;
        let right = split.unwrap().1.id;
        self.until_led(left, NodeId(1)).await;
        self.until_led(right, NodeId(2)).await;

        let (results, answered) = std::sync::mpsc::channel();
        let kv = self.kv.clone();
        let load = Load::start(vec![at], move |key| {
            let kv = kv.clone();
            let results = results.clone();
            async move { results.send(kv.put(key.clone(), key, WriteOptions::default()).await.err()).unwrap() }
        });

        let output = |placement_test: &PlacementTest| {
            let logs = (0..3).map(|node| placement_test.rig.processes.log(node));
            logs.map(|log| log.matches(step).count()).sum::<usize>()
        };
        let before = output(self);
        let end = Instant::now() + CHANGE_MAX;
        let merge = Arrangement::MergeShard { shard: left };
        // A new leader of placement may not have received a report of the right shard yet.
        while let Err(error) = self.admin.arrange(merge.clone(), None).await {
            assert!(Instant::now() < end, "{error}");
            sleep(POLL_INTERVAL).await;
        }
        while output(self) == before {
            assert!(Instant::now() < end, "no node has logged {step:?}");
            sleep(Duration::from_millis(1)).await;
        }
        self.rig.processes.kill(killed_node).unwrap();
        sleep(ABSENCE).await;
        // Each client waits for its last write, so the shard must accept writes without the node.
        load.end().await;
        self.rig.processes.start(killed_node).unwrap();
        self.rig.ready(&[killed_node]).await;
        self.until_merged(left).await;

        let errors: Vec<Option<Error>> = answered.try_iter().collect();
        assert!(!errors.is_empty(), "no put was sent");
        errors.into_iter().flatten().collect()
    }

    async fn until_led(&self, shard: ShardId, by: NodeId) {
        let end = Instant::now() + CHANGE_MAX;
        loop {
            let overview = self.overview().await;
            let mut shards = overview.shards.iter();
            let found = shards.find(|found| found.shard.id == shard);
            if found.and_then(leader_of) == Some(by) {
                return;
            }
            assert!(Instant::now() < end, "{by} does not lead {shard}");
            // The node may be the leader already, or not be able to become leader yet.
            let group = GroupId::Shard(shard);
            let _ = self.admin.transfer_leader(group, Some(by), None).await;
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits for the merge, and requests it again if placement has cancelled it.
    async fn until_merged(&self, left: ShardId) {
        let end = Instant::now() + CHANGE_MAX;
        loop {
            let overview = self.overview().await;
            if overview.shards.len() == 1 && is_idle(&overview).is_ok() {
                return;
            }
            assert!(Instant::now() < end, "not merged: {overview:#?}");
            if is_idle(&overview).is_ok() {
                let merge = Arrangement::MergeShard { shard: left };
                let _ = self.admin.arrange(merge, None).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}
