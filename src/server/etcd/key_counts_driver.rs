//! Counts the keys of a range with [`KeyspaceCounts`], and keeps those current while clients count.
//!
//! Only one task reads the changes of new revisions. A request waits for it about as long as counting would take, and then counts.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tracing::debug;

use quorate_api::error::Result;
use quorate_api::etcd::names;
use quorate_api::etcd::names::Change;
use quorate_api::wire::request::Scan;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::spawn;
use quorate_base::telemetry::metrics;
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::etcd::feed::Revision;
use crate::etcd::key_counts::{CachedPrefix, CountChange, KeyspaceCounts, Revisions};
use crate::etcd::keys::scan;
use crate::etcd::range::{COUNTED_PER_PAGE, Head, PAGE_BYTES_MAX, PAGE_MAX};
use crate::etcd::{EtcdApi, Inner};
use crate::memory::budgets::{Budgets, CacheShare};
use crate::memory::room::without_keeping;

/// A range with fewer keys than so many segments is read faster than it is kept current.
const SEGMENTS_MIN: usize = 4;
/// How often new revisions are added without a request. Their records are still in memory then.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(500);
/// Counts are forgotten if no request has used them for this time. Kubernetes lists every 5 to 8 minutes, at any node.
const UNUSED_MAX: Duration = Duration::from_secs(30 * 60);
/// An older revision cannot be read.
const HISTORY_MS: u64 = 10 * 60 * 1_000;
/// Changes whose records are read concurrently.
const RECORDS_AT_ONCE: usize = 16;

/// The counts of a keyspace on a node.
pub(super) struct SharedCounts {
    segment_keys: usize,
    /// `None` while no client counts long ranges. Otherwise a task follows the revisions.
    cache: Mutex<Option<CacheEntry>>,
    /// Wakes that task.
    changes_wanted: Arc<Notify>,
    /// Wakes the requests that wait for it.
    changes_added: Notify,
}

struct CacheEntry {
    counts: KeyspaceCounts,
    used: Instant,
    share: CacheShare,
}

impl SharedCounts {
    pub(super) fn new(segment_keys: usize) -> SharedCounts {
        SharedCounts {
            segment_keys,
            cache: Mutex::default(),
            changes_wanted: Arc::default(),
            changes_added: Notify::new(),
        }
    }

    fn with<T>(&self, work: impl FnOnce(&mut KeyspaceCounts) -> T) -> Option<T> {
        self.cache.locked().as_mut().map(|entry| {
            entry.counts.set_bytes_max(entry.share.bytes());
            work(&mut entry.counts)
        })
    }

    /// Records a use. Returns whether it is the first one.
    fn keep(&self, revision: i64, budgets: &Budgets) -> bool {
        let (mut cache, used) = (self.cache.locked(), Instant::now());
        let is_first = cache.is_none();
        let counts =
            cache.take().map_or_else(|| KeyspaceCounts::new(revision, self.segment_keys), |it| it.counts);
        *cache = Some(CacheEntry { counts, used, share: budgets.share_of_etcd_caches() });
        is_first
    }

    /// Returns when no changes up to a revision are missing. Cancel-safe: it only waits.
    async fn followed_to(&self, revision: i64) {
        self.changes_wanted.notify_one();
        loop {
            let added = self.changes_added.notified();
            if self.with(|counts| counts.missing(revision)).flatten().is_none() {
                return;
            }
            added.await;
        }
    }

    /// Returns whether they were forgotten.
    fn forget_if_unused(&self) -> bool {
        self.cache.locked().take_if(|entry| entry.used.elapsed() > UNUSED_MAX).is_some()
    }
}

impl EtcdApi {
    /// The number of stored keys in a range at a revision. Cancel-safe: what was counted stays known.
    pub(super) async fn count(&self, range: KeyRange, at: Head) -> Result<i64> {
        let counts = &self.0.counts;
        if let Some(wait_max) = counts.with(|counts| counts.wait_max(&range, at.revision)).flatten() {
            // Without the changes, the range is read again.
            let _ = timeout(wait_max, counts.followed_to(at.revision)).await;
        }

        let mut count = 0;
        let mut left = Some(range);
        while let Some(range) = left.take() {
            let known = self.known_beginning(&range, at.revision);
            count += known.keys;
            let Some(unknown) = known.unknown else { break };
            let (read, keys) = without_keeping(self.first_keys(unknown, at.as_of)).await?;
            count += keys.len() as i64;
            if count >= (SEGMENTS_MIN * counts.segment_keys) as i64 {
                self.use_counts(at.revision);
                counts.with(|counts| counts.add_keys(&read, &keys, at.revision));
            }
            left = read.end.map(|start| KeyRange { start, end: range.end }).filter(|rest| !rest.is_empty());
        }
        Ok(count)
    }

    fn known_beginning(&self, range: &KeyRange, revision: i64) -> CachedPrefix {
        let Some(known) = self.0.counts.with(|counts| counts.beginning(range, revision)).flatten() else {
            return CachedPrefix { keys: 0, unknown: Some(range.clone()) };
        };

        self.use_counts(revision);
        known
    }

    /// A first part of a range, and all its keys.
    async fn first_keys(&self, range: KeyRange, as_of: Timestamp) -> Result<(KeyRange, Vec<Key>)> {
        let scan =
            Scan { keys_only: true, ..scan(range.clone(), COUNTED_PER_PAGE, PAGE_BYTES_MAX, Some(as_of)) };
        let page = self.page(scan, Instant::now() + PAGE_MAX).await?;
        metrics::keys_counted(page.items.len());
        let end = page.rest.map(|rest| rest.start).or(range.end);
        Ok((KeyRange { start: range.start, end }, page.items.into_iter().map(|item| item.key).collect()))
    }

    /// Records a use of the counts. The first one creates them at this revision.
    fn use_counts(&self, revision: i64) {
        if self.0.counts.keep(revision, self.budgets()) {
            spawn(follow(Arc::downgrade(&self.0), Arc::clone(&self.0.counts.changes_wanted)));
        }
    }

    /// Adds the changes that the counts lack for a revision.
    async fn add_missing(&self, revision: i64) -> Result<()> {
        let counts = &self.0.counts;
        while let Some(missing) = counts.with(|counts| counts.missing(revision)).flatten() {
            match self.count_changes(missing).await {
                Ok(Some(changes)) => counts.with(|counts| counts.add_changes(missing, changes)),
                Err(error) if !error.is_history_lost() => return Err(error),
                Ok(None) | Err(_) => counts.with(|counts| counts.restart_at(revision)),
            };
            counts.changes_added.notify_waiters();
        }
        Ok(())
    }

    /// The creations and deletions in some revisions. `None`: the list of one of them is missing.
    async fn count_changes(&self, revisions: Revisions) -> Result<Option<Vec<CountChange>>> {
        let (mut found, mut next) = (Vec::new(), revisions.after + 1);
        while next <= revisions.up_to {
            let Some(lists) = self.lists_from(next, revisions.up_to).await? else {
                return Ok(None);
            };
            next += lists.len() as i64;
            found.extend(self.count_changes_in(&lists).await?.into_iter().flatten());
        }
        Ok(Some(found))
    }

    fn count_changes_in<'a>(
        &'a self,
        lists: &'a [Revision],
    ) -> BoxFuture<'a, Result<Vec<Option<CountChange>>>> {
        let reads = lists.iter().flat_map(move |list| {
            list.changes.iter().map(move |change| self.count_change(change, list).boxed())
        });
        stream::iter(reads).buffered(RECORDS_AT_ONCE).try_collect().boxed()
    }

    /// Nested transactions can create and delete a key in one revision. So only the state before it shows the effect of a change.
    async fn count_change(&self, change: &Change, list: &Revision) -> Result<Option<CountChange>> {
        let (revision, timestamp, is_put) = (list.number, list.timestamp, matches!(change, Change::Put(_)));
        // Most changes are updates. Their own records are read faster than the history.
        if is_put
            && self.record(change.key(), Some(timestamp)).await?.0.is_some_and(|it| it.created < revision)
        {
            return Ok(None);
        }
        let key = names::record(change.key());
        let before = scan(KeyRange::of_key(&key), 1, PAGE_BYTES_MAX, Some(Timestamp(timestamp.0 - 1)));
        let before = self.page(Scan { keys_only: true, ..before }, Instant::now() + PAGE_MAX).await?;
        let keys = i64::from(is_put) - before.items.len() as i64;
        Ok((keys != 0).then_some(CountChange { revision, timestamp, key, keys }))
    }

    async fn add_newest(&self) -> Result<()> {
        let oldest = Timestamp::from_wall(self.now_ms().saturating_sub(HISTORY_MS));
        self.0.counts.with(|counts| counts.forget_before(oldest));
        self.add_missing(self.head(true).await?.revision).await
    }
}

/// Keeps the counts current until they are forgotten. The next request then has little to wait for.
async fn follow(api: Weak<Inner>, changes_wanted: Arc<Notify>) {
    loop {
        let _ = timeout(FOLLOW_INTERVAL, changes_wanted.notified()).await;
        let Some(api) = api.upgrade().map(EtcdApi) else { return };
        if api.0.counts.forget_if_unused() {
            return;
        }
        if let Err(error) = api.add_newest().await {
            debug!(%error, "the counts of keys for etcd clients cannot follow new revisions now");
        }
    }
}
