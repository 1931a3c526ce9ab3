//! Applies writes. Pure.
//!
//! `apply.rs` passes each write with its timestamp. A write of keys takes these steps:
//!
//! 1. Return the previous outcome if the request is a repeat.
//! 2. Check that the shard has all keys, that no intent blocks them, and that the conditions hold.
//! 3. Read the current versions and compute the new values.
//! 4. Store the new versions, and the outcome if necessary.
//!
//! A write is applied once. If it made a version at its first key, a repeat is recognized by that version.
//! Any other final outcome is stored under the first key. Both are kept for the retry window, and a repeat of
//! an older request is rejected as `TooLateToKnow`.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use quorate_base::codec::layout::{Family, KeyParts, Slot};
use quorate_base::codec::{layout, value};
use quorate_base::injected::is_injected;
use quorate_base::types::number::NoSum;
use quorate_base::types::request::{
    DELETE_RANGE_KEYS_MAX, KeyCondition, Mutation, Write, WriteKind, WriteOutcome,
};
use quorate_base::types::shard::Size;
use quorate_base::types::{Key, KeyRange, RequestId, Timestamp, Ttl, Value, number};

use crate::engine::overlay::View;
use crate::machine::MachineError;
use crate::mvcc::read::DeletedKeys;
use crate::mvcc::version::Header;
use crate::mvcc::write::Current;
use crate::mvcc::{Author, read};
use crate::shard::apply::Applier;
use crate::shard::recent::NewVersion;
use crate::shard::row::SlotRange;

const OUTCOME_FORMAT: u8 = 1;

/// Bytes that one DeleteRange may delete before it returns a resume key. An entry is one batch, and a batch
/// holds the engine's lock.
const DELETE_RANGE_BYTES_MAX: usize = 2 * 1024 * 1024;

/// For fewer keys, gets are cheaper than a look into each table.
const NEW_KEYS_MIN: usize = 64;

impl Applier<'_> {
    /// Skips a write that finds an undecodable record. Neither this replica nor its node stops.
    pub(super) fn write_or_quarantine(&mut self, write: &Write, timestamp: Timestamp) -> WriteOutcome {
        match self.write(write, timestamp) {
            Ok(outcome) => outcome,
            Err(why) => {
                self.unreadable = Some(why);
                WriteOutcome::Unreadable
            }
        }
    }

    fn write(&mut self, write: &Write, timestamp: Timestamp) -> Result<WriteOutcome, MachineError> {
        if let Some(rejected) = clock_ahead(write.id, timestamp) {
            return Ok(rejected);
        }

        match &write.kind {
            WriteKind::Keys { conditions, operations } => {
                self.write_keys(write.id, timestamp, conditions, operations)
            }
            WriteKind::Range { range, limit } => self.delete_range(write.id, timestamp, range, *limit),
            WriteKind::WithRanges { .. } => {
                Err(MachineError::Failed("a write with ranges cannot be decoded from a log".to_owned()))
            }
        }
    }

    fn write_keys(
        &mut self,
        id: RequestId,
        timestamp: Timestamp,
        conditions: &[KeyCondition],
        operations: &[Mutation],
    ) -> Result<WriteOutcome, MachineError> {
        // Without operations a repeat does no harm.
        let Some(first_key) = operations.first().map(Mutation::key) else {
            return self.check_only(conditions, timestamp);
        };
        if self.row.slot_of(first_key).is_none() {
            return Ok(WriteOutcome::StaleEpoch);
        }

        let first = self.current(first_key)?;
        if let Some(previous_outcome) = self.previous_outcome(id, first_key, Some(&first))? {
            return Ok(previous_outcome);
        }

        let changed_keys = || operations.iter().map(Mutation::key);
        let checked_keys = || conditions.iter().map(KeyCondition::key);
        if let Some(key) = self.first_key_outside(changed_keys().chain(checked_keys())) {
            // Store the outcome: after a merge of the two shards a delayed repeat would otherwise succeed.
            return self.store_outcome(id, first_key, timestamp, WriteOutcome::Spanning { key });
        }
        if self.row.undecided.blocks(changed_keys(), checked_keys(), None) {
            return Ok(WriteOutcome::Blocked);
        }

        let mut known =
            if first.header().is_none() { self.new_keys(operations)? } else { KnownVersions::new() };
        known.insert(first_key, first);

        let numbered = (0..).zip(conditions);
        if let Some(failed) = self.failed_condition(numbered, operations, timestamp, &mut known)? {
            return self.store_outcome(id, first_key, timestamp, failed.into());
        }

        self.apply_operations(id, timestamp, operations, known, ChangesElsewhere::default())
    }

    /// All keys of a large write if the shard has no record from the lowest to the highest, as in a restore or an import.
    /// Otherwise none. This saves a read for each key, and changes no result.
    fn new_keys<'k>(&self, operations: &'k [Mutation]) -> Result<KnownVersions<'k>, MachineError> {
        if operations.len() < NEW_KEYS_MIN {
            return Ok(KnownVersions::new());
        }

        let keys = || operations.iter().map(Mutation::key);
        let lowest = keys().min().expect("there are operations");
        let highest = keys().max().expect("there are operations");
        let range = KeyRange { start: lowest.clone(), end: KeyRange::of_key(highest).end };
        let slot_ranges = self.row.slot_ranges_in(&range);
        let [SlotRange { slot, .. }] = slot_ranges[..] else {
            return Ok(KnownVersions::new());
        };

        if !self.overlay.is_unused(&layout::family(slot, Family::Newest, &range))? {
            return Ok(KnownVersions::new());
        }
        Ok(keys().map(|key| (key, Current::absent(slot, key))).collect())
    }

    /// Answers a write that has no operations.
    fn check_only(
        &self,
        conditions: &[KeyCondition],
        timestamp: Timestamp,
    ) -> Result<WriteOutcome, MachineError> {
        let keys = || conditions.iter().map(KeyCondition::key);
        if keys().next().is_some_and(|first| self.row.slot_of(first).is_none()) {
            return Ok(WriteOutcome::StaleEpoch);
        }
        if let Some(key) = self.first_key_outside(keys()) {
            return Ok(WriteOutcome::Spanning { key });
        }
        if self.row.undecided.blocks([], keys(), None) {
            return Ok(WriteOutcome::Blocked);
        }

        let failed =
            self.failed_condition((0..).zip(conditions), &[], timestamp, &mut KnownVersions::new())?;
        Ok(failed.map_or(done(Timestamp::ZERO, 0), WriteOutcome::from))
    }

    fn first_key_outside<'k>(&self, mut keys: impl Iterator<Item = &'k Key>) -> Option<Key> {
        keys.find(|key| self.row.slot_of(key).is_none()).cloned()
    }

    /// Applies the operations of a write whose conditions hold. `operations` must not be empty.
    pub(super) fn apply_operations<'k>(
        &mut self,
        id: RequestId,
        timestamp: Timestamp,
        operations: &'k [Mutation],
        known: KnownVersions<'k>,
        elsewhere: ChangesElsewhere,
    ) -> Result<WriteOutcome, MachineError> {
        let author = Author { timestamp, command: timestamp, request: id };
        let first_key = operations[0].key();
        let changes = match self.plan_changes(last_operation_per_key(operations), known, timestamp)? {
            Ok(changes) => changes,
            Err((key, reason)) => {
                let refused = WriteOutcome::NoSum { key: key.clone(), reason };
                return self.store_outcome(id, first_key, timestamp, refused);
            }
        };

        let mut deleted = elsewhere.deleted;
        let mut has_versions = elsewhere.has_versions;
        // The outcome that a repeat will derive from the version at the first key.
        let mut outcome_from_version = None;
        for change in changes {
            let is_deletion = change.value.is_none();
            if is_deletion && change.current.version() == Timestamp::ZERO {
                continue;
            }

            deleted += u32::from(is_deletion);
            has_versions = true;
            if change.key == first_key {
                outcome_from_version = Some(done(timestamp, u32::from(is_deletion)));
            }
            self.store_version(change, author);
        }

        let version = if has_versions { timestamp } else { Timestamp::ZERO };
        let outcome = done(version, deleted);
        if outcome_from_version.as_ref() == Some(&outcome) {
            return Ok(outcome);
        }
        self.store_outcome(id, first_key, timestamp, outcome)
    }

    /// Stores the new value or a tombstone, and updates the shard's size.
    fn store_version(&mut self, change: KeyChange<'_>, author: Author) {
        let KeyChange { key, current, size, value, ttl } = change;
        self.count_replaced(size);
        match value {
            Some(value) => {
                self.row.size = self.row.size.with(Size::of(key, value.len() as u64));
                current.put(&mut self.overlay, author, &value, ttl);
            }
            None => current.delete(&mut self.overlay, author),
        }
        self.note_version(NewVersion { key: key.clone(), version: author.timestamp, ttl });
    }

    /// Reads the current version of every key and computes the next one before the first change, so that an error
    /// does not leave half a write.
    /// The inner error names a key whose addition is refused.
    fn plan_changes<'k>(
        &self,
        operations: Vec<&'k Mutation>,
        mut known: KnownVersions<'k>,
        timestamp: Timestamp,
    ) -> Result<Result<Vec<KeyChange<'k>>, (&'k Key, NoSum)>, MachineError> {
        let mut changes = Vec::with_capacity(operations.len());
        for operation in operations {
            let key = operation.key();
            let current = match known.remove(key) {
                Some(current) => current,
                None => self.current(key)?,
            };

            let (value, ttl) = match operation {
                Mutation::Put { value, .. } => (Some(value.clone()), None),
                Mutation::PutWithTtl { value, ttl, .. } => (Some(value.clone()), Some(*ttl)),
                Mutation::Delete { .. } => (None, None),
                Mutation::Add { amount, .. } => match self.sum(key, *amount)? {
                    Ok(sum) => (Some(sum), current.ttl().map(Ttl::restarted)),
                    Err(reason) => return Ok(Err((key, reason))),
                },
                Mutation::AddWithTtl { amount, ttl, .. } => {
                    match self.counter_after(key, *amount, *ttl, timestamp)? {
                        Ok(counter) => (Some(counter.value), counter.ttl),
                        Err(reason) => return Ok(Err((key, reason))),
                    }
                }
            };
            changes.push(KeyChange { key, size: current.size()?, current, value, ttl });
        }
        Ok(Ok(changes))
    }

    /// The value of a key after an addition.
    pub(super) fn sum(&self, key: &Key, amount: i64) -> Result<Result<Value, NoSum>, MachineError> {
        let sum = number::add(self.stored_value(key)?.as_deref(), amount);
        Ok(sum.map(|sum| Value::from(sum.to_string())))
    }

    /// A counter after an addition at `now`. An expired counter begins again: the leader deletes only a version
    /// that has not changed, so it would never delete a busy counter.
    pub(super) fn counter_after(
        &self,
        key: &Key,
        amount: i64,
        ttl: Ttl,
        now: Timestamp,
    ) -> Result<Result<Counter, NoSum>, MachineError> {
        let current = self.current(key)?;
        let remaining_ttl = current.ttl().and_then(|ttl| ttl.rest(current.version(), now));
        let is_new = current.version() == Timestamp::ZERO || has_expired(&current, now);

        let counter = match self.sum(key, amount)? {
            Err(reason) => return Ok(Err(reason)),
            Ok(_) if is_new => Counter { value: Value::from(amount.to_string()), ttl: Some(ttl) },
            Ok(sum) => Counter { value: sum, ttl: remaining_ttl },
        };
        Ok(Ok(counter))
    }

    /// Deletes the first keys of a range. The outcome tells the client where to resume.
    fn delete_range(
        &mut self,
        id: RequestId,
        timestamp: Timestamp,
        range: &KeyRange,
        limit: u32,
    ) -> Result<WriteOutcome, MachineError> {
        if self.row.slot_of(&range.start).is_none() {
            return Ok(WriteOutcome::StaleEpoch);
        }
        if let Some(previous_outcome) = self.previous_outcome(id, &range.start, None)? {
            return Ok(previous_outcome);
        }

        // The deletion ends before a key that another write uses.
        let blocked_at = self.row.undecided.first_used(range);
        if blocked_at.as_ref() == Some(&range.start) {
            return Ok(WriteOutcome::Blocked);
        }

        let unblocked =
            KeyRange { start: range.start.clone(), end: blocked_at.clone().or(range.end.clone()) };
        let LiveKeys { found, next, tombstones } =
            self.live_keys(&unblocked, limit.clamp(1, DELETE_RANGE_KEYS_MAX))?;
        let emptied = KeyRange { start: unblocked.start, end: next.clone().or(unblocked.end) };

        let mut resume = next.or(blocked_at);
        if resume.is_none() && !self.row.descriptor.range.covers(range) {
            // The client continues in the next shard with another write.
            resume = self.row.descriptor.range.end.clone();
        }

        let author = Author { timestamp, command: timestamp, request: id };
        let deleted = u32::try_from(found.len()).unwrap_or(u32::MAX);
        let count = found.len() + tombstones;
        self.delete_found(found, author)?;
        self.gaps.add(DeletedKeys { range: emptied.intersect(&self.row.descriptor.range), count }, timestamp);

        let version = if deleted == 0 { Timestamp::ZERO } else { timestamp };
        let outcome = WriteOutcome::Done { version, deleted, resume };
        self.store_outcome(id, &range.start, timestamp, outcome)
    }

    fn delete_found(&mut self, mut found: Vec<FoundKey>, author: Author) -> Result<(), MachineError> {
        // Decode all records before the first change, so that an error does not leave half a write.
        let mut versions = Vec::with_capacity(found.len());
        for FoundKey { slot, key, engine_key, record } in &mut found {
            let current =
                Current::found(*slot, &key[..], std::mem::take(engine_key), std::mem::take(record))?;
            versions.push((current.size()?, current));
        }

        for (size, current) in versions {
            self.count_replaced(size);
            current.delete(&mut self.overlay, author);
        }
        for FoundKey { key, .. } in found {
            self.note_version(NewVersion { key, version: author.timestamp, ttl: None });
        }
        Ok(())
    }

    /// The first keys of a range that have a value, and the next such key after them. Tombstones do not count
    /// towards the limits, since replicas may have collected different ones.
    fn live_keys(&self, range: &KeyRange, limit: u32) -> Result<LiveKeys, MachineError> {
        let mut found = Vec::new();
        let mut bytes = 0;
        let mut tombstones = 0;

        for slot_range in self.row.slot_ranges_in(range) {
            let (start, end) = layout::family(slot_range.slot, Family::Newest, &slot_range.range);
            for pair in self.overlay.scan(&start, &end, false) {
                let (engine_key, record) = pair?;
                if Header::of(&record)?.is_tombstone() {
                    tombstones += 1;
                    continue;
                }

                let key = Key::from(KeyParts::of(&engine_key)?.key);
                if found.len() >= limit as usize || bytes > DELETE_RANGE_BYTES_MAX {
                    return Ok(LiveKeys { found, next: Some(key), tombstones });
                }
                bytes += engine_key.len() + record.len();
                found.push(FoundKey { slot: slot_range.slot, key, engine_key, record });
            }
        }
        Ok(LiveKeys { found, next: None, tombstones })
    }

    /// The outcome of an earlier attempt of this request, or `TooLateToKnow` if that outcome may have been
    /// collected. `None`: the request was not applied before.
    pub(super) fn previous_outcome(
        &mut self,
        id: RequestId,
        first_key: &Key,
        first: Option<&Current<'_>>,
    ) -> Result<Option<WriteOutcome>, MachineError> {
        if is_injected("write-repeated") {
            return Ok(None);
        }

        let requested_at = Timestamp::from_wall(id.wall_ms());
        let horizon = self.row.horizon();

        // A request that is newer than the last stored outcome cannot have one, which saves a read.
        if self.row.last_outcome > requested_at
            && let Some(outcome) = self.stored_outcome(id, first_key, horizon)?
        {
            return Ok(Some(outcome));
        }

        // Without a stored outcome, a version at the first key shows that the request was applied.
        if let Some(newest) = first.and_then(Current::header) {
            let location = (self.slot(first_key)?, first_key);
            let made =
                self.authors.made_by(&self.overlay, location, newest, id, requested_at.max(horizon))?;
            if let Some(made) = made {
                return Ok(Some(done(made.author.timestamp, u32::from(made.is_tombstone()))));
            }
        }

        if requested_at < horizon {
            let retry_window_ms = self.row.retry_window_ms;
            return Ok(Some(WriteOutcome::TooLateToKnow { retry_window_ms }));
        }
        Ok(None)
    }

    fn stored_outcome(
        &self,
        id: RequestId,
        first_key: &Key,
        horizon: Timestamp,
    ) -> Result<Option<WriteOutcome>, MachineError> {
        let engine_key = layout::outcome(self.slot(first_key)?, first_key, id);
        let Some(record) = self.overlay.get(&engine_key)? else {
            return Ok(None);
        };

        let (timestamp, outcome) = decode_outcome(&record)?;
        if timestamp <= horizon {
            // Other replicas may have collected this outcome, and all replicas must answer alike.
            return Ok(None);
        }
        Ok(Some(outcome))
    }

    /// Stores the outcome for repeats of the request, and returns it.
    pub(super) fn store_outcome(
        &mut self,
        id: RequestId,
        first_key: &Key,
        timestamp: Timestamp,
        outcome: WriteOutcome,
    ) -> Result<WriteOutcome, MachineError> {
        let engine_key = layout::outcome(self.slot(first_key)?, first_key, id);
        let record = value::encode(OUTCOME_FORMAT, &(timestamp, &outcome));
        self.overlay.put(engine_key, record);
        self.row.last_outcome = timestamp;
        Ok(outcome)
    }

    /// The first condition that does not hold for a write with these operations at `now`. Adds the versions that it
    /// reads to `known`.
    pub(super) fn failed_condition<'c>(
        &self,
        conditions: impl Iterator<Item = (u32, &'c KeyCondition)>,
        operations: &[Mutation],
        now: Timestamp,
        known: &mut KnownVersions<'c>,
    ) -> Result<Option<FailedCondition>, MachineError> {
        for (condition_number, condition) in conditions {
            let key = condition.key();
            let current = match known.entry(key) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => entry.insert(self.current(key)?),
            };

            // A bound must see the number to which the write adds.
            let restarts_counter =
                |it: &Mutation| matches!(it, Mutation::AddWithTtl { .. }) && it.key() == key;
            let begins_again =
                condition.is_bound() && has_expired(current, now) && operations.iter().any(restarts_counter);
            let stored =
                if condition.needs_value() && !begins_again { self.stored_value(key)? } else { None };

            let actual = current.version();
            let is_ignored =
                is_injected("condition-ignored") || condition.is_bound() && is_injected("bound-ignored");
            if !condition.holds(actual, stored.as_deref()) && !is_ignored {
                return Ok(Some(FailedCondition { condition: condition_number, actual }));
            }
        }
        Ok(None)
    }

    fn stored_value(&self, key: &Key) -> Result<Option<Value>, MachineError> {
        let stored = read::get(&self.overlay, self.slot(key)?, key, Timestamp::MAX)?;
        Ok(stored.into_option().map(|stored| stored.value))
    }

    pub(super) fn current<'k>(&self, key: &'k Key) -> Result<Current<'k>, MachineError> {
        Current::of(&self.overlay, self.slot(key)?, key)
    }

    pub(super) fn slot(&self, key: &Key) -> Result<Slot, MachineError> {
        self.row.slot_of(key).ok_or_else(|| {
            MachineError::Failed(format!(
                "no slot range of the shard {} contains the key {}",
                self.row.descriptor.range,
                key.escape_ascii()
            ))
        })
    }
}

/// The current versions that a write has read, so that it reads no key twice.
pub(super) type KnownVersions<'k> = BTreeMap<&'k Key, Current<'k>>;

/// A key, its current version and size, and its next value.
struct KeyChange<'k> {
    key: &'k Key,
    current: Current<'k>,
    size: Size,
    /// `None`: the key is deleted.
    value: Option<Value>,
    ttl: Option<Ttl>,
}

/// The next value of a counter, and its time to live from now on.
pub(super) struct Counter {
    pub(super) value: Value,
    pub(super) ttl: Option<Ttl>,
}

/// What a write changes in other shards.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ChangesElsewhere {
    pub(super) deleted: u32,
    pub(super) has_versions: bool,
}

/// A condition that does not hold, and the version of its key.
#[derive(Debug, Clone, Copy)]
pub(super) struct FailedCondition {
    pub(super) condition: u32,
    pub(super) actual: Timestamp,
}

impl From<FailedCondition> for WriteOutcome {
    fn from(failed: FailedCondition) -> WriteOutcome {
        WriteOutcome::ConditionFailed { condition: failed.condition, actual: failed.actual }
    }
}

/// A key with a value, and the record of its newest version.
struct FoundKey {
    slot: Slot,
    key: Key,
    engine_key: Vec<u8>,
    record: Vec<u8>,
}

/// The keys that one step of a range deletion deletes.
struct LiveKeys {
    found: Vec<FoundKey>,
    /// The next key with a value, if a limit has ended the scan.
    next: Option<Key>,
    /// The number of tombstones that the scan has skipped. Differs between replicas.
    tombstones: usize,
}

/// Decodes a stored outcome: the timestamp of its command and the answer.
pub fn decode_outcome(record: &[u8]) -> Result<(Timestamp, WriteOutcome), MachineError> {
    Ok(value::decode("a stored outcome", OUTCOME_FORMAT, record)?)
}

/// Rejects a request whose id is not older than `timestamp`. `Applier::previous_outcome` looks for a repeat
/// only among versions above the time in the id, so the new version must be above that time.
pub(super) fn clock_ahead(id: RequestId, timestamp: Timestamp) -> Option<WriteOutcome> {
    let requested_at = Timestamp::from_wall(id.wall_ms());
    if requested_at < timestamp {
        return None;
    }

    let ahead_ms = requested_at.wall_ms() - timestamp.wall_ms();
    Some(WriteOutcome::ClockAhead { wait_ms: ahead_ms + 1 })
}

/// Whether the time to live of a key is over, although it is not deleted yet.
fn has_expired(current: &Current<'_>, now: Timestamp) -> bool {
    current.ttl().is_some_and(|ttl| ttl.rest(current.version(), now).is_none())
}

fn done(version: Timestamp, deleted: u32) -> WriteOutcome {
    WriteOutcome::Done { version, deleted, resume: None }
}

/// A key has one version per timestamp, so only the last operation on each key counts.
pub(super) fn last_operation_per_key(operations: &[Mutation]) -> Vec<&Mutation> {
    if let [only] = operations {
        return vec![only];
    }
    let keyed = operations.iter().map(|operation| (operation.key(), operation));
    BTreeMap::from_iter(keyed).into_values().collect()
}
