//! Plans a run with many nodes in three zones. Pure.

use quorate::env::rng::Seeded;
use quorate::types::NodeId;

use super::{Plan, Scenario, sizes};

/// Two zones must have nodes for the five replicas of placement.
const NODES_MIN: u64 = 9;

pub(super) fn plan(seed: u64, randomness: &mut Seeded) -> Plan {
    let nodes = (seed % 1_000).max(NODES_MIN);
    // The first replicas are on three nodes, and must spread within the run.
    let settings =
        [("merge_bytes", "0"), ("replace_after", "10s"), ("leader_rest", "2s"), ("moves_per_node", "16")];
    Plan {
        nodes,
        drifts_ppm: vec![0; nodes as usize],
        sizes: sizes(randomness),
        settings: settings.map(|(name, value)| (name, value.to_owned())).into(),
        faults: Vec::new(),
        has_only_crashes: false,
        read_nodes: None,
        scenario: Scenario::LostZone,
    }
}

pub(crate) fn zone_of(node: NodeId) -> u64 {
    node.0 % 3
}
