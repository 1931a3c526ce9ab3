//! How much of its log a group keeps behind a checkpoint. Pure.
//!
//! The kept log takes disk space, and each start reads it. So all groups of a node share a fixed amount. Only a leader keeps
//! more, for a follower that lags or is silent: the larger the shard, the more a snapshot would cost instead.
//! For a snapshot that is being sent, it keeps as much as the disk allows, but for a slow replica no more than a
//! new snapshot would cost.

/// What all groups keep together while their followers are up to date.
const SHARED_BYTES: u64 = 128 << 20;
/// For a follower that lags, a leader keeps up to this part of the size of its shard.
const SHARD_PART: u64 = 16;

/// A limit of entries, and one of their bytes.
pub(super) type LogLimits = (u64, u64);

/// What the limits of one group depend on.
#[derive(Debug, Clone, Copy, Default)]
pub struct LogShare {
    /// The number of groups on the node.
    pub groups: usize,
    pub shard_bytes: u64,
    /// The free disk space above the reserve, if it is known.
    pub spare_disk_bytes: Option<u64>,
}

impl LogShare {
    /// The usual limits, and those for a follower that lags. `configured` are those of a small shard that is alone.
    pub(super) fn limits(self, configured: LogLimits) -> (LogLimits, LogLimits) {
        let (entries, bytes) = configured;
        let usual = (entries, bytes.min(SHARED_BYTES / self.groups.max(1) as u64));
        let times = (self.shard_bytes / SHARD_PART / bytes.max(1)).max(1);
        (usual, (entries.saturating_mul(times), bytes * times))
    }

    /// The most bytes that are kept for a snapshot; `None` without a limit. A log as large as the spare space has taken half
    /// of what there was. What a lagging follower gets is always allowed, so that shards can leave a full disk.
    pub(super) fn snapshot_bytes_max(self, configured: LogLimits) -> Option<u64> {
        let (_, (_, lagging_bytes)) = self.limits(configured);
        self.spare_disk_bytes.map(|spare| spare.max(lagging_bytes))
    }

    /// The most bytes that are kept for a replica that does not catch up.
    pub(super) fn slow_replica_bytes_max(self, configured: LogLimits) -> u64 {
        let (_, bytes) = configured;
        bytes.max(self.shard_bytes).min(self.snapshot_bytes_max(configured).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_groups_keep_little_each_and_large_shards_keep_more_for_a_follower() {
        let limits = |groups, shard_bytes| {
            LogShare { groups, shard_bytes, spare_disk_bytes: None }.limits((10_000, 64 << 20))
        };
        assert_eq!(limits(2, 1 << 20), ((10_000, 64 << 20), (10_000, 64 << 20)));
        assert_eq!(limits(16, 8 << 30), ((10_000, 8 << 20), (80_000, 512 << 20)));
    }
}
