//! Lets the history of keys begin anew, before a cluster takes them over from another one.
//!
//! Clients of the other cluster come with positions of watches and with ids of writes to repeat. This cluster would accept
//! both, and then omit deletions or apply a write twice. After the beginning it refuses them.

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::BeginHistory;
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_client::{Admin, Kv, Snapshots};

/// How long a beginning waits for the clock of the other cluster. A wrong clock must not prevent a promotion.
const CLOCK_WAIT_MS_MAX: u64 = 5_000;

/// Whether a history has begun.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum Beginning {
    Recorded,
    /// A node has an earlier release. An unfinished upgrade must not prevent a restore or a promotion.
    Unsupported,
}

/// Begins the history of these keys now, and not before `copied_at`, the time of the state that the other cluster has passed on.
/// Can be repeated.
pub async fn begin(kv: &Kv, admin: &Admin, ranges: &[KeyRange], copied_at: Timestamp) -> Result<Beginning> {
    let snapshots = Snapshots::new(kv.clone(), admin.clone());
    for range in ranges {
        // A shard has one beginning, and the watches of other keys must continue.
        for border in std::iter::once(&range.start).chain(&range.end) {
            split_at(admin, border).await?;
        }
    }

    // One timestamp for all shards, so that a watch of several of them has no position in between.
    let mut now = Timestamp::ZERO;
    for range in ranges {
        now = now.max(snapshots.survey(range).await?.at);
    }
    let at = copied_at.clamp(now, Timestamp::from_wall(now.wall_ms() + CLOCK_WAIT_MS_MAX));

    for range in ranges {
        match snapshots.begin_history(range, at).await {
            Err(Error::Invalid { field, .. }) if field == BeginHistory::CALL => {
                return Ok(Beginning::Unsupported);
            }
            begun => begun?,
        }
    }
    Ok(Beginning::Recorded)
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
