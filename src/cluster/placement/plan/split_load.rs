//! When a shard is split because of its load. Pure.
//!
//! Two groups can use more processors than one, but need more processor time for the same requests. So a shard is split only
//! if it limits the speed, and free processors can take one half.

use quorate_base::types::operator::{Goal, SplitPoint};
use quorate_base::types::shard::Replica;

use crate::placement::plan::draft::{Decision, Draft, Forecast};
use crate::placement::plan::hold::{Busy, Hold};
use crate::placement::plan::leaders::leader;
use crate::placement::plan::overload::{Outlet, can_relieve, outlets, target_load_max};
use crate::placement::plan::split::{check_whole, split};
use crate::placement::plan::split_key::lasting_key;
use crate::placement::shard::ShardView;

/// A shard that alone gives a node this multiple of the mean load is split before it moves, so that nothing is copied twice.
/// Its load has just been measured then, so this leaves room for errors.
const OVERSIZED_TIMES: f64 = 1.4;
/// A node that keeps this multiple of the mean load after all moves needs smaller shards.
const UNEVEN_TIMES: f64 = 1.25;
/// A shard with a smaller share of its leader's load is not the reason why that node is busy.
const MAJOR_SHARE_MIN: f64 = 0.3;
/// The entries of a shard are applied in sequence, so it cannot use many cores.
pub(super) const SHARD_CORES_MAX: f64 = 1.0;

/// The reason for a split, if one is needed.
type Need = Result<Option<String>, Hold>;

pub(super) fn by_load(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    let Some(need) = need(draft, shard)? else {
        return Ok(None);
    };

    check_whole(draft, shard)?;
    let (key, percent) = lasting_key(shard, draft.policy)?;
    Ok(Some(split(SplitPoint::Key(key), format!("{need}; {percent} % are left of the key"))))
}

fn need(draft: &Draft<'_>, shard: &ShardView) -> Need {
    let policy = draft.policy;
    let Some((leading, here)) = leader(draft, shard) else {
        return Ok(None);
    };
    if policy.has_fixed_split_load || here.node.processors.is_none() {
        return above_threshold(draft, shard);
    }
    if shard.work.cost(policy) < policy.split_operations_min() || !here.is_measured {
        return Ok(None);
    }

    let reason = above_one_core(draft, shard, here)
        .or_else(|| shard.voters().find_map(|voter| uneven(draft, shard, voter)));
    if reason.is_some() { Ok(reason) } else { oversized(draft, shard, leading, here) }
}

fn above_threshold(draft: &Draft<'_>, shard: &ShardView) -> Need {
    let policy = draft.policy;
    if !shard.is_busy(policy) {
        return Ok(None);
    }
    if shard.busy_for < policy.split_sustained {
        return Err(Hold::HighLoadTooShort { busy_for: shard.busy_for, needed: policy.split_sustained });
    }

    check_divisible(draft, shard)?;
    check_processors(draft, shard)?;
    Ok(Some(format!(
        "it has {} operations/s, the limit is {}",
        shard.load.cost(policy),
        policy.split_operations
    )))
}

fn above_one_core(draft: &Draft<'_>, shard: &ShardView, here: &Forecast<'_>) -> Option<String> {
    // After a transfer or a copy, the use of the node says little about its present shards.
    let is_steady = shard.led_for >= draft.policy.leader_rest && !here.is_receiving;
    let cores = here.cores_for(draft.load(shard).leader)?;
    if cores <= SHARD_CORES_MAX || !is_steady || !here.node.has_free_processors(draft.policy) {
        return None;
    }
    Some(format!("it takes {cores:.1} cores of {}, which has free ones", here.node.id))
}

/// The shard makes its leader busy, and would do the same to any other node.
fn oversized(draft: &Draft<'_>, shard: &ShardView, leading: Replica, here: &Forecast<'_>) -> Need {
    let operations = draft.load(shard).leader as f64;
    let is_major = operations >= MAJOR_SHARE_MIN * here.operations as f64;
    let Some(busy) = Busy::of(here.node, draft.policy).filter(|_| is_major) else {
        return Ok(None);
    };
    check_divisible(draft, shard)?;

    let sizes = free_outlets(draft, shard, leading).into_iter().map(|outlet| outlet.there.size);
    let max = draft.policy.split_processor_percent.filter(|_| !outlets(draft, shard, leading).is_empty());
    let largest = sizes.reduce(f64::max).ok_or(Hold::NoFreeNode { busy, max })?;
    let times = operations / largest.max(here.size) / draft.mean_load(shard).max(1.0);
    if times <= OVERSIZED_TIMES {
        return Ok(None);
    }
    Ok(Some(format!("{busy}, and the shard alone has {times:.1} times the mean load of a node")))
}

/// The replica is the heaviest of a busy node that no move can relieve, but half of it would fit on a free node.
fn uneven(draft: &Draft<'_>, shard: &ShardView, voter: Replica) -> Option<String> {
    let operations = draft.operations(shard, voter);
    let here = draft.forecasts.get(&voter.node).filter(|here| here.heaviest == operations)?;
    let busy = Busy::of(here.node, draft.policy)?;

    let is_changing =
        draft.view.operators.values().any(|it| matches!(it.goal, Goal::SplitLoad | Goal::EvenLoad));
    if is_changing || here.is_receiving || shard.measured_for? < draft.policy.leader_rest {
        return None;
    }

    let mean = draft.mean_load(shard).max(1.0);
    let times = here.load() / mean;
    if times <= UNEVEN_TIMES || operations as f64 / here.size < mean / 2.0 {
        return None;
    }

    let max = target_load_max(draft, shard, here);
    let takes_half = |outlet: &Outlet<'_, '_>| {
        outlet.there.is_measured && outlet.there.load_with(outlet.operations / 2) < max
    };
    if !free_outlets(draft, shard, voter).iter().any(takes_half) || can_relieve(draft, here) {
        return None;
    }
    Some(format!("{busy} with {times:.1} times the mean load, and none of its shards fits on another node"))
}

fn free_outlets<'d, 'a>(draft: &'d Draft<'a>, shard: &ShardView, from: Replica) -> Vec<Outlet<'d, 'a>> {
    let mut outlets = outlets(draft, shard, from);
    outlets.retain(|outlet| {
        outlet.there.node.is_free(draft.policy) || draft.policy.split_processor_percent.is_none()
    });
    outlets
}

/// The reasons against a split that more nodes would not remove. An administrator should see them first.
fn check_divisible(draft: &Draft<'_>, shard: &ShardView) -> Result<(), Hold> {
    check_whole(draft, shard)?;
    match lasting_key(shard, draft.policy) {
        Ok(_) | Err(Hold::Sampling) => Ok(()),
        Err(hold) => Err(hold),
    }
}

/// Nodes that have not reported the use of their processors count as free.
fn check_processors(draft: &Draft<'_>, shard: &ShardView) -> Result<(), Hold> {
    let Some(max) = draft.policy.split_processor_percent else {
        return Ok(());
    };
    let suitable = draft.view.nodes.values().filter(|node| {
        let fitness = node.fitness(shard.descriptor.id, draft.policy);
        fitness.is_ok()
    });
    match suitable.map(|node| node.processor_percent.unwrap_or(0)).min() {
        Some(percent) if percent >= max => Err(Hold::BusyProcessors { percent, max }),
        Some(_) | None => Ok(()),
    }
}
