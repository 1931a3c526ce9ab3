//! Balances load and bytes between nodes when all shards meet the other goals. Pure.
//!
//! Load and bytes are balanced separately. Load is balanced by transferring leadership to an existing
//! replica, bytes by moving followers. So neither disturbs the other. (The only replica of a shard moves
//! together with its leadership, and only if that improves both.)
//!
//! **Balancing terminates and does not undo its own moves.** A move must bring two nodes closer together by
//! more than what it moves plus a share of the mean. Each move therefore reduces the sum of squares over all
//! nodes by a minimum, and no other move here increases it. The move with the greatest reduction comes first.
//! A replica could still be moved twice, since each move changes which one is best. So replicas and leaders
//! stay where they are for some time after a move. Short peaks of load move nothing.

use std::collections::BTreeSet;

use quorate_base::types::NodeId;
use quorate_base::types::operator::{Action, Goal};
use quorate_base::types::shard::Replica;

use crate::placement::plan::draft::{Draft, Forecast, Proposal};
use crate::placement::plan::hold::{Finding, Hold, Unit};
use crate::placement::plan::leaders::{can_lead, leader};
use crate::placement::plan::merge::shards_in_pairs;
use crate::placement::plan::replicas::{check_no_learner, has_surplus, nodes, without};
use crate::placement::plan::targets::{exclusion, replicas_in_zone};
use crate::placement::shard::ShardView;

/// What is moved between two nodes.
#[derive(Clone, Copy)]
enum Movable {
    Leadership,
    Replica,
}

/// A possible move.
struct Candidate<'a> {
    shard: &'a ShardView,
    from: Replica,
    to: NodeId,
    /// Reduction of the sum of squares.
    improvement: f64,
}

/// The difference that two nodes must have in addition to what is moved.
#[derive(Clone, Copy)]
struct Margin {
    leader_load: u64,
    share: f64,
}

/// Balances the load of the leaders.
pub(super) fn even_load(draft: &mut Draft<'_>) {
    even(draft, Goal::EvenLoad, Movable::Leadership);
}

/// Balances the stored bytes.
pub(super) fn even_bytes(draft: &mut Draft<'_>) {
    even(draft, Goal::EvenBytes, Movable::Replica);
}

fn even(draft: &mut Draft<'_>, goal: Goal, kind: Movable) {
    let margin = margin(draft);
    // Shards that will be merged move to their neighbour or wait for it.
    let staying = match kind {
        Movable::Leadership => BTreeSet::new(),
        Movable::Replica => shards_in_pairs(draft),
    };
    let shards = draft.view.shards.values();
    let shards = shards.filter(|shard| !staying.contains(&shard.descriptor.id));
    let mut shards: Vec<&ShardView> = shards.filter(|shard| draft.is_led(shard)).collect();
    loop {
        shards.retain(|shard| !draft.is_occupied(shard));
        let Some(best) = best(draft, goal, kind, margin, &shards) else {
            break;
        };
        let proposal = proposal(draft, kind, &best);
        draft.decide(best.shard, goal, Ok(Some(proposal)));
    }
    if let Some(shard) = shards.into_iter().find(|shard| draft.explains(shard)) {
        let finding = finding(draft, goal, kind, margin, shard);
        draft.note(shard, goal, finding);
    }
}

/// The best move. The first of equal ones, so that plans are deterministic.
fn best<'a>(
    draft: &Draft<'a>,
    goal: Goal,
    kind: Movable,
    margin: Margin,
    shards: &[&'a ShardView],
) -> Option<Candidate<'a>> {
    let fit = || draft.forecasts.values().filter(|forecast| forecast.is_fit());
    let least_load = fit().map(|forecast| forecast.leader_load).min()?;
    let least_share = fit().map(|forecast| forecast.share(forecast.bytes)).reduce(f64::min)?;
    // Excludes most shards at low cost: this runs every second for thousands of shards.
    let is_high = |forecast: &Forecast<'_>| match kind {
        Movable::Leadership => forecast.leader_load > least_load + margin.leader_load,
        Movable::Replica => forecast.share(forecast.bytes) > least_share + margin.share,
    };
    let sources = draft.forecasts.values().filter(|forecast| forecast.may_give());
    let high: BTreeSet<NodeId> =
        sources.filter(|forecast| is_high(forecast)).map(|forecast| forecast.node.id).collect();
    let mut best: Option<Candidate<'a>> = None;
    for shard in shards.iter().copied() {
        if !shard.voters().any(|voter| high.contains(&voter.node)) {
            continue;
        }
        each(draft, kind, margin, shard, &mut |candidate| {
            let Ok(candidate) = candidate else { return };
            let is_better = best.as_ref().is_none_or(|best| candidate.improvement > best.improvement);
            if is_better && draft.check_limits(shard, goal, &action(kind, &candidate)).is_ok() {
                best = Some(candidate);
            }
        });
    }
    best
}

/// Why no move was planned for a shard: the finding for the move that came closest.
fn finding(draft: &Draft<'_>, goal: Goal, kind: Movable, margin: Margin, shard: &ShardView) -> Finding {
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
    margin: Margin,
    shard: &'a ShardView,
    check: &mut dyn FnMut(Result<Candidate<'a>, Hold>),
) {
    let Some((leading, _)) = leader(draft, shard) else {
        return;
    };
    match kind {
        Movable::Leadership => {
            let others = shard.voters().filter(|voter| voter.id != leading.id);
            let able = others.filter(|voter| can_lead(draft, shard, *voter));
            able.for_each(|voter| check(try_transfer(draft, margin, shard, leading, voter)));
        }
        Movable::Replica if has_surplus(draft, shard) => {}
        Movable::Replica => {
            let is_only = shard.voters().count() == 1;
            let movable = shard.voters().filter(|voter| is_only || voter.id != leading.id);
            let forecasts = draft.forecasts.values();
            let open = forecasts.filter(|forecast| exclusion(draft, shard, forecast).is_none());
            let open: Vec<&Forecast<'a>> = open.collect();
            for voter in movable {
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
    margin: Margin,
    shard: &'a ShardView,
    from: Replica,
    to: Replica,
) -> Result<Candidate<'a>, Hold> {
    let (Some(here), Some(there)) = (draft.forecasts.get(&from.node), draft.forecasts.get(&to.node)) else {
        return Err(Hold::NoSuccessor);
    };
    let leader_load = draft.leader_load(shard);
    let needed = leader_load + margin.leader_load;
    if here.leader_load <= there.leader_load + needed {
        return Err(balanced_load(here, there, needed));
    }
    if shard.has_recent_leader(draft.policy) {
        return Err(Hold::RecentChange);
    }
    let rule = draft.rule(shard);
    if rule.prefers(&here.node.labels) && !rule.prefers(&there.node.labels) {
        return Err(Hold::NoSuccessor);
    }
    Ok(Candidate {
        shard,
        from,
        to: to.node,
        improvement: leader_load as f64 * (here.leader_load - there.leader_load - leader_load) as f64,
    })
}

/// Evaluates a move of a replica.
fn try_move<'a>(
    draft: &Draft<'a>,
    margin: Margin,
    shard: &'a ShardView,
    from: Replica,
    here: &Forecast<'_>,
    there: &Forecast<'_>,
) -> Result<Candidate<'a>, Hold> {
    let weight = draft.weight(shard);
    let needed = (here.share(weight) + there.share(weight)) / 2.0;
    let gap = here.share(here.bytes) - there.share(there.bytes);
    let to = there.node.id;
    if gap <= needed + margin.share {
        return Err(Hold::Balanced {
            unit: Unit::Bytes,
            from: from.node,
            here: here.bytes,
            to,
            there: there.bytes,
            needed: ((needed + margin.share) * there.node.capacity_bytes as f64) as u64,
        });
    }
    check_no_learner(shard)?;
    if shard.moved_recently(from.id, draft.policy) {
        return Err(Hold::RecentChange);
    }
    let (rule, voters) = (draft.rule(shard), nodes(shard));
    let kept = without(&voters, from.node);
    let replicas_in_zone = |node: NodeId| replicas_in_zone(draft, rule, &kept, node);
    if replicas_in_zone(to) > replicas_in_zone(from.node) {
        return Err(Hold::NoZone { replicas: replicas_in_zone(to) });
    }
    // The leadership moves with the replica.
    let leader_load = draft.leader_load(shard);
    if shard.leader == Some(from.id) && here.leader_load < there.leader_load + leader_load {
        return Err(balanced_load(here, there, leader_load));
    }
    Ok(Candidate { shard, from, to, improvement: weight as f64 * (gap - needed) })
}

fn balanced_load(here: &Forecast<'_>, there: &Forecast<'_>, needed: u64) -> Hold {
    Hold::Balanced {
        unit: Unit::Operations,
        from: here.node.id,
        here: here.leader_load,
        to: there.node.id,
        there: there.leader_load,
        needed,
    }
}

fn action(kind: Movable, candidate: &Candidate<'_>) -> Action {
    let (from, to) = (candidate.from, candidate.to);
    match kind {
        Movable::Leadership => Action::Transfer { from: from.node, to },
        Movable::Replica => Action::Move { from, to },
    }
}

fn proposal(draft: &Draft<'_>, kind: Movable, candidate: &Candidate<'_>) -> Proposal {
    let (from, to) = (candidate.from.node, candidate.to);
    let count = |node: NodeId| match (kind, draft.forecasts.get(&node)) {
        (Movable::Leadership, Some(forecast)) => forecast.leader_load,
        (Movable::Replica, Some(forecast)) => forecast.bytes,
        (Movable::Leadership | Movable::Replica, None) => 0,
    };
    let (does, unit, moved) = match kind {
        Movable::Leadership => ("leads", Unit::Operations, draft.leader_load(candidate.shard)),
        Movable::Replica => ("stores", Unit::Bytes, draft.weight(candidate.shard)),
    };
    let (here, there, moved) = (unit.of(count(from)), unit.of(count(to)), unit.of(moved));
    let reason = format!("{from} {does} {here}, {to} {does} {there}; this shard counts as {moved}");
    Proposal { action: action(kind, candidate), reason }
}

/// The required margin: a share of the mean over all suitable nodes.
fn margin(draft: &Draft<'_>) -> Margin {
    let percent = draft.policy.balance_percent;
    let fit: Vec<&Forecast<'_>> = draft.forecasts.values().filter(|forecast| forecast.is_fit()).collect();
    let count = (fit.len() as u64).max(1);
    let leader_load: u64 = fit.iter().map(|forecast| forecast.leader_load).sum();
    let shares: f64 = fit.iter().map(|forecast| forecast.share(forecast.bytes)).sum();
    Margin {
        leader_load: leader_load * percent / 100 / count,
        share: shares * percent as f64 / 100.0 / count as f64,
    }
}
