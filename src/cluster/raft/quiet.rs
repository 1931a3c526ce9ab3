//! Decides which heartbeats of a group go through openraft. Pure.
//!
//! A heartbeat through openraft wakes about ten tasks on both nodes. In a quiet group, whose log has not changed for
//! a while, it only confirms what both replicas know. So each node sends the heartbeats of all its quiet groups
//! to another node in one message, and the receiver compares them with the state of its replicas. Each quiet heartbeat
//! names the leader's vote and its last log entry, so any difference ends the quiet period, and no group has to be
//! woken.
//!
//! openraft does not see quiet heartbeats. Therefore the replicas themselves know when they last heard from each
//! other, and refuse to vote against a leader that they hear.
//!
//! Times are durations since the group was opened.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_api::wire::request::QuietHeartbeat;
use quorate_base::types::log::Vote;
use quorate_base::types::{Position, ReplicaId};
use quorate_storage::wal::LogState;

/// After a rejected or unanswered quiet heartbeat, heartbeats go through openraft for this many intervals.
const FULL_INTERVALS: u32 = 5;
/// The first entry of a new leader does not mean that clients use the group. The followers learn that it is committed
/// with the next heartbeats through openraft, so there must be this many.
const FIRST_INTERVALS: u32 = 2;
/// Every so often a heartbeat goes through openraft in any case, to check that openraft works on both sides.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// A follower rejects quiet heartbeats when none has come through openraft for so long. Then the leader's openraft may
/// hang.
const UNCHECKED_MAX: Duration = Duration::from_secs(35);
/// When no majority has answered a leader for so many leases, it pauses its heartbeats. Not earlier, because on busy nodes
/// the answers are late, and elections would make them busier.
const UNANSWERED_LEASES: u32 = 2;
/// The pause lasts for this many leases. Then the leader sends heartbeats for as long, and so on.
const PAUSE_LEASES: u32 = 4;

/// The settings of a group that decide about heartbeats.
#[derive(Debug, Clone, Copy)]
pub(super) struct Timing {
    /// Between two heartbeats.
    pub(super) interval: Duration,
    /// How long a follower refuses other candidates after a message of its leader.
    pub(super) lease: Duration,
    /// A group is quiet when its log has not changed for so long.
    pub(super) idle_after: Duration,
}

/// What a leader observes of its group.
pub(super) struct ObservedGroup<'a> {
    pub(super) leader: ReplicaId,
    pub(super) term: u64,
    /// The last log entry. `None` while it is not applied here, and during a change of the replicas or the leader.
    pub(super) settled: Option<Position>,
    /// The voter sets. There are two during a membership change.
    pub(super) voters: &'a [BTreeSet<ReplicaId>],
    /// When openraft sent the last request that a majority has answered.
    pub(super) acknowledged: Option<Duration>,
}

/// How a leader sends its next heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextHeartbeat {
    /// Through openraft.
    Full,
    /// Together with the heartbeats of other groups.
    Quiet,
    /// Not at all: without a majority, the leader lets the other replicas elect another one.
    Paused,
}

/// The heartbeats of a leader in one term.
#[derive(Debug, Default)]
pub(super) struct Heartbeats {
    term: u64,
    /// Since when the replica leads.
    since: Duration,
    settled: Option<Position>,
    /// Whether all entries were applied at any time in this term.
    was_settled: bool,
    full_until: Duration,
    last_full: Duration,
    /// When the last quiet heartbeat that a follower has accepted was sent.
    accepted: BTreeMap<ReplicaId, Duration>,
}

impl Heartbeats {
    /// Decides how to send the heartbeat that is due now.
    pub(super) fn next(
        &mut self,
        now: Duration,
        group: &ObservedGroup<'_>,
        Timing { interval, lease, idle_after }: Timing,
    ) -> NextHeartbeat {
        if group.term != self.term {
            *self = Heartbeats { term: group.term, since: now, ..Heartbeats::default() };
        }
        if group.settled.is_none() || group.settled != self.settled {
            let active = if self.was_settled { idle_after } else { FIRST_INTERVALS * interval };
            self.full_until = self.full_until.max(now + active);
            self.settled = group.settled;
            self.was_settled |= group.settled.is_some();
        }
        let answered = self.answered(group.leader, group.voters).max(group.acknowledged);
        let unanswered = now.saturating_sub(answered.unwrap_or(self.since));
        if is_paused(unanswered, lease) {
            return NextHeartbeat::Paused;
        }
        if unanswered >= lease / 2 {
            self.full_until = now + FULL_INTERVALS * interval;
        }
        if now < self.full_until || now >= self.last_full + CHECK_INTERVAL {
            self.last_full = now;
            return NextHeartbeat::Full;
        }
        NextHeartbeat::Quiet
    }

    /// Records the answer to a quiet heartbeat of this term, which was sent at this time.
    pub(super) fn record_answer(
        &mut self,
        (follower, is_accepted): (ReplicaId, bool),
        sent: Duration,
        interval: Duration,
    ) {
        if is_accepted {
            self.record_accepted(follower, sent);
        } else {
            self.full_until = sent + FULL_INTERVALS * interval;
        }
    }

    /// Records that a follower has accepted a quiet heartbeat, or heard its list, which was sent at this time.
    pub(super) fn record_accepted(&mut self, follower: ReplicaId, sent: Duration) {
        let known = self.accepted.entry(follower).or_default();
        *known = sent.max(*known);
    }

    /// The term of these heartbeats.
    pub(super) fn term(&self) -> u64 {
        self.term
    }

    /// When the last quiet heartbeat that this follower has accepted was sent.
    pub(super) fn accepted_by(&self, follower: ReplicaId) -> Option<Duration> {
        self.accepted.get(&follower).copied()
    }

    /// When the last quiet heartbeat was sent that a majority of each voter set has accepted, including the leader. A
    /// leader that is a majority alone has always been accepted.
    pub(super) fn answered(&self, leader: ReplicaId, voters: &[BTreeSet<ReplicaId>]) -> Option<Duration> {
        let by_most = |voters: &BTreeSet<ReplicaId>| {
            let others_needed = voters.len() / 2 + 1 - usize::from(voters.contains(&leader));
            let Some(last_needed) = others_needed.checked_sub(1) else {
                return Some(Duration::MAX);
            };
            let others = voters.iter().filter(|voter| **voter != leader);
            let mut times: Vec<Duration> = others.filter_map(|voter| self.accepted_by(*voter)).collect();
            times.sort_unstable_by(|one, other| other.cmp(one));
            times.get(last_needed).copied()
        };
        let times: Option<Vec<Duration>> = voters.iter().map(by_most).collect();
        times?.into_iter().min()
    }
}

/// Whether a leader that a majority has not answered for so long sends no heartbeats. A follower that receives
/// heartbeats does not elect another leader, even if this one receives nothing (openraft #2080).
fn is_paused(unanswered: Duration, lease: Duration) -> bool {
    let Some(lost) = unanswered.checked_sub(UNANSWERED_LEASES * lease) else {
        return false;
    };
    (lost.as_millis() / (PAUSE_LEASES * lease).as_millis().max(1)).is_multiple_of(2)
}

/// Whether a follower with this log accepts a quiet heartbeat: it follows the same leader and has applied the same
/// entries. `unchecked`: time since the last message of the leader through openraft.
pub(super) fn accepts(
    heartbeat: &QuietHeartbeat,
    log: &LogState,
    applied: Option<Position>,
    unchecked: Duration,
) -> bool {
    let leader = Vote { term: heartbeat.term, replica: heartbeat.route.from, committed: true };
    let is_equal = log.last == Some(heartbeat.last) && applied == log.last;
    log.vote == Some(leader) && is_equal && unchecked < UNCHECKED_MAX
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_api::wire::request::Route;
    use quorate_base::types::{GroupId, ShardId};

    const INTERVAL: Duration = Duration::from_millis(100);
    const TIMING: Timing = Timing {
        interval: INTERVAL,
        lease: Duration::from_millis(450),
        idle_after: Duration::from_millis(300),
    };
    const LEADER: ReplicaId = ReplicaId(1);

    fn at(index: u64) -> Option<Position> {
        Some(Position { term: 3, index })
    }

    /// A leader of three voters, whose time advances by one interval with each heartbeat.
    struct Leader {
        heartbeats: Heartbeats,
        now: Duration,
        acknowledged: Option<Duration>,
    }

    impl Leader {
        fn new() -> Leader {
            Leader { heartbeats: Heartbeats::default(), now: Duration::from_secs(5), acknowledged: None }
        }

        /// Sends heartbeats: F through openraft, q quiet, `-` none. These followers answer them.
        fn send(&mut self, count: usize, settled: Option<Position>, answering: &[u64]) -> String {
            let voters = [(1..=3).map(ReplicaId).collect()];
            let mut sent = String::new();
            for _ in 0..count {
                self.now += INTERVAL;
                let acknowledged = self.acknowledged;
                let group = ObservedGroup { leader: LEADER, term: 3, settled, voters: &voters, acknowledged };
                sent.push(match self.heartbeats.next(self.now, &group, TIMING) {
                    NextHeartbeat::Full => {
                        self.acknowledged =
                            self.acknowledged.max((!answering.is_empty()).then_some(self.now));
                        'F'
                    }
                    NextHeartbeat::Quiet => {
                        for follower in answering {
                            self.answer(*follower, true);
                        }
                        'q'
                    }
                    NextHeartbeat::Paused => '-',
                });
            }
            sent
        }

        fn answer(&mut self, follower: u64, is_accepted: bool) {
            self.heartbeats.record_answer((ReplicaId(follower), is_accepted), self.now, INTERVAL);
        }
    }

    #[test]
    fn heartbeats_are_quiet_until_the_log_changes() {
        let mut leader = Leader::new();
        assert_eq!(leader.send(6, at(7), &[2, 3]), "FFqqqq", "after the first entry of the leader");
        assert_eq!(leader.send(6, at(8), &[2, 3]), "FFFqqq");
        assert_eq!(leader.send(3, None, &[2, 3]), "FFF", "an entry is not applied, or the replicas change");
        assert_eq!(leader.send(6, at(9), &[2, 3]), "FFFqqq");
    }

    #[test]
    fn openraft_is_checked_every_ten_seconds() {
        let mut leader = Leader::new();
        leader.send(2, at(7), &[2, 3]);
        let sent = leader.send(300, at(7), &[2, 3]);
        assert_eq!(sent.matches('F').count(), 3, "{sent}");
    }

    #[test]
    fn a_rejected_heartbeat_is_followed_by_heartbeats_through_openraft() {
        let mut leader = Leader::new();
        assert_eq!(leader.send(4, at(7), &[2]), "FFqq");
        leader.answer(3, false);
        assert_eq!(leader.send(6, at(7), &[2]), "FFFFqq");
    }

    #[test]
    fn the_group_stays_quiet_while_a_minority_is_down() {
        let mut leader = Leader::new();
        leader.send(3, at(7), &[2, 3]);
        assert_eq!(leader.send(20, at(7), &[2]), "q".repeat(20));
    }

    #[test]
    fn without_a_majority_heartbeats_go_through_openraft_and_then_pause() {
        let mut leader = Leader::new();
        leader.send(10, at(7), &[2, 3]);
        let sent = leader.send(45, at(7), &[]);
        assert_eq!(sent, format!("qq{}{}{}-", "F".repeat(6), "-".repeat(18), "F".repeat(18)));
    }

    #[test]
    fn a_leader_that_is_alone_never_pauses() {
        let mut heartbeats = Heartbeats::default();
        let voters = [BTreeSet::from([LEADER])];
        let group =
            ObservedGroup { leader: LEADER, term: 3, settled: at(7), voters: &voters, acknowledged: None };
        let sent = (0..20).map(|tick| heartbeats.next(tick * INTERVAL, &group, TIMING));
        let sent: Vec<NextHeartbeat> = sent.collect();
        assert_eq!(sent[2..], [NextHeartbeat::Quiet; 18]);
    }

    #[test]
    fn a_majority_of_the_old_and_the_new_voters_must_answer() {
        let mut heartbeats = Heartbeats::default();
        let times = [(2, 20), (3, 30), (4, 40), (5, 50)];
        for (follower, sent) in times {
            heartbeats.record_answer((ReplicaId(follower), true), Duration::from_secs(sent), INTERVAL);
        }
        let answered = |sets: &[&[u64]]| {
            let sets: Vec<_> = sets.iter().map(|ids| ids.iter().copied().map(ReplicaId).collect()).collect();
            heartbeats.answered(LEADER, &sets).map(|at| at.as_secs())
        };
        assert_eq!(answered(&[&[1, 2, 3]]), Some(30));
        assert_eq!(answered(&[&[1, 2, 3, 4]]), Some(30));
        assert_eq!(answered(&[&[1, 2, 3, 4, 5]]), Some(40));
        assert_eq!(answered(&[&[2, 3, 4]]), Some(30), "the leader has left the group");
        assert_eq!(answered(&[&[1, 4, 5], &[1, 2, 3]]), Some(30));
        assert_eq!(answered(&[&[1, 6, 7]]), None);
    }

    #[test]
    fn a_follower_accepts_only_the_heartbeats_of_its_leader_with_the_same_log() {
        let group = GroupId::Shard(ShardId(1));
        let heartbeat = QuietHeartbeat {
            route: Route { group, from: LEADER, to: ReplicaId(2) },
            term: 3,
            last: Position { term: 3, index: 7 },
        };
        let vote = |term, replica, committed| Some(Vote { term, replica: ReplicaId(replica), committed });
        let check = |vote, last, applied, unchecked| {
            accepts(
                &heartbeat,
                &LogState { purged: None, last, vote },
                applied,
                Duration::from_secs(unchecked),
            )
        };
        assert!(check(vote(3, 1, true), at(7), at(7), 10));
        assert!(!check(vote(4, 1, true), at(7), at(7), 10), "a later term");
        assert!(!check(vote(4, 2, false), at(7), at(7), 10), "it has voted for another candidate");
        assert!(!check(vote(3, 1, false), at(7), at(7), 10), "it does not know that the leader was elected");
        assert!(!check(vote(3, 1, true), at(6), at(6), 10), "it lacks an entry");
        assert!(!check(vote(3, 1, true), at(7), at(6), 10), "it does not know that the entry is committed");
        assert!(!check(vote(3, 1, true), at(7), at(7), 36), "the leader's openraft may hang");
    }
}
