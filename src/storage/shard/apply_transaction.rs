//! Applies the steps of writes to several shards. Pure.
//!
//! [`quorate_base::types::transaction`] explains the steps. `apply_ranges.rs` applies the protection of ranges.
//!
//! The rules, each with its reason:
//!
//! - **A commit is valid only in the term and the key range in which its attempt began.** Otherwise the intents could
//!   have been removed since: another leader answers for an attempt that it does not run.
//! - **Keys of conditions are protected.** Otherwise two writes could each change what the other one has checked.
//! - **Only the first shard records results,** after it has looked for an earlier one. Otherwise a repeated write could
//!   fail because of its own changes.
//! - **A prepare counts as repeated only if all its keys have intents of the attempt.** Shards can be merged between
//!   two prepares of one attempt.
//! - **A prepare never replaces an intent.** Otherwise a late copy could move the intent above the commit timestamp.
//! - **An intent above the commit timestamp is a late copy,** and is removed. The commit timestamp is above all
//!   intents that the commit relies on. The finish and every later step are above the commit timestamp.
//! - **The floors stay below an intent with a change.** Otherwise its version could not get the timestamp of the commit
//!   after a long outage, and reads at that timestamp would see a part of the write.
//! - **All records are read before the first change,** so that a read error does not leave half a step.

use quorate_base::codec::layout::Slot;
use quorate_base::types::number::NoSum;
use quorate_base::types::request::{Mutation, WriteOutcome};
use quorate_base::types::shard::Size;
use quorate_base::types::transaction::{
    Attempt, Commit, Elsewhere, Finish, Forget, Part, Prepare, Step, StepOutcome,
};
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::machine::MachineError;
use crate::mvcc::Author;
use crate::mvcc::intent::{Change, CommitRecord, Intent, RecordAddress};
use crate::mvcc::write::Current;
use crate::shard::apply::Applier;
use crate::shard::apply_write::{ChangesElsewhere, KnownVersions, clock_ahead, last_operation_per_key};
use crate::shard::recent::NewVersion;
use crate::shard::undecided::KeyIntent;

impl Applier<'_> {
    /// Skips a step that finds an undecodable record, as for writes.
    pub(super) fn step_or_quarantine(&mut self, step: &Step, timestamp: Timestamp, term: u64) -> StepOutcome {
        match self.apply_step(step, timestamp, term) {
            Ok(outcome) => outcome,
            Err(why) => {
                self.unreadable = Some(why);
                StepOutcome::Unreadable
            }
        }
    }

    fn apply_step(
        &mut self,
        step: &Step,
        timestamp: Timestamp,
        term: u64,
    ) -> Result<StepOutcome, MachineError> {
        match step {
            Step::Prepare(prepare) => self.prepare_write(prepare, timestamp, false),
            Step::PrepareKeepingHistory(prepare) => self.prepare_write(prepare, timestamp, true),
            Step::Protect(protect) => self.protect(protect, timestamp),
            Step::Commit(commit) => {
                let outcome = self.commit_write(commit, timestamp, term)?;
                if matches!(outcome, StepOutcome::Decided { .. }) {
                    self.release_ranges(commit.attempt, &KeyRange::ALL)?;
                }
                Ok(outcome)
            }
            Step::Finish(finish) => self.finish_write(finish, timestamp),
            Step::Forget(forget) => self.forget_write(forget),
        }
    }

    /// Checks the conditions in this shard, and stores an intent for each key.
    fn prepare_write(
        &mut self,
        prepare: &Prepare,
        timestamp: Timestamp,
        keeps_history: bool,
    ) -> Result<StepOutcome, MachineError> {
        let Prepare { attempt, first_key, request, part } = prepare;
        if part.keys().any(|key| self.row.slot_of(key).is_none()) {
            return Ok(StepOutcome::Outdated);
        }
        if let Some(earlier) = self.prepared_outcome(part, *attempt) {
            return Ok(earlier);
        }
        if self.is_blocked(part, *attempt) {
            return Ok(StepOutcome::Blocked);
        }
        let conditions = part.conditions.iter().map(|(number, condition)| (*number, condition));
        if let Some(failed) =
            self.failed_condition(conditions, &part.operations, timestamp, &mut KnownVersions::new())?
        {
            return Ok(StepOutcome::Refused(failed.into()));
        }

        let mut changes = Vec::new();
        for operation in last_operation_per_key(&part.operations) {
            match self.intended_change(operation, timestamp)? {
                Ok(change) => changes.push((operation.key(), change)),
                Err(reason) => {
                    let key = operation.key().clone();
                    return Ok(StepOutcome::Refused(WriteOutcome::NoSum { key, reason }));
                }
            }
        }

        for (_, condition) in &part.conditions {
            if !changes.iter().any(|(key, _)| *key == condition.key()) {
                changes.push((condition.key(), Change::Protect));
            }
        }

        // Existing intents must keep their timestamps.
        changes.retain(|(key, _)| self.own_intent(key, *attempt).is_none());
        for (key, change) in changes {
            let intent =
                Intent { timestamp, first_key: first_key.clone(), request: *request, change, keeps_history };
            RecordAddress::of_intent(self.slot(key)?, key, *attempt).put_intent(&mut self.overlay, &intent);
            self.row.undecided.add_intent(key.clone(), KeyIntent::of(*attempt, &intent));
        }

        Ok(self.prepared_outcome(part, *attempt).unwrap_or(StepOutcome::Outdated))
    }

    /// What the operation will do to its key at the commit. This is known now, because the intent keeps other
    /// writes from changing the key.
    fn intended_change(
        &self,
        operation: &Mutation,
        now: Timestamp,
    ) -> Result<Result<Change, NoSum>, MachineError> {
        Ok(match operation {
            Mutation::Put { value, .. } => Ok(Change::Put(value.clone())),
            Mutation::PutWithTtl { value, ttl, .. } => Ok(Change::PutWithTtl(value.clone(), *ttl)),
            Mutation::Delete { key } if self.current(key)?.version() == Timestamp::ZERO => {
                Ok(Change::Protect)
            }
            Mutation::Delete { .. } => Ok(Change::Delete),
            Mutation::Add { key, amount } => {
                let ttl = self.current(key)?.ttl().map(|ttl| ttl.restarted());
                self.sum(key, *amount)?.map(|sum| Change::put(sum, ttl))
            }
            Mutation::AddWithTtl { key, amount, ttl } => {
                let counter = self.counter_after(key, *amount, *ttl, now)?;
                counter.map(|counter| Change::put(counter.value, counter.ttl))
            }
        })
    }

    /// The outcome of a prepare whose intents are all stored. `None`: a key has no intent of the attempt.
    fn prepared_outcome(&self, part: &Part, attempt: Attempt) -> Option<StepOutcome> {
        let own = |key: &Key| self.own_intent(key, attempt);
        let intents = part.keys().map(own).collect::<Option<Vec<_>>>()?;

        let operations = last_operation_per_key(&part.operations).into_iter();
        let deleted = operations.filter(|operation| {
            let is_change = own(operation.key()).is_some_and(|intent| intent.is_change);
            matches!(operation, Mutation::Delete { .. }) && is_change
        });

        Some(StepOutcome::Prepared {
            timestamp: intents.iter().map(|intent| intent.timestamp).max()?,
            deleted: deleted.count() as u32,
            changes: intents.iter().any(|intent| intent.is_change),
        })
    }

    fn own_intent(&self, key: &Key, attempt: Attempt) -> Option<&KeyIntent> {
        self.row.undecided.of_key(key).iter().find(|intent| intent.attempt == attempt)
    }

    fn is_blocked(&self, part: &Part, own: Attempt) -> bool {
        let changed = part.operations.iter().map(Mutation::key);
        let checked = part.conditions.iter().map(|(_, condition)| condition.key());
        self.row.undecided.blocks(changed, checked, Some(own))
    }

    /// Decides the write in its first shard.
    fn commit_write(
        &mut self,
        commit: &Commit,
        timestamp: Timestamp,
        term: u64,
    ) -> Result<StepOutcome, MachineError> {
        let Commit { attempt, bounds, request, part, elsewhere } = commit;
        let Some(first_key) = part.operations.first().map(Mutation::key) else {
            return Ok(StepOutcome::Outdated);
        };
        let descriptor = &self.row.descriptor;
        if attempt.shard != descriptor.id || attempt.term != term || *bounds != descriptor.epoch.bounds {
            return Ok(StepOutcome::Outdated);
        }

        if let Some(rejected) = clock_ahead(*request, timestamp) {
            return Ok(not_committed(rejected));
        }
        let first = self.current(first_key)?;
        if let Some(previous_outcome) = self.previous_outcome(*request, first_key, Some(&first))? {
            return Ok(not_committed(previous_outcome));
        }

        let (above, deleted, changed) = match elsewhere {
            Elsewhere::Prepared { above, deleted, changed } => (*above, *deleted, changed),
            Elsewhere::Refused(refused) => {
                return self
                    .store_outcome(*request, first_key, timestamp, refused.clone())
                    .map(not_committed);
            }
        };
        if timestamp <= above {
            return Ok(StepOutcome::StaleTimestamp);
        }

        if self.is_blocked(part, *attempt) {
            return Ok(StepOutcome::Blocked);
        }
        let conditions = part.conditions.iter().map(|(number, condition)| (*number, condition));
        let mut known = KnownVersions::from([(first_key, first)]);
        if let Some(failed) = self.failed_condition(conditions, &part.operations, timestamp, &mut known)? {
            return self.store_outcome(*request, first_key, timestamp, failed.into()).map(not_committed);
        }

        let elsewhere = ChangesElsewhere { deleted, has_versions: !changed.is_empty() };
        let outcome = self.apply_operations(*request, timestamp, &part.operations, known, elsewhere)?;
        if let WriteOutcome::NoSum { .. } = outcome {
            return Ok(not_committed(outcome));
        }

        // The commit record keeps the decision until the other shards have finished their changes.
        if !changed.is_empty() {
            let record = CommitRecord { timestamp, changed: changed.clone() };
            RecordAddress::of_commit(self.slot(first_key)?, first_key, *attempt)
                .put_commit(&mut self.overlay, &record);
            self.row.undecided.add_commit(first_key.clone(), *attempt, record);
        }
        Ok(StepOutcome::Decided { outcome, committed: true })
    }

    /// Removes the intents of an attempt. If the attempt has committed, their changes become versions.
    fn finish_write(&mut self, finish: &Finish, timestamp: Timestamp) -> Result<StepOutcome, MachineError> {
        let Finish { attempt, range, committed } = finish;
        if !self.row.descriptor.range.contains(&range.start) {
            return Ok(StepOutcome::Outdated);
        }
        if committed.is_some_and(|committed| committed >= timestamp) {
            return Ok(StepOutcome::StaleTimestamp);
        }

        let intents = self.row.undecided.intents(range).filter(|(_, intent)| intent.attempt == *attempt);
        let intents: Vec<(Key, KeyIntent)> =
            intents.map(|(key, intent)| (key.clone(), intent.clone())).collect();

        // Read all records before the first change. An intent above the commit timestamp is a late copy.
        let mut changes = Vec::new();
        for (key, intent) in &intents {
            if let Some(committed) = *committed
                && intent.is_change
                && intent.timestamp < committed
            {
                changes.push(self.read_committed_change(key, *attempt, committed, timestamp)?);
            }
        }
        for change in changes {
            self.store_committed_change(change);
        }

        for (key, _) in &intents {
            RecordAddress::of_intent(self.slot(key)?, key, *attempt).remove(&mut self.overlay)?;
            self.row.undecided.remove_intent(key, *attempt);
        }
        self.release_ranges(*attempt, range)?;

        let end = self.row.descriptor.range.end.as_ref();
        Ok(StepOutcome::Finished { rest: end.filter(|end| range.has_inside(end)).cloned() })
    }

    /// Reads everything that is needed to turn an intent into a version.
    fn read_committed_change<'k>(
        &self,
        key: &'k Key,
        attempt: Attempt,
        committed: Timestamp,
        finished: Timestamp,
    ) -> Result<CommittedChange<'k>, MachineError> {
        let slot: Slot = self.slot(key)?;
        let intent = RecordAddress::of_intent(slot, key, attempt).read_intent(&self.overlay)?;
        let current = self.current(key)?;

        // Replicas may have collected old versions, and they compare their stored data above a floor (`range_hash.rs`).
        // So an old intent that has not kept the history gets the timestamp of this step instead of the commit timestamp.
        // Only reads in the past can then see a part of the write.
        let newest = current.header().map_or(Timestamp::ZERO, |newest| newest.author.timestamp);
        let age_ms = finished.wall_ms().saturating_sub(committed.wall_ms());
        let has_history = if intent.keeps_history {
            // A merge can raise the floor above any intent.
            committed > self.row.floors.history
        } else {
            age_ms < self.row.retry_window_ms / 2
        };
        let is_in_time = committed > newest && has_history;

        let author = Author {
            timestamp: if is_in_time { committed } else { finished },
            command: finished,
            request: intent.request,
        };
        Ok(CommittedChange { key, size: current.size()?, current, author, change: intent.change })
    }

    fn store_committed_change(&mut self, committed: CommittedChange<'_>) {
        let CommittedChange { key, current, size, author, change } = committed;
        let (value, ttl) = match change {
            Change::Protect => return,
            Change::Delete => (None, None),
            Change::Put(value) => (Some(value), None),
            Change::PutWithTtl(value, ttl) => (Some(value), Some(ttl)),
        };

        self.note_version(NewVersion { key: key.clone(), version: author.timestamp, ttl });
        self.count_replaced(size);
        match value {
            None => current.delete(&mut self.overlay, author),
            Some(value) => {
                self.row.size = self.row.size.with(Size::of(key, value.len() as u64));
                current.put(&mut self.overlay, author, &value, ttl);
            }
        }
    }

    /// Removes the commit record, after all other shards have finished.
    fn forget_write(&mut self, forget: &Forget) -> Result<StepOutcome, MachineError> {
        let Forget { attempt, first_key } = forget;
        let Some(slot) = self.row.slot_of(first_key) else {
            return Ok(StepOutcome::Outdated);
        };

        RecordAddress::of_commit(slot, first_key, *attempt).remove(&mut self.overlay)?;
        self.row.undecided.remove_commit(first_key, *attempt);
        Ok(StepOutcome::Forgotten)
    }
}

/// A committed change of one key.
struct CommittedChange<'k> {
    key: &'k Key,
    current: Current<'k>,
    size: Size,
    author: Author,
    change: Change,
}

/// The write has this outcome, but the attempt has changed no key.
fn not_committed(outcome: WriteOutcome) -> StepOutcome {
    StepOutcome::Decided { outcome, committed: false }
}
