//! When two neighbouring shards are merged, and how their replicas get to the same nodes. Pure.
//!
//! Two neighbours form a *pair* if both have been small and idle for some time and are still small together.
//! Pairs are formed in key order and each shard is in at most one. So of three neighbours the first two are
//! merged, and the third follows once the result has been idle long enough. If both shards of a pair are on
//! the same nodes, the left one absorbs the right one. Otherwise the replicas of the smaller one move to the
//! nodes of the other first, one at a time: the voters, and then the read replicas.
//!
//! Neighbours on the same nodes also form a pair under load, if together they are a small part of a node's load. Their writes
//! then share log entries. Neighbours on different nodes do not move until they are idle, so that a daily
//! peak copies nothing. Neighbours of a confirmed run form a pair with any load: see `runs.rs`.
//!
//! **Merging does not conflict with other goals.** Two neighbours only form a pair if all moves are possible:
//! each node is suitable and has enough disk space, and no move increases the number of replicas in a zone.
//! Operators in progress count as done, so they do not change the pairs. The shards of a pair are not moved
//! for balancing. A merged shard is far from the split thresholds, and shards with different rules never form
//! a pair.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::types::operator::{Action, Goal, Operator};
use quorate_base::types::{Key, NodeId, ReplicaKind, ShardId};

use crate::placement::plan::draft::{Decision, Draft, Proposal};
use crate::placement::plan::hold::{Excluded, Finding, Hold, Unit};
use crate::placement::plan::leaders::leader;
use crate::placement::plan::read_replicas::check_read_replicas_caught_up;
use crate::placement::plan::replicas::{check_no_learner, without};
use crate::placement::plan::runs::Run;
use crate::placement::plan::split_load::SHARD_CORES_MAX;
use crate::placement::plan::targets::{exclusion_with_spare_space, read_exclusion, replicas_in_zone};
use crate::placement::shard::ShardView;

/// The share of a node's mean load up to which shards are merged. A split needs twice as much.
const MEAN_LOAD_SHARE_MAX: f64 = 0.25;

/// Two neighbours that can be merged.
#[derive(Clone, Copy)]
struct Pair<'a> {
    left: &'a ShardView,
    right: &'a ShardView,
}

/// The move of one replica between two nodes.
#[derive(Clone, Copy)]
struct Relocation {
    from: NodeId,
    to: NodeId,
}

/// Merge: no more shards than necessary.
pub(super) fn merge(draft: &mut Draft<'_>) {
    let pairs = pairs(draft);
    for pair in &pairs {
        plan_pair(draft, *pair);
    }

    let mut shards = draft.view.shards.values();
    let explained = shards.find(|shard| draft.explains(shard) && !draft.is_occupied(shard));
    if let Some(shard) = explained
        && !pairs.iter().any(|pair| pair.contains(shard))
    {
        let finding = why_unpaired(draft, shard);
        draft.note(shard, Goal::Merge, finding);
    }
}

/// Shards that must not be moved for balancing, since they will be merged.
pub(super) fn shards_in_pairs(draft: &Draft<'_>) -> BTreeSet<ShardId> {
    let both = |pair: Pair<'_>| [pair.left, pair.right].map(|shard| shard.descriptor.id);
    pairs(draft).into_iter().flat_map(both).chain(draft.runs.keys().copied()).collect()
}

impl<'a> Pair<'a> {
    fn contains(self, shard: &ShardView) -> bool {
        self.is_left(shard) || shard.descriptor.id == self.right.descriptor.id
    }

    fn is_left(self, shard: &ShardView) -> bool {
        shard.descriptor.id == self.left.descriptor.id
    }

    /// The smaller shard, which is faster to move, and the other one.
    fn mover_and_other(self) -> (&'a ShardView, &'a ShardView) {
        if self.left.bytes < self.right.bytes { (self.left, self.right) } else { (self.right, self.left) }
    }

    fn bytes(self) -> u64 {
        self.left.bytes + self.right.bytes
    }

    fn cost(self, draft: &Draft<'_>) -> u64 {
        self.left.load.cost(draft.policy) + self.right.load.cost(draft.policy)
    }

    /// The size limit. It can be higher for shards on the same nodes: large shards are not worth moving for a
    /// merge.
    fn bytes_max(self, draft: &Draft<'_>) -> u64 {
        let max = draft.policy.merge_bytes_max().unwrap_or(0);
        if are_on_same_nodes(draft, self.left, self.right) {
            max.max(draft.policy.merge_in_place_bytes)
        } else {
            max
        }
    }

    /// The run with both shards, if it may be merged now.
    fn confirmed_run<'d>(self, draft: &'d Draft<'_>) -> Option<&'d Run> {
        let run = draft.run_with(self.left).filter(|run| run.is_confirmed)?;
        let is_ready = |shard| draft.run_with(shard) == Some(run) && has_kept_range(draft, shard);
        (is_ready(self.left) && is_ready(self.right) && are_on_same_nodes(draft, self.left, self.right))
            .then_some(run)
    }

    /// Whether both may be merged although they are not idle.
    fn fits_under_load(self, draft: &Draft<'_>) -> bool {
        let policy = draft.policy;
        let is_small = policy.merge_under_load_bytes.is_some_and(|max| self.bytes() <= max);
        let are_idle = draft.load(self.left).is_idle() && draft.load(self.right).is_idle();
        if !is_small
            || are_idle
            || !is_steady_under_load(draft, self.left)
            || !is_steady_under_load(draft, self.right)
            || !are_on_same_nodes(draft, self.left, self.right)
        {
            return false;
        }

        // Both the short-term and the long-term average must fit.
        let long_term_operations = self.left.work.cost(policy) + self.right.work.cost(policy);
        let operations = self.cost(draft).max(long_term_operations);

        // Any of the voters may lead the merged shard, so the smallest node sets the limit.
        let sizes = self.left.voters().filter_map(|voter| Some(draft.forecasts.get(&voter.node)?.size));
        let smallest_size = sizes.fold(f64::MAX, f64::min);
        let max = MEAN_LOAD_SHARE_MAX * draft.mean_load(self.left) * smallest_size;

        let leader_cores = leader(draft, self.left).and_then(|(_, forecast)| forecast.cores_for(operations));
        let is_far_from_split = match leader_cores {
            Some(cores) if !policy.has_fixed_split_load => cores <= SHARD_CORES_MAX / 2.0,
            Some(_) | None => operations <= policy.split_operations / 2,
        };
        operations as f64 <= max && is_far_from_split
    }

    /// Size and load of both together, as text.
    fn describe_total(self, draft: &Draft<'_>) -> String {
        if let Some(run) = self.confirmed_run(draft) {
            return run.to_string();
        }
        if self.fits_under_load(draft) {
            let bytes = Unit::Bytes.of(self.bytes());
            return format!(
                "together {bytes} and {} operations/s, at most a quarter of a node's mean load",
                self.cost(draft)
            );
        }

        let max = Unit::Bytes.of(self.bytes_max(draft));
        format!(
            "together {} and {} operations/s, the limits are {max} and {} operations/s",
            Unit::Bytes.of(self.bytes()),
            self.cost(draft),
            draft.policy.merge_operations_max()
        )
    }
}

/// Whether the cluster has load, and the shard has kept its range for long enough.
fn is_steady_under_load(draft: &Draft<'_>, shard: &ShardView) -> bool {
    draft.scale.has_load() && has_kept_range(draft, shard)
}

fn has_kept_range(draft: &Draft<'_>, shard: &ShardView) -> bool {
    shard.measured_for >= Some(draft.policy.merge_sustained)
}

/// All pairs in key order.
fn pairs<'a>(draft: &Draft<'a>) -> Vec<Pair<'a>> {
    if draft.policy.merge_bytes.is_none() {
        return Vec::new();
    }

    let starts = draft.view.shards_by_start();
    let mut pairs: Vec<Pair<'a>> = Vec::new();
    let mut absorbed = BTreeSet::new();
    for left in starts.values().copied() {
        // Excludes most shards at low cost.
        let may_merge = left.is_quiet(draft.policy)
            || is_steady_under_load(draft, left)
            || draft.run_with(left).is_some();
        if !may_merge || absorbed.contains(&left.descriptor.id) {
            continue;
        }

        let Some(right) = right_neighbour(&starts, left) else { continue };
        let pair = Pair { left, right };
        if check_pair(draft, pair).is_ok() {
            absorbed.insert(right.descriptor.id);
            pairs.push(pair);
        }
    }
    pairs
}

pub(super) fn right_neighbour<'a>(
    starts: &BTreeMap<&Key, &'a ShardView>,
    left: &ShardView,
) -> Option<&'a ShardView> {
    let end = left.descriptor.range.end.as_ref()?;
    let right = *starts.get(end)?;
    if right.descriptor.id == left.descriptor.id {
        return None;
    }
    Some(right)
}

/// Whether two neighbours form a pair. If not, returns the finding for the left one.
fn check_pair(draft: &Draft<'_>, pair: Pair<'_>) -> Result<(), Finding> {
    let finding_for = |shard: &ShardView, hold| {
        let held = Finding::Held(hold);
        if pair.is_left(shard) { held } else { Finding::Neighbour(shard.descriptor.id, Box::new(held)) }
    };

    let must_be_idle = pair.confirmed_run(draft).is_none() && !pair.fits_under_load(draft);
    if must_be_idle {
        check_size_and_load(draft, pair).map_err(Finding::Held)?;
    }
    check_keys(draft, pair).map_err(Finding::Held)?;
    check_bounds(draft, pair).map_err(Finding::Held)?;

    for shard in [pair.left, pair.right] {
        let needed = draft.policy.merge_sustained;
        if must_be_idle && shard.quiet_for < needed {
            return Err(finding_for(shard, Hold::QuietTooShort { quiet_for: shard.quiet_for, needed }));
        }
        check_shard(draft, shard).map_err(|hold| finding_for(shard, hold))?;
    }

    let (mover, other) = pair.mover_and_other();
    relocations_to(draft, mover, other).map_err(|hold| finding_for(mover, hold))?;
    Ok(())
}

fn check_size_and_load(draft: &Draft<'_>, pair: Pair<'_>) -> Result<(), Hold> {
    let with = pair.right.descriptor.id;
    let bytes = pair.bytes();
    let max = pair.bytes_max(draft);
    if bytes > max {
        return Err(Hold::TooBig { with, bytes, max });
    }

    let operations = pair.cost(draft);
    let max = draft.policy.merge_operations_max();
    if operations > max {
        return Err(Hold::TooBusy { with, operations, max });
    }
    Ok(())
}

fn check_keys(draft: &Draft<'_>, pair: Pair<'_>) -> Result<(), Hold> {
    let keys = pair.left.keys + pair.right.keys;
    let max = draft.policy.merge_keys_max();
    if keys > max {
        return Err(Hold::TooManyKeys { with: pair.right.descriptor.id, keys, max });
    }
    Ok(())
}

fn check_bounds(draft: &Draft<'_>, pair: Pair<'_>) -> Result<(), Hold> {
    let mut both = pair.left.descriptor.range.clone();
    both.end.clone_from(&pair.right.descriptor.range.end);
    match draft.view.wanted_bound(&both) {
        Some(bound) => Err(Hold::SplitBound { with: pair.right.descriptor.id, bound: bound.to_string() }),
        None => Ok(()),
    }
}

/// Whether a shard can be merged with any neighbour.
fn check_shard(draft: &Draft<'_>, shard: &ShardView) -> Result<(), Hold> {
    if !draft.is_led(shard) {
        return Err(Hold::NoLeader);
    }

    // While the shard has an operator, a replica that is still catching up is expected.
    if draft.operator(shard).is_none() {
        check_no_learner(shard)?;
        check_read_replicas_caught_up(draft, shard)?;
    }

    let nodes = nodes_after_operator(draft, shard, ReplicaKind::Voter);
    let wanted = draft.rule(shard).replicas;
    if nodes.len() != wanted {
        return Err(Hold::WrongReplicaCount { replicas: nodes.len(), wanted });
    }

    for node in nodes {
        let forecast = draft.forecasts.get(&node).ok_or(Hold::NotMember(node))?;
        forecast.fitness(shard).map_err(|unfit| Hold::Unfit(node, unfit))?;
    }
    Ok(())
}

/// The nodes that will have the shard's replicas of one kind once its current operator is done.
fn nodes_after_operator(draft: &Draft<'_>, shard: &ShardView, kind: ReplicaKind) -> Vec<NodeId> {
    let replicas = shard.voters().chain(shard.descriptor.read_replicas());
    let mut nodes: BTreeSet<NodeId> =
        replicas.filter(|replica| replica.id.kind() == kind).map(|replica| replica.node).collect();

    if let Some(Operator { action, .. }) = draft.operator(shard) {
        if let Action::Remove { replica } | Action::Move { from: replica, .. } = action {
            nodes.remove(&replica.node);
        }
        if let Some((to, added_kind)) = action.new_replica()
            && added_kind == kind
        {
            nodes.insert(to);
        }
    }
    nodes.into_iter().collect()
}

/// Whether both shards will have replicas, of either kind, on the same nodes. That is enough for a merge: the
/// left shard decides which of these nodes have voters.
pub(super) fn are_on_same_nodes(draft: &Draft<'_>, one: &ShardView, other: &ShardView) -> bool {
    let nodes = |shard| -> BTreeSet<NodeId> {
        let kinds = [ReplicaKind::Voter, ReplicaKind::ReadReplica].into_iter();
        kinds.flat_map(|kind| nodes_after_operator(draft, shard, kind)).collect()
    };
    nodes(one) == nodes(other)
}

/// The moves that bring the replicas of one shard to the nodes of the other, in order. Empty if they are
/// there already.
fn relocations_to(draft: &Draft<'_>, mover: &ShardView, other: &ShardView) -> Result<Vec<Relocation>, Hold> {
    if are_on_same_nodes(draft, mover, other) {
        return Ok(Vec::new());
    }

    let voters = voter_relocations(draft, mover, other)?;
    let read_replicas = read_replica_relocations(draft, mover, other)?;
    Ok([voters, read_replicas].concat())
}

/// Each read replica moves to a node that counts for the same labels of the rule.
fn read_replica_relocations(
    draft: &Draft<'_>,
    mover: &ShardView,
    other: &ShardView,
) -> Result<Vec<Relocation>, Hold> {
    let here = nodes_after_operator(draft, mover, ReplicaKind::ReadReplica);
    let there = nodes_after_operator(draft, other, ReplicaKind::ReadReplica);
    let mut leaving = without_all(&here, &there);

    let wanted = draft.view.wanted_read_replicas(mover, draft.policy);
    let keeps_labels = |from, to| Excluded::instead_of(draft.view, &wanted, from, to).is_none();

    let mut relocations = Vec::new();
    for to in without_all(&there, &here) {
        if let Some(forecast) = draft.forecasts.get(&to)
            && let Some(why) = read_exclusion(draft, mover, forecast)
        {
            return Err(Hold::NoNode(vec![(to, why)]));
        }

        let has_same_labels = |from: &NodeId| keeps_labels(*from, to) && keeps_labels(to, *from);
        let Some(index) = leaving.iter().position(has_same_labels) else {
            return Err(Hold::ReadReplicasDiffer(other.descriptor.id));
        };
        let from = leaving.remove(index);
        relocations.push(Relocation { from, to });
    }

    if !leaving.is_empty() {
        return Err(Hold::ReadReplicasDiffer(other.descriptor.id));
    }
    Ok(relocations)
}

fn voter_relocations(
    draft: &Draft<'_>,
    mover: &ShardView,
    other: &ShardView,
) -> Result<Vec<Relocation>, Hold> {
    let mut here = nodes_after_operator(draft, mover, ReplicaKind::Voter);
    let there = nodes_after_operator(draft, other, ReplicaKind::Voter);

    let mut leaving: Vec<NodeId> = without_all(&here, &there);
    // The leader moves last.
    leaving.sort_by_key(|node| mover.leading().is_some_and(|leading| leading.node == *node));

    let mut arriving: Vec<NodeId> = without_all(&there, &here);
    for node in &arriving {
        if let Some(forecast) = draft.forecasts.get(node)
            && let Some(why) = exclusion_with_spare_space(draft, mover, forecast)
        {
            return Err(Hold::NoNode(vec![(*node, why)]));
        }
    }

    let mut relocations = Vec::new();
    while !arriving.is_empty() {
        let Relocation { from, to } = next_relocation(draft, mover, &here, &leaving, &arriving)?;
        leaving.retain(|node| *node != from);
        arriving.retain(|node| *node != to);
        here.retain(|node| *node != from);
        here.push(to);
        relocations.push(Relocation { from, to });
    }
    Ok(relocations)
}

/// Finds a move that does not increase the number of replicas in a zone.
fn next_relocation(
    draft: &Draft<'_>,
    mover: &ShardView,
    here: &[NodeId],
    leaving: &[NodeId],
    arriving: &[NodeId],
) -> Result<Relocation, Hold> {
    let rule = draft.rule(mover);
    for from in leaving {
        let kept = without(here, *from);
        let kept_in_zone = |node: NodeId| replicas_in_zone(draft, rule, &kept, node);
        let to = arriving.iter().find(|to| kept_in_zone(**to) <= kept_in_zone(*from));
        if let Some(to) = to {
            return Ok(Relocation { from: *from, to: *to });
        }
    }

    let fullest = arriving.iter().map(|to| replicas_in_zone(draft, rule, here, *to)).max();
    Err(Hold::NoZone { replicas: fullest.unwrap_or(0) + 1 })
}

fn without_all(nodes: &[NodeId], left_out: &[NodeId]) -> Vec<NodeId> {
    nodes.iter().copied().filter(|node| !left_out.contains(node)).collect()
}

/// Plans the next action for a pair.
fn plan_pair(draft: &mut Draft<'_>, pair: Pair<'_>) {
    if draft.is_occupied(pair.left) || draft.is_occupied(pair.right) {
        note_occupied(draft, pair);
        return;
    }

    let (mover, _) = pair.mover_and_other();
    let (shard, decision) = match next_move(draft, pair) {
        Ok(None) => (pair.left, Ok(Some(absorb(draft, pair)))),
        move_or_hold => (mover, move_or_hold),
    };
    let finding = draft.decide(shard, Goal::Merge, decision);

    let other = if pair.is_left(shard) { pair.right } else { pair.left };
    draft.note(other, Goal::Merge, Finding::Neighbour(shard.descriptor.id, Box::new(finding)));
}

/// The next move towards a common set of nodes; `None` when both shards are on the same nodes.
fn next_move(draft: &Draft<'_>, pair: Pair<'_>) -> Decision {
    let (mover, other) = pair.mover_and_other();
    let Some(Relocation { from, to }) = relocations_to(draft, mover, other)?.first().copied() else {
        return Ok(None);
    };
    let from = mover.descriptor.replica_on(from);
    let from = from.expect("the shard has no operator, so its replicas are on these nodes");

    // The leadership moves with its replica, perhaps to the node that has just given it away.
    let is_recent_leader = mover.leader == Some(from.id) && mover.has_recent_leader(draft.policy);
    if mover.moved_recently(from.id, draft.policy) || is_recent_leader {
        return Err(Hold::RecentChange);
    }

    Ok(Some(Proposal {
        action: Action::Move { from, to },
        reason: format!("{} has a replica there; {}", other.descriptor.id, pair.describe_total(draft)),
    }))
}

fn absorb(draft: &Draft<'_>, pair: Pair<'_>) -> Proposal {
    let right = &pair.right.descriptor;
    Proposal {
        action: Action::Merge { right: right.id, epoch: right.epoch },
        reason: pair.describe_total(draft),
    }
}

/// Each shard of a pair waits for the operator of the other.
fn note_occupied(draft: &mut Draft<'_>, pair: Pair<'_>) {
    for (shard, other) in [(pair.left, pair.right), (pair.right, pair.left)] {
        if let Some(operator) = draft.operator(other)
            && !draft.is_occupied(shard)
        {
            let held = Finding::Held(Hold::Operator(operator.to_string()));
            let finding = Finding::Neighbour(other.descriptor.id, Box::new(held));
            draft.note(shard, Goal::Merge, finding);
        }
    }
}

/// Why a shard is in no pair. Nothing to explain for a shard that is large or busy or is the last one.
fn why_unpaired(draft: &Draft<'_>, left: &ShardView) -> Finding {
    if let Some(run) = draft.run_with(left) {
        return Finding::Held(run.hold(draft.policy));
    }
    if !left.is_quiet(draft.policy) {
        return Finding::InOrder;
    }
    let Some(right) = right_neighbour(&draft.view.shards_by_start(), left) else {
        return Finding::InOrder;
    };

    match check_pair(draft, Pair { left, right }) {
        Ok(()) => Finding::InOrder,
        Err(finding) => finding,
    }
}
