//! Answers requests for the next versions in a shard, and prepares reads at a given timestamp.
//!
//! If the shard has no writes, its leader adds an empty log entry from time to time. Then the caller knows that it has
//! everything up to that moment.

use std::time::Duration;

use tokio::time::Instant;

use crate::error::{Error, Result};
use crate::node::replicas::replica::Replica;
use crate::server::host::Host;
use crate::server::scan_part;
use crate::types::read::{Follow, Followed};
use crate::types::{Key, Timestamp};
use crate::wire::request::{KeyRequest, RaiseTimestamp};

/// Reads the versions from the replica here, which may follow another leader.
pub(super) async fn follow(
    host: &Host,
    replica: &Replica,
    wanted: &Follow,
    until: Instant,
) -> Result<Followed> {
    let keys = wanted.keys();
    let shard = scan_part::range_with(replica.reader().descriptor(), &keys.start)?;
    let range = keys.intersect(&shard);
    let end = shard.end.filter(|end| keys.has_inside(end));
    // The caller follows the keys behind the end only after this answer.
    let wait = if end.is_some() { Duration::ZERO } else { wanted.wait };
    let next = match wanted.after {
        None => replica.begin_following(&range).await?,
        Some(after) => {
            let next = replica.follow(&range, after, wait).await?;
            let is_recent = !next.versions.is_empty() || next.up_to >= replica.time_ago(wanted.age_max);
            // Others that ask for the same soon do not need another entry.
            let at_least = replica.time_ago(wanted.age_max / 2);
            // Without a majority or with a full disk, the timestamp stays as it is.
            match is_recent || raise(host, replica, (&range.start, at_least), until).await.is_err() {
                true => next,
                false => {
                    replica.begin_following(&range).await?;
                    // The new entry may have removed the history between the two timestamps.
                    replica.follow(&range, next.up_to, Duration::ZERO).await?
                }
            }
        }
    };
    Ok(Followed { versions: next.versions, up_to: next.up_to, end })
}

/// Makes sure that the shard will have no further version at or below a timestamp.
pub(super) async fn reach(host: &Host, replica: &Replica, at: Timestamp, until: Instant) -> Result<()> {
    if replica.reader().last_timestamp() >= at {
        return Ok(());
    }
    match raise(host, replica, (&replica.reader().descriptor().range.start, at), until).await {
        Err(Error::Invalid { reason, .. }) => Err(Error::invalid("at", reason)),
        raised => raised,
    }
}

async fn raise(
    host: &Host,
    replica: &Replica,
    (key, at_least): (&Key, Timestamp),
    until: Instant,
) -> Result<()> {
    match replica.group().leading() {
        Err(Error::NotLeader { leader: Some(leader), .. }) => {
            let raise = KeyRequest::raise_timestamp(RaiseTimestamp { key: key.clone(), at_least });
            host.forward_to_leader(replica, leader, raise, until).await.map(drop)
        }
        Ok(_) => host.raise_timestamp(replica, at_least).await.map(drop),
        Err(error) => Err(error),
    }
}
