//! On which nodes the replicas of a shard should be. Pure.
//!
//! The check for each goal examines one shard and returns at most one action; the order of the goals decides
//! when several apply. A replica is replaced rather than removed: the old one is removed once the new one
//! exists. Only replicas beyond the number that the rule requires are removed directly, and only if enough of
//! the remaining ones are reachable.
//!
//! Goals do not undo each other's actions. A node chosen for a replica satisfies all goals at once: it is in
//! the zone with the fewest replicas, the rule permits it, and it is healthy if any suitable node is. So a
//! replica is moved again only after a change of the cluster.

use std::cmp::Reverse;

use quorate_base::types::NodeId;
use quorate_base::types::node::Duty;
use quorate_base::types::operator::Action;
use quorate_base::types::rule::Rule;
use quorate_base::types::shard::Replica;

use crate::placement::node::{Health, NodeView, Unfit};
use crate::placement::plan::draft::{Decision, Draft, Proposal};
use crate::placement::plan::hold::{Excluded, Hold, replicas_instead_of};
use crate::placement::plan::targets::{
    replaceable_read_replica, replicas_in_zone, targets_with_fallback, targets_with_spare_space,
};
use crate::placement::shard::ShardView;

/// How many replicas can fail before the majority is lost; negative when it is lost already.
pub(super) fn tolerated_failures(draft: &Draft<'_>, shard: &ShardView) -> i64 {
    let live = shard.voters().filter(|voter| draft.is_live(voter.node)).count();
    let majority = shard.voters().count() / 2 + 1;
    live as i64 - majority as i64
}

/// Repair: as many replicas as the rule requires, and none on a dead node.
pub(super) fn repair(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    if let Some(learner) = shard.learner() {
        return match draft.health(learner.node) {
            Health::Dead => Ok(Some(remove(learner, format!("{} is dead", learner.node)))),
            Health::Up | Health::WrongClock | Health::Slow | Health::Suspect => Err(Hold::Learner(learner)),
        };
    }

    let dead = shard.voters().find(|voter| draft.health(voter.node) == Health::Dead);
    if let Some(dead) = dead
        && !has_surplus(draft, shard)
    {
        return replace(draft, shard, dead, why_dead(draft, dead.node));
    }

    let voters = nodes(shard);
    let wanted = draft.rule(shard).replicas;
    if voters.len() < wanted {
        let reason = replicas_instead_of(voters.len(), wanted);
        return place_voter(draft, shard, &voters, |to| Proposal { action: Action::Add { to }, reason });
    }

    match voters.iter().find_map(|voter| not_reporting(draft, *voter)) {
        Some(hold) => Err(hold),
        None => Ok(None),
    }
}

/// Reduce: no more replicas than the rule requires. If the keys of two rules are in one shard, the shard is
/// split first, since the other rule may require more replicas.
pub(super) fn reduce(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    let must_split_first =
        draft.view.wanted_bound(&shard.descriptor.range).is_some() && !shard.is_placement();
    if !has_surplus(draft, shard) || must_split_first {
        return Ok(None);
    }
    check_no_learner(shard)?;

    let voters = nodes(shard);
    let wanted = draft.rule(shard).replicas;
    let worst = shard.voters().max_by_key(|voter| removal_priority(draft, shard, &voters, voter));
    let worst = worst.expect("a shard with surplus replicas has voters");
    let kept = without(&voters, worst.node);

    // Do not remove a reachable replica while it is uncertain whether an unreachable one will return.
    let majority = kept.len() / 2 + 1;
    let needed = if draft.is_live(worst.node) { majority.max(wanted) } else { majority };
    let live = kept.iter().filter(|node| draft.is_live(**node)).count();
    if live < needed {
        return Err(Hold::TooFewReachable { live, left: kept.len() });
    }

    let reason = replicas_instead_of(voters.len(), wanted);
    Ok(Some(remove(worst, reason)))
}

/// Vacate: no replica on a node that is being decommissioned or whose role excludes it.
pub(super) fn vacate(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    if has_surplus(draft, shard) {
        return Ok(None);
    }

    for voter in shard.voters() {
        if let Some(node) = draft.view.nodes.get(&voter.node)
            && let Some(why) = why_vacated(shard, node)
        {
            check_no_learner(shard)?;
            return replace(draft, shard, voter, format!("{} {why}", voter.node));
        }
    }
    Ok(None)
}

/// Obey: no replica on a node that the rule excludes.
pub(super) fn obey(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    if has_surplus(draft, shard) {
        return Ok(None);
    }

    let rule = draft.rule(shard);
    for voter in shard.voters() {
        if let Some(node) = draft.view.nodes.get(&voter.node)
            && let Some(why) = Excluded::by_labels(rule, &node.labels)
        {
            check_no_learner(shard)?;
            return replace(draft, shard, voter, format!("{} {why}", voter.node));
        }
    }
    Ok(None)
}

/// Spread: no two replicas in one zone if another zone is available.
pub(super) fn spread(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    if has_surplus(draft, shard) {
        return Ok(None);
    }

    let rule = draft.rule(shard);
    let voters = nodes(shard);
    let others_in_zone = |voter: &Replica| replicas_in_zone(draft, rule, &voters, voter.node);
    let mut crowded: Vec<Replica> = shard.voters().filter(|voter| others_in_zone(voter) > 0).collect();
    if crowded.is_empty() {
        return Ok(None);
    }
    check_no_learner(shard)?;

    // Begin with the most crowded zone. Move followers before the leader, and older replicas before newer ones.
    crowded.sort_by_key(|voter| {
        let leads = shard.leader == Some(voter.id);
        (Reverse(others_in_zone(voter)), leads, voter.id)
    });

    let mut hold = Hold::NoZone { replicas: crowded.first().map_or(0, others_in_zone) + 1 };
    for voter in crowded {
        let kept = without(&voters, voter.node);
        let targets = targets_with_spare_space(draft, shard, &kept)?;
        if targets.replicas_in_zone >= others_in_zone(&voter) {
            continue;
        }
        if shard.moved_recently(voter.id, draft.policy) {
            hold = Hold::RecentChange;
            continue;
        }

        let to = targets.best()?;
        let node = draft.view.nodes.get(&voter.node);
        let zone = node.and_then(|node| rule.zone(&node.labels)).unwrap_or("");
        let count = others_in_zone(&voter) + 1;
        return Ok(Some(Proposal {
            action: Action::Move { from: voter, to },
            reason: format!("{count} replicas are in {}={zone}", rule.spread),
        }));
    }
    Err(hold)
}

/// A replica that is being added must be finished first: the shard's leader rejects other changes until then.
pub(super) fn check_no_learner(shard: &ShardView) -> Result<(), Hold> {
    match shard.learner() {
        Some(learner) => Err(Hold::Learner(learner)),
        None => Ok(()),
    }
}

/// Whether the shard has more replicas than its rule requires. Removing the surplus comes first.
pub(super) fn has_surplus(draft: &Draft<'_>, shard: &ShardView) -> bool {
    shard.voters().count() > draft.rule(shard).replicas
}

/// The nodes of the shard's voters.
pub(super) fn nodes(shard: &ShardView) -> Vec<NodeId> {
    shard.voters().map(|voter| voter.node).collect()
}

pub(super) fn without(nodes: &[NodeId], left_out: NodeId) -> Vec<NodeId> {
    nodes.iter().copied().filter(|node| *node != left_out).collect()
}

fn replace(draft: &Draft<'_>, shard: &ShardView, from: Replica, reason: String) -> Decision {
    let kept = without(&nodes(shard), from.node);
    place_voter(draft, shard, &kept, |to| Proposal { action: Action::Move { from, to }, reason })
}

/// Proposes a voter on the best node. If the only suitable nodes have read replicas, one read replica is removed first.
fn place_voter(
    draft: &Draft<'_>,
    shard: &ShardView,
    kept: &[NodeId],
    propose: impl FnOnce(NodeId) -> Proposal,
) -> Decision {
    match targets_with_fallback(draft, shard, kept) {
        Ok(targets) => Ok(Some(propose(targets.best()?))),
        Err(hold) => {
            let read_replica = replaceable_read_replica(draft, shard).ok_or(hold)?;
            Ok(Some(remove(read_replica, format!("a voter needs {}", read_replica.node))))
        }
    }
}

pub(super) fn remove(replica: Replica, reason: String) -> Proposal {
    Proposal { action: Action::Remove { replica }, reason }
}

/// Why a replica of the shard must leave the node; `None` if its role and duty let the replica stay.
pub(super) fn why_vacated(shard: &ShardView, node: &NodeView) -> Option<Unfit> {
    if !node.is_for(shard.descriptor.id) {
        return Some(Unfit::Role(node.role));
    }
    match node.duty {
        Duty::Leave => Some(Unfit::Leaving),
        Duty::Serve | Duty::Drain => None,
    }
}

fn why_dead(draft: &Draft<'_>, dead: NodeId) -> String {
    match draft.view.nodes.get(&dead) {
        Some(node) if node.is_replaced => format!("another node has the name and address of {}", node.id),
        Some(node) => format!("no report from {} for {} s", node.id, node.silent_for.as_secs()),
        None => format!("{dead} is no longer a member"),
    }
}

/// The reason to wait for a node that has stopped reporting, but does not count as dead yet.
fn not_reporting(draft: &Draft<'_>, node: NodeId) -> Option<Hold> {
    match draft.health(node) {
        Health::Up | Health::WrongClock | Health::Slow | Health::Dead => None,
        Health::Suspect => Some(Hold::Silent {
            node,
            silent_for: draft.view.nodes.get(&node)?.silent_for,
            replace_after: draft.policy.replace_after,
        }),
    }
}

/// Compares replicas for removal; the greatest is removed. Each criterion decides only between equals in the
/// previous ones.
fn removal_priority(
    draft: &Draft<'_>,
    shard: &ShardView,
    voters: &[NodeId],
    voter: &Replica,
) -> impl Ord + use<> {
    let rule: &Rule = draft.rule(shard);
    let node = draft.view.nodes.get(&voter.node);
    let health = draft.health(voter.node);

    (
        health == Health::Dead,
        node.is_some_and(|node| why_vacated(shard, node).is_some()),
        node.is_some_and(|node| rule.refusal(&node.labels).is_some()),
        health == Health::Suspect,
        replicas_in_zone(draft, rule, voters, voter.node),
        // The target of a failed move must not replace a voter that works.
        shard.rejected_by.contains(&voter.node),
        !shard.moved_recently(voter.id, draft.policy),
        matches!(health, Health::Slow | Health::WrongClock),
        shard.leader != Some(voter.id),
        voter.id,
    )
}
