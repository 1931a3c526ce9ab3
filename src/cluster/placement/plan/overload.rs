//! Moves replicas away from busy nodes that have more than the mean load. Pure.
//!
//! The target of a move must end clearly below the former load of the source. So each move lowers the higher of two loads,
//! and planning ends. Nothing moves while all nodes are busy, but none by its own use: then they probably share a machine.

use quorate_base::types::operator::{Action, Goal};
use quorate_base::types::outliers::BUSY_PERCENT;
use quorate_base::types::shard::Replica;

use crate::placement::plan::draft::{Draft, Forecast, Proposal};
use crate::placement::plan::hold::{Busy, Finding, Hold, Unit};
use crate::placement::plan::leaders::{can_lead, keeps_preference};
use crate::placement::plan::merge::shards_in_pairs;
use crate::placement::plan::replicas::{check_no_learner, has_surplus};
use crate::placement::plan::targets::exclusion;
use crate::placement::shard::ShardView;

/// A copy costs more than a transfer, so it needs this many times `balance_percent`.
const MARGIN_TIMES: f64 = 2.0;
/// The shards that are compared again for each move. Full: the others wait for the next round.
const COMPARED_SHARDS_MAX: usize = 64;

/// A node that the rules allow to take over the load of a replica.
pub(super) struct Outlet<'d, 'a> {
    pub(super) there: &'d Forecast<'a>,
    /// The operations per second that it would get.
    pub(super) operations: u64,
    /// Otherwise it has a replica, and would get the leadership.
    needs_copy: bool,
}

/// A move that would relieve a busy node.
struct Relief<'d, 'a> {
    shard: &'a ShardView,
    from: Replica,
    here: &'d Forecast<'a>,
    outlet: Outlet<'d, 'a>,
    busy: Busy,
}

/// Plans the moves, those with the greatest improvement for each copied byte first.
pub(super) fn move_replicas(draft: &mut Draft<'_>) {
    let fit = || draft.forecasts.values().filter(|forecast| forecast.is_fit());
    let is_busy = |forecast: &Forecast<'_>| forecast.node.is_busy(draft.policy);
    let has_own_processors = |forecast: &Forecast<'_>| forecast.node.own_percent() >= BUSY_PERCENT;
    let may_gain =
        fit().any(|forecast| !forecast.node.is_new && (!is_busy(forecast) || has_own_processors(forecast)));
    if !draft.scale.has_load() || !may_gain || !draft.forecasts.values().any(is_busy) {
        return;
    }

    let staying = shards_in_pairs(draft);
    let mut shards: Vec<&ShardView> = draft.view.shards.values().collect();
    shards.retain(|shard| {
        !draft.load(shard).is_idle()
            && draft.is_led(shard)
            && !has_surplus(draft, shard)
            && !staying.contains(&shard.descriptor.id)
    });
    let mut compared = shards.clone();
    while draft.may_move() {
        compared.retain(|shard| !draft.is_occupied(shard));
        let mut possible: Vec<_> = compared.iter().filter_map(|shard| best_relief(draft, shard)).collect();
        possible.sort_by(|one, other| other.worth(draft).total_cmp(&one.worth(draft)));
        if compared.len() > COMPARED_SHARDS_MAX {
            compared = possible.iter().take(COMPARED_SHARDS_MAX).map(|relief| relief.shard).collect();
        }

        let Some(best) = possible.into_iter().next() else {
            break;
        };
        let proposal = best.proposal();
        draft.decide(best.shard, Goal::EvenLoad, Ok(Some(proposal)));
    }

    if let Some(shard) = shards.into_iter().find(|shard| draft.explains(shard) && !draft.is_occupied(shard))
        && let Some(hold) = reliefs(draft, shard).iter().find_map(|relief| relief.check(draft).err())
    {
        draft.note(shard, Goal::EvenLoad, Finding::Held(hold));
    }
}

/// The nodes that may take a replica, or its leadership.
pub(super) fn outlets<'d, 'a>(draft: &'d Draft<'a>, shard: &ShardView, from: Replica) -> Vec<Outlet<'d, 'a>> {
    let operations = draft.operations(shard, from);
    let Some(here) = draft.forecasts.get(&from.node).filter(|_| operations > 0) else {
        return Vec::new();
    };

    let leads = shard.leader == Some(from.id);
    let kept =
        draft.crowding(shard, shard.voters().map(|voter| voter.node).filter(|node| *node != from.node));
    let outlet = |there: &'d Forecast<'a>| match shard.voter_on(there.node.id) {
        _ if leads && !keeps_preference(draft, shard, here, there) => None,
        Some(voter) if leads && voter != from && can_lead(draft, shard, voter) => {
            Some(Outlet { there, operations: draft.load(shard).leadership(), needs_copy: false })
        }
        None if kept.at(there.index) <= kept.at(here.index)
            && exclusion(draft, shard, there).is_none()
            && there.node.has_disk_space(there.arriving_bytes + shard.snapshot_bytes(), draft.policy)
            && there.has_spare_space(shard) =>
        {
            Some(Outlet { there, operations, needs_copy: true })
        }
        Some(_) | None => None,
    };
    draft.forecasts.values().filter_map(outlet).collect()
}

/// The load below which a node must stay if it takes a replica of the shard from this one.
pub(super) fn target_load_max(draft: &Draft<'_>, shard: &ShardView, here: &Forecast<'_>) -> f64 {
    here.load() - MARGIN_TIMES * draft.mean_load(shard) * draft.policy.balance_percent as f64 / 100.0
}

/// Whether a move or a transfer can relieve a node, now or after a wait.
pub(super) fn can_relieve(draft: &Draft<'_>, here: &Forecast<'_>) -> bool {
    draft.view.shards.values().any(|shard| {
        shard.voter_on(here.node.id).is_some_and(|from| {
            let max = target_load_max(draft, shard, here);
            outlets(draft, shard, from).iter().any(|outlet| outlet.there.load_with(outlet.operations) < max)
        })
    })
}

/// The best move of a shard that can begin now.
fn best_relief<'d, 'a>(draft: &'d Draft<'a>, shard: &'a ShardView) -> Option<Relief<'d, 'a>> {
    let possible = reliefs(draft, shard).into_iter().filter(|relief| relief.check(draft).is_ok());
    possible.min_by(|one, other| other.worth(draft).total_cmp(&one.worth(draft)))
}

fn reliefs<'d, 'a>(draft: &'d Draft<'a>, shard: &'a ShardView) -> Vec<Relief<'d, 'a>> {
    let mut reliefs = Vec::new();
    for from in shard.voters() {
        let Some(here) = draft.forecasts.get(&from.node).filter(|here| here.may_give()) else { continue };
        let Some(busy) = Busy::of(here.node, draft.policy).filter(|_| here.load() > draft.mean_load(shard))
        else {
            continue;
        };

        let max = target_load_max(draft, shard, here);
        let mut outlets = outlets(draft, shard, from);
        outlets.retain(|outlet| outlet.needs_copy && outlet.there.load_with(outlet.operations) < max);
        reliefs.extend(outlets.into_iter().map(|outlet| Relief { shard, from, here, outlet, busy }));
    }
    reliefs
}

impl Relief<'_, '_> {
    /// Whether the move can begin now.
    fn check(&self, draft: &Draft<'_>) -> Result<(), Hold> {
        let there = self.outlet.there;
        if !self.here.is_measured || !there.is_measured || there.node.is_new {
            return Err(Hold::UnknownLoad);
        }
        if self.here.is_receiving {
            return Err(Hold::RecentChange);
        }
        check_no_learner(self.shard)?;
        draft.check_limits(self.shard, Goal::EvenLoad, &self.action())
    }

    fn worth(&self, draft: &Draft<'_>) -> f64 {
        let Outlet { there, operations, .. } = self.outlet;
        let improvement = operations as f64 * (self.here.load() - there.load_with(operations));
        improvement / (self.shard.snapshot_bytes() as f64 + draft.policy.replica_bytes as f64)
    }

    fn action(&self) -> Action {
        Action::Move { from: self.from, to: self.outlet.there.node.id }
    }

    fn proposal(&self) -> Proposal {
        let Outlet { there, operations, .. } = self.outlet;
        let reason = format!(
            "{} with {}, {} has {}; this replica counts as {}",
            self.busy,
            Unit::Operations.of(self.here.load() as u64),
            there.node.id,
            Unit::Operations.of(there.load() as u64),
            Unit::Operations.of(operations)
        );
        Proposal { action: self.action(), reason }
    }
}
