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
    let live = shard.voters().filter(|voter| draft.is_live(voter.node));
    live.count() as i64 - (shard.voters().count() / 2 + 1) as i64
}

/// Repair: as many replicas as the rule requires, and none on a dead node.
pub(super) fn repair(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    if let Some(learner) = shard.learner() {
        return match draft.health(learner.node) {
            Health::Dead => Ok(Some(remove(learner, format!("{} is dead", learner.node)))),
            Health::Up | Health::WrongClock | Health::Slow | Health::Suspect => Err(Hold::Learner(learner)),
        };
    }
    let (voters, wanted) = (nodes(shard), draft.rule(shard).replicas);
    let mut dead = shard.voters();
    let dead = dead.find(|voter| draft.health(voter.node) == Health::Dead);
    if let Some(dead) = dead.filter(|_| !has_surplus(draft, shard)) {
        let reason = match draft.view.nodes.get(&dead.node) {
            Some(node) if node.is_replaced => format!("another node has the name and address of {}", node.id),
            Some(node) => format!("no report from {} for {} s", node.id, node.silent_for.as_secs()),
            None => format!("{} is no longer a member", dead.node),
        };
        return replace(draft, shard, dead, reason);
    }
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
    let (voters, wanted) = (nodes(shard), draft.rule(shard).replicas);
    let is_parted = draft.view.wanted_bound(&shard.descriptor.range).is_none();
    if !has_surplus(draft, shard) || !(is_parted || shard.is_placement()) {
        return Ok(None);
    }
    check_no_learner(shard)?;
    let worst = shard.voters().max_by_key(|voter| removal_priority(draft, shard, &voters, voter));
    let worst = worst.expect("a shard with surplus replicas has voters");
    let left = without(&voters, worst.node);
    let live = left.iter().filter(|node| draft.is_live(**node)).count();
    // Do not remove a reachable replica while it is uncertain whether an unreachable one will return.
    let majority = left.len() / 2 + 1;
    let needed = match draft.is_live(worst.node) {
        true => majority.max(wanted),
        false => majority,
    };
    if live < needed {
        let left = left.len();
        return Err(Hold::TooFewReachable { live, left });
    }
    let reason = replicas_instead_of(voters.len(), wanted);
    Ok(Some(remove(worst, reason)))
}

/// Vacate: no replica on a node that is being decommissioned or whose role excludes it.
pub(super) fn vacate(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    if has_surplus(draft, shard) {
        return Ok(None);
    }
    let leaving = |voter: &Replica| why_vacated(shard, draft.view.nodes.get(&voter.node)?);
    let mut voters = shard.voters();
    let Some((voter, why)) = voters.find_map(|voter| leaving(&voter).map(|why| (voter, why))) else {
        return Ok(None);
    };
    check_no_learner(shard)?;
    replace(draft, shard, voter, format!("{} {why}", voter.node))
}

/// Obey: no replica on a node that the rule excludes.
pub(super) fn obey(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    if has_surplus(draft, shard) {
        return Ok(None);
    }
    let rule = draft.rule(shard);
    let excluded_by = |voter: &Replica| Excluded::by_labels(rule, &draft.view.nodes.get(&voter.node)?.labels);
    let mut voters = shard.voters();
    let excluded = voters.find_map(|voter| excluded_by(&voter).map(|why| (voter, why)));
    let Some((voter, why)) = excluded else {
        return Ok(None);
    };
    check_no_learner(shard)?;
    let reason = format!("{} {why}", voter.node);
    replace(draft, shard, voter, reason)
}

/// Spread: no two replicas in one zone if another zone is available.
pub(super) fn spread(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    if has_surplus(draft, shard) {
        return Ok(None);
    }
    let (rule, voters) = (draft.rule(shard), nodes(shard));
    let replicas_in_zone = |voter: &Replica| replicas_in_zone(draft, rule, &voters, voter.node);
    let mut crowded: Vec<Replica> = shard.voters().filter(|voter| replicas_in_zone(voter) > 0).collect();
    if crowded.is_empty() {
        return Ok(None);
    }
    check_no_learner(shard)?;
    // Move followers before the leader, and older replicas before newer ones.
    crowded.sort_by_key(|voter| {
        let leads = shard.leader == Some(voter.id);
        (Reverse(replicas_in_zone(voter)), leads, voter.id)
    });
    let mut hold = Hold::NoZone { replicas: crowded.first().map_or(0, replicas_in_zone) + 1 };
    for voter in crowded {
        let kept = without(&voters, voter.node);
        let targets = targets_with_spare_space(draft, shard, &kept)?;
        if targets.replicas_in_zone >= replicas_in_zone(&voter) {
            continue;
        }
        if shard.moved_recently(voter.id, draft.policy) {
            hold = Hold::RecentChange;
            continue;
        }
        let to = targets.best()?;
        let zone = draft.view.nodes.get(&voter.node);
        let zone = zone.and_then(|node| rule.zone(&node.labels)).unwrap_or("");
        let (name, both) = (&rule.spread, replicas_in_zone(&voter) + 1);
        return Ok(Some(Proposal {
            action: Action::Move { from: voter, to },
            reason: format!("{both} replicas are in {name}={zone}"),
        }));
    }
    Err(hold)
}

/// A replica that is being added must be finished first: the shard's leader rejects other changes until then.
pub(super) fn check_no_learner(shard: &ShardView) -> Result<(), Hold> {
    let learner = shard.learner();
    learner.map_or(Ok(()), |learner| Err(Hold::Learner(learner)))
}

/// Whether the shard has more replicas than its rule requires. Removing the surplus comes first.
pub(super) fn has_surplus(draft: &Draft<'_>, shard: &ShardView) -> bool {
    shard.voters().count() > draft.rule(shard).replicas
}

pub(super) fn nodes(shard: &ShardView) -> Vec<NodeId> {
    shard.voters().map(|voter| voter.node).collect()
}

pub(super) fn without(nodes: &[NodeId], left_out: NodeId) -> Vec<NodeId> {
    let kept = nodes.iter().copied();
    kept.filter(|node| *node != left_out).collect()
}

fn replace(draft: &Draft<'_>, shard: &ShardView, from: Replica, reason: String) -> Decision {
    let kept = without(&nodes(shard), from.node);
    place_voter(draft, shard, &kept, |to| Proposal { action: Action::Move { from, to }, reason })
}

/// Proposes a voter on the best node. If the only suitable nodes have read replicas, one of these is removed first.
fn place_voter(
    draft: &Draft<'_>,
    shard: &ShardView,
    kept: &[NodeId],
    on: impl FnOnce(NodeId) -> Proposal,
) -> Decision {
    match targets_with_fallback(draft, shard, kept) {
        Ok(targets) => Ok(Some(on(targets.best()?))),
        Err(hold) => {
            let read_replica = replaceable_read_replica(draft, shard).ok_or(hold)?;
            Ok(Some(remove(read_replica, format!("a voter needs {}", read_replica.node))))
        }
    }
}

pub(super) fn remove(replica: Replica, reason: String) -> Proposal {
    Proposal { action: Action::Remove { replica }, reason }
}

pub(super) fn why_vacated(shard: &ShardView, node: &NodeView) -> Option<Unfit> {
    if !node.is_for(shard.descriptor.id) {
        return Some(Unfit::Role(node.role));
    }
    match node.duty {
        Duty::Leave => Some(Unfit::Leaving),
        Duty::Serve | Duty::Drain => None,
    }
}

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
