//! Transactions: a function reads keys and changes them, as if no other write happened in between.
//!
//! A transaction takes no locks, so a client that disappears blocks no key. [`Kv::transact`] takes these steps:
//!
//! 1. It runs the function in one of the `places.rs`.
//!    Changes stay in the client, and `read_set.rs` records the versions and ranges that were read.
//! 2. It sends all changes as one write through `kv/write.rs`, with those versions and ranges as its conditions. Without
//!    changes, `checks.rs` asks whether they are unchanged, unless they all came from one consistent snapshot.
//! 3. If another write has changed one of them, `runs.rs` begins again, after a pause or a wait in one of the `lines.rs`.
//!    From the third run on, `delay.rs` makes such writes wait.

mod checks;
mod delay;
mod runs;

use std::collections::{BTreeMap, BTreeSet};
use std::error;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::TryStreamExt as _;
use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_api::wire::convert::kv::stored_bounds;
use quorate_base::env::sync::Locked;
use quorate_base::injected::is_injected;
use quorate_base::types::number::{Bounds, NoSum, OutOfBounds};
use quorate_base::types::read::ReadRange;
use quorate_base::types::request::{KeyCondition, KeyValue, Mutation, Requirement, StoredValue, Versioned};
use quorate_base::types::{Key, KeyRange, Timestamp, Ttl, Value, number};

use crate::kv::Kv;
use crate::kv::{Outcome, ReadOptions, ScanOptions, WriteOptions};
use crate::lines::Subject;
use crate::places::Place;
use crate::read_set::{Conflict, ReadSet};

/// A write that begins just before the deadline still gets this time, or its outcome would often be unknown.
const WRITE_TIME_MIN: Duration = Duration::from_secs(1);

/// The error that the function of a transaction returns: any error, or a text.
pub type FunctionError = Box<dyn error::Error + Send + Sync>;

/// Why a transaction has no result.
#[derive(Debug, thiserror::Error)]
pub enum TransactionError {
    /// A request failed. The transaction may have been applied only if [`Error::effect`] is unknown.
    #[error(transparent)]
    Request(#[from] Error),
    /// The function returned this error, or one of its additions is [`OutOfBounds`]. What it had read was current. Nothing was
    /// changed.
    #[error(transparent)]
    Function(FunctionError),
}

impl TransactionError {
    /// The key for which [`Transaction::add_within`] has made the transaction fail, if that is the cause.
    pub fn out_of_bounds(&self) -> Option<&Key> {
        let TransactionError::Function(error) = self else { return None };
        error.downcast_ref::<OutOfBounds>().map(|failed| &failed.key)
    }
}

/// The result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Committed<T> {
    /// What the function returned.
    pub returned: T,
    /// The version of all changed keys; `ZERO` if the transaction changed nothing.
    pub version: Timestamp,
    /// The new numbers of the keys to which the transaction has added.
    pub numbers: BTreeMap<Key, i64>,
}

/// Reads and changes keys in one run of a function, see [`Kv::transact`].
pub struct Transaction {
    kv: Kv,
    until: Instant,
    run: Arc<Mutex<Run>>,
}

/// What a function has done so far.
#[derive(Default)]
struct Run {
    read: ReadSet,
    changes: BTreeMap<Key, Mutation>,
    /// The keys whose first change was an addition, in that order.
    added_keys: Vec<Key>,
    /// What the stored numbers must be within.
    bounds: BTreeMap<Key, Bounds>,
    /// A read has failed, so the function could not do its work.
    has_failed_read: bool,
}

/// How a run ended.
enum RunOutcome<T> {
    Committed(Committed<T>),
    /// Nothing was changed.
    Conflict(Conflict),
}

impl Transaction {
    /// Reads a key. Sees the changes of this transaction.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Value>> {
        let found = self.get_many([key]).await?;
        Ok(found.into_iter().next().flatten())
    }

    /// Reads several keys with one request, in the given order. Sees the changes of this transaction.
    pub async fn get_many(
        &self,
        keys: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Vec<Option<Value>>> {
        let keys: Vec<Key> = keys.into_iter().map(|key| Key::copy_from_slice(key.as_ref())).collect();
        let unread: Vec<Key> = {
            let run = self.run.locked();
            keys.iter().filter(|key| !run.is_known(key)).cloned().collect()
        };

        if !unread.is_empty() {
            let batch = self.kv.batch_get(unread.clone(), read_options_until(self.until)).await;
            let mut run = self.run.locked();
            run.has_failed_read |= batch.is_err();
            let batch = batch?;

            for answered in &batch.answered {
                run.read.add_snapshot(answered.as_of);
            }
            for (key, found) in unread.into_iter().zip(batch.found) {
                run.read.add_key(key, found);
            }
        }

        let run = self.run.locked();
        keys.iter().map(|key| run.value(key)).collect()
    }

    /// Reads a key with its time to live, as the first read of a run.
    async fn get_stored(&self, key: &Key) -> Result<Option<StoredValue>> {
        let read = self.kv.get_with_ttl(key.clone(), read_options_until(self.until)).await?;
        let mut run = self.run.locked();
        run.read.add_snapshot(read.answered.as_of);
        run.read.add_key(key.clone(), read.found.clone().map(Versioned::from));
        Ok(read.found)
    }

    /// Reads the keys of a range and their values, in order. Sees the changes of this transaction. If another write adds,
    /// changes or deletes a key in the range, the function runs again.
    ///
    /// A scan with a limit depends on the range only up to its last key. So taking the first job of a queue is not disturbed by
    /// new jobs at its end. [`ScanOptions::options`] are ignored.
    ///
    /// # Errors
    /// [`Error::Invalid`] in a hash keyspace, and if the transaction would have read more than 1,000 keys or 16 separate ranges.
    pub async fn scan(&self, scan: ScanOptions) -> Result<Vec<(Key, Value)>> {
        let limit = scan.limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX));

        // Each key is read only once, so fetch only the gaps that earlier scans have left. Keys that the function has
        // deleted do not count toward the limit, so one gap can take several reads.
        loop {
            let (gap, wanted) = {
                let run = self.run.locked();
                let gap = run.read.gap(&scan.range, scan.reverse);
                let keys = run.keys_in(&range_before_gap(&scan, gap.as_ref()), scan.reverse, limit);
                match gap {
                    Some(gap) if keys.len() < limit => {
                        let wanted = run.read.scan_limit(&gap).min(limit - keys.len());
                        (gap, wanted)
                    }
                    _ => return keys.into_iter().map(|key| run.pair(key, scan.keys_only)).collect(),
                }
            };

            let read = self.read_range(ScanOptions { range: gap, ..scan.clone() }, wanted).await;
            self.run.locked().has_failed_read |= read.is_err();
            read?;
        }
    }

    /// Reads up to `wanted` keys of a range that was not read yet. Always with values, which a later get may need.
    async fn read_range(&self, scan: ScanOptions, wanted: usize) -> Result<()> {
        let requested = scan.range.clone();
        let snapshots_before = self.run.locked().read.snapshots;
        let reverse = scan.reverse;
        let options = read_options_until(self.until);
        // The commit checks the range, so the shards need no common moment.
        let mut pages = self.kv.per_shard().scan(ScanOptions {
            limit: Some(wanted as u64),
            keys_only: false,
            options,
            ..scan
        });

        let mut items: Vec<KeyValue> = Vec::new();
        let mut parts = Vec::new();
        let mut unread = requested.clone();
        while let Some(page) = pages.try_next().await? {
            if page.unordered.is_some() {
                let reason =
                    "a transaction cannot scan a hash keyspace; read single keys, or use an ordered keyspace";
                return Err(Error::invalid("range", reason));
            }

            let passed = match page.rest.filter(|rest| !rest.is_empty()) {
                Some(rest) => std::mem::replace(&mut unread, rest).without(&unread),
                None => vec![unread.clone()],
            };
            parts.extend(passed.into_iter().map(|range| ReadRange { range, as_of: page.as_of }));
            items.extend(page.items);
        }

        // A scan that has reached its limit says nothing about the range beyond its last key.
        let mut covered = requested.clone();
        if items.len() >= wanted
            && let Some(last) = items.last()
        {
            if reverse {
                covered.start = last.key.clone();
            } else {
                covered.end = KeyRange::of_key(&last.key).end;
            }
        }

        let read = &mut self.run.locked().read;
        read.add_pages(requested, &covered, parts, snapshots_before);
        read.add_range(covered, items)
    }

    /// Stores a value at the end of the transaction.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Value>) {
        let key = Key::copy_from_slice(key.as_ref());
        let put = Mutation::Put { key: key.clone(), value: value.into() };
        self.run.locked().changes.insert(key, put);
    }

    /// Like [`Transaction::put`], for a value that is deleted after its time to live.
    pub fn put_with_ttl(&self, key: impl AsRef<[u8]>, value: impl Into<Value>, ttl: Ttl) {
        let key = Key::copy_from_slice(key.as_ref());
        let put = Mutation::PutWithTtl { key: key.clone(), value: value.into(), ttl: ttl.restarted() };
        self.run.locked().changes.insert(key, put);
    }

    /// Deletes a key at the end of the transaction.
    pub fn delete(&self, key: impl AsRef<[u8]>) {
        let key = Key::copy_from_slice(key.as_ref());
        self.run.locked().changes.insert(key.clone(), Mutation::Delete { key });
    }

    /// Adds to a number at the end of the transaction, as [`Kv::add`]. Several transactions can add to the same number at
    /// once if their functions do not read it. If many do, add to that key before any other.
    ///
    /// # Errors
    /// [`Error::NoSum`] if the function has changed the key before, and nothing can be added to that.
    pub fn add(&self, key: impl AsRef<[u8]>, amount: i64) -> Result<()> {
        let key = Key::copy_from_slice(key.as_ref());
        let mut run = self.run.locked();
        let change = run.change_after_adding(&key, amount, None)?;
        run.store_addition(change);
        Ok(())
    }

    /// Like [`Transaction::add`], if the sum is within the bounds. That needs no read, so it causes no conflict. Otherwise, or if
    /// the value is not a number, the whole transaction fails: see [`TransactionError::out_of_bounds`].
    ///
    /// # Errors
    /// [`OutOfBounds`] at once if the function has put or deleted the key before. [`Error::Invalid`] if no number gives a sum
    /// within the bounds.
    pub fn add_within(
        &self,
        key: impl AsRef<[u8]>,
        amount: i64,
        bounds: Bounds,
    ) -> Result<(), FunctionError> {
        self.run.locked().add_within(Key::copy_from_slice(key.as_ref()), amount, bounds, None)
    }

    /// Like [`Transaction::add_within`], for a counter that ends after a fixed time: see [`Kv::add_with_ttl`].
    /// `Bounds::default()` accepts any sum. Of several additions to one key, the first one decides about its time to live.
    pub fn add_with_ttl(
        &self,
        key: impl AsRef<[u8]>,
        amount: i64,
        ttl: Ttl,
        bounds: Bounds,
    ) -> Result<(), FunctionError> {
        self.run.locked().add_within(Key::copy_from_slice(key.as_ref()), amount, bounds, Some(ttl))
    }
}

impl Run {
    fn add_within(
        &mut self,
        key: Key,
        amount: i64,
        bounds: Bounds,
        ttl: Option<Ttl>,
    ) -> Result<(), FunctionError> {
        let change = self.change_after_adding(&key, amount, ttl)?;

        match &change {
            // The amount includes the earlier ones.
            Mutation::Add { amount, .. } | Mutation::AddWithTtl { amount, .. } => {
                let stored = stored_bounds(bounds, *amount)?;
                let earlier = self.bounds.entry(key).or_default();
                *earlier = earlier.and(stored);
            }
            Mutation::Put { value, .. } | Mutation::PutWithTtl { value, .. }
                if number::parse(value).is_some_and(|sum| bounds.contains(sum)) => {}
            Mutation::Put { .. } | Mutation::PutWithTtl { .. } | Mutation::Delete { .. } => {
                return Err(OutOfBounds::new(key).into());
            }
        }
        self.store_addition(change);
        Ok(())
    }

    /// The change of a key that combines an addition with its earlier changes. Only a new counter gets `new_ttl`.
    fn change_after_adding(&self, key: &Key, amount: i64, new_ttl: Option<Ttl>) -> Result<Mutation> {
        let put = |value, ttl| Ok(Mutation::put(key.clone(), sum(key, value, amount)?, ttl));
        let add = |earlier: i64, ttl| match earlier.checked_add(amount) {
            Some(amount) => Ok(Mutation::add(key.clone(), amount, ttl)),
            None => Err(Error::NoSum { key: key.clone(), reason: NoSum::OutOfRange }),
        };
        match self.changes.get(key) {
            None => add(0, new_ttl),
            Some(Mutation::Add { amount: earlier, .. }) => add(*earlier, None),
            Some(Mutation::AddWithTtl { amount: earlier, ttl, .. }) => add(*earlier, Some(*ttl)),
            Some(Mutation::Put { value, .. }) => put(Some(value), None),
            Some(Mutation::PutWithTtl { value, ttl, .. }) => put(Some(value), Some(*ttl)),
            Some(Mutation::Delete { .. }) => put(None, new_ttl),
        }
    }

    /// What the function has read and changes.
    fn contested(&self) -> Vec<Subject> {
        let mut subjects: Vec<Subject> =
            self.changes.keys().filter_map(|key| self.read.subject_of(key)).collect();
        subjects.dedup();
        subjects
    }

    fn store_addition(&mut self, change: Mutation) {
        let key = change.key().clone();
        if self.changes.insert(key.clone(), change).is_none() {
            self.added_keys.push(key);
        }
    }

    /// Whether the value of a key is known without a request. An addition still needs the stored number.
    fn is_known(&self, key: &Key) -> bool {
        self.changes.get(key).is_some_and(|change| !change.adds()) || self.read.has(key)
    }

    /// The value that the function sees: what it has read, with its own change applied.
    fn value(&self, key: &Key) -> Result<Option<Value>> {
        let read = self.read.value(key);
        Ok(match self.changes.get(key) {
            Some(Mutation::Put { value, .. } | Mutation::PutWithTtl { value, .. }) => Some(value.clone()),
            Some(Mutation::Delete { .. }) => None,
            Some(Mutation::Add { amount, .. } | Mutation::AddWithTtl { amount, .. }) => {
                Some(sum(key, read, *amount)?)
            }
            None => read.cloned(),
        })
    }

    /// The first keys that exist for the function, in a range that was read.
    fn keys_in(&self, range: &KeyRange, reverse: bool, limit: usize) -> Vec<&Key> {
        let exists = |key: &&Key| match self.changes.get(*key) {
            Some(change) => change.leaves_value(),
            None => self.read.value(key).is_some(),
        };
        let candidates = self.read.keys().chain(self.changes.keys());
        let sorted: BTreeSet<&Key> = candidates.filter(|key| range.contains(key)).filter(exists).collect();

        let keys = sorted.into_iter();
        if reverse { keys.rev().take(limit).collect() } else { keys.take(limit).collect() }
    }

    fn pair(&self, key: &Key, keys_only: bool) -> Result<(Key, Value)> {
        let value = if keys_only { None } else { self.value(key)? };
        Ok((key.clone(), value.unwrap_or_default()))
    }

    /// Ends a run with what its function has returned.
    async fn end<T>(
        &self,
        returned: Result<T, FunctionError>,
        place: &mut Place<'_>,
        kv: &Kv,
        until: Instant,
    ) -> Result<RunOutcome<T>, TransactionError> {
        let error = match returned {
            Ok(returned) => return self.commit(returned, place, kv, until).await,
            Err(error) => error,
        };
        if self.has_failed_read {
            return Err(classify_error(error));
        }

        // An outdated value may have caused the error.
        match self.first_outdated(kv, until).await? {
            Some(conflict) => Ok(RunOutcome::Conflict(conflict)),
            None => Err(classify_error(error)),
        }
    }

    /// Applies the changes if everything that was read is current, and all sums are within their bounds.
    async fn commit<T>(
        &self,
        returned: T,
        place: &mut Place<'_>,
        kv: &Kv,
        until: Instant,
    ) -> Result<RunOutcome<T>, TransactionError> {
        if self.changes.is_empty() {
            if let Some(conflict) = self.first_outdated(kv, until).await? {
                return Ok(RunOutcome::Conflict(conflict));
            }
            let unchanged = Committed { returned, version: Timestamp::ZERO, numbers: BTreeMap::new() };
            return Ok(RunOutcome::Committed(unchanged));
        }

        let operations = self.operations();
        let additions = operations.iter().filter(|change| change.adds());
        let number_keys: Vec<Key> = additions.map(|change| change.key().clone()).collect();
        let mut requirements = self.read.requirements();
        let read_count = requirements.len();
        let counters = self.counter_conditions();
        requirements.extend(counters.iter().cloned().map(Requirement::Key));
        requirements.extend(self.bound_conditions().map(Requirement::Key));

        let options = WriteOptions { id: None, deadline: Some(time_for_write(until)) };
        let (written, numbers) = kv.mutate_in(Some(place), requirements, operations, options).await?;
        let failed = match written.outcome {
            Outcome::Done { version, .. } => {
                let numbers = number_keys.into_iter().zip(numbers).collect();
                return Ok(RunOutcome::Committed(Committed { returned, version, numbers }));
            }
            Outcome::ConditionFailed { condition, .. } => condition as usize,
        };

        if let Some(conflict) = self.read.conflict_at(failed) {
            return Ok(RunOutcome::Conflict(conflict));
        }
        match counters.get(failed - read_count) {
            Some(ended) => Ok(RunOutcome::Conflict(self.delete_ended(ended.key(), kv, until).await)),
            None => self.after_failed_bound(failed - read_count - counters.len(), kv, until).await,
        }
    }

    /// These fail if the time of a counter that was read has ended. It keeps its version until its deletion, but the addition
    /// would begin at 0, and a bound sees that 0.
    fn counter_conditions(&self) -> Vec<KeyCondition> {
        let counters =
            self.changes.iter().filter(|(_, change)| matches!(change, Mutation::AddWithTtl { .. }));
        let condition_on = |key: &Key| match number::parse(self.read.value(key)?)? {
            0 => None,
            bound @ 1.. => Some(KeyCondition::AtLeast { key: key.clone(), bound }),
            bound => Some(KeyCondition::AtMost { key: key.clone(), bound }),
        };
        counters.filter_map(|(key, _)| condition_on(key)).collect()
    }

    /// Deletes a counter whose time has ended, or the next run would read it again. After a failure, that run has the same
    /// conflict.
    async fn delete_ended(&self, key: &Key, kv: &Kv, until: Instant) -> Conflict {
        let unchanged =
            Requirement::Key(KeyCondition::Version { key: key.clone(), version: self.read.version(key) });
        let options = WriteOptions { id: None, deadline: Some(time_for_write(until)) };
        let _ =
            Box::pin(kv.mutate(vec![unchanged], vec![Mutation::Delete { key: key.clone() }], options)).await;
        self.read.conflict_on(key)
    }

    /// The changes in the order of the write. Writes share a key without waiting only in the shard of their first operation, so
    /// that is the first addition without a read. The others are sorted, so that competing transactions begin in the same shard
    /// and one of them succeeds.
    fn operations(&self) -> Vec<Mutation> {
        let is_addition = |key: &Key| self.changes.get(key).is_some_and(Mutation::adds);
        let first = self.added_keys.iter().find(|key| is_addition(key) && !self.read.has(key));

        let mut operations: Vec<Mutation> = self.changes.values().cloned().collect();
        operations.sort_by_key(|operation| Some(operation.key()) != first);
        operations
    }

    fn bound_conditions(&self) -> impl Iterator<Item = KeyCondition> {
        self.bounds.iter().flat_map(|(key, bounds)| KeyCondition::within(key, *bounds))
    }

    /// An amount may come from a read that was outdated when its bound failed, even if all reads were one snapshot. So the
    /// failure stands only if they are still current afterwards.
    async fn after_failed_bound<T>(
        &self,
        index: usize,
        kv: &Kv,
        until: Instant,
    ) -> Result<RunOutcome<T>, TransactionError> {
        let failed = self.bound_conditions().nth(index).ok_or_else(Error::reused_request_id)?;
        let options = ReadOptions { deadline: Some(time_for_write(until)), ..ReadOptions::default() };
        match self.read.outdated(&self.read_again(kv, options).await?) {
            Some(conflict) if !is_injected("bound-fails-on-old-read") => Ok(RunOutcome::Conflict(conflict)),
            Some(_) | None => Err(TransactionError::Function(OutOfBounds::new(failed.key().clone()).into())),
        }
    }
}

/// The part of a scan's range that comes before a gap, in the direction of the scan.
fn range_before_gap(scan: &ScanOptions, gap: Option<&KeyRange>) -> KeyRange {
    let KeyRange { start, end } = scan.range.clone();
    match gap {
        None => KeyRange { start, end },
        Some(gap) if !scan.reverse => KeyRange { start, end: Some(gap.start.clone()) },
        Some(KeyRange { end: Some(gap_end), .. }) => KeyRange { start: gap_end.clone(), end },
        // A reverse scan begins inside a gap that has no end, so the part is empty.
        Some(_) => KeyRange { end: Some(start.clone()), start },
    }
}

/// The function may have returned the error of a request, or another one.
fn classify_error(error: FunctionError) -> TransactionError {
    match error.downcast::<Error>() {
        Ok(error) => TransactionError::Request(*error),
        Err(error) => TransactionError::Function(error),
    }
}

fn sum(key: &Key, value: Option<&Value>, amount: i64) -> Result<Value> {
    let sum = number::add(value.map(|value| &value[..]), amount);
    let sum = sum.map_err(|reason| Error::NoSum { key: key.clone(), reason })?;
    Ok(sum.to_string().into())
}

fn time_for_write(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now()).max(WRITE_TIME_MIN)
}

fn read_options_until(until: Instant) -> ReadOptions {
    let deadline = Some(until.saturating_duration_since(Instant::now()));
    ReadOptions { deadline, ..ReadOptions::default() }
}
