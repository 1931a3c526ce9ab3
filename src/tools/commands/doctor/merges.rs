//! Advice to merge shards that were split for their size under a lower limit. Pure.
//!
//! Placement never merges such large shards, since it cannot tell whether the next peak of load needs them. They are no
//! problem either, so this advice is not a finding.

use std::collections::BTreeSet;

use quorate_base::types::NodeId;
use quorate_base::types::node::{Duty, Role};
use quorate_base::types::overview::ShardOverview;
use quorate_base::types::policy::Policy;
use quorate_base::types::report::AFTER_0_11_FEATURE_LEVEL;
use quorate_base::types::shard::Size;

use crate::commands::doctor::borders;
use crate::commands::doctor::observations::{Observations, Placement};

/// A merged shard has at most this share of the size limit, so that it is not split again soon.
const SIZE_PERCENT_MAX: u64 = 75;
/// A merged shard has at most this share of a high load, so that three nodes can still lead a part of it each.
const LOAD_PERCENT_MAX: u64 = 45;
/// One leader handles about this multiple of `split_operations`.
const LEADER_LOAD_TIMES: u64 = 5;

/// The commands that merge the shards, in the order in which they must run.
pub(super) fn commands(seen: &Observations) -> Vec<String> {
    let Some(placement) = seen.placement() else {
        return Vec::new();
    };
    // A finding about crossing writes has merges of its own.
    if placement.overview.paused || seen.policy.merge_bytes.is_none() || !borders::findings(seen).is_empty() {
        return Vec::new();
    }
    let Some(nodes) = data_nodes(seen, placement) else {
        return Vec::new();
    };

    // A shard that is not on all nodes leaves work to other nodes, so its borders are useful.
    let is_on_all_nodes = |known: &ShardOverview| {
        let hosts: BTreeSet<NodeId> = known.shard.replicas.iter().map(|replica| replica.node).collect();
        known.report.is_some() && hosts == nodes
    };
    let runs = placement.overview.shards.chunk_by(|left, right| {
        is_on_all_nodes(left)
            && is_on_all_nodes(right)
            && left.shard.range.end.as_ref() == Some(&right.shard.range.start)
            && borders::needed_border(placement, &left.shard, &right.shard).is_none()
    });

    let bytes_max = borders::room_bytes(seen, &nodes).min(seen.policy.split_bytes / 100 * SIZE_PERCENT_MAX);
    let size_max = Size { keys: seen.policy.split_keys / 100 * SIZE_PERCENT_MAX, bytes: bytes_max };
    let is_load_fixed =
        placement.overview.settings.iter().any(|it| it.name == "split_operations" && it.is_set);
    let runs = runs.filter(|run| was_split_for_size(run));
    runs.flat_map(|run| merges_in(run, &seen.policy, size_max, is_load_fixed)).collect()
}

/// The nodes that may have shards. `None` unless all nodes are upgraded, report and are in service.
fn data_nodes(seen: &Observations, placement: &Placement) -> Option<BTreeSet<NodeId>> {
    let mut nodes = BTreeSet::new();
    for node in &placement.overview.nodes {
        let report = seen.last().reporting(node.member.id)?.report.as_ref()?;
        if node.duty != Duty::Serve || report.feature_level < AFTER_0_11_FEATURE_LEVEL {
            return None;
        }
        if report.role != Role::Placement {
            nodes.insert(node.member.id);
        }
    }
    Some(nodes)
}

/// The borders between smaller shards come from their load, or from an administrator.
fn was_split_for_size(run: &[ShardOverview]) -> bool {
    let limit = Policy::default().split_size_min();
    let size = run.iter().map(size_of_shard).fold(Size::default(), Size::with);
    size.bytes >= limit.bytes || size.keys >= limit.keys
}

/// Merges each shard into its left neighbor, as long as the result stays within the limits.
fn merges_in(run: &[ShardOverview], policy: &Policy, size_max: Size, is_load_fixed: bool) -> Vec<String> {
    let load_of = |known: &ShardOverview| known.report.as_ref().map_or(0, |report| report.load.cost(policy));
    let total_load: u64 = run.iter().map(load_of).sum();
    let load_max = if is_load_fixed {
        policy.split_operations / 2
    } else {
        let share = total_load * LOAD_PERCENT_MAX / 100;
        share.clamp(policy.split_operations, LEADER_LOAD_TIMES * policy.split_operations)
    };

    let mut commands = Vec::new();
    let mut rest = run;
    while let Some((first, others)) = rest.split_first() {
        let mut size = size_of_shard(first);
        let mut load = load_of(first);
        rest = others;
        while let Some((next, others)) = rest.split_first() {
            size = size.with(size_of_shard(next));
            load += load_of(next);
            if size.bytes > size_max.bytes || size.keys > size_max.keys || load > load_max {
                break;
            }
            commands.push(format!("quorate shard merge {} --with {}", first.shard.id, next.shard.id));
            rest = others;
        }
    }
    commands
}

fn size_of_shard(known: &ShardOverview) -> Size {
    known.report.as_ref().map(|report| report.size).unwrap_or_default()
}
