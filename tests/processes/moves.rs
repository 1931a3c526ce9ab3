//! Shards are moved by commands to nodes that joined later, until the initial nodes hold no shard.

#![allow(clippy::unwrap_used)]

use crate::support;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate::client::kv::{ReadOptions, WriteOptions};
use quorate::client::{Admin, Kv};
use quorate::engine::{BufferedEngine, Engine, buffer, disk};
use quorate::testkit::mix::layout::Layout;
use quorate::testkit::processes::TOKEN;
use quorate::types::shard::ShardDescriptor;
use quorate::types::{GroupId, NodeId, ShardId};
use quorate::wire::request::{
    AddReplica, AdminRequest, AdminResponse, Call, NodeStatus, ReplicaName, Request, Response, SplitShard,
};
use support::{READY, Rig};

const INITIAL: [usize; 3] = [0, 1, 2];
const SHARDS: usize = 4;
/// For one change of replicas, with a debug build on a busy machine.
const CHANGE_MAX: Duration = Duration::from_secs(40);
/// How long placement is down in the test. `QUORATE_WITHOUT_PLACEMENT_SECONDS` sets another time.
const WITHOUT_PLACEMENT: Duration = Duration::from_secs(5);

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_are_replaced_by_two_during_writes() {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    support::pause_placement(&rig.nodes).await;
    transfer_to_the_leader(&mut rig).await;
    split(&rig, "emptied/").await;
    let new = join(&mut rig, 2).await;
    let writers = support::write(&rig.nodes, "emptied/", 11);
    support::wait_acknowledged(&writers, 200, "before the moves").await;
    move_all(&mut rig, &new).await;
    support::wait_acknowledged(&writers, 100, "after the moves").await;
    for node in INITIAL {
        stop_empty(&mut rig, node).await;
    }
    support::wait_acknowledged(&writers, 200, "without the old nodes").await;
    let left = new.iter().map(|node| rig.nodes[*node].clone()).collect();
    let history = support::stop_and_verify(writers, &left).await;
    println!("{SHARDS} shards moved from three nodes to two: {history}");
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_and_writes_continue_without_placement_and_after_a_node_failure() {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    support::pause_placement(&rig.nodes).await;
    split(&rig, "alone/").await;
    let new = join(&mut rig, 3).await;
    move_all(&mut rig, &new).await;
    for node in INITIAL {
        rig.processes.kill(node).unwrap();
    }
    let left: Vec<_> = new.iter().map(|node| rig.nodes[*node].clone()).collect();
    let writers = support::write(&left, "alone/", 12);
    support::wait_acknowledged(&writers, 100, "without placement").await;
    let until = tokio::time::Instant::now() + without_placement();
    let mut rounds = 0;
    while tokio::time::Instant::now() < until {
        let victim = new[rounds % new.len()];
        rig.processes.kill(victim).unwrap();
        let alive = new.iter().copied().filter(|node| *node != victim);
        let client = rig.client(&alive.collect::<Vec<_>>());
        write_and_read_everywhere(&Kv::new(client), rounds).await;
        support::wait_acknowledged(&writers, 50, "with a node dead too").await;
        rig.processes.start(victim).unwrap();
        rig.ready(&new).await;
        rounds += 1;
    }
    let history = support::stop_and_verify(writers, &left).await;
    println!("{rounds} nodes killed without placement: {history}");
}

fn without_placement() -> Duration {
    let seconds = std::env::var("QUORATE_WITHOUT_PLACEMENT_SECONDS").ok();
    let seconds = seconds.map(|seconds| seconds.parse().unwrap());
    seconds.map_or(WITHOUT_PLACEMENT, Duration::from_secs)
}

/// A client without cached routes writes and reads in every shard.
async fn write_and_read_everywhere(kv: &Kv, round: usize) {
    for shard in 0..SHARDS {
        let key = Bytes::from(format!("alone/reg/{:04}/fresh{round}", shard * 24 / SHARDS));
        let value = Bytes::from(format!("{round}"));
        kv.put(key.clone(), value.clone(), WriteOptions::default()).await.unwrap();
        let got = kv.get(key.clone(), ReadOptions::default()).await.unwrap();
        assert_eq!(got.found.unwrap().value, value);
        kv.delete(key, WriteOptions::default()).await.unwrap();
    }
}

/// Splits the keys of a workload into shards.
async fn split(rig: &Rig, prefix: &str) {
    for part in 1..SHARDS {
        let at = Layout::new(prefix).register((part * 24 / SHARDS) as u64);
        let shard = shard_with(rig, &at).await;
        ask(rig, 0, Request::Admin(AdminRequest::SplitShard(SplitShard { shard, at }))).await;
    }
}

/// The shard that holds a key. After a split, nodes report the new shard with a short delay.
async fn shard_with(rig: &Rig, key: &Bytes) -> ShardId {
    let deadline = tokio::time::Instant::now() + READY;
    loop {
        let mut shards = newest_shards(rig).await.into_iter();
        if let Some(shard) = shards.find(|shard| shard.range.contains(key)) {
            return shard.id;
        }
        assert!(tokio::time::Instant::now() < deadline, "no shard with {key:?} was found");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Starts nodes that join the cluster.
async fn join(rig: &mut Rig, count: usize) -> Vec<usize> {
    let new: Vec<usize> = (0..count).map(|_| rig.add(TOKEN)).collect();
    for node in &new {
        rig.processes.start(*node).unwrap();
    }
    rig.ready(&new).await;
    new
}

/// Adds a replica of every shard on each new node, then removes the replicas on the old nodes.
async fn move_all(rig: &mut Rig, new: &[usize]) {
    let mut ids = Vec::new();
    for status in rig.ready(new).await {
        ids.push(status.member.id);
    }
    ids.sort();
    for shard in newest_shards(rig).await {
        for node in &ids {
            let add = Request::Admin(AdminRequest::AddReplica(AddReplica { shard: shard.id, node: *node }));
            ask(rig, 0, add).await;
        }
        for replica in &shard.replicas {
            let name = ReplicaName { shard: shard.id, replica: replica.id };
            ask(rig, 1, Request::Admin(AdminRequest::RemoveReplica(name))).await;
        }
    }
    await_empty(rig, &ids).await;
}

/// Waits until the old nodes have no replica, and every shard is on the new nodes only.
async fn await_empty(rig: &mut Rig, new: &[NodeId]) {
    let deadline = tokio::time::Instant::now() + READY;
    loop {
        let old = rig.ready(&INITIAL).await;
        let left: Vec<ShardId> = old.iter().flat_map(shards_on).collect();
        let shards = newest_shards(rig).await;
        let placed = shards.iter().all(|shard| {
            let mut nodes: Vec<NodeId> = shard.replicas.iter().map(|replica| replica.node).collect();
            nodes.sort();
            nodes == new
        });
        if left.is_empty() && placed {
            return;
        }
        assert!(
            tokio::time::Instant::now() < deadline,
            "left on the old nodes: {left:?}; {shards:?}, not on {new:?}"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn shards_on(status: &NodeStatus) -> Vec<ShardId> {
    let groups = status.groups.iter().filter_map(|group| match group.group {
        GroupId::Shard(shard) => Some(shard),
        GroupId::Placement => None,
    });
    groups.collect()
}

/// All shards, each with its newest descriptor on any node.
async fn newest_shards(rig: &Rig) -> Vec<ShardDescriptor> {
    let mut newest = std::collections::BTreeMap::<ShardId, ShardDescriptor>::new();
    for node in &rig.nodes {
        let call = call(Request::Admin(AdminRequest::Status(Default::default())), Duration::from_secs(5));
        let Ok(Response::Admin(AdminResponse::Status(status))) = node.call(call).await else {
            continue;
        };
        for shard in status.groups.into_iter().filter_map(|group| group.shard) {
            let known = newest.entry(shard.id).or_insert_with(|| shard.clone());
            if known.epoch.conf < shard.epoch.conf || known.epoch.bounds < shard.epoch.bounds {
                *known = shard;
            }
        }
    }
    newest.into_values().collect()
}

async fn ask(rig: &Rig, node: usize, request: Request) -> Response {
    let answer = rig.nodes[node].call(call(request.clone(), CHANGE_MAX)).await;
    answer.unwrap_or_else(|error| panic!("{request:?}: {error}"))
}

fn call(request: Request, deadline: Duration) -> Call {
    Call { request, deadline, forwarded: false, cluster: None }
}

/// Stops a node permanently once it holds no key. Keys are deleted in the background, also after a start, and
/// the engine can be opened only while the node is down.
async fn stop_empty(rig: &mut Rig, node: usize) {
    let deadline = tokio::time::Instant::now() + READY;
    loop {
        let ended = rig.processes.terminate(node, READY).await.unwrap();
        assert_eq!(ended.code(), Some(0));
        let left = keys_on_disk(rig, node);
        if left.is_empty() {
            return;
        }
        assert!(tokio::time::Instant::now() < deadline, "n{} still has {left:?}", node + 1);
        rig.processes.start(node).unwrap();
        rig.ready(&[node]).await;
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Keys of shards that are stored on a stopped node.
fn keys_on_disk(rig: &Rig, node: usize) -> Vec<String> {
    let path = rig.processes.data(node).join("engine");
    let options = disk::Options { cache_bytes: 16 << 20 };
    let engine: Arc<dyn Engine> =
        Arc::new(BufferedEngine::on_disk(&path, &options, &buffer::Options::default()).unwrap());
    let keys = engine.scan(&[0x10], &[0x11], false);
    keys.map(|pair| pair.unwrap().0.escape_ascii().to_string()).collect()
}

/// Succeeds, so that a transfer can be repeated after a lost answer.
async fn transfer_to_the_leader(rig: &mut Rig) {
    let leader = NodeId(rig.leader().await as u64 + 1);
    Admin::new(rig.client(&INITIAL))
        .transfer_leader(ShardId(1).group(), Some(leader), Some(READY))
        .await
        .unwrap();
}
