//! Applies the entries of a merge. Pure. `merge.rs` describes the protocol and checks the steps.
//!
//! A frozen shard rejects commands before it uses anything from them, including their timestamps.
//!
//! A shard can absorb its right neighbour only if the neighbour's replica on this node is stopped and has
//! applied its freeze. Otherwise the entry is not applied, and the caller receives the [`Prerequisite`].

use quorate_base::codec::layout;
use quorate_base::injected::is_injected;
use quorate_base::types::log::{LogEntry, Payload};
use quorate_base::types::request::WriteOutcome;
use quorate_base::types::shard::{Epoch, MergeAttempt};
use quorate_base::types::transaction::StepOutcome;
use quorate_base::types::{ReplicaId, Timestamp};

use crate::engine::overlay::View;
use crate::machine::{MachineError, Membership, Prerequisite};
use crate::shard::apply::{Applier, answer_all};
use crate::shard::command::{Answer, Body, Command, Header, SplitOutcome};
use crate::shard::merge_command::{Absorb, MergeOutcome, MergeStep, Prepare, Unfreeze};
use crate::shard::quarantine::Quarantined;
use crate::shard::row::{Frozen, MergeRole, Row};
use crate::shard::undecided::Undecided;
use crate::shard::{merge, quarantine};

/// The replica on this node of a shard that was absorbed.
#[derive(Debug, Clone, Copy)]
pub(super) struct AbsorbedReplica {
    /// Its row is deleted in the same batch.
    pub(super) ended: ReplicaId,
    /// The timestamp of its freeze.
    pub(super) last_timestamp: Timestamp,
    /// Whether it was quarantined. Then the absorbing replica, which takes over its keys, is quarantined too.
    pub(super) is_quarantined: bool,
}

/// The right neighbour's replica on this node.
enum RightReplica {
    /// The replica has applied the freeze and is stopped.
    Ready { replica: ReplicaId, row: Box<Row>, frozen: Frozen },
    /// The replica is absent, still running, or has not applied the freeze yet.
    Missing(Prerequisite),
}

impl Applier<'_> {
    /// What must happen on this node before the entry can be applied. Only an absorb that will succeed has a
    /// prerequisite.
    pub(super) fn need(&self, entry: &LogEntry) -> Result<Option<Prerequisite>, MachineError> {
        let Payload::Command(bytes) = &entry.payload else {
            return Ok(None);
        };
        if !Command::may_absorb(bytes) {
            return Ok(None);
        }
        let command = Command::decode(bytes)?;
        let Body::Merge(MergeStep::Absorb(absorb)) = &command.body else {
            return Ok(None);
        };

        let is_refused = self.row.frozen().is_some()
            || self.is_stale(&command, entry.position.term)
            || merge::check_absorb(&self.row, absorb, command.header.timestamp).is_err();
        if is_refused {
            return Ok(None);
        }

        match self.right_replica(absorb)? {
            RightReplica::Ready { .. } => Ok(None),
            RightReplica::Missing(need) => Ok(Some(need)),
        }
    }

    /// The answer of a frozen shard. `None` for the command that ends the freeze.
    pub(super) fn answer_while_frozen(&self, body: &Body) -> Option<Answer> {
        let frozen = self.row.frozen()?;
        match body {
            Body::Writes(_) if is_injected("write-while-frozen") => None,
            Body::Writes(writes) => Some(answer_all(writes, WriteOutcome::Frozen)),
            Body::Steps(steps) => Some(Answer::Steps(vec![StepOutcome::Frozen; steps.len()])),
            Body::Split(_) => Some(Answer::Split(SplitOutcome::Merging)),
            Body::Merge(MergeStep::Unfreeze(unfreeze)) if ends_freeze(frozen, unfreeze) => None,
            Body::Merge(step) => Some(Answer::Merge(self.merge_outcome_while_frozen(step, frozen))),
            Body::CorrectSize(_) | Body::ConfirmSize | Body::HoldHistory(_) => {
                Some(Answer::Writes(Vec::new()))
            }
        }
    }

    /// The outcome of a merge step that does not end the freeze.
    fn merge_outcome_while_frozen(&self, step: &MergeStep, frozen: &Frozen) -> MergeOutcome {
        match step {
            MergeStep::Freeze(attempt) if *attempt == frozen.attempt => {
                merge::frozen_outcome(&self.row, frozen)
            }
            MergeStep::Freeze(attempt) if *attempt < frozen.attempt => MergeOutcome::Settled,
            MergeStep::Freeze(_) | MergeStep::Prepare(_) => MergeOutcome::Merging,
            MergeStep::Absorb(_) | MergeStep::Cancel(_) | MergeStep::Unfreeze(_) => MergeOutcome::Settled,
        }
    }

    /// Applies a merge step. Its timestamp is already recorded as used.
    pub(super) fn apply_merge(
        &mut self,
        step: &MergeStep,
        header: Header,
    ) -> Result<MergeOutcome, MachineError> {
        let membership = Membership::decode(&self.row.applied.membership)?;
        match step {
            MergeStep::Prepare(prepare) => Ok(self.prepare_merge(prepare, &membership, header.epoch)),
            MergeStep::Freeze(attempt) => Ok(self.freeze(*attempt, &membership, header.epoch)),
            MergeStep::Absorb(absorb) => self.absorb(absorb, header.timestamp),
            MergeStep::Cancel(attempt) => Ok(self.cancel(attempt)),
            MergeStep::Unfreeze(unfreeze) => Ok(self.unfreeze(unfreeze)),
        }
    }

    fn prepare_merge(
        &mut self,
        prepare: &Prepare,
        membership: &Membership,
        planned_at: Epoch,
    ) -> MergeOutcome {
        // The removable shards have no replicas left, so forget them even if this merge is rejected.
        self.row.merge.absorbed.retain(|shard| !prepare.removable.contains(shard));

        match merge::prepare(&self.row, membership, &prepare.right, planned_at) {
            Ok(prepared) => {
                self.row.merge.role = MergeRole::Left(prepared);
                MergeOutcome::Prepared { attempt: prepared.attempt }
            }
            Err(rejected) => *rejected,
        }
    }

    fn freeze(&mut self, attempt: MergeAttempt, membership: &Membership, planned_at: Epoch) -> MergeOutcome {
        match merge::freeze(&self.row, membership, attempt, planned_at) {
            Ok(frozen) => {
                self.row.merge.role = MergeRole::Right(frozen);
                self.row.merge.last_attempt = Some(attempt);
                merge::frozen_outcome(&self.row, &frozen)
            }
            Err(rejected) => *rejected,
        }
    }

    fn cancel(&mut self, attempt: &MergeAttempt) -> MergeOutcome {
        match &self.row.merge.role {
            MergeRole::Left(open) if open.attempt == *attempt => {
                self.row.merge.role = MergeRole::Idle;
                MergeOutcome::Cancelled
            }
            MergeRole::Left(_) | MergeRole::Right(_) | MergeRole::Idle => MergeOutcome::Settled,
        }
    }

    /// A membership entry cannot be rejected, so the merge, which was planned for the old members, is
    /// cancelled.
    pub(super) fn cancel_for_membership(&mut self) {
        if let MergeRole::Left(_) = &self.row.merge.role {
            self.row.merge.role = MergeRole::Idle;
        }
    }

    fn unfreeze(&mut self, unfreeze: &Unfreeze) -> MergeOutcome {
        match self.row.frozen() {
            Some(frozen) if ends_freeze(frozen, unfreeze) => {
                self.row.merge.role = MergeRole::Idle;
                MergeOutcome::Unfrozen
            }
            Some(_) | None => MergeOutcome::Settled,
        }
    }

    fn absorb(&mut self, absorb: &Absorb, timestamp: Timestamp) -> Result<MergeOutcome, MachineError> {
        if let Err(rejected) = merge::check_absorb(&self.row, absorb, timestamp) {
            return Ok(*rejected);
        }
        let (ended, right, frozen) = match self.right_replica(absorb)? {
            RightReplica::Ready { replica, row, frozen } => (replica, row, frozen),
            RightReplica::Missing(need) => {
                return Err(MachineError::Failed(format!("a merge was applied without {need}")));
            }
        };

        self.row = merge::merged(&self.row, &right, &frozen);
        self.row.undecided = Undecided::load(&self.overlay, &self.row.slot_ranges)?;

        self.overlay.delete(layout::row(ended));
        // The mark stays until the log records that the replica has ended, as after `destroy`.
        self.overlay.put(layout::destroyed_replica(ended), Vec::new());
        let is_quarantined = self.take_quarantine(ended)?;
        self.absorbed = Some(AbsorbedReplica { ended, last_timestamp: right.last_timestamp, is_quarantined });

        let left = self.row.descriptor.clone();
        Ok(MergeOutcome::Absorbed { left })
    }

    /// Moves the quarantine mark from the absorbed replica to this one. Returns whether there was a mark.
    fn take_quarantine(&mut self, ended: ReplicaId) -> Result<bool, MachineError> {
        let mark = layout::quarantined_replica(ended);
        if self.overlay.get(&mark)?.is_none() {
            return Ok(false);
        }

        let (engine_key, mark_here) =
            quarantine::entry(Quarantined { replica: self.replica, shard: self.row.descriptor.id });
        self.overlay.delete(mark);
        self.overlay.put(engine_key, mark_here);
        Ok(true)
    }

    /// Reads the row of the right neighbour's replica on this node. Only valid while no task changes that
    /// row.
    fn right_replica(&self, absorb: &Absorb) -> Result<RightReplica, MachineError> {
        let membership = Membership::decode(&self.row.applied.membership)?;
        let node = membership.nodes.get(&self.replica);
        let on_this_node = absorb.right.replicas.iter().find(|replica| Some(&replica.node) == node);
        let local_replica = on_this_node.map(|replica| replica.id);
        let prerequisite =
            Prerequisite { shard: absorb.right.id, replica: local_replica, position: absorb.frozen };

        let Some(replica) = local_replica else {
            return Ok(RightReplica::Missing(prerequisite));
        };
        let Some(row) = self.overlay.get(&layout::row(replica))? else {
            return Ok(RightReplica::Missing(prerequisite));
        };

        let row = Row::decode(&row)?;
        match row.frozen() {
            Some(frozen) if is_frozen_for(frozen, absorb) => {
                if !self.other_replicas.is_stopped(replica) {
                    return Ok(RightReplica::Missing(prerequisite));
                }
                let frozen = *frozen;
                Ok(RightReplica::Ready { replica, row: Box::new(row), frozen })
            }
            _ if row.applied.position < Some(absorb.frozen) => Ok(RightReplica::Missing(prerequisite)),
            // The replica was unfrozen, so the left shard must have cancelled this attempt.
            Some(_) | None => Err(MachineError::Failed(format!(
                "{} is to be absorbed at {}, but {replica} was unfrozen",
                absorb.right.id, absorb.frozen
            ))),
        }
    }
}

fn is_frozen_for(frozen: &Frozen, absorb: &Absorb) -> bool {
    frozen.attempt == absorb.attempt && frozen.position == absorb.frozen
}

fn ends_freeze(frozen: &Frozen, unfreeze: &Unfreeze) -> bool {
    frozen.attempt == unfreeze.attempt
}
