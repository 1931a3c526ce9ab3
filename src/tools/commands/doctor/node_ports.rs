//! The rule for a node that runs, but that other nodes cannot call. It may still call them, and then looks healthy. Pure.

use std::cmp::Reverse;

use quorate_base::types::NodeId;
use quorate_base::types::node::Duty;
use quorate_base::types::node_condition::NodeCondition;

use crate::commands::admin::cluster::groups::{GroupView, named};
use crate::commands::admin::inspections::condition_of;
use crate::commands::common::text;
use crate::commands::doctor::finding::{Finding, Kind};
use crate::commands::doctor::observations::{Link, Observations};

/// The node that most others cannot reach comes first.
pub(super) fn findings(seen: &Observations) -> Vec<Finding> {
    let mut nodes: Vec<NodeId> = seen.nodes().into_iter().filter(|node| is_running(seen, *node)).collect();
    nodes.sort_by_cached_key(|node| Reverse(failing_callers(seen, *node).len()));
    nodes.into_iter().filter_map(|node| unreachable_port(seen, node)).collect()
}

/// Whether the node has shown that it runs while the calls have failed.
fn is_running(seen: &Observations, node: NodeId) -> bool {
    let last = seen.last();
    if last.cluster.nodes.contains_key(&node) {
        return seen.recent().iter().all(|round| round.inspections.contains_key(&node));
    }
    last.reporting(node).is_some_and(|known| known.silent_for < last.at - seen.recent()[0].at)
}

fn failing_callers(seen: &Observations, to: NodeId) -> Vec<NodeId> {
    let fails = |link: Link| seen.recent().iter().all(|round| round.failed_calls.contains_key(&link));
    seen.nodes().into_iter().filter(|from| fails(Link { from: *from, to })).collect()
}

fn unreachable_port(seen: &Observations, node: NodeId) -> Option<Finding> {
    let callers = failing_callers(seen, node);
    let from = *callers.first()?;
    let error = seen.members.in_text(&seen.last().failed_calls[&Link { from, to: node }].to_string());
    // The address that the caller uses.
    let member = seen.last().cluster.nodes.get(&from)?.members.iter().find(|member| member.id == node)?;

    Some(Finding {
        kind: Kind::UnreachableNodePort,
        nodes: vec![node],
        summary: format!(
            "{} cannot connect to the node port of {}, {}.",
            seen.names(&callers),
            seen.name(node),
            text::shown(member.node_address.as_bytes())
        ),
        evidence: format!(
            "The node runs, but a call through {} fails: {}.",
            seen.name(from),
            text::shown(error.as_bytes())
        ),
        next_step: format!(
            "Check the firewalls, and its --listen-node and --advertise-node. Until then, stop no other node.{}",
            way_out(seen, node).unwrap_or_default()
        ),
    })
}

/// What to do about the groups that the node still leads, although other nodes cannot call it.
fn way_out(seen: &Observations, node: NodeId) -> Option<String> {
    let led: Vec<_> = seen.last().groups.iter().filter(|(_, view)| view.leader() == Some(node)).collect();
    let (_, first) = led.first()?;
    let groups = named(led.iter().map(|(group, _)| group.to_string()).collect());

    let remedy = match connected_voter(seen, first) {
        Some(voter) => remedy_with(seen, voter),
        None => "No voter reaches all nodes. Give a replica to a node that does with `quorate shard move`, or stop the node \
                 with the most broken links".to_owned(),
    };
    Some(format!(" It still leads {groups}, so writes to several shards can fail. {remedy}."))
}

/// A voter that has no broken link to a running node.
fn connected_voter(seen: &Observations, view: &GroupView) -> Option<NodeId> {
    let broken = seen.last().failed_calls.keys().filter(|link| is_running(seen, link.to));
    let mut voters =
        view.replicas.iter().filter(|(_, it)| !it.replica.is_read_replica()).map(|(node, _)| *node);
    voters.find(|voter| broken.clone().all(|link| link.from != *voter && link.to != *voter))
}

fn remedy_with(seen: &Observations, voter: NodeId) -> String {
    let last = seen.last();
    let name = seen.name(voter);
    let arguments = seen.members.arguments(&[voter]);
    if last.overview_of(voter).is_some_and(|known| known.duty != Duty::Serve) {
        format!(
            "{name} reaches all nodes, but is drained and does not take over: run `quorate node recommission {arguments}`"
        )
    } else if condition_of(voter, &last.cluster, last.inspections.get(&voter)) == NodeCondition::RefusesPuts {
        format!("{name} reaches all nodes, but is low on disk space and does not take over: free space there")
    } else {
        format!(
            "{name} reaches all nodes. If it does not take over within seconds, use `quorate shard transfer-leader`"
        )
    }
}
