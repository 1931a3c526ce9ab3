//! Reads of a shard's stored keys.

use std::num::NonZeroU32;
use std::time::Duration;

use crate::types::key::Anchor;
use crate::types::request::{KeyVersion, ReadKind};
use crate::types::{Key, KeyRange, Timestamp};

/// Reads one page of a range in key order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Scan {
    pub range: KeyRange,
    /// Maximum number of keys; at least 1.
    pub keys_max: u32,
    /// Maximum size of keys and values in bytes. One key is returned even if it is larger.
    pub bytes_max: u32,
    /// Starts at the end of the range.
    pub reverse: bool,
    /// Returns keys with empty values.
    pub keys_only: bool,
    /// Linearizable, or from any replica.
    pub read: ReadKind,
    /// The consistent snapshot to continue. `None`: starts a new one.
    pub snapshot: Option<ConsistentSnapshot>,
    /// Only the node that a client has asked looks at it.
    pub moment: ScanMoment,
    /// Leaves out the internal keys of etcd clients.
    pub skips_etcd: bool,
}

/// At which moments a linearizable scan reads its shards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScanMoment {
    /// All shards at one moment, also in later pages.
    One,
    /// The same, but no page follows if this one has `keys_max` keys. So shards beyond them need not be asked.
    OneUpToLimit,
    /// Each shard at its own moment. A page never spans two shards.
    PerShard,
}

/// A consistent snapshot, read in pages. If it is that of one shard, keys that a merge adds to the shard later are not part
/// of it: `border` excludes them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConsistentSnapshot {
    /// The timestamp of the snapshot.
    pub as_of: Timestamp,
    /// The stored key (with its keyspace prefix) at which the snapshot ends, or starts when scanning in
    /// reverse. `None`: at the end of the range, or with [`ScanMoment::PerShard`] at the bound of the shard.
    pub border: Option<Key>,
}

impl ConsistentSnapshot {
    /// The snapshot of a whole shard at a timestamp.
    pub fn at(as_of: Timestamp) -> ConsistentSnapshot {
        ConsistentSnapshot { as_of, border: None }
    }
}

impl Scan {
    /// Selects the shard with the first page.
    pub fn anchor(&self) -> Anchor<'_> {
        if self.reverse && !self.range.is_empty() {
            Anchor::Before(self.range.end.as_deref())
        } else {
            Anchor::At(&self.range.start)
        }
    }

    /// The consistent snapshot with which the rest of this scan's range continues.
    pub fn snapshot_at(&self, as_of: Timestamp) -> ConsistentSnapshot {
        let border = match self.reverse {
            true => Some(self.range.start.clone()),
            false => self.range.end.clone(),
        };
        ConsistentSnapshot { as_of, border: border.filter(|border| !border.is_empty()) }
    }
}

/// Keys that were read at one timestamp of their shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadRange {
    pub range: KeyRange,
    pub as_of: Timestamp,
}

/// Requests the versions of some keys that were made in a span of time, deletions too. Any replica answers that has
/// reached the end of the span.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadChanges {
    /// The keys. The first one selects the shard.
    pub range: KeyRange,
    /// Versions at or below this timestamp are left out. The shard must still keep the history above it.
    pub after: Timestamp,
    /// Versions above this timestamp are left out.
    pub up_to: Timestamp,
    /// Leaves out the versions of the first key of the range that are not below this timestamp: the last page had them.
    pub below: Option<Timestamp>,
}

/// One page of versions from one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ChangesPage {
    /// The versions. Keys rise, and the versions of a key fall.
    pub versions: Vec<KeyVersion>,
    /// The unread part of the range; `None` at its end.
    pub rest: Option<KeyRange>,
    /// [`ReadChanges::below`] for the rest.
    pub rest_below: Option<Timestamp>,
}

/// Requests one page of the versions of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyHistory {
    pub key: Key,
    /// Only versions below this one: [`HistoryPage::resume_below`] of the page before.
    pub below: Option<Timestamp>,
    /// Maximum number of versions.
    pub limit: Option<NonZeroU32>,
}

impl KeyHistory {
    /// The request for the next page. `None` at the end, and at the limit.
    pub fn after(self, page: &HistoryPage) -> Option<KeyHistory> {
        let limit = match self.limit {
            Some(limit) => Some(NonZeroU32::new(limit.get().saturating_sub(page.versions.len() as u32))?),
            None => None,
        };
        Some(KeyHistory { key: self.key, below: Some(page.resume_below?), limit })
    }
}

/// Consecutive versions of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HistoryPage {
    /// The newest first. An expiry is a deletion.
    pub versions: Vec<KeyVersion>,
    /// This page and those before it have all versions from this timestamp on. They say nothing about earlier ones.
    pub since: Timestamp,
    /// Where the next page begins. `None`: the shard has no earlier version.
    pub resume_below: Option<Timestamp>,
}

impl HistoryPage {
    pub fn new(versions: Vec<KeyVersion>, since: Timestamp, resume_below: Option<Timestamp>) -> HistoryPage {
        HistoryPage { versions, since, resume_below }
    }
}

/// Requests the next versions of some keys, or waits for them. Any replica answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchShard {
    pub range: KeyRange,
    /// Only the keys of this part, as stored without the prefix of the keyspace. Selects the shard. Outside hash keyspaces,
    /// these are the same keys as those of the range.
    pub part: KeyRange,
    /// The timestamp of the last answer, up to which all versions are known. `None`: at once returns a timestamp with
    /// which to begin. All later writes are above it.
    pub after: Option<Timestamp>,
    /// How long the answer may wait for a version.
    pub wait: Duration,
    /// How old the timestamp in an answer without versions may be.
    pub age_max: Duration,
    /// The answer ends with the write that exceeds so many bytes of keys and values.
    pub bytes_max: u32,
}

impl WatchShard {
    /// The default and the upper limit of `bytes_max`.
    pub const BYTES_MAX: u32 = 1024 * 1024;

    /// The keys, outside hash keyspaces.
    pub fn keys(&self) -> KeyRange {
        self.range.intersect(&self.part)
    }
}

/// The next versions in a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchedShard {
    /// In the order of their timestamps. The versions of one write are complete.
    pub versions: Vec<KeyVersion>,
    /// No further version can appear at or below this timestamp.
    pub up_to: Timestamp,
    /// Where the part of the next shard begins. `None`: the whole part was read.
    pub end: Option<Key>,
}

/// Where a watch begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum WatchStart {
    /// With the changes from now on.
    #[default]
    Now,
    /// With the current keys. Their changes follow.
    Current,
    /// With the changes after a timestamp.
    After(Timestamp),
}

/// A key range at a timestamp. Its state is equal on all replicas that have not diverged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HashedRange {
    pub range: KeyRange,
    /// Versions above this timestamp are ignored.
    pub as_of: Timestamp,
    /// Versions that were replaced before this timestamp are ignored, because collection may have removed
    /// them.
    pub floor: Timestamp,
}
