//! When a replica without a leader begins an election, and how many groups of a node elect at once.
//!
//! When a node fails, all groups that it led need a new leader at the same moment. If all elections begin at once, votes
//! time out before they are answered, the elections begin again, and a thousand groups have no leader for minutes. So
//! only a limited number of groups has an **election permit** at the same moment, the most urgent first. A permit ends when the group
//! has a leader, or after one lease. While other groups wait, it is given on soon after that, and not with the next
//! heartbeats.

use std::time::Duration;

use tokio::time::Instant;

use quorate_base::env::sync::Locked;
use quorate_base::injected::is_injected;

use crate::raft::group::Inner;
use crate::raft::{Group, Leadership};

/// Groups of a node that have a permit at the same moment.
const PERMITS_MAX: usize = 32;
/// How often permits that have ended are given to waiting groups. Most elections take longer.
pub(super) const PERMITS_INTERVAL: Duration = Duration::from_millis(20);
/// A voter that applies late stands for election this many leases after the others.
const LATE_VOTER_LEASES: u32 = 2;

/// The last permit of a replica.
#[derive(Debug, Clone, Copy)]
pub(super) struct ElectionPermit {
    began: Instant,
    /// Whether it is the first one since the leader was lost.
    is_first: bool,
}

/// How a replica begins an election.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Beginning {
    /// At once, as the designated successor of the leader.
    Successor,
    /// After the election timeout of openraft.
    Timeout,
}

/// Decides how a replica begins an election that last heard from its leader at this time.
///
/// After quiet heartbeats, openraft's election timeout has ended long ago. So the other replicas leave one lease to the
/// designated successor. If there is no leader after its first permit, no other voter is reachable, or the successor is the
/// one that is partitioned. Then it waits for the timeout too.
fn beginning(
    is_successor: bool,
    is_first_permit: bool,
    is_quiet: bool,
    since_leader_message: Duration,
    lease: Duration,
) -> Option<Beginning> {
    if since_leader_message < lease {
        return None;
    }
    match is_successor && is_first_permit {
        true => Some(Beginning::Successor),
        false => (!is_quiet || since_leader_message >= 2 * lease).then_some(Beginning::Timeout),
    }
}

/// A group that needs an election, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Urgency {
    /// Whether the group does not hold its first permit since it lost its leader.
    has_no_first_permit: bool,
    beginning: Beginning,
    /// Whether the group has no permit at the moment. Groups without a majority have one permit after another. They must not
    /// delay a successor, so this counts less than the beginning.
    is_waiting: bool,
    /// When the group had its last permit since it lost its leader; `None` comes first. Groups without a majority must not
    /// keep others from getting one, so this counts more than anything below it.
    last_permit: Option<Instant>,
    /// No client waits for an idle group.
    is_idle: bool,
}

/// Gives the most urgent of the groups without a leader a permit. Returns whether others wait. A successor stands for election
/// when its permit begins, and again each time with `repeats`, because its messages may be lost.
pub(super) fn hold_elections(groups: &[Group], repeats: bool) -> bool {
    let mut leaderless = Vec::new();
    for group in groups.iter().filter(|group| !group.is_asleep()) {
        let leadership = *group.inner.leadership.borrow();
        if matches!(leadership, Leadership::Leading { .. }) {
            // Its heartbeats need the timer.
            continue;
        }
        match group.urgency(leadership) {
            Some(urgency) => leaderless.push((urgency, group)),
            None => group.run_timer(false),
        }
    }
    leaderless.sort_by_key(|(urgency, _)| *urgency);
    let waiting = leaderless.split_off(PERMITS_MAX.min(leaderless.len()));
    for (urgency, group) in leaderless {
        group.take_permit(urgency, repeats);
    }
    for (_, group) in &waiting {
        group.run_timer(false);
    }
    !waiting.is_empty()
}

impl Group {
    /// `None` if the replica needs no election now.
    fn urgency(&self, leadership: Leadership) -> Option<Urgency> {
        if self.replica().is_read_replica() || self.has_lost_entries() {
            return None;
        }
        let messages = self.inner.leader_messages();
        let (age, is_quiet, lease) = (messages.age(), messages.is_quiet(), self.lease());
        drop(messages);
        if age < lease && matches!(leadership, Leadership::Following { leader: Some(_) }) {
            return None;
        }

        // A voter that applies late would answer no request, so the others stand first.
        let wait = if self.apply_delay().has_backlog { LATE_VOTER_LEASES * lease } else { Duration::ZERO };
        let age = age.checked_sub(wait)?;

        let last_permit = self.inner.last_permit().filter(|permit| permit.began.elapsed() < age);
        let is_waiting = last_permit.is_none_or(|permit| permit.began.elapsed() >= lease);
        let has_first_permit = last_permit.is_some_and(|permit| permit.is_first && !is_waiting);
        let beginning = match leadership {
            Leadership::Leading { .. } | Leadership::Failed => None,
            Leadership::Following { leader: None } => (!self.defers_election()).then_some(Beginning::Timeout),
            Leadership::Following { leader: Some(leader) } => {
                let is_successor = age >= lease && self.is_successor_of(leader.id);
                let is_first_permit = last_permit.is_none() || has_first_permit;
                beginning(is_successor, is_first_permit, is_quiet, age, lease)
            }
        };
        Some(Urgency {
            has_no_first_permit: !has_first_permit,
            beginning: beginning?,
            is_waiting,
            last_permit: last_permit.map(|permit| permit.began),
            is_idle: is_quiet,
        })
    }

    /// Continues the permit of this group, or begins a new one.
    fn take_permit(&self, urgency: Urgency, repeats: bool) {
        if urgency.is_waiting {
            let is_first = urgency.last_permit.is_none();
            *self.inner.last_permit() = Some(ElectionPermit { began: Instant::now(), is_first });
        }
        self.run_timer(urgency.beginning == Beginning::Timeout);
        if urgency.beginning == Beginning::Successor && (urgency.is_waiting || repeats) {
            self.stand();
        }
    }

    /// Switches openraft's timers for heartbeats and elections on or off.
    pub(super) fn run_timer(&self, runs: bool) {
        let instance = self.inner.instance();
        let mut timer_runs = instance.timer_runs.locked();
        // Each heartbeat interval calls this for all groups, and rarely changes anything.
        if std::mem::replace(&mut *timer_runs, runs) != runs {
            let may_lead = !self.inner.refuses_leadership() || is_injected("quarantined-replica-stands");
            let switches = instance.raft.runtime_config();
            switches.tick(runs);
            switches.elect(may_lead && (runs || is_injected("election-without-permit")));
        }
    }
}

impl Inner {
    /// Ends the elections of a replica that has begun to refuse leadership.
    pub(super) fn stop_elections(&self) {
        let instance = self.instance();
        let _no_permit_begins = instance.timer_runs.locked();
        instance.raft.runtime_config().elect(false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_successor_begins_after_one_lease_and_other_replicas_later() {
        let lease = Duration::from_millis(450);
        let at = |is_successor, is_first_permit, is_quiet| {
            [449, 450, 899, 900].map(|age_ms| {
                beginning(is_successor, is_first_permit, is_quiet, Duration::from_millis(age_ms), lease)
            })
        };
        let (successor, timeout) = (Some(Beginning::Successor), Some(Beginning::Timeout));
        for is_quiet in [false, true] {
            assert_eq!(at(true, true, is_quiet), [None, successor, successor, successor]);
        }
        for is_successor in [false, true] {
            let waits = "openraft waits for its timeout";
            assert_eq!(at(is_successor, false, false), [None, timeout, timeout, timeout], "{waits}");
            assert_eq!(at(is_successor, false, true), [None, None, None, timeout]);
        }
    }

    /// Otherwise busy groups without a majority would keep idle ones from ever getting a leader.
    #[test]
    fn each_group_has_a_permit_before_another_one_has_a_second() {
        let now = Instant::now();
        let urgency = |beginning, permit_ms: Option<u64>, is_idle| {
            let last_permit = permit_ms.map(|permit_ms| now + Duration::from_millis(permit_ms));
            Urgency { has_no_first_permit: true, beginning, is_waiting: true, last_permit, is_idle }
        };
        let with_later_permit = Urgency { is_waiting: false, ..urgency(Beginning::Timeout, Some(6), true) };
        let order = [
            Urgency { has_no_first_permit: false, ..with_later_permit },
            urgency(Beginning::Successor, None, false),
            urgency(Beginning::Successor, None, true),
            with_later_permit,
            urgency(Beginning::Timeout, None, false),
            urgency(Beginning::Timeout, None, true),
            urgency(Beginning::Timeout, Some(3), true),
            urgency(Beginning::Timeout, Some(5), false),
        ];
        assert!(order.is_sorted());
    }
}
