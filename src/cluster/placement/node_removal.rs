//! Permanent removal of nodes from the cluster. Pure.
//!
//! A node is removed when it is down and has no replicas: automatically if it was decommissioned or another
//! node has replaced it, otherwise by command. A [`Member::removed`] stays recorded, so that its id is never
//! reused and the node receives an explanation if it returns.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_api::error::{Error, Result};
use quorate_base::types::node::{Duty, Member};
use quorate_base::types::placement::PlacementCommand;
use quorate_base::types::policy::Policy;
use quorate_base::types::{NodeId, ShardId};

use crate::placement::node::NodeView;
use crate::placement::state::PlacementState;
use crate::placement::view::View;

/// A decommissioned or replaced node counts as permanently down after this time without reports. This is longer than a
/// restart, and longer than it takes until a replica that was just added is reported.
const DOWN_AFTER: Duration = Duration::from_secs(30);
/// Number of shards that an error names.
const NAMED_MAX: usize = 5;

/// The nodes that can be removed automatically now.
pub(super) fn removable<'a>(state: &'a PlacementState, view: &View, policy: &Policy) -> Vec<&'a Member> {
    let removable = state.members().filter(|member| {
        let node = view.nodes.get(&member.id);
        let is_over = node.is_some_and(|node| match node.duty {
            Duty::Leave => node.silent_for >= DOWN_AFTER,
            Duty::Serve | Duty::Drain => {
                node.is_replaced && node.silent_for >= DOWN_AFTER.min(policy.replace_after)
            }
        });
        is_over && held(view, member.id).is_some_and(|held| held.is_empty())
    });
    removable.collect()
}

/// The command that removes a node permanently. Repeating it changes nothing.
///
/// # Errors
/// `Invalid` while the node is running or has replicas; `NotFound` when there is no such node; `Unavailable`
/// while placement's leader has not observed its own group yet.
pub fn removal(state: &PlacementState, view: &View, policy: &Policy, id: NodeId) -> Result<PlacementCommand> {
    if let Some(removed) = state.removed_member(id) {
        return Ok(PlacementCommand::RecordMember(removed.clone()));
    }
    let (Some(member), Some(node)) = (state.member(id), view.nodes.get(&id)) else {
        return Err(Error::NotFound { what: id.to_string() });
    };
    let held = held(view, id).ok_or_else(|| {
        let reason = "its leader has not observed its own group yet; retry";
        Error::unavailable("placement", reason)
    })?;
    match refusal(node, &held, policy) {
        Some(reason) => {
            let reason = format!("{id} ({}) {reason}", member.name);
            Err(Error::invalid("remove_node", reason))
        }
        None => {
            let removed = Member::removed(id, member.incarnation);
            Ok(PlacementCommand::RecordMember(removed))
        }
    }
}

/// Why a node cannot be removed; continues a sentence that begins with the node.
fn refusal(node: &NodeView, held: &[ShardId], policy: &Policy) -> Option<String> {
    let id = node.id;
    let decommission = format!("run `quorate node decommission --id {id}`");
    let answers = node.silent_for < policy.suspect_after;
    match (answers, held.is_empty()) {
        (false, true) => None,
        (false, false) => Some(format!(
            "is down but has {}; {decommission}, then it is removed automatically once they are replaced",
            replicas(held)
        )),
        (true, true) => {
            Some(format!("is still running; stop it and retry after {} s", policy.suspect_after.as_secs()))
        }
        (true, false) => Some(format!(
            "is still running and has {}; {decommission} and then stop it, so that it is removed \
             automatically",
            replicas(held)
        )),
    }
}

fn replicas(held: &[ShardId]) -> String {
    let named = held.iter().take(NAMED_MAX).map(|shard| match *shard {
        ShardId::PLACEMENT => "placement's group".to_owned(),
        shard => shard.to_string(),
    });
    let mut named: Vec<String> = named.collect();
    if held.len() > NAMED_MAX {
        named.push(format!("{} others", held.len() - NAMED_MAX));
    }
    format!("replicas of {}", named.join(", "))
}

/// The groups that have a replica on a node or are about to get one; `None` while placement's own group has
/// not been observed.
fn held(view: &View, node: NodeId) -> Option<Vec<ShardId>> {
    view.placement.as_ref()?;
    let is_there = view.groups().filter(|group| group.descriptor.replica_on(node).is_some());
    let coming = view
        .operators
        .values()
        .filter(|operator| operator.action.new_replica().is_some_and(|(to, _)| to == node));
    let held = is_there.map(|group| group.descriptor.id);
    let held: BTreeSet<ShardId> = held.chain(coming.map(|it| it.shard)).collect();
    Some(held.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::shard::ShardView;
    use quorate_base::types::node::JoiningNode;
    use quorate_base::types::placement::PlacementAnswer;
    use quorate_base::types::shard::{Epoch, Replica, ShardDescriptor};
    use quorate_base::types::{Incarnation, KeyRange, ReplicaId};

    fn joining_node(incarnation: u8, name: &str) -> JoiningNode {
        JoiningNode {
            incarnation: Incarnation([incarnation; 16]),
            name: name.to_owned(),
            node_address: format!("{name}:7401"),
            client_address: format!("{name}:7400"),
        }
    }

    fn group(id: ShardId, nodes: &[u64]) -> ShardDescriptor {
        let replicas = nodes.iter().map(|node| Replica { id: ReplicaId(*node), node: NodeId(*node) });
        ShardDescriptor { id, range: KeyRange::ALL, epoch: Epoch::default(), replicas: replicas.collect() }
    }

    /// Nodes 1 (a), 2 (b) and 3 (c). The last one has not reported for the given time. One shard is on the
    /// given nodes.
    fn cluster(silent_s: u64, duty: Duty, on: &[u64]) -> (PlacementState, View) {
        let members = (1..).zip(["a", "b", "c"]);
        let members = members.map(|(id, name)| joining_node(id as u8, name).into_member(NodeId(id)));
        let shard = group(ShardId(9), on);
        let state = PlacementState::formed(members.collect(), vec![shard.clone()], 100);
        let node = |id, silent_s| NodeView {
            id: NodeId(id),
            silent_for: Duration::from_secs(silent_s),
            duty: if id == 3 { duty } else { Duty::Serve },
            ..NodeView::default()
        };
        let nodes = [node(1, 0), node(2, 0), node(3, silent_s)];
        let view = View {
            nodes: nodes.map(|node| (node.id, node)).into(),
            shards: [(shard.id, ShardView::new(shard))].into(),
            placement: Some(ShardView::new(group(ShardId::PLACEMENT, &[1, 2]))),
            ..View::default()
        };
        (state, view)
    }

    fn leaving((state, view): &(PlacementState, View)) -> Vec<u64> {
        let removable = removable(state, view, &Policy::default());
        removable.iter().map(|member| member.id.0).collect()
    }

    #[test]
    fn a_decommissioned_node_is_removed_when_it_is_down_and_has_no_replicas() {
        assert_eq!(leaving(&cluster(30, Duty::Leave, &[1, 2])), [3]);
        assert_eq!(leaving(&cluster(29, Duty::Leave, &[1, 2])), [0; 0]);
        assert_eq!(leaving(&cluster(30, Duty::Leave, &[1, 3])), [0; 0]);
        assert_eq!(leaving(&cluster(9_000, Duty::Serve, &[1, 2])), [0; 0]);
        let (state, mut view) = cluster(30, Duty::Leave, &[1, 2]);
        view.placement = None;
        assert_eq!(leaving(&(state, view)), [0; 0], "it may have a replica of placement's group");
    }

    #[test]
    fn a_dead_node_is_removed_when_another_one_has_replaced_it() {
        let replaced = |silent_s, on: &[u64]| {
            let (state, mut view) = cluster(silent_s, Duty::Serve, on);
            view.nodes.get_mut(&NodeId(3)).unwrap().is_replaced = true;
            leaving(&(state, view))
        };
        assert_eq!(replaced(30, &[1, 2]), [3]);
        assert_eq!(replaced(29, &[1, 2]), [0; 0], "a replica on it may not be reported yet");
        assert_eq!(replaced(9_000, &[1, 3]), [0; 0], "it may return with its replica");
    }

    #[test]
    fn a_removal_is_rejected_while_the_node_runs_or_has_replicas() {
        let error_for = |silent_s, on: &[u64]| {
            let (state, view) = cluster(silent_s, Duty::Serve, on);
            let removal = removal(&state, &view, &Policy::default(), NodeId(3));
            removal.unwrap_err().to_string()
        };
        assert_eq!(
            error_for(0, &[1, 3]),
            "remove_node: n3 (c) is still running and has replicas of s9; run `quorate node decommission --id n3` \
             and then stop it, so that it is removed automatically; nothing was changed"
        );
        assert!(error_for(4, &[1, 2]).contains("n3 (c) is still running; stop it and retry after 5 s"));
        assert!(error_for(5, &[1, 3]).contains("is down but has replicas of s9"));

        let (mut state, view) = cluster(5, Duty::Serve, &[1, 2]);
        let policy = Policy::default();
        let remove = removal(&state, &view, &policy, NodeId(3)).unwrap();
        assert_eq!(state.apply(remove.clone()), PlacementAnswer::Recorded);
        let members: Vec<u64> = state.members().map(|member| member.id.0).collect();
        assert_eq!(members, [1, 2]);
        let again = removal(&state, &view, &policy, NodeId(3));
        assert_eq!(again, Ok(remove), "the first answer may have been lost");
        let unknown = removal(&state, &view, &policy, NodeId(4));
        assert!(matches!(unknown, Err(Error::NotFound { .. })));
    }

    #[test]
    fn a_removed_node_cannot_return_and_its_id_is_not_reused() {
        let (mut state, view) = cluster(5, Duty::Serve, &[1, 2]);
        let own = state.member(NodeId(3)).unwrap().clone();
        let report_of_itself = PlacementCommand::RecordMember(own);
        assert_eq!(state.removed_node_conflict(&report_of_itself), None);
        let remove = removal(&state, &view, &Policy::default(), NodeId(3)).unwrap();
        state.apply(remove.clone());
        assert_eq!(state.removed_node_conflict(&remove), None);
        for returns in [report_of_itself, PlacementCommand::AddMember(joining_node(3, "c"))] {
            let refusal = state.removed_node_conflict(&returns).unwrap();
            assert!(refusal.contains("start it with an empty data directory"));
        }
        let next = PlacementCommand::AddMember(joining_node(5, "c"));
        assert_eq!(state.removed_node_conflict(&next), None);
        assert_eq!(state.apply(next), PlacementAnswer::Member(NodeId(100)));
    }
}
