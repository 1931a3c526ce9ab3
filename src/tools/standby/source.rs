//! Reads what has changed in the source since the last round.
//!
//! The pages that are on their way share one link. If they do not arrive in time, the next round requests fewer at once and
//! waits longer for each.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use tokio::sync::{Semaphore, mpsc};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::ReadChanges;
use quorate_base::types::access::AccessTable;
use quorate_base::types::keyspace::Definition;
use quorate_base::types::recovery::RECOVERY_SETTING;
use quorate_base::types::request::KeyVersion;
use quorate_base::types::standby::OWN_STATE;
use quorate_base::types::timeline::Timeline;
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_client::kv::{ReadOptions, ScanOptions};
use quorate_client::snapshot::Survey;
use quorate_client::{Admin, Kv, Sender, Snapshots};

use crate::backup::dividing::{Assignment, PAGES_PER_DIVISION, read_ranges};
use crate::backup::hold::Hold;
use crate::standby::target;

/// Shards or parts of one that are read at the same time. Each takes some round trips to another region.
const SHARDS_AT_ONCE: usize = 64;
/// Pages at once and the time for each, on ever slower links. With pages of 1 MiB, these need 17, 1.7 and 0.14 Mbit/s.
const SLOW_PACES: [(usize, Duration); 3] =
    [(16, Duration::from_secs(8)), (4, Duration::from_secs(20)), (1, Duration::from_secs(60))];

/// For keys of the standby, and of a source that may be closed or a standby itself.
pub(super) const OWN_READ: ReadOptions = ReadOptions { read: OWN_STATE, deadline: None };

/// A part of what a round has read. Each key is in one part only.
#[derive(Debug)]
pub enum Found {
    /// Versions of keys that have changed, deletions too. The newest version of a key comes first.
    Changes(Vec<KeyVersion>),
    /// All keys of a range whose changes are not known. They can be newer than the round. The last field is the range
    /// that the following pages cover, unless another reader gets a part of it.
    All(KeyRange, Vec<KeyVersion>, Option<KeyRange>),
}

/// The cluster that is copied.
pub struct Source {
    sender: Arc<Sender>,
    /// The clients of this round.
    kv: Kv,
    admin: Admin,
    /// Limits the pages on their way. Full: further shards wait.
    pages: Semaphore,
    /// How many of [`SLOW_PACES`] the link has needed.
    slowness: usize,
    /// The ranges of its shards in the last round.
    known: Vec<KeyRange>,
}

impl Source {
    pub fn new(sender: Arc<Sender>) -> Source {
        let (kv, admin) = (Kv::new(Arc::clone(&sender)), Admin::new(Arc::clone(&sender)));
        Source { sender, kv, admin, pages: Semaphore::new(SHARDS_AT_ONCE), slowness: 0, known: Vec::new() }
    }

    /// A second client, for work beside the rounds.
    pub(crate) fn sibling(&self) -> Source {
        Source::new(Arc::clone(&self.sender))
    }

    pub(crate) async fn users(&self) -> Result<AccessTable> {
        Ok(self.admin.copy_access(None).await?.table)
    }

    /// The number of the last change of users and roles.
    pub(crate) async fn users_change(&self) -> Result<u64> {
        Ok(self.admin.access(None).await?.number)
    }

    /// Selects the pace for reading the changes after a timestamp. All pages of a first copy are full.
    pub fn set_pace(&mut self, after: Timestamp) -> Result<()> {
        self.slowness = self.slowness.max(usize::from(after == Timestamp::ZERO));
        let (pages, sender) = match self.slowness.checked_sub(1).map(|index| SLOW_PACES[index]) {
            None => (SHARDS_AT_ONCE, Arc::clone(&self.sender)),
            Some((pages, attempt)) => (pages, Arc::new(self.sender.with_attempt(attempt)?)),
        };
        (self.kv, self.admin) = (Kv::new(Arc::clone(&sender)), Admin::new(sender));
        self.pages = Semaphore::new(pages);
        Ok(())
    }

    /// After reading has failed, although all shards had answered the survey.
    pub fn slow_down(&mut self) {
        self.slowness = SLOW_PACES.len().min(self.slowness + 1);
    }

    /// After all changes were read.
    pub fn speed_up(&mut self) {
        self.slowness = self.slowness.saturating_sub(1);
    }

    pub async fn keyspaces(&self) -> Result<Vec<Definition>> {
        self.admin.keyspaces(None).await
    }

    /// The time of the last recovery after the loss of a majority, if there was one.
    pub async fn recovery(&self) -> Result<Option<String>> {
        Ok(self.settings().await?.remove(RECOVERY_SETTING))
    }

    pub(super) async fn settings(&self) -> Result<BTreeMap<String, String>> {
        target::settings(&self.admin, None).await
    }

    pub async fn timeline(&self) -> Result<Option<Timeline>> {
        self.admin.timeline(None).await
    }

    pub async fn mark_timeline(&self) -> Result<Option<Timeline>> {
        self.admin.mark_timeline(None).await
    }

    /// Selects the timestamp of a round. Fails unless all shards answer.
    pub async fn survey(&mut self) -> Result<Survey> {
        let snapshots = self.snapshots();
        let mut survey = match self.known.is_empty() {
            true => snapshots.survey(&KeyRange::ALL).await?,
            false => snapshots.survey_known(&KeyRange::ALL, &self.known).await?,
        };
        if let Some((_, error)) = survey.silent.pop() {
            return Err(error);
        }
        let starts = survey.shards.iter().map(|known| known.shard.range.start.clone());
        let starts: BTreeSet<Key> = starts.chain([Key::new()]).collect();
        let ends = starts.iter().skip(1).cloned().map(Some).chain([None]);
        self.known = starts.iter().cloned().zip(ends).map(|(start, end)| KeyRange { start, end }).collect();
        Ok(survey)
    }

    /// The history that a round needs.
    pub fn hold(&self, survey: &Survey, from: Timestamp) -> Hold {
        Hold::new(self.snapshots(), survey, KeyRange::ALL, from)
    }

    fn snapshots(&self) -> Snapshots {
        Snapshots::new(Kv::new(Arc::clone(&self.sender)), Admin::new(Arc::clone(&self.sender)))
    }

    /// Sends all changes after a timestamp, up to that of the last survey.
    pub async fn read(&self, survey: &Survey, after: Timestamp, found: mpsc::Sender<Found>) -> Result<()> {
        let read = |assignment: Assignment| self.read_part(assignment, survey, after, &found);
        read_ranges(self.known.clone(), SHARDS_AT_ONCE, PAGES_PER_DIVISION, read).await.map(drop)
    }

    /// The part can be in several shards by now.
    async fn read_part(
        &self,
        assignment: Assignment,
        survey: &Survey,
        after: Timestamp,
        found: &mpsc::Sender<Found>,
    ) -> Result<()> {
        let mut rest = Some(assignment.range());
        while let Some(next) = rest {
            let shard = self.admin.raise_timestamp(next.start.clone(), survey.at, None).await?;
            let part = next.intersect(&shard.shard.range);
            // After a jump of its clock, the changes of a shard would be missing until the other clocks have caught up.
            let is_ahead = survey.ahead.iter().any(|ahead| ahead.shard.range.overlaps(&part));
            let up_to = if is_ahead { shard.last } else { survey.at };
            let range = part.clone();
            let unknown = match after {
                Timestamp::ZERO => Some(range),
                _ => {
                    self.read_changes(ReadChanges { range, after, up_to, below: None }, &assignment, found)
                        .await?
                }
            };
            if let Some(range) = unknown {
                self.read_all(range, &assignment, found).await?;
            }
            rest = assignment.behind(&part);
        }
        Ok(())
    }

    /// Returns the rest of the range if its history is too short.
    async fn read_changes(
        &self,
        mut wanted: ReadChanges,
        assignment: &Assignment,
        found: &mpsc::Sender<Found>,
    ) -> Result<Option<KeyRange>> {
        while !wanted.range.is_empty() {
            let page = match self.with_permit(self.admin.read_changes(wanted.clone(), None)).await {
                Err(Error::Invalid { .. }) => return Ok(Some(wanted.range)),
                page => page?,
            };
            let behind_last = page.versions.last().and_then(|last| KeyRange::of_key(&last.key).end);
            let is_awaited = is_awaited(found);
            send(found, Found::Changes(page.versions)).await?;
            let Some(rest) = page.rest else { break };
            wanted.range.start = rest.start.max(behind_last.unwrap_or_default());
            if is_awaited {
                assignment.maybe_divide(&self.kv, &mut wanted.range).await;
            }
        }
        Ok(None)
    }

    async fn read_all(
        &self,
        mut range: KeyRange,
        assignment: &Assignment,
        found: &mpsc::Sender<Found>,
    ) -> Result<()> {
        let kv = self.kv.for_one_cluster();
        let options = |range: KeyRange| ScanOptions { options: OWN_READ, ..ScanOptions::of(range) };
        let mut pages = kv.scan(options(range.clone()));
        while let Some(mut page) = self.with_permit(pages.try_next()).await? {
            if let Some(rest) = &mut page.rest
                && is_awaited(found)
                && assignment.maybe_divide(&kv, rest).await
            {
                range.end.clone_from(&rest.end);
                pages = kv.scan_continuing(options(rest.clone()), page.rest_snapshot.clone());
            }

            let end = page.rest.as_ref().map(|rest| rest.start.clone()).or(range.end.clone());
            let read =
                KeyRange { start: std::mem::replace(&mut range.start, end.clone().unwrap_or_default()), end };
            let versions = page.take_versions();
            send(found, Found::All(read, versions, page.rest)).await?;
        }
        Ok(())
    }

    async fn with_permit<T>(&self, page: impl Future<Output = T>) -> T {
        let _permit = self.pages.acquire().await.expect("the semaphore is never closed");
        page.await
    }
}

/// Whether the standby has taken all earlier pages. Otherwise its writes limit the speed, and more readers would only scatter them.
fn is_awaited(found: &mpsc::Sender<Found>) -> bool {
    found.capacity() == found.max_capacity()
}

async fn send(found: &mpsc::Sender<Found>, part: Found) -> Result<()> {
    found.send(part).await.map_err(|_| Error::Internal("the round has ended".to_owned()))
}
