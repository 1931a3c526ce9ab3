//! Plans a run with faults that never end. Pure.
//!
//! Each group must keep a voter that reaches all running nodes, and a fast majority. That holds while the lasting faults concern
//! at most two nodes that can have voters.

use quorate::env::rng::Seeded;
use quorate::types::node::Duty;

use super::{ACCOUNTS, Fault, KEYS, LASTING_MS, Plan, ReadNodes, Scenario, What, crash, sizes};

/// When the fault begins. Before that, its nodes get leaderships.
const BEGINS_MS: u64 = 1_000;
/// Shards are changed and nodes restarted for this time after that.
const CHANGES_MS: u64 = 25_000;
/// The second fault begins within this time after the first one.
const SECOND_FAULT_MS: u64 = 12_000;
/// From this time on, the leaders must be at rest.
pub(crate) const AT_REST_MS: u64 = 55_000;
/// The last checks begin at this time.
pub(crate) const ENDS_MS: u64 = 85_000;

pub(super) fn plan(seed: u64, randomness: &mut Seeded) -> Plan {
    let nodes = [3, 3, 4, 5][randomness.below(4) as usize];
    // The first three nodes have the first replicas.
    let node = 1 + randomness.below(3);
    let other = 1 + (node + randomness.below(nodes - 1)) % nodes;

    with_changes(seed, randomness, nodes, [node, other], lasting_fault(seed, node, other))
}

/// A broken link, and a dead voter, a second link, stalls that end, or a slow disk.
pub(super) fn plan_with_two_faults(seed: u64, randomness: &mut Seeded) -> Plan {
    const OUTSIDER: u64 = 4;
    let first = randomness.below(3);
    let [node, other, third] = [0, 1, 2].map(|index| 1 + (first + index) % 3);
    let at_ms = BEGINS_MS + randomness.below(SECOND_FAULT_MS);
    let at = |later_ms, what| Fault { at_ms: at_ms + later_ms, what };

    // A fault of a third node needs one that has no voters.
    let has_outsider = seed % 4 < 2;
    let far_end = if has_outsider { OUTSIDER } else { other };
    let second_faults = match seed % 4 {
        0 if randomness.below(2) == 0 => vec![at(0, What::Pause { node: other, for_ms: LASTING_MS })],
        0 => {
            let how = crash(randomness);
            vec![at(0, What::Crash { nodes: vec![other], how, at_step: None, back_after_ms: LASTING_MS })]
        }
        1 => vec![at(0, broken_link(randomness, other, OUTSIDER))],
        2 => {
            let stall = What::SlowDisk { node: third, busy_ms: 3_000, for_ms: 3_000 };
            let transfer = What::Transfer { key: KEYS, to: third };
            vec![at(0, stall.clone()), at(12_000, transfer), at(13_000, stall)]
        }
        _ => vec![at(0, What::SlowDisk { node, busy_ms: 700, for_ms: LASTING_MS })],
    };

    let link = broken_link(randomness, node, far_end);
    let mut plan = with_changes(seed, randomness, far_end.max(3), [node, other], link);
    plan.faults.extend(second_faults);
    if has_outsider {
        let count = Some(randomness.below(2) as usize);
        plan.read_nodes = Some(ReadNodes { first: OUTSIDER, count, are_read_only: true });
        plan.faults.retain(|fault| !matches!(fault.what, What::Order { to: OUTSIDER, .. }));
    }
    plan.faults.sort_by_key(|fault| fault.at_ms);
    plan
}

fn broken_link(randomness: &mut Seeded, node: u64, other: u64) -> What {
    lasting_fault(randomness.below(5), node, other)
}

/// The plan with a fault of two nodes, and random changes of shards and nodes.
fn with_changes(
    seed: u64,
    randomness: &mut Seeded,
    nodes: u64,
    [node, other]: [u64; 2],
    fault: What,
) -> Plan {
    let mut faults = vec![
        Fault { at_ms: 0, what: What::Transfer { key: KEYS, to: node } },
        Fault { at_ms: 0, what: What::Transfer { key: KEYS + ACCOUNTS - 1, to: other } },
        Fault { at_ms: BEGINS_MS, what: fault },
    ];
    for _ in 0..randomness.below(8) {
        let at_ms = BEGINS_MS - 100
            + [randomness.below(200), randomness.below(CHANGES_MS)][randomness.below(3).min(1) as usize];
        faults.push(Fault { at_ms, what: change(randomness, nodes, node) });
    }
    faults.sort_by_key(|fault| fault.at_ms);

    Plan {
        nodes,
        drifts_ppm: vec![0; nodes as usize],
        sizes: sizes(randomness),
        settings: Vec::new(),
        faults,
        has_only_crashes: false,
        read_nodes: None,
        scenario: Scenario::Liveness { is_placement_paused: seed.is_multiple_of(3) },
    }
}

/// The first five kinds are broken links.
fn lasting_fault(kind: u64, node: u64, other: u64) -> What {
    let for_ms = LASTING_MS;
    match kind % 8 {
        0 | 1 => What::Cut { links: vec![(node, other), (other, node)], for_ms },
        2 => What::Cut { links: vec![(node, other)], for_ms },
        3 => What::BlockedCaller { from: node, to: other, for_ms },
        4 => What::BlockedCaller { from: other, to: node, for_ms },
        5 => What::ClosedPort { node, for_ms },
        6 => What::SlowDisk { node, busy_ms: 3_000, for_ms },
        _ => What::SlowApply { node, entry_ms: 1_000, for_ms },
    }
}

fn change(randomness: &mut Seeded, nodes: u64, faulty: u64) -> What {
    let key = KEYS + randomness.below(ACCOUNTS);
    let to = 1 + randomness.below(nodes);
    match randomness.below(8) {
        0 => What::Split { key },
        1 => What::Merge { key },
        2 | 3 => What::Transfer { key, to },
        4 | 5 => What::Order { key, to },
        6 => What::Duty { node: faulty, duty: Duty::Drain },
        _ => What::Crash {
            nodes: vec![to],
            how: crash(randomness),
            at_step: None,
            back_after_ms: randomness.below(3_000),
        },
    }
}

impl Plan {
    /// The nodes that are stopped or paused until the end.
    pub(crate) fn dead_nodes(&self) -> Vec<u64> {
        let dead = self.faults.iter().filter_map(|fault| match &fault.what {
            What::Pause { node, for_ms: LASTING_MS } => Some(*node),
            What::Crash { nodes, back_after_ms: LASTING_MS, .. } => nodes.first().copied(),
            _ => None,
        });
        dead.collect()
    }
}
