//! A replica that has lost acknowledged entries, as after its machine was put back to a snapshot.
//!
//! Raft assumes that this never happens. Such a replica could help to elect a leader that lacks an acknowledged write.
//!
//! - **A replica that is known to have lost entries neither votes nor stands until it has them again.** It stores that in its
//!   log before it answers. The leader then sends the entries again, or a snapshot.
//! - **Only a rejected heartbeat is proof**, because a heartbeat names a position that this replica has acknowledged to this
//!   leader. Other appends search for the end of the log. The leader follows their rejection with a heartbeat (`acknowledged.rs`).
//! - **A replica whose applied entries contradict its leader is quarantined.** This happens if the loss was not noticed, and the
//!   other voters have continued without these entries.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tracing::error;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::AppendRequest;
use quorate_base::env::tasks::offload;
use quorate_base::injected::is_injected;
use quorate_base::types::Position;

use crate::raft::Group;

impl Group {
    /// Whether the replica lacks entries that it has acknowledged.
    pub fn has_lost_entries(&self) -> bool {
        self.inner.store.log().lost().is_some()
    }

    /// Records that the replica has rejected a heartbeat of the leader of `term`. Durable on return.
    pub(super) async fn record_loss(&self, acknowledged: Position, term: u64) -> Result<()> {
        if is_injected("lost-entries-ignored") {
            return Ok(());
        }

        let log = self.inner.store.log();
        // The outdated log can have discarded entries of a later term than `acknowledged`, but none of this leader.
        let needed = acknowledged.max(Position { term, index: 0 });
        if !self.has_lost_entries() {
            error!(
                group = %self.id(), replica = %self.replica(), %acknowledged,
                "replica has lost acknowledged entries, as after a restore of its disk; it does not vote until it has them again"
            );
        }

        let stored = log.mark_lost(needed).await;
        stored.map_err(|error| Error::unavailable(self.id(), error.to_string()))
    }

    /// Quarantines the replica if the request shows that the group has replaced an entry that was applied here.
    pub(super) async fn check_applied_entries(&self, request: &AppendRequest) {
        let Some(applied) = *self.applied().borrow() else { return };
        // A replaced leader can have entries that were never committed.
        let is_of_leader = || self.term().is_ok_and(|term| request.vote.term >= term);
        if !contradicts(request, applied) || !is_of_leader() || self.inner.has_diverged.load(Ordering::SeqCst)
        {
            return;
        }

        error!(
            group = %self.id(), replica = %self.replica(), %applied,
            "the group has lost entries that this replica has applied; the disk of another voter was probably restored"
        );
        let hosted = Arc::clone(&self.inner.hosted);
        // An error ends the process.
        let _ = offload(move || hosted.on_machine(|machine| machine.quarantine_diverged())).await;
        self.inner.has_diverged.store(true, Ordering::SeqCst);
    }
}

/// Whether the sender has an entry of a later term at or before the applied index.
fn contradicts(request: &AppendRequest, applied: Position) -> bool {
    let positions = request.previous.into_iter().chain(request.entries.iter().map(|entry| entry.position));
    positions
        .take_while(|position| position.index <= applied.index)
        .any(|position| position.term > applied.term)
}
