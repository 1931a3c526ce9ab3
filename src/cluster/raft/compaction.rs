//! Compacts the log of a group after a checkpoint. `log_share.rs` and `held_log.rs` decide how much of it stays.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, timeout};

use quorate_storage::machine::Applied;
use quorate_storage::wal::LogSize;

use crate::raft::config::Metrics;
use crate::raft::held_log::{Compaction, SnapshotLimits};
use crate::raft::network::STALLED_AFTER;
use crate::raft::{Group, LogShare};

/// How long a log compaction waits until openraft has recorded the checkpoint. openraft first applies all waiting entries.
const RECORDED_WITHIN: Duration = Duration::from_millis(100);

impl Group {
    /// What this replica has in its log.
    pub fn log_size(&self) -> LogSize {
        self.inner.store.log().size()
    }

    /// Records the position that an engine flush covers, and lets openraft purge the log up to it. `applied`
    /// must have been read before the flush began. Cheap for an idle group.
    pub async fn checkpointed(&self, applied: Applied, share: LogShare) {
        let Some(position) = applied.position else {
            return;
        };
        self.inner.hosted.checkpointed(applied);

        let (entries_kept, bytes_kept) = share.usual_limits(self.inner.kept);
        let spare = self.inner.store.log().purgeable(entries_kept, bytes_kept).min(position.index);
        let recorded = self.record_checkpoint(position.index, spare).await;
        self.compact(spare.min(recorded), share).await;
    }

    /// Lets openraft record the checkpoint as its snapshot, beyond which it purges nothing. Waits briefly if the previous
    /// snapshot ends before the entry `needed`. Returns the last entry of openraft's snapshot.
    async fn record_checkpoint(&self, checkpoint: u64, needed: u64) -> u64 {
        let raft = self.inner.raft();
        let mut metrics = raft.metrics();
        if snapshot_index(&metrics.borrow_watched()) < checkpoint {
            // Requests fail only if the group has stopped; its supervisor handles that.
            let _ = raft.trigger().snapshot().await;
        }

        let recorded = async {
            while snapshot_index(&metrics.borrow_and_update()) < needed && metrics.changed().await.is_ok() {}
        };
        let _ = timeout(RECORDED_WITHIN, recorded).await;
        snapshot_index(&metrics.borrow_watched())
    }

    /// Purges the log up to `spare`, except what other replicas still need.
    async fn compact(&self, mut spare: u64, share: LogShare) {
        let log = self.inner.store.log();
        let held_log = &self.inner.network.held_log;
        let purged = log.state().purged.map_or(0, |purged| purged.index);
        let matched = self.matched_indexes();

        let mut due_at_voters = 0;
        if matched.first().is_some_and(|lowest| *lowest < spare) {
            due_at_voters = log.purgeable(u64::MAX, share.slow_replica_bytes_max(self.inner.kept));
        }
        if let Some(unneeded) = self.last_unneeded(&matched, purged).filter(|unneeded| *unneeded < spare) {
            let (entries_kept, bytes_kept) = share.lagging_limits(self.inner.kept);
            spare = log.purgeable(entries_kept, bytes_kept).clamp(unneeded, spare);
        }

        let upto = spare.min(self.purgeable_beside_snapshots(share).unwrap_or(u64::MAX));
        held_log.record_purged(upto.max(purged));
        if upto <= purged {
            return;
        }

        for index in held_log.compaction_steps(purged, &matched, upto) {
            let _ = self.inner.raft().trigger().purge_log(index).await;
        }
        held_log.record_compaction(Compaction {
            upto,
            due_at_voters: due_at_voters.min(upto),
            last: log.state().last.map_or(0, |last| last.index),
            is_stalled: self.is_stalled(),
        });
    }

    /// The last entry that no replica needs to catch up; `None` if none can use this log.
    fn last_unneeded(&self, matched: &BTreeSet<u64>, purged: u64) -> Option<u64> {
        if self.replica().is_read_replica() {
            return None;
        }
        // A follower may become the leader before an absent replica returns.
        if matched.is_empty() {
            return Some(self.inner.network.held_log.purged_at_leader());
        }

        // A replica that lacks purged entries needs a snapshot anyway. One at 0 has not answered this leader yet.
        matched.iter().copied().find(|matched| *matched == 0 || *matched >= purged)
    }

    /// The last entry that no outgoing snapshot needs; `None` when there is no limit. Cancels the snapshots whose log
    /// is too long.
    fn purgeable_beside_snapshots(&self, share: LogShare) -> Option<u64> {
        let held_log = &self.inner.network.held_log;
        // Most groups send none, and need not count their log.
        held_log.purgeable()?;
        let limits = SnapshotLimits {
            disk_bytes: share.snapshot_bytes_max(self.inner.kept),
            usual_bytes: share.slow_replica_bytes_max(self.inner.kept),
            is_stalled: self.is_stalled(),
        };
        held_log.cancel_beyond(&limits, |bytes| self.inner.store.log().purgeable(u64::MAX, bytes));
        held_log.purgeable()
    }

    /// Whether entries wait for a majority, and none has been applied for a while.
    fn is_stalled(&self) -> bool {
        let has_waiting = self.inner.store.log().state().last > *self.applied().borrow();
        has_waiting
            && Instant::now().checked_sub(STALLED_AFTER).is_some_and(|since| !self.has_changed_since(since))
    }

    /// The last entry that each replica is known to have; empty if this replica does not lead.
    fn matched_indexes(&self) -> BTreeSet<u64> {
        let metrics = self.inner.raft().metrics();
        let metrics = metrics.borrow_watched();
        let replicas = metrics.replication.iter().flatten();
        replicas.map(|(_, matched)| matched.as_ref().map_or(0, |matched| matched.index())).collect()
    }
}

fn snapshot_index(metrics: &Metrics) -> u64 {
    metrics.snapshot.map_or(0, |last| last.index())
}
