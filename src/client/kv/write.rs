//! Writes keys: puts, deletions, additions, and their combinations with conditions.

use std::time::Duration;

use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_api::wire::convert::kv::stored_bounds;
use quorate_api::wire::request::KeyRequest;
use quorate_base::types::number::Bounds;
use quorate_base::types::request::{
    Answered, Condition, KeyCondition, Mutation, Operation, Requirement, Write, WriteAnswer, WriteKind,
};
use quorate_base::types::{Key, KeyRange, RequestId, Timestamp, Ttl, Value};

use super::Kv;
use crate::places::Place;
use crate::retry;

/// The keys in one write of a range deletion without a limit.
const DELETE_RANGE_KEYS_DEFAULT: u32 = 1_000;

/// Options of a write.
#[derive(Debug, Clone, Copy, Default)]
pub struct WriteOptions {
    /// The id of an earlier write, to get its result or to complete it. `None` for a new write.
    pub id: Option<RequestId>,
    /// Time limit for all attempts; `None` for the default of the sender.
    pub deadline: Option<Duration>,
}

/// The result of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Written {
    /// The id of the write.
    pub id: RequestId,
    /// The outcome.
    pub outcome: Outcome,
    /// The replica that responded.
    pub answered: Answered,
}

/// The outcome of a write of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The write was applied.
    Done {
        /// The version that it created; `ZERO` if it changed nothing.
        version: Timestamp,
        /// Number of existing keys that were deleted.
        deleted: u32,
    },
    /// A condition did not hold. Nothing was changed.
    ConditionFailed {
        /// Index of the condition, from 0.
        condition: u32,
        /// The version that the key has; `ZERO` if it does not exist.
        actual: Timestamp,
    },
}

/// The result of a write with a time to live.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Expiring {
    /// The result of the write.
    pub written: Written,
    /// If the value was stored, it does not expire before this moment, which may have passed.
    pub until: Instant,
}

/// The result of an addition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Added {
    /// The id of the write.
    pub id: RequestId,
    /// The new number.
    pub number: i64,
    /// The version of the key.
    pub version: Timestamp,
}

/// The result of one step of a range deletion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletedRange {
    /// The id of this step.
    pub id: RequestId,
    /// Number of deleted keys.
    pub deleted: u32,
    /// Where [`Kv::delete_range_on`] must continue; `None` at the end of the range. It is a key, except in
    /// hash keyspaces.
    pub resume: Option<Key>,
}

impl Kv {
    /// Stores a value. If the call is dropped, the write may have been applied.
    pub async fn put(&self, key: Key, value: Value, options: WriteOptions) -> Result<Written> {
        let put = Operation::Put { key, value };
        self.write(Vec::new(), vec![put], options).await
    }

    /// Stores a value that is deleted after its time to live, if all conditions hold. A later put replaces the time to
    /// live or removes it. With the condition that the key is absent, this takes a lock; with its version, it renews the
    /// lock. Stop using the lock at [`Expiring::until`].
    ///
    /// With the [`WriteOptions::id`] of an earlier attempt, `until` depends on the clock of this machine.
    pub async fn put_with_ttl(
        &self,
        conditions: Vec<Condition>,
        (key, value): (Key, Value),
        ttl: Ttl,
        options: WriteOptions,
    ) -> Result<Expiring> {
        // Count the time to live from the first attempt. A retry returns the result of that attempt, even if the key
        // has expired since and another client holds the lock.
        let elapsed_ms =
            options.id.map_or(0, |id| self.sender.ids().next().wall_ms().saturating_sub(id.wall_ms()));
        let ttl = ttl.restarted();
        let until = Instant::now() + ttl.duration().saturating_sub(Duration::from_millis(elapsed_ms));

        let written =
            self.write(conditions, vec![Operation::PutWithTtl { key, value, ttl }], options).await?;
        Ok(Expiring { written, until })
    }

    /// Deletes a key. If the call is dropped, the write may have been applied.
    pub async fn delete(&self, key: Key, options: WriteOptions) -> Result<Written> {
        let delete = Operation::Delete { key };
        self.write(Vec::new(), vec![delete], options).await
    }

    /// Adds an amount, which may be negative, to the number that a key has. The value is decimal text, and an absent key
    /// counts as 0. If the call is dropped, the write may have been applied.
    ///
    /// # Errors
    /// [`Error::NoSum`] if the value is not a number, or the sum does not fit into 64 bits. Nothing was changed. For other
    /// errors see [`Kv::write`].
    pub async fn add(&self, key: Key, amount: i64, options: WriteOptions) -> Result<Added> {
        self.add_within(key, amount, Bounds::default(), None, options).await?.ok_or_else(no_number)
    }

    /// Like [`Kv::add`], for a counter that ends after a fixed time, as for a rate limit. Only a new counter gets the time to
    /// live. An existing key keeps its end, or stays without one. The time counts in full seconds of the clock, so the
    /// counter can begin again up to a second early.
    pub async fn add_with_ttl(
        &self,
        key: Key,
        amount: i64,
        ttl: Ttl,
        options: WriteOptions,
    ) -> Result<Added> {
        self.add_within(key, amount, Bounds::default(), Some(ttl), options).await?.ok_or_else(no_number)
    }

    /// Like [`Kv::add`], or with `ttl` like [`Kv::add_with_ttl`], if the sum is within the bounds. `None`: it would not be, or
    /// the value is not a number, and nothing was changed. Such additions to one key never conflict with each other.
    ///
    /// # Errors
    /// [`Error::Invalid`] if no number gives a sum within the bounds.
    pub async fn add_within(
        &self,
        key: Key,
        amount: i64,
        bounds: Bounds,
        ttl: Option<Ttl>,
        options: WriteOptions,
    ) -> Result<Option<Added>> {
        let within = KeyCondition::within(&key, stored_bounds(bounds, amount)?).map(Requirement::Key);
        let add = Mutation::add(key, amount, ttl);

        let (Written { id, outcome, .. }, numbers) =
            self.mutate(within.collect(), vec![add], options).await?;
        match (outcome, &numbers[..]) {
            (Outcome::Done { version, .. }, [number]) => Ok(Some(Added { id, number: *number, version })),
            (Outcome::ConditionFailed { .. }, _) => Ok(None),
            (Outcome::Done { .. }, _) => Err(no_number()),
        }
    }

    /// Changes keys atomically if all conditions hold. If the call is dropped, the write may have been
    /// applied.
    ///
    /// # Errors
    /// [`Error::Unknown`] if the deadline passed and an attempt may have been applied. Repeat the write with
    /// the same [`WriteOptions::id`] to complete it or to get its result; it is applied at most once. After
    /// any other error except [`Error::TooLateToKnow`] and [`Error::Internal`], nothing was changed.
    pub async fn write(
        &self,
        conditions: Vec<Condition>,
        operations: Vec<Operation>,
        options: WriteOptions,
    ) -> Result<Written> {
        let written = self.write_with_numbers(conditions, operations, options).await;
        written.map(|(written, _)| written)
    }

    /// Like [`Kv::write`]. Also returns the new numbers of all additions, in the order of the operations.
    pub async fn write_with_numbers(
        &self,
        conditions: Vec<Condition>,
        operations: Vec<Operation>,
        options: WriteOptions,
    ) -> Result<(Written, Vec<i64>)> {
        let requirements = conditions.into_iter().map(Requirement::from).collect();
        self.mutate(requirements, operations.into_iter().map(Mutation::from).collect(), options).await
    }

    /// The general form of a write, for the commands. Any release can change it.
    #[doc(hidden)]
    pub async fn mutate(
        &self,
        requirements: Vec<Requirement>,
        operations: Vec<Mutation>,
        options: WriteOptions,
    ) -> Result<(Written, Vec<i64>)> {
        self.mutate_in(None, requirements, operations, options).await
    }

    /// With a place, the write is the commit of a transaction.
    pub(crate) async fn mutate_in(
        &self,
        place: Option<&mut Place<'_>>,
        requirements: Vec<Requirement>,
        operations: Vec<Mutation>,
        options: WriteOptions,
    ) -> Result<(Written, Vec<i64>)> {
        if operations.is_empty() {
            return Err(Error::invalid("operations", "a write needs at least one"));
        }

        let kind = WriteKind::of(requirements, operations);
        let id_age = place.as_deref().map_or(Duration::ZERO, Place::begin_commit);
        let sent = self.send_write(kind, None, options, id_age).await;
        match (place, &sent) {
            (Some(place), Ok((_, WriteAnswer::Done { waited, .. }, _))) => place.record_commit(waited.0),
            (Some(place), Err(Error::Overloaded { .. })) => place.record_commit(Duration::MAX),
            _ => {}
        }
        let (id, outcome, answered) = sent?;

        let (outcome, numbers) = match outcome {
            WriteAnswer::Done { version, deleted, numbers, .. } => {
                (Outcome::Done { version, deleted }, numbers)
            }
            WriteAnswer::ConditionFailed { condition, actual } => {
                (Outcome::ConditionFailed { condition, actual }, Vec::new())
            }
        };
        Ok((Written { id, outcome, answered }, numbers))
    }

    /// Deletes up to `limit` keys from the start of a range, in one shard. The limit 0 means 1,000; more keys delay
    /// the other requests of the shard. While the result contains `resume`, continue with [`Kv::delete_range_on`],
    /// which uses a new id. If the call is dropped, the keys may have been deleted.
    pub async fn delete_range(
        &self,
        range: KeyRange,
        limit: u32,
        options: WriteOptions,
    ) -> Result<DeletedRange> {
        self.delete_range_on(range, None, limit, options).await
    }

    /// Continues the deletion of a range. `resume` is from the previous step of the same range.
    pub async fn delete_range_on(
        &self,
        range: KeyRange,
        resume: Option<Key>,
        limit: u32,
        options: WriteOptions,
    ) -> Result<DeletedRange> {
        Ok(self.delete_range_with_version(range, resume, limit, options).await?.0)
    }

    /// Like [`Kv::delete_range_on`]. Also returns the version of the deletions; `ZERO` if no key was deleted.
    pub async fn delete_range_with_version(
        &self,
        mut range: KeyRange,
        mut resume: Option<Key>,
        limit: u32,
        options: WriteOptions,
    ) -> Result<(DeletedRange, Timestamp)> {
        // Outside a keyspace, `resume` is a plain key. In a keyspace it may not be, so the node interprets it.
        if self.keyspace.is_none()
            && let Some(start) = resume.take()
        {
            range.start = start;
        }

        let limit = if limit == 0 { DELETE_RANGE_KEYS_DEFAULT } else { limit };
        let kind = WriteKind::Range { range, limit };
        let (id, outcome, _) = self.send_write(kind, resume, options, Duration::ZERO).await?;
        match outcome {
            WriteAnswer::Done { version, deleted, resume, .. } => {
                Ok((DeletedRange { id, deleted, resume }, version))
            }
            WriteAnswer::ConditionFailed { .. } => {
                Err(Error::Internal("a range deletion has no condition that could fail".to_owned()))
            }
        }
    }

    async fn send_write(
        &self,
        kind: WriteKind,
        resume: Option<Key>,
        options: WriteOptions,
        id_age: Duration,
    ) -> Result<(RequestId, WriteAnswer, Answered)> {
        let mut id = options.id.unwrap_or_else(|| self.new_id(id_age));
        let request = KeyRequest::write(Write { id, kind }).within(self.keyspace_position(resume));

        let (outcome, answered) = match options.id {
            None => self.sender.send_new(request, &mut id, options.deadline).await?,
            // A rejection does not say anything about earlier attempts with this id.
            Some(id) => {
                let sent = self.sender.send(request, options.deadline);
                sent.await.map_err(|error| retry::final_error(error, id, true))?
            }
        };

        self.observe_answer(answered.as_of);
        Ok((id, outcome, answered))
    }

    fn new_id(&self, age: Duration) -> RequestId {
        let id = self.sender.ids().next();
        let id = id.at(id.wall_ms().saturating_sub(age.as_millis() as u64));
        self.job.as_ref().map_or(id, |job| job.tagged(id))
    }
}

fn no_number() -> Error {
    Error::Internal("received no number for an addition".to_string())
}
