//! Network partitions, delay and packet loss between real processes.
//!
//! The nodes run in network namespaces that drop packets, or behind a relay that delays and loses data. The
//! side with a majority continues, the other side acknowledges nothing. After the fault, all nodes serve
//! requests and no acknowledged write is missing.
//!
//! `QUORATE_FAULT_SECONDS` sets the duration of each fault. With the default, all tests take a few minutes.

#![allow(clippy::unwrap_used)]

use crate::support;

use crate::{load, network};

use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use load::{Load, WRITE_GAP_MAX};
use network::Network;
use quorate::error::Error;
use quorate::testkit::processes::Nodes;
use quorate::testkit::processes::Processes;
use quorate::testkit::relay::{Link, Relay, Rule};
use quorate::types::request::{Mutation, ReadKind, Write, WriteKind};
use quorate::types::{GroupId, RequestId};
use quorate::wire::request::{
    Call, Get, GroupStatus, KeyRequest, KeyResponse, NodeStatus, Request, Response,
};
use support::{READY, Rig};
use tokio::time::{Instant, sleep};

/// Shards of the clusters with a slow network. With six shards, delay on one node once stopped two of them
/// permanently (openraft #1761).
const SHARDS: usize = 8;
/// Permits unencrypted connections on an address other than loopback.
const INSECURE: &str = "--insecure";

/// Requests that were sent before a partition may still be acknowledged for this time.
const LATE_ANSWERS_MAX: Duration = Duration::from_secs(1);

/// Duration of a fault.
fn fault_time() -> Duration {
    let text = std::env::var("QUORATE_FAULT_SECONDS").ok();
    Duration::from_secs(text.map_or(3, |text| text.parse().unwrap()))
}

/// Partitions of three nodes, one of which is the leader.
#[derive(Debug, Clone, Copy)]
enum Partition {
    LeaderAlone,
    FollowerAlone,
    IntoLeader,
    OutOfLeader,
    IntoFollower,
    OutOfFollower,
    OneLink,
}

const PARTITIONS: [Partition; 7] = [
    Partition::LeaderAlone,
    Partition::FollowerAlone,
    Partition::IntoLeader,
    Partition::OutOfLeader,
    Partition::IntoFollower,
    Partition::OutOfFollower,
    Partition::OneLink,
];

impl Partition {
    /// The links that are cut, and the nodes that can still reach a majority.
    fn of(self, leader: usize) -> (Vec<Link>, [usize; 2]) {
        let follower = (leader + 1) % 3;
        let other = (leader + 2) % 3;
        let (without_leader, without_follower) = ([follower, other], [leader, other]);
        match self {
            Partition::LeaderAlone => (Link::between(&[leader], &without_leader), without_leader),
            Partition::FollowerAlone => (Link::between(&[follower], &without_follower), without_follower),
            Partition::IntoLeader => (Link::across(&without_leader, &[leader]), without_leader),
            Partition::OutOfLeader => (Link::across(&[leader], &without_leader), without_leader),
            Partition::IntoFollower => (Link::across(&without_follower, &[follower]), without_follower),
            Partition::OutOfFollower => (Link::across(&[follower], &without_follower), without_follower),
            Partition::OneLink => (Link::between(&[leader], &[follower]), without_follower),
        }
    }
}

/// A cluster in network namespaces.
async fn in_namespaces(nodes: usize) -> Option<(Network, Rig)> {
    let network = match Network::new(nodes) {
        Ok(network) => network,
        Err(error) => {
            let why = format!("no network namespaces (root, iproute2 and nftables?): {error}");
            support::skip("faults", &why);
            return None;
        }
    };
    let arguments = [support::SMALL_LOG, &[INSECURE]].concat();
    let namespaces = network.namespaces();
    let make = |options| Processes::at(namespaces, options).unwrap();
    let rig = Rig::start_with(nodes, &arguments, make).await;
    Some((network, rig))
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_side_with_a_majority_acknowledges_writes() {
    let Some((network, mut rig)) = in_namespaces(3).await else {
        return;
    };
    for (seed, cut) in PARTITIONS.into_iter().enumerate() {
        partition(&network, &mut rig, cut, seed as u64).await;
    }
}

async fn partition(network: &Network, rig: &mut Rig, cut: Partition, seed: u64) {
    let leader = rig.leader().await;
    let (links, majority) = cut.of(leader);
    let alone = 3 - majority[0] - majority[1];
    let major: Nodes = majority.map(|node| rig.nodes[node].clone()).to_vec();
    let minor: Nodes = vec![rig.nodes[alone].clone()];

    let everywhere = Load::start(&rig.nodes, &format!("{cut:?}/all/"), seed);
    let beside = Load::start_with_short_deadlines(&major, &format!("{cut:?}/majority/"), seed);
    beside.acknowledged(50, "before the cut").await;
    network.cut(&links).unwrap();
    let alone = async {
        sleep(LATE_ANSWERS_MAX).await;
        let load = Load::start_with_short_deadlines(&minor, &format!("{cut:?}/alone/"), seed);
        (load.acknowledges_nothing(fault_time()).await, load)
    };
    let whole = LATE_ANSWERS_MAX + fault_time();
    let (write_gap, (silent, cut_off)) = tokio::join!(beside.longest_write_gap(whole), alone);
    beside.acknowledged(50, "with a majority").await;
    println!("{cut:?}: longest time without an acknowledged write {write_gap:?}");
    assert!(write_gap < WRITE_GAP_MAX, "{cut:?}: {write_gap:?} without a write");
    if matches!(cut, Partition::OneLink) {
        // Each node is part of a majority, and the third one takes over.
        cut_off.acknowledged(20, "behind one cut link").await;
    } else {
        assert!(silent, "{cut:?}: a node without a majority acknowledged a write");
    }
    network.heal().unwrap();
    rig.ready(&[0, 1, 2]).await;
    everywhere.acknowledged(50, "after healing").await;
    cut_off.acknowledged(20, "after healing").await;
    for load in [everywhere, beside, cut_off] {
        load.verify(&rig.nodes).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_majority_no_write_is_acknowledged() {
    let Some((network, mut rig)) = in_namespaces(3).await else {
        return;
    };
    let load = Load::start(&rig.nodes, "scattered/", 1);
    load.acknowledged(50, "before the cut").await;
    rig.wait_stream_used().await;
    let all_nodes = [0, 1, 2];
    network.cut(&Link::across(&all_nodes, &all_nodes)).unwrap();
    sleep(LATE_ANSWERS_MAX).await;
    let silent = load.acknowledges_nothing(fault_time()).await;
    assert!(silent, "a node alone acknowledged a write");
    network.heal().unwrap();
    let healed = Instant::now();
    load.acknowledged(50, "after healing").await;
    println!("scattered: 50 writes {:?} after healing", healed.elapsed());
    rig.ready(&all_nodes).await;
    load.verify(&rig.nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn short_repeated_partitions_lose_no_write() {
    let Some((network, mut rig)) = in_namespaces(3).await else {
        return;
    };
    let load = Load::start(&rig.nodes, "flapping/", 2);
    load.acknowledged(50, "before the flapping").await;
    let until = Instant::now() + 2 * fault_time();
    let mut flaps = 0;
    while Instant::now() < until {
        // Each node in turn, for times shorter and longer than an election.
        let node = flaps % 3;
        let others = [(node + 1) % 3, (node + 2) % 3];
        let links = match flaps % 2 {
            0 => Link::between(&[node], &others),
            _ => Link::across(&others, &[node]),
        };
        network.cut(&links).unwrap();
        sleep(Duration::from_millis([150, 400, 900][flaps / 3 % 3])).await;
        network.heal().unwrap();
        sleep(Duration::from_millis(200)).await;
        flaps += 1;
    }
    println!("{flaps} short partitions");
    rig.ready(&[0, 1, 2]).await;
    load.acknowledged(50, "after the flapping").await;
    load.verify(&rig.nodes).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn five_nodes_serve_writes_when_partially_connected() {
    let Some((network, mut rig)) = in_namespaces(5).await else {
        return;
    };
    let ring: Vec<Link> =
        (0..5).flat_map(|node| Link::across(&[node], &[(node + 2) % 5, (node + 3) % 5])).collect();
    let bridge = Link::between(&[0, 1], &[3, 4]);
    for (name, links) in [("ring", ring), ("bridge", bridge)] {
        let load = Load::start_with_short_deadlines(&rig.nodes, &format!("{name}/"), 3);
        load.acknowledged(50, "before the cut").await;
        network.cut(&links).unwrap();
        let write_gap = load.longest_write_gap(fault_time()).await;
        load.acknowledged(50, name).await;
        println!("{name}: longest time without an acknowledged write {write_gap:?}");
        assert!(write_gap < WRITE_GAP_MAX, "{name}: {write_gap:?} without a write");
        network.heal().unwrap();
        rig.ready(&[0, 1, 2, 3, 4]).await;
        load.acknowledged(50, "after healing").await;
        load.verify(&rig.nodes).await;
    }
}

/// A cluster behind a relay, with one shard for each of eight writers below `prefix`.
async fn behind_relay(prefix: &str) -> Rig {
    let make = |options| Processes::behind(Relay::new(1), options).unwrap();
    let rig = Rig::start_with(3, support::SMALL_LOG, make).await;
    let mut split = Command::new(env!("CARGO_BIN_EXE_quorate"));
    split.args(["shard", "split"]).env("QUORATE_ENDPOINTS", rig.processes.client_address(0));
    for shard in 1..SHARDS {
        split.args(["--at", &format!("{prefix}w{shard:02}")]);
    }
    let done = split.output().unwrap();
    assert!(done.status.success(), "{done:?}");
    rig
}

/// openraft #1761: delay in one node's network once stopped two of six groups permanently, although the
/// process was running and the other nodes had a majority. Here each of eight shards must accept writes while
/// the links of one node are slow. Afterwards, every replica on every node must make progress.
#[tokio::test(flavor = "multi_thread")]
async fn a_slow_or_lossy_link_of_one_node_stops_no_shard() {
    let mut rig = behind_relay("slow/").await;
    let slow_and_narrow = Rule {
        bytes_per_second: Some(100_000),
        ..Rule::late(Duration::from_millis(50), Duration::from_millis(20))
    };
    let rules = [
        ("late", Rule::late(Duration::from_millis(200), Duration::from_millis(200))),
        ("lossy", Rule::lossy(10)),
        ("very lossy", Rule::lossy(50)),
        ("narrow", slow_and_narrow),
        ("stalled", Rule::STALLED),
    ];
    let all = rig.nodes.clone();
    let everywhere = ShardLoads::start("all", |prefix, seed| Load::start_one(&all, prefix, seed));
    wait_all_replicas_open(&mut rig).await;
    for (number, (name, rule)) in rules.into_iter().enumerate() {
        // Begin with the leader, which also leads the shards created by splits. Its answers take longer than
        // a short client deadline, but they must arrive.
        let node = match number {
            0 => led_by(&rig.ready(&[0, 1, 2]).await),
            _ => number % 3,
        };
        let others = [(node + 1) % 3, (node + 2) % 3];
        let quick: Nodes = others.map(|node| rig.nodes[node].clone()).to_vec();
        let beside = ShardLoads::start(&format!("quick/{number}"), |prefix, seed| {
            Load::start_one(&quick, prefix, seed)
        });
        beside.acknowledged(10, "before the fault").await;
        relay(&rig).set(&Link::between(&[node], &others), rule);
        let write_gaps = beside.longest_write_gaps(fault_time()).await;
        println!("{name}: longest times without an answered write, by shard: {write_gaps:?}");
        for (shard, write_gap) in write_gaps.iter().enumerate() {
            assert!(*write_gap < WRITE_GAP_MAX, "{name}: {write_gap:?} without a write to shard {shard}");
        }
        relay(&rig).heal();
        rig.ready(&[0, 1, 2]).await;
        write_to_all_shards(&rig).await;
        wait_all_replicas_caught_up(&mut rig, name).await;
        beside.acknowledged(10, "after healing").await;
        everywhere.acknowledged(10, "after healing").await;
        beside.verify(&rig.nodes).await;
    }
    everywhere.verify(&rig.nodes).await;
}

/// Writers for each shard.
struct ShardLoads(Vec<Load>);

impl ShardLoads {
    /// Starts the writers of each shard. `start` receives their prefix and seed.
    fn start(name: &str, start: impl Fn(&str, u64) -> Load) -> ShardLoads {
        let load = |shard| start(&format!("slow/w{shard:02}/{name}/"), shard as u64);
        ShardLoads((0..SHARDS).map(load).collect())
    }

    /// Waits until every shard has acknowledged `count` further writes.
    async fn acknowledged(&self, count: u64, what: &str) {
        let each = self.0.iter().map(|load| load.acknowledged(count, what));
        join_all(each).await;
    }

    /// The longest time without an acknowledged write, for each shard.
    async fn longest_write_gaps(&self, span: Duration) -> Vec<Duration> {
        join_all(self.0.iter().map(|load| load.longest_write_gap(span))).await
    }

    async fn verify(self, nodes: &Nodes) {
        join_all(self.0.into_iter().map(|load| load.verify(nodes))).await;
    }
}

/// The shards' groups on a node.
fn shards(status: &NodeStatus) -> BTreeMap<GroupId, GroupStatus> {
    let groups = status.groups.iter();
    let shards = groups.filter(|group| matches!(group.group, GroupId::Shard(_)));
    shards.map(|group| (group.group, group.clone())).collect()
}

/// The node that leads most shards.
fn led_by(nodes: &[NodeStatus]) -> usize {
    let leads = |node: &usize| {
        let shards = shards(&nodes[*node]);
        shards.values().filter(|group| group.role == "leader").count()
    };
    (0..nodes.len()).max_by_key(leads).expect("there are nodes")
}

/// Waits until each node has opened its replicas of all shards. A split is acknowledged when only its leader
/// has done so.
async fn wait_all_replicas_open(rig: &mut Rig) {
    let deadline = Instant::now() + READY;
    loop {
        let ready = rig.ready(&[0, 1, 2]).await;
        let found: Vec<usize> = ready.iter().map(|status| shards(status).len()).collect();
        if found == [SHARDS; 3] {
            return;
        }
        assert!(Instant::now() < deadline, "{found:?} shards on the nodes");
    }
}

/// Waits until every replica has applied what its leader has now, also on the slow node. Writes alone would
/// not show a stuck replica, since a majority is enough for them.
async fn wait_all_replicas_caught_up(rig: &mut Rig, name: &str) {
    let mut goals = BTreeMap::new();
    for status in rig.ready(&[0, 1, 2]).await {
        for (id, group) in shards(&status) {
            let goal = goals.entry(id).or_insert(0);
            *goal = group.last_index.max(*goal);
        }
    }
    assert_eq!(goals.len(), SHARDS);
    let deadline = Instant::now() + READY;
    loop {
        let mut behind = Vec::new();
        for status in rig.ready(&[0, 1, 2]).await {
            let found = shards(&status);
            assert_eq!(found.len(), SHARDS, "replicas on {}", status.member.name);
            let late = found.into_iter().filter(|(id, group)| {
                assert_ne!(group.role, "failed", "{name}: {id} on {}", status.member.name);
                group.applied_index < goals[id]
            });
            behind.extend(late.map(|(id, group)| (status.member.name.clone(), id, group)));
        }
        if behind.is_empty() {
            return;
        }
        assert!(Instant::now() < deadline, "{name}: frozen: {behind:?} of {goals:?}");
        sleep(Duration::from_millis(50)).await;
    }
}

fn relay(rig: &Rig) -> &Relay {
    rig.processes.relay().expect("it was started behind one")
}

/// Writes to each shard through each node.
async fn write_to_all_shards(rig: &Rig) {
    for shard in 0..SHARDS {
        for node in 0..3 {
            let key = Bytes::from(format!("slow/w{shard:02}/never-there"));
            write(&rig.nodes, node, Mutation::Delete { key }).await;
        }
    }
}

/// A leader that can send but not receive must not prevent the election of another one (openraft #2080).
#[tokio::test(flavor = "multi_thread")]
async fn a_leader_that_cannot_receive_is_replaced() {
    let make = |options| Processes::behind(Relay::new(2), options).unwrap();
    let mut rig = Rig::start_with(3, support::SMALL_LOG, make).await;
    for (name, deaf) in [("deaf", true), ("mute", false)] {
        let leader = rig.leader().await;
        let others = [(leader + 1) % 3, (leader + 2) % 3];
        let links = match deaf {
            true => Link::across(&others, &[leader]),
            false => Link::across(&[leader], &others),
        };
        let majority: Nodes = others.map(|node| rig.nodes[node].clone()).to_vec();
        let load = Load::start_with_short_deadlines(&majority, &format!("{name}/"), 6);
        load.acknowledged(50, "before the cut").await;
        relay(&rig).set(&links, Rule::CUT);
        let write_gap = load.longest_write_gap(2 * fault_time()).await;
        load.acknowledged(50, name).await;
        println!("{name} leader: longest time without an acknowledged write {write_gap:?}");
        assert!(write_gap < WRITE_GAP_MAX, "{name}: {write_gap:?} without a write");
        relay(&rig).heal();
        rig.ready(&[0, 1, 2]).await;
        load.acknowledged(50, "after healing").await;
        load.verify(&rig.nodes).await;
    }
}

/// A read that waits for a paused leader must return what was written meanwhile.
#[tokio::test(flavor = "multi_thread")]
async fn a_read_during_a_pause_of_the_leader_is_never_stale() {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    let mut answered = 0;
    for (round, millis) in [500, 1_000, 2_000, 5_000].into_iter().enumerate() {
        let leader = rig.leader().await;
        let others = [(leader + 1) % 3, (leader + 2) % 3];
        let keys: Vec<String> = (0..8).map(|key| format!("pause/{round}/{key}")).collect();
        for key in &keys {
            put(&rig.nodes, leader, key, "before").await;
        }
        rig.processes.pause(leader).unwrap();
        let stood_still = Instant::now();
        let ask = |key: &String| tokio::spawn(get(&rig.nodes, leader, key));
        // Reads sent before the writes may return either value. Reads sent after them must return the new
        // one.
        let beside: Vec<_> = keys.iter().map(ask).collect();
        for key in &keys {
            put(&rig.nodes, others[round % 2], key, "after").await;
        }
        let behind: Vec<_> = keys.iter().map(ask).collect();
        sleep(Duration::from_millis(millis).saturating_sub(stood_still.elapsed())).await;
        rig.processes.resume(leader).unwrap();
        for read in beside {
            let found = read.await.unwrap();
            assert!(found.is_none_or(|found| found == "before" || found == "after"));
        }
        for (key, read) in keys.iter().zip(behind) {
            let early = read.await.unwrap();
            let late = get(&rig.nodes, leader, key).await;
            for found in [early, late].into_iter().flatten() {
                assert_eq!(found, "after", "{key} after {millis} ms");
                answered += 1;
            }
        }
        rig.ready(&[0, 1, 2]).await;
    }
    println!("{answered} reads around pauses were answered");
    assert!(answered > 16, "too few reads were answered to mean something");
}

async fn put(nodes: &Nodes, first: usize, key: &str, value: &str) {
    let operation = Mutation::Put { key: Bytes::from(key.to_owned()), value: Bytes::from(value.to_owned()) };
    write(nodes, first, operation).await;
}

/// Writes through node `first`, and through the others if it does not answer.
async fn write(nodes: &Nodes, first: usize, operation: Mutation) {
    let write = Write {
        id: RequestId(uuid::Uuid::now_v7().into_bytes()),
        kind: WriteKind::Keys { conditions: Vec::new(), operations: vec![operation] },
    };
    let deadline = Instant::now() + READY;
    for attempt in 0.. {
        let node = &nodes[(first + attempt) % nodes.len()];
        let request = Request::Keys(KeyRequest::Write(write.clone()));
        match node.call(call(request, Duration::from_secs(3))).await {
            Ok(_) => return,
            Err(error) => assert!(Instant::now() < deadline, "{write:?}: {error}"),
        }
    }
}

/// Linearizable read through this node. `None` if the node does not answer.
fn get(nodes: &Nodes, node: usize, key: &str) -> impl Future<Output = Option<String>> + use<> {
    let request = Request::Keys(KeyRequest::Get(Get {
        key: Bytes::from(key.to_owned()),
        read: ReadKind::Linearizable,
    }));
    let asked = nodes[node].call(call(request, 2 * Duration::from_secs(5)));
    async move {
        match asked.await {
            Ok(Response::Keys(KeyResponse::Get(found, _))) => {
                let value = found.expect("the key is never deleted").value;
                Some(String::from_utf8(value.to_vec()).unwrap())
            }
            Ok(other) => panic!("a get was answered {other:?}"),
            Err(Error::Internal(error)) => panic!("{error}"),
            Err(_) => None,
        }
    }
}

fn call(request: Request, deadline: Duration) -> Call {
    Call { request, deadline, forwarded: false, cluster: None }
}
