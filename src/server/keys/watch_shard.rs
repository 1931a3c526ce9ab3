//! Answers requests for the next versions in a shard, and prepares reads at a given timestamp.
//!
//! If the shard has no writes, its leader adds an empty log entry from time to time. Then the caller knows that it has
//! everything up to that moment.

use std::time::Duration;

use futures::FutureExt as _;
use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_api::wire::allowance::Allowance;
use quorate_api::wire::request::{KeyRequest, RaiseTimestamp, recoveries};
use quorate_base::types::read::{WatchShard, WatchedShard};
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_cluster::node::replicas::replica::Replica;
use quorate_cluster::node::replicas::watch::Watched;
use quorate_storage::shard::watch::NextVersions;

use crate::host::Host;
use crate::keys::scan_part;
use crate::memory::room;
use crate::request::context::Context;

/// Reads the versions from the replica here, which may follow another leader. The short steps are boxed, so that a waiting
/// watch does not keep their memory.
pub(crate) async fn watch(
    host: &Host,
    replica: &Replica,
    wanted: &WatchShard,
    until: Instant,
) -> Result<WatchedShard> {
    let keys = wanted.keys();
    let shard = scan_part::range_with(replica.reader().descriptor(), &keys.start)?;
    let range = keys.intersect(&shard);
    let end = shard.end.filter(|end| keys.has_inside(end));
    // The caller follows the keys behind the end only after this answer.
    let wait = if end.is_some() { Duration::ZERO } else { wanted.wait };
    // The highest timestamp only asks where the shard ends.
    if replica.reader().last_timestamp() == Timestamp::ZERO && wanted.after != Some(Timestamp::MAX) {
        record_beginning(host, replica, &range, until).boxed().await?;
    }

    let next = match wanted.after {
        None => replica.begin_watch(&range).boxed().await?,
        Some(after) => {
            check_not_lost(replica, &range, after).boxed().await?;
            match replica.watch(&range, after, || page_bytes(wanted), wait, until).await? {
                Watched::Next(next)
                    if next.versions.is_empty() && next.up_to < replica.time_ago(wanted.age_max) =>
                {
                    renew(host, replica, &range, next, wanted, until).boxed().await?
                }
                watched => watched.into_next(),
            }
        }
    };
    Ok(WatchedShard { versions: next.versions, up_to: next.up_to, end })
}

/// The length of the next page. It depends on the memory that is free when the changes exist.
fn page_bytes(wanted: &WatchShard) -> usize {
    room::page_bytes(wanted.bytes_max as usize).min(Allowance::current().0)
}

/// Replaces an empty answer whose timestamp is older than [`WatchShard::age_max`].
async fn renew(
    host: &Host,
    replica: &Replica,
    range: &KeyRange,
    old: NextVersions,
    wanted: &WatchShard,
    until: Instant,
) -> Result<NextVersions> {
    // Other watches that ask for the same soon do not need another entry.
    let at_least = replica.time_ago(wanted.age_max / 2);
    // Without a majority or with a full disk, the timestamp stays as it is.
    if raise(host, &range.start, at_least, until).await.is_err() {
        return Ok(old);
    }

    // The new entry may have removed the history between the two timestamps.
    replica.begin_watch(range).await?;
    Ok(replica.watch(range, old.up_to, || page_bytes(wanted), Duration::ZERO, until).await?.into_next())
}

/// Only the first entry of a cluster records when its history began. Without one, a position of an earlier cluster would pass.
async fn record_beginning(host: &Host, replica: &Replica, range: &KeyRange, until: Instant) -> Result<()> {
    raise(host, &range.start, Timestamp(1), until).await?;
    replica.begin_watch(range).await.map(drop)
}

/// A watch continues at a timestamp that a shard with these keys has reached. If the shard is not there, a recovery has lost
/// the versions up to it, and the survivor's clock is behind.
async fn check_not_lost(replica: &Replica, range: &KeyRange, after: Timestamp) -> Result<()> {
    let is_ahead = || {
        let row = replica.reader().row();
        recoveries(row.descriptor.epoch) > 0 && after > row.last_timestamp.max(row.ceiling)
    };
    // The highest timestamp only asks where the shard ends.
    if after == Timestamp::MAX || !is_ahead() {
        return Ok(());
    }
    // This replica may be behind its leader.
    replica.begin_watch(range).await?;
    let reason = format!("a recovery has lost changes up to {}; begin with the current keys", after.0);
    if is_ahead() { Err(Error::invalid("after", reason)) } else { Ok(()) }
}

/// Makes sure that the shard will have no further version at or below a timestamp.
pub(crate) async fn reach(host: &Host, replica: &Replica, at: Timestamp, until: Instant) -> Result<()> {
    if replica.reader().last_timestamp() >= at {
        return Ok(());
    }
    match raise(host, &replica.reader().descriptor().range.start, at, until).await {
        Err(Error::Invalid { reason, .. }) => Err(Error::invalid("at", reason)),
        raised => raised,
    }
}

async fn raise(host: &Host, key: &Key, at_least: Timestamp, until: Instant) -> Result<()> {
    // The read that follows waits for the undecided writes to its own keys.
    let raise = &RaiseTimestamp { key: key.clone(), at_least, skip_undecided: true };
    let forwarded = || KeyRequest::raise_timestamp(raise.clone());
    let here = |replica: Replica| async move {
        replica.group().leading()?;
        host.raise_timestamp(&replica, raise).await.map(Box::new)
    };
    host.answer(key, forwarded, Context::of_node(&host.cluster.access, until), here).await.map(drop)
}
