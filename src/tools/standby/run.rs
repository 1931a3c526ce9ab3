//! Copies the changes of the source into the standby, round after round.
//!
//! A round first reads all changes and then stores them, so that the loss of the source leaves the standby at one
//! timestamp. Only a round with many changes stores some before.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{TryFutureExt, TryStreamExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until};
use tokio::try_join;

use quorate_api::error::{Error, Result};
use quorate_api::standby_record::{Closure, ClosureStage, Progress};
use quorate_base::env::clock::Clock;
use quorate_base::types::keyspace::Definition;
use quorate_base::types::recovery::RECOVERY_SETTING;
use quorate_base::types::request::KeyVersion;
use quorate_base::types::standby::CLOSURE_SETTING;
use quorate_base::types::timeline::Timeline;
use quorate_base::types::{ClusterId, Key, KeyRange, Timestamp};
use quorate_client::kv::ScanOptions;
use quorate_client::snapshot::Survey;

use crate::backup::etcd::has_keys;
use crate::backup::lifetimes;
use crate::standby::own_recovery;
use crate::standby::source::{Found, Source};
use crate::standby::target::{Stored, Target};

/// From the start of one round to the start of the next.
const INTERVAL: Duration = Duration::from_secs(1);
/// Bytes of changes that a round keeps in memory.
const PENDING_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The same for a round that compares keys. They are not of one timestamp anyway, and the source should not wait long for
/// their reader.
const COMPARED_BYTES_MAX: usize = 4 * 1024 * 1024;
/// A round that reads for longer saves that it continues, so that a promotion waits for it.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// Pages that were read and are not stored yet. Full: reading waits.
const PAGES_WAITING_MAX: usize = 8;
/// Time until all nodes know that they belong to a standby. They ask placement every second.
const MARK_WAIT: Duration = Duration::from_secs(2);
/// Time between two attempts to mark the standby. They fail until the leader of placement is upgraded.
const MARK_INTERVAL: Duration = Duration::from_secs(30);

/// Why a run has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ended {
    Promoted,
    /// Another run has been started.
    Replaced,
    /// The source was recovered after the loss of a majority. The standby may be the only copy of the writes that it has lost.
    SourceRecovered,
    /// The source was put back to a snapshot, or is a copy of the cluster that the standby has followed.
    OtherTimeline,
    /// The source is closed, and another standby has taken over its clients.
    OtherStandbyPromoted,
}

/// A process that copies.
pub struct Run {
    source: Source,
    standby: Standby,
    /// Whether the last round has failed. Some of its writes may still be on their way.
    has_failed: bool,
    /// When the last successful round of this process has ended.
    succeeded: Option<Instant>,
    /// When that round had begun.
    last_began: Option<Instant>,
    due: Instant,
}

struct Standby {
    target: Target,
    /// The keyspaces of the source that were copied.
    keyspaces: Vec<Definition>,
    /// When the mark of the standby is checked next.
    mark_due: Instant,
    /// Set when a round has found that the source must not be followed any more.
    ended: Option<Ended>,
    /// The id of the standby, see [`Run::end_after_other_promotion`].
    cluster: Option<ClusterId>,
}

/// Tells the ages of the versions that a round reads.
struct RoundClock {
    /// The time of the source at `began`.
    source_ms: u64,
    began: Instant,
    /// No version is older, if the round continues one of this process.
    last_began: Option<Instant>,
}

impl RoundClock {
    /// The times to live that the standby gives these versions.
    fn set_ttls(&self, changes: &mut [KeyVersion]) {
        let now_ms = self.source_ms + self.began.elapsed().as_millis() as u64;
        let age_max = self.last_began.map(|began| began.elapsed());
        for change in changes {
            change.ttl = lifetimes::in_standby(change, now_ms, age_max);
        }
    }
}

impl Run {
    /// Takes over a standby of this source, or makes an empty cluster one.
    pub async fn start((source, cluster): (Source, ClusterId), mut target: Target) -> Result<Run> {
        // After a failed round, a first copy begins again.
        target.kv = target.kv.outlasting_overload();
        loop {
            let stored = target.stored().await?;
            let progress = match stored.progress.clone() {
                Some(progress) => check(progress, cluster)?,
                None => first_progress(&target, cluster).await?,
            };
            if target.claim(&stored, Progress { is_detailed: true, ..progress }).await? {
                let standby = Standby {
                    target,
                    keyspaces: Vec::new(),
                    mark_due: Instant::now(),
                    ended: None,
                    cluster: None,
                };
                return Ok(Run {
                    source,
                    standby,
                    has_failed: true,
                    succeeded: None,
                    last_began: None,
                    due: Instant::now(),
                });
            }
        }
    }

    /// Lets the run end when the source has recorded the promotion of another standby. `own` is the id of this one.
    pub fn end_after_other_promotion(&mut self, own: ClusterId) {
        self.standby.cluster = Some(own);
    }

    /// Follows the source although it has lost writes. All keys are copied again, since any can have an older version now.
    pub async fn accept_recovery(&mut self) -> Result<()> {
        let (recovery, timeline) = try_join!(self.source.recovery(), self.source.timeline())?;
        if source_loss(self.progress(), recovery.as_deref(), timeline.as_ref()).is_none() {
            return Ok(());
        }
        self.standby.target.progress.complete = Timestamp::ZERO;
        self.standby.target.save().await
    }

    /// As saved after the last round, if that has succeeded.
    pub fn progress(&self) -> &Progress {
        &self.standby.target.progress
    }

    /// Waits for the time of the next round, and makes it. After an error, the next call continues without a gap.
    pub async fn next(&mut self) -> Result<Option<Ended>> {
        sleep_until(self.due).await;
        let began = Instant::now();
        self.due = began + INTERVAL;
        if std::mem::replace(&mut self.has_failed, true)
            && let Some(ended) = self.standby.claim_again().await?
        {
            return Ok(Some(ended));
        }
        if let Err(error) = self.round().await {
            if self.standby.ended.is_some() {
                return Ok(self.standby.ended);
            }
            // A promotion and another run make the next write fail.
            let stored = self.standby.target.stored().await.ok();
            return stored.and_then(|stored| self.standby.own(stored).err()).map(Some).ok_or(error);
        }
        (self.has_failed, self.succeeded) = (false, Some(Instant::now()));
        self.last_began = Some(began);
        Ok(None)
    }

    async fn round(&mut self) -> Result<()> {
        self.standby.mark().await?;
        own_recovery::check(&mut self.standby.target).await?;
        let after = self.progress().complete;
        if after == Timestamp::ZERO {
            self.standby.target.progress.source_recovery = self.source.recovery().await?;
            self.standby.target.progress.source_mark = None;
        } else if self.succeeded.is_none() {
            // Without a mark: a source whose memory was restored too would reach the lost marks by repeated starts.
            let (recovery, timeline) = try_join!(self.source.recovery(), self.source.timeline())?;
            self.standby.check_source(recovery.as_deref(), timeline.as_ref())?;
        }
        let mut survey = self.source.survey().await?;
        survey.at = survey.at.max(after);
        self.source.set_pace(after)?;
        // A standby that fails again and again must not fill the disks of its source.
        let history = Duration::from_millis(survey.history_ms);
        let progresses = after != Timestamp::ZERO && self.succeeded.is_some_and(|at| at.elapsed() < history);
        let hold = self.source.hold(&survey, if progresses { after } else { survey.at });
        hold.during(self.copy(&survey, after)).await
    }

    async fn copy(&mut self, survey: &Survey, after: Timestamp) -> Result<()> {
        // One wrong clock must not end keys that the source keeps.
        let source_ms = survey.at.wall_ms().min(Clock::system().wall_ms());
        let clock = RoundClock { source_ms, began: Instant::now(), last_began: self.last_began };

        let (sender, found) = mpsc::channel(PAGES_WAITING_MAX);
        let mut has_reading_failed = false;
        let reading = self.source.read(survey, after, sender).inspect_err(|_| has_reading_failed = true);
        let collected = try_join!(reading, self.standby.collect(&self.source, found, &clock));
        if has_reading_failed {
            self.source.slow_down();
        }
        let ((), (pending, has_compared)) = collected?;
        self.source.speed_up();
        self.standby.prepare(&self.source).await?;
        self.standby.target.store(pending).await?;
        let Standby { target, keyspaces, .. } = &mut self.standby;
        let is_deleted =
            |name: &_| keyspaces.iter().any(|known| known.retired && known.keyspace.name == *name);
        target.progress.etcd.retain(|name, _| !is_deleted(name));
        target.progress.ahead = survey.ahead.iter().map(|shard| shard.last).max();
        target.end_round(survey.at, has_compared || !survey.ahead.is_empty()).await
    }
}

impl Standby {
    /// The stored progress, if this process may continue it.
    fn own(&self, stored: Stored) -> Result<Progress, Ended> {
        match stored.progress {
            Some(progress) if progress.is_promoted => Err(Ended::Promoted),
            Some(progress) if stored.owner == self.target.id => Ok(progress),
            Some(_) | None => Err(Ended::Replaced),
        }
    }

    /// Returns when the nodes refuse other writes. The first copy then removes any that they had accepted.
    async fn mark(&mut self) -> Result<()> {
        if Instant::now() >= self.mark_due {
            if self.target.mark().await? {
                sleep(MARK_WAIT).await;
            }
            self.mark_due = Instant::now() + MARK_INTERVAL;
        }
        Ok(())
    }

    /// Ends all writes of this process and of earlier ones, unless the standby has another owner by now.
    async fn claim_again(&mut self) -> Result<Option<Ended>> {
        // A process that was paused before its first claim can have stored its keys after a promotion.
        if let Some(last) = self.target.promotion().await? {
            self.target.unmark(&last).await?;
            return Ok(Some(Ended::Promoted));
        }
        let stored = self.target.stored().await?;
        let progress = match self.own(stored.clone()) {
            Ok(progress) => Progress { defining: None, ..progress },
            Err(ended) => return Ok(Some(ended)),
        };
        if !self.target.claim(&stored, progress.clone()).await? {
            return Err(Error::unavailable("the standby", "it has changed meanwhile"));
        }

        // A standby that was put back to a snapshot can lack keyspaces that were copied.
        self.keyspaces.clear();

        for name in progress.etcd.keys() {
            self.target.claim_etcd(name).await?;
        }
        Ok(None)
    }

    /// Returns the changes that are not stored yet, and whether some keys were compared.
    async fn collect(
        &mut self,
        source: &Source,
        mut found: mpsc::Receiver<Found>,
        clock: &RoundClock,
    ) -> Result<(Vec<KeyVersion>, bool)> {
        let (mut pending, mut bytes, mut has_compared, mut saved) = (Vec::new(), 0, false, Instant::now());
        let mut empty_from = BTreeSet::new();
        while let Some(part) = found.recv().await {
            let mut changes = match part {
                Found::Changes(mut changes) => {
                    changes.dedup_by(|older, newer| older.key == newer.key);
                    changes
                }
                Found::All(range, all, rest) => {
                    has_compared = true;
                    match self.is_known_empty(&range, rest, &mut empty_from).await? {
                        true => all,
                        false => self.target.differences(range, all).await?,
                    }
                }
            };
            clock.set_ttls(&mut changes);
            bytes += changes.iter().map(|change| size_of::<KeyVersion>() + change.bytes()).sum::<usize>();
            pending.extend(changes);
            if bytes > if has_compared { COMPARED_BYTES_MAX } else { PENDING_BYTES_MAX } {
                self.prepare(source).await?;
                match has_compared {
                    true => self.target.store_in_background(std::mem::take(&mut pending)).await?,
                    false => self.target.store(std::mem::take(&mut pending)).await?,
                }
                bytes = 0;
            }
            if saved.elapsed() > SILENCE_MAX {
                self.target.progress.steps += 1;
                self.target.save().await?;
                saved = Instant::now();
            }
        }
        Ok((pending, has_compared))
    }

    /// Whether the standby is known to have no key in the range of a page. A first copy so avoids a scan for each page,
    /// which would wait for the writes in progress. `empty_from` has the start of each `rest` without keys.
    async fn is_known_empty(
        &self,
        range: &KeyRange,
        rest: Option<KeyRange>,
        empty_from: &mut BTreeSet<Key>,
    ) -> Result<bool> {
        let is_empty = empty_from.remove(&range.start);
        let is_first_copy = self.target.progress.complete == Timestamp::ZERO;
        if let Some(rest) = rest.filter(|rest| is_first_copy && !rest.is_empty())
            && (is_empty || !has_keys(&self.target.kv, rest.clone()).await?)
        {
            empty_from.insert(rest.start);
        }
        Ok(is_empty)
    }

    /// Called between reading changes and storing them.
    async fn prepare(&mut self, source: &Source) -> Result<()> {
        // Asked after the keys were read: a hash keyspace cannot be created when its keys exist.
        let (keyspaces, settings, timeline) =
            try_join!(source.keyspaces(), source.settings(), source.mark_timeline())?;
        self.check_source(settings.get(RECOVERY_SETTING).map(String::as_str), timeline.as_ref())?;
        if let Some(stored) = settings.get(CLOSURE_SETTING) {
            self.check_closure(&Closure::decode(stored)?)?;
        }

        if let Some(timeline) = timeline {
            // The progress is saved before the changes are stored.
            self.target.progress.source_mark = Some(timeline.last_mark());
        }
        if keyspaces != self.keyspaces {
            self.target.define(&keyspaces).await?;
            self.keyspaces = keyspaces;
        }
        Ok(())
    }

    /// A closed source still answers rounds, so the standby would look current without the writes of the promoted cluster.
    fn check_closure(&mut self, closure: &Closure) -> Result<()> {
        let is_of_other = self.cluster.is_some_and(|own| closure.standby != own.to_string());
        if !is_of_other || closure.stage == ClosureStage::Closed {
            return Ok(());
        }

        self.ended = Some(Ended::OtherStandbyPromoted);
        Err(Error::unavailable("the source", "it is closed, and another standby was promoted"))
    }

    /// The source records a recovery before a recovered shard answers. So changes that were read before this check are older.
    fn check_source(&mut self, recovery: Option<&str>, timeline: Option<&Timeline>) -> Result<()> {
        let Some(loss) = source_loss(&self.target.progress, recovery, timeline) else {
            return Ok(());
        };
        // A first copy begins again.
        if self.target.progress.complete != Timestamp::ZERO {
            self.ended = Some(loss);
        }
        Err(Error::unavailable("the source", "it was recovered, or put back to a snapshot"))
    }
}

/// Why a source with this last recovery and this timeline may lack writes that the standby has.
pub(super) fn source_loss(
    progress: &Progress,
    recovery: Option<&str>,
    timeline: Option<&Timeline>,
) -> Option<Ended> {
    if progress.source_recovery.as_deref() != recovery {
        return Some(Ended::SourceRecovered);
    }
    progress.is_of_other_timeline(timeline).then_some(Ended::OtherTimeline)
}

fn check(progress: Progress, source: ClusterId) -> Result<Progress> {
    let reason = if progress.is_promoted {
        "the cluster has been promoted; a new standby needs a new cluster".to_owned()
    } else if progress.source != source.to_string() {
        format!("the cluster copies cluster {}, but the source is cluster {source}", progress.source)
    } else {
        return Ok(progress);
    };
    Err(Error::invalid("standby", reason))
}

/// The first round would delete all keys that the source does not have.
async fn first_progress(target: &Target, source: ClusterId) -> Result<Progress> {
    let mut pages =
        target.kv.scan(ScanOptions { limit: Some(1), keys_only: true, ..ScanOptions::of(KeyRange::ALL) });
    while let Some(page) = pages.try_next().await? {
        if let Some(item) = page.items.first() {
            let reason = format!(
                "a new standby must be empty, but the cluster has the key {}",
                item.key.escape_ascii()
            );
            return Err(Error::invalid("standby", reason));
        }
    }
    Ok(Progress { source: source.to_string(), complete: Timestamp::ZERO, ..Progress::default() })
}
