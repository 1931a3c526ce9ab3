//! The designated successor: the follower that stands for election as soon as its leader is missing.
//!
//! In openraft a follower waits until its leader's lease has ended and then for a random time of about the
//! same length, so that two followers do not split the votes (Ongaro's thesis, section 3.4). But after the
//! lease has ended the old leader cannot serve requests either, so the group would be unavailable for that
//! random time.
//!
//! Therefore all followers compute the same designated successor, and it does not wait. It first sends a
//! pre-vote. The other replicas reject it while the old leader's lease holds, or if the successor lacks
//! entries that they have. In the second case the next replica in the order stands for election, if it is
//! among those that rejected: exactly one, or they would split the votes. In all other cases, for instance
//! when the successor is down as well, openraft's election timeout applies.
//!
//! A restarted leader would stand for election at about the same time, because it has lost its own lease and
//! its election timeout starts anew. It defers for the length of one lease.

use std::collections::BTreeSet;

use tracing::debug;

use quorate_base::types::ReplicaId;
use quorate_base::types::log::Vote;

use crate::raft::heartbeats::send_now;
use crate::raft::{Group, Leadership};

impl Group {
    /// Whether this replica is the designated successor of a missing leader.
    pub(super) fn is_successor_of(&self, leader: ReplicaId) -> bool {
        successors(&self.membership().voters, leader).first() == Some(&self.replica())
    }

    /// Stands for election after rejecting `candidate`, if this replica is next in the order.
    pub(super) fn stand_after(&self, candidate: ReplicaId, leader: ReplicaId) {
        let successors = successors(&self.membership().voters, leader);
        if next(&successors, candidate) == Some(self.replica()) {
            self.stand();
        }
    }

    /// Whether this replica led until its node restarted a moment ago. The other replicas are about to elect
    /// a new leader.
    pub(super) fn defers_election(&self) -> bool {
        let is_unled = *self.leadership().borrow() == Leadership::Following { leader: None };
        let vote = || self.inner.store.log().state().vote;
        is_unled
            && self.time_since_leader_message() < self.lease()
            && is_replaced(vote(), self.replica(), &self.membership().voters)
    }

    /// Sends a pre-vote and stands for election if a majority would elect this replica. openraft does nothing
    /// while the last leader's lease holds. Does not wait.
    pub(super) fn stand(&self) {
        if self.inner.refuses_leadership() {
            return;
        }
        debug!(group = %self.id(), "leader missing, standing for election");
        let raft = self.inner.raft();
        // If the queue is full, openraft's election timeout applies.
        send_now(async move { raft.trigger().elect(true).await });
    }
}

/// The voters that may succeed a leader, in the order in which they stand for election. The order is
/// pseudo-random, so that the groups of a failed node are spread over the other nodes.
fn successors(voters: &[BTreeSet<ReplicaId>], leader: ReplicaId) -> Vec<ReplicaId> {
    let others: BTreeSet<ReplicaId> = voters.iter().flatten().copied().collect();
    let mut successors: Vec<ReplicaId> = others.into_iter().filter(|it| *it != leader).collect();
    successors.sort_by_key(|successor| crc32c::crc32c(&successor.0.to_le_bytes()));
    successors
}

/// Whether a replica that no longer leads was the last known leader, and another voter can be elected.
fn is_replaced(vote: Option<Vote>, replica: ReplicaId, voters: &[BTreeSet<ReplicaId>]) -> bool {
    let has_led = vote.is_some_and(|vote| vote.committed && vote.replica == replica);
    has_led && !successors(voters, replica).is_empty()
}

/// The successor after `candidate`, in a circle.
fn next(successors: &[ReplicaId], candidate: ReplicaId) -> Option<ReplicaId> {
    let index = successors.iter().position(|successor| *successor == candidate)?;
    successors.iter().cycle().nth(index + 1).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successors_are_spread_over_all_voters_except_the_leader() {
        let mut first = [0; 3];
        for group in 0..300 {
            let voters = [0, 1, 2].map(|index| ReplicaId(10 + group * 4 + index));
            let successor = successors(&[voters.into()], voters[0])[0];
            let index = voters.iter().position(|voter| *voter == successor);
            first[index.expect("it is a voter")] += 1;
        }
        assert_eq!(first[0], 0);
        assert!(first[1].min(first[2]) > 100, "{first:?}");
    }

    #[test]
    fn a_single_voter_has_no_successor() {
        let alone = BTreeSet::from([ReplicaId(1)]);
        assert_eq!(successors(&[alone], ReplicaId(1)), []);
    }

    #[test]
    fn a_restarted_leader_is_replaced_unless_it_is_the_only_voter() {
        let vote = |replica, committed| Some(Vote { term: 3, replica: ReplicaId(replica), committed });
        let of = |count| [(1..=count).map(ReplicaId).collect()];
        let me = ReplicaId(1);
        assert!(is_replaced(vote(1, true), me, &of(3)));
        assert!(!is_replaced(vote(1, true), me, &of(1)));
        assert!(!is_replaced(vote(1, false), me, &of(3)));
        assert!(!is_replaced(vote(2, true), me, &of(3)));
        assert!(!is_replaced(None, me, &of(3)));
    }

    #[test]
    fn exactly_one_successor_follows_each_rejected_candidate() {
        let old: BTreeSet<ReplicaId> = (1..=4).map(ReplicaId).collect();
        let new: BTreeSet<ReplicaId> = (2..=5).map(ReplicaId).collect();
        let successors = successors(&[old, new], ReplicaId(1));
        assert_eq!(successors.len(), 4);
        let after: BTreeSet<_> = successors.iter().map(|successor| next(&successors, *successor)).collect();
        assert_eq!(after, successors.iter().copied().map(Some).collect());
        assert_eq!(next(&successors, ReplicaId(1)), None);
    }
}
