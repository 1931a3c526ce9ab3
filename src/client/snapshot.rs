//! Reads all shards at one timestamp.
//!
//! [`Snapshots::now`] selects the timestamp, and [`Snapshots::scan`] reads at it. Before
//! a shard is read, its last timestamp is raised, so that every replica can tell whether it has applied enough.
//! The reads prove the snapshot: a replica refuses a timestamp that it has not reached or no longer keeps.

use std::time::Duration;

use futures::stream;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{Page, ReadableShard};
use quorate_base::types::request::ReadKind;
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::admin::Admin;
use crate::kv::Kv;
use crate::kv::{ReadOptions, ScanOptions};
use crate::snapshot_time::{common_timestamp, gaps, is_ahead};

/// Concurrent requests for the timestamps of shards.
const SHARDS_AT_ONCE: usize = 64;
/// Time limit for raising a timestamp. A leader waits until its clock has passed it, which takes up to 10 s.
const RAISE_WAIT: Duration = Duration::from_secs(20);

/// Time limit for the status of a node.
const STATUS_WAIT: Duration = Duration::from_secs(2);

/// The timestamp for a read of several shards, and the shards that cannot be read at it.
#[derive(Debug, Clone, PartialEq)]
pub struct Survey {
    /// The timestamp.
    pub at: Timestamp,
    /// The shards that have answered. Their ranges can overlap after a split.
    pub shards: Vec<ReadableShard>,
    /// Shards whose last timestamp is higher: a read at `at` would miss acknowledged writes.
    pub ahead: Vec<ReadableShard>,
    /// Ranges whose shard has not answered, with the error.
    pub silent: Vec<(KeyRange, Error)>,
    /// How long the shards keep replaced values, in milliseconds.
    pub history_ms: u64,
}

/// Why a shard is in [`Survey::ahead`].
pub fn reason_ahead(shard: &ReadableShard, at: Timestamp) -> String {
    let ahead_ms = shard.last.wall_ms().saturating_sub(at.wall_ms());
    format!("its timestamps are {ahead_ms} ms ahead of most leaders' clocks")
}

/// The first valid key of a range.
pub fn first_key(range: &KeyRange) -> Key {
    if range.start.is_empty() { Key::from_static(&[0]) } else { range.start.clone() }
}

/// The range of the known shard that contains `key`, from there on. Without one, up to the next known shard.
pub fn range_at(key: Key, known: &[KeyRange]) -> KeyRange {
    let end = match known.iter().find(|range| range.contains(&key)) {
        Some(range) => range.end.clone(),
        None => known.iter().map(|range| &range.start).filter(|start| **start > key).min().cloned(),
    };
    KeyRange { start: key, end }
}

/// Reads all shards at one timestamp. Clones share connections and routes.
#[derive(Clone)]
pub struct Snapshots {
    kv: Kv,
    admin: Admin,
}

impl Snapshots {
    /// Uses the given clients.
    pub fn new(kv: Kv, admin: Admin) -> Snapshots {
        Snapshots { kv, admin }
    }

    /// A timestamp at which all keys of a range can be read. A read at it includes every write that was
    /// acknowledged before this call. Cancel-safe.
    ///
    /// # Errors
    /// The error of a shard that cannot be read at the same timestamp as the others, for example because it has
    /// no quorum.
    pub async fn now(&self, range: &KeyRange) -> Result<Timestamp> {
        let Survey { at, ahead, silent, .. } = self.survey(range).await?;
        match (silent.into_iter().next(), ahead.first()) {
            (Some((_, error)), _) => Err(error),
            (None, Some(shard)) => Err(Error::unavailable(shard.shard.id, reason_ahead(shard, at))),
            (None, None) => Ok(at),
        }
    }

    /// Selects a timestamp for the shards of a range, as far as they answer. Cancel-safe.
    ///
    /// # Errors
    /// The error of the nodes if no replica answers.
    pub async fn survey(&self, range: &KeyRange) -> Result<Survey> {
        self.survey_known(range, &self.known().await?).await
    }

    /// Like [`Snapshots::survey`], for a caller that knows the ranges of the shards. They may be outdated.
    pub async fn survey_known(&self, range: &KeyRange, known: &[KeyRange]) -> Result<Survey> {
        let ask = |key| self.admin.raise_timestamp(key, Timestamp::ZERO, None);
        let (shards, silent) = ask_shards(range, known, ask, |shard| &shard.shard.range).await;
        let at = match shards.is_empty() {
            false => common_timestamp(&shards),
            // No shard has a quorum. The clock of any replica gives the time.
            true => {
                let options = ReadOptions { read: ReadKind::Follower, deadline: None };
                self.kv.get(first_key(range), options).await?.answered.timestamp
            }
        };
        let ahead = shards.iter().filter(|shard| is_ahead(shard, at)).cloned().collect();
        // A shard without a quorum removes nothing.
        let history_ms = shards.iter().map(|shard| shard.history_ms).min().unwrap_or(u64::MAX);
        Ok(Survey { at, shards, ahead, silent, history_ms })
    }

    /// The timestamps of the first shard of a range. Does not wait for its undecided writes. Cancel-safe.
    pub async fn first_shard(&self, range: &KeyRange) -> Result<ReadableShard> {
        self.admin.reach_timestamp(first_key(range), Timestamp::ZERO, None).await
    }

    /// Calls [`Admin::hold_history`] for all shards of a range. Cancel-safe.
    ///
    /// # Errors
    /// The error of one shard. The others have the hold.
    pub async fn hold_history(&self, range: &KeyRange, from: Timestamp) -> Result<()> {
        let (known, ask) = (self.known().await?, |key| self.admin.hold_history(key, from, None));
        let (_, mut failed) = ask_shards(range, &known, ask, |shard| &shard.range).await;
        failed.pop().map_or(Ok(()), |(_, error)| Err(error))
    }

    /// Calls [`Admin::begin_history`] for all shards of a range. Cancel-safe.
    ///
    /// # Errors
    /// The error of one shard. The history of the others has begun.
    pub async fn begin_history(&self, range: &KeyRange, at: Timestamp) -> Result<()> {
        let ask = |key| self.admin.begin_history(key, at, Some(RAISE_WAIT));
        let (_, mut failed) = ask_shards(range, &self.known().await?, ask, |shard| &shard.range).await;
        failed.pop().map_or(Ok(()), |(_, error)| Err(error))
    }

    /// The ranges of the shards. Only a hint, so that most shards are asked at once.
    async fn known(&self) -> Result<Vec<KeyRange>> {
        let cluster = self.admin.cluster_with_retries(STATUS_WAIT).await?;
        Ok(cluster.shards().into_iter().map(|known| known.shard.range).collect())
    }

    /// Reads a range forwards at one timestamp, page by page. After an error the stream ends.
    ///
    /// # Errors
    /// [`Error::Invalid`] if a shard no longer keeps the values of that time.
    pub fn scan(&self, scan: ScanOptions, at: Timestamp) -> BoxStream<'static, Result<Page>> {
        let snapshots = Snapshots { kv: self.kv.for_one_cluster(), ..self.clone() };
        let parts = stream::try_unfold((snapshots, Some(scan)), move |(snapshots, left)| async move {
            let Some(scan) = left else {
                return Ok(None);
            };
            let key = scan.range.start.clone();
            let shard = snapshots.admin.reach_timestamp(key, at, Some(RAISE_WAIT)).await?.shard.range;
            let part = ScanOptions { range: scan.range.intersect(&shard), ..scan.clone() };
            let rest = KeyRange { start: shard.end.clone().unwrap_or_default(), end: scan.range.end.clone() };
            let left = shard.end.is_some() && !rest.is_empty();
            let left = left.then_some(ScanOptions { range: rest, ..scan });
            let pages = snapshots.kv.scan_at(part, at);
            Ok(Some((pages, (snapshots, left))))
        });
        parts.try_flatten().boxed()
    }
}

/// Calls `ask` with a key of each shard of a range. Returns the answers, and the ranges of the shards that have failed.
async fn ask_shards<A, F: Future<Output = Result<A>>>(
    range: &KeyRange,
    known: &[KeyRange],
    ask: impl Fn(Key) -> F,
    range_of: fn(&A) -> &KeyRange,
) -> (Vec<A>, Vec<(KeyRange, Error)>) {
    let mut keys: Vec<Key> = known.iter().map(|known| known.start.clone()).collect();
    keys.retain(|key| range.contains(key));
    let (mut shards, mut failed): (Vec<A>, Vec<(KeyRange, Error)>) = Default::default();
    loop {
        let answers = stream::iter(keys)
            .map(|key| async { ask(key.clone()).await.map_err(|error| (range_at(key, known), error)) });
        for answer in answers.buffer_unordered(SHARDS_AT_ONCE).collect::<Vec<_>>().await {
            match answer {
                Ok(shard) => shards.push(shard),
                Err(failure) => failed.push(failure),
            }
        }
        keys = gaps(range, shards.iter().map(range_of).chain(failed.iter().map(|(range, _)| range)));
        if keys.is_empty() {
            return (shards, failed);
        }
    }
}
