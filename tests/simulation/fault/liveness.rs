//! Plans a run with one fault that never ends. Pure.
//!
//! A single broken link leaves each group a voter that reaches all nodes, and a single slow node leaves it a fast majority.

use quorate::env::rng::Seeded;
use quorate::types::node::Duty;

use super::{ACCOUNTS, Fault, KEYS, LASTING_MS, Plan, Scenario, What, crash, sizes};

/// When the fault begins. Before that, its nodes get leaderships.
const BEGINS_MS: u64 = 1_000;
/// Shards are changed and nodes restarted for this time after that.
const CHANGES_MS: u64 = 25_000;
/// From this time on, the leaders must be at rest.
pub(crate) const AT_REST_MS: u64 = 55_000;
/// The last checks begin at this time.
pub(crate) const ENDS_MS: u64 = 85_000;

pub(super) fn plan(seed: u64, randomness: &mut Seeded) -> Plan {
    let nodes = [3, 3, 4, 5][randomness.below(4) as usize];
    // The first three nodes have the first replicas.
    let node = 1 + randomness.below(3);
    let other = 1 + (node + randomness.below(nodes - 1)) % nodes;

    let mut faults = vec![
        Fault { at_ms: 0, what: What::Transfer { key: KEYS, to: node } },
        Fault { at_ms: 0, what: What::Transfer { key: KEYS + ACCOUNTS - 1, to: other } },
        Fault { at_ms: BEGINS_MS, what: lasting_fault(seed, node, other) },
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

fn lasting_fault(seed: u64, node: u64, other: u64) -> What {
    let for_ms = LASTING_MS;
    match seed % 8 {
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
