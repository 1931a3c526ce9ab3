//! On which nodes the read replicas of a shard should be. Pure.
//!
//! A read replica is *needed* if its node stays, and the shard would have too few on a label of that node without it. Missing
//! ones are added first. The others are removed when their replacements have their data, so that a replacement leaves no gap.
//! Each action ends at once: no other change of the shard waits while a read replica receives its data.
//!
//! Read replicas are not moved for balance. They count for the bytes and the load of their nodes.

use quorate_base::types::NodeId;
use quorate_base::types::operator::Action;
use quorate_base::types::read_replicas::ReadReplicas;
use quorate_base::types::shard::Replica;

use crate::placement::node::Health;
use crate::placement::operator::can_replace;
use crate::placement::plan::draft::{Decision, Draft, Proposal};
use crate::placement::plan::hold::Hold;
use crate::placement::plan::replicas::{remove, why_vacated};
use crate::placement::plan::targets::{read_targets, replicas_in_zone};
use crate::placement::shard::ShardView;

/// Read replicas: as many as the rule asks for on each label, and no others.
pub(super) fn provide(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    if let Some(dead) =
        shard.descriptor.read_replicas().find(|replica| draft.health(replica.node) == Health::Dead)
    {
        return Ok(Some(remove(dead, format!("{} is dead", dead.node))));
    }

    // Wait for the split, so that the keys of another rule are not copied.
    if !shard.is_placement() && draft.view.wanted_bound(&shard.descriptor.range).is_some() {
        return Ok(None);
    }

    let wanted = draft.view.wanted_read_replicas(shard, draft.policy);
    let mut holds = Vec::new();
    for entry in wanted.iter() {
        match add_missing(draft, shard, entry) {
            Ok(None) => {}
            Ok(Some(proposal)) => return Ok(Some(proposal)),
            Err(hold) => holds.push(hold),
        }
    }

    // Remove nothing while a replacement has a suitable node and only waits for a limit.
    if let Some(limit) = holds.iter().find(|hold| !matches!(hold, Hold::NoReadNode { .. })) {
        return Err(limit.clone());
    }
    if let Some(proposal) = remove_unneeded(draft, shard, &wanted)? {
        return Ok(Some(proposal));
    }

    if let Some(hold) = holds.into_iter().next() {
        return Err(hold);
    }
    check_read_replicas_caught_up(draft, shard)?;
    Ok(None)
}

/// Fails if a read replica does not report or has not caught up.
pub(super) fn check_read_replicas_caught_up(draft: &Draft<'_>, shard: &ShardView) -> Result<(), Hold> {
    for replica in shard.descriptor.read_replicas() {
        if !draft.is_live(replica.node) || !can_replace(shard, replica) {
            return Err(Hold::ReadReplicaBehind(replica));
        }
    }
    Ok(())
}

fn add_missing(draft: &Draft<'_>, shard: &ShardView, wanted: &ReadReplicas) -> Decision {
    let label = &wanted.label;
    let kept = kept_nodes(draft, shard, wanted);
    let count = kept.len();
    let needed = draft.view.needed_count(shard, wanted, draft.policy);
    // A label that no node has is reported below, even though `all` then needs no read replica.
    if count >= needed && draft.view.nodes.values().any(|node| label.is_on(&node.labels)) {
        return Ok(None);
    }

    let targets = read_targets(draft, shard, label, &kept).map_err(|excluded| Hold::NoReadNode {
        label: label.clone(),
        count,
        needed,
        excluded,
    })?;
    let to = targets.best()?;
    let reason = format!("it has {count} of {needed} on {label}");
    Ok(Some(Proposal { action: Action::AddReadReplica { to }, reason }))
}

fn remove_unneeded(draft: &Draft<'_>, shard: &ShardView, wanted: &[ReadReplicas]) -> Decision {
    let unneeded =
        shard.descriptor.read_replicas().filter(|replica| !is_needed(draft, shard, wanted, *replica));
    let Some(worst) = unneeded.max_by_key(|replica| removal_priority(draft, shard, replica)) else {
        return Ok(None);
    };

    // A read replica that has data stays until its replacements have theirs.
    let mut replacements = shard
        .descriptor
        .read_replicas()
        .filter(|other| *other != worst && share_wanted_label(draft, wanted, worst.node, other.node));
    let filling = replacements.find(|other| draft.is_live(other.node) && !shard.is_filled(other.id));
    if let Some(filling) = filling
        && shard.is_filled(worst.id)
    {
        return Err(Hold::ReadReplicaBehind(filling));
    }

    let reason = match draft.view.nodes.get(&worst.node).and_then(|node| why_vacated(shard, node)) {
        Some(why) => format!("{} {why}", worst.node),
        None => "the rule does not ask for it".to_owned(),
    };
    Ok(Some(remove(worst, reason)))
}

/// Whether the shard would have too few read replicas on some label without this replica.
fn is_needed(draft: &Draft<'_>, shard: &ShardView, wanted: &[ReadReplicas], replica: Replica) -> bool {
    wanted.iter().any(|entry| {
        let kept = kept_nodes(draft, shard, entry);
        kept.contains(&replica.node) && kept.len() <= draft.view.needed_count(shard, entry, draft.policy)
    })
}

fn share_wanted_label(draft: &Draft<'_>, wanted: &[ReadReplicas], one: NodeId, other: NodeId) -> bool {
    let mut labels = wanted.iter().map(|entry| &entry.label);
    labels.any(|label| draft.view.has_label(one, label) && draft.view.has_label(other, label))
}

/// The nodes with the label on which a read replica of the shard stays.
fn kept_nodes(draft: &Draft<'_>, shard: &ShardView, wanted: &ReadReplicas) -> Vec<NodeId> {
    let nodes = shard.descriptor.read_replicas().filter_map(|replica| draft.view.nodes.get(&replica.node));
    let staying = nodes.filter(|node| node.keeps(shard.descriptor.id, draft.policy));
    staying.filter(|node| wanted.label.is_on(&node.labels)).map(|node| node.id).collect()
}

/// The read replica with the greatest value is removed first.
fn removal_priority(draft: &Draft<'_>, shard: &ShardView, replica: &Replica) -> impl Ord + use<> {
    let node = draft.view.nodes.get(&replica.node);
    let nodes: Vec<NodeId> = shard.descriptor.read_replicas().map(|replica| replica.node).collect();

    let must_vacate = node.is_some_and(|node| why_vacated(shard, node).is_some());
    let is_silent = !draft.is_live(replica.node);
    let is_behind = !can_replace(shard, *replica);
    let in_same_zone = replicas_in_zone(draft, draft.rule(shard), &nodes, replica.node);
    (must_vacate, is_silent, is_behind, in_same_zone, replica.id)
}
