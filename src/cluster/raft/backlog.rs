//! The committed entries that a replica has not applied yet: how long they wait, and how many there may be.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use tokio::time::{Instant, timeout};

use quorate_api::wire::request::AppendRequest;
use quorate_base::env::sync::Locked;
use quorate_base::types::Position;
use quorate_base::types::log::LogEntry;

use crate::raft::Group;
use crate::raft::apply_delay::{ApplyDelay, ApplyTimer};

/// An [`ApplyTimer`] that the log and the state machine of a replica share.
pub(super) struct Backlog {
    opened: Instant,
    timer: Mutex<ApplyTimer>,
    worked_us: AtomicU64,
}

impl Backlog {
    pub(super) fn new(applied_index: u64) -> Backlog {
        Backlog {
            opened: Instant::now(),
            timer: Mutex::new(ApplyTimer::new(applied_index)),
            worked_us: AtomicU64::new(0),
        }
    }

    pub(super) fn record_commit(&self, index: u64) {
        self.timer.locked().record_commit(index, self.opened.elapsed());
    }

    pub(super) fn record_work(&self, time: Duration) {
        self.worked_us.fetch_add(time.as_micros() as u64, Ordering::Relaxed);
    }

    fn is_waiting(&self) -> bool {
        self.timer.locked().is_waiting()
    }

    pub(super) fn record_applied(&self, index: u64) {
        self.timer.locked().record_applied(index, self.opened.elapsed());
    }
}

impl Group {
    /// How long this replica takes at present to apply a committed entry.
    pub fn apply_delay(&self) -> ApplyDelay {
        let backlog = &self.inner.hosted.backlog;
        backlog.timer.locked().delay(backlog.opened.elapsed())
    }

    /// Whether a read would probably wait long for the entries that are not applied.
    pub fn applies_slowly(&self) -> bool {
        let backlog = &self.inner.hosted.backlog;
        backlog.timer.locked().is_slow(backlog.opened.elapsed())
    }

    /// An entry of the log, unless it would have to be read from the disk. It may not be committed.
    pub fn entry_in_memory(&self, index: u64) -> Option<LogEntry> {
        let log = self.inner.store.log();
        let range = index..index + 1;
        if log.is_cached(&range) { log.read(range, usize::MAX).ok()?.pop() } else { None }
    }

    /// Returns when the log has an entry with the index of `position`, or has failed. Cancel-safe.
    pub async fn wait_logged(&self, position: Position) {
        let _ = self.inner.store.log().synced(position.index).await;
    }

    /// The time that this replica has spent applying since the last call, including its reads from the disk.
    pub fn take_apply_time(&self) -> Duration {
        Duration::from_micros(self.inner.hosted.backlog.worked_us.swap(0, Ordering::Relaxed))
    }

    /// Holds back the requests of the leader while more entries wait than the log may keep. The leader then treats this
    /// replica like any that receives too little (`slow_voter.rs`).
    pub(super) fn within_backlog_limit(
        &self,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, AppendRequest> {
        let limited = stream::unfold(
            (self.clone(), requests, 0),
            async |(group, mut requests, mut unchecked_bytes)| {
                let request = requests.next().await?;
                let (_, bytes_kept) = group.inner.kept;
                if unchecked_bytes >= portion_bytes(bytes_kept) {
                    // Earlier requests may still be on their way to the log, which counts only synced entries.
                    let previous = request.previous.map_or(0, |previous| previous.index);
                    let _ = timeout(group.heartbeat(), group.inner.store.log().synced(previous)).await;
                    unchecked_bytes = 0;
                }
                if unchecked_bytes == 0 && !request.entries.is_empty() {
                    group.wait_for_room().await;
                }

                unchecked_bytes +=
                    request.entries.iter().map(|entry| entry.payload.bytes().len()).sum::<usize>();
                Some((request, (group, requests, unchecked_bytes)))
            },
        );
        limited.boxed()
    }

    /// Only committed entries make it wait, so it needs no further message to continue. Cancel-safe.
    async fn wait_for_room(&self) {
        let (_, bytes_kept) = self.inner.kept;
        let mut applied = self.applied();
        while self.inner.hosted.backlog.is_waiting() && self.check_not_ended().is_ok() {
            let applied_index = applied.borrow_and_update().map_or(0, |position| position.index);
            if applied_index >= self.inner.store.log().purgeable(u64::MAX, bytes_kept) {
                return;
            }

            // The replica can end without a change.
            let _ = timeout(self.heartbeat(), applied.changed()).await;
        }
    }
}

/// A follower checks its backlog each time it has received this much. So a message must not be larger.
pub(super) fn portion_bytes(bytes_kept: u64) -> usize {
    (bytes_kept / 8).max(1) as usize
}
