//! Balances load and bytes between nodes when all shards meet the other goals. Pure.
//!
//! Load is balanced by transferring leadership to an existing replica, and bytes by moving followers or the only replica of a
//! shard. The leaders of idle shards are balanced by their number. Replicas move for load only from a busy node
//! (`overload.rs`), and no move for bytes undoes that.
//!
//! **Balancing terminates and does not undo its own moves.** A move must bring two nodes closer together by
//! more than what it moves plus a share of the mean. The move with the greatest improvement comes first, among
//! those of the highest nodes.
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
    /// Reduction of the sum of squares.
    improvement: f64,
}

impl Candidate<'_> {
    /// The first of equal ones wins, so that plans are deterministic.
    fn is_better(&self, other: Option<&Candidate<'_>>) -> bool {
        let rank = |it: &Candidate<'_>| (it.improvement, Reverse((it.shard.descriptor.id, it.from.id)));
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
    even(draft, Goal::EvenLoad, Movable::Leadership);
    even(draft, Goal::EvenLoad, Movable::IdleLeadership);
}

/// Balances the stored bytes.
pub(super) fn even_bytes(draft: &mut Draft<'_>) {
    even(draft, Goal::EvenBytes, Movable::Replica);
}

fn even(draft: &mut Draft<'_>, goal: Goal, kind: Movable) {
    let margin = margin(draft, kind);
    // Shards that will be merged move to their neighbour or wait for it.
    let staying = match kind {
        Movable::Leadership | Movable::IdleLeadership => BTreeSet::new(),
        Movable::Replica => shards_in_pairs(draft),
    };
    let shards = draft.view.shards.values();
    let shards =
        shards.filter(|shard| kind.weight(draft, shard) > 0 && !staying.contains(&shard.descriptor.id));
    let shards: Vec<&ShardView> =
        shards.filter(|shard| draft.is_led(shard) && !draft.is_occupied(shard)).collect();

    let mut offers: BTreeMap<NodeId, Offers<'_>> = BTreeMap::new();
    for shard in &shards {
        movable(draft, kind, shard).for_each(|from| offers.entry(from.node).or_default().push((shard, from)));
    }
    for offers in offers.values_mut() {
        offers.sort_by_cached_key(|(shard, _)| Reverse(kind.weight(draft, shard)));
    }
    let balancing = Balancing { goal, kind, margin };
    while balancing.plan_moves(draft, &offers) {}

    if let Some(shard) = shards.into_iter().find(|shard| draft.explains(shard) && !draft.is_occupied(shard)) {
        let finding = finding(draft, goal, kind, margin, shard);
        draft.note(shard, goal, finding);
    }
}

/// The voters that may give their leadership away, or that may be moved.
fn movable<'a>(
    draft: &Draft<'_>,
    kind: Movable,
    shard: &'a ShardView,
) -> impl Iterator<Item = Replica> + use<'a> {
    let is_only = shard.voters().count() == 1;
    let has_surplus = has_surplus(draft, shard);
    shard.voters().filter(move |voter| match kind {
        Movable::Leadership | Movable::IdleLeadership => shard.leader == Some(voter.id),
        Movable::Replica => !has_surplus && (is_only || shard.leader != Some(voter.id)),
    })
}

impl Balancing {
    /// Plans moves until each node was once found without any. Returns whether it has planned one, which can allow others.
    fn plan_moves<'a>(self, draft: &mut Draft<'a>, offers: &BTreeMap<NodeId, Offers<'a>>) -> bool {
        let mut sources: BTreeMap<NodeId, &Offers<'a>> =
            offers.iter().map(|(node, its)| (*node, its)).collect();
        let mut has_planned = false;
        while let Some(best) = self.best(draft, &mut sources) {
            let proposal = proposal(draft, self.kind, &best);
            draft.decide(best.shard, self.goal, Ok(Some(proposal)));
            has_planned = true;
        }
        has_planned
    }

    /// The best move of the highest sources that have any. Removes those that have none.
    fn best<'a>(
        self,
        draft: &Draft<'a>,
        sources: &mut BTreeMap<NodeId, &Offers<'a>>,
    ) -> Option<Candidate<'a>> {
        let level = |forecast: &Forecast<'_>| self.kind.level(forecast);
        let mut targets: Vec<_> = draft.forecasts.values().filter(|it| self.may_receive(draft, it)).collect();
        targets.sort_by(|one, other| level(one).total_cmp(&level(other)));
        let least = level(targets.first()?);

        let mut high: Vec<_> = sources.keys().filter_map(|node| draft.forecasts.get(node)).collect();
        high.retain(|here| here.may_give() && level(here) > least + self.margin);
        high.sort_by(|one, other| level(other).total_cmp(&level(one)));

        let mut best = None;
        let mut compared = 0;
        for here in high {
            let offers = sources[&here.node.id];
            let lower = &targets[..targets.partition_point(|there| level(here) > level(there) + self.margin)];
            let Some(candidate) = self.best_of(draft, here, offers, lower) else {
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
        there.is_fit()
            && match self.kind {
                Movable::Leadership | Movable::IdleLeadership => true,
                Movable::Replica => {
                    draft.may_move() && draft.check_arrivals_at(there, ReplicaKind::Voter).is_ok()
                }
            }
    }

    /// The best move of one source. `targets` begins with the lowest node.
    fn best_of<'a>(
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
                    each(draft, kind, margin, shard, &mut consider)
                }
                Movable::Replica => promising(draft, shard, here, targets, to_beat)
                    .for_each(|there| consider(try_move(draft, margin, shard, from, here, there))),
            }
        }
        best
    }
}

/// The targets that may get a replica from `here`, with more than a given improvement.
fn promising<'t, 'f>(
    draft: &Draft<'_>,
    shard: &ShardView,
    here: &Forecast<'_>,
    targets: &[&'t Forecast<'f>],
    to_beat: f64,
) -> impl Iterator<Item = &'t Forecast<'f>> {
    let weight = draft.weight(shard);
    let kept =
        draft.crowding(shard, shard.voters().map(|voter| voter.node).filter(|node| *node != here.node.id));
    let in_zone_max = kept.at(here.index);
    targets.iter().copied().filter(move |there| {
        kept.at(there.index) <= in_zone_max
            && improvement(weight, here, there) > to_beat
            && exclusion(draft, shard, there).is_none()
    })
}

/// Why no move was planned for a shard: the finding for the move that came closest.
fn finding(draft: &Draft<'_>, goal: Goal, kind: Movable, margin: f64, shard: &ShardView) -> Finding {
    let mut closest: Option<(u64, Hold)> = None;
    each(draft, kind, margin, shard, &mut |candidate| {
        let admitted =
            candidate.and_then(|candidate| draft.check_limits(shard, goal, &action(kind, &candidate)));
        let Err(hold) = admitted else { return };
        // If the difference is large enough, another reason prevents the move.
        let gap = hold.gap().unwrap_or(u64::MAX);
        if closest.as_ref().is_none_or(|(most, _)| gap > *most) {
            closest = Some((gap, hold));
        }
    });
    closest.map_or(Finding::InOrder, |(_, hold)| Finding::Held(hold))
}

/// Calls `check` for each possible move of a shard.
fn each<'a>(
    draft: &Draft<'a>,
    kind: Movable,
    margin: f64,
    shard: &'a ShardView,
    check: &mut dyn FnMut(Result<Candidate<'a>, Hold>),
) {
    let Some((leading, _)) = leader(draft, shard) else {
        return;
    };
    match kind {
        Movable::Leadership | Movable::IdleLeadership => {
            let others = shard.voters().filter(|voter| voter.id != leading.id);
            let able = others.filter(|voter| can_lead(draft, shard, *voter));
            able.for_each(|voter| check(try_transfer(draft, kind, margin, shard, leading, voter)));
        }
        Movable::Replica => {
            let forecasts = draft.forecasts.values();
            let open = forecasts.filter(|forecast| exclusion(draft, shard, forecast).is_none());
            let open: Vec<&Forecast<'a>> = open.collect();
            for voter in movable(draft, kind, shard) {
                if let Some(here) = draft.forecasts.get(&voter.node).filter(|forecast| forecast.may_give()) {
                    let forecasts = open.iter();
                    forecasts.for_each(|there| check(try_move(draft, margin, shard, voter, here, there)));
                }
            }
        }
    }
}

/// Evaluates a leadership transfer.
fn try_transfer<'a>(
    draft: &Draft<'a>,
    kind: Movable,
    margin: f64,
    shard: &'a ShardView,
    from: Replica,
    to: Replica,
) -> Result<Candidate<'a>, Hold> {
    let (Some(here), Some(there)) = (draft.forecasts.get(&from.node), draft.forecasts.get(&to.node)) else {
        return Err(Hold::NoSuccessor);
    };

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
fn try_move<'a>(
    draft: &Draft<'a>,
    margin: f64,
    shard: &'a ShardView,
    from: Replica,
    here: &Forecast<'_>,
    there: &Forecast<'_>,
) -> Result<Candidate<'a>, Hold> {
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

/// By how much the move of a replica reduces the sum of squares.
fn improvement(weight: u64, here: &Forecast<'_>, there: &Forecast<'_>) -> f64 {
    let gap = here.share(here.bytes) - there.share(there.bytes);
    weight as f64 * (gap - (here.share(weight) + there.share(weight)) / 2.0)
}

/// Bytes yield to load, unless the disk of the source is low.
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
    if !draft.scale.has_load() {
        return Ok(());
    }
    if let Some(busy) =
        Busy::of(there.node, policy).filter(|_| there.load() > here.load() && !here.node.is_busy(policy))
    {
        return Err(Hold::BusyNode(busy));
    }

    // The copy would slow down a busy leader, and the shard may be split or moved for load soon.
    let is_heavy = shard.work.cost(policy) > policy.merge_operations_max();
    if is_heavy && there.node.is_new {
        return Err(Hold::UnknownLoad);
    }
    let busy_leader = leader(draft, shard).and_then(|(_, forecast)| Busy::of(forecast.node, policy));
    if let Some(busy) = busy_leader.filter(|_| is_heavy && !there.node.is_busy(policy)) {
        return Err(Hold::BusyNode(busy));
    }

    let operations = draft.operations(shard, from);
    let percent = there.node.own_percent() * (there.operations + operations) / there.operations.max(1);
    let matters = operations > 0 && (is_heavy || percent >= BUSY_PERCENT);
    if matters && there.load_with(operations) > here.load() {
        return Err(balanced(Movable::Leadership, here, there, operations as f64 / there.size));
    }
    Ok(())
}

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
    let (from, to) = (candidate.from, candidate.to);
    match kind {
        Movable::Leadership | Movable::IdleLeadership => Action::Transfer { from: from.node, to },
        Movable::Replica => Action::Move { from, to },
    }
}

fn proposal(draft: &Draft<'_>, kind: Movable, candidate: &Candidate<'_>) -> Proposal {
    let (from, to) = (candidate.from.node, candidate.to);
    let has = |node: NodeId| {
        let forecast = &draft.forecasts[&node];
        match kind {
            Movable::Leadership | Movable::IdleLeadership => {
                format!("{node} has {}", kind.unit().of(kind.level(forecast) as u64))
            }
            Movable::Replica => format!("{node} stores {}", Unit::Bytes.of(forecast.bytes)),
        }
    };

    let moved = kind.unit().of(kind.weight(draft, candidate.shard));
    let reason = format!("{}, {}; this shard counts as {moved}", has(from), has(to));
    Proposal { action: action(kind, candidate), reason }
}

/// The difference that two nodes must have in addition to what is moved: a share of the mean over all suitable nodes.
fn margin(draft: &Draft<'_>, kind: Movable) -> f64 {
    let fit = draft.forecasts.values().filter(|forecast| forecast.is_fit());
    let sum: f64 = fit.clone().map(|forecast| kind.level(forecast)).sum();
    sum * draft.policy.balance_percent as f64 / 100.0 / fit.count().max(1) as f64
}
