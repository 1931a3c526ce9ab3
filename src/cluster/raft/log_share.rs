//! How much of its log a group keeps behind a checkpoint. Pure.
//!
//! The kept log takes disk space and memory, and each start reads it. So while all replicas are up to date, the groups of a
//! node share a small amount. For a replica that lags or is silent, a group keeps up to the size of its shard, beyond which a
//! snapshot costs less. The node limits these long logs together. For a snapshot that is being sent, a leader keeps as much as
//! the disk allows, but for a slow replica no more than a new snapshot would cost.

use quorate_storage::wal::LogSize;

/// What all groups keep together while their followers are up to date.
const SHARED_BYTES: u64 = 128 << 20;
/// The most that they keep for followers that lag. It limits the time of a start.
const NODE_BYTES_MAX: u64 = 4 << 30;
/// The same in entries, each of which takes about 80 bytes of memory.
const NODE_ENTRIES_MAX: u64 = 1_000_000;
/// They take this part of the disk space that would be spare without them. With the obsolete entries between them, that is at
/// most half.
const SPARE_PART: u64 = 3;
/// A long log may have so many times the configured entries for its bytes: entries of 1.6 KiB, by default.
const ENTRIES_FACTOR: u64 = 4;
/// For a snapshot, a leader keeps this part of the size of its shard even on a full disk.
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
    /// The longest log that the node allows one group; `None` without a limit.
    pub longest: Option<LogSize>,
}

impl LogShare {
    /// What the groups of a node with these logs have in common. `segments_bytes` fit into the segments that it may open.
    pub fn of_node(logs: &[LogSize], segments_bytes: u64, spare_disk_bytes: Option<u64>) -> LogShare {
        let kept_bytes: u64 = logs.iter().map(|log| log.bytes).sum();
        let disk_bytes =
            spare_disk_bytes.map_or(u64::MAX, |spare| spare.saturating_add(kept_bytes) / SPARE_PART);
        let node_bytes = NODE_BYTES_MAX.min(segments_bytes).min(disk_bytes);

        let longest = LogSize {
            entries: fair_limit(NODE_ENTRIES_MAX, logs.iter().map(|log| log.entries).collect()),
            bytes: fair_limit(node_bytes, logs.iter().map(|log| log.bytes).collect()),
        };
        LogShare { groups: logs.len(), shard_bytes: 0, spare_disk_bytes, longest: Some(longest) }
    }

    /// The limits while all replicas are up to date. `configured` are those of a small shard that is alone.
    pub(super) fn usual_limits(self, configured: LogLimits) -> LogLimits {
        let (entries, bytes) = configured;
        (entries, bytes.min(SHARED_BYTES / self.groups.max(1) as u64))
    }

    /// The limits for a replica that lags. They are never below the usual ones.
    pub(super) fn lagging_limits(self, configured: LogLimits) -> LogLimits {
        let (entries, bytes) = configured;
        let (_, usual_bytes) = self.usual_limits(configured);
        let longest = self.longest.unwrap_or(LogSize { entries: u64::MAX, bytes: u64::MAX });

        let times = 1 + ENTRIES_FACTOR * self.shard_bytes.saturating_sub(bytes) / bytes.max(1);
        let lagging_entries = entries.saturating_mul(times).min(longest.entries);
        let lagging_bytes = bytes.max(self.shard_bytes).min(longest.bytes);
        (lagging_entries.max(entries), lagging_bytes.max(usual_bytes))
    }

    /// The most bytes that are kept for a snapshot; `None` without a limit. A log as large as the spare space has taken half
    /// of what there was. Some log is always allowed, so that shards can leave a full disk.
    pub(super) fn snapshot_bytes_max(self, configured: LogLimits) -> Option<u64> {
        let (_, bytes) = configured;
        self.spare_disk_bytes.map(|spare| spare.max(bytes).max(self.shard_bytes / SHARD_PART))
    }

    /// The most bytes that are kept for a replica that does not catch up.
    pub(super) fn slow_replica_bytes_max(self, configured: LogLimits) -> u64 {
        let (_, bytes) = configured;
        bytes.max(self.shard_bytes).min(self.snapshot_bytes_max(configured).unwrap_or(u64::MAX))
    }
}

/// The limit for each amount at which their sum is within `total`. What the small ones leave goes to the large ones.
fn fair_limit(total: u64, mut amounts: Vec<u64>) -> u64 {
    amounts.sort_unstable();

    let mut left = total;
    for (smaller, amount) in amounts.iter().enumerate() {
        let share = left / (amounts.len() - smaller) as u64;
        if *amount > share {
            return share;
        }
        left -= amount;
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const CONFIGURED: LogLimits = (10_000, 64 * MIB);

    /// The entries and MiB that a shard keeps for an absent replica, on a node whose logs have these MiB, in entries of 4 KiB.
    fn kept(shard_mib: u64, logs_mib: &[u64], segments_mib: u64, spare_mib: u64) -> (u64, u64) {
        let logs: Vec<_> =
            logs_mib.iter().map(|mib| LogSize { entries: mib * 256, bytes: mib * MIB }).collect();
        let node = LogShare::of_node(&logs, segments_mib * MIB, Some(spare_mib * MIB));
        let (entries, bytes) = LogShare { shard_bytes: shard_mib * MIB, ..node }.lagging_limits(CONFIGURED);
        (entries, bytes / MIB)
    }

    #[test]
    fn many_groups_keep_little_each_while_their_replicas_are_up_to_date() {
        let usual = |groups| {
            LogShare { groups, shard_bytes: 4 << 30, ..LogShare::default() }.usual_limits(CONFIGURED)
        };
        assert_eq!([usual(2), usual(16)], [(10_000, 64 * MIB), (10_000, 8 * MIB)]);
    }

    #[test]
    fn the_log_for_an_absent_replica_grows_with_the_shard() {
        assert_eq!(kept(1, &[1, 10], 30_000, 30_000), (10_000, 64));
        assert_eq!(kept(256, &[1, 10], 30_000, 30_000), (130_000, 256));
        assert_eq!(kept(2_048, &[1, 10], 30_000, 30_000), (1_000_000, 2_048));
    }

    #[test]
    fn long_logs_share_the_segments_and_the_spare_space_of_their_node() {
        let mib = |logs: &[u64], segments, spare| kept(4_096, logs, segments, spare).1;
        assert_eq!(mib(&[10, 1_000], 960, 30_000), 950);
        assert_eq!(mib(&[10, 600, 900], 960, 30_000), 475);
        assert_eq!(mib(&[0, 10], 30_000, 2_990), 1_000);
        assert_eq!(mib(&[0, 1_000], 30_000, 2_000), 1_000, "its own growth does not lower the limit");
        assert_eq!(mib(&[0, 100], 30_000, 0), 64, "the usual log stays");
        assert_eq!(kept(4_096, &[1_000; 8], 30_000, 30_000), (125_000, 512));
    }
}
