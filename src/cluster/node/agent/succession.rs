//! Decides when a leader transfers its role without an order of placement, and to which voter. Pure.
//!
//! Raft keeps a leader as long as its followers hear it. But it also needs links to all other nodes, for forwarded requests and
//! for writes to several shards, and it must sync and apply in time. Placement cannot ensure that: it may be paused, or
//! have such a leader itself.
//!
//! This is only a preference: without a better voter, the leader stays. The leadership does not go back and forth, because
//! both this leader and the transfers of placement follow one order, [`Candidates::is_better`].

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::wire::request::Fitness;
use quorate_base::types::NodeId;

use crate::raft::{ApplyDelay, LATE_FROM};

/// A leader is slow when its entries have been late for this long.
const LATE_FOR_MAX: Duration = Duration::from_secs(2);
/// A successor must be this many times as fast.
const FASTER_TIMES: u32 = 5;
/// With this delay, the first attempts of clients time out. Such a leader is worse than one that some nodes cannot call.
pub(super) const STALLED_FROM: Duration = Duration::from_secs(2);
const SATURATED_PERCENT: u64 = 90;
/// Saturated processors explain delays up to this one. They are left to placement, since the load would follow the leadership.
const SATURATED_DELAY_MAX: Duration = Duration::from_secs(4);

/// Whether a leader should look for a faster voter.
pub(super) fn is_slow(apply: ApplyDelay, sync: Duration, processor_percent: Option<u64>) -> bool {
    let is_saturated = processor_percent.is_some_and(|percent| percent >= SATURATED_PERCENT);
    let is_explained = is_saturated && sync < LATE_FROM && apply.latest < SATURATED_DELAY_MAX;
    apply.late_for >= LATE_FOR_MAX && !is_explained
}

/// Why a leader looks for a successor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    Slow,
    Unreachable,
}

/// What the leader of a group knows about its possible successors.
pub(super) struct Candidates {
    pub(super) leader: NodeId,
    /// The nodes of all voters.
    pub(super) voters: Vec<NodeId>,
    /// All nodes that answer the leader, and the leader itself.
    pub(super) nodes: BTreeMap<NodeId, Fitness>,
}

impl Candidates {
    /// The voters that should lead instead of the leader, the best first.
    pub(super) fn successors(&self, reason: Reason) -> Vec<NodeId> {
        let mut successors = self.voters.clone();
        successors.retain(|voter| self.is_better(*voter, self.leader) && self.can_be_elected(*voter));
        if reason == Reason::Unreachable {
            successors.retain(|voter| self.has_better_links(*voter, self.leader));
        }

        successors.sort_by_key(|voter| {
            let fitness = &self.nodes[voter];
            (fitness.broken_links, fitness.delay() >= LATE_FROM)
        });
        successors
    }

    /// Whether one node would be a clearly better leader than another. Links count more than speed, unless a node is stalled.
    pub(super) fn is_better(&self, one: NodeId, other: NodeId) -> bool {
        let (Some(of_one), Some(of_other)) = (self.nodes.get(&one), self.nodes.get(&other)) else {
            return false;
        };
        if of_one.avoids_leadership {
            return false;
        }

        let is_slower = |slow: &Fitness, fast: &Fitness, from: Duration| {
            slow.delay() >= from.max(fast.delay().saturating_mul(FASTER_TIMES))
        };
        if is_slower(of_other, of_one, STALLED_FROM) {
            return true;
        }
        if self.has_better_links(one, other) {
            return !is_slower(of_one, of_other, STALLED_FROM);
        }
        is_slower(of_other, of_one, LATE_FROM) && !self.has_better_links(other, one)
    }

    /// Whether a voter would be a better leader if it did not report a stall.
    pub(super) fn is_only_stalled(&self, voter: NodeId) -> bool {
        self.nodes.get(&voter).is_some_and(|fitness| fitness.apply >= STALLED_FROM)
            && self.has_better_links(voter, self.leader)
    }

    /// Whether so many voters are known to sync late that the votes of any election would expire.
    pub(super) fn are_votes_late(&self) -> bool {
        let is_late =
            |voter: &&NodeId| self.nodes.get(voter).is_some_and(|fitness| fitness.sync >= LATE_FROM);
        self.voters.iter().filter(is_late).count() > self.voters.len() / 2
    }

    /// Two nodes notice the same fault at slightly different times. So all broken links count against the first one, and only
    /// the lasting ones against the other.
    fn has_better_links(&self, one: NodeId, other: NodeId) -> bool {
        self.nodes[&one].broken_links < self.nodes[&other].lasting_broken_links
    }

    /// Whether a voter can call a majority that stores its votes in time. Otherwise a transfer would leave no leader at all.
    fn can_be_elected(&self, candidate: NodeId) -> bool {
        let votes = self.voters.iter().filter(|voter| self.votes_in_time(**voter, candidate));
        self.votes_in_time(candidate, candidate) && votes.count() > self.voters.len() / 2
    }

    fn votes_in_time(&self, voter: NodeId, candidate: NodeId) -> bool {
        let of_candidate = &self.nodes[&candidate];
        if of_candidate.silent_nodes.contains(&voter) {
            return false;
        }
        if let Some(of_voter) = self.nodes.get(&voter) {
            return of_voter.sync < LATE_FROM;
        }

        // Only the candidate knows a voter behind a broken link. Before that link has lasted, the voter may just have stopped.
        let of_leader = &self.nodes[&self.leader];
        of_leader.silent_nodes.contains(&voter)
            && of_leader.lasting_broken_links > 0
            && !of_candidate.late_nodes.contains(&voter)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The successors of n1 among three voters. A third node that is not listed is down.
    fn successors(nodes: &[&Fitness]) -> Vec<u64> {
        let voters = [1, 2, 3].map(NodeId);
        let nodes = voters.into_iter().zip(nodes.iter().copied().cloned()).collect();
        let candidates = Candidates { leader: voters[0], voters: voters.into(), nodes };
        candidates.successors(Reason::Slow).into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn a_leader_yields_only_to_a_better_voter_that_can_be_elected() {
        let well = &Fitness::default();
        let applies = |seconds| Fitness { apply: Duration::from_secs(seconds), ..well.clone() };
        let slow_disk = &Fitness { sync: Duration::from_secs(3), ..well.clone() };
        let drained = &Fitness { avoids_leadership: true, ..well.clone() };

        assert_eq!(successors(&[well, well, well]), [0; 0]);
        assert_eq!(successors(&[&applies(9), &applies(1), well]), [3, 2]);
        assert_eq!(successors(&[&applies(3), &applies(1), drained]), [0; 0]);
        assert_eq!(successors(&[&applies(3), well]), [2]);
        assert_eq!(successors(&[slow_disk, well]), [0; 0], "the vote of the leader would be late");
    }

    #[test]
    fn a_leader_yields_to_a_voter_with_fewer_broken_links() {
        let well = &Fitness::default();
        let broken = |links, silent: &[u64]| Fitness {
            broken_links: links,
            lasting_broken_links: links,
            silent_nodes: silent.iter().copied().map(NodeId).collect(),
            ..well.clone()
        };
        let cut = &broken(1, &[3]);
        let just_cut = &Fitness { lasting_broken_links: 0, ..cut.clone() };
        let drained = &Fitness { avoids_leadership: true, ..well.clone() };

        assert_eq!(successors(&[cut, well]), [2]);
        assert_eq!(successors(&[just_cut, well]), [0; 0]);
        assert_eq!(successors(&[cut, just_cut]), [0; 0]);
        assert_eq!(successors(&[cut, drained]), [0; 0]);

        let applies = |seconds| Fitness { apply: Duration::from_secs(seconds), ..well.clone() };
        assert_eq!(successors(&[cut, &applies(1)]), [2]);
        assert_eq!(successors(&[&applies(1), cut]), [0; 0]);
        assert_eq!(successors(&[&applies(1), just_cut]), [2], "n3 may just have stopped");
        assert_eq!(successors(&[cut, &applies(3)]), [0; 0]);
        assert_eq!(successors(&[&applies(3), cut]), [2]);

        let slow_disk = |fitness: &Fitness| Fitness { sync: Duration::from_millis(700), ..fitness.clone() };
        let knows_late_third = &Fitness { late_nodes: vec![NodeId(3)], ..well.clone() };
        assert_eq!(successors(&[&slow_disk(cut), well]), [2], "n3 votes for n2");
        assert_eq!(successors(&[&slow_disk(cut), knows_late_third]), [0; 0]);
        assert_eq!(successors(&[&slow_disk(just_cut), well]), [0; 0], "n3 may just have stopped");

        assert_eq!(successors(&[&broken(2, &[]), &broken(1, &[1]), &broken(1, &[1])]), [2, 3]);
        assert_eq!(successors(&[&broken(2, &[3]), &broken(1, &[1, 3])]), [0; 0], "n2 reaches no majority");
        assert_eq!(
            successors(&[&broken(1, &[]), &broken(1, &[]), &broken(2, &[1, 2])]),
            [0; 0],
            "the fault is that of n3"
        );
    }

    #[test]
    fn saturated_processors_alone_make_no_leader_slow() {
        let second = Duration::from_secs(1);
        let late = ApplyDelay { latest: second, late_for: 60 * second, has_backlog: true };
        assert!(is_slow(late, Duration::ZERO, Some(50)));
        assert!(is_slow(late, second, Some(100)));
        assert!(!is_slow(late, Duration::ZERO, Some(100)));
    }
}
