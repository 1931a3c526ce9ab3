//! Checks whether a cluster has recovered: every replica is ready, and the replicas of each shard are equal.
//!
//! `driver.rs` records a problem that persists after the faults as a violation, which makes the run inconsistent.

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
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
/// How long replicas may take to reach the same position after the last write.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(30);
/// Interval between checks.
const POLL: Duration = Duration::from_millis(100);

/// Checks whether every node is ready and every replica exists and has a leader. The error is the first
/// problem found.
pub async fn ready(target: &Target, names: &[String]) -> Result<(), String> {
    let statuses = statuses(target, false, STATUS_TIMEOUT).await;
    for (name, status) in names.iter().zip(&statuses) {
        node_ready(name, status.as_ref())?;
    }

    let statuses: Vec<NodeStatus> = statuses.into_iter().flatten().collect();
    for shard in newest_descriptors(&statuses).values() {
        for replica in &shard.replicas {
            let exists = statuses
                .iter()
                .any(|status| status.member.id == replica.node && group_status(status, shard).is_some());
            if !exists {
                return Err(format!("{} has no replica on {}", shard.id, replica.node));
            }
        }
    }
    Ok(())
}

/// Checks whether one node is ready.
pub async fn node(target: &Target, names: &[String], node: usize) -> Result<(), String> {
    let statuses = statuses(target, false, STATUS_TIMEOUT).await;
    node_ready(&names[node], statuses[node].as_ref())
}

/// Waits until the replicas of each shard have applied the same position, then returns the differences
/// between them. There must be no writes meanwhile. After the time limit, returns what prevented the comparison.
pub async fn differences(target: &Target, names: &[String]) -> Vec<String> {
    let deadline = Instant::now() + CATCH_UP_WITHIN;
    loop {
        let statuses = statuses(target, true, STATUS_TIMEOUT).await;
        match compare_replicas(statuses, names) {
            Ok(differences) => return differences,
            Err(why) if Instant::now() > deadline => return vec![why],
            Err(_) => tokio::time::sleep(POLL).await,
        }
    }
}

/// One sentence for each shard whose replicas differ. The error says why the replicas cannot be compared yet.
fn compare_replicas(statuses: Vec<Option<NodeStatus>>, names: &[String]) -> Result<Vec<String>, String> {
    if let Some(node) = statuses.iter().position(Option::is_none) {
        return Err(format!("{} does not respond", names[node]));
    }

    let statuses: Vec<NodeStatus> = statuses.into_iter().flatten().collect();
    let mut differences = Vec::new();
    for shard in newest_descriptors(&statuses).values() {
        let replicas = reported_replicas(shard, &statuses);

        // Hashes are comparable only at the same applied index.
        if !all_known_and_equal(replicas.iter().map(|replica| replica.applied_index)) {
            let difference = describe_difference(shard, &replicas);
            return Err(format!("{difference}; they do not reach the same position"));
        }
        if !all_known_and_equal(replicas.iter().map(|replica| replica.state_hash)) {
            differences.push(describe_difference(shard, &replicas));
        }
    }
    Ok(differences)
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

    if !status.ready {
        return Err(format!("{name} is not ready"));
    }
    Ok(())
}

/// The newest descriptor of each shard.
fn newest_descriptors(statuses: &[NodeStatus]) -> BTreeMap<u64, ShardDescriptor> {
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

fn group_status<'a>(status: &'a NodeStatus, shard: &ShardDescriptor) -> Option<&'a GroupStatus> {
    status.groups.iter().find(|group| group.group == GroupId::Shard(shard.id))
}

/// What a node reports about a replica that it should have.
struct ReportedReplica {
    node: NodeId,
    /// `None`: the node does not have the replica.
    applied_index: Option<u64>,
    state_hash: Option<u64>,
}

fn reported_replicas(shard: &ShardDescriptor, statuses: &[NodeStatus]) -> Vec<ReportedReplica> {
    let mut reported = Vec::new();
    for replica in &shard.replicas {
        let status = statuses.iter().find(|status| status.member.id == replica.node);
        let group = status.and_then(|status| group_status(status, shard));
        reported.push(ReportedReplica {
            node: replica.node,
            applied_index: group.map(|group| group.applied_index),
            state_hash: group.and_then(|group| group.state_hash),
        });
    }
    reported
}

/// False if there are no values.
fn all_known_and_equal(mut values: impl Iterator<Item = Option<u64>>) -> bool {
    let first = values.next().flatten();
    first.is_some() && values.all(|value| value == first)
}

fn describe_replica(replica: &ReportedReplica) -> String {
    let node = replica.node;
    match (replica.applied_index, replica.state_hash) {
        (None, _) => format!("{node} has no replica"),
        (Some(index), None) => format!("{node} at {index}"),
        (Some(index), Some(hash)) => format!("{node} at {index} has {hash:016x}"),
    }
}

fn describe_difference(shard: &ShardDescriptor, replicas: &[ReportedReplica]) -> String {
    let descriptions: Vec<String> = replicas.iter().map(describe_replica).collect();
    format!("the replicas of {} differ: {}", shard.id, descriptions.join(", "))
}
