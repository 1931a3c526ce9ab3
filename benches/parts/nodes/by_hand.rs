//! The layout that an administrator would choose for equal shards, as a measure for that of placement.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use quorate::client::Admin;
use quorate::types::NodeId;
use quorate::types::shard::ShardDescriptor;

use crate::Failed;
use crate::measure::requests::Data;
use crate::stores::cluster::{CHANGE_MAX, Cluster};

/// Pauses placement, and gives each leader a node of its own. The followers share the other nodes if these are enough.
pub(super) async fn place(cluster: &Cluster, shards: u64) -> Result<(), Failed> {
    cluster.set_paused(true).await?;
    cluster.split(Data::SMALL.first_keys(shards)).await?;
    let mut overview = cluster.overview().await?;
    while (overview.shards.len() as u64) < shards {
        overview = cluster.overview().await?;
    }

    let nodes: Vec<NodeId> = overview.nodes.iter().map(|node| node.member.id).collect();
    let layout = |shard| indexes(shard, shards as usize, nodes.len()).map(|index| nodes[index]);
    let wanted = overview.shards.iter().enumerate().map(|(index, it)| (&it.shard, layout(index)));

    let admin = Admin::new(cluster.sender());
    try_join_all(wanted.clone().map(|(shard, nodes)| move_replicas(&admin, shard, nodes))).await?;
    let leaders: BTreeMap<_, _> = wanted.map(|(shard, nodes)| (shard.id, nodes[0])).collect();
    cluster.move_leaders(&leaders).await
}

/// The nodes of a shard, its leader first.
fn indexes(shard: usize, shards: usize, nodes: usize) -> [usize; 3] {
    let others = nodes.saturating_sub(shards);
    if others < shards.max(2) {
        return [0, 1, 2].map(|replica| (shard + replica * (nodes / 3)) % nodes);
    }
    [shard, shards + (2 * shard) % others, shards + (2 * shard + 1) % others]
}

async fn move_replicas(admin: &Admin, shard: &ShardDescriptor, nodes: [NodeId; 3]) -> Result<(), Failed> {
    for node in nodes.into_iter().filter(|node| shard.replica_on(*node).is_none()) {
        admin.add_replica(shard.id, node, Some(CHANGE_MAX)).await?;
    }
    for replica in shard.replicas.iter().filter(|replica| !nodes.contains(&replica.node)) {
        admin.remove_replica(shard.id, replica.id, Some(CHANGE_MAX)).await?;
    }
    Ok(())
}
