//! Transactions: a function reads keys and changes them, as if no other write happened in between.
//!
//! A transaction takes no locks. The versions that it has read become conditions of one write. If one of them is no
//! longer current, the function runs again. So a client that disappears blocks no key.

use std::collections::BTreeMap;
use std::error;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::env::sync::Locked;
use crate::error::{Error, Result};
use crate::kv::Kv;
use crate::kv::{Outcome, ReadOptions, WriteOptions};
use crate::types::number::NoSum;
use crate::types::request::{Condition, Operation, Versioned};
use crate::types::{Key, Timestamp, Ttl, Value, number};

/// The longest pause before the second run of a function.
const PAUSE_FIRST: Duration = Duration::from_millis(5);
const PAUSE_MAX: Duration = Duration::from_millis(50);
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
    read: BTreeMap<Key, Option<Versioned>>,
    /// The number of consistent snapshots that were read.
    snapshots: usize,
    changes: BTreeMap<Key, Operation>,
    /// A read has failed, so the function could not do its work.
    has_failed: bool,
}

/// How a run ended.
enum Ended {
    /// It was applied, with this version and these new numbers.
    Done(Timestamp, BTreeMap<Key, i64>),
    /// Another write has changed this key since it was read. Nothing was changed.
    Outdated(Key),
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
            run.snapshots += found.answered.len();
            for (key, found) in unread.into_iter().zip(found.found) {
                // A concurrent read of the same key may have been first.
                run.read.entry(key).or_insert(found);
            }
        }
        let run = self.run.locked();
        keys.iter().map(|key| run.value(key)).collect()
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
        self.changes.get(key).is_some_and(is_replaced) || self.read.contains_key(key)
    }

    fn value(&self, key: &Key) -> Result<Option<Value>> {
        let read = self.read.get(key).and_then(|found| found.as_ref()).map(|found| &found.value);
        Ok(match self.changes.get(key) {
            Some(Operation::Put { value, .. } | Operation::PutWithTtl { value, .. }) => Some(value.clone()),
            Some(Operation::Delete { .. }) => None,
            Some(Operation::Add { amount, .. }) => Some(sum(key, read, *amount)?),
            None => read.cloned(),
        })
    }

    /// Applies the changes if everything that was read is current.
    async fn commit(self, kv: &Kv, until: Instant) -> Result<Ended> {
        if self.changes.is_empty() {
            let outdated = self.first_outdated(kv, until).await?;
            let unchanged = Ended::Done(Timestamp::ZERO, BTreeMap::new());
            return Ok(outdated.map_or(unchanged, Ended::Outdated));
        }
        let conditions = self.read.iter().map(|(key, found)| {
            let (key, version) = (key.clone(), version_of(found));
            Condition::Version { key, version }
        });
        let left = until.saturating_duration_since(Instant::now());
        let options = WriteOptions { id: None, deadline: Some(left.max(WRITE_TIME_MIN)) };
        // Sorted by key, so that competing transactions begin in the same shard and one of them succeeds.
        let operations: Vec<Operation> = self.changes.into_values().collect();
        let added = operations.iter().filter(|change| matches!(change, Operation::Add { .. }));
        let added: Vec<Key> = added.map(|change| change.key().clone()).collect();
        let (written, numbers) = kv.write_with_numbers(conditions.collect(), operations, options).await?;
        match written.outcome {
            Outcome::Done { version, .. } => {
                Ok(Ended::Done(version, added.into_iter().zip(numbers).collect()))
            }
            Outcome::ConditionFailed { condition, .. } => {
                let key = self.read.into_keys().nth(condition as usize);
                Ok(Ended::Outdated(key.unwrap_or_default()))
            }
        }
    }

    /// A key that another write has changed since it was read. One consistent snapshot needs no check.
    async fn first_outdated(&self, kv: &Kv, until: Instant) -> Result<Option<Key>> {
        if self.snapshots <= 1 {
            return Ok(None);
        }
        let current = kv.batch_get(self.read.keys().cloned().collect(), reading_until(until)).await?;
        let mut read = self.read.iter().zip(&current.found);
        let outdated = read.find(|((_, found), current)| version_of(found) != version_of(current));
        Ok(outdated.map(|((key, _), _)| key.clone()))
    }
}

impl Kv {
    /// Runs a function that reads and changes keys. Either all of its changes are applied, at one moment at which
    /// everything that it has read is current, or none. Otherwise the function runs again, until the deadline of the
    /// client.
    ///
    /// ```text
    /// kv.transact(async |txn| {
    ///     let left = number(txn.get("tickets").await?)?;
    ///     txn.put("tickets", (left - 1).to_string());
    ///     Ok(left)
    /// })
    /// ```
    ///
    /// The function can run several times, so it must have no other effects. While it runs, it can see values of
    /// different moments, and must not panic because of them. It borrows what it needs, so it is not `async move`.
    /// A transaction reads up to 1,000 keys, and changes up to 1,000. To read a key that others may change meanwhile,
    /// use [`Kv::get`] inside the function.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if other writes changed the keys in every run. [`Error::Unknown`] if the outcome of the
    /// write was still unknown at the deadline. The write has been repeated with the same request id until then, and the
    /// function does not run again.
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
        loop {
            let run = Arc::default();
            let returned = function(Transaction { kv: self.clone(), until, run: Arc::clone(&run) }).await;
            let run = std::mem::take(&mut *run.locked());
            let outdated = match returned {
                Ok(returned) => match run.commit(self, until).await? {
                    Ended::Done(version, numbers) => return Ok(Committed { returned, version, numbers }),
                    Ended::Outdated(key) => key,
                },
                Err(error) if run.has_failed => return Err(error_of(error)),
                // An outdated value may have caused the error.
                Err(error) => match run.first_outdated(self, until).await? {
                    None => return Err(error_of(error)),
                    Some(key) => key,
                },
            };
            runs += 1;
            let pause = pause_after(runs, self.sender().ids().jitter());
            if Instant::now() + pause >= until {
                let key = format!("key {}", outdated.escape_ascii());
                let reason =
                    format!("other writes have changed it in each of {runs} runs; nothing was changed");
                return Err(Error::unavailable(key, reason).into());
            }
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

/// Doubles with each run. The jitter reduces it by up to half, so that competing transactions do not meet again.
fn pause_after(runs: u32, jitter: f64) -> Duration {
    let longest = PAUSE_FIRST.saturating_mul(1 << (runs - 1).min(10)).min(PAUSE_MAX);
    longest.mul_f64(1.0 - jitter / 2.0)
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

fn version_of(found: &Option<Versioned>) -> Timestamp {
    found.as_ref().map_or(Timestamp::ZERO, |found| found.version)
}
