//! Selects the timestamp at which backups and exports read a standby.
//!
//! A round stores the parts of one write of the source at different timestamps. Only between two rounds are all writes
//! whole.

use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::{Instant, sleep};

use quorate_api::error::Result;
use quorate_api::standby_record::{Closure, ClosureStage, Progress};
use quorate_base::types::request::ReadKind;
use quorate_base::types::standby::{CLOSURE_SETTING, PROGRESS_KEY, SOURCE_SETTING, is_marked};
use quorate_base::types::{KeyRange, Timestamp};
use quorate_client::kv::ReadOptions;
use quorate_client::snapshot::Survey;
use quorate_client::{Admin, Kv, Snapshots};

use crate::backup::catalog::time_of;
use crate::standby::target::settings;

/// Time limit for asking whether a cluster is a standby. A cluster without a majority must still be read.
const QUESTION_WAIT: Duration = Duration::from_secs(2);
/// How long a reader waits for the end of a round.
const ROUND_WAIT: Duration = Duration::from_secs(10);
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// An older round would leave the reader less time than it expects until replaced values are removed.
const RECENT_MS: u64 = 30_000;
/// A standby that is further behind has stopped, or cannot keep up. The alert in the manual has the same limit.
const BEHIND_MS_MAX: u64 = 30_000;
const SHARDS_AT_ONCE: usize = 64;

/// Why a reader has found no end of a round.
pub const MIXED: &str = "the standby has only a part of a round, so writes of the source to several keys can be \
                         half there; check `standby run`";

/// The id of the source, if placement says soon that the cluster is a standby. Needs the level `view`.
pub async fn source_of(admin: &Admin) -> Option<String> {
    let settings = settings(admin, Some(QUESTION_WAIT)).await.ok().filter(is_marked);
    settings?.remove(SOURCE_SETTING)
}

/// Whether placement says soon that the cluster is closed, and that its standby takes over. Needs the level `view`.
pub async fn is_replaced(admin: &Admin) -> bool {
    let stored =
        settings(admin, Some(QUESTION_WAIT)).await.ok().and_then(|mut all| all.remove(CLOSURE_SETTING));
    stored.is_some_and(|stored| {
        Closure::decode(&stored).is_ok_and(|closure| closure.stage > ClosureStage::Closed)
    })
}

/// Whether the cluster is a standby, as far as a caller that may read `range` can find that out soon.
pub async fn is_standby(kv: &Kv, admin: &Admin, range: &KeyRange) -> bool {
    if !range.contains(&PROGRESS_KEY) {
        return source_of(admin).await.is_some();
    }
    // The key also exists where nodes or the run have an earlier release.
    let options = ReadOptions { read: ReadKind::Follower, deadline: Some(QUESTION_WAIT) };
    matches!(read(kv, options).await, Ok(Some(progress)) if !progress.is_promoted)
}

/// A timestamp at which a range of a standby has the keys that the source had at one moment. `None`: see [`MIXED`].
pub async fn end_of_round(kv: &Kv, admin: &Admin, range: &KeyRange) -> Result<Option<Timestamp>> {
    let (snapshots, until) = (Snapshots::new(kv.clone(), admin.clone()), Instant::now() + ROUND_WAIT);
    loop {
        let progress = read(kv, ReadOptions::default()).await?;
        let survey = snapshots.survey(range).await?;
        let Some(progress) = progress.filter(|progress| !progress.is_promoted) else {
            return Ok(Some(survey.at));
        };
        if let Some(at) = progress.whole_within(survey.at, RECENT_MS) {
            return Ok(Some(at));
        }
        if progress.is_whole() && stays_unchanged(kv, admin, &survey, &progress).await? {
            return Ok(Some(survey.at));
        }
        if Instant::now() >= until {
            return Ok(progress.whole_within(survey.at, survey.history_ms / 2));
        }
        sleep(LOOK_INTERVAL).await;
    }
}

/// The time up to which a standby, read at `at`, has the writes of its source, if that is too long before `now`.
pub async fn stale_since(kv: &Kv, at: Timestamp, now: Timestamp) -> Result<Option<Timestamp>> {
    let progress = read(kv, ReadOptions::default()).await?;
    let copied = progress.filter(|progress| !progress.is_promoted && progress.complete != Timestamp::ZERO);
    let complete = copied.map(|progress| progress.complete.min(at));
    Ok(complete.filter(|complete| now.wall_ms().saturating_sub(complete.wall_ms()) > BEHIND_MS_MAX))
}

/// What a copy of a standby lacks, after [`stale_since`].
pub fn stale_reason(complete: Timestamp) -> String {
    format!("the standby has the writes of its source only up to {}; check `standby run`", time_of(complete))
}

/// Whether all writes of later rounds get timestamps above that of the survey. For a run that has stopped, or that does
/// not record [`Progress::whole_at`].
async fn stays_unchanged(kv: &Kv, admin: &Admin, survey: &Survey, before: &Progress) -> Result<bool> {
    let starts: Vec<_> = survey.shards.iter().map(|known| known.shard.range.start.clone()).collect();
    let raised = stream::iter(starts).map(|start| admin.raise_timestamp(start, survey.at, None));
    raised.buffer_unordered(SHARDS_AT_ONCE).map_ok(drop).try_collect::<()>().await?;
    Ok(read(kv, ReadOptions::default()).await?.is_some_and(|after| after.steps == before.steps))
}

async fn read(kv: &Kv, options: ReadOptions) -> Result<Option<Progress>> {
    kv.get(PROGRESS_KEY, options).await?.found.map(|found| Progress::decode(&found.value)).transpose()
}
