//! Transactions: a function reads keys and changes them, as if no other write happened in between.
//!
//! A transaction takes no locks. The versions that it has read, and the ranges that it has scanned, become conditions of one write. If one of them is no
//! longer current, the function runs again. So a client that disappears blocks no key.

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

/// The pauses between quick runs of a function double from this one on, up to the next.
const PAUSE_FIRST: Duration = Duration::from_millis(5);
const PAUSE_QUICK_MAX: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// Dozens of clients must fit into the pauses of a run that has scanned, after a few conflicts.
const GROWTH_AFTER_SCAN: u32 = 8;
/// A pause takes the same share of the remaining time as that has of this time.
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
    /// A request failed. Only if [`Error::effect`] is unknown, the transaction may have been applied.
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
    has_failed: bool,
}

/// How a run ended.
enum Ended {
    /// It was applied, with this version and these new numbers.
    Done(Timestamp, BTreeMap<Key, i64>),
    /// Another write has changed this key or range since it was read. Nothing was changed.
    Outdated(String),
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
            let found = self.kv.batch_get(unread.clone(), reading_until(self.until)).await;
            let mut run = self.run.locked();
            run.has_failed |= found.is_err();
            let found = found?;
            found.answered.iter().for_each(|answered| run.read.add_snapshot(answered.as_of));
            for (key, found) in unread.into_iter().zip(found.found) {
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
        loop {
            let (gap, wanted) = {
                let run = self.run.locked();
                let gap = run.read.gap(&scan.range, scan.reverse);
                let keys = run.keys_in(&before(&scan, gap.as_ref()), scan.reverse, limit);
                match gap.filter(|_| keys.len() < limit) {
                    Some(gap) => (gap.clone(), run.read.room_in(&gap).min(limit - keys.len())),
                    None => return keys.into_iter().map(|key| run.pair(key, scan.keys_only)).collect(),
                }
            };
            let read = self.read_range(ScanOptions { range: gap, ..scan.clone() }, wanted).await;
            self.run.locked().has_failed |= read.is_err();
            read?;
        }
    }

    /// Reads up to `wanted` keys of a range that was not read yet. Always with values, which a later get may need.
    async fn read_range(&self, scan: ScanOptions, wanted: usize) -> Result<()> {
        let (mut covered, reverse, options) = (scan.range.clone(), scan.reverse, reading_until(self.until));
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
        match items.last().filter(|_| items.len() >= wanted) {
            Some(last) if reverse => covered.start = last.key.clone(),
            Some(last) => covered.end = KeyRange::of_key(&last.key).end,
            None => {}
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
                let amount = earlier.checked_add(amount);
                let too_much = || Error::NoSum { key: key.clone(), reason: NoSum::OutOfRange };
                Operation::Add { key: key.clone(), amount: amount.ok_or_else(too_much)? }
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
    fn is_known(&self, key: &Key) -> bool {
        let is_replaced = |change: &Operation| !matches!(change, Operation::Add { .. });
        self.changes.get(key).is_some_and(is_replaced) || self.read.has(key)
    }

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
        let exists = |key: &&Key| {
            self.changes.get(*key).map_or(self.read.value(key).is_some(), Operation::leaves_value)
        };
        let keys = self.read.keys().chain(self.changes.keys()).filter(|key| range.contains(key));
        let keys = keys.filter(exists).collect::<BTreeSet<_>>().into_iter();
        if reverse { keys.rev().take(limit).collect() } else { keys.take(limit).collect() }
    }

    fn pair(&self, key: &Key, keys_only: bool) -> Result<(Key, Value)> {
        Ok((key.clone(), if keys_only { None } else { self.value(key)? }.unwrap_or_default()))
    }

    /// Ends a run with what its function has returned. The inner error names what another write has changed meanwhile.
    async fn end<T>(
        self,
        returned: Result<T, FunctionError>,
        kv: &Kv,
        until: Instant,
    ) -> Result<Result<Committed<T>, String>, TransactionError> {
        match returned {
            Ok(returned) => Ok(match self.commit(kv, until).await? {
                Ended::Done(version, numbers) => Ok(Committed { returned, version, numbers }),
                Ended::Outdated(subject) => Err(subject),
            }),
            Err(error) if self.has_failed => Err(error_of(error)),
            // An outdated value may have caused the error.
            Err(error) => self.first_outdated(kv, until).await?.map(Err).ok_or_else(|| error_of(error)),
        }
    }

    /// Applies the changes if everything that was read is current.
    async fn commit(self, kv: &Kv, until: Instant) -> Result<Ended> {
        if self.changes.is_empty() {
            let outdated = self.first_outdated(kv, until).await?;
            let unchanged = Ended::Done(Timestamp::ZERO, BTreeMap::new());
            return Ok(outdated.map_or(unchanged, Ended::Outdated));
        }
        let left = until.saturating_duration_since(Instant::now());
        let options = WriteOptions { id: None, deadline: Some(left.max(WRITE_TIME_MIN)) };
        // Sorted by key, so that competing transactions begin in the same shard and one of them succeeds.
        let operations: Vec<Mutation> = self.changes.into_values().map(Mutation::from).collect();
        let added = operations.iter().filter(|change| change.adds());
        let added: Vec<Key> = added.map(|change| change.key().clone()).collect();
        let (written, numbers) = kv.mutate(self.read.requirements(), operations, options).await?;
        match written.outcome {
            Outcome::Done { version, .. } => {
                Ok(Ended::Done(version, added.into_iter().zip(numbers).collect()))
            }
            Outcome::ConditionFailed { condition, .. } => {
                Ok(Ended::Outdated(self.read.subject(condition as usize)))
            }
        }
    }

    /// What another write has changed since it was read. One consistent snapshot needs no check.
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
        match self.read_again(kv, ReadOptions { read, ..reading_until(until) }).await {
            Ok(current) => Ok(self.read.outdated(&current)),
            // All shards were idle for so long that the next write has ended the history of that timestamp.
            Err(error) if error.is_history_lost() => Ok(Some("a shard".to_owned())),
            Err(error) => Err(error),
        }
    }

    /// The existing keys among all that was read. Ends early in a range that has more keys than before.
    async fn read_again(&self, kv: &Kv, options: ReadOptions) -> Result<BTreeMap<Key, Versioned>> {
        let (keys, mut current) = (self.read.single_keys(), BTreeMap::new());
        if !keys.is_empty() {
            let found = kv.batch_get(keys.clone(), options).await?.found;
            current.extend(keys.into_iter().zip(found).filter_map(|(key, found)| Some((key, found?))));
        }
        for range in self.read.ranges() {
            let limit = Some(self.read.keys().filter(|key| range.contains(key)).count() as u64 + 1);
            let mut pages =
                kv.scan(ScanOptions { limit, keys_only: true, options, ..ScanOptions::of(range.clone()) });
            while let Some(page) = pages.try_next().await? {
                current.extend(page.items.into_iter().map(|item| (item.key, item.versioned)));
            }
        }
        Ok(current)
    }
}

/// The part of a scan's range that comes before a gap.
fn before(scan: &ScanOptions, gap: Option<&KeyRange>) -> KeyRange {
    let KeyRange { start, end } = scan.range.clone();
    match gap {
        None => KeyRange { start, end },
        Some(gap) if !scan.reverse => KeyRange { start, end: Some(gap.start.clone()) },
        Some(KeyRange { end: Some(behind), .. }) => KeyRange { start: behind.clone(), end },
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
        let (mut runs, mut last_conflict) = (0, None);
        loop {
            let began = Instant::now();
            let (run, is_short) = (Arc::<Mutex<Run>>::default(), began + WRITE_TIME_MIN > until);
            let returned = function(Transaction { kv: self.clone(), until, run: Arc::clone(&run) }).await;
            let run = std::mem::take(&mut *run.locked());
            let has_scanned = !run.read.ranges().is_empty();
            let outdated = match (run.end(returned, self, until).await, last_conflict) {
                (Ok(Ok(committed)), _) => return Ok(committed),
                (Ok(Err(outdated)), _) => outdated,
                // The conflicts have left this run too little time.
                (Err(TransactionError::Request(Error::Timeout { .. })), Some(conflict)) if is_short => {
                    return Err(TransactionError::Request(conflict));
                }
                (Err(error), _) => return Err(error),
            };
            runs += 1;
            let reason = format!("other writes have changed it in each of {runs} runs; nothing was changed");
            let (conflict, left) =
                (Error::unavailable(outdated, reason), until.saturating_duration_since(Instant::now()));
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
fn error_of(error: FunctionError) -> TransactionError {
    match error.downcast::<Error>() {
        Ok(error) => TransactionError::Request(*error),
        Err(error) => TransactionError::Function(error),
    }
}

/// The pause after a conflict, in a run that `took` so long. Runs that fail delay the one that succeeds, most of all with a
/// range. So pauses are multiples of a run. They shrink toward the deadline: the transactions that have waited longest then
/// try most often. The jitter reduces them by up to half, so that competing transactions do not meet again.
fn pause_after(runs: u32, took: Duration, has_scanned: bool, left: Duration, jitter: f64) -> Duration {
    // A run that begins directly after a conflict is just behind the next run of the winner, and nearly always loses. One that
    // begins during the commit of the winner waits for it, and is then ahead. So the pause is a random part of a run.
    if has_scanned && runs >= STARVING_RUNS && left < STARVING_LEFT {
        return PAUSE_STARVING + took.min(PAUSE_QUICK_MAX).mul_f64(jitter);
    }
    let factor = if has_scanned { GROWTH_AFTER_SCAN.saturating_pow(runs - 1) } else { runs };
    let hurried = left.mul_f64(left.div_duration_f64(HURRY_SCALE).min(1.0));
    let long = took.saturating_mul(factor).min(PAUSE_MAX).min(hurried);
    let quick = PAUSE_FIRST.saturating_mul(1 << (runs - 1).min(10)).min(PAUSE_QUICK_MAX);
    long.max(quick).mul_f64(1.0 - jitter / 2.0)
}

fn sum(key: &Key, value: Option<&Value>, amount: i64) -> Result<Value> {
    let sum = number::add(value.map(|value| &value[..]), amount);
    let sum = sum.map_err(|reason| Error::NoSum { key: key.clone(), reason })?;
    Ok(sum.to_string().into())
}

fn reading_until(until: Instant) -> ReadOptions {
    let deadline = Some(until.saturating_duration_since(Instant::now()));
    ReadOptions { deadline, ..ReadOptions::default() }
}
