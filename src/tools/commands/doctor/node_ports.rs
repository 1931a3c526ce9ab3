//! The rule for a node that runs, but that other nodes cannot call. It may still call them, and then looks healthy. Pure.

use std::cmp::Reverse;

use quorate_base::types::NodeId;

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
        next_step:
            "Check the firewalls, and its --listen-node and --advertise-node. Until then, stop no other node."
                .to_owned(),
    })
}
