//! Plans what to do next in the cluster: a function of the view, the policy and the time. Pure.
//!
//! The goals are handled one after the other, the most urgent first ([`Goal`]). Each one examines the shards
//! that have no operator in progress or planned yet, so a shard has one operator at a time. Planned operators
//! and those in progress count as done for everything that is planned after them. So two shards are not both
//! moved to the node with the emptiest disk, and a plan one second later is empty unless something has
//! changed.
//!
//! `round.rs` calls the planner with a view from `view.rs`. The steps are:
//!
//! 1. Count what each node will have after the operators in progress (`draft.rs`). Find the neighbours that share many
//!    writes (`runs.rs`, `work.rs`).
//! 2. Move leadership off unfit nodes (`leaders.rs`).
//! 3. Replace lost replicas, remove surplus ones, and vacate nodes (`replicas.rs`, `low_disks.rs`). `targets.rs`
//!    chooses the node for a new replica.
//! 4. Apply the placement rules to key ranges, replicas and leaders (`split.rs`, `replicas.rs`, `leaders.rs`).
//! 5. Split large shards and shards with a high load (`split.rs`, `size_limit.rs`, `split_load.rs`).
//! 6. Balance load, then bytes (`balance.rs`, `overload.rs`).
//! 7. Add and remove read replicas (`read_replicas.rs`).
//! 8. Merge small shards, and those neighbours (`merge.rs`).
//!
//! The round then records the operators, and `operator.rs` derives their steps.
//!
//! Planning terminates. The action for a goal removes the reason for it, and never creates a reason for a
//! more urgent goal: replicas are placed only on suitable nodes, balancing respects the rules and needs a
//! clear improvement, a split leaves both halves on the same nodes, and a merged shard is far from the split
//! thresholds. `tests/quick/plan.rs` checks this with random clusters.
//!
//! The same code explains decisions: for one shard, it keeps what it has found for each goal.

mod balance;
mod draft;
mod hold;
mod leaders;
mod load;
mod low_disks;
mod merge;
mod overload;
mod read_replicas;
mod replicas;
mod runs;
mod size_limit;
mod split;
mod split_key;
mod split_load;
mod targets;
mod work;
mod zones;

pub use hold::{Busy, Excluded, Explanation, Finding, Hold, Limit, Unit};
pub use size_limit::SizeLimit;

use quorate_base::types::operator::{Goal, Operator};
use quorate_base::types::policy::Policy;
use quorate_base::types::{ShardId, Timestamp};

use crate::placement::plan::draft::{Decision, Draft};
use crate::placement::shard::ShardView;
use crate::placement::view::View;

/// The operators to record next, the most urgent first. At most one per shard, and none for a shard that has
/// one.
pub fn plan(view: &View, policy: &Policy, now: Timestamp) -> Vec<Operator> {
    draft_plan(view, policy, now, None).into_operators()
}

/// Why a shard is left as it is, or what is planned for it; `None` when there is no such shard.
pub fn explain(view: &View, policy: &Policy, now: Timestamp, shard: ShardId) -> Option<Explanation> {
    view.shard(shard)?;
    draft_plan(view, policy, now, Some(shard)).into_explanation()
}

fn draft_plan<'a>(
    view: &'a View,
    policy: &'a Policy,
    now: Timestamp,
    explained: Option<ShardId>,
) -> Draft<'a> {
    let mut draft = Draft::new(view, policy, now, explained);
    draft.runs = runs::find(&draft);
    for goal in Goal::ALL {
        match goal {
            // Only administrators create these operators.
            Goal::Order => {}
            Goal::Relieve => plan_goal(&mut draft, goal, leaders::relieve),
            Goal::Repair => plan_repairs(&mut draft),
            Goal::Reduce => plan_goal(&mut draft, goal, replicas::reduce),
            Goal::Vacate => {
                low_disks::move_replicas(&mut draft);
                plan_goal(&mut draft, goal, replicas::vacate);
            }
            Goal::Part => plan_goal(&mut draft, goal, split::part),
            Goal::Obey => plan_goal(&mut draft, goal, replicas::obey),
            Goal::Spread => plan_goal(&mut draft, goal, replicas::spread),
            Goal::Prefer => plan_goal(&mut draft, goal, leaders::prefer),
            Goal::SplitSize => plan_goal(&mut draft, goal, split::by_size),
            Goal::SplitLoad => plan_goal(&mut draft, goal, split_load::by_load),
            Goal::EvenLoad => {
                balance::even_load(&mut draft);
                overload::move_replicas(&mut draft);
            }
            Goal::EvenBytes => balance::even_bytes(&mut draft),
            Goal::ReadReplicas => plan_goal(&mut draft, goal, read_replicas::provide),
            Goal::Merge => merge::merge(&mut draft),
        }
    }
    draft
}

/// Decides what one goal needs for one shard.
type GoalCheck = fn(&Draft<'_>, &ShardView) -> Decision;

/// Checks one goal for all groups to which it applies.
fn plan_goal(draft: &mut Draft<'_>, goal: Goal, check: GoalCheck) {
    for shard in draft.view.groups() {
        if applies(draft, goal, shard) {
            plan_shard(draft, goal, shard, check);
        }
    }
}

/// Goals about keys do not apply to placement's group.
fn applies(draft: &Draft<'_>, goal: Goal, shard: &ShardView) -> bool {
    match goal {
        Goal::Relieve | Goal::Repair | Goal::Reduce | Goal::Vacate | Goal::Spread => true,
        Goal::Obey => !shard.is_placement() || !draft.rule(shard).forbidden.is_empty(),
        Goal::ReadReplicas => {
            shard.descriptor.read_replicas().next().is_some()
                || !draft.view.wanted_read_replicas(shard, draft.policy).is_empty()
        }
        Goal::Order
        | Goal::Part
        | Goal::Prefer
        | Goal::SplitSize
        | Goal::SplitLoad
        | Goal::EvenLoad
        | Goal::EvenBytes
        | Goal::Merge => !shard.is_placement(),
    }
}

/// The shards that can lose the fewest replicas come first.
fn plan_repairs(draft: &mut Draft<'_>) {
    let mut shards: Vec<&ShardView> = draft.view.groups().collect();
    shards.sort_by_cached_key(|shard| replicas::tolerated_failures(draft, shard));
    for shard in shards {
        plan_shard(draft, Goal::Repair, shard, replicas::repair);
    }
}

fn plan_shard(draft: &mut Draft<'_>, goal: Goal, shard: &ShardView, check: GoalCheck) {
    if draft.is_occupied(shard) || !draft.is_led(shard) {
        return;
    }

    let decision = check(draft, shard);
    draft.decide(shard, goal, decision);
}
