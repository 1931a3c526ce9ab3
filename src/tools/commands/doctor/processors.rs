//! The rule for busy processors, and whether more nodes would help. Pure.

use quorate_base::types::NodeId;
use quorate_base::types::node::{Duty, Role};
use quorate_base::types::operator::Goal;
use quorate_base::types::overview::{NodeOverview, ShardOverview};
use quorate_base::types::shard::ShardDescriptor;

use crate::commands::common::text;
use crate::commands::doctor::borders::costly_borders;
use crate::commands::doctor::finding::{Finding, Kind, percent};
use crate::commands::doctor::large_writes;
use crate::commands::doctor::observations::{Observations, Placement, leading_node};
use crate::commands::doctor::speed::REQUESTS_MIN;
use crate::commands::doctor::traffic::Obstacle;

const PROCESSOR_PERCENT_MAX: u64 = 90;
const THROTTLED_PERCENT_MAX: u64 = 25;
/// A node below this use is free, although its container may be throttled during short peaks.
const FREE_PERCENT: u64 = 60;
const ADD_CAPACITY: &str = "Add processors or nodes, or raise the limit of the container. Placement gives new nodes work within minutes.";

/// Without requests, busy processors are the matter of other programs. Large writes take all processors that they get.
pub(super) fn findings(seen: &Observations) -> Vec<Finding> {
    let used = seen.typical(|report| report.processor_percent.unwrap_or(0));
    let limited = used.iter().filter_map(|(node, used)| Some((*node, describe_limit(seen, *node, *used)?)));
    let (nodes, uses): (Vec<NodeId>, Vec<String>) = limited.unzip();
    let requests = requests_per_second(seen);
    if nodes.is_empty() || requests < REQUESTS_MIN || large_writes::are_most_work(seen) {
        return Vec::new();
    }

    let free = used
        .iter()
        .filter(|(_, used)| **used < FREE_PERCENT)
        .filter_map(|(node, _)| seen.last().reporting(*node));
    let free: Vec<&NodeOverview> = free.filter(|node| takes_shards(node)).collect();
    let mut evidence = format!(
        "{}. Other programs on the same machine count too. The cluster serves {requests} operations per second.",
        uses.join("; ")
    );
    if !free.is_empty() {
        let ids: Vec<NodeId> = free.iter().map(|node| node.member.id).collect();
        evidence.push_str(&format!(" Free nodes: {}.", seen.names(&ids)));
    }

    let advice = seen.placement().and_then(|placement| advice(seen, placement, &nodes, &free));
    vec![Finding {
        kind: Kind::BusyProcessors,
        summary: format!("The processors of {} are at their limit.", seen.names(&nodes)),
        evidence,
        next_step: advice.unwrap_or_else(|| ADD_CAPACITY.to_owned()),
        nodes,
    }]
}

/// `None` if the node is below its limit.
fn describe_limit(seen: &Observations, node: NodeId, used: u64) -> Option<String> {
    let throttled = seen.spans().get(&node).map_or(0, |span| {
        percent(span.rise(|it| it.totals.throttled_periods), span.rise(|it| it.totals.processor_periods))
    });

    let name = seen.name(node);
    if used >= FREE_PERCENT && throttled >= THROTTLED_PERCENT_MAX {
        Some(format!("{name}: {used} % busy, throttled in {throttled} % of its periods"))
    } else if used >= PROCESSOR_PERCENT_MAX {
        Some(format!("{name}: {used} % busy"))
    } else {
        None
    }
}

fn requests_per_second(seen: &Observations) -> u64 {
    let shards = seen.placement().into_iter().flat_map(|placement| &placement.overview.shards);
    let samples = seen.inspections().into_values().flat_map(|it| &it.shards);
    shards.map(operations).sum::<u64>().max(samples.map(|(_, sample)| sample.load.operations).sum())
}

fn operations(shard: &ShardOverview) -> u64 {
    shard.report.as_ref().map_or(0, |report| report.load.operations)
}

fn takes_shards(node: &NodeOverview) -> bool {
    node.duty == Duty::Serve && node.report.as_ref().is_some_and(|report| report.role != Role::Placement)
}

/// The next step, unless that is simply more capacity.
fn advice(
    seen: &Observations,
    placement: &Placement,
    busy: &[NodeId],
    free: &[&NodeOverview],
) -> Option<String> {
    let overview = &placement.overview;
    let names = seen.names(busy);
    let costly = costly_borders(seen, placement);
    let is_on_busy_node =
        |shard: &&ShardDescriptor| busy.iter().any(|node| shard.replica_on(*node).is_some());
    if costly.iter().any(|crossed| crossed.shards.iter().any(is_on_busy_node)) {
        return Some(
            "More nodes help little, because many writes cross borders between shards. Reduce those first."
                .to_owned(),
        );
    }
    if overview.paused && !free.is_empty() {
        return Some("Let placement use the free nodes, with `quorate placement resume`.".to_owned());
    }

    let goals = [Goal::SplitLoad, Goal::EvenLoad].map(Goal::as_str);
    if let Some(operator) = overview.operators.iter().find(|operator| goals.contains(&operator.aim.as_str()))
    {
        // The action of a split names a key, which the caller may not be allowed to read.
        let change =
            operator.to_node.map_or("splitting".to_owned(), |to| format!("giving {} load of", seen.name(to)));
        return Some(format!(
            "Wait some minutes: placement is {change} shard {}. `quorate operator list` shows all changes.",
            operator.shard
        ));
    }

    let led =
        overview.shards.iter().filter(|shard| leading_node(shard).is_some_and(|node| busy.contains(&node)));
    let Some(heaviest) = led.filter(|shard| operations(shard) > 0).max_by_key(|shard| operations(shard))
    else {
        return Some(format!(
            "No shard with requests is led by {names}, so a drain does not help. Add processors there, or add a node that can take over \
             replicas. Check what else runs there."
        ));
    };

    let shard = heaviest.shard.id;
    let explained = placement.explained.iter().find(|explained| explained.shard.shard.id == shard);
    if let Some(Obstacle { reason, next_step }) = explained.and_then(Obstacle::of) {
        return Some(format!("More nodes cannot help shard {shard}, because {reason}. {next_step}"));
    }

    let has_load = |node: NodeId| {
        overview.shards.iter().any(|it| operations(it) > 0 && it.shard.replica_on(node).is_some())
    };
    let idle: Vec<NodeId> = free.iter().map(|node| node.member.id).filter(|node| !has_load(*node)).collect();
    if idle.is_empty() {
        return None;
    }

    let mut findings = explained.into_iter().flat_map(|explained| &explained.findings);
    let reason = match findings.find(|found| goals.contains(&found.aim.as_str()) && found.state == "held") {
        Some(found) => text::shown(found.reason.as_bytes()),
        None => format!("a split needs {} operations per second", seen.policy.split_operations_min()),
    };
    Some(format!(
        "Placement gives no part of shard {shard} to the idle nodes {}: {reason}. See `quorate shard explain {shard}`, or add processors to {names}.",
        seen.names(&idle)
    ))
}
