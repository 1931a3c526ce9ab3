//! Measures the time to compute a placement plan for 1,000 shards on three nodes, balanced and unbalanced.

use std::time::Duration;

use quorate::placement::{NodeView, ShardView, View, plan};
use quorate::types::policy::Policy;
use quorate::types::shard::{Epoch, Replica, ShardDescriptor};
use quorate::types::{Key, KeyRange, NodeId, ReplicaId, ShardId, Timestamp};
use tokio::time::Instant;

const ROUNDS: u32 = 200;

pub(crate) fn run() {
    let policy = Policy::default();
    let even = view(1_000, 3);
    let mut with_new_node = even.clone();
    with_new_node.nodes.insert(NodeId(4), node(4));
    let mut with_dead_node = with_new_node.clone();
    if let Some(node) = with_dead_node.nodes.get_mut(&NodeId(2)) {
        node.silent_for = Duration::from_secs(400);
    }
    for (name, view) in [
        ("balanced", even),
        ("a node joins", with_new_node),
        ("a node dies", with_dead_node),
        ("10,000 shards on 20 nodes", view(10_000, 20)),
    ] {
        let began = Instant::now();
        let mut planned = 0;
        for _ in 0..ROUNDS {
            planned = plan(&view, &policy, Timestamp::ZERO).len();
        }
        let each = began.elapsed() / ROUNDS;
        println!("{name:<26} {each:>10.1?} for a plan of {planned} operators");
    }
}

fn node(id: u64) -> NodeView {
    NodeView { id: NodeId(id), capacity_bytes: 1 << 40, ..NodeView::default() }
}

fn view(shards: u64, nodes: u64) -> View {
    let mut view = View::default();
    view.nodes.extend((1..=nodes).map(|id| (NodeId(id), node(id))));
    for id in 1..=shards {
        let replicas = (0..3)
            .map(|index| Replica { id: ReplicaId(id * 10 + index), node: NodeId((id + index) % nodes + 1) });
        let mut shard = ShardView::new(ShardDescriptor {
            id: ShardId(id),
            range: KeyRange { start: key(id), end: Some(key(id + 1)) },
            epoch: Epoch::default(),
            replicas: replicas.collect(),
        });
        shard.leader = Some(ReplicaId(id * 10));
        shard.led_for = Duration::from_secs(3_600);
        shard.lags = shard.voters().map(|voter| (voter.id, 0)).collect();
        shard.bytes = 30 << 20;
        shard.keys = 1_000;
        shard.load.operations = id % 7;
        shard.average_load = shard.load;
        view.shards.insert(ShardId(id), shard);
    }
    view
}

fn key(id: u64) -> Key {
    Key::from(format!("{id:06}"))
}
