//! On which nodes the read replicas of a shard should be. Pure.
//!
//! A read replica is *needed* if its node stays, and the shard would have too few on a label of that node without it. Missing
//! ones are added first. The others are removed when their replacements have their data, so that a replacement leaves no gap.
//! Each action ends at once: no other change of the shard waits while a read replica receives its data.
//!
//! Read replicas are not moved for balance. They only count for the bytes of their nodes.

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
    if let Some(dead) = shard.descriptor.read_replicas().find(|it| draft.health(it.node) == Health::Dead) {
        return Ok(Some(remove(dead, format!("{} is dead", dead.node))));
    }
    // The keys of another rule must not be copied.
    if !shard.is_placement() && draft.view.wanted_bound(&shard.descriptor.range).is_some() {
        return Ok(None);
    }
    let wanted = draft.view.wanted_read_replicas(shard, draft.policy);
    let mut holds = Vec::new();
    for one in wanted.iter() {
        match add_missing(draft, shard, one) {
            Ok(None) => {}
            Ok(proposal) => return Ok(proposal),
            Err(hold) => holds.push(hold),
        }
    }
    // A replacement that only waits for a limit comes first.
    if let Some(limit) = holds.iter().find(|hold| !matches!(hold, Hold::NoReadNode { .. })) {
        return Err(limit.clone());
    }
    match remove_unneeded(draft, shard, &wanted)? {
        None => holds.into_iter().next().or_else(|| behind(draft, shard)).map_or(Ok(None), Err),
        proposal => Ok(proposal),
    }
}

/// A read replica that does not report or has not caught up.
pub(super) fn behind(draft: &Draft<'_>, shard: &ShardView) -> Option<Hold> {
    shard
        .descriptor
        .read_replicas()
        .find(|it| !draft.is_live(it.node) || !can_replace(shard, *it))
        .map(Hold::ReadReplicaBehind)
}

fn add_missing(draft: &Draft<'_>, shard: &ShardView, wanted: &ReadReplicas) -> Decision {
    let (label, kept) = (&wanted.label, counted(draft, shard, wanted));
    let (count, needed) = (kept.len(), draft.view.needed_count(shard, wanted, draft.policy));
    if count >= needed && draft.view.nodes.values().any(|node| label.is_on(&node.labels)) {
        return Ok(None);
    }
    let targets = read_targets(draft, shard, label, &kept);
    let to = targets
        .map_err(|excluded| Hold::NoReadNode { label: label.clone(), count, needed, excluded })?
        .best()?;
    let reason = format!("it has {count} of {needed} on {label}");
    Ok(Some(Proposal { action: Action::AddReadReplica { to }, reason }))
}

fn remove_unneeded(draft: &Draft<'_>, shard: &ShardView, wanted: &[ReadReplicas]) -> Decision {
    let is_needed = |replica: &Replica| {
        wanted.iter().any(|one| {
            let kept = counted(draft, shard, one);
            kept.contains(&replica.node) && kept.len() <= draft.view.needed_count(shard, one, draft.policy)
        })
    };
    let unneeded = shard.descriptor.read_replicas().filter(|replica| !is_needed(replica));
    let Some(worst) = unneeded.max_by_key(|replica| removal_priority(draft, shard, replica)) else {
        return Ok(None);
    };
    let has_same_label = |other: &Replica| {
        wanted.iter().any(|one| [worst, *other].iter().all(|it| draft.view.has_label(it.node, &one.label)))
    };
    let mut successors = shard.descriptor.read_replicas().filter(|it| *it != worst && has_same_label(it));
    let filling = successors.find(|it| draft.is_live(it.node) && !shard.is_filled(it.id));
    if let Some(filling) = filling.filter(|_| shard.is_filled(worst.id)) {
        return Err(Hold::ReadReplicaBehind(filling));
    }
    let reason = match draft.view.nodes.get(&worst.node).and_then(|node| why_vacated(shard, node)) {
        Some(why) => format!("{} {why}", worst.node),
        None => "the rule does not ask for it".to_owned(),
    };
    Ok(Some(remove(worst, reason)))
}

/// The nodes with the label on which a read replica of the shard stays.
fn counted(draft: &Draft<'_>, shard: &ShardView, wanted: &ReadReplicas) -> Vec<NodeId> {
    let nodes = shard.descriptor.read_replicas().filter_map(|replica| draft.view.nodes.get(&replica.node));
    let staying = nodes.filter(|node| node.keeps(shard.descriptor.id, draft.policy));
    staying.filter(|node| wanted.label.is_on(&node.labels)).map(|node| node.id).collect()
}

/// The greatest is removed first.
fn removal_priority(draft: &Draft<'_>, shard: &ShardView, replica: &Replica) -> impl Ord + use<> {
    let node = draft.view.nodes.get(&replica.node);
    let nodes: Vec<NodeId> = shard.descriptor.read_replicas().map(|replica| replica.node).collect();
    (
        node.is_some_and(|node| why_vacated(shard, node).is_some()),
        !draft.is_live(replica.node),
        !can_replace(shard, *replica),
        replicas_in_zone(draft, draft.rule(shard), &nodes, replica.node),
        replica.id,
    )
}
