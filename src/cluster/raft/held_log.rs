//! The log that a leader keeps for the transfers to other replicas, and its limits.
//!
//! The log after a snapshot is kept while the snapshot is sent, and a little longer. Otherwise, under continuous writes, the
//! receiver would need another snapshot as soon as it has this one. openraft also keeps the entries that a stream of appends
//! has not delivered yet. A slow replica must not fill the leader's disk in either way. So its transfer is ended, and its next
//! snapshot begins after a pause. `slow_voter.rs` decides that for a voter. No voter counts as slow while its group
//! waits for a majority.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::AppendResponse;
use quorate_base::env::sync::Locked;
use quorate_base::injected::is_injected;
use quorate_base::types::{Position, ReplicaId};

use crate::raft::slow_voter::{Lag, Transfer};

/// How long the log after a snapshot is kept once the snapshot is sent: the receiver continues from there.
const LINGER: Duration = Duration::from_secs(30);
/// The first pause before a snapshot for a replica that was too slow. It doubles each time.
const PAUSE_MIN: Duration = Duration::from_secs(5);
const READ_REPLICA_PAUSE_MAX: Duration = Duration::from_secs(600);
/// Shorter, because the group has one copy less meanwhile.
const VOTER_PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long after its pause a replica counts as slow.
const SLOW_REPLICA_EXPIRY: Duration = Duration::from_secs(600);

/// The transfers of one leader that need its log.
#[derive(Default)]
pub(super) struct HeldLog {
    pins: Mutex<Vec<LogPin>>,
    slow_replicas: Mutex<BTreeMap<ReplicaId, SlowReplica>>,
    /// Changes with each log compaction.
    compactions: watch::Sender<Compaction>,
    /// The last entry of the compaction that openraft was last asked for.
    requested_upto: Mutex<u64>,
    /// The last entry that this replica no longer keeps. As a leader, it tells its followers.
    purged: AtomicU64,
    /// What its leader has last told it; 0 until then.
    purged_at_leader: AtomicU64,
}

/// Keeps the entries after `index` for the receiver of a snapshot.
struct LogPin {
    index: u64,
    to: ReplicaId,
    began: Instant,
    progress: watch::Receiver<SnapshotProgress>,
    /// `None` while the snapshot is being sent.
    expires_at: Option<Instant>,
    cancel: CancellationToken,
}

/// How much of a snapshot the receiver has taken, and how long the sender has waited for that.
#[derive(Clone, Copy, Default)]
pub(super) struct SnapshotProgress {
    pub(super) bytes: u64,
    waited: Duration,
    /// `None` while the sender is not ready to send more.
    waiting_since: Option<Instant>,
}

impl SnapshotProgress {
    /// The sender has offered these further bytes, and waits for the receiver.
    pub(super) fn offer(&mut self, bytes: usize) {
        self.bytes += bytes as u64;
        self.waiting_since = Some(Instant::now());
    }

    /// The receiver has asked for more.
    pub(super) fn end_wait(&mut self) {
        self.waited += self.current_wait();
        self.waiting_since = None;
    }

    /// The length of the present wait.
    pub(super) fn current_wait(&self) -> Duration {
        self.waiting_since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

/// A replica whose transfer was ended because it was too slow.
struct SlowReplica {
    detected_at: Instant,
    pause: Duration,
    /// Whether the pause has yet to begin.
    is_pause_due: bool,
}

/// A log compaction that openraft was asked for.
#[derive(Clone, Copy, Default)]
pub(super) struct Compaction {
    /// Its last entry.
    pub(super) upto: u64,
    /// The log is too long for a voter that lacks this entry.
    pub(super) due_at_voters: u64,
    /// The end of the log.
    pub(super) last: u64,
    /// Whether the group waits for a majority. It may need any voter then.
    pub(super) is_stalled: bool,
}

/// The most bytes of log that are kept after a snapshot.
pub(super) struct SnapshotLimits {
    /// For any receiver; `None` without a limit.
    pub(super) disk_bytes: Option<u64>,
    /// The limit for a read replica, and the lowest limit for a slow voter.
    pub(super) usual_bytes: u64,
    /// As in [`Compaction`].
    pub(super) is_stalled: bool,
}

impl HeldLog {
    /// Keeps the log after the position of a snapshot until the guard is dropped, and for [`LINGER`] longer.
    pub(super) fn pin(
        self: &Arc<Self>,
        position: Option<Position>,
        to: ReplicaId,
        progress: watch::Receiver<SnapshotProgress>,
    ) -> LogPinGuard {
        let index = position.map_or(0, |position| position.index);
        let cancelled = CancellationToken::new();
        let pin = LogPin {
            index,
            to,
            began: Instant::now(),
            progress,
            expires_at: None,
            cancel: cancelled.clone(),
        };

        self.pins.locked().push(pin);
        LogPinGuard { log: Arc::clone(self), index, to, cancelled }
    }

    /// Cancels the snapshots whose log is too long, and releases that log at once. `first_kept` returns the entry after which
    /// the log has a given size.
    pub(super) fn cancel_beyond(&self, limits: &SnapshotLimits, first_kept: impl Fn(u64) -> u64) {
        self.pins.locked().retain(|pin| {
            let exceeds = |bytes: Option<u64>| bytes.is_some_and(|bytes| pin.index < first_kept(bytes));
            let is_slow = exceeds(self.slow_threshold_bytes(pin, limits));
            if is_slow && pin.expires_at.is_none() {
                self.record_slow(pin.to);
            }

            let is_kept = !is_slow && !exceeds(limits.disk_bytes);
            if !is_kept {
                pin.cancel.cancel();
            }
            is_kept
        });
    }

    /// The receiver of a snapshot is too slow if more log than this is kept for it; `None` without a limit.
    fn slow_threshold_bytes(&self, pin: &LogPin, limits: &SnapshotLimits) -> Option<u64> {
        if pin.to.is_read_replica() {
            return Some(limits.usual_bytes);
        }

        let progress = *pin.progress.borrow();
        let transfer = Transfer {
            age: pin.began.elapsed(),
            waited: progress.waited + progress.current_wait(),
            taken_bytes: progress.bytes,
            idle: progress.current_wait(),
            has_ended: pin.expires_at.is_some(),
            was_slow: self.last_pause(pin.to).is_some(),
        };

        // A group that waits for a majority may need this voter, however slow it is.
        transfer.log_bytes_max(limits.usual_bytes).filter(|_| !limits.is_stalled)
    }

    /// The last entry that may be purged; `None` when there is no limit.
    pub(super) fn purgeable(&self) -> Option<u64> {
        let mut pins = self.pins.locked();
        pins.retain(|pin| pin.expires_at.is_none_or(|expires_at| Instant::now() < expires_at));
        pins.iter().map(|pin| pin.index).min()
    }

    /// The pause before the next snapshot, if the replica was too slow for its last transfer.
    pub(super) fn take_pause(&self, to: ReplicaId) -> Option<Duration> {
        let mut slow_replicas = self.slow_replicas.locked();
        let slow = slow_replicas.get_mut(&to)?;
        if !slow.is_pause_due {
            return None;
        }

        slow.is_pause_due = false;
        Some(slow.pause)
    }

    fn record_slow(&self, to: ReplicaId) {
        let pause_max = if to.is_read_replica() { READ_REPLICA_PAUSE_MAX } else { VOTER_PAUSE_MAX };
        let pause = self.last_pause(to).map_or(PAUSE_MIN, |pause| pause_max.min(2 * pause));

        let slow = SlowReplica { detected_at: Instant::now(), pause, is_pause_due: true };
        self.slow_replicas.locked().insert(to, slow);
    }

    fn last_pause(&self, to: ReplicaId) -> Option<Duration> {
        let mut slow_replicas = self.slow_replicas.locked();
        slow_replicas.retain(|_, slow| slow.detected_at.elapsed() < slow.pause + SLOW_REPLICA_EXPIRY);
        slow_replicas.get(&to).map(|slow| slow.pause)
    }

    /// Splits a compaction up to `upto` into the requests to make, in order. `matched` has the last entry of
    /// each replica.
    ///
    /// openraft purges nothing until a replica that receives entries has all entries of the highest request.
    /// So the first steps purge what the lagging replicas already have. A request that still waits for such a
    /// replica is not raised, or the replica might never reach it.
    pub(super) fn compaction_steps(&self, purged: u64, matched: &BTreeSet<u64>, upto: u64) -> Vec<u64> {
        let mut requested_upto = self.requested_upto.locked();

        // A replica that lacks purged entries needs a snapshot anyway.
        let lagging = || matched.range(purged..upto).copied();
        let steps = if lagging().any(|matched| matched < *requested_upto) {
            vec![upto.min(*requested_upto)]
        } else {
            lagging().chain([upto]).collect()
        };

        *requested_upto = steps[steps.len() - 1];
        steps
    }

    pub(super) fn record_purged(&self, index: u64) {
        self.purged.store(index, Ordering::Relaxed);
    }

    pub(super) fn purged(&self) -> u64 {
        self.purged.load(Ordering::Relaxed)
    }

    pub(super) fn record_purged_at_leader(&self, index: u64) {
        self.purged_at_leader.store(index, Ordering::Relaxed);
    }

    pub(super) fn purged_at_leader(&self) -> u64 {
        self.purged_at_leader.load(Ordering::Relaxed)
    }

    pub(super) fn record_compaction(&self, compaction: Compaction) {
        self.compactions.send_replace(compaction);
    }

    /// The answers of a replica that has the entries up to `matched`. They end with an error when a log compaction must no
    /// longer wait for the replica. openraft then compacts the log, and sends a snapshot.
    pub(super) fn until_compacted(
        self: Arc<Self>,
        answers: BoxStream<'static, Result<AppendResponse>>,
        to: ReplicaId,
        matched: u64,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        let compactions = self.compactions.subscribe();
        let follower = Follower { log: self, to, matched, opened: Instant::now(), lag: Lag::default() };

        let answers = stream::unfold(Some((answers, compactions, follower)), async |state| {
            let (mut answers, mut compactions, mut follower) = state?;

            // Both branches are cancel-safe.
            let answer = loop {
                tokio::select! {
                    biased;
                    Ok(()) = compactions.changed() => if follower.is_left_behind(*compactions.borrow()) {
                        let error = Error::unavailable(follower.to, "it lags behind the log that is kept");
                        return Some((Err(error), None));
                    },
                    answer = answers.next() => break answer?,
                }
            };

            if let Ok(AppendResponse::Matched(Some(position))) = &answer {
                follower.matched = position.index;
            }
            Some((answer, Some((answers, compactions, follower))))
        });
        answers.boxed()
    }
}

/// The receiver of a stream of appends.
struct Follower {
    log: Arc<HeldLog>,
    to: ReplicaId,
    matched: u64,
    opened: Instant,
    lag: Lag,
}

impl Follower {
    fn is_left_behind(&mut self, compaction: Compaction) -> bool {
        if self.to.is_read_replica() {
            return self.matched < compaction.upto;
        }
        if is_injected("log-kept-for-slow-voter") {
            return false;
        }

        let missing_entries = if self.matched < compaction.due_at_voters {
            Some(compaction.last.saturating_sub(self.matched))
        } else {
            None
        };
        let is_slow = self.lag.record(missing_entries, self.opened.elapsed()) && !compaction.is_stalled;
        if is_slow {
            self.log.record_slow(self.to);
        }
        is_slow
    }
}

/// Lives while a snapshot is sent. Its pin expires [`LINGER`] after the drop.
pub(super) struct LogPinGuard {
    log: Arc<HeldLog>,
    index: u64,
    to: ReplicaId,
    /// Cancelled when the log has become too long and is no longer kept.
    pub(super) cancelled: CancellationToken,
}

impl Drop for LogPinGuard {
    fn drop(&mut self) {
        let mut pins = self.log.pins.locked();
        let is_own = |pin: &&mut LogPin| (pin.index, pin.to, pin.expires_at) == (self.index, self.to, None);
        if let Some(pin) = pins.iter_mut().find(is_own) {
            pin.expires_at = Some(Instant::now() + LINGER);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_compaction_that_waits_for_a_lagging_replica_is_not_raised() {
        let log = HeldLog::default();
        assert_eq!(log.compaction_steps(10, &[20].into(), 50), [20, 50]);
        assert_eq!(log.compaction_steps(20, &[40].into(), 70), [50]);
        assert_eq!(log.compaction_steps(50, &[60].into(), 90), [60, 90]);
        assert_eq!(log.compaction_steps(90, &[60].into(), 110), [110], "it needs a snapshot anyway");
        assert_eq!(log.compaction_steps(110, &[60, 120].into(), 150), [120, 150], "a second replica lags");
    }
}
