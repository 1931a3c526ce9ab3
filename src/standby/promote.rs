//! Makes a standby a cluster of its own.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::backup::etcd;
use crate::error::{Error, Result};
use crate::standby::progress::Progress;
use crate::standby::target::Target;
use crate::types::keyspace::Keyspace;
use crate::types::overview::Arrangement;
use crate::types::{Key, Timestamp};

const LOOK_INTERVAL: Duration = Duration::from_millis(100);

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
    let read = async || target.stored().await?.progress.ok_or_else(no_standby);
    let mut last = read().await?;
    // The round in progress may have begun before this call.
    let (wanted, mut changed) = (last.rounds + 2, Instant::now());
    while last.rounds < wanted && !last.is_promoted && changed.elapsed() < patience {
        sleep(LOOK_INTERVAL).await;
        let now = read().await?;
        if now != last {
            (last, changed) = (now, Instant::now());
        }
    }
    Ok(last.rounds >= wanted)
}

/// Ends the copying, and opens the keyspaces of etcd clients. Can be repeated.
pub async fn promote(target: &mut Target) -> Result<Progress> {
    loop {
        let stored = target.stored().await?;
        let progress = stored.progress.clone().ok_or_else(no_standby)?;
        if progress.complete == Timestamp::ZERO {
            return Err(Error::invalid("standby", "its first copy has not ended, so keys are missing"));
        }
        if progress.is_promoted || target.claim(&stored, Progress { is_promoted: true, ..progress }).await? {
            break;
        }
    }
    let (progress, age) = status(target).await?;
    for (name, newest) in &progress.etcd {
        let keyspace = Keyspace::for_etcd(name.clone());
        if !etcd::has_revisions(&target.kv, &keyspace).await? {
            target.admin.arrange(Arrangement::CreateKeyspace(keyspace.clone()), None).await?;
            etcd::finish(&target.kv, &keyspace, *newest, age).await?;
        }
    }
    Ok(progress)
}

fn no_standby() -> Error {
    Error::NotFound { what: "the record of a standby".to_owned() }
}
