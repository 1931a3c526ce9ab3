//! Reads the events of one watch: the lists of the revisions, and the records of their keys.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_api::etcd::names::Change;
use quorate_api::etcd::watch::{Batch, RESPONSE_BYTES_MAX, Watch, event};
use quorate_api::wire::proto::etcd::{Event, KeyValue};
use quorate_base::types::Timestamp;

use crate::etcd::EtcdApi;
use crate::etcd::feed::{Feed, LISTS_PER_READ, Revision, revision_bytes};
use crate::etcd::missed_records::MissedRecords;
use crate::memory::budgets::{Receiver, Wait};
use crate::memory::room::{self, Need};

/// Records that are read concurrently for one stream.
const RECORDS_AT_ONCE: usize = 16;
/// A watch with more unsent events is behind.
const PROMPT_EVENTS_MAX: usize = 32;
/// After this wait for memory, a stream checks whether it must end.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// Records replaced longer ago than this may be gone. History is kept for 10 minutes.
const HISTORY_MS: u64 = 9 * 60 * 1_000;

/// Why a watch has no events for a revision.
pub(super) enum Missing {
    /// The history that it needs is gone.
    Compacted,
    /// The node cannot read now.
    Unreadable(Error),
}

impl From<Error> for Missing {
    fn from(error: Error) -> Missing {
        Missing::Unreadable(error)
    }
}

/// Keeps what it has read beyond one response, while a watch catches up.
pub(super) struct EventReader {
    api: EtcdApi,
    /// Consecutive revisions.
    revisions: VecDeque<Arc<Revision>>,
    missed: MissedRecords,
}

/// The result of a read.
pub(super) struct Events {
    pub(super) batch: Batch,
    /// The next revision to read.
    pub(super) next: i64,
    /// For the next read.
    pub(super) reader: EventReader,
}

impl EventReader {
    pub(super) fn new(api: EtcdApi) -> EventReader {
        EventReader { api, revisions: VecDeque::new(), missed: MissedRecords::default() }
    }

    /// The events for one response from a revision on, when the budget for answers has room for them. `from` must not fall between
    /// calls.
    pub(super) async fn read(
        self,
        feed: &Feed,
        watch: &Watch,
        from: i64,
        head: i64,
    ) -> Result<Events, Missing> {
        let api = self.api.clone();
        let mut kept = Some(self);
        let read = |_attempt| {
            let reader = kept.take().unwrap_or_else(|| EventReader::new(api.clone()));
            reader.read_now(feed, watch, from, head).map(|read| match read {
                Ok(events) => Ok(Some(events)),
                Err(Missing::Compacted) => Ok(None),
                Err(Missing::Unreadable(error)) => Err(error),
            })
        };
        let bytes_of =
            |events: &Option<Events>| events.as_ref().map_or(0, |it| it.batch.bytes() + it.reader.bytes());

        let wait = Wait::Watch { until: Instant::now() + WAIT_MAX };
        let need = Need { receiver: Receiver::Watch, bytes_max: 2 * RESPONSE_BYTES_MAX, wait };
        room::fit(api.budgets(), need, read, bytes_of).await?.answer.ok_or(Missing::Compacted)
    }

    /// The memory of what it has read in advance.
    pub(super) fn bytes(&self) -> usize {
        self.revisions.iter().map(|revision| revision_bytes(revision)).sum::<usize>() + self.missed.bytes()
    }

    async fn read_now(mut self, feed: &Feed, watch: &Watch, from: i64, head: i64) -> Result<Events, Missing> {
        self.read_lists(feed, from, head).await?;

        let unsent = self.revisions.iter().flat_map(|revision| wanted(watch, revision));
        let mut count = self.revisions.len();
        if unsent.take(PROMPT_EVENTS_MAX + 1).count() > PROMPT_EVENTS_MAX {
            let up_to =
                self.missed.advance_to(&self.api.0.keys, &watch.range, &self.revisions[0]).boxed().await?;
            count = self.revisions.iter().take_while(|revision| revision.timestamp <= up_to).count();
        }

        let mut batch = Batch::default();
        let bytes_enough = room::page_bytes(RESPONSE_BYTES_MAX);
        let mut next = from;
        let mut events = self.events(watch, count);
        for revision in self.revisions.range(..count) {
            let changes = wanted(watch, revision).count();
            batch.add(events.by_ref().take(changes).try_collect().await?);
            next += 1;
            if batch.bytes() >= bytes_enough {
                break;
            }
        }

        drop(events);
        while self.revisions.pop_front_if(|revision| revision.number < next).is_some() {}
        Ok(Events { batch, next, reader: self })
    }

    /// Makes `from` the first revision.
    async fn read_lists(&mut self, feed: &Feed, from: i64, head: i64) -> Result<(), Missing> {
        while self.revisions.pop_front_if(|revision| revision.number < from).is_some() {}
        if !self.revisions.is_empty() {
            return Ok(());
        }

        self.revisions = match feed.recent(from, head.min(from + i64::from(LISTS_PER_READ))) {
            Some(recent) => recent.into(),
            None => {
                let stored = self.api.lists_from(from, head).await?.ok_or(Missing::Compacted)?;
                stored.into_iter().map(Arc::new).collect()
            }
        };
        Ok(())
    }

    /// The events of the first revisions, in order.
    fn events<'a>(&'a self, watch: &'a Watch, count: usize) -> BoxStream<'a, Result<Event, Missing>> {
        let reads = self.revisions.range(..count).flat_map(move |revision| {
            wanted(watch, revision)
                .map(move |change| self.event(change, revision, watch.needs_previous).boxed())
        });
        stream::iter(reads).buffered(RECORDS_AT_ONCE).boxed()
    }

    /// The reads are boxed, since most events of a late watch need none.
    async fn event(
        &self,
        change: &Change,
        revision: &Revision,
        needs_previous: bool,
    ) -> Result<Event, Missing> {
        let key = change.key();
        let current = match change {
            Change::Put(_) => match self.missed.get(key, revision) {
                Some(record) => Some(record),
                None => Some(self.put_record(change, revision).boxed().await?),
            },
            Change::Delete(_) => None,
        };

        // If the record before is gone, the watch ends: the client would take the key for a new one.
        let is_new = current.as_ref().is_some_and(|current| current.version == 1);
        let previous = if needs_previous && !is_new {
            self.record(key, Some(Timestamp(revision.timestamp.0 - 1))).boxed().await?.0
        } else {
            None
        };
        Ok(event(revision.number, change, current, previous))
    }

    /// The record that a put has stored. A record that was never replaced can be read at any age.
    async fn put_record(&self, change: &Change, revision: &Revision) -> Result<KeyValue, Missing> {
        let is_it = |found: &KeyValue| found.mod_revision == revision.number;
        let oldest = Timestamp::from_wall(self.api.now_ms().saturating_sub(HISTORY_MS));
        if revision.timestamp >= oldest {
            let (found, _) = self.record(change.key(), Some(revision.timestamp)).await?;
            return found.filter(is_it).ok_or(Missing::Compacted);
        }
        let (newest, as_of) = self.record(change.key(), None).await?;
        if let Some(found) = newest.filter(is_it) {
            return Ok(found);
        }
        let (found, _) = self.record(change.key(), Some(oldest.min(as_of))).await?;
        found.filter(is_it).ok_or(Missing::Compacted)
    }

    /// A record, and the timestamp at which it was read.
    async fn record(
        &self,
        key: &[u8],
        as_of: Option<Timestamp>,
    ) -> Result<(Option<KeyValue>, Timestamp), Missing> {
        let (record, as_of) = self.api.record(key, as_of).await.map_err(|error| match error {
            Error::Invalid { .. } => Missing::Compacted,
            other => Missing::Unreadable(other),
        })?;
        Ok((record.map(|record| record.into_message(key.to_vec().into())), as_of))
    }
}

fn wanted<'a>(watch: &'a Watch, revision: &'a Revision) -> impl Iterator<Item = &'a Change> {
    revision.changes.iter().filter(|change| watch.wants(revision.number, change))
}
