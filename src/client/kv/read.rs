//! Reads single keys, their history, and the timestamps of shards.

use std::num::{NonZeroU32, NonZeroU64};
use std::time::Duration;

use futures::stream::{BoxStream, StreamExt};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{BatchGet, CheckRanges, Get, KeyRequest, Scan, ScanMoment, WatchShard};
use quorate_base::types::read::{HistoryPage, KeyHistory};
use quorate_base::types::request::{Answered, ReadKind, StoredValue, Versioned};
use quorate_base::types::{Key, KeyRange, Timestamp};

use super::{Kv, ScanOptions};
use crate::watch;

/// Options of a read.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReadOptions {
    /// The required consistency.
    pub read: ReadKind,
    /// Time limit for all attempts; `None` for the default of the sender.
    pub deadline: Option<Duration>,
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

impl Kv {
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
    pub(crate) async fn set_delay(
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
    pub(crate) async fn check_ranges(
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
}
