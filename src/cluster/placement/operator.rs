//! Decides the next step of an operator from the current state of its shard. Pure.
//!
//! An *operator* is one planned change of a shard, such as a move or a split. A shard has at most one.
//! Placement's leader supervises the operator, and the shard's leader performs it in *steps*, one at a time.
//!
//! # From plan to completion
//!
//! Paths are relative to `src/cluster`.
//!
//! 1. **Plan.** Once a second, `node/placement/driver.rs` runs a round (`placement/round.rs`), which gets new
//!    operators from `placement/plan/mod.rs`. The moves and merges that an administrator requests come from
//!    `placement/manual_operators.rs` instead.
//! 2. **Record.** The operator enters placement's replicated state (`placement/state/operators.rs`) before its
//!    first step begins, so it survives a change of placement's leader.
//! 3. **Send a step.** Each node reports to placement once a second (`node/agent/reporter.rs`). For the shards
//!    that the node leads, `node/placement/observed.rs` calls [`progress`] and answers with the next steps.
//! 4. **Perform it.** On that node, `node/agent/stepper.rs` transfers the leadership, or passes the step to
//!    `membership.rs`, `split.rs` or `merge/mod.rs` in `node/changes`.
//! 5. **Report.** When the step succeeds, the node reports at once, and `node/placement/client/leader.rs` records
//!    the changed shards. Stages 3 to 5 repeat while there is a next step.
//! 6. **End.** A round removes the operator when it is done, has timed out or cannot continue. `end_reason` in
//!    `placement/operator_end.rs` lists the cases.
//!
//! # Examples
//!
//! A **move** of a voter from n1 to n4 adds before it removes, so the shard never has fewer voters than before:
//!
//! | voters         | leader | result of [`progress`]        |
//! |----------------|--------|-------------------------------|
//! | n1, n2, n3     | n1     | add a replica on n4           |
//! | n1, n2, n3, n4 | n1     | transfer the leadership to n4 |
//! | n1, n2, n3, n4 | n4     | remove the replica on n1      |
//! | n2, n3, n4     | n4     | done                          |
//!
//! The transfer is skipped if n1 does not lead. A read replica is moved in the same way, but placement itself
//! waits until the new one has caught up.
//!
//! A **split** has a single step. It is done when the shard has a higher `epoch.bounds`, the version of its key
//! range, than when the operator was planned.
//!
//! # Repeated and outdated steps
//!
//! - **The next step is not stored.** It follows from the state of the shard. So a step that is sent twice, or
//!   by two leaders of placement, is still one step.
//! - **Each step is complete in itself.** [`Step::AddReplica`] adds a learner, waits until it has caught up and
//!   makes it a voter. For the leader, [`Step::RemoveReplica`] only transfers the leadership, and the next leader gets
//!   the step again.
//! - **Each step names the epoch** for which it was decided. A node rejects a step for any other epoch.
//! - **An operator is *stale*** when something else has changed its shard, for instance a split or another
//!   membership change. A stale operator gets no further steps.

use std::time::Duration;

use quorate_base::types::NodeId;
use quorate_base::types::operator::{Action, Operator, Step};
use quorate_base::types::policy::Policy;
use quorate_base::types::shard::{Epoch, Replica};

use crate::placement::shard::ShardView;

/// A replica that has not taken the leadership after this time will not take it: an election takes less than
/// a second.
const TRANSFER_TIME_MAX: Duration = Duration::from_secs(5);
/// A read replica that lacks at most this many log entries can replace another one. The limit is not zero,
/// because a distant replica always lags.
const READ_REPLICA_LAG_MAX: u64 = 1_000;

/// The progress of an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    /// The next step, and the epoch of the shard that it applies to.
    Next(Step, Epoch),
    /// The shard is in the planned state.
    Done,
    /// The shard has changed in another way than planned.
    Stale,
    /// The shard's leader has not reported which replicas vote.
    Unknown,
}

/// The next step for the shard in its current state.
pub fn progress(operator: &Operator, shard: &ShardView) -> Progress {
    if is_done(operator, shard) {
        return Progress::Done;
    }
    if !shard.are_voters_known {
        return Progress::Unknown;
    }
    if !is_on_track(operator, shard) {
        return Progress::Stale;
    }

    Progress::Next(next_step(operator, shard), shard.descriptor.epoch)
}

/// The node that has yet to accept a replica or the leadership, and how long to wait for that node. A replica
/// counts as accepted as soon as it is a learner.
pub fn pending_target(operator: &Operator, shard: &ShardView, policy: &Policy) -> Option<(NodeId, Duration)> {
    match operator.action {
        // Longer than for a mere transfer: the copy alone can have made the node slow.
        Action::Move { to, .. } if next_step(operator, shard) == Step::TransferLeader(to) => {
            Some((to, policy.operator_time))
        }
        Action::Add { to } | Action::AddReadReplica { to } | Action::Move { to, .. } => {
            let has_accepted = shard.descriptor.replica_on(to).is_some();
            if has_accepted { None } else { Some((to, policy.operator_time)) }
        }
        Action::Transfer { to, .. } => Some((to, TRANSFER_TIME_MAX)),
        Action::Remove { .. } | Action::Split { .. } | Action::Merge { .. } => None,
    }
}

/// Whether an operator must be cancelled so that a dead voter can be replaced: the operator would remove a live
/// voter instead of the dead one, or keep the shard waiting for a read replica.
pub fn hinders_repair(operator: &Operator, shard: &ShardView, is_dead: impl Fn(NodeId) -> bool) -> bool {
    let is_live_voter = |replica: &Replica| shard.voter_on(replica.node).is_some() && !is_dead(replica.node);
    let hinders = match &operator.action {
        Action::Move { from, .. } if from.id.is_read_replica() => true,
        // A copy in progress continues, since the new voter can replace the dead one.
        Action::Move { from, to } => {
            is_live_voter(from) && shard.learner().is_none_or(|learner| learner.node != *to)
        }
        Action::Remove { replica } => is_live_voter(replica),
        Action::Add { .. }
        | Action::AddReadReplica { .. }
        | Action::Transfer { .. }
        | Action::Split { .. }
        | Action::Merge { .. } => false,
    };

    hinders && shard.voters().any(|voter| is_dead(voter.node))
}

/// Whether the read replica can serve in place of another one.
pub fn can_replace(shard: &ShardView, read_replica: Replica) -> bool {
    shard.lags.get(&read_replica.id).is_some_and(|lag| *lag <= READ_REPLICA_LAG_MAX)
}

fn is_done(operator: &Operator, shard: &ShardView) -> bool {
    let is_gone = |replica: &Replica| !shard.descriptor.replicas.contains(replica);
    let has_voter_on = |node: NodeId| shard.are_voters_known && shard.voter_on(node).is_some();
    match &operator.action {
        Action::Add { to } => has_voter_on(*to),
        Action::AddReadReplica { to } => shard.read_replica_on(*to).is_some(),
        Action::Remove { replica } => is_gone(replica),
        Action::Move { from, to } if from.id.is_read_replica() => {
            is_gone(from) && shard.read_replica_on(*to).is_some()
        }
        Action::Move { from, to } => is_gone(from) && has_voter_on(*to),
        Action::Transfer { to, .. } => shard.leading().is_some_and(|leading| leading.node == *to),
        Action::Split { .. } => shard.descriptor.epoch.bounds > operator.epoch.bounds,
        // A merge raises `epoch.bounds` above the values of both shards.
        Action::Merge { epoch, .. } => {
            shard.descriptor.epoch.bounds > operator.epoch.bounds.max(epoch.bounds)
        }
    }
}

/// Whether the shard has changed only by this operator's own steps since the operator was planned. A transfer of
/// leadership also survives splits and unrelated changes of members.
fn is_on_track(operator: &Operator, shard: &ShardView) -> bool {
    let epoch = shard.descriptor.epoch;
    let has_same_bounds = epoch.bounds == operator.epoch.bounds;
    let has_same_voters_except = |target: Option<NodeId>| {
        let others = shard.voters().filter(|voter| Some(voter.node) != target);
        others.eq(operator.voters.iter().copied())
    };

    match &operator.action {
        Action::AddReadReplica { .. } | Action::Remove { .. } => {
            has_same_bounds && has_same_voters_except(None)
        }
        Action::Move { from, .. } if from.id.is_read_replica() => {
            has_same_bounds && has_same_voters_except(None)
        }
        // A step of a cancelled operator can still add a read replica on the target, which never becomes a voter.
        Action::Add { to } | Action::Move { to, .. } => {
            has_same_bounds && has_same_voters_except(Some(*to)) && shard.read_replica_on(*to).is_none()
        }
        // If a third replica leads, this operator did not cause its election.
        Action::Transfer { from, to } => {
            shard.voter_on(*to).is_some() && shard.leading().is_some_and(|leading| leading.node == *from)
        }
        Action::Split { .. } | Action::Merge { .. } => epoch == operator.epoch,
    }
}

fn next_step(operator: &Operator, shard: &ShardView) -> Step {
    match &operator.action {
        Action::Add { to } => Step::AddReplica(*to),
        Action::AddReadReplica { to } => Step::AddReadReplica(*to),
        Action::Remove { replica } => Step::RemoveReplica(*replica),
        Action::Move { from, to } if from.id.is_read_replica() => match shard.read_replica_on(*to) {
            Some(added) if can_replace(shard, added) => Step::RemoveReplica(*from),
            Some(_) | None => Step::AddReadReplica(*to),
        },
        Action::Move { from, to } => match shard.voter_on(*to) {
            None => Step::AddReplica(*to),
            // Transfer the leadership to the planned node, rather than to whichever replica wins an
            // election.
            Some(_) if shard.leader == Some(from.id) => Step::TransferLeader(*to),
            Some(_) => Step::RemoveReplica(*from),
        },
        Action::Transfer { to, .. } => Step::TransferLeader(*to),
        Action::Split { at } => Step::Split(at.clone()),
        Action::Merge { right, epoch } => Step::Merge { right: *right, epoch: *epoch },
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::types::operator::{Goal, SplitPoint};
    use quorate_base::types::shard::ShardDescriptor;
    use quorate_base::types::{KeyRange, ReplicaId, ReplicaKind, ShardId, Timestamp};

    use super::*;

    /// Replica `r` is on node `r % 10`.
    fn replica(id: u64) -> Replica {
        Replica { id: ReplicaId(id), node: NodeId(id % 10) }
    }

    fn shard(leader: u64, voters: &[u64], learners: &[u64], bounds: u64) -> ShardView {
        let ids = voters.iter().chain(learners);
        let mut shard = ShardView::new(ShardDescriptor {
            id: ShardId(1),
            range: KeyRange::ALL,
            epoch: Epoch { conf: 7, bounds },
            replicas: ids.map(|id| replica(*id)).collect(),
        });
        shard.learners = learners.iter().copied().map(ReplicaId).collect();
        shard.are_voters_known = true;
        shard.leader = Some(ReplicaId(leader));
        shard
    }

    /// Planned for the voters r1 (the leader), r2 and r3.
    fn operator(action: Action) -> Operator {
        Operator {
            shard: ShardId(1),
            goal: Goal::Repair,
            action,
            reason: String::new(),
            epoch: Epoch { conf: 7, bounds: 1 },
            voters: [1, 2, 3].map(replica).into(),
            bytes: 0,
            expires: Timestamp(9),
        }
    }

    fn step(step: Step) -> Progress {
        Progress::Next(step, Epoch { conf: 7, bounds: 1 })
    }

    fn moves(from: u64) -> Operator {
        operator(Action::Move { from: replica(from), to: NodeId(4) })
    }

    #[test]
    fn a_move_adds_a_replica_then_transfers_leadership_then_removes_the_old_one() {
        let operator = moves(1);
        let add = step(Step::AddReplica(NodeId(4)));
        assert_eq!(progress(&operator, &shard(1, &[1, 2, 3], &[], 1)), add);
        assert_eq!(progress(&operator, &shard(1, &[1, 2, 3], &[14], 1)), add);
        let transfer_step = step(Step::TransferLeader(NodeId(4)));
        assert_eq!(progress(&operator, &shard(1, &[1, 2, 3, 14], &[], 1)), transfer_step);
        let remove = step(Step::RemoveReplica(replica(1)));
        assert_eq!(progress(&operator, &shard(14, &[1, 2, 3, 14], &[], 1)), remove);
        assert_eq!(progress(&operator, &shard(2, &[1, 2, 3, 14], &[], 1)), remove);
        assert_eq!(progress(&operator, &shard(14, &[2, 3, 14], &[], 1)), Progress::Done);
    }

    #[test]
    fn an_operator_gets_no_step_while_the_voters_are_unknown() {
        let shard = ShardView { are_voters_known: false, ..shard(1, &[1, 2, 3, 14], &[], 1) };
        let add = operator(Action::Add { to: NodeId(4) });
        let remove = operator(Action::Remove { replica: replica(3) });
        for operator in [add, remove, moves(3)] {
            assert_eq!(progress(&operator, &shard), Progress::Unknown, "{operator}");
        }
    }

    #[test]
    fn an_operator_is_stale_after_any_other_change_of_the_shard() {
        let add = operator(Action::Add { to: NodeId(4) });
        let remove = operator(Action::Remove { replica: replica(3) });
        for operator in [&add, &remove, &moves(3)] {
            let others = shard(1, &[1, 3, 25], &[], 1);
            assert_eq!(progress(operator, &others), Progress::Stale, "{operator}");
            let split = shard(1, &[1, 2, 3], &[], 2);
            assert_eq!(progress(operator, &split), Progress::Stale, "{operator}");
        }
        let added = shard(1, &[1, 2, 3, 14], &[], 1);
        assert_eq!(progress(&add, &added), Progress::Done);
        assert_eq!(progress(&remove, &added), Progress::Stale);
        assert_eq!(progress(&remove, &shard(1, &[1, 2], &[], 1)), Progress::Done);
        // Both steps were done, and then the new replica was removed again.
        assert_eq!(progress(&moves(3), &shard(1, &[1, 2], &[], 1)), Progress::Stale);
    }

    #[test]
    fn a_new_voter_is_given_up_if_its_node_gets_a_read_replica() {
        let mut shard = shard(1, &[1, 2, 3], &[], 1);
        let id = ReplicaId::new(42, ReplicaKind::ReadReplica);
        shard.descriptor.replicas.push(Replica { id, node: NodeId(4) });
        for operator in [operator(Action::Add { to: NodeId(4) }), moves(3)] {
            assert_eq!(progress(&operator, &shard), Progress::Stale, "{operator}");
        }
    }

    #[test]
    fn a_transfer_is_stale_when_another_replica_leads() {
        let transfer = operator(Action::Transfer { from: NodeId(1), to: NodeId(2) });
        let three = [1, 2, 3];
        let transfer_step = step(Step::TransferLeader(NodeId(2)));
        assert_eq!(progress(&transfer, &shard(1, &three, &[], 1)), transfer_step);
        assert_eq!(progress(&transfer, &shard(2, &three, &[], 1)), Progress::Done);
        assert_eq!(progress(&transfer, &shard(3, &three, &[], 1)), Progress::Stale);
        assert_eq!(progress(&transfer, &shard(1, &[1, 3], &[], 1)), Progress::Stale);
    }

    #[test]
    fn a_split_applies_to_one_epoch() {
        let at = SplitPoint::Key("m".into());
        let split = operator(Action::Split { at: at.clone() });
        let mut shard = shard(1, &[1, 2, 3], &[], 1);
        assert_eq!(progress(&split, &shard), step(Step::Split(at)));
        shard.descriptor.epoch.conf = 8;
        assert_eq!(progress(&split, &shard), Progress::Stale);
        shard.descriptor.epoch.bounds = 2;
        assert_eq!(progress(&split, &shard), Progress::Done);
    }

    #[test]
    fn a_merge_applies_to_one_epoch_and_raises_the_bounds() {
        let right = Epoch { conf: 4, bounds: 3 };
        let merge = Action::Merge { right: ShardId(2), epoch: right };
        let merge = operator(merge);
        let three = [1, 2, 3];
        let absorb = step(Step::Merge { right: ShardId(2), epoch: right });
        assert_eq!(progress(&merge, &shard(1, &three, &[], 1)), absorb);
        // The shard was split instead.
        assert_eq!(progress(&merge, &shard(1, &three, &[], 2)), Progress::Stale);
        assert_eq!(progress(&merge, &shard(1, &three, &[], 4)), Progress::Done);
        let mut others = shard(1, &three, &[], 1);
        others.descriptor.epoch.conf = 8;
        assert_eq!(progress(&merge, &others), Progress::Stale);
    }

    #[test]
    fn an_operator_expires_at_its_time_limit() {
        assert!(!moves(1).has_expired(Timestamp(8)));
        assert!(moves(1).has_expired(Timestamp(9)));
    }

    #[test]
    fn beside_a_dead_voter_a_move_continues_only_during_its_own_copy() {
        let hinders = |shard| hinders_repair(&moves(2), &shard, |node| node == NodeId(3));
        assert!(!hinders(shard(1, &[1, 2, 3], &[14], 1)));
        assert!(hinders(shard(1, &[1, 2, 3, 14], &[15], 1)));
    }
}
