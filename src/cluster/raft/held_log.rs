//! The log that a leader keeps for the transfers to other replicas, and its limits.
//!
//! The log after a snapshot is kept while the snapshot is sent, and a little longer. Otherwise, under continuous writes, the
//! receiver would need another snapshot as soon as it has this one. openraft also keeps the entries that a stream of appends
//! has not delivered yet. A slow read replica must not fill the leader's disk in either way.

use std::collections::BTreeMap;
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
use quorate_base::types::{Position, ReplicaId};

/// How long the log after a snapshot is kept once the snapshot is sent: the receiver continues from there.
const LINGER: Duration = Duration::from_secs(30);
/// The pause after a cancelled snapshot for a read replica. It doubles with each further one.
const PAUSE_MIN: Duration = Duration::from_secs(5);
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// The transfers of one leader that need its log.
#[derive(Default)]
pub(super) struct HeldLog {
    snapshots: Mutex<Vec<Held>>,
    /// The pause after the last snapshot for a read replica, if that was cancelled.
    pauses: Mutex<BTreeMap<ReplicaId, Duration>>,
    /// Changes with each log compaction, and has its last entry.
    compactions: watch::Sender<u64>,
}

struct Held {
    index: u64,
    to: ReplicaId,
    /// `None` while the snapshot is being sent.
    until: Option<Instant>,
    cancel: CancellationToken,
}

impl HeldLog {
    /// Keeps the log after the position of a snapshot until the guard is dropped, and for [`LINGER`] longer.
    pub(super) fn hold(self: &Arc<Self>, position: Option<Position>, to: ReplicaId) -> SnapshotHold {
        let index = position.map_or(0, |position| position.index);
        let cancelled = CancellationToken::new();
        self.snapshots.locked().push(Held { index, to, until: None, cancel: cancelled.clone() });
        SnapshotHold { log: Arc::clone(self), index, to, cancelled }
    }

    /// Cancels the snapshots that need the entry which `first_kept` returns for their receiver, and releases their log at once.
    pub(super) fn cancel_before(&self, first_kept: impl Fn(ReplicaId) -> u64) {
        let mut snapshots = self.snapshots.locked();
        snapshots
            .extract_if(.., |held| held.index < first_kept(held.to))
            .for_each(|held| held.cancel.cancel());
    }

    /// The last entry that may be purged; `None` when there is no limit.
    pub(super) fn purgeable(&self) -> Option<u64> {
        let mut snapshots = self.snapshots.locked();
        snapshots.retain(|held| held.until.is_none_or(|until| Instant::now() < until));
        snapshots.iter().map(|held| held.index).min()
    }

    /// Records a cancelled snapshot, and returns the pause before the next one.
    pub(super) fn record_cancelled(&self, to: ReplicaId) -> Duration {
        if !to.is_read_replica() {
            return Duration::ZERO;
        }
        let mut pauses = self.pauses.locked();
        *pauses.entry(to).and_modify(|pause| *pause = PAUSE_MAX.min(2 * *pause)).or_insert(PAUSE_MIN)
    }

    pub(super) fn record_sent(&self, to: ReplicaId) {
        self.pauses.locked().remove(&to);
    }

    /// Records that the log is to be compacted up to this entry.
    pub(super) fn record_compaction(&self, index: u64) {
        self.compactions.send_replace(index);
    }

    /// The answers of a read replica that has the entries up to `matched`. They end with an error when a log compaction includes
    /// entries that it lacks. openraft then compacts the log, and sends a snapshot.
    pub(super) fn until_compacted(
        &self,
        answers: BoxStream<'static, Result<AppendResponse>>,
        matched: u64,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        let state = Some((answers, matched, self.compactions.subscribe()));
        let answers = stream::unfold(state, async |state| {
            let (mut answers, mut matched, mut compactions) = state?;
            // Both branches are cancel-safe.
            let answer = loop {
                tokio::select! {
                    biased;
                    Ok(()) = compactions.changed() => if *compactions.borrow() > matched {
                        let error = Error::unavailable("the read replica", "it lags behind the log that is kept");
                        return Some((Err(error), None));
                    },
                    answer = answers.next() => break answer?,
                }
            };
            if let Ok(AppendResponse::Matched(Some(position))) = &answer {
                matched = position.index;
            }
            Some((answer, Some((answers, matched, compactions))))
        });
        answers.boxed()
    }
}

pub(super) struct SnapshotHold {
    log: Arc<HeldLog>,
    index: u64,
    to: ReplicaId,
    /// The log is no longer kept.
    pub(super) cancelled: CancellationToken,
}

impl Drop for SnapshotHold {
    fn drop(&mut self) {
        let mut snapshots = self.log.snapshots.locked();
        let is_own = |held: &&mut Held| (held.index, held.to, held.until) == (self.index, self.to, None);
        if let Some(held) = snapshots.iter_mut().find(is_own) {
            held.until = Some(Instant::now() + LINGER);
        }
    }
}
