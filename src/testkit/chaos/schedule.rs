//! Plans all faults and changes of a run from its seed. Pure.
//!
//! `driver.rs` injects the faults, and `changer.rs` requests the changes. The order of the random draws determines
//! which schedule a seed gives.

use std::time::Duration;

use quorate_base::env::rng::Seeded;

use crate::chaos::fault::{Fault, Kind};

/// A planned fault. Times are relative to the start of the fault phase.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Planned {
    /// When it starts, unless earlier faults take longer.
    pub at: Duration,
    /// How long it lasts. A rolling restart takes as long as necessary.
    pub lasts: Duration,
    pub fault: Fault,
}

/// A planned split or move of a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// When it is requested.
    pub at: Duration,
    pub kind: ChangeKind,
    /// Selects the shard and the node: a random number that wraps around.
    pub selector: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    Split,
    MoveLeader,
    /// Moves a replica of a shard to another node.
    MoveReplica,
}

/// Everything that is planned from the seed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Schedule {
    /// The faults in order. They do not overlap.
    pub faults: Vec<Planned>,
    /// The changes in order.
    pub changes: Vec<Change>,
}

/// Time before the first fault, to measure the healthy cluster.
const FIRST_FAULT_DELAY: Duration = Duration::from_secs(3);
/// Minimum time between two changes.
const CHANGE_INTERVAL_MS_MIN: u64 = 1_500;
/// The time between two changes is below this limit.
const CHANGE_INTERVAL_MS_MAX: u64 = 4_000;

/// Plans a run of `duration`. There must be at least one kind.
pub fn schedule(seed: u64, kinds: &[Kind], nodes: usize, duration: Duration) -> Schedule {
    assert!(!kinds.is_empty() && nodes > 0);

    let mut randomness = Seeded::new(seed);
    let faults = plan_faults(kinds, nodes, duration, &mut randomness);
    let changes = plan_changes(duration, &mut randomness);
    Schedule { faults, changes }
}

fn plan_faults(kinds: &[Kind], nodes: usize, duration: Duration, randomness: &mut Seeded) -> Vec<Planned> {
    let mut faults = Vec::new();
    let mut unused_kinds = Vec::new();
    let mut at = FIRST_FAULT_DELAY.min(duration / 5);
    loop {
        // Every kind is used once before any kind is repeated.
        if unused_kinds.is_empty() {
            unused_kinds = shuffled(kinds, randomness);
        }
        let Some(kind) = unused_kinds.pop() else { break };
        let planned = plan_fault(kind, nodes, at, randomness);
        let pause = Duration::from_millis(1_000 + randomness.below(2_000));

        // A fault that would end too late is left out, unless it is the first.
        let end = at + planned.lasts;
        if end > duration && !faults.is_empty() {
            break;
        }
        faults.push(planned);
        at = end + pause;
    }
    faults
}

fn plan_fault(kind: Kind, nodes: usize, at: Duration, randomness: &mut Seeded) -> Planned {
    let all_nodes: Vec<usize> = (0..nodes).collect();
    let (min_ms, max_ms) = lasts_ms(kind, nodes);

    Planned {
        at,
        lasts: Duration::from_millis(min_ms + randomness.below(max_ms - min_ms + 1)),
        fault: Fault {
            kind,
            order: shuffled(&all_nodes, randomness),
            leader_first: kind.is_of_leader() || randomness.below(3) == 0,
            strength: randomness.below(1_000),
        },
    }
}

/// The minimum and maximum duration of a fault, in milliseconds.
fn lasts_ms(kind: Kind, nodes: usize) -> (u64, u64) {
    match kind {
        Kind::Kill | Kind::KillLeader => (200, 4_000),
        Kind::KillMajority | Kind::KillAll => (100, 2_000),
        Kind::Pause | Kind::PauseLeader => (500, 5_000),
        Kind::RollingRestart => (2_000 * nodes as u64, 2_000 * nodes as u64),
        Kind::Halves
        | Kind::Isolate
        | Kind::IsolateLeader
        | Kind::OneWayIn
        | Kind::OneWayOut
        | Kind::Link
        | Kind::Ring
        | Kind::Bridge
        | Kind::Flapping => (1_500, 5_000),
        Kind::Delay | Kind::Loss | Kind::SlowDisk | Kind::FullDisk | Kind::Clock => (2_000, 5_000),
    }
}

fn plan_changes(duration: Duration, randomness: &mut Seeded) -> Vec<Change> {
    let mut changes = Vec::new();
    let mut at = Duration::ZERO;
    loop {
        let jitter_ms = randomness.below(CHANGE_INTERVAL_MS_MAX - CHANGE_INTERVAL_MS_MIN);
        at += Duration::from_millis(CHANGE_INTERVAL_MS_MIN + jitter_ms);
        if at >= duration {
            return changes;
        }

        let kind = match randomness.below(5) {
            0 => ChangeKind::Split,
            1..3 => ChangeKind::MoveLeader,
            _ => ChangeKind::MoveReplica,
        };
        let selector = randomness.number();
        changes.push(Change { at, kind, selector });
    }
}

/// A Fisher-Yates shuffle.
fn shuffled<T: Clone>(items: &[T], randomness: &mut Seeded) -> Vec<T> {
    let mut items = items.to_vec();
    for last in (1..items.len()).rev() {
        let index = usize::try_from(randomness.below(last as u64 + 1)).unwrap_or_default();
        items.swap(last, index);
    }
    items
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const MINUTE: Duration = Duration::from_secs(60);

    fn transcript(seed: u64) -> Vec<String> {
        let schedule = schedule(seed, &Kind::ALL, 5, Duration::from_secs(30));
        let names: Vec<String> = (1..=5).map(|number| format!("n{number}")).collect();
        let faults = schedule.faults.iter().map(|planned| {
            let Planned { at, lasts, fault } = planned;
            let text = fault.action(None).describe(&names);
            format!("{:5} +{:<4} {text}", at.as_millis(), lasts.as_millis())
        });
        let changes = schedule
            .changes
            .iter()
            .map(|change| format!("{:5} {:?} {}", change.at.as_millis(), change.kind, change.selector % 100));
        faults.chain(changes).collect()
    }

    #[test]
    fn the_seed_determines_the_schedule() {
        let expected = [
            " 3000 +2768 kill n1",
            " 6778 +329  kill n4, n1, n3, n5, n2",
            " 8789 +3661 disconnect n1↔n4 n1↔n3 n3↔n5 n2↔n5 n2↔n4",
            "13571 +2898 disconnect n2↔n5 n2↔n3 n4↔n5 n3↔n4 n1↔n2 n1↔n4",
            "17578 +3595 delay n1↔n3 n1↔n5 n1↔n4 n1↔n2 by 90 ms, jitter 45 ms",
            "24101 +3126 lose 15 % of the packets between all nodes",
            " 3602 MoveLeader 34",
            " 6240 MoveLeader 42",
            " 8912 MoveLeader 61",
            "11637 MoveLeader 43",
            "13359 Split 65",
            "15359 MoveReplica 49",
            "18274 MoveReplica 49",
            "20086 MoveReplica 63",
            "23743 MoveLeader 39",
            "26338 MoveLeader 9",
            "28763 Split 71",
        ];
        assert_eq!(transcript(7), expected);
        assert_eq!(transcript(7), transcript(7));
        assert_ne!(transcript(7), transcript(8));
    }

    #[test]
    fn faults_do_not_overlap_and_end_in_time() {
        for seed in 0..50 {
            let faults = schedule(seed, &Kind::ALL, 5, MINUTE).faults;
            assert!(faults.len() >= 5, "{}", faults.len());
            let apart = |pair: &[Planned]| pair[0].at + pair[0].lasts < pair[1].at;
            assert!(faults.windows(2).all(apart));
            assert!(faults.iter().all(|planned| planned.at + planned.lasts <= MINUTE));
        }
    }

    #[test]
    fn every_kind_is_used_before_any_is_repeated() {
        let long = MINUTE * 10;
        let faults = schedule(3, &Kind::ALL, 5, long).faults;
        for round in faults.as_chunks::<{ Kind::ALL.len() }>().0 {
            let kinds: BTreeSet<Kind> = round.iter().map(|planned| planned.fault.kind).collect();
            assert_eq!(kinds.len(), Kind::ALL.len());
        }
    }

    #[test]
    fn the_shortest_run_has_a_fault() {
        let short = schedule(1, &[Kind::RollingRestart], 9, Duration::from_secs(1));
        assert_eq!(short.faults.len(), 1);
    }
}
