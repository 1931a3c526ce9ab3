//! Applies the entries of a merge. Pure.
//!
//! A frozen shard rejects commands before it uses anything from them, including their timestamps.
//!
//! A shard can absorb its right neighbour only if the neighbour's replica on this node is stopped and has
//! applied its freeze. Otherwise the entry is not applied, and the caller receives the [`Prerequisite`].

use quorate_base::codec::layout;
use quorate_base::injected::is_injected;
use quorate_base::types::log::{LogEntry, Payload};
use quorate_base::types::request::WriteOutcome;
use quorate_base::types::shard::MergeAttempt;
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
    Ready(ReplicaId, Box<Row>, Frozen),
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
            RightReplica::Ready(..) => Ok(None),
            RightReplica::Missing(need) => Ok(Some(need)),
        }
    }

    /// The answer of a frozen shard. `None` for the command that ends the freeze.
    pub(super) fn answer_while_frozen(&self, body: &Body) -> Option<Answer> {
        let frozen = self.row.frozen()?;
        let outcome = match body {
            Body::Writes(_) if is_injected("write-while-frozen") => return None,
            Body::Writes(writes) => return Some(answer_all(writes, WriteOutcome::Frozen)),
            Body::Steps(steps) => return Some(Answer::Steps(vec![StepOutcome::Frozen; steps.len()])),
            Body::Split(_) => return Some(Answer::Split(SplitOutcome::Merging)),
            Body::Merge(MergeStep::Unfreeze(unfreeze)) if ends_freeze(frozen, unfreeze) => return None,
            Body::Merge(MergeStep::Freeze(attempt)) if *attempt == frozen.attempt => {
                merge::frozen(&self.row, frozen)
            }
            Body::Merge(MergeStep::Freeze(attempt)) if *attempt < frozen.attempt => MergeOutcome::Settled,
            Body::CorrectSize(_) | Body::HoldHistory(_) => return Some(Answer::Writes(Vec::new())),
            Body::Merge(MergeStep::Freeze(_) | MergeStep::Prepare(_)) => MergeOutcome::Merging,
            Body::Merge(MergeStep::Absorb(_) | MergeStep::Cancel(_) | MergeStep::Unfreeze(_)) => {
                MergeOutcome::Settled
            }
        };
        Some(Answer::Merge(outcome))
    }

    /// Applies a merge step. Its timestamp is already recorded as used.
    pub(super) fn merge(&mut self, step: &MergeStep, header: Header) -> Result<MergeOutcome, MachineError> {
        let membership = Membership::decode(&self.row.applied.membership)?;
        let outcome = match step {
            MergeStep::Prepare(Prepare { right, removable }) => {
                // These shards can be forgotten, whatever the result of this merge is.
                let absorbed = &mut self.row.merge.absorbed;
                absorbed.retain(|shard| !removable.contains(shard));
                let prepared = merge::prepare(&self.row, &membership, right, header.epoch);
                prepared.map(|prepared| {
                    self.row.merge.role = MergeRole::Left(prepared);
                    let attempt = prepared.attempt;
                    MergeOutcome::Prepared { attempt }
                })
            }
            MergeStep::Freeze(attempt) => {
                let frozen = merge::freeze(&self.row, &membership, *attempt, header.epoch);
                frozen.map(|frozen| {
                    self.row.merge.role = MergeRole::Right(frozen);
                    self.row.merge.last_attempt = Some(*attempt);
                    merge::frozen(&self.row, &frozen)
                })
            }
            MergeStep::Absorb(absorb) => match merge::check_absorb(&self.row, absorb, header.timestamp) {
                Ok(()) => return self.absorb(absorb),
                Err(rejected) => Err(rejected),
            },
            MergeStep::Cancel(attempt) => Ok(self.cancel(attempt)),
            MergeStep::Unfreeze(unfreeze) => Ok(self.unfreeze(unfreeze)),
        };
        Ok(outcome.unwrap_or_else(|rejected| *rejected))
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

    fn absorb(&mut self, absorb: &Absorb) -> Result<MergeOutcome, MachineError> {
        let (ended, right, frozen) = match self.right_replica(absorb)? {
            RightReplica::Ready(ended, right, frozen) => (ended, right, frozen),
            RightReplica::Missing(need) => {
                return Err(MachineError(format!("a merge was applied without {need}")));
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
        let mut replicas = absorb.right.replicas.iter();
        let here = replicas.find(|it| Some(&it.node) == node).map(|it| it.id);
        let needed = || {
            Ok(RightReplica::Missing(Prerequisite {
                shard: absorb.right.id,
                replica: here,
                position: absorb.frozen,
            }))
        };
        let Some(replica) = here else {
            return needed();
        };
        let Some(row) = self.overlay.get(&layout::row(replica))? else {
            return needed();
        };
        let row = Row::decode(&row)?;
        match row.frozen() {
            Some(frozen) if is_frozen_for(frozen, absorb) => {
                if !self.other_replicas.is_stopped(replica) {
                    return needed();
                }
                let frozen = *frozen;
                Ok(RightReplica::Ready(replica, Box::new(row), frozen))
            }
            _ if row.applied.position < Some(absorb.frozen) => needed(),
            // The replica was unfrozen, so the left shard must have cancelled this attempt.
            Some(_) | None => Err(MachineError(format!(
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
