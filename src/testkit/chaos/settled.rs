//! Checks whether a cluster has recovered: every replica is ready, and the replicas of each shard are equal.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

use quorate_api::wire::request::{GroupStatus, NodeStatus};
use quorate_base::types::log::RaftRole;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{GroupId, NodeId};

use crate::chaos::watcher::statuses;
use crate::mix::Target;

/// Timeout of one status request to all nodes. Hashing the whole state takes time.
const ASK: Duration = Duration::from_secs(3);
/// How long replicas may take to reach the same position after the last write.
const EVEN_WITHIN: Duration = Duration::from_secs(30);
/// Interval between checks.
const POLL: Duration = Duration::from_millis(100);

/// Checks whether every node is ready and every replica exists and has a leader. The error is the first
/// problem found.
pub async fn ready(target: &Target, names: &[String]) -> Result<(), String> {
    let statuses = statuses(target, false, ASK).await;
    for (name, status) in names.iter().zip(&statuses) {
        node_ready(name, status.as_ref())?;
    }
    let statuses: Vec<NodeStatus> = statuses.into_iter().flatten().collect();
    for shard in newest(&statuses).values() {
        for replica in &shard.replicas {
            let nodes = statuses.iter();
            let mut nodes = nodes.filter(|status| status.member.id == replica.node);
            let there = nodes.any(|status| group(status, shard).is_some());
            if !there {
                let (id, node) = (shard.id, replica.node);
                return Err(format!("{id} has no replica on {node}"));
            }
        }
    }
    Ok(())
}

/// Checks whether one node is ready.
pub async fn node(target: &Target, names: &[String], node: usize) -> Result<(), String> {
    let statuses = statuses(target, false, ASK).await;
    node_ready(&names[node], statuses[node].as_ref())
}

/// Waits until the replicas of each shard have applied the same position, then returns the differences
/// between them. There must be no writes meanwhile.
pub async fn differences(target: &Target, names: &[String]) -> Vec<String> {
    let end = Instant::now() + EVEN_WITHIN;
    loop {
        let statuses = statuses(target, true, ASK).await;
        let silent = statuses.iter().position(Option::is_none);
        let statuses: Vec<NodeStatus> = statuses.into_iter().flatten().collect();
        let shards = newest(&statuses);
        let reported: Vec<(&ShardDescriptor, Vec<Replica>)> =
            shards.values().map(|shard| (shard, replicas(shard, &statuses))).collect();
        let uneven = reported.iter().find(|(_, replicas)| !is_even(replicas));
        let why = match (silent, uneven) {
            (None, None) => {
                let differing = reported.iter().filter(|(_, replicas)| !is_equal(replicas));
                return differing.map(|(shard, replicas)| describe_difference(shard, replicas)).collect();
            }
            (Some(node), _) => format!("{} does not respond", names[node]),
            (None, Some((shard, replicas))) => {
                let difference = describe_difference(shard, replicas);
                format!("{difference}; they do not reach the same position")
            }
        };
        if Instant::now() > end {
            return vec![why];
        }
        tokio::time::sleep(POLL).await;
    }
}

fn node_ready(name: &str, status: Option<&NodeStatus>) -> Result<(), String> {
    let Some(status) = status else {
        return Err(format!("{name} does not respond"));
    };
    for group in &status.groups {
        if group.has_role(RaftRole::Failed) {
            return Err(format!("{} failed on {name}", group.group));
        }
        if group.leader.is_none() {
            return Err(format!("{name} has no leader for {}", group.group));
        }
    }
    match status.ready {
        true => Ok(()),
        false => Err(format!("{name} is not ready")),
    }
}

/// The newest descriptor of each shard.
fn newest(statuses: &[NodeStatus]) -> BTreeMap<u64, ShardDescriptor> {
    let mut newest: BTreeMap<u64, ShardDescriptor> = BTreeMap::new();
    let groups = statuses.iter().flat_map(|status| &status.groups);
    for shard in groups.filter_map(|group| group.shard.as_ref()) {
        let known = newest.entry(shard.id.0).or_insert_with(|| shard.clone());
        if known.epoch.is_before(shard.epoch) {
            *known = shard.clone();
        }
    }
    newest
}

fn group<'a>(status: &'a NodeStatus, shard: &ShardDescriptor) -> Option<&'a GroupStatus> {
    let mut groups = status.groups.iter();
    groups.find(|group| group.group == GroupId::Shard(shard.id))
}

/// The applied index of a replica, and the hash of its state.
type Replica = (NodeId, Option<(u64, Option<u64>)>);

fn replicas(shard: &ShardDescriptor, statuses: &[NodeStatus]) -> Vec<Replica> {
    let reported = |node: NodeId| {
        let mut statuses = statuses.iter();
        let status = statuses.find(|status| status.member.id == node)?;
        let group = group(status, shard)?;
        Some((group.applied_index, group.state_hash))
    };
    let nodes = shard.replicas.iter().map(|replica| replica.node);
    nodes.map(|node| (node, reported(node))).collect()
}

fn is_even(replicas: &[Replica]) -> bool {
    let mut applied = replicas.iter().map(|(_, reported)| reported.map(|(index, _)| index));
    let first = applied.next().flatten();
    first.is_some() && applied.all(|index| index == first)
}

fn is_equal(replicas: &[Replica]) -> bool {
    let mut hashes = replicas.iter().map(|(_, reported)| reported.and_then(|(_, hash)| hash));
    let first = hashes.next().flatten();
    first.is_some() && hashes.all(|hash| hash == first)
}

fn describe_difference(shard: &ShardDescriptor, replicas: &[Replica]) -> String {
    let each = replicas.iter().map(|(node, reported)| match reported {
        None => format!("{node} has no replica"),
        Some((index, None)) => format!("{node} at {index}"),
        Some((index, Some(hash))) => format!("{node} at {index} has {hash:016x}"),
    });
    let each: Vec<String> = each.collect();
    format!("the replicas of {} differ: {}", shard.id, each.join(", "))
}
