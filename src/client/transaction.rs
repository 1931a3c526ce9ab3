//! Transactions: a function reads keys and changes them, as if no other write happened in between.
//!
//! A transaction takes no locks, so a client that disappears blocks no key. [`Kv::transact`] takes these steps:
//!
//! 1. It runs the function. Changes stay in the client, and `read_set.rs` records the versions and ranges that were read.
//! 2. It sends all changes as one write through `kv.rs`, with those versions and ranges as its conditions. Without
//!    changes, it checks them with a second read, unless they all came from one consistent snapshot.
//! 3. If another write has changed one of them, it pauses and begins again.

use std::collections::{BTreeMap, BTreeSet};
use std::error;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::TryStreamExt as _;
use tokio::time::{Instant, sleep};

use quorate_api::error::{Error, Result};
use quorate_base::env::sync::Locked;
use quorate_base::types::number::NoSum;
use quorate_base::types::request::{KeyValue, Mutation, Operation, ReadKind, Versioned};
use quorate_base::types::{Key, KeyRange, Timestamp, Ttl, Value, number};

use crate::kv::Kv;
use crate::kv::{Outcome, ReadOptions, ScanOptions, WriteOptions};
use crate::read_set::ReadSet;

/// The pause between quick runs of a function starts here, and doubles up to `PAUSE_QUICK_MAX`.
const PAUSE_FIRST: Duration = Duration::from_millis(5);
const PAUSE_QUICK_MAX: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// After a run that has scanned, each conflict multiplies the pause by this factor. After a few conflicts, the runs of
/// dozens of clients must fit into one pause.
const GROWTH_AFTER_SCAN: u32 = 8;
/// Limits a long pause to `left * (left / HURRY_SCALE)`, where `left` is the time until the deadline.
/// See `pause_after` for the reason.
const HURRY_SCALE: Duration = Duration::from_secs(40);
/// A transaction with a scan is starving if it has run this often, and has less than this time left.
const STARVING_RUNS: u32 = 8;
const STARVING_LEFT: Duration = Duration::from_secs(3);
const PAUSE_STARVING: Duration = Duration::from_millis(1);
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
    /// The function returned this error, and what it had read was current. Nothing was changed.
    #[error(transparent)]
    Function(FunctionError),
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
    changes: BTreeMap<Key, Operation>,
    /// A read has failed, so the function could not do its work.
    has_failed_read: bool,
}

/// How a run ended.
enum RunOutcome<T> {
    Committed(Committed<T>),
    /// Another write has changed `subject`, such as a key or a range, since it was read. Nothing was changed.
    Conflict {
        subject: String,
    },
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
        let mut covered = scan.range.clone();
        let reverse = scan.reverse;
        let options = read_options_until(self.until);
        let mut pages =
            self.kv.scan(ScanOptions { limit: Some(wanted as u64), keys_only: false, options, ..scan });

        let mut items: Vec<KeyValue> = Vec::new();
        while let Some(page) = pages.try_next().await? {
            if page.unordered.is_some() {
                let reason =
                    "a transaction cannot scan a hash keyspace; read single keys, or use an ordered keyspace";
                return Err(Error::invalid("range", reason));
            }
            self.run.locked().read.add_snapshot(page.as_of);
            items.extend(page.items);
        }

        // A scan that has reached its limit says nothing about the range beyond its last key.
        if items.len() >= wanted
            && let Some(last) = items.last()
        {
            if reverse {
                covered.start = last.key.clone();
            } else {
                covered.end = KeyRange::of_key(&last.key).end;
            }
        }
        self.run.locked().read.add_range(covered, items)
    }

    /// Stores a value at the end of the transaction.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Value>) {
        let key = Key::copy_from_slice(key.as_ref());
        let put = Operation::Put { key: key.clone(), value: value.into() };
        self.run.locked().changes.insert(key, put);
    }

    /// Like [`Transaction::put`], for a value that is deleted after its time to live.
    pub fn put_with_ttl(&self, key: impl AsRef<[u8]>, value: impl Into<Value>, ttl: Ttl) {
        let key = Key::copy_from_slice(key.as_ref());
        let put = Operation::PutWithTtl { key: key.clone(), value: value.into(), ttl };
        self.run.locked().changes.insert(key, put);
    }

    /// Deletes a key at the end of the transaction.
    pub fn delete(&self, key: impl AsRef<[u8]>) {
        let key = Key::copy_from_slice(key.as_ref());
        self.run.locked().changes.insert(key.clone(), Operation::Delete { key });
    }

    /// Adds to a number at the end of the transaction, as [`Kv::add`]. Several transactions can add to the same number at
    /// once if their functions do not read it.
    ///
    /// # Errors
    /// [`Error::NoSum`] if the function has changed the key before, and nothing can be added to that.
    pub fn add(&self, key: impl AsRef<[u8]>, amount: i64) -> Result<()> {
        let key = Key::copy_from_slice(key.as_ref());
        let mut run = self.run.locked();

        let change = match run.changes.get(&key) {
            None => Operation::Add { key: key.clone(), amount },
            Some(Operation::Add { amount: earlier, .. }) => {
                let Some(amount) = earlier.checked_add(amount) else {
                    return Err(Error::NoSum { key, reason: NoSum::OutOfRange });
                };
                Operation::Add { key: key.clone(), amount }
            }
            Some(Operation::Put { value, .. }) => {
                Operation::Put { key: key.clone(), value: sum(&key, Some(value), amount)? }
            }
            Some(Operation::PutWithTtl { value, ttl, .. }) => {
                Operation::PutWithTtl { key: key.clone(), value: sum(&key, Some(value), amount)?, ttl: *ttl }
            }
            Some(Operation::Delete { .. }) => {
                Operation::Put { key: key.clone(), value: sum(&key, None, amount)? }
            }
        };

        run.changes.insert(key, change);
        Ok(())
    }
}

impl Run {
    /// Whether the value of a key is known without a request. An addition still needs the stored number.
    fn is_known(&self, key: &Key) -> bool {
        let is_replaced = |change: &Operation| !matches!(change, Operation::Add { .. });
        self.changes.get(key).is_some_and(is_replaced) || self.read.has(key)
    }

    /// The value that the function sees: what it has read, with its own change applied.
    fn value(&self, key: &Key) -> Result<Option<Value>> {
        let read = self.read.value(key);
        Ok(match self.changes.get(key) {
            Some(Operation::Put { value, .. } | Operation::PutWithTtl { value, .. }) => Some(value.clone()),
            Some(Operation::Delete { .. }) => None,
            Some(Operation::Add { amount, .. }) => Some(sum(key, read, *amount)?),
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
        self,
        returned: Result<T, FunctionError>,
        kv: &Kv,
        until: Instant,
    ) -> Result<RunOutcome<T>, TransactionError> {
        let error = match returned {
            Ok(returned) => return Ok(self.commit(returned, kv, until).await?),
            Err(error) => error,
        };
        if self.has_failed_read {
            return Err(classify_error(error));
        }

        // An outdated value may have caused the error.
        match self.first_outdated(kv, until).await? {
            Some(subject) => Ok(RunOutcome::Conflict { subject }),
            None => Err(classify_error(error)),
        }
    }

    /// Applies the changes if everything that was read is current.
    async fn commit<T>(self, returned: T, kv: &Kv, until: Instant) -> Result<RunOutcome<T>> {
        if self.changes.is_empty() {
            if let Some(subject) = self.first_outdated(kv, until).await? {
                return Ok(RunOutcome::Conflict { subject });
            }
            let unchanged = Committed { returned, version: Timestamp::ZERO, numbers: BTreeMap::new() };
            return Ok(RunOutcome::Committed(unchanged));
        }

        let left = until.saturating_duration_since(Instant::now());
        let options = WriteOptions { id: None, deadline: Some(left.max(WRITE_TIME_MIN)) };
        // Sorted by key, so that competing transactions begin in the same shard and one of them succeeds.
        let operations: Vec<Mutation> = self.changes.into_values().map(Mutation::from).collect();
        let additions = operations.iter().filter(|change| change.adds());
        let number_keys: Vec<Key> = additions.map(|change| change.key().clone()).collect();

        let (written, numbers) = kv.mutate(self.read.requirements(), operations, options).await?;
        match written.outcome {
            Outcome::Done { version, .. } => {
                let numbers = number_keys.into_iter().zip(numbers).collect();
                Ok(RunOutcome::Committed(Committed { returned, version, numbers }))
            }
            Outcome::ConditionFailed { condition, .. } => {
                Ok(RunOutcome::Conflict { subject: self.read.subject(condition as usize) })
            }
        }
    }

    /// Names the first key that another write has changed since it was read. One consistent snapshot needs no check.
    async fn first_outdated(&self, kv: &Kv, until: Instant) -> Result<Option<String>> {
        if self.read.snapshots <= 1 {
            return Ok(None);
        }

        // A read of keys is atomic, but a scan reads each shard at another moment unless it has a timestamp.
        let read = if self.read.ranges().is_empty() {
            ReadKind::Linearizable
        } else {
            ReadKind::At(self.read.newest)
        };

        match self.read_again(kv, ReadOptions { read, ..read_options_until(until) }).await {
            Ok(current) => Ok(self.read.outdated(&current)),
            // All shards were idle for so long that the next write has ended the history of that timestamp.
            Err(error) if error.is_history_lost() => Ok(Some("a shard".to_owned())),
            Err(error) => Err(error),
        }
    }

    /// Reads all keys and ranges of the read set again, and returns the keys that exist.
    async fn read_again(&self, kv: &Kv, options: ReadOptions) -> Result<BTreeMap<Key, Versioned>> {
        let mut current = BTreeMap::new();

        let keys = self.read.single_keys();
        if !keys.is_empty() {
            let found = kv.batch_get(keys.clone(), options).await?.found;
            current.extend(keys.into_iter().zip(found).filter_map(|(key, found)| Some((key, found?))));
        }

        for range in self.read.ranges() {
            // One key more than before already proves that the range has changed.
            let known_keys = self.read.keys().filter(|key| range.contains(key)).count();
            let limit = Some(known_keys as u64 + 1);
            let mut pages =
                kv.scan(ScanOptions { limit, keys_only: true, options, ..ScanOptions::of(range.clone()) });
            while let Some(page) = pages.try_next().await? {
                current.extend(page.items.into_iter().map(|item| (item.key, item.versioned)));
            }
        }
        Ok(current)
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

impl Kv {
    /// Runs a function that reads and changes keys. Either all of its changes are applied, at one moment at which
    /// everything that it has read is current, or none. Otherwise the function runs again, until the deadline of the
    /// client.
    ///
    /// The function can run several times, so it must have no other effects. While it runs, it can see values of
    /// different moments, and must not panic because of them. It borrows what it needs, so it is not `async move`.
    /// A transaction reads up to 1,000 keys, also with scans, and changes up to 1,000. To read a key that others may change meanwhile,
    /// use [`Kv::get`] inside the function.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if other writes changed the keys in every run. [`Error::Unknown`] if the outcome of the
    /// write was still unknown at the deadline. The write has been repeated with the same request id until then, and the
    /// function does not run again.
    ///
    /// # Examples
    /// ```no_run
    #[doc = include_str!("examples/transaction.rs")]
    /// ```
    pub async fn transact<T, F>(
        &self,
        // Not `AsyncFnMut`: its future could not be spawned, since no bound can say that it is `Send`.
        mut function: impl FnMut(Transaction) -> F,
    ) -> Result<Committed<T>, TransactionError>
    where
        F: Future<Output = Result<T, FunctionError>>,
    {
        let until = Instant::now() + self.sender().deadline();
        let mut runs = 0;
        let mut last_conflict = None;

        loop {
            let began = Instant::now();
            let is_near_deadline = began + WRITE_TIME_MIN > until;
            let run = Arc::<Mutex<Run>>::default();
            let returned = function(Transaction { kv: self.clone(), until, run: Arc::clone(&run) }).await;
            let run = std::mem::take(&mut *run.locked());
            let has_scanned = !run.read.ranges().is_empty();

            let subject = match (run.end(returned, self, until).await, last_conflict) {
                (Ok(RunOutcome::Committed(committed)), _) => return Ok(committed),
                (Ok(RunOutcome::Conflict { subject }), _) => subject,
                // The conflicts have left this run too little time, so report them as the cause.
                (Err(TransactionError::Request(Error::Timeout { .. })), Some(conflict))
                    if is_near_deadline =>
                {
                    return Err(TransactionError::Request(conflict));
                }
                (Err(error), _) => return Err(error),
            };

            runs += 1;
            let reason = format!("other writes have changed it in each of {runs} runs; nothing was changed");
            let conflict = Error::unavailable(subject, reason);

            let left = until.saturating_duration_since(Instant::now());
            let pause = pause_after(runs, began.elapsed(), has_scanned, left, self.sender().ids().jitter());
            if pause >= left {
                return Err(conflict.into());
            }
            last_conflict = Some(conflict);
            sleep(pause).await;
        }
    }
}

/// The function may have returned the error of a request, or another one.
fn classify_error(error: FunctionError) -> TransactionError {
    match error.downcast::<Error>() {
        Ok(error) => TransactionError::Request(*error),
        Err(error) => TransactionError::Function(error),
    }
}

/// The pause after a conflict. `took` is the duration of the last run, and `left` the time until the deadline.
///
/// - Failing runs delay the run that succeeds, most of all if they have scanned. So a pause is a multiple of `took`.
/// - Pauses shrink toward the deadline, so that the transactions that have waited longest try most often.
/// - The jitter reduces a pause by up to half, so that competing transactions do not collide again.
fn pause_after(runs: u32, took: Duration, has_scanned: bool, left: Duration, jitter: f64) -> Duration {
    // A run that begins directly after a conflict is just behind the next run of the winner, and nearly always loses. One that
    // begins during the commit of the winner waits for it, and is then ahead. So the pause is a random part of a run.
    if has_scanned && runs >= STARVING_RUNS && left < STARVING_LEFT {
        return PAUSE_STARVING + took.min(PAUSE_QUICK_MAX).mul_f64(jitter);
    }

    let factor = if has_scanned { GROWTH_AFTER_SCAN.saturating_pow(runs - 1) } else { runs };
    let deadline_limit = left.mul_f64(left.div_duration_f64(HURRY_SCALE).min(1.0));
    let long = took.saturating_mul(factor).min(PAUSE_MAX).min(deadline_limit);
    let quick = PAUSE_FIRST.saturating_mul(1 << (runs - 1).min(10)).min(PAUSE_QUICK_MAX);
    long.max(quick).mul_f64(1.0 - jitter / 2.0)
}

fn sum(key: &Key, value: Option<&Value>, amount: i64) -> Result<Value> {
    let sum = number::add(value.map(|value| &value[..]), amount);
    let sum = sum.map_err(|reason| Error::NoSum { key: key.clone(), reason })?;
    Ok(sum.to_string().into())
}

fn read_options_until(until: Instant) -> ReadOptions {
    let deadline = Some(until.saturating_duration_since(Instant::now()));
    ReadOptions { deadline, ..ReadOptions::default() }
}
