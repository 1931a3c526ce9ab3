//! When a shard is split because of its load. Pure.
//!
//! Two groups can use more cores than one, but need more CPU time for the same requests. So a shard is split
//! only if it limits the throughput, and free cores can take one half.
//!
//! A fixed threshold decides if an administrator has set one, or if the leader does not measure its CPU use.
//! Otherwise these reasons are checked in order:
//!
//! 1. The shard uses more than one core of its leader's node (`above_one_core`).
//! 2. No move can relieve a busy node, but half of the shard would fit on another node (`uneven`).
//! 3. The shard alone would make any node busy (`oversized`).
//!
//! `split_key.rs` then chooses the key, unless no key would make the shard lighter. Afterwards `balance.rs` and `overload.rs` distribute the halves.

use quorate_base::types::operator::{Goal, SplitPoint};
use quorate_base::types::report::Load;
use quorate_base::types::request_sample::CHANGED_KEYS_MAX;
use quorate_base::types::shard::Replica;

use crate::placement::node::NodeView;
use crate::placement::plan::draft::{Decision, Draft, Forecast};
use crate::placement::plan::hold::{Busy, Hold};
use crate::placement::plan::leaders::leader;
use crate::placement::plan::overload::{LoadTarget, can_relieve, load_targets, target_load_max};
use crate::placement::plan::split::{check_no_whole_keyspace, split};
use crate::placement::plan::split_key::{SplitKey, split_key};
use crate::placement::plan::work::work;
use crate::placement::shard::ShardView;

/// A shard that alone gives a node this multiple of the mean load is split before it moves, so that nothing is copied twice.
/// At that point its load has been measured only briefly, so the factor leaves room for errors.
const OVERSIZED_TIMES: f64 = 1.4;
/// A node that keeps this multiple of the mean load after all moves needs smaller shards.
const UNEVEN_TIMES: f64 = 1.25;
/// A shard with a smaller share of its leader's load is not the reason why that node is busy.
const MAJOR_SHARE_MIN: f64 = 0.3;
/// The entries of a shard are applied in sequence, so it cannot use many cores.
pub(super) const SHARD_CORES_MAX: f64 = 1.0;

/// The reason for a split, if one is needed.
type SplitReason = Result<Option<String>, Hold>;

/// Splits a shard that limits the throughput.
pub(super) fn by_load(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    let Some(reason) = split_reason(draft, shard)? else {
        return Ok(None);
    };

    check_no_whole_keyspace(draft, shard)?;
    let SplitKey { key, left_percent } = split_key(draft, shard)?;
    Ok(Some(split(SplitPoint::Key(key), format!("{reason}; {left_percent} % are left of the key"))))
}

fn split_reason(draft: &Draft<'_>, shard: &ShardView) -> SplitReason {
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

    if let Some(reason) = above_one_core(draft, shard, here) {
        return Ok(Some(reason));
    }
    if let Some(reason) = shard.voters().find_map(|voter| uneven(draft, shard, voter)) {
        return Ok(Some(reason));
    }
    oversized(draft, shard, leading, here)
}

/// The shard has had at least `split_operations` for `split_sustained`.
fn above_threshold(draft: &Draft<'_>, shard: &ShardView) -> SplitReason {
    let policy = draft.policy;
    if !shard.is_busy(policy) || is_busy_only_with_bulk_writes(draft, shard) {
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

/// A key in a write of hundreds is far less work than a request. Counted in full, one import would be split into dozens of shards.
fn is_busy_only_with_bulk_writes(draft: &Draft<'_>, shard: &ShardView) -> bool {
    let requests = draft.samples[0].requests_to(&[shard]);
    let operations = work(&requests, &shard.descriptor.range) as u64 * CHANGED_KEYS_MAX as u64;
    shard.requests.is_some()
        && !requests.is_empty()
        && !draft.policy.is_busy(Load { operations, ..shard.load })
}

/// The shard uses more than one core of its leader's node, and that node has free cores.
fn above_one_core(draft: &Draft<'_>, shard: &ShardView, here: &Forecast<'_>) -> Option<String> {
    // After a transfer or a copy, the CPU use of the node says little about its present shards.
    let is_steady = shard.led_for >= draft.policy.leader_rest && !here.is_receiving;
    let cores = here.cores_for(draft.load(shard).leader)?;
    if cores <= SHARD_CORES_MAX || !is_steady || !here.node.has_free_processors(draft.policy) {
        return None;
    }
    Some(format!("it takes {cores:.1} cores of {}, which has free ones", here.node.id))
}

/// The shard makes its leader busy, and would do the same to any other node.
fn oversized(draft: &Draft<'_>, shard: &ShardView, leading: Replica, here: &Forecast<'_>) -> SplitReason {
    let operations = draft.load(shard).leader as f64;
    let is_major = operations >= MAJOR_SHARE_MIN * here.operations as f64;
    let Some(busy) = Busy::of(here.node, draft.policy) else {
        return Ok(None);
    };
    if !is_major {
        return Ok(None);
    }
    check_divisible(draft, shard)?;

    let free_sizes = free_targets(draft, shard, leading).into_iter().map(|target| target.there.size);
    let Some(largest_size) = free_sizes.reduce(f64::max) else {
        // The CPU limit is the obstacle only if some node is suitable otherwise.
        let max =
            draft.policy.split_processor_percent.filter(|_| !load_targets(draft, shard, leading).is_empty());
        return Err(Hold::NoFreeNode { busy, max });
    };

    let load_on_largest_node = operations / largest_size.max(here.size);
    let times = load_on_largest_node / draft.mean_load(shard).max(1.0);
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

    let is_rebalancing = draft
        .view
        .operators
        .values()
        .any(|operator| matches!(operator.goal, Goal::SplitLoad | Goal::EvenLoad));
    if is_rebalancing || here.is_receiving || shard.measured_for? < draft.policy.leader_rest {
        return None;
    }

    let mean = draft.mean_load(shard).max(1.0);
    let times = here.load() / mean;
    if times <= UNEVEN_TIMES || operations as f64 / here.size < mean / 2.0 {
        return None;
    }

    let max = target_load_max(draft, shard, here);
    let takes_half = |target: &LoadTarget<'_, '_>| {
        target.there.is_measured && target.there.load_with(target.operations / 2) < max
    };
    if !free_targets(draft, shard, voter).iter().any(takes_half) || can_relieve(draft, here) {
        return None;
    }
    Some(format!("{busy} with {times:.1} times the mean load, and none of its shards fits on another node"))
}

/// The targets that could do clearly more work; all targets if `split_processor_percent` is turned off.
fn free_targets<'d, 'a>(draft: &'d Draft<'a>, shard: &ShardView, from: Replica) -> Vec<LoadTarget<'d, 'a>> {
    let mut targets = load_targets(draft, shard, from);
    targets.retain(|target| {
        target.there.node.is_free(draft.policy) || draft.policy.split_processor_percent.is_none()
    });
    targets
}

/// The reasons against a split that more nodes would not remove. An administrator should see them first.
fn check_divisible(draft: &Draft<'_>, shard: &ShardView) -> Result<(), Hold> {
    check_no_whole_keyspace(draft, shard)?;
    match split_key(draft, shard) {
        Ok(_) | Err(Hold::Sampling) => Ok(()),
        Err(hold) => Err(hold),
    }
}

/// Nodes that cannot measure their CPU use count as free.
fn check_processors(draft: &Draft<'_>, shard: &ShardView) -> Result<(), Hold> {
    let Some(max) = draft.policy.split_processor_percent else {
        return Ok(());
    };

    let suitable =
        draft.view.nodes.values().filter(|node| node.fitness(shard.descriptor.id, draft.policy).is_ok());
    let lowest_percent = suitable.map(NodeView::assumed_processor_percent).min();
    if let Some(percent) = lowest_percent
        && percent >= max
    {
        return Err(Hold::BusyProcessors { percent, max });
    }
    Ok(())
}
