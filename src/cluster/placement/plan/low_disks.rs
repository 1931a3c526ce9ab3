//! Moves voters away from nodes whose disks stay low. Pure.
//!
//! A move frees no space by itself. The node decides when enough data has left for a rewrite of its engine, and then
//! stops asking for relief. The operators have the goal `Vacate`, since nodes of earlier releases could not read a new goal.

use std::cmp::Reverse;

use quorate_base::types::operator::{Action, Goal};
use quorate_base::types::shard::Replica;

use crate::placement::plan::draft::{Decision, Draft, Proposal};
use crate::placement::plan::hold::Excluded;
use crate::placement::plan::replicas::{check_no_learner, has_surplus, nodes, without};
use crate::placement::plan::targets::{check_zones, targets_with_spare_space};
use crate::placement::shard::ShardView;

/// Plans the moves. Shards that refuse puts come first, and then the largest ones.
pub(super) fn move_replicas(draft: &mut Draft<'_>) {
    if !draft.view.nodes.values().any(|node| node.disk.needs_relief) {
        return;
    }

    let mut shards: Vec<&ShardView> = draft.view.shards.values().collect();
    shards.retain(|shard| !draft.is_occupied(shard) && draft.is_led(shard) && !has_surplus(draft, shard));
    shards.sort_by_cached_key(|shard| Reverse((refuses_puts(draft, shard), shard.bytes)));

    for shard in shards {
        if let Some(from) = leaving_voter(draft, shard) {
            let decision = move_away(draft, shard, from);
            draft.decide(shard, Goal::Vacate, decision);
        }
    }
}

/// Whether at least half of the voters have low disks, so that no majority has space.
fn refuses_puts(draft: &Draft<'_>, shard: &ShardView) -> bool {
    let is_low = |voter: &Replica| draft.view.nodes.get(&voter.node).is_some_and(|node| node.has_low_disk());
    2 * shard.voters().filter(is_low).count() >= shard.voters().count()
}

/// The voter to move. All shards prefer the node with the lowest id, so that one node gets free space even if
/// the targets have little.
fn leaving_voter(draft: &Draft<'_>, shard: &ShardView) -> Option<Replica> {
    let needs_relief =
        |voter: &Replica| draft.view.nodes.get(&voter.node).is_some_and(|node| node.disk.needs_relief);
    shard.voters().filter(needs_relief).min_by_key(|voter| voter.node)
}

fn move_away(draft: &Draft<'_>, shard: &ShardView, from: Replica) -> Decision {
    check_no_learner(shard)?;

    let kept = without(&nodes(shard), from.node);
    let to = targets_with_spare_space(draft, shard, &kept)?.best()?;

    // Only a shard that refuses puts may move to a more crowded zone.
    if !refuses_puts(draft, shard) {
        check_zones(draft, shard, from.node, to)?;
    }

    let reason = format!("{} {}", from.node, Excluded::DiskFull);
    Ok(Some(Proposal { action: Action::Move { from, to }, reason }))
}
