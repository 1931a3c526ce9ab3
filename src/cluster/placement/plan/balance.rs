//! Balances load and bytes between nodes when all shards meet the other goals. Pure.
//!
//! Load is balanced by transferring leadership to an existing replica, and bytes by moving followers or the only replica of a
//! shard. The leaders of idle shards are balanced by their number. Replicas move for load only from a busy node
//! (`overload.rs`), and no move for bytes undoes that.
//!
//! The *level* of a node is the value that should be equal on all nodes. `here` is the source of a move, and `there`
//! is its target.
//!
//! **Balancing terminates and does not undo its own moves.** A move must bring two nodes closer together by
//! more than what it moves plus a share of the mean. Among the moves from the nodes with the highest levels, the
//! one with the greatest improvement comes first.
//! A replica could still be moved twice, since each move changes which one is best. So replicas and leaders
//! stay where they are for some time after a move. Short peaks of load move nothing.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use quorate_base::types::operator::{Action, Goal};
use quorate_base::types::outliers::BUSY_PERCENT;
use quorate_base::types::shard::Replica;
use quorate_base::types::{NodeId, ReplicaKind};

use crate::placement::plan::draft::{Draft, Forecast, Proposal};
use crate::placement::plan::hold::{Busy, Excluded, Finding, Hold, Unit};
use crate::placement::plan::leaders::{can_lead, keeps_preference, leader};
use crate::placement::plan::merge::shards_in_pairs;
use crate::placement::plan::replicas::{check_no_learner, has_surplus};
use crate::placement::plan::targets::{check_zones, exclusion};
use crate::placement::shard::ShardView;

/// The search for the best move takes no further node once it has compared this many replicas. In a large cluster, comparing all
/// for each move would cost the product of its nodes and its shards.
const COMPARED_MAX: usize = 200;
/// A shard with less than this share of the operations of an overloaded leader is not the cause of the overload.
const OVERLOADING_PERCENT_MIN: u64 = 10;

/// What is moved between two nodes.
#[derive(Clone, Copy)]
enum Movable {
    Leadership,
    IdleLeadership,
    Replica,
}

impl Movable {
    fn unit(self) -> Unit {
        match self {
            Movable::Leadership => Unit::Operations,
            Movable::IdleLeadership => Unit::Leaders,
            Movable::Replica => Unit::Bytes,
        }
    }

    /// How much a shard counts.
    fn weight(self, draft: &Draft<'_>, shard: &ShardView) -> u64 {
        match self {
            Movable::Leadership => draft.load(shard).leadership(),
            Movable::IdleLeadership => u64::from(draft.load(shard).is_idle()),
            Movable::Replica => draft.weight(shard),
        }
    }

    /// What should be equal on all nodes.
    fn level(self, forecast: &Forecast<'_>) -> f64 {
        match self {
            Movable::Leadership => forecast.load(),
            Movable::IdleLeadership => forecast.leaders as f64 / forecast.size,
            Movable::Replica => forecast.share(forecast.bytes),
        }
    }
}

/// A possible move.
struct Candidate<'a> {
    shard: &'a ShardView,
    from: Replica,
    to: NodeId,
    /// Estimates how much the move reduces the weighted sum of the squared levels.
    improvement: f64,
}

impl Candidate<'_> {
    /// The lowest shard and replica id wins a tie, so that plans are deterministic.
    fn is_better(&self, other: Option<&Candidate<'_>>) -> bool {
        let rank = |candidate: &Candidate<'_>| {
            (candidate.improvement, Reverse((candidate.shard.descriptor.id, candidate.from.id)))
        };
        other.is_none_or(|other| rank(self) > rank(other))
    }
}

/// The replicas or leaderships that a node could give away, the heaviest first.
type Offers<'a> = Vec<(&'a ShardView, Replica)>;

/// The balancing of one kind in one plan.
#[derive(Clone, Copy)]
struct Balancing {
    goal: Goal,
    kind: Movable,
    /// See [`margin`].
    margin: f64,
}

/// Balances the load of the leaders.
pub(super) fn even_load(draft: &mut Draft<'_>) {
    balance(draft, Goal::EvenLoad, Movable::Leadership);
    balance(draft, Goal::EvenLoad, Movable::IdleLeadership);
}

/// Balances the stored bytes.
pub(super) fn even_bytes(draft: &mut Draft<'_>) {
    balance(draft, Goal::EvenBytes, Movable::Replica);
}

fn balance(draft: &mut Draft<'_>, goal: Goal, kind: Movable) {
    let balancing = Balancing { goal, kind, margin: margin(draft, kind) };
    let shards = movable_shards(draft, kind);
    let offers = offers_by_node(draft, kind, &shards);

    // A move changes two levels, so a node that had no move may have one now.
    while balancing.plan_moves(draft, &offers) {}

    let explained = shards.into_iter().find(|shard| draft.explains(shard) && !draft.is_occupied(shard));
    if let Some(shard) = explained {
        let finding = why_not_moved(draft, balancing, shard);
        draft.note(shard, goal, finding);
    }
}

/// The shards that count for this kind of balance and can get an operator.
fn movable_shards<'a>(draft: &Draft<'a>, kind: Movable) -> Vec<&'a ShardView> {
    // Shards that will be merged move to their neighbour or wait for it.
    let merging = match kind {
        Movable::Leadership | Movable::IdleLeadership => BTreeSet::new(),
        Movable::Replica => shards_in_pairs(draft),
    };

    draft
        .view
        .shards
        .values()
        .filter(|shard| kind.weight(draft, shard) > 0 && !merging.contains(&shard.descriptor.id))
        .filter(|shard| draft.is_led(shard) && !draft.is_occupied(shard))
        .collect()
}

fn offers_by_node<'a>(
    draft: &Draft<'_>,
    kind: Movable,
    shards: &[&'a ShardView],
) -> BTreeMap<NodeId, Offers<'a>> {
    let mut by_node: BTreeMap<NodeId, Offers<'a>> = BTreeMap::new();
    for &shard in shards {
        for voter in movable_voters(draft, kind, shard) {
            by_node.entry(voter.node).or_default().push((shard, voter));
        }
    }

    for offers in by_node.values_mut() {
        offers.sort_by_cached_key(|(shard, _)| Reverse(kind.weight(draft, shard)));
    }
    by_node
}

/// The voters that may give their leadership away, or that may be moved.
fn movable_voters<'a>(
    draft: &Draft<'_>,
    kind: Movable,
    shard: &'a ShardView,
) -> impl Iterator<Item = Replica> + use<'a> {
    let has_one_voter = shard.voters().count() == 1;
    let has_surplus = has_surplus(draft, shard);
    shard.voters().filter(move |voter| match kind {
        Movable::Leadership | Movable::IdleLeadership => shard.leader == Some(voter.id),
        Movable::Replica => !has_surplus && (has_one_voter || shard.leader != Some(voter.id)),
    })
}

impl Balancing {
    /// Plans the best move until none is left. A source without a move is not examined again in this call. Returns
    /// whether any move was planned.
    fn plan_moves<'a>(self, draft: &mut Draft<'a>, offers: &BTreeMap<NodeId, Offers<'a>>) -> bool {
        let mut sources: BTreeMap<NodeId, &Offers<'a>> =
            offers.iter().map(|(node, offers)| (*node, offers)).collect();

        let mut has_planned = false;
        while let Some(best) = self.best_move(draft, &mut sources) {
            let proposal = proposal(draft, self.kind, &best);
            draft.decide(best.shard, self.goal, Ok(Some(proposal)));
            has_planned = true;
        }
        has_planned
    }

    /// The best move from the sources with the highest levels. Removes each examined source that has no move.
    fn best_move<'a>(
        self,
        draft: &Draft<'a>,
        sources: &mut BTreeMap<NodeId, &Offers<'a>>,
    ) -> Option<Candidate<'a>> {
        let level = |forecast: &Forecast<'_>| self.kind.level(forecast);
        let mut targets: Vec<_> =
            draft.forecasts.values().filter(|there| self.may_receive(draft, there)).collect();
        targets.sort_by(|one, other| level(one).total_cmp(&level(other)));
        let lowest_level = level(targets.first()?);

        let mut high_sources: Vec<_> = sources.keys().filter_map(|node| draft.forecasts.get(node)).collect();
        high_sources.retain(|here| here.may_give() && level(here) > lowest_level + self.margin);
        high_sources.sort_by(|one, other| level(other).total_cmp(&level(one)));

        let mut best = None;
        let mut compared = 0;
        for here in high_sources {
            let offers = sources[&here.node.id];
            let lower_count = targets.partition_point(|there| level(here) > level(there) + self.margin);
            let Some(candidate) = self.best_move_from(draft, here, offers, &targets[..lower_count]) else {
                sources.remove(&here.node.id);
                continue;
            };

            if candidate.is_better(best.as_ref()) {
                best = Some(candidate);
            }
            compared += offers.len();
            if compared >= COMPARED_MAX {
                break;
            }
        }
        best
    }

    fn may_receive(self, draft: &Draft<'_>, there: &Forecast<'_>) -> bool {
        if !there.is_fit() {
            return false;
        }

        match self.kind {
            Movable::Leadership | Movable::IdleLeadership => true,
            Movable::Replica => {
                draft.may_move() && draft.check_arrivals_at(there, ReplicaKind::Voter).is_ok()
            }
        }
    }

    /// The best move of one source. `targets` is sorted by level, the lowest first.
    fn best_move_from<'a>(
        self,
        draft: &Draft<'a>,
        here: &Forecast<'_>,
        offers: &Offers<'a>,
        targets: &[&Forecast<'_>],
    ) -> Option<Candidate<'a>> {
        let Balancing { goal, kind, margin } = self;
        let widest_gap = kind.level(here) - kind.level(targets.first()?);

        let mut best: Option<Candidate<'a>> = None;
        for &(shard, from) in offers.iter().filter(|(shard, _)| !draft.is_occupied(shard)) {
            // No move improves by more than `weight * widest_gap`, and the later offers are no heavier.
            let to_beat = best.as_ref().map_or(0.0, |best| best.improvement);
            if kind.weight(draft, shard) as f64 * widest_gap < to_beat {
                break;
            }

            let mut consider = |candidate: Result<Candidate<'a>, Hold>| {
                if let Ok(candidate) = candidate
                    && candidate.is_better(best.as_ref())
                    && draft.check_limits(shard, goal, &action(kind, &candidate)).is_ok()
                {
                    best = Some(candidate);
                }
            };
            match kind {
                Movable::Leadership | Movable::IdleLeadership => {
                    for_each_move(draft, kind, margin, shard, &mut consider)
                }
                Movable::Replica => {
                    for there in promising_targets(draft, shard, here, targets, to_beat) {
                        consider(evaluate_move(draft, margin, shard, from, here, there));
                    }
                }
            }
        }
        best
    }
}

/// The targets that may get a replica from `here`, with an improvement above `to_beat`.
fn promising_targets<'t, 'f>(
    draft: &Draft<'_>,
    shard: &ShardView,
    here: &Forecast<'_>,
    targets: &[&'t Forecast<'f>],
    to_beat: f64,
) -> impl Iterator<Item = &'t Forecast<'f>> {
    let weight = draft.weight(shard);
    let kept = shard.voters().map(|voter| voter.node).filter(|node| *node != here.node.id);
    let crowding = draft.crowding(shard, kept);
    let in_zone_max = crowding.at(here.index);

    targets.iter().copied().filter(move |there| {
        crowding.at(there.index) <= in_zone_max
            && improvement(weight, here, there) > to_beat
            && exclusion(draft, shard, there).is_none()
    })
}

/// Why no move was planned for a shard: the finding for the move that came closest.
fn why_not_moved(draft: &Draft<'_>, balancing: Balancing, shard: &ShardView) -> Finding {
    let Balancing { goal, kind, margin } = balancing;

    let mut closest: Option<(u64, Hold)> = None;
    for_each_move(draft, kind, margin, shard, &mut |candidate| {
        let admitted =
            candidate.and_then(|candidate| draft.check_limits(shard, goal, &action(kind, &candidate)));
        let Err(hold) = admitted else { return };

        // A hold without a gap comes closest: the levels differ enough, and another reason prevents the move.
        let gap = hold.gap().unwrap_or(u64::MAX);
        if closest.as_ref().is_none_or(|(widest_gap, _)| gap > *widest_gap) {
            closest = Some((gap, hold));
        }
    });

    closest.map_or(Finding::InOrder, |(_, hold)| Finding::Held(hold))
}

/// Calls `visit` with each move of a shard, or with the reason against the move.
fn for_each_move<'a>(
    draft: &Draft<'a>,
    kind: Movable,
    margin: f64,
    shard: &'a ShardView,
    visit: &mut dyn FnMut(Result<Candidate<'a>, Hold>),
) {
    let Some((leading, _)) = leader(draft, shard) else {
        return;
    };

    match kind {
        Movable::Leadership | Movable::IdleLeadership => {
            for voter in shard.voters() {
                // A transfer counts as done while it runs, so each one that fails would move other leaders back and forth.
                let has_refused =
                    draft.view.nodes.get(&voter.node).is_some_and(|node| node.has_refused_leader);
                if voter.id != leading.id && !has_refused && can_lead(draft, shard, voter) {
                    visit(evaluate_transfer(draft, kind, margin, shard, leading, voter));
                }
            }
        }
        Movable::Replica => {
            let targets: Vec<&Forecast<'a>> =
                draft.forecasts.values().filter(|there| exclusion(draft, shard, there).is_none()).collect();
            for voter in movable_voters(draft, kind, shard) {
                let Some(here) = draft.forecasts.get(&voter.node).filter(|here| here.may_give()) else {
                    continue;
                };
                for there in &targets {
                    visit(evaluate_move(draft, margin, shard, voter, here, there));
                }
            }
        }
    }
}

/// Evaluates a leadership transfer.
fn evaluate_transfer<'a>(
    draft: &Draft<'a>,
    kind: Movable,
    margin: f64,
    shard: &'a ShardView,
    from: Replica,
    to: Replica,
) -> Result<Candidate<'a>, Hold> {
    let here = draft.forecasts.get(&from.node).ok_or(Hold::NoSuccessor)?;
    let there = draft.forecasts.get(&to.node).ok_or(Hold::NoSuccessor)?;

    // The target must end more than the margin below the present level of the source.
    let weight = kind.weight(draft, shard) as f64;
    let gain = kind.level(here) - kind.level(there) - weight / there.size;
    if gain <= margin {
        return Err(balanced(kind, here, there, weight / there.size + margin));
    }

    // The leader of an idle shard would return as soon as the shard had some load.
    let tolerated = here.load() * draft.policy.balance_percent as f64 / 100.0;
    if there.load() > here.load() + tolerated {
        return Err(balanced(Movable::Leadership, here, there, 0.0));
    }

    if shard.measured_for.is_none() || !here.is_measured || !there.is_measured {
        return Err(Hold::UnknownLoad);
    }
    // Another leader would send the snapshot of a new replica again.
    check_no_learner(shard)?;
    if shard.has_recent_leader(draft.policy) {
        return Err(Hold::RecentChange);
    }
    if !keeps_preference(draft, shard, here, there) {
        return Err(Hold::NoSuccessor);
    }

    Ok(Candidate { shard, from, to: to.node, improvement: weight * gain })
}

/// Evaluates a move of a replica.
fn evaluate_move<'a>(
    draft: &Draft<'a>,
    margin: f64,
    shard: &'a ShardView,
    from: Replica,
    here: &Forecast<'_>,
    there: &Forecast<'_>,
) -> Result<Candidate<'a>, Hold> {
    // The gap shrinks by the replica's shares of both disks. A gap below half of that sum would reverse and grow.
    let weight = draft.weight(shard);
    let needed = (here.share(weight) + there.share(weight)) / 2.0;
    let gap = here.share(here.bytes) - there.share(there.bytes);
    let to = there.node.id;
    if gap <= needed + margin {
        return Err(Hold::Balanced {
            unit: Unit::Bytes,
            from: from.node,
            here: here.bytes,
            to,
            there: there.bytes,
            needed: ((needed + margin) * there.node.capacity_bytes as f64) as u64,
        });
    }

    check_no_learner(shard)?;
    if shard.moved_recently(from.id, draft.policy) {
        return Err(Hold::RecentChange);
    }
    check_zones(draft, shard, from.node, to)?;
    if !there.has_spare_space(shard) {
        return Err(Hold::NoNode(vec![(to, Excluded::DiskFull)]));
    }
    check_load(draft, shard, from, here, there)?;

    Ok(Candidate { shard, from, to, improvement: improvement(weight, here, there) })
}

/// Half of the amount by which the move of a replica reduces the sum of `bytes² / capacity` over all nodes.
fn improvement(weight: u64, here: &Forecast<'_>, there: &Forecast<'_>) -> f64 {
    let gap = here.share(here.bytes) - there.share(there.bytes);
    weight as f64 * (gap - (here.share(weight) + there.share(weight)) / 2.0)
}

/// Limits the load that a move for bytes adds to its target, unless the disk of the source is low.
fn check_load(
    draft: &Draft<'_>,
    shard: &ShardView,
    from: Replica,
    here: &Forecast<'_>,
    there: &Forecast<'_>,
) -> Result<(), Hold> {
    let policy = draft.policy;
    if !here.node.has_disk_space(0, policy) {
        return Ok(());
    }
    if shard.measured_for.is_none() {
        return Err(Hold::UnknownLoad);
    }

    let is_overloading = overloads_leader(draft, shard);
    if !draft.scale.has_load() && !is_overloading {
        return Ok(());
    }

    if let Some(busy) = Busy::of(there.node, policy)
        && there.load() > here.load()
        && !here.node.is_busy(policy)
    {
        return Err(Hold::BusyNode(busy));
    }

    // The copy would slow down a busy leader, and the shard may be split or moved for load soon.
    let is_heavy = is_overloading || shard.work.cost(policy) > policy.merge_operations_max();
    if is_heavy && there.node.is_new {
        return Err(Hold::UnknownLoad);
    }
    let busy_leader = leader(draft, shard).and_then(|(_, forecast)| Busy::of(forecast.node, policy));
    if let Some(busy) = busy_leader
        && is_heavy
        && !there.node.is_busy(policy)
    {
        return Err(Hold::BusyNode(busy));
    }

    // Estimate the target's CPU use after the move as proportional to its operations.
    let operations = draft.operations(shard, from);
    let cpu_percent = there.node.own_percent() * (there.operations + operations) / there.operations.max(1);
    let load_matters = operations > 0 && (is_heavy || cpu_percent >= BUSY_PERCENT);
    if load_matters && there.load_with(operations) > here.load() {
        return Err(balanced(Movable::Leadership, here, there, operations as f64 / there.size));
    }
    Ok(())
}

/// Whether the shard's leader has no CPU time left, and the shard is a considerable part of its work. Its requests then wait, in
/// the node or in clients, so its rate of operations is too low a measure of its load.
fn overloads_leader(draft: &Draft<'_>, shard: &ShardView) -> bool {
    let Some((_, forecast)) = leader(draft, shard) else {
        return false;
    };

    let percent = 100 * draft.load(shard).leader / forecast.operations.max(1);
    forecast.node.own_percent() >= BUSY_PERCENT
        && shard.work.cost(draft.policy) > 0
        && percent >= OVERLOADING_PERCENT_MIN
}

/// The hold for two nodes whose levels do not differ by more than `needed`.
fn balanced(kind: Movable, here: &Forecast<'_>, there: &Forecast<'_>, needed: f64) -> Hold {
    Hold::Balanced {
        unit: kind.unit(),
        from: here.node.id,
        here: kind.level(here) as u64,
        to: there.node.id,
        there: kind.level(there) as u64,
        needed: needed as u64,
    }
}

fn action(kind: Movable, candidate: &Candidate<'_>) -> Action {
    let Candidate { from, to, .. } = *candidate;
    match kind {
        Movable::Leadership | Movable::IdleLeadership => Action::Transfer { from: from.node, to },
        Movable::Replica => Action::Move { from, to },
    }
}

fn proposal(draft: &Draft<'_>, kind: Movable, candidate: &Candidate<'_>) -> Proposal {
    let describe = |node: NodeId| {
        let forecast = &draft.forecasts[&node];
        match kind {
            Movable::Leadership | Movable::IdleLeadership => {
                format!("{node} has {}", kind.unit().of(kind.level(forecast) as u64))
            }
            Movable::Replica => format!("{node} stores {}", Unit::Bytes.of(forecast.bytes)),
        }
    };

    let source = describe(candidate.from.node);
    let target = describe(candidate.to);
    let moved = kind.unit().of(kind.weight(draft, candidate.shard));
    let reason = format!("{source}, {target}; this shard counts as {moved}");
    Proposal { action: action(kind, candidate), reason }
}

/// The difference that two nodes must have in addition to what is moved: a share of the mean over all suitable nodes.
fn margin(draft: &Draft<'_>, kind: Movable) -> f64 {
    let fit = draft.forecasts.values().filter(|forecast| forecast.is_fit());
    let sum: f64 = fit.clone().map(|forecast| kind.level(forecast)).sum();
    sum * draft.policy.balance_percent as f64 / 100.0 / fit.count().max(1) as f64
}
