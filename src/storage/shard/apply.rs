//! Applies committed entries. Pure.
//!
//! `machine.rs` passes the entries to an `Applier`, which does this for each of them:
//!
//! 1. Advances the applied position.
//! 2. Rejects a command if its timestamp is stale, or if the shard is frozen and the command is no part of that merge.
//! 3. Records the command's timestamps as used, and raises the floors.
//! 4. Applies the command: see `apply_write.rs`, `apply_transaction.rs`, `split.rs` and `apply_merge.rs`.
//! 5. Adds the effects to the rolling hash.
//!
//! `machine.rs` then takes the changes and writes them to the engine as one batch.
//!
//! The *floors* are the timestamps below which old versions and outcomes may be collected (`mvcc/mod.rs`). The *ceiling*
//! is the time at which the shard's history began (`row.rs`).
//!
//! The result depends only on the row, the keys above the floors and the entry. Versions below the floors
//! have no influence, because replicas collect them at different times.
//!
//! There are no assertions about entries, since a failing one would stop every replica for ever. A problem
//! that every replica observes alike is returned as an answer. A problem that only this replica may have
//! must not become an answer. If a write or a step of a transaction cannot read a record, the replica is
//! quarantined. Any other such problem, for example an unknown command, ends the replica.

use bytes::Bytes;

use quorate_base::codec::layout;
use quorate_base::injected::is_injected;
use quorate_base::types::log::{LogEntry, Payload};
use quorate_base::types::request::{Write, WriteOutcome};
use quorate_base::types::shard::Size;
use quorate_base::types::shard::{Epoch, HashAtPosition};
use quorate_base::types::transaction::StepOutcome;
use quorate_base::types::{Position, ReplicaId, Timestamp};

use crate::engine::overlay::View;
use crate::engine::{Batch, Engine, Overlay};
use crate::machine::{MachineError, Membership};
use crate::mvcc::authors::Authors;
use crate::shard::apply_merge::AbsorbedReplica;
use crate::shard::command::{Answer, Body, Command, Split, SplitOutcome};
use crate::shard::gaps::Gaps;
use crate::shard::merge_command::MergeOutcome;
use crate::shard::recent::NewVersion;
use crate::shard::rolling_hash::RecentHashes;
use crate::shard::row::{MergeRole, Row, SlotRange};
use crate::shard::{rolling_hash, slots, split};

/// The state of the other replicas on this node.
pub trait OtherReplicas: Send + Sync {
    /// Whether the replica was destroyed or absorbed here. Such a replica is never created again.
    fn has_ended(&self, replica: ReplicaId) -> bool;

    /// Whether the replica's group has stopped permanently, so that no task changes the replica's row.
    fn is_stopped(&self, replica: ReplicaId) -> bool;
}

/// For tests: the function reports which replicas have ended, and all others count as stopped.
impl<F: Fn(ReplicaId) -> bool + Send + Sync> OtherReplicas for F {
    fn has_ended(&self, replica: ReplicaId) -> bool {
        self(replica)
    }

    fn is_stopped(&self, _replica: ReplicaId) -> bool {
        true
    }
}

/// The row and the changes of the entries applied so far. Nothing is written to the engine yet.
pub(crate) struct Applier<'e> {
    pub(super) replica: ReplicaId,
    pub(super) other_replicas: &'e dyn OtherReplicas,
    pub(super) row: Row,
    pub(super) overlay: Overlay<'e>,
    rolling_hashes: Vec<HashAtPosition>,
    /// The versions that were made, in the order of the log.
    changed: Vec<NewVersion>,
    /// The ranges that deletions have emptied, without the keys that were changed later.
    pub(super) gaps: Gaps,
    /// The values that were replaced or deleted.
    replaced: Size,
    split: Option<SplitChild>,
    pub(super) absorbed: Option<AbsorbedReplica>,
    pub(super) unreadable: Option<MachineError>,
    /// Finds repeated writes.
    pub(super) authors: Authors,
}

/// The result of the entries applied since the last batch.
pub(crate) struct Changes {
    /// The changed records and the row.
    pub(crate) batch: Batch,
    pub(crate) row: Row,
    /// The rolling hashes to keep for comparisons with other replicas.
    pub(crate) rolling_hashes: Vec<HashAtPosition>,
    /// The versions that were made, in the order of the log.
    pub(super) changed: Vec<NewVersion>,
    /// The ranges that deletions have emptied, without the keys that were changed later.
    pub(super) gaps: Gaps,
    /// The values that were replaced or deleted.
    pub(super) replaced: Size,
    /// Set if the last entry split the shard.
    pub(crate) split: Option<SplitChild>,
    /// Set if the last entry absorbed the right neighbour.
    pub(super) absorbed: Option<AbsorbedReplica>,
    /// Why a write was skipped that other replicas may have applied.
    pub(super) unreadable: Option<MachineError>,
}

/// What a split did to the child shard on this node.
#[derive(Default)]
pub(crate) struct SplitChild {
    /// The child's replica whose first row is in the batch.
    pub(crate) seeded: Option<ReplicaId>,
    /// Slot ranges that no replica on this node uses. The batch puts them on the clear list.
    pub(crate) unused: Vec<SlotRange>,
}

impl<'e> Applier<'e> {
    pub(crate) fn new(
        engine: &'e dyn Engine,
        other_replicas: &'e dyn OtherReplicas,
        replica: ReplicaId,
        row: Row,
    ) -> Applier<'e> {
        Applier {
            replica,
            other_replicas,
            row,
            overlay: Overlay::counting(engine, rolling_hash::hashed_key),
            rolling_hashes: Vec::new(),
            changed: Vec::new(),
            gaps: Gaps::default(),
            authors: Authors::default(),
            replaced: Size::default(),
            split: None,
            absorbed: None,
            unreadable: None,
        }
    }

    /// Bytes changed since the last [`Applier::take`].
    pub(crate) fn bytes(&self) -> usize {
        self.overlay.bytes()
    }

    /// Whether the last entry split the shard or absorbed another one. Such an entry is the last of its
    /// batch: the child's row must appear together with exactly this position, and the caller must stop the
    /// absorbed replica before it applies more.
    pub(crate) fn ends_batch(&self) -> bool {
        self.split.is_some() || self.absorbed.is_some()
    }

    /// Takes the changes since the last call, for the caller to write to the engine.
    pub(crate) fn take(&mut self) -> Changes {
        // The row has the applied position, so it must be in the same batch as the data.
        let row = layout::row(self.replica);
        self.overlay.put(row, self.row.encode());

        Changes {
            batch: self.overlay.take_batch(),
            row: self.row.clone(),
            rolling_hashes: std::mem::take(&mut self.rolling_hashes),
            changed: std::mem::take(&mut self.changed),
            gaps: std::mem::take(&mut self.gaps),
            replaced: std::mem::take(&mut self.replaced),
            split: self.split.take(),
            absorbed: self.absorbed.take(),
            unreadable: self.unreadable.take(),
        }
    }

    /// Takes a value that becomes an old version out of the shard's size.
    pub(super) fn count_replaced(&mut self, size: Size) {
        self.row.size = self.row.size.without(size);
        self.replaced = self.replaced.with(size);
    }

    /// Applies the next entry. [`Applier::need`] must have returned `None` for it.
    pub(crate) fn entry(&mut self, entry: &LogEntry) -> Result<Bytes, MachineError> {
        self.advance_position(entry.position)?;
        let answer = self.apply_payload(entry)?;
        self.add_to_rolling_hash(entry, &answer);
        Ok(answer)
    }

    /// Must be called for each version that is made. Otherwise a gap could hide it.
    pub(super) fn note_version(&mut self, version: NewVersion) {
        self.gaps.change(&version.key);
        self.changed.push(version);
    }

    /// Adds the effects of the entry to the rolling hash.
    fn add_to_rolling_hash(&mut self, entry: &LogEntry, answer: &[u8]) {
        let position = entry.position;
        let stored = self.overlay.take_digest().to_be_bytes();
        let hashed_numbers = self.row.hashed_numbers();
        let parts = [rolling_hash::entry_bytes(&entry.payload), &stored, &hashed_numbers, answer];
        self.row.rolling_hash = rolling_hash::after(self.row.rolling_hash, position, &parts);

        if RecentHashes::is_due_at(position) {
            let rolling_hash = self.row.rolling_hash;
            self.rolling_hashes.push(HashAtPosition { position, rolling_hash });
        }

        // If this entry froze the shard, the hash at that position is known only now.
        if let MergeRole::Right(frozen) = &mut self.row.merge.role
            && frozen.position == position
        {
            frozen.rolling_hash = self.row.rolling_hash;
        }
    }

    fn apply_payload(&mut self, entry: &LogEntry) -> Result<Bytes, MachineError> {
        match &entry.payload {
            Payload::Blank => Ok(Bytes::new()),
            Payload::Membership(membership) => {
                // Every membership entry raises the epoch, even one with the same replicas, so that older
                // plans are rejected.
                self.row.descriptor.replicas = Membership::decode(membership)?.replicas();
                self.row.descriptor.epoch.conf += 1;
                self.row.applied.membership = membership.clone();
                self.row.applied.membership_position = Some(entry.position);
                self.cancel_for_membership();
                Ok(Bytes::new())
            }
            Payload::Command(bytes) => {
                let command = Command::decode(bytes)?;
                let answer = self.apply_command(&command, entry.position.term)?;
                Ok(answer.encode())
            }
        }
    }

    /// Moves the applied position to the next entry. A gap is an error rather than an answer, because only
    /// this replica has it.
    fn advance_position(&mut self, position: Position) -> Result<(), MachineError> {
        let last = self.row.applied.position.replace(position);
        if let Some(last) = last
            && position.index != last.index + 1
        {
            return Err(MachineError::Failed(format!(
                "entry {position} does not follow the applied entry {last}"
            )));
        }
        Ok(())
    }

    fn apply_command(&mut self, command: &Command, term: u64) -> Result<Answer, MachineError> {
        if let Some(answer) = self.answer_while_frozen(&command.body) {
            return Ok(answer);
        }

        if self.is_stale(command, term) {
            return Ok(answer_to_stale(&command.body));
        }

        self.use_timestamps(command, term);

        let header = command.header;
        let has_same_bounds = header.epoch.bounds == self.row.descriptor.epoch.bounds;
        match &command.body {
            Body::Writes(writes) if !has_same_bounds => Ok(answer_all(writes, WriteOutcome::StaleEpoch)),
            Body::Writes(writes) => {
                let mut outcomes = Vec::with_capacity(writes.len());
                for (number, write) in (0..).zip(writes) {
                    outcomes.push(self.write_or_quarantine(write, header.timestamp.plus(number)));
                }
                Ok(Answer::Writes(outcomes))
            }
            Body::Steps(steps) => {
                let mut outcomes = Vec::with_capacity(steps.len());
                for (number, step) in (0..).zip(steps) {
                    outcomes.push(self.step_or_quarantine(step, header.timestamp.plus(number), term));
                }
                Ok(Answer::Steps(outcomes))
            }
            Body::Split(split) => self.apply_split(split, header.epoch).map(Answer::Split),
            Body::Merge(step) => self.apply_merge(step, header).map(Answer::Merge),
            Body::CorrectSize(correction) => {
                if has_same_bounds {
                    self.row.size = self.row.size.with(correction.measured).without(correction.recorded);
                    self.row.is_size_confirmed = false;
                }
                Ok(Answer::Writes(Vec::new()))
            }
            Body::ConfirmSize => {
                if has_same_bounds {
                    self.row.is_size_confirmed = true;
                }
                Ok(Answer::Writes(Vec::new()))
            }
            // `use_timestamps` has added the hold.
            Body::HoldHistory(_) => Ok(Answer::Writes(Vec::new())),
        }
    }

    /// Whether the command's timestamps are not above those already used, or not above the ceiling.
    pub(super) fn is_stale(&self, command: &Command, term: u64) -> bool {
        let header = command.header;
        let is_used = header.timestamp <= self.row.last_timestamp;

        // A new leader must write above the ceiling, because clients can have seen lost versions up to it.
        let is_new_leader = term > self.row.ceiling_term;
        let is_below_ceiling = header.timestamp <= self.row.ceiling;
        is_used || (is_new_leader && is_below_ceiling)
    }

    /// Records the command's timestamps as used.
    fn use_timestamps(&mut self, command: &Command, term: u64) {
        let header = command.header;
        self.row.last_timestamp = header.timestamp.plus(command.body.timestamps() - 1);
        self.row.ceiling = self.row.ceiling.max(header.ceiling);
        self.row.ceiling_term = term;

        // Add the hold before raising the floors. After a long time without commands, they would pass it.
        if let Body::HoldHistory(from) = command.body {
            let until = Timestamp::from_wall(header.timestamp.wall_ms().saturating_add(self.row.hold_ms()));
            self.row.holds.add(from, until);
        }
        self.row.raise_floors(header.timestamp);
    }

    fn apply_split(&mut self, split: &Split, planned_at: Epoch) -> Result<SplitOutcome, MachineError> {
        if self.row.merge.role != MergeRole::Idle {
            return Ok(SplitOutcome::Merging);
        }

        let membership = Membership::decode(&self.row.applied.membership)?;
        let halves = split::halves(&self.row, &membership, self.replica, split, planned_at);
        let halves = match halves {
            Ok(halves) => halves,
            Err(rejected) => return Ok(*rejected),
        };
        let outcome = SplitOutcome::Done {
            left: halves.left.descriptor.clone(),
            right: halves.right.descriptor.clone(),
        };

        let whole = std::mem::replace(&mut self.row, halves.left);
        let split_child = self.create_child(halves.child, &halves.right)?;
        if !is_injected("range-intent-not-cut") {
            let seeded_right = if split_child.seeded.is_some() { Some(&halves.right) } else { None };
            self.cut_ranges(&whole, seeded_right)?;
        }

        for slot_range in &split_child.unused {
            let (engine_key, entry) = slots::clear_entry(slot_range);
            self.overlay.put(engine_key, entry);
        }

        self.split = Some(split_child);
        Ok(outcome)
    }

    /// Writes the first row of the child's replica, unless the replica exists or has ended. Without a replica
    /// the child's slot ranges are unused on this node.
    fn create_child(&mut self, child: Option<ReplicaId>, right: &Row) -> Result<SplitChild, MachineError> {
        let unused_here = || SplitChild { seeded: None, unused: right.slot_ranges.clone() };
        let Some(child) = child.filter(|child| !self.other_replicas.has_ended(*child)) else {
            return Ok(unused_here());
        };

        let engine_key = layout::row(child);
        let existing = self.overlay.get(&engine_key)?;
        if let Some(row) = existing {
            let has_keys_here = Row::decode(&row)?.shares_slot_with(&right.slot_ranges);
            return Ok(if has_keys_here { SplitChild::default() } else { unused_here() });
        }

        self.overlay.put(engine_key, right.encode());
        Ok(SplitChild { seeded: Some(child), unused: Vec::new() })
    }
}

/// Rejects a command whose timestamps are stale.
fn answer_to_stale(body: &Body) -> Answer {
    match body {
        Body::Writes(writes) => answer_all(writes, WriteOutcome::StaleTimestamp),
        Body::Steps(steps) => Answer::Steps(vec![StepOutcome::StaleTimestamp; steps.len()]),
        Body::Split(_) => Answer::Split(SplitOutcome::StaleTimestamp),
        Body::Merge(_) => Answer::Merge(MergeOutcome::StaleTimestamp),
        Body::CorrectSize(_) | Body::ConfirmSize | Body::HoldHistory(_) => Answer::Writes(Vec::new()),
    }
}

/// Answers every write with the same outcome.
pub(super) fn answer_all(writes: &[Write], outcome: WriteOutcome) -> Answer {
    Answer::Writes(vec![outcome; writes.len()])
}
