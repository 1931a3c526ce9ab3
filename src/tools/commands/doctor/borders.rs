//! The rule for writes that cross the borders between shards, and the commands that remove these borders. Pure.

use std::collections::BTreeSet;

use quorate_base::types::node::Duty;
use quorate_base::types::outliers::BUSY_PERCENT;
use quorate_base::types::overview::ShardOverview;
use quorate_base::types::policy::Policy;
use quorate_base::types::rule::bounds_inside;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{KeyRange, NodeId};

use crate::commands::admin::crossings::{CrossedShards, Crossings, listed_borders};
use crate::commands::doctor::finding::{Finding, Kind, percent};
use crate::commands::doctor::observations::{Observations, Placement, leading_node};

/// With this share of crossing writes, among the writes and among all operations, shards have about half as much work again as one shard.
const CROSSING_PERCENT_MIN: u64 = 25;
/// Fewer crossing writes per second cost too little to matter.
const PER_SECOND_MIN: u64 = 20;
/// More shards are too many to merge by hand.
const MERGED_SHARDS_MAX: usize = 16;
/// Placement needs three times a shard as spare space. The rest is for the reserve and for errors of the estimate.
const FREE_SPACE_TIMES: u64 = 4;
pub(super) const COMMON_PREFIX: &str =
    "Give keys that are written together a common prefix, such as the id of their customer.";

pub(super) fn findings(seen: &Observations) -> Vec<Finding> {
    let Some(placement) = seen.placement() else {
        return Vec::new();
    };
    costly_borders(seen, placement).iter().filter_map(|crossed| finding(seen, placement, crossed)).collect()
}

/// The neighbors whose borders cause much of their work.
pub(super) fn costly_borders<'a>(seen: &'a Observations, placement: &'a Placement) -> Vec<CrossedShards<'a>> {
    let shards = placement.overview.shards.iter().map(|known| &known.shard);
    let inspections = seen.recent().iter().flat_map(|round| round.inspections.values());
    let mut crossed = Crossings::of(shards, inspections, seen.recent().len()).crossed_shards();
    crossed.retain(|it| it.percent >= CROSSING_PERCENT_MIN && it.per_second >= PER_SECOND_MIN);
    crossed.retain(|it| !is_mostly_read(seen, placement, it));
    crossed
}

/// Such shards gain from their borders, and placement would split them again.
fn is_mostly_read(seen: &Observations, placement: &Placement, crossed: &CrossedShards<'_>) -> bool {
    let shards = placement.overview.shards.iter().filter(|known| crossed.contains(known.shard.id));
    let operations: u64 =
        shards.clone().filter_map(|known| Some(known.report.as_ref()?.load.operations)).sum();
    // That load counts each key of a write. The samples count a write once.
    let samples = shards.flat_map(|known| seen.last().samples(known.shard.id));
    let sampled = samples.map(|sample| sample.load.operations).reduce(|sum, more| sum + more);
    let operations = sampled.map_or(operations, |sampled| sampled.min(operations));

    // A crossing write is an operation in at least two shards.
    percent(2 * crossed.per_second, operations.max(1)) < CROSSING_PERCENT_MIN
}

/// Borders that must stay are a problem only for a busy node.
fn finding(seen: &Observations, placement: &Placement, crossed: &CrossedShards<'_>) -> Option<Finding> {
    let shards = placement.overview.shards.iter().filter(|known| crossed.contains(known.shard.id));
    let shards: Vec<&ShardOverview> = shards.collect();

    let next_step = match obstacle(seen, placement, &shards) {
        None => {
            let commands = merge_commands(seen, placement, &crossed.shards).join("\n     ");
            let is_off = seen.policy.merge_bytes.is_none();
            let warning = if is_off { ", and turn merging on again for all shards" } else { "" };
            format!("{COMMON_PREFIX} Or merge the shards{warning}:\n     {commands}")
        }
        Some(obstacle) if has_busy_leader(seen, &shards) => {
            format!("{COMMON_PREFIX} The shards cannot be merged, because {obstacle}.")
        }
        Some(_) => return None,
    };

    let first = crossed.shards.first()?.id;
    let last = crossed.shards.last()?.id;
    let example = crossed.example_text().map(|keys| format!(" For example, one write has the keys {keys}."));
    Some(Finding {
        kind: Kind::CrossingWrites,
        nodes: Vec::new(),
        summary: format!(
            "{} % of the writes to the shards from {first} to {last} cross a border.",
            crossed.percent
        ),
        evidence: format!(
            "These are about {} writes per second, with their repetitions. Each costs at least three times as much as in one shard. Borders: {}.{}",
            crossed.per_second,
            listed_borders(&crossed.borders),
            example.unwrap_or_default()
        ),
        next_step,
    })
}

fn has_busy_leader(seen: &Observations, shards: &[&ShardOverview]) -> bool {
    let used = seen.typical(|report| report.processor_percent.unwrap_or(0));
    shards.iter().filter_map(|shard| used.get(&leading_node(shard)?)).any(|used| *used >= BUSY_PERCENT)
}

/// Why these neighbors cannot become one shard.
fn obstacle(seen: &Observations, placement: &Placement, shards: &[&ShardOverview]) -> Option<String> {
    if let Some(reason) = needed_border(placement, &shards.first()?.shard, &shards.last()?.shard) {
        return Some(reason);
    }

    let mut nodes = shards.iter().flat_map(|known| &known.shard.replicas).map(|replica| replica.node);
    let is_in_service = |node: NodeId| seen.last().reporting(node).is_some_and(|it| it.duty == Duty::Serve);
    if let Some(node) = nodes.find(|node| !is_in_service(*node)) {
        return Some(format!("{} does not report or is not in service", seen.name(node)));
    }

    let sizes = || shards.iter().filter_map(|shard| shard.report.as_ref()).map(|report| report.size);
    let bytes: u64 = sizes().map(|size| size.bytes).sum();
    let keys: u64 = sizes().map(|size| size.keys).sum();
    if bytes >= seen.policy.split_bytes || keys >= seen.policy.split_keys {
        return Some("together they reach the size limit, `split_bytes` or `split_keys`".to_owned());
    }
    let hosts: BTreeSet<NodeId> = shards.first()?.shard.replicas.iter().map(|replica| replica.node).collect();
    let is_fixed = placement.overview.settings.iter().any(|it| it.name == "split_bytes" && it.is_set);
    if !is_fixed && bytes >= Policy::default().split_bytes && bytes > room_bytes(seen, &hosts) {
        return Some("the disks lack room for a copy of so large a shard".to_owned());
    }
    (shards.len() > MERGED_SHARDS_MAX).then(|| format!("they are more than {MERGED_SHARDS_MAX}"))
}

/// An estimate of the largest shard for whose copy all these nodes have room. It may get all their old versions.
pub(super) fn room_bytes(seen: &Observations, nodes: &BTreeSet<NodeId>) -> u64 {
    let inspections = seen.inspections();
    let reports =
        seen.reports().into_iter().filter(|(node, report)| nodes.contains(node) && report.capacity_bytes > 0);
    let rooms = reports.map(|(node, report)| {
        let free_bytes = report.capacity_bytes.saturating_sub(report.used_bytes);
        let disk = inspections.get(&node).and_then(|inspection| inspection.disk);
        (free_bytes / FREE_SPACE_TIMES).saturating_sub(disk.map_or(0, |disk| disk.versions))
    });
    rooms.min().unwrap_or(u64::MAX)
}

/// Why a keyspace or a rule needs a border within the shards from `first` to `last`.
pub(super) fn needed_border(
    placement: &Placement,
    first: &ShardDescriptor,
    last: &ShardDescriptor,
) -> Option<String> {
    let range = KeyRange { start: first.range.start.clone(), end: last.range.end.clone() };
    let mut keyspaces =
        placement.keyspaces.iter().filter(|known| !known.retired).map(|known| &known.keyspace);
    if let Some(keyspace) = keyspaces.find(|it| it.bounds().iter().any(|bound| range.has_inside(bound))) {
        return Some(format!("keyspace {} needs a border between them", keyspace.name));
    }
    if bounds_inside(&placement.overview.rules, &range).next().is_some() {
        return Some("they have different placement rules".to_owned());
    }
    None
}

/// Brings all shards to the nodes of the first one, and merges them into it.
///
/// Balancing would separate them again between two moves, so placement pauses meanwhile. Afterward it leaves them together,
/// unless merging is turned off.
fn merge_commands(seen: &Observations, placement: &Placement, shards: &[&ShardDescriptor]) -> Vec<String> {
    let overview = &placement.overview;
    let first = shards[0];
    let changing = overview.operators.iter().filter(|it| shards.iter().any(|shard| shard.id == it.shard));
    let mut changes: Vec<String> = changing.map(|it| format!("operator cancel {}", it.shard)).collect();
    changes.extend(shards[1..].iter().flat_map(|shard| moves(seen, shard, first)));

    let mut commands = Vec::new();
    if !changes.is_empty() {
        commands.push("placement pause".to_owned());
    }
    let is_paused = overview.paused || !changes.is_empty();
    commands.extend(changes);
    if seen.policy.merge_bytes.is_none() {
        commands.push("placement reset merge_bytes".to_owned());
    }
    if is_paused {
        commands.push("placement resume".to_owned());
    }

    commands.extend(shards[1..].iter().map(|shard| format!("shard merge {} --with {}", first.id, shard.id)));
    commands.into_iter().map(|command| format!("quorate {command}")).collect()
}

/// The commands that give a shard voters on the nodes of `target` only. It never has fewer than before.
fn moves(seen: &Observations, shard: &ShardDescriptor, target: &ShardDescriptor) -> Vec<String> {
    let nodes =
        |of: &ShardDescriptor| -> BTreeSet<NodeId> { of.voting_replicas().map(|it| it.node).collect() };
    let present = nodes(shard);
    let wanted = nodes(target);

    let command =
        |verb, node: &NodeId| format!("shard {verb} {} {}", shard.id, seen.members.node_option(*node));
    let additions = wanted.difference(&present).map(|node| command("add-replica", node));
    let removals = present.difference(&wanted).map(|node| command("remove-replica", node));
    additions.chain(removals).collect()
}
