//! Applies writes. Pure.
//!
//! A write is applied once. If it made a version at its first key, a repeat is recognized by that version.
//! Any other final outcome is stored under the first key. Both are kept for the retry window, and a repeat of
//! an older request is rejected as `TooLateToKnow`.

use std::collections::BTreeMap;

use quorate_base::codec::layout::{Family, KeyParts, Slot};
use quorate_base::codec::{layout, value};
use quorate_base::injected::is_injected;
use quorate_base::types::number::NoSum;
use quorate_base::types::request::{
    Condition, DELETE_RANGE_KEYS_MAX, Mutation, Write, WriteKind, WriteOutcome,
};
use quorate_base::types::shard::Size;
use quorate_base::types::{Key, KeyRange, RequestId, Timestamp, Ttl, Value, number};

use crate::engine::overlay::View;
use crate::machine::MachineError;
use crate::mvcc::read::DeletedKeys;
use crate::mvcc::version::Header;
use crate::mvcc::write::Current;
use crate::mvcc::{Author, Seen, read};
use crate::shard::apply::Applier;
use crate::shard::recent::NewVersion;

const OUTCOME_FORMAT: u8 = 1;

/// Bytes that one DeleteRange may delete before it returns a resume key. An entry is one batch, and a batch
/// holds the engine's lock.
const DELETE_RANGE_BYTES_MAX: usize = 2 * 1024 * 1024;

impl Applier<'_> {
    /// Skips a write that finds an undecodable record. Neither this replica nor its node stops.
    pub(super) fn write_or_quarantine(&mut self, write: &Write, timestamp: Timestamp) -> WriteOutcome {
        self.write(write, timestamp).unwrap_or_else(|why| {
            self.unreadable = Some(why);
            WriteOutcome::Unreadable
        })
    }

    fn write(&mut self, write: &Write, timestamp: Timestamp) -> Result<WriteOutcome, MachineError> {
        let requested_at = Timestamp::from_wall(write.id.wall_ms());
        // [`Applier::previous_outcome`] looks for a repeat among versions above the request's time, so the
        // version must be above it.
        if requested_at >= timestamp {
            let ahead_ms = requested_at.wall_ms() - timestamp.wall_ms();
            return Ok(WriteOutcome::ClockAhead { wait_ms: ahead_ms + 1 });
        }
        match &write.kind {
            WriteKind::Keys { conditions, operations } => {
                self.write_keys(write.id, timestamp, conditions, operations)
            }
            WriteKind::Range { range, limit } => self.delete_range(write.id, timestamp, range, *limit),
            WriteKind::WithRanges { .. } => {
                Err(MachineError("a write with ranges cannot be decoded from a log".to_owned()))
            }
        }
    }

    fn write_keys(
        &mut self,
        id: RequestId,
        timestamp: Timestamp,
        conditions: &[Condition],
        operations: &[Mutation],
    ) -> Result<WriteOutcome, MachineError> {
        // Without operations a repeat does no harm.
        let Some(first_key) = operations.first().map(Mutation::key) else {
            return self.check_only(conditions);
        };
        if self.row.slot_of(first_key).is_none() {
            return Ok(WriteOutcome::StaleEpoch);
        }
        let first = self.current(first_key)?;
        if let Some(previous_outcome) = self.previous_outcome(id, first_key, Some(&first))? {
            return Ok(previous_outcome);
        }
        let operated = operations.iter().map(Mutation::key);
        if let Some(key) = self.first_key_outside(operated.chain(conditions.iter().map(Condition::key))) {
            // Store the outcome: after a merge of the two shards a delayed repeat would otherwise succeed.
            return self.store_outcome(id, first_key, timestamp, WriteOutcome::Spanning { key });
        }
        let (operated, checked) =
            (operations.iter().map(Mutation::key), conditions.iter().map(Condition::key));
        if self.row.undecided.blocks(operated, checked, None) {
            return Ok(WriteOutcome::Blocked);
        }
        let numbered = (0..).zip(conditions);
        if let Some(failed) = self.failed_condition(numbered, Some((first_key, &first)))? {
            return self.store_outcome(id, first_key, timestamp, failed.into());
        }
        self.operate(id, timestamp, operations, first, ChangesElsewhere::default())
    }

    fn check_only(&self, conditions: &[Condition]) -> Result<WriteOutcome, MachineError> {
        let keys = || conditions.iter().map(Condition::key);
        if keys().next().is_some_and(|first| self.row.slot_of(first).is_none()) {
            return Ok(WriteOutcome::StaleEpoch);
        }
        if let Some(key) = self.first_key_outside(keys()) {
            return Ok(WriteOutcome::Spanning { key });
        }
        if self.row.undecided.blocks([], keys(), None) {
            return Ok(WriteOutcome::Blocked);
        }
        let failed = self.failed_condition((0..).zip(conditions), None)?;
        Ok(failed.map_or(done(Timestamp::ZERO, 0), WriteOutcome::from))
    }

    fn first_key_outside<'k>(&self, mut keys: impl Iterator<Item = &'k Key>) -> Option<Key> {
        keys.find(|key| self.row.slot_of(key).is_none()).cloned()
    }

    pub(super) fn operate<'k>(
        &mut self,
        id: RequestId,
        timestamp: Timestamp,
        operations: &'k [Mutation],
        first: Current<'k>,
        elsewhere: ChangesElsewhere,
    ) -> Result<WriteOutcome, MachineError> {
        let author = Author { timestamp, command: timestamp, request: id };
        let first_key = operations[0].key();
        let changes = match self.look_up(last_operation_per_key(operations), (first_key, first), timestamp)? {
            Ok(changes) => changes,
            Err((key, reason)) => {
                let refused = WriteOutcome::NoSum { key: key.clone(), reason };
                return self.store_outcome(id, first_key, timestamp, refused);
            }
        };
        let ChangesElsewhere { mut deleted, has_versions: mut has_changed } = elsewhere;
        // The outcome that a repeat will derive from the version at the first key.
        let mut outcome_from_version = None;
        for KeyChange { key, current, size, value, ttl } in changes {
            let removed = match value {
                Some(value) => {
                    let new = Size::of(key, value.len() as u64);
                    self.count_replaced(size);
                    self.row.size = self.row.size.with(new);
                    current.put(&mut self.overlay, author, &value, ttl);
                    0
                }
                None if current.version() == Timestamp::ZERO => continue,
                None => {
                    self.count_replaced(size);
                    current.delete(&mut self.overlay, author);
                    1
                }
            };
            deleted += removed;
            has_changed = true;
            self.note_version(NewVersion { key: key.clone(), version: timestamp, ttl });
            if key == first_key {
                outcome_from_version = Some(done(timestamp, removed));
            }
        }
        let outcome = done(if has_changed { timestamp } else { Timestamp::ZERO }, deleted);
        if outcome_from_version.as_ref() == Some(&outcome) {
            return Ok(outcome);
        }
        self.store_outcome(id, first_key, timestamp, outcome)
    }

    /// Reads the current version of every key and computes the next one before the first change, so that an error
    /// does not leave half a write. `first` is the version at `first_key`, which is known already.
    fn look_up<'k>(
        &self,
        operations: Vec<&'k Mutation>,
        (first_key, first): (&Key, Current<'k>),
        timestamp: Timestamp,
    ) -> Result<Result<Vec<KeyChange<'k>>, (&'k Key, NoSum)>, MachineError> {
        let mut first = Some(first);
        let mut changes = Vec::with_capacity(operations.len());
        for operation in operations {
            let key = operation.key();
            let current = match first.take_if(|_| key == first_key) {
                Some(first) => first,
                None => self.current(key)?,
            };
            let (value, ttl) = match operation {
                Mutation::Put { value, .. } => (Some(value.clone()), None),
                Mutation::PutWithTtl { value, ttl, .. } => (Some(value.clone()), Some(*ttl)),
                Mutation::Delete { .. } => (None, None),
                Mutation::Add { amount, .. } => match self.sum(key, *amount)? {
                    Ok(sum) => (Some(sum), current.ttl()),
                    Err(reason) => return Ok(Err((key, reason))),
                },
                Mutation::AddWithTtl { amount, ttl, .. } => {
                    match self.count(key, (*amount, *ttl), timestamp)? {
                        Ok((sum, ttl)) => (Some(sum), ttl),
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
        let stored = read::get(&self.overlay, self.slot(key)?, key, Timestamp::MAX)?.into_option();
        let sum = number::add(stored.as_ref().map(|stored| &stored.value[..]), amount);
        Ok(sum.map(|sum| Value::from(sum.to_string())))
    }

    /// The value and the time to live of a counter after an addition at `now`. A counter whose time is over begins again:
    /// the leader deletes only a version that has not changed, so it would never delete a busy counter.
    pub(super) fn count(
        &self,
        key: &Key,
        (amount, ttl): (i64, Ttl),
        now: Timestamp,
    ) -> Result<Result<(Value, Option<Ttl>), NoSum>, MachineError> {
        let current = self.current(key)?;
        let rest = current.ttl().map(|ttl| ttl.rest(current.version(), now));
        let is_new = current.version() == Timestamp::ZERO || rest == Some(None);
        Ok(self.sum(key, amount)?.map(|sum| match is_new {
            true => (Value::from(amount.to_string()), Some(ttl)),
            false => (sum, rest.flatten()),
        }))
    }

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
        let author = Author { timestamp, command: timestamp, request: id };
        // The deletion ends before a key that another write uses.
        let border = self.row.undecided.first_used(range);
        if border.as_ref() == Some(&range.start) {
            return Ok(WriteOutcome::Blocked);
        }
        let free = KeyRange { start: range.start.clone(), end: border.clone().or(range.end.clone()) };
        let LiveKeys { found, next, tombstones } =
            self.live_keys(&free, limit.clamp(1, DELETE_RANGE_KEYS_MAX))?;
        let emptied = KeyRange { start: free.start, end: next.clone().or(free.end) };
        let resume = next.or(border);
        // The client continues in the next shard with another write.
        let is_complete_here = self.row.descriptor.range.covers(range);
        let resume = resume.or_else(|| match is_complete_here {
            true => None,
            false => self.row.descriptor.range.end.clone(),
        });
        let deleted = u32::try_from(found.len()).unwrap_or(u32::MAX);
        let count = found.len() + tombstones;
        self.delete_found(found, author)?;
        self.gaps.add(DeletedKeys { range: emptied.intersect(&self.row.descriptor.range), count }, timestamp);
        let version = if deleted == 0 { Timestamp::ZERO } else { timestamp };
        let outcome = WriteOutcome::Done { version, deleted, resume };
        self.store_outcome(id, &range.start, timestamp, outcome)
    }

    fn delete_found(&mut self, found: Vec<FoundKey>, author: Author) -> Result<(), MachineError> {
        let found =
            found.into_iter().map(|(slot, key, engine_key, record)| (key, (slot, engine_key, record)));
        let (keys, stored): (Vec<Key>, Vec<_>) = found.unzip();
        // As in `look_up`: read everything before the first change.
        let looked_up = keys.iter().zip(stored).map(|(key, (slot, engine_key, record))| {
            let current = Current::found(slot, key, engine_key, record)?;
            Ok((current.size()?, current))
        });
        for (size, current) in looked_up.collect::<Result<Vec<_>, MachineError>>()? {
            self.count_replaced(size);
            current.delete(&mut self.overlay, author);
        }
        for key in keys {
            self.note_version(NewVersion { key, version: author.timestamp, ttl: None });
        }
        Ok(())
    }

    /// The first keys of a range that have a value, and the next such key after them. Tombstones do not count
    /// towards the limits, since replicas may have collected different ones.
    fn live_keys(&self, range: &KeyRange, limit: u32) -> Result<LiveKeys, MachineError> {
        let mut found = Vec::new();
        let (mut bytes, mut tombstones) = (0, 0);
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
                found.push((slot_range.slot, key, engine_key, record));
            }
        }
        Ok(LiveKeys { found, next: None, tombstones })
    }

    /// The outcome of an earlier attempt of this request, or `TooLateToKnow` if that outcome may have been
    /// collected. `None`: the request was not applied before.
    pub(super) fn previous_outcome(
        &self,
        id: RequestId,
        first_key: &Key,
        first: Option<&Current<'_>>,
    ) -> Result<Option<WriteOutcome>, MachineError> {
        if is_injected("write-repeated") {
            return Ok(None);
        }
        let requested_at = Timestamp::from_wall(id.wall_ms());
        let horizon = self.row.horizon();
        if self.row.last_outcome > requested_at
            && let Some(outcome) = self.stored_outcome(id, first_key, horizon)?
        {
            return Ok(Some(outcome));
        }
        let newest = first.and_then(Current::header);
        if let Some(newest) = newest
            && newest.author.timestamp > requested_at.max(horizon)
        {
            let made = if newest.author.request == id {
                Some(newest)
            } else {
                let slot = self.slot(first_key)?;
                read::made_by(&self.overlay, slot, first_key, id, requested_at.max(horizon))?
            };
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
        Ok((timestamp > horizon).then_some(outcome))
    }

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

    /// The first condition that does not hold. `first` is the version of one key, which is known already.
    pub(super) fn failed_condition<'c>(
        &self,
        conditions: impl Iterator<Item = (u32, &'c Condition)>,
        first: Option<(&Key, &Current<'_>)>,
    ) -> Result<Option<FailedCondition>, MachineError> {
        for (condition_number, condition) in conditions {
            let key = condition.key();
            let actual = match first {
                Some((first_key, current)) if first_key == key => current.version(),
                _ => self.current(key)?.version(),
            };
            let holds = match condition {
                Condition::Version { version, .. } => actual == *version,
                Condition::Exists { .. } => actual != Timestamp::ZERO,
                Condition::Value { value, .. } => {
                    match read::get(&self.overlay, self.slot(key)?, key, Timestamp::MAX)? {
                        Seen::Present(stored) => stored.value == *value,
                        Seen::Absent => false,
                    }
                }
            };
            if !holds && !is_injected("condition-ignored") {
                return Ok(Some(FailedCondition { condition: condition_number, actual }));
            }
        }
        Ok(None)
    }

    pub(super) fn current<'k>(&self, key: &'k Key) -> Result<Current<'k>, MachineError> {
        Current::of(&self.overlay, self.slot(key)?, key)
    }

    pub(super) fn slot(&self, key: &Key) -> Result<Slot, MachineError> {
        self.row.slot_of(key).ok_or_else(|| {
            MachineError(format!(
                "no slot range of the shard {} contains the key {}",
                self.row.descriptor.range,
                key.escape_ascii()
            ))
        })
    }
}

/// A key, its current version and size, and its next value. `None`: it is deleted.
struct KeyChange<'k> {
    key: &'k Key,
    current: Current<'k>,
    size: Size,
    value: Option<Value>,
    ttl: Option<Ttl>,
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

type FoundKey = (Slot, Key, Vec<u8>, Vec<u8>);

/// The keys that one step of a range deletion deletes.
struct LiveKeys {
    found: Vec<FoundKey>,
    next: Option<Key>,
    /// The deleted keys among them. Differs between replicas.
    tombstones: usize,
}

/// Decodes a stored outcome: the timestamp of its command and the answer.
pub fn decode_outcome(record: &[u8]) -> Result<(Timestamp, WriteOutcome), MachineError> {
    Ok(value::decode("a stored outcome", OUTCOME_FORMAT, record)?)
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
