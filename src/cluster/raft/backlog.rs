//! The committed entries that a replica has not applied yet: how long they wait, and how many there may be.

use std::sync::Mutex;

use tokio::time::Instant;

use quorate_base::env::sync::Locked;

use crate::raft::Group;
use crate::raft::apply_delay::{ApplyDelay, ApplyTimer};

/// An [`ApplyTimer`] that the log and the state machine of a replica share.
pub(super) struct Backlog {
    opened: Instant,
    timer: Mutex<ApplyTimer>,
}

impl Backlog {
    pub(super) fn new(applied_index: u64) -> Backlog {
        Backlog { opened: Instant::now(), timer: Mutex::new(ApplyTimer::new(applied_index)) }
    }

    pub(super) fn record_commit(&self, index: u64) {
        self.timer.locked().record_commit(index, self.opened.elapsed());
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

    /// Waits while a follower applies late, and more entries wait than its log may keep. Its leader then treats it like any
    /// voter that receives too little (`slow_voter.rs`). Only committed entries make it wait, so it needs no further message to
    /// continue. Cancel-safe.
    pub(super) async fn wait_for_room(&self) {
        let (_, bytes_kept) = self.inner.kept;
        while self.apply_delay().has_backlog {
            let mut applied = self.applied();
            let applied_index = applied.borrow_and_update().map_or(0, |position| position.index);
            let has_room = applied_index >= self.inner.store.log().purgeable(u64::MAX, bytes_kept);
            if has_room || self.check_not_ended().is_err() {
                return;
            }

            // The backlog can also end just before the subscription, and the replica at any time.
            let _ = tokio::time::timeout(self.heartbeat(), applied.changed()).await;
        }
    }
}
