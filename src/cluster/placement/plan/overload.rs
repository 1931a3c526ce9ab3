//! Moves replicas away from busy nodes that have more than the mean load. Pure.
//!
//! The target of a move must end clearly below the former load of the source. So each move lowers the higher of two loads,
//! and planning ends. Nothing moves if all nodes are busy but none because of its own CPU use: such nodes
//! probably share a machine.
//!
//! This runs after `balance.rs` has planned leadership transfers, which copy no data.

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
pub(super) struct LoadTarget<'d, 'a> {
    pub(super) there: &'d Forecast<'a>,
    /// The operations per second that it would get.
    pub(super) operations: u64,
    /// False if the node has a voter already and would only get the leadership.
    needs_copy: bool,
}

/// A move that would relieve a busy node.
struct Relief<'d, 'a> {
    shard: &'a ShardView,
    from: Replica,
    here: &'d Forecast<'a>,
    target: LoadTarget<'d, 'a>,
    busy: Busy,
}

/// Plans the moves, starting with the greatest gain per copied byte.
pub(super) fn move_replicas(draft: &mut Draft<'_>) {
    if !moves_may_help(draft) {
        return;
    }

    let shards = movable_shards(draft);
    let mut compared = shards.clone();
    while draft.may_move() {
        compared.retain(|shard| !draft.is_occupied(shard));
        let mut possible: Vec<_> = compared.iter().filter_map(|shard| best_relief(draft, shard)).collect();
        possible.sort_by(|one, other| other.gain_per_byte(draft).total_cmp(&one.gain_per_byte(draft)));
        if compared.len() > COMPARED_SHARDS_MAX {
            compared = possible.iter().take(COMPARED_SHARDS_MAX).map(|relief| relief.shard).collect();
        }

        let Some(best) = possible.into_iter().next() else {
            break;
        };
        let proposal = best.proposal();
        draft.decide(best.shard, Goal::EvenLoad, Ok(Some(proposal)));
    }

    let explained = shards.into_iter().find(|shard| draft.explains(shard) && !draft.is_occupied(shard));
    if let Some(shard) = explained
        && let Some(hold) = reliefs(draft, shard).iter().find_map(|relief| relief.check(draft).err())
    {
        draft.note(shard, Goal::EvenLoad, Finding::Held(hold));
    }
}

/// Whether a node is busy under load, and the nodes do not all seem to share one busy machine.
fn moves_may_help(draft: &Draft<'_>) -> bool {
    let is_busy = |forecast: &Forecast<'_>| forecast.node.is_busy(draft.policy);
    let has_own_processors = |forecast: &Forecast<'_>| forecast.node.own_percent() >= BUSY_PERCENT;

    let mut established =
        draft.forecasts.values().filter(|forecast| forecast.is_fit() && !forecast.node.is_new);
    let may_gain = established.any(|forecast| !is_busy(forecast) || has_own_processors(forecast));
    draft.scale.has_load() && may_gain && draft.forecasts.values().any(is_busy)
}

fn movable_shards<'a>(draft: &Draft<'a>) -> Vec<&'a ShardView> {
    let merging = shards_in_pairs(draft);
    let mut shards: Vec<&ShardView> = draft.view.shards.values().collect();
    shards.retain(|shard| {
        !draft.load(shard).is_idle()
            && draft.is_led(shard)
            && !has_surplus(draft, shard)
            && !merging.contains(&shard.descriptor.id)
    });
    shards
}

/// The nodes that may take a replica, or its leadership.
pub(super) fn load_targets<'d, 'a>(
    draft: &'d Draft<'a>,
    shard: &ShardView,
    from: Replica,
) -> Vec<LoadTarget<'d, 'a>> {
    let operations = draft.operations(shard, from);
    let Some(here) = draft.forecasts.get(&from.node) else {
        return Vec::new();
    };
    if operations == 0 {
        return Vec::new();
    }

    let is_leader = shard.leader == Some(from.id);
    let other_voters = shard.voters().map(|voter| voter.node).filter(|node| *node != from.node);
    let crowding = draft.crowding(shard, other_voters);

    let mut targets = Vec::new();
    for there in draft.forecasts.values() {
        if is_leader && !keeps_preference(draft, shard, here, there) {
            continue;
        }

        if let Some(voter) = shard.voter_on(there.node.id) {
            if is_leader && voter != from && can_lead(draft, shard, voter) {
                let leadership = draft.load(shard).leadership();
                targets.push(LoadTarget { there, operations: leadership, needs_copy: false });
            }
        } else if crowding.at(there.index) <= crowding.at(here.index) && can_take_copy(draft, shard, there) {
            targets.push(LoadTarget { there, operations, needs_copy: true });
        }
    }
    targets
}

/// Whether a node is suitable for a new replica, and has the space for it if the present writes go on.
fn can_take_copy(draft: &Draft<'_>, shard: &ShardView, there: &Forecast<'_>) -> bool {
    exclusion(draft, shard, there).is_none()
        && there.node.has_disk_space(there.arriving_bytes + shard.snapshot_bytes(), draft.policy)
        && there.has_spare_space(shard)
}

/// The load below which a node must stay if it takes a replica of the shard from the node `here`.
pub(super) fn target_load_max(draft: &Draft<'_>, shard: &ShardView, here: &Forecast<'_>) -> f64 {
    let margin = MARGIN_TIMES * draft.mean_load(shard) * draft.policy.balance_percent as f64 / 100.0;
    here.load() - margin
}

/// Whether a move or a transfer can relieve a node, now or after a wait.
pub(super) fn can_relieve(draft: &Draft<'_>, here: &Forecast<'_>) -> bool {
    draft.view.shards.values().any(|shard| {
        let Some(from) = shard.voter_on(here.node.id) else { return false };
        let max = target_load_max(draft, shard, here);
        load_targets(draft, shard, from).iter().any(|target| target.there.load_with(target.operations) < max)
    })
}

/// The best move of a shard that can begin now.
fn best_relief<'d, 'a>(draft: &'d Draft<'a>, shard: &'a ShardView) -> Option<Relief<'d, 'a>> {
    let possible = reliefs(draft, shard).into_iter().filter(|relief| relief.check(draft).is_ok());
    possible.min_by(|one, other| other.gain_per_byte(draft).total_cmp(&one.gain_per_byte(draft)))
}

/// All moves of the shard's voters that would relieve a busy node, including moves that must wait.
fn reliefs<'d, 'a>(draft: &'d Draft<'a>, shard: &'a ShardView) -> Vec<Relief<'d, 'a>> {
    let mut reliefs = Vec::new();
    for from in shard.voters() {
        let Some(here) = draft.forecasts.get(&from.node).filter(|here| here.may_give()) else { continue };
        let Some(busy) = Busy::of(here.node, draft.policy) else { continue };
        let is_above_mean = here.load() > draft.mean_load(shard);
        if !is_above_mean {
            continue;
        }

        let max = target_load_max(draft, shard, here);
        let mut targets = load_targets(draft, shard, from);
        targets.retain(|target| target.needs_copy && target.there.load_with(target.operations) < max);
        reliefs.extend(targets.into_iter().map(|target| Relief { shard, from, here, target, busy }));
    }
    reliefs
}

impl Relief<'_, '_> {
    /// Whether the move can begin now.
    fn check(&self, draft: &Draft<'_>) -> Result<(), Hold> {
        let there = self.target.there;
        if !self.here.is_measured || !there.is_measured || there.node.is_new {
            return Err(Hold::UnknownLoad);
        }
        if self.here.is_receiving {
            return Err(Hold::RecentChange);
        }
        check_no_learner(self.shard)?;
        draft.check_limits(self.shard, Goal::EvenLoad, &self.action())
    }

    /// Moved operations × (the source's load before the move - the target's load after it) / copied bytes.
    fn gain_per_byte(&self, draft: &Draft<'_>) -> f64 {
        let LoadTarget { there, operations, .. } = self.target;
        let gain = operations as f64 * (self.here.load() - there.load_with(operations));
        gain / (self.shard.snapshot_bytes() as f64 + draft.policy.replica_bytes as f64)
    }

    fn action(&self) -> Action {
        Action::Move { from: self.from, to: self.target.there.node.id }
    }

    fn proposal(&self) -> Proposal {
        let LoadTarget { there, operations, .. } = self.target;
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
