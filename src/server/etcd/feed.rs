//! Follows the revisions of a keyspace for all its watches on a node, and wakes the streams that a change concerns. It
//! runs while there are streams.
//!
//! The feed reads the list of each new revision once, as soon as the local replica has applied it. A stream registers
//! its watches first and reads up to the feed's newest revision then, so that no event is lost between the two.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use quorate_api::error::{Error, Result};
use quorate_api::etcd::names;
use quorate_api::etcd::names::Change;
use quorate_api::wire::request::Scan;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::spawn;
use quorate_base::types::request::ReadKind;
use quorate_base::types::{KeyRange, Timestamp};
use quorate_cluster::raft::Group;
use quorate_storage::shard::interests::{Interests, StreamNumber};

use crate::etcd::EtcdApi;
use crate::etcd::keys::scan;
use crate::memory::budgets::CacheShare;

/// Revisions whose lists are kept in memory. Streams that are further behind read the stored lists.
const RECENT_MAX: usize = 65_536;
const RECENT_BYTES_MAX: usize = 16 * 1024 * 1024;
pub(super) const LISTS_PER_READ: u32 = 1_000;
const READ_BYTES_MAX: u32 = 4 * 1024 * 1024;
const READ_MAX: Duration = Duration::from_secs(2);
/// Replaced records are kept for 10 minutes. The difference is the time that a client has to use the answer.
const RECORDS_KEPT_MS: u64 = 8 * 60 * 1_000;
/// How often a node without a replica of the keyspace asks for new revisions: while they arrive, and when there are none.
const BUSY_POLL_INTERVAL: Duration = Duration::from_millis(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the feed trusts the signal of the local replica.
const SIGNAL_MAX: Duration = Duration::from_secs(1);

/// The changes of one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Revision {
    pub(super) number: i64,
    /// When it was written. Its records are read as of this timestamp.
    pub(super) timestamp: Timestamp,
    pub(super) changes: Vec<Change>,
}

/// The feed of a keyspace on a node.
#[derive(Default)]
pub(super) struct Feed {
    state: Mutex<FeedState>,
}

#[derive(Default)]
struct FeedState {
    is_running: bool,
    /// The newest revision; `None` while no stream needs the feed.
    head: Option<i64>,
    recent: VecDeque<Arc<Revision>>,
    recent_bytes: usize,
    /// Set while the feed runs. It can be less than [`RECENT_BYTES_MAX`].
    share: Option<CacheShare>,
    interests: Interests,
    /// For each stream the first revision that concerns it and that it has not taken.
    streams: BTreeMap<StreamNumber, watch::Sender<Option<i64>>>,
    last_number: StreamNumber,
}

/// The keyspace of a stream was deleted.
pub(super) struct Deleted;

/// A stream's connection to the feed. Dropping it ends its interests.
pub(super) struct Subscription {
    feed: Arc<Feed>,
    number: StreamNumber,
    ranges: Vec<KeyRange>,
    news: watch::Receiver<Option<i64>>,
}

impl Feed {
    /// Adds a stream without watches. The first one starts the feed.
    pub(super) fn subscribe(self: &Arc<Feed>, api: &EtcdApi) -> Subscription {
        let mut state = self.state.locked();
        state.last_number += 1;
        let number = state.last_number;
        let (sender, news) = watch::channel(None);
        state.streams.insert(number, sender);
        if !state.is_running {
            state.is_running = true;
            state.share = Some(api.budgets().share_of_etcd_caches());
            spawn(Arc::clone(self).run(api.clone()));
        }
        Subscription { feed: Arc::clone(self), number, ranges: Vec::new(), news }
    }

    /// The newest revision; `None` while the feed is starting.
    pub(super) fn head(&self) -> Option<i64> {
        self.state.locked().head
    }

    /// The revisions of a range, if all of them are in memory.
    pub(super) fn recent(&self, first: i64, last: i64) -> Option<Vec<Arc<Revision>>> {
        let state = self.state.locked();
        let oldest = state.recent.front()?.number;
        let skipped = usize::try_from(first - oldest).ok()?;
        let count = usize::try_from(last - first + 1).ok()?;
        let found: Vec<_> = state.recent.iter().skip(skipped).take(count).cloned().collect();
        (found.len() == count).then_some(found)
    }

    async fn run(self: Arc<Feed>, api: EtcdApi) {
        while !self.stop_if_unused() {
            match self.follow(&api).await {
                Ok(()) => {}
                Err(Error::NoKeyspace { .. }) => self.end_streams(),
                Err(error) => {
                    debug!(%error, "new revisions for etcd clients cannot be read now");
                    sleep(POLL_INTERVAL).await;
                }
            }
        }
    }

    /// Follows the keyspace while there are streams.
    async fn follow(&self, api: &EtcdApi) -> Result<()> {
        let known = self.head();
        let head = match known {
            Some(head) => head,
            None => api.head(true).await?.revision,
        };
        self.publish(head, Vec::new());
        let group = api.local_group();
        let mut applied = group.as_ref().map(Group::applied);
        let (mut reminded, mut pause) = (None, POLL_INTERVAL);
        while self.is_used() {
            api.0.keys.check_not_deleted()?;
            if let Some(applied) = &mut applied {
                // Marks the position as seen before reading, so that no later one is missed.
                applied.borrow_and_update();
            }
            let before = self.head();
            self.read_new(api).await?;
            let has_new = self.head() != before;
            pause = if has_new { BUSY_POLL_INTERVAL } else { POLL_INTERVAL.min(2 * pause) };
            if has_new && let Ok(replica) = api.0.keys.replica() {
                replica.maybe_remind_leader(&mut reminded);
            }
            match &mut applied {
                Some(applied) => match timeout(SIGNAL_MAX, applied.changed()).await {
                    Ok(Ok(())) | Err(_) => {}
                    Ok(Err(_replica_removed)) => return Ok(()),
                },
                None => sleep(pause).await,
            }
            // The keyspace may be in another shard now, as after its creation, or have a replica here.
            if api.local_group().map(|now| now.replica()) != group.as_ref().map(Group::replica) {
                return Ok(());
            }
        }
        Ok(())
    }

    fn is_used(&self) -> bool {
        !self.state.locked().streams.is_empty()
    }

    fn stop_if_unused(&self) -> bool {
        let mut state = self.state.locked();
        let is_unused = state.streams.is_empty();
        if is_unused {
            state.is_running = false;
            state.share = None;
            state.head = None;
            state.recent.clear();
            state.recent_bytes = 0;
        }
        is_unused
    }

    /// Ends all streams, because the keyspace was deleted.
    fn end_streams(&self) {
        self.state.locked().streams.clear();
    }

    async fn read_new(&self, api: &EtcdApi) -> Result<()> {
        loop {
            let next = self.head().unwrap_or(0) + 1;
            let lists = api.lists(next, i64::MAX, ReadKind::Follower).await?;
            if lists.is_empty() {
                return Ok(());
            }
            self.receive(next, lists);
        }
    }

    /// Takes stored lists from revision `next` on, up to the first gap.
    fn receive(&self, next: i64, lists: Vec<Revision>) {
        let first = lists[0].number;
        let lists = up_to_gap(next, lists);
        match lists.last() {
            Some(last) => self.publish(last.number, lists),
            None => self.skip_to(first - 1),
        }
    }

    /// Records new revisions and wakes the streams that they concern.
    pub(super) fn publish(&self, head: i64, revisions: Vec<Revision>) {
        let mut state = self.state.locked();
        // Streams that registered before the start have read nothing yet.
        let at_start = state.head.is_none().then_some(0);
        state.head = Some(head);
        let mut concerned: BTreeMap<StreamNumber, i64> = BTreeMap::new();
        for revision in revisions {
            let streams = revision.changes.iter().flat_map(|change| state.interests.of_key(change.key()));
            for stream in streams.collect::<BTreeSet<_>>() {
                concerned.entry(stream).or_insert(revision.number);
            }
            state.remember(revision);
        }
        let woken = match at_start {
            Some(first) => state.streams.keys().map(|stream| (*stream, first)).collect(),
            None => concerned,
        };
        state.wake(woken);
    }

    /// Revisions are missing here because they were compacted. The streams find out which of their watches end.
    fn skip_to(&self, head: i64) {
        let mut state = self.state.locked();
        let first = state.head.map_or(1, |head| head + 1);
        state.head = Some(head);
        state.recent.clear();
        state.recent_bytes = 0;
        state.wake(state.streams.keys().map(|stream| (*stream, first)).collect());
    }
}

impl FeedState {
    fn wake(&self, concerned: BTreeMap<StreamNumber, i64>) {
        for (number, revision) in concerned {
            if let Some(stream) = self.streams.get(&number) {
                stream.send_modify(|first| *first = first.or(Some(revision)));
            }
        }
    }

    fn remember(&mut self, revision: Revision) {
        self.recent_bytes += revision_bytes(&revision);
        self.recent.push_back(Arc::new(revision));

        let bytes_max = self.share.as_ref().map_or(usize::MAX, CacheShare::bytes).min(RECENT_BYTES_MAX);
        while self.recent.len() > RECENT_MAX || self.recent_bytes > bytes_max {
            let Some(oldest) = self.recent.pop_front() else { return };
            self.recent_bytes -= revision_bytes(&oldest);
        }
    }
}

/// The lists with consecutive numbers from `first` on. A recovery can leave a gap between any two lists.
fn up_to_gap(first: i64, mut lists: Vec<Revision>) -> Vec<Revision> {
    lists.truncate(lists.iter().zip(first..).take_while(|(list, number)| list.number == *number).count());
    lists
}

pub(super) fn revision_bytes(revision: &Revision) -> usize {
    let changes = revision.changes.iter().map(|change| change.key().len() + size_of::<Change>());
    size_of::<Revision>() + changes.sum::<usize>()
}

impl Subscription {
    /// Wakes the stream from now on for changes in this range.
    pub(super) fn add(&mut self, range: &KeyRange) {
        self.ranges.push(range.clone());
        self.feed.state.locked().interests.add(self.number, range);
    }

    /// Ends one interest in this range.
    pub(super) fn remove(&mut self, range: &KeyRange) {
        if let Some(index) = self.ranges.iter().position(|known| known == range) {
            self.ranges.swap_remove(index);
            self.feed.state.locked().interests.remove(self.number, range);
        }
    }

    /// Returns when a change concerns the stream. Fails if the keyspace was deleted. Cancel-safe.
    pub(super) async fn woken(&mut self) -> Result<(), Deleted> {
        self.news.changed().await.map_err(|_sender_dropped| Deleted)
    }

    /// The first revision since the last call that concerns the stream.
    pub(super) fn take(&mut self) -> Option<i64> {
        let mut taken = None;
        if let Some(stream) = self.feed.state.locked().streams.get(&self.number) {
            stream.send_if_modified(|first| {
                taken = first.take();
                false
            });
        }
        taken
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let mut state = self.feed.state.locked();
        state.streams.remove(&self.number);
        for range in &self.ranges {
            state.interests.remove(self.number, range);
        }
    }
}

impl EtcdApi {
    /// The first revision from which a watch works: its list and its records still exist.
    pub(super) async fn oldest_revision(&self) -> Result<i64> {
        let first =
            |lists: Vec<Revision>| lists.first().map(|revision| (revision.number, revision.timestamp));
        let newest = self.head(false).await?;
        // Earlier lists can remain for a while, since a compaction removes them in steps.
        let compacted = self.compacted(newest, Instant::now() + READ_MAX).await?;
        let head = newest.revision;
        let oldest = first(self.lists(compacted.clamp(0, head), head, ReadKind::Linearizable).await?);
        let (mut low, mut high) = (oldest.map_or(head, |(number, _)| number), head);
        let recent = Timestamp::from_wall(self.now_ms().saturating_sub(RECORDS_KEPT_MS));
        while low < high {
            let middle = low + (high - low) / 2;
            match first(self.lists(middle, middle, ReadKind::Linearizable).await?) {
                Some((_, timestamp)) if timestamp >= recent => high = middle,
                Some(_) | None => low = middle + 1,
            }
        }
        Ok(low)
    }

    /// The lists of the first revisions from `first` to `last`, without a gap. `None`: that of `first` was removed.
    pub(super) async fn lists_from(&self, first: i64, last: i64) -> Result<Option<Vec<Revision>>> {
        // A replica that does not lead may not have them yet.
        for read in [ReadKind::Follower, ReadKind::Linearizable] {
            let lists = up_to_gap(first, self.lists(first, last, read).await?);
            if !lists.is_empty() {
                return Ok(Some(lists));
            }
        }
        Ok(None)
    }

    /// The lists of the first revisions in a range of numbers.
    async fn lists(&self, first: i64, last: i64, read: ReadKind) -> Result<Vec<Revision>> {
        let end = last.checked_add(1).map(names::revision);
        let range = names::revisions_from(first);
        let range = KeyRange { end: end.or(range.end), start: range.start };
        let scan = Scan { read, ..scan(range, LISTS_PER_READ, READ_BYTES_MAX, None) };
        let page = self.0.keys.first_page(scan, READ_MAX).await?;
        let revisions = page.items.into_iter().map(|item| {
            let changes = names::decode("a list of changes", &item.versioned.value);
            Ok(Revision {
                number: names::revision_of(&item.key).unwrap_or_default(),
                timestamp: item.versioned.version,
                changes: changes.map_err(|error| Error::Internal(error.to_string()))?,
            })
        });
        revisions.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_streams_are_woken_at_a_gap_within_one_page() {
        let (feed, (stream, news)) = (Feed::default(), watch::channel(None));
        feed.publish(4, Vec::new());
        feed.state.locked().streams.insert(1, stream);
        let list = |number| Revision { number, timestamp: Timestamp::ZERO, changes: Vec::new() };
        feed.receive(5, vec![list(5), list(1_000)]);
        assert_eq!((feed.head(), *news.borrow()), (Some(5), None));
        feed.receive(6, vec![list(1_000)]);
        assert_eq!((feed.head(), *news.borrow()), (Some(999), Some(6)));
    }
}
