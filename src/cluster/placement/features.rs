//! Which features all nodes support, as their last reports say. Pure.
//!
//! During an upgrade, a node with an earlier program would misunderstand what a later one stores. Placement asks these
//! functions. The leaders of shards ask `node::members::member_list`, which has the level also while placement is down.

use quorate_api::error::Error;
use quorate_base::types::node::{Duty, Member};
use quorate_base::types::report::READ_REPLICA_FEATURE_LEVEL;

use crate::placement::observed::ObservedState;
use crate::placement::state::PlacementState;

/// The nodes that have not reported this feature level, with the one that they have reported. Nodes that leave do not
/// count, unless they run and would make read replicas vote.
fn unready<'a>(
    needed: u32,
    state: &'a PlacementState,
    observed: &'a ObservedState,
) -> impl Iterator<Item = (&'a Member, Option<u32>)> {
    let counts = move |member: &&Member| {
        let is_running = observed.node(member.id).is_some();
        state.node(member.id).duty != Duty::Leave || (needed == READ_REPLICA_FEATURE_LEVEL && is_running)
    };
    let members = state.members().filter(counts);
    let levels =
        members.map(move |member| (member, observed.node(member.id).map(|report| report.feature_level)));
    levels.filter(move |(_, level)| level.is_none_or(|level| level < needed))
}

/// The lowest feature level of all nodes; 0 if a node has not reported yet. Nodes that leave count, since they still
/// have replicas.
pub fn lowest(state: &PlacementState, observed: &ObservedState) -> u32 {
    let levels =
        state.members().map(|member| observed.node(member.id).map_or(0, |report| report.feature_level));
    levels.min().unwrap_or(0)
}

/// The error for a request that needs a feature which not all nodes support. It is worth waiting for a node that has not
/// reported yet.
pub fn obstacle(
    (needed, what): (u32, &str),
    field: &str,
    state: &PlacementState,
    observed: &ObservedState,
) -> Option<Error> {
    let unready: Vec<_> = unready(needed, state, observed).collect();
    if unready.is_empty() {
        return None;
    }
    let names: Vec<String> =
        unready.iter().map(|(member, _)| format!("{} ({})", member.id, member.name)).collect();
    let reason = format!(
        "{} must first report that its program supports {what}; start, upgrade or remove it, then retry",
        names.join(", ")
    );
    let is_outdated = unready.iter().any(|(_, level)| level.is_some());
    Some(if is_outdated { Error::invalid(field, reason) } else { Error::unavailable(field, reason) })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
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
            let error = obstacle((3, "tenants"), "it", &state, &observed);
            (lowest(&state, &observed), error.map_or("supported".to_owned(), |error| error.to_string()))
        };
        let (lowest, missing) = check(&[(1, 3), (2, 4)]);
        assert_eq!(lowest, 0);
        assert!(missing.starts_with("it is unavailable: n3 (n3) must first report"), "{missing}");
        let (lowest, outdated) = check(&[(3, 2)]);
        assert_eq!(lowest, 2);
        assert!(outdated.starts_with("it: n3 (n3) must first report"), "{outdated}");
        assert_eq!(check(&[(3, 3)]), (3, "supported".to_owned()));
    }
}
