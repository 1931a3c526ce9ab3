//! Decides whether an operator ends, and why. Pure. `round.rs` asks for each operator in each round, and has the tests.

use quorate_base::types::Timestamp;
use quorate_base::types::node::Duty;
use quorate_base::types::operator::{Action, Goal, Operator};
use quorate_base::types::policy::Policy;
use quorate_base::types::shard::Replica;

use crate::placement::node::{Health, Unfit};
use crate::placement::operator::{Progress, hinders_repair, pending_target, progress};
use crate::placement::shard::ShardView;
use crate::placement::view::View;

const UNSUITABLE: &str = "cancelled, the target node is no longer suitable";

/// Why the operator ends, as administrators see it. `None` if it continues.
pub(super) fn end_reason(
    operator: &Operator,
    view: &View,
    policy: &Policy,
    now: Timestamp,
) -> Option<&'static str> {
    let Some(shard) = view.shard(operator.shard) else {
        return Some("cancelled, the shard no longer exists");
    };

    // A split raises `epoch.bounds` too, so a merge is done only if the right neighbour is gone.
    let is_unmerged = operator.action.absorbed().is_some_and(|right| view.shard(right).is_some());
    match progress(operator, shard) {
        Progress::Done if !is_unmerged => Some("done"),
        Progress::Done | Progress::Stale => Some("cancelled, the shard has changed"),
        Progress::Next(..) | Progress::Unknown if operator.has_expired(now) => Some("timed out"),
        Progress::Unknown if target_is_suitable(operator, shard, view, policy) => None,
        Progress::Unknown => Some(UNSUITABLE),
        Progress::Next(..) => early_end_reason(operator, shard, view, policy),
    }
}

/// Why an operator ends although it has a next step and time left.
fn early_end_reason(
    operator: &Operator,
    shard: &ShardView,
    view: &View,
    policy: &Policy,
) -> Option<&'static str> {
    let is_dead = |node| view.health(node, policy) == Health::Dead;

    if is_not_accepted(operator, shard, policy) {
        return Some("failed, the target node did not accept it");
    }
    if !target_is_suitable(operator, shard, view, policy) {
        return Some(UNSUITABLE);
    }
    if must_transfer_first(operator, shard, view, policy) {
        return Some("cancelled, the leadership is transferred first");
    }
    if target_lacks_space(operator, shard, view) {
        return Some("cancelled, the target node has too little disk space");
    }
    if hinders_repair(operator, shard, is_dead) {
        return Some("cancelled, the shard is repaired first");
    }
    if neighbour_has_changed(operator, view) {
        return Some("cancelled, the right neighbour has changed");
    }
    None
}

/// Whether the target node has failed to accept the replica or the leadership in time. Another node may be able
/// to take it. The time for copying a replica does not count here.
fn is_not_accepted(operator: &Operator, shard: &ShardView, policy: &Policy) -> bool {
    let pending = pending_target(operator, shard, policy);
    pending.is_some_and(|(_, time_limit)| shard.target_waited >= time_limit)
}

/// Whether the target node is still suitable. A replica may still be added on a slow node: the node was
/// chosen when no other was suitable, and copying alone can make a node slow. Once the new replica exists,
/// the operator goes on only while its node reports; otherwise the old replica must not be removed.
fn target_is_suitable(operator: &Operator, shard: &ShardView, view: &View, policy: &Policy) -> bool {
    let (to, may_be_slow) = match &operator.action {
        Action::Add { to } | Action::Move { to, .. } if shard.voter_on(*to).is_some() => {
            return view.health(*to, policy) < Health::Suspect;
        }
        Action::Add { to } | Action::AddReadReplica { to } | Action::Move { to, .. } => (to, true),
        Action::Transfer { to, .. } => (to, false),
        Action::Remove { .. } | Action::Split { .. } | Action::Merge { .. } => return true,
    };

    let Some(target) = view.nodes.get(to) else {
        return false;
    };
    match target.fitness(operator.shard, policy) {
        Ok(()) => true,
        Err(Unfit::Health(Health::Slow | Health::WrongClock)) => may_be_slow,
        Err(_) => false,
    }
}

/// Whether the new replica does not fit on the target node.
fn target_lacks_space(operator: &Operator, shard: &ShardView, view: &View) -> bool {
    let Some((to, _)) = operator.action.new_replica() else {
        return false;
    };
    let Some(target) = view.nodes.get(&to) else {
        return false;
    };

    // Check only before a copy, or after one has failed: during a copy, it is unknown how much has arrived.
    let has_copy_begun = shard.descriptor.replica_on(target.id).is_some();
    !has_copy_begun && !target.can_receive(shard.copy_bytes())
}

/// Whether the right shard of a merge has changed. Its nodes would reject the merge.
fn neighbour_has_changed(operator: &Operator, view: &View) -> bool {
    let Action::Merge { right, epoch } = &operator.action else {
        return false;
    };
    let right = view.shard(*right);
    right.is_none_or(|right| right.descriptor.epoch != *epoch)
}

/// Whether the leadership must be transferred before this operator continues. A node that is being drained
/// must lose its leaders within seconds, if another replica can lead. The next leader continues the
/// operator's work.
fn must_transfer_first(operator: &Operator, shard: &ShardView, view: &View, policy: &Policy) -> bool {
    let Some(leading) = shard.leading() else {
        return false;
    };

    let may_keep_leading = view.nodes.get(&leading.node).is_none_or(|node| node.duty == Duty::Serve);
    let is_transfer = matches!(operator.action, Action::Transfer { .. });
    if may_keep_leading || is_transfer || matches!(operator.goal, Goal::Order | Goal::Relieve) {
        return false;
    }

    let can_lead = |voter: Replica| {
        let node = view.nodes.get(&voter.node);
        let is_fit = node.is_some_and(|node| node.fitness(operator.shard, policy).is_ok());
        let has_rejected = shard.rejected_by.contains(&voter.node);
        voter != leading && is_fit && !has_rejected && shard.caught_up(voter.id, policy)
    };
    shard.voters().any(can_lead)
}
