//! Decides which replicas may have been removed from their group, and when to check that with the leader.
//! Pure: `orphans.rs` sends the requests.
//!
//! A removed replica receives no more messages, and neither does a replica whose group has lost its quorum.
//! So missing messages only lead to a check, and prove nothing.

use std::collections::BTreeMap;

use quorate_base::types::ReplicaId;

/// Without a message from a leader for this long, a replica may have been removed. Much longer than an
/// election.
pub const SINCE_LEADER_MS_MAX: u64 = 5_000;
/// The pause after the first check of a replica, in milliseconds. It doubles with each check.
const PAUSE_MS_MIN: u64 = 1_000;
/// The longest pause, in milliseconds. Limits the load when many groups have lost their quorum.
const PAUSE_MS_MAX: u64 = 30_000;

/// A replica's membership as far as it has received it.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaStatus {
    /// Milliseconds since the last message from a leader; 0 for a leader.
    pub since_leader_ms: u64,
    /// Whether the replica has applied anything. Before that it has no membership.
    pub is_filled: bool,
    /// Whether the applied membership contains the replica.
    pub is_listed: bool,
}

/// Whether the replica may have been removed from its group.
pub fn may_be_removed(status: ReplicaStatus) -> bool {
    status.since_leader_ms >= SINCE_LEADER_MS_MAX || (status.is_filled && !status.is_listed)
}

/// When each replica that may have been removed is checked next. Times are milliseconds of a monotonic clock.
#[derive(Debug, Default)]
pub struct CheckSchedule {
    next: BTreeMap<ReplicaId, Next>,
}

#[derive(Debug)]
struct Next {
    at_ms: u64,
    pause_ms: u64,
}

impl CheckSchedule {
    /// Takes all replicas that may have been removed, and returns those that are due for a check. Forgets all
    /// others.
    pub fn take_due(&mut self, candidates: &[ReplicaId], now_ms: u64) -> Vec<ReplicaId> {
        self.next.retain(|replica, _| candidates.contains(replica));
        let due = candidates.iter().copied();
        due.filter(|replica| self.take_if_due(*replica, now_ms)).collect()
    }

    fn take_if_due(&mut self, replica: ReplicaId, now_ms: u64) -> bool {
        let next = self.next.entry(replica).or_insert(Next { at_ms: now_ms, pause_ms: PAUSE_MS_MIN });
        if next.at_ms > now_ms {
            return false;
        }
        next.at_ms = now_ms + next.pause_ms;
        next.pause_ms = (next.pause_ms * 2).min(PAUSE_MS_MAX);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_may_be_removed_if_its_leader_is_silent_or_the_membership_lacks_it() {
        let table = [
            (0, true, true, false),
            (SINCE_LEADER_MS_MAX - 1, true, true, false),
            (SINCE_LEADER_MS_MAX, true, true, true),
            (0, true, false, true),
            // A new replica that has received nothing yet.
            (0, false, false, false),
            (SINCE_LEADER_MS_MAX, false, false, true),
        ];
        for (since_leader_ms, is_filled, is_listed, candidates) in table {
            let status = ReplicaStatus { since_leader_ms, is_filled, is_listed };
            assert_eq!(may_be_removed(status), candidates, "{status:?}");
        }
    }

    #[test]
    fn the_pause_between_checks_doubles_and_is_reset_when_the_replica_is_fine() {
        let (mut schedule, one) = (CheckSchedule::default(), [ReplicaId(1)]);
        let asked = |schedule: &mut CheckSchedule, until| {
            let times = (0..until).step_by(500);
            times.filter(|now| !schedule.take_due(&one, *now).is_empty()).collect::<Vec<u64>>()
        };
        assert_eq!(asked(&mut schedule, 8_000), [0, 1_000, 3_000, 7_000]);
        assert!(schedule.take_due(&[], 8_000).is_empty());
        assert_eq!(schedule.take_due(&one, 8_500), one);
    }
}
