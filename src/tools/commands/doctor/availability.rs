//! The rules for lost majorities, leaders, nodes and replicas. They use the same reasoning as `quorate status`. Pure.

use quorate_base::types::NodeId;
use quorate_base::types::log::RaftRole;
use quorate_base::types::node::Duty;

use crate::commands::admin::cluster::groups::{named, two_voters, without_majority};
use crate::commands::common::render::counted;
use crate::commands::common::text;
use crate::commands::doctor::finding::{Finding, Kind, rough};
use crate::commands::doctor::observations::{Observations, Round};
use crate::commands::doctor::repairs::Repairs;

pub(super) fn findings(seen: &Observations) -> Vec<Finding> {
    let lost = lasting(seen, |round| without_majority(&round.cluster, &round.groups));
    let mut findings = Vec::from_iter(no_leader(seen, &lost));
    if lost.is_empty() {
        findings.extend(lasting(seen, silent_nodes).into_iter().map(|node| silent_node(seen, node)));
        findings.extend(too_few_replicas(seen));
    } else {
        findings.push(no_majority(seen, lost));
    }
    findings.extend(seen.nodes().into_iter().filter_map(|node| failed_replicas(seen, node)));
    findings.extend(seen.nodes().into_iter().filter_map(|node| lost_entries(seen, node)));
    findings.extend(seen.nodes().into_iter().filter_map(|node| rebuilt_replicas(seen, node)));
    findings
}

/// What all recent rounds show.
fn lasting<T: PartialEq>(seen: &Observations, found_in: impl Fn(&Round) -> Vec<T>) -> Vec<T> {
    let (mut last, before) = (found_in(seen.last()), found_in(&seen.recent()[0]));
    last.retain(|found| before.contains(found));
    last
}

/// A node that does not answer the command may still answer other nodes. One that was decommissioned may be stopped.
pub(super) fn silent_nodes(round: &Round) -> Vec<NodeId> {
    let has_left =
        |node| round.overview_of(node).is_some_and(|seen| seen.duty == Duty::Leave && seen.replicas == 0);
    let is_alive = |node| round.inspections.contains_key(&node) || round.reporting(node).is_some();
    round.cluster.silent.keys().copied().filter(|node| !is_alive(*node) && !has_left(*node)).collect()
}

fn no_majority(seen: &Observations, groups: Vec<String>) -> Finding {
    let nodes = silent_nodes(seen.last());
    Finding {
        kind: Kind::NoMajority,
        summary: format!("There is no majority in {}, so requests fail there.", named(groups)),
        evidence: format!(
            "No answer from {}.",
            seen.names(&seen.last().cluster.silent.keys().copied().collect::<Vec<_>>())
        ),
        next_step:
            "Start or reconnect the nodes. If they are lost permanently, see `quorate recover --help`."
                .to_owned(),
        nodes,
    }
}

fn no_leader(seen: &Observations, without_majority: &[String]) -> Option<Finding> {
    let mut groups = lasting(seen, |round| {
        round
            .groups
            .iter()
            .filter(|(_, view)| view.leader().is_none())
            .map(|(group, _)| group.to_string())
            .collect()
    });
    groups.retain(|group| !without_majority.contains(group));
    (!groups.is_empty()).then(|| Finding {
        kind: Kind::NoLeader,
        nodes: Vec::new(),
        summary: format!("There is no leader in {}, so requests fail there.", named(groups)),
        evidence: "Enough nodes answer this command, but they have elected no leader.".to_owned(),
        next_step: "Check the network between the nodes, their disks and their logs.".to_owned(),
    })
}

fn silent_node(seen: &Observations, node: NodeId) -> Finding {
    let (member, error) = &seen.last().cluster.silent[&node];
    let mut evidence =
        format!("At {}.", text::shown(format!("{}: {error}", member.client_address).as_bytes()));
    if let Some(known) = seen.last().overview_of(node).filter(|known| known.report.is_some()) {
        evidence += &format!(" Its last report was {} ago.", rough(known.silent_for));
    }
    let outlook = match Repairs::of(seen) {
        Some(repairs) => repairs.outlook(node),
        None => "Its replicas are not replaced while placement does not answer.".to_owned(),
    };
    Finding {
        kind: Kind::SilentNode,
        nodes: vec![node],
        summary: format!("{} does not answer.", seen.name(node)),
        evidence,
        next_step: format!("Start or reconnect it, and stop no other node. {outlook}"),
    }
}

fn too_few_replicas(seen: &Observations) -> Option<Finding> {
    let lacking =
        |round: &Round| round.inspections.values().map(|it| it.groups_lacking_replicas).max().unwrap_or(0);
    let count = seen.recent().iter().map(lacking).min().unwrap_or(0);
    let repairs = Repairs::of(seen).filter(|repairs| count > 0 || repairs.is_alone_by_accident(seen.last()));
    if let Some(finding) = repairs.and_then(|repairs| repairs.lacking_shards()) {
        return Some(finding);
    }

    let evidence = match count {
        0 => {
            let warnings = lasting(seen, |round| Vec::from_iter(two_voters(&round.cluster, &round.groups)));
            format!("{}.", warnings.into_iter().next()?)
        }
        count => format!(
            "Placement counts {} with fewer working voters than required. Its own group counts too, and needs three or five nodes.",
            counted(count, "group")
        ),
    };
    Some(Finding {
        kind: Kind::TooFewReplicas,
        nodes: Vec::new(),
        summary: "Some groups have too few replicas.".to_owned(),
        evidence,
        next_step: "`quorate operator list` shows the repairs in progress, and `quorate shard explain` why a shard gets none."
            .to_owned(),
    })
}

fn failed_replicas(seen: &Observations, node: NodeId) -> Option<Finding> {
    let groups = lasting(seen, |round| {
        let groups = round.cluster.nodes.get(&node).into_iter().flat_map(|status| &status.groups);
        groups.filter(|group| group.has_role(RaftRole::Failed)).map(|group| group.group.to_string()).collect()
    });
    (!groups.is_empty()).then(|| Finding {
        kind: Kind::FailedReplica,
        nodes: vec![node],
        summary: format!("Replicas on {} have stopped.", seen.name(node)),
        evidence: format!("They belong to {}.", named(groups)),
        next_step: "The log of the node says why. Restart the node.".to_owned(),
    })
}

fn lost_entries(seen: &Observations, node: NodeId) -> Option<Finding> {
    let groups = &seen.last().inspections.get(&node)?.groups_with_lost_entries;
    if groups.is_empty() {
        return None;
    }

    Some(Finding {
        kind: Kind::LostEntries,
        nodes: vec![node],
        summary: format!("{} has lost writes that it had acknowledged, as after a restore of its disk.", seen.name(node)),
        evidence: format!(
            "In {}, it votes only for a node that has them, until a leader has sent them again.",
            named(groups.iter().map(ToString::to_string).collect())
        ),
        next_step: "Start all other nodes, and stop none. If they are lost permanently, see `quorate recover --help`."
            .to_owned(),
    })
}

fn rebuilt_replicas(seen: &Observations, node: NodeId) -> Option<Finding> {
    let groups = &seen.last().inspections.get(&node)?.rebuilt_groups;
    if groups.is_empty() {
        return None;
    }

    Some(Finding {
        kind: Kind::RebuiltReplica,
        nodes: vec![node],
        summary: format!("Replicas on {} have differed from the others in the last hour.", seen.name(node)),
        evidence: format!(
            "They belong to {}, and are rebuilt from the others.",
            named(groups.iter().map(ToString::to_string).collect())
        ),
        next_step: "The log of the node says why. Check its disk. If another node was put back to a snapshot, check the \
                    changes of that time."
            .to_owned(),
    })
}
