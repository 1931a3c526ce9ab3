//! Which features all nodes support, as their last reports say. Pure.
//!
//! During an upgrade, a node with an earlier program would misunderstand what a later one stores. Placement asks this
//! function. The leaders of shards ask `node::members::member_list`, which has the level also while placement is down.

use crate::placement::observed::ObservedState;
use crate::placement::state::PlacementState;

/// The lowest feature level of all nodes; 0 if a node has not reported yet. Nodes that leave count, since they still
/// have replicas.
pub fn lowest(state: &PlacementState, observed: &ObservedState) -> u32 {
    let levels =
        state.members().map(|member| observed.node(member.id).map_or(0, |report| report.feature_level));
    levels.min().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use quorate_base::types::node::Member;
    use quorate_base::types::report::{NodeReport, Report};
    use quorate_base::types::{Incarnation, NodeId};

    #[test]
    fn a_feature_needs_a_report_of_every_node() {
        let members = [1, 2, 3].map(|id| Member {
            name: format!("n{id}"),
            ..Member::removed(NodeId(id), Incarnation([id as u8; 16]))
        });
        let state = PlacementState::formed(members.to_vec(), Vec::new(), 100);
        let mut observed = ObservedState::new(Duration::ZERO);
        let mut check = |reported: &[(u64, u32)]| {
            for &(id, feature_level) in reported {
                let node = NodeReport { node: NodeId(id), feature_level, ..NodeReport::default() };
                observed.record_report(&Report { node, ..Report::default() }, Duration::ZERO);
            }
            lowest(&state, &observed)
        };
        assert_eq!(check(&[(1, 3), (2, 4)]), 0);
        assert_eq!(check(&[(3, 2)]), 2);
        assert_eq!(check(&[(3, 3)]), 3);
    }
}
