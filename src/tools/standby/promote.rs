//! Makes a standby a cluster of its own.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use quorate_api::error::{Error, Result};
use quorate_api::standby_record::Progress;
use quorate_base::types::keyspace::{Keyspace, KeyspaceName};
use quorate_base::types::overview::Arrangement;
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_client::Snapshots;

use crate::backup::beginning::{Beginning, Moment};
use crate::backup::etcd;
use crate::standby::target::Target;

const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// Rounds after which the standby has all earlier writes. The round in progress may have begun before them.
const ROUNDS_TO_CATCH_UP: u64 = 2;
/// Failed rounds in a row after which their steps are no progress: they may store the same changes for ever.
const FAILURES_MAX: u32 = 2;

/// The result of a promotion.
pub struct Promoted {
    pub progress: Progress,
    /// The keyspaces of etcd clients that stay closed, see [`etcd::finish`].
    pub closed: Vec<KeyspaceName>,
    pub beginning: Beginning,
}

/// The progress of a standby, and its age by the clock of the standby.
pub async fn status(target: &Target) -> Result<(Progress, Duration)> {
    let progress = target.stored().await?.progress.ok_or_else(no_standby)?;
    let now_ms = target.admin.raise_timestamp(Key::new(), Timestamp::ZERO, None).await?.clock_ms;
    let age = Duration::from_millis(now_ms.saturating_sub(progress.complete.wall_ms()));
    Ok((progress, age))
}

/// Waits until the standby has all writes that the source has acknowledged before this call. Returns false if the copying
/// does not continue for the given time.
pub async fn catch_up(target: &Target, patience: Duration) -> Result<bool> {
    let stored = target.stored().await?;
    let (first, mut claimed) = (stored.progress.ok_or_else(no_standby)?, stored.claimed);
    let (mut last, mut changed, mut failures) = (first.clone(), Instant::now(), 0);
    while last.rounds < first.rounds + ROUNDS_TO_CATCH_UP {
        if last.is_promoted || changed.elapsed() >= patience {
            return Ok(false);
        }
        sleep(LOOK_INTERVAL).await;
        let stored = target.stored().await?;
        let now = stored.progress.ok_or_else(no_standby)?;
        failures += u32::from(std::mem::replace(&mut claimed, stored.claimed) != stored.claimed);
        if now.rounds > last.rounds {
            (changed, failures) = (Instant::now(), 0);
        } else if now.steps > last.steps && failures < FAILURES_MAX {
            changed = Instant::now();
        }
        last = now;
    }
    Ok(true)
}

/// Begins a new history, ends the copying, opens the keyspaces of etcd clients, and removes the keys of the standby. Can be
/// repeated.
pub async fn promote(target: &mut Target, is_drill: bool) -> Result<Promoted> {
    let beginning = begin_history(target).await?;
    loop {
        let stored = target.stored().await?;
        let progress = complete(stored.progress.clone())?;
        if progress.is_promoted
            || target.claim(&stored, Progress { is_promoted: true, is_drill, ..progress }).await?
        {
            break;
        }
    }

    let (progress, age) = status(target).await?;
    let mut closed = Vec::new();
    for (name, newest) in &progress.etcd {
        let keyspace = Keyspace::for_etcd(name.clone());
        if !etcd::has_revisions(&target.kv, &keyspace).await? {
            target.admin.arrange(Arrangement::CreateKeyspace(keyspace.clone()), None).await?;
            if !etcd::finish(&target.kv, &keyspace, *newest, age).await? {
                closed.push(name.clone());
            }
        }
    }
    target.unmark(&progress).await?;
    Ok(Promoted { progress, closed, beginning })
}

/// Another promotion may end at any time, and its clients must keep their positions. So the moment is chosen before the last look
/// at the standby.
async fn begin_history(target: &Target) -> Result<Beginning> {
    let progress = complete(target.stored().await?.progress)?;
    if progress.is_promoted {
        return Ok(Beginning::Recorded);
    }

    let snapshots = Snapshots::new(target.kv.clone(), target.admin.clone());
    let moment = Moment::wait_for(&snapshots, &[KeyRange::ALL], progress.newest()).await?;
    if complete(target.stored().await?.progress)?.is_promoted {
        return Ok(Beginning::Recorded);
    }
    moment.begin(&snapshots, &[KeyRange::ALL]).await
}

/// Fails unless the standby has had all keys of its source.
fn complete(progress: Option<Progress>) -> Result<Progress> {
    let progress = progress.ok_or_else(no_standby)?;
    if progress.complete == Timestamp::ZERO {
        return Err(Error::invalid("standby", "its first copy has not ended, so keys are missing"));
    }
    Ok(progress)
}

fn no_standby() -> Error {
    Error::NotFound { what: "the record of a standby".to_owned() }
}
