//! Lets the history of keys begin anew, before a cluster takes them over from another one.
//!
//! Clients of the other cluster come with positions of watches and with ids of writes to repeat. This cluster would accept
//! both, and then omit deletions or apply a write twice. After the beginning it refuses them.

use std::time::Duration;

use tokio::time::sleep;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::BeginHistory;
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_client::{Admin, Kv, Snapshots};

/// How long a beginning waits for the timestamps of the other cluster. A wrong clock must not prevent the replacement of a lost cluster.
pub const CLOCK_WAIT_MAX: Duration = Duration::from_secs(75);

/// Whether a history has begun.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum Beginning {
    Recorded,
    /// A node has an earlier release. An unfinished upgrade must not prevent a restore or a promotion.
    Unsupported,
    /// The timestamps of the other cluster are this far ahead, so the history begins before its last writes.
    TooEarly(Duration),
}

/// The moment at which a history is going to begin. It is the same for all shards, so that a watch of several of them has no
/// position in between.
pub struct Moment {
    at: Timestamp,
    beginning: Beginning,
}

/// Begins the history of these keys now, and not before `copied_at`, the time of the state that the other cluster has passed on.
/// Can be repeated.
pub async fn begin(kv: &Kv, admin: &Admin, ranges: &[KeyRange], copied_at: Timestamp) -> Result<Beginning> {
    if ranges.is_empty() {
        return Ok(Beginning::Recorded);
    }

    for range in ranges {
        // A shard has one beginning, and the watches of other keys must continue.
        for border in std::iter::once(&range.start).chain(&range.end) {
            split_at(admin, border).await?;
        }
    }

    let snapshots = Snapshots::new(kv.clone(), admin.clone());
    Moment::wait_for(&snapshots, ranges, copied_at).await?.begin(&snapshots, ranges).await
}

impl Moment {
    /// Waits until the clocks have passed `copied_at`. Otherwise versions would fall, and the last request ids of the other cluster
    /// would pass as new ones. Changes no history.
    pub async fn wait_for(
        snapshots: &Snapshots,
        ranges: &[KeyRange],
        copied_at: Timestamp,
    ) -> Result<Moment> {
        let mut now = Timestamp::ZERO;
        for range in ranges {
            now = now.max(snapshots.survey(range).await?.at);
        }

        let lead = lead_of(copied_at, now);
        if lead > CLOCK_WAIT_MAX {
            return Ok(Moment { at: now, beginning: Beginning::TooEarly(lead) });
        }

        sleep(lead).await;
        Ok(Moment { at: now.max(copied_at), beginning: Beginning::Recorded })
    }

    /// Begins the history of the shards with these keys. Can be repeated.
    pub async fn begin(self, snapshots: &Snapshots, ranges: &[KeyRange]) -> Result<Beginning> {
        for range in ranges {
            match snapshots.begin_history(range, self.at).await {
                Err(Error::Invalid { field, .. }) if field == BeginHistory::CALL => {
                    return Ok(Beginning::Unsupported);
                }
                begun => begun?,
            }
        }
        Ok(self.beginning)
    }
}

/// How far a timestamp of the other cluster is ahead of one of this cluster.
pub fn lead_of(other: Timestamp, own: Timestamp) -> Duration {
    Duration::from_millis(other.wall_ms().saturating_sub(own.wall_ms()))
}

/// Lets a shard begin with a key, if one can.
async fn split_at(admin: &Admin, key: &Key) -> Result<()> {
    if key.is_empty() {
        return Ok(());
    }
    let shard = admin.reach_timestamp(key.clone(), Timestamp::ZERO, None).await?.shard;
    if shard.range.start == key {
        return Ok(());
    }

    match admin.split_shard(shard.id, key.clone(), None).await {
        // The key is inside a bucket of a hash keyspace, or among the keys of etcd clients.
        Ok(_) | Err(Error::Invalid { .. }) => Ok(()),
        Err(error) => Err(error),
    }
}
