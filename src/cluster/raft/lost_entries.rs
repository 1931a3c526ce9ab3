//! A replica that has lost acknowledged entries, as after its machine was put back to a snapshot.
//!
//! Raft assumes that this never happens. Such a replica could help to elect a leader that lacks an acknowledged write.
//!
//! - **A replica that is known to have lost entries does not stand until it has them again, and votes only for a candidate that
//!   has them.** It stores that in its log before it answers. The leader then sends the entries again, or a snapshot.
//! - **A starting node asks the others what it has acknowledged**, before it opens a replica (`node/members/introductions.rs`).
//!   A leader without a majority pauses its heartbeats, so two restored voters could otherwise elect one of themselves.
//! - **Later, only a rejected heartbeat is proof**, because a heartbeat names a position that this replica has acknowledged to this
//!   leader. Other appends search for the end of the log. The leader follows their rejection with a heartbeat (`acknowledged.rs`).
//! - **A replica whose applied entries contradict its leader is quarantined.** This happens if the loss was not noticed, and the
//!   other voters have continued without these entries. So is a former leader whose term has got another leader.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tracing::error;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::AppendRequest;
use quorate_base::env::tasks::offload;
use quorate_base::injected::is_injected;
use quorate_base::types::log::{Acknowledgement, Vote};
use quorate_base::types::{GroupId, Position};
use quorate_storage::wal::ReplicaLog;

use crate::raft::Group;

impl Group {
    /// Whether the replica lacks entries that it has acknowledged.
    pub fn has_lost_entries(&self) -> bool {
        self.lost_up_to().is_some()
    }

    /// The position that its log must reach again, and that of a candidate too.
    pub fn lost_up_to(&self) -> Option<Position> {
        self.inner.store.log().lost()
    }

    /// Records that the replica has rejected a heartbeat of the leader of `term`. Durable on return.
    pub(super) async fn record_loss(&self, position: Position, term: u64) -> Result<()> {
        let acknowledged = Acknowledgement { replica: self.replica(), term, position };
        mark(self.id(), self.inner.store.log(), acknowledged).await
    }

    /// Quarantines the replica if the request shows that the group has replaced an entry that was applied here.
    pub(super) async fn check_applied_entries(&self, request: &AppendRequest) {
        let Some(applied) = *self.applied().borrow() else { return };
        // A replaced leader can have entries that were never committed.
        let is_of_leader = || self.term().is_ok_and(|term| request.vote.term >= term);
        let has_diverged =
            (contradicts(request, applied) && is_of_leader()) || self.has_led_term_of(request.vote);
        if !has_diverged || self.inner.has_diverged.load(Ordering::SeqCst) {
            return;
        }

        error!(
            group = %self.id(), replica = %self.replica(), %applied,
            "the group has lost entries that this replica has applied; the disk of another voter was probably restored"
        );
        self.quarantine().await;
    }

    /// Whether this replica has led the term of another leader, and no longer does. A voter has then forgotten its vote. The
    /// entries of both leaders have the same positions, and openraft would never answer the other one.
    fn has_led_term_of(&self, leader: Vote) -> bool {
        let own = Vote { replica: self.replica(), committed: true, ..leader };
        leader.committed && self.inner.store.log().state().vote == Some(own) && self.leading().is_err()
    }

    /// Marks the state of the replica as different from that of the others, so that the replica is rebuilt.
    pub async fn quarantine(&self) {
        self.refuse_leadership();
        let hosted = Arc::clone(&self.inner.hosted);
        // An error ends the process.
        let _ = offload(move || hosted.on_machine(|machine| machine.quarantine_diverged())).await;
        self.inner.has_diverged.store(true, Ordering::SeqCst);
    }
}

/// Marks a replica that is not open yet, if it lacks what it has acknowledged before the start of its node. Durable on return.
pub async fn check_acknowledged(
    group: GroupId,
    log: &ReplicaLog,
    applied: Option<Position>,
    acknowledged: Acknowledgement,
) -> Result<()> {
    let state = log.state();
    let term = state.vote.map_or(0, |vote| vote.term);
    if is_lost(acknowledged, term, state.last.max(applied)) {
        mark(group, log, acknowledged).await?;
    }
    Ok(())
}

/// Whether a replica with this term and last entry lacks what it has acknowledged. In a later term, a leader may have removed that.
fn is_lost(acknowledged: Acknowledgement, term: u64, last: Option<Position>) -> bool {
    term <= acknowledged.term && last < Some(acknowledged.position)
}

async fn mark(group: GroupId, log: &ReplicaLog, acknowledged: Acknowledgement) -> Result<()> {
    if is_injected("lost-entries-ignored") {
        return Ok(());
    }

    let Acknowledgement { replica, term, position } = acknowledged;
    if log.lost().is_none() {
        error!(
            %group, %replica, acknowledged = %position,
            "replica has lost acknowledged entries, as after a restore of its disk; it votes only for a replica that has them"
        );
    }

    // The outdated log can have discarded entries of a later term than `position`, but none of this leader.
    let stored = log.mark_lost(position.max(Position { term, index: 0 })).await;
    stored.map_err(|error| Error::unavailable(group, error.to_string()))
}

/// Whether the sender has an entry of a later term at or before the applied index.
fn contradicts(request: &AppendRequest, applied: Position) -> bool {
    let positions = request.previous.into_iter().chain(request.entries.iter().map(|entry| entry.position));
    positions
        .take_while(|position| position.index <= applied.index)
        .any(|position| position.term > applied.term)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::ReplicaId;

    #[test]
    fn a_shorter_log_is_a_loss_unless_a_later_leader_may_have_cut_it() {
        let at = |term, index| Position { term, index };
        let acknowledged = Acknowledgement { replica: ReplicaId(1), term: 3, position: at(3, 9) };
        for (term, last, expected) in [
            (3, Some(at(3, 9)), false),
            (3, Some(at(3, 8)), true),
            (2, Some(at(2, 20)), true),
            (0, None, true),
            (4, Some(at(3, 5)), false),
        ] {
            assert_eq!(is_lost(acknowledged, term, last), expected, "{term}, {last:?}");
        }
    }
}
