//! Reads and writes keys.

mod scan;

pub use scan::{Cursor, KeyPage};

use std::num::NonZeroU32;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt};
use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_api::wire::convert::kv::stored_bounds;
use quorate_api::wire::request::{
    BatchGet, CheckRanges, Get, KeyRequest, KeyResponse, KeyspacePosition, RoutingRequest, Scan, ScanMoment,
    TypedRequest, WatchShard,
};
use quorate_base::types::job::JobTag;
use quorate_base::types::keyspace::KeyspaceName;
use quorate_base::types::number::Bounds;
use quorate_base::types::read::{HistoryPage, KeyHistory};
use quorate_base::types::request::{
    Answered, Condition, KeyCondition, Mutation, Operation, ReadKind, Requirement, StoredValue, Versioned,
    Write, WriteAnswer, WriteKind,
};
use quorate_base::types::shard::Epoch;
use quorate_base::types::{ClusterId, Key, KeyRange, RequestId, Timestamp, Ttl, Value};

use crate::ids::JobIds;
use crate::lines::Lines;
use crate::retry;
use crate::sender::Sender;
use crate::watch;
use crate::watch::{WatchBatch, WatchOptions};

/// The keys in one write of a range deletion without a limit.
const DELETE_RANGE_KEYS_DEFAULT: u32 = 1_000;

/// Options of a read.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReadOptions {
    /// The required consistency.
    pub read: ReadKind,
    /// Time limit for all attempts; `None` for the default of the sender.
    pub deadline: Option<Duration>,
}

/// Options of a write.
#[derive(Debug, Clone, Copy, Default)]
pub struct WriteOptions {
    /// The id of an earlier write, to get its result or to complete it. `None` for a new write.
    pub id: Option<RequestId>,
    /// Time limit for all attempts; `None` for the default of the sender.
    pub deadline: Option<Duration>,
}

/// Options of a scan.
#[derive(Debug, Clone)]
pub struct ScanOptions {
    /// The range to read.
    pub range: KeyRange,
    /// Most keys to return in total; `None` for all keys of the range.
    pub limit: Option<u64>,
    /// Start at the end of the range.
    pub reverse: bool,
    /// Return no values.
    pub keys_only: bool,
    /// Most keys in one page; at least 1.
    pub page_keys: u32,
    /// Most bytes of keys and values in one page.
    pub page_bytes: u32,
    /// The consistency, and the time limit for **one** page.
    pub options: ReadOptions,
}

impl ScanOptions {
    /// Reads a whole range forwards, with values.
    pub fn of(range: KeyRange) -> ScanOptions {
        ScanOptions {
            range,
            limit: None,
            reverse: false,
            keys_only: false,
            page_keys: 1_000,
            page_bytes: 1024 * 1024,
            options: ReadOptions::default(),
        }
    }
}

/// The result of a read.
#[derive(Debug, Clone, PartialEq)]
pub struct Found<T> {
    /// What was found.
    pub found: T,
    /// The replica that responded, and the time of its state.
    pub answered: Answered,
}

/// The result of reading several keys.
#[derive(Debug, Clone, PartialEq)]
pub struct FoundAll {
    /// The values, in the requested order.
    pub found: Vec<Option<Versioned>>,
    /// One entry for each shard that was read.
    pub answered: Vec<Answered>,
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

/// Reads and writes the keys of a cluster or of one keyspace. Clones share connections and routes.
#[derive(Clone)]
pub struct Kv {
    sender: Arc<Sender>,
    keyspace: Option<KeyspaceName>,
    /// The highest timestamp that the session has seen.
    session: Option<Arc<AtomicU64>>,
    lines: Arc<Lines>,
    scans_per_shard: bool,
    scans_skip_etcd: bool,
    job: Option<Arc<JobIds>>,
}

impl Kv {
    /// Uses the given sender.
    pub fn new(sender: Arc<Sender>) -> Kv {
        Kv {
            sender,
            keyspace: None,
            session: None,
            lines: Arc::default(),
            scans_per_shard: false,
            scans_skip_etcd: false,
            job: None,
        }
    }

    /// Reads and writes the keys of a keyspace. Requests fail with [`Error::NoKeyspace`] if it does not
    /// exist.
    pub fn within(&self, keyspace: KeyspaceName) -> Kv {
        Kv { keyspace: Some(keyspace), ..self.clone() }
    }

    /// A client whose reads of the kind [`ReadKind::Follower`] see its own writes and never go back in time. Its clones
    /// belong to the same session.
    pub fn session(&self) -> Kv {
        Kv { session: Some(Arc::default()), ..self.clone() }
    }

    /// A client whose scans read each shard at its own moment. They can see a part of a write to several shards, but only each
    /// single shard must be read within the history.
    pub fn per_shard(&self) -> Kv {
        Kv { scans_per_shard: true, ..self.clone() }
    }

    /// A client whose scans leave out the internal keys of etcd clients. For the commands. Any release can change it.
    #[doc(hidden)]
    pub fn skipping_etcd(&self) -> Kv {
        Kv { scans_skip_etcd: true, ..self.clone() }
    }

    /// A client whose time limits begin again after each [`Error::Overloaded`] of a node, for some minutes. For the commands that
    /// load many keys. Any release can change it.
    #[doc(hidden)]
    pub fn outlasting_overload(&self) -> Kv {
        Kv { sender: Arc::new(self.sender.outlasting_overload()), ..self.clone() }
    }

    /// A client whose writes have this tag in their ids. For the commands that print an undo. Any release can change it.
    #[doc(hidden)]
    pub fn for_job(&self, tag: JobTag) -> Kv {
        Kv { job: Some(Arc::new(JobIds::new(tag, self.sender.ids()))), ..self.clone() }
    }

    fn new_id(&self) -> RequestId {
        let id = self.sender.ids().next();
        self.job.as_ref().map_or(id, |job| job.tagged(id))
    }

    /// The consistency with which a read is sent. In a session, a follower must have reached the session's timestamp.
    fn read_kind(&self, read: ReadKind) -> ReadKind {
        match (&self.session, read) {
            (Some(seen), ReadKind::Follower) => ReadKind::After(Timestamp(seen.load(Ordering::SeqCst))),
            _ => read,
        }
    }

    /// Advances the session to the timestamp of an answer.
    fn observe_answer(&self, as_of: Timestamp) {
        if let Some(seen) = &self.session {
            seen.fetch_max(as_of.0, Ordering::SeqCst);
        }
    }

    /// The clock of a node that has the first keys of a range. Cancel-safe.
    pub async fn clock(&self, range: KeyRange) -> Result<Timestamp> {
        Ok(self.read_first_key(range, ReadKind::Follower).await?.timestamp)
    }

    /// The same of their leader, which assigns the versions, if this client reaches it.
    async fn leader_clock(&self, range: KeyRange) -> Result<Timestamp> {
        // A new client learns the leader from this read.
        let answered = self.read_first_key(range.clone(), ReadKind::Follower).await?;
        if answered.leader {
            return Ok(answered.timestamp);
        }
        Ok(self.read_first_key(range, ReadKind::Linearizable).await?.timestamp)
    }

    async fn read_first_key(&self, range: KeyRange, read: ReadKind) -> Result<Answered> {
        let options = ReadOptions { read, deadline: None };
        let page = self
            .per_shard()
            .scan(ScanOptions { limit: Some(1), keys_only: true, options, ..ScanOptions::of(range) })
            .next()
            .await;
        let page = page.ok_or_else(|| Error::Internal("a scan has returned no page".to_owned()))??;
        Ok(page.answered)
    }

    /// A timestamp for [`ReadKind::At`] at which a range has every write that was acknowledged before this call. Needs only
    /// the right to read it. Cancel-safe.
    pub async fn now(&self, range: KeyRange) -> Result<Timestamp> {
        // Start from the clock: the last write can be so old that the next write removes the history at its timestamp.
        let mut now = self.leader_clock(range.clone()).await?;

        // Raise it to the latest timestamp of any shard in the range. Each answer says where the next shard begins.
        let mut next = Some(Key::new());
        while let Some(start) = next {
            let follow = WatchShard {
                range: range.clone(),
                part: KeyRange { start, end: None },
                after: None,
                wait: Duration::ZERO,
                age_max: watch::PROGRESS_DEFAULT,
                bytes_max: WatchShard::BYTES_MAX,
            };
            let shard = self
                .sender
                .send(KeyRequest::watch_shard(follow).within(self.keyspace_position(None)), None)
                .await?;
            now = now.max(shard.up_to);
            next = shard.end;
        }

        Ok(now)
    }

    pub(super) fn sender(&self) -> &Sender {
        &self.sender
    }

    pub(super) fn keyspace(&self) -> Option<&KeyspaceName> {
        self.keyspace.as_ref()
    }

    pub(super) fn lines(&self) -> &Arc<Lines> {
        &self.lines
    }

    /// A client of the same session that is in no keyspace.
    pub(super) fn with_stored_keys(&self) -> Kv {
        Kv { keyspace: None, ..self.clone() }
    }

    /// A client whose requests do not wait behind those of this one.
    pub(super) fn with_own_permits(&self) -> Kv {
        Kv { sender: Arc::new(self.sender.with_own_permits()), ..self.clone() }
    }

    /// A client for reads that continue each other. They fail if another cluster takes over. Any release can change it.
    #[doc(hidden)]
    pub fn for_one_cluster(&self) -> Kv {
        Kv { sender: Arc::new(self.sender.for_one_cluster()), ..self.clone() }
    }

    fn keyspace_position(&self, resume: Option<Key>) -> KeyspacePosition {
        KeyspacePosition { keyspace: self.keyspace.clone(), resume }
    }

    /// Reads a key. Cancel-safe.
    pub async fn get(&self, key: Key, options: ReadOptions) -> Result<Found<Option<Versioned>>> {
        let Found { found, answered } = self.get_with_ttl(key, options).await?;
        Ok(Found { found: found.map(Versioned::from), answered })
    }

    /// Like [`Kv::get`], with the time to live. Cancel-safe.
    pub async fn get_with_ttl(&self, key: Key, options: ReadOptions) -> Result<Found<Option<StoredValue>>> {
        let request = KeyRequest::get(Get { key, read: self.read_kind(options.read) })
            .within(self.keyspace_position(None));
        let (found, answered) = self.sender.send(request, options.deadline).await?;
        self.observe_answer(answered.as_of);
        Ok(Found { found, answered })
    }

    /// Reads several keys at one moment, in the requested order. Cancel-safe.
    ///
    /// # Errors
    /// The first error of any shard. Then nothing is returned.
    pub async fn batch_get(&self, keys: Vec<Key>, options: ReadOptions) -> Result<FoundAll> {
        let (found, answered) = self.batch_get_with_ttl(keys, options).await?;
        Ok(FoundAll { found: found.into_iter().map(|found| found.map(Versioned::from)).collect(), answered })
    }

    /// Like [`Kv::batch_get`], with the times to live. Cancel-safe.
    pub async fn batch_get_with_ttl(
        &self,
        keys: Vec<Key>,
        options: ReadOptions,
    ) -> Result<(Vec<Option<StoredValue>>, Vec<Answered>)> {
        let get = BatchGet::new(keys, self.read_kind(options.read));
        let request = KeyRequest::batch_get(get).within(self.keyspace_position(None));
        let (found, answered) = self.sender.send(request, options.deadline).await?;

        answered.iter().for_each(|answered| self.observe_answer(answered.as_of));
        Ok((found, answered))
    }

    /// Asks the leaders of these keys to delay the writes that change them without a read, or to end that.
    pub(super) async fn set_delay(
        &self,
        keys: Vec<Key>,
        id: NonZeroU64,
        delays_writes: bool,
        deadline: Option<Duration>,
    ) -> Result<()> {
        let get = BatchGet { keys, read: ReadKind::Follower, delays_writes, delay_id: Some(id) };
        let request = KeyRequest::batch_get(get).within(self.keyspace_position(None));
        self.sender.send(request, deadline).await.map(drop)
    }

    /// The index of a range that may have changed; or begins or ends a delay of their writes.
    pub(super) async fn check_ranges(
        &self,
        check: CheckRanges,
        deadline: Option<Duration>,
    ) -> Result<Option<usize>> {
        let request = KeyRequest::check_ranges(check).within(self.keyspace_position(None));
        self.sender.send(request, deadline).await
    }

    /// The versions of a key, the newest first: those of the last ten minutes, and the value before them. Includes every write
    /// that was acknowledged before this call. The stream ends after `limit` versions, and after an error.
    ///
    /// # Errors
    /// [`Error::Invalid`] for keys of etcd clients.
    pub fn history(&self, key: Key, limit: Option<NonZeroU32>) -> BoxStream<'static, Result<HistoryPage>> {
        let first = (self.for_one_cluster(), Some(KeyHistory { key, below: None, limit }));
        let pages = futures::stream::try_unfold(first, |(kv, query)| async move {
            let Some(query) = query else { return Ok(None) };
            let request = KeyRequest::key_history(query.clone()).within(kv.keyspace_position(None));
            let page = kv.sender.send(request, None).await?;
            let next = query.after(&page);
            Ok(Some((page, (kv, next))))
        });
        pages.boxed()
    }

    /// The range of the shard that contains `key`, if it is known. Writes of several keys in this range are
    /// likely to be possible, but that is not guaranteed. Always `None` for a keyspace.
    pub fn shard_range(&self, key: &[u8]) -> Option<KeyRange> {
        match self.keyspace {
            None => self.sender.range_with(key),
            Some(_) => None,
        }
    }

    /// The epoch of the shard with a stored key, according to the routes of a node. Cancel-safe.
    pub async fn shard_epoch(&self, key: Key) -> Result<Epoch> {
        Ok(self.sender.send(RoutingRequest::locate(key), None).await?.shard.epoch)
    }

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
        if operations.is_empty() {
            return Err(Error::invalid("operations", "a write needs at least one"));
        }

        let kind = WriteKind::of(requirements, operations);
        let (id, outcome, answered) = self.send_write(kind, None, options).await?;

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
        let (id, outcome, _) = self.send_write(kind, resume, options).await?;
        match outcome {
            WriteAnswer::Done { version, deleted, resume, .. } => {
                Ok((DeletedRange { id, deleted, resume }, version))
            }
            WriteAnswer::ConditionFailed { .. } => {
                Err(Error::Internal("a range deletion has no condition that could fail".to_owned()))
            }
        }
    }

    /// The replica that the node at `address` reads for a key, and what it has applied. Makes one attempt.
    /// Works without a quorum. Cancel-safe.
    pub async fn applied_at(&self, address: &str, key: Key, deadline: Duration) -> Result<Answered> {
        let request = KeyRequest::get(Get { key, read: ReadKind::Follower });
        let (_found, answered) = self.sender.ask(address, request, deadline).await?;
        Ok(answered)
    }

    /// The last timestamp at which the node at `address` can read a range of one shard: what it has applied, or the one
    /// before the oldest undecided write. Makes one attempt. Works without a quorum. Cancel-safe.
    pub async fn decided_at(&self, address: &str, range: KeyRange, deadline: Duration) -> Result<Timestamp> {
        let scan = Scan {
            range,
            keys_max: 1,
            bytes_max: u32::MAX,
            reverse: false,
            keys_only: true,
            read: ReadKind::Follower,
            snapshot: None,
            moment: ScanMoment::PerShard,
            skips_etcd: false,
        };
        Ok(self.sender.ask(address, KeyRequest::scan(scan), deadline).await?.as_of)
    }

    /// Follows the changes of keys in all shards: every version of every key after the start. The versions of a key rise.
    ///
    /// The stream has no end. After an error that can pass, such as the loss of a majority, the next item continues
    /// without a gap. After any other error the stream ends, for example if the history after
    /// [`WatchStart::After`](quorate_base::types::read::WatchStart::After) is no longer there, or if another cluster has taken over
    /// the endpoints. [`Error::is_history_lost`] is true for both.
    ///
    /// # Examples
    /// ```no_run
    #[doc = include_str!("examples/watch.rs")]
    /// ```
    pub fn watch(&self, options: WatchOptions) -> BoxStream<'static, Result<WatchBatch>> {
        watch::start(Arc::new(self.clone()), options)
    }

    /// Like [`Kv::watch`], for a program that saves its position. Timestamps belong to one cluster, so save `cluster` with
    /// them; the first time, it comes from [`Kv::cluster`]. If the client uses another cluster, the history is lost.
    pub fn watch_in(
        &self,
        cluster: ClusterId,
        options: WatchOptions,
    ) -> BoxStream<'static, Result<WatchBatch>> {
        Kv { sender: Arc::new(self.sender.only_in(cluster)), ..self.clone() }.watch(options)
    }

    /// The id of the cluster that the client uses. Cancel-safe.
    pub async fn cluster(&self) -> Result<ClusterId> {
        self.sender.learn_cluster(None).await
    }

    async fn send_write(
        &self,
        kind: WriteKind,
        resume: Option<Key>,
        options: WriteOptions,
    ) -> Result<(RequestId, WriteAnswer, Answered)> {
        let mut id = options.id.unwrap_or_else(|| self.new_id());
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
}

fn no_number() -> Error {
    Error::Internal("received no number for an addition".to_string())
}

impl watch::Source for Kv {
    fn ask(&self, request: KeyRequest, resume: Option<Key>) -> BoxFuture<'static, Result<KeyResponse>> {
        let kv = self.clone();
        let deadline = kv.sender.deadline() + request.wait();
        let request = TypedRequest::from(request).within(kv.keyspace_position(resume));
        async move {
            kv.sender.learn_cluster(None).await?;
            kv.sender.send(request, Some(deadline)).await
        }
        .boxed()
    }

    fn for_one_watch(&self) -> Option<Arc<dyn watch::Source>> {
        Some(Arc::new(self.for_one_cluster()))
    }
}
