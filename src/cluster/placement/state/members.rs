//! The members of the cluster and the records of their nodes. Pure.

use quorate_base::types::NodeId;
use quorate_base::types::node::{JoiningNode, Member, NodeRecord};
use quorate_base::types::placement::{PlacementAnswer, PlacementCommand};

use crate::placement::state::PlacementState;
use crate::placement::state::changes::put;

impl PlacementState {
    /// The nodes by id, without removed ones.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        let members = self.members.iter().map(|known| &known.item);
        members.filter(|member| !member.is_removed())
    }

    /// A node, if it is a member.
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.recorded_member(id).filter(|member| !member.is_removed())
    }

    /// The record of a removed node.
    pub fn removed_member(&self, id: NodeId) -> Option<&Member> {
        self.recorded_member(id).filter(|member| member.is_removed())
    }

    /// Whether a node has joined this cluster without a record here. A recovery has then lost the record, and no survivor has
    /// met the node. An id that was not allocated yet is of a later recovery, which has replaced this placement.
    pub fn has_forgotten(&self, id: NodeId) -> bool {
        id.0 < self.next_id && self.recorded_member(id).is_none()
    }

    /// Why a command must not be proposed: it would make a removed node a member again. Applying it does not
    /// check this, because nodes of earlier versions do not either and all replicas must agree.
    pub fn removed_node_conflict(&self, command: &PlacementCommand) -> Option<String> {
        let mut recorded = self.members.iter().map(|known| &known.item);
        let removed = if let PlacementCommand::RecordMember(member) = command {
            self.removed_member(member.id).filter(|_| !member.is_removed())
        } else if let PlacementCommand::AddMember(joining_node) = command {
            recorded.find(|known| known.is_removed() && known.incarnation == joining_node.incarnation)
        } else {
            None
        };
        removed.map(|removed| removal_notice(removed.id))
    }

    /// The labels, role and other records of a node; defaults if there are none.
    pub fn node(&self, id: NodeId) -> NodeRecord {
        let mut nodes = self.nodes.iter();
        let known = nodes.find(|node| node.id == id).cloned();
        known.unwrap_or_else(|| NodeRecord { id, ..NodeRecord::default() })
    }

    /// The record of a node, removed or not. Applying a command must depend on this alone, as in earlier
    /// versions.
    pub(super) fn recorded_member(&self, id: NodeId) -> Option<&Member> {
        let index = self.members.binary_search_by_key(&id, |known| known.item.id);
        Some(&self.members[index.ok()?].item)
    }

    pub(super) fn change_node(
        &mut self,
        id: NodeId,
        change: impl FnOnce(&mut NodeRecord),
    ) -> PlacementAnswer {
        if self.recorded_member(id).is_none() {
            return PlacementAnswer::Missing;
        }
        let mut record = self.node(id);
        change(&mut record);
        match self.nodes.binary_search_by_key(&id, |node| node.id) {
            Ok(index) => self.nodes[index] = record,
            Err(index) => self.nodes.insert(index, record),
        }
        PlacementAnswer::Recorded
    }

    /// An id belongs to one incarnation permanently.
    pub(super) fn record_member(&mut self, member: Member) -> PlacementAnswer {
        match self.recorded_member(member.id) {
            Some(known) if known.incarnation != member.incarnation => {
                return PlacementAnswer::Outdated;
            }
            Some(known) if *known == member => return PlacementAnswer::Recorded,
            Some(_) | None => {}
        }
        self.changes += 1;
        put(&mut self.members, member, self.changes, |member| member.id);
        PlacementAnswer::Recorded
    }

    /// Another node may have the same name: a node that has lost its disk joins again as a new one.
    pub(super) fn add_member(&mut self, joining_node: JoiningNode) -> PlacementAnswer {
        let same = |member: &&Member| member.incarnation == joining_node.incarnation;
        let mut recorded = self.members.iter().map(|known| &known.item);
        let known = recorded.find(same).map(|member| member.id);
        let id = known.unwrap_or_else(|| NodeId(self.allocate_ids(1)));
        self.record_member(joining_node.into_member(id));
        PlacementAnswer::Member(id)
    }
}

/// The message for the administrator of a removed node that has been started again.
pub fn removal_notice(node: NodeId) -> String {
    format!(
        "{node} was removed from the cluster, and its data directory cannot be used there again. To add this \
         machine as a new node, start it with an empty data directory and --join"
    )
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use quorate_base::types::Incarnation;
    use quorate_base::types::node::Duty;

    fn joining_node(incarnation: u8, name: &str) -> JoiningNode {
        JoiningNode {
            incarnation: Incarnation([incarnation; 16]),
            name: name.into(),
            node_address: format!("{name}:7401"),
            client_address: format!("{name}:7400"),
        }
    }

    pub(in crate::placement::state) fn add(
        state: &mut PlacementState,
        incarnation: u8,
        name: &str,
    ) -> PlacementAnswer {
        state.apply(PlacementCommand::AddMember(joining_node(incarnation, name)))
    }

    #[test]
    fn a_command_for_an_unknown_node_is_answered_as_missing() {
        let initial_node = joining_node(1, "n1").into_member(NodeId(1));
        let mut state = PlacementState::formed(vec![initial_node], Vec::new(), 9);
        let duty = |node| PlacementCommand::SetDuty { node: NodeId(node), duty: Duty::Leave };
        assert_eq!(state.apply(duty(1)), PlacementAnswer::Recorded);
        assert_eq!(state.apply(duty(2)), PlacementAnswer::Missing);
        assert_eq!(state.node(NodeId(1)).duty, Duty::Leave);
    }

    #[test]
    fn an_incarnation_has_one_id_and_names_may_repeat() {
        let initial_node = joining_node(1, "n1").into_member(NodeId(1));
        let mut state = PlacementState::formed(vec![initial_node], Vec::new(), 9);
        assert_eq!(add(&mut state, 1, "n1"), PlacementAnswer::Member(NodeId(1)));
        assert_eq!(add(&mut state, 2, "n2"), PlacementAnswer::Member(NodeId(9)));
        assert_eq!(add(&mut state, 2, "n2"), PlacementAnswer::Member(NodeId(9)));
        assert_eq!(add(&mut state, 3, "n2"), PlacementAnswer::Member(NodeId(10)));
        assert_eq!(add(&mut state, 2, "moved"), PlacementAnswer::Member(NodeId(9)));
        let names: Vec<&str> = state.members().map(|member| member.name.as_str()).collect();
        assert_eq!(names, ["n1", "moved", "n2"]);
        let stolen = joining_node(4, "thief").into_member(NodeId(9));
        let stolen = state.apply(PlacementCommand::RecordMember(stolen));
        assert_eq!(stolen, PlacementAnswer::Outdated);
    }
}
