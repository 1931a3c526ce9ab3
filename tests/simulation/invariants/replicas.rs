//! A replica id is used for only one group on one node. Pure.

use std::collections::BTreeMap;

use crate::invariants::Violation;
use quorate::types::{GroupId, NodeId, ReplicaId};

/// The group and node of each observed replica.
#[derive(Debug, Default)]
pub struct Replicas {
    locations: BTreeMap<ReplicaId, (GroupId, NodeId)>,
}

impl Replicas {
    /// The replicas observed on a node.
    pub fn on(&self, node: NodeId) -> Vec<(GroupId, ReplicaId)> {
        let locations = self.locations.iter();
        let here = locations.filter(|(_, (_, on))| *on == node);
        here.map(|(replica, (group, _))| (*group, *replica)).collect()
    }

    /// Records a replica of a group on a node.
    pub fn observe(&mut self, replica: ReplicaId, group: GroupId, node: NodeId) -> Result<(), Violation> {
        let known = *self.locations.entry(replica).or_insert((group, node));
        match known == (group, node) {
            true => Ok(()),
            false => Err(format!("{replica} belongs to {} on {} and to {group} on {node}", known.0, known.1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_belongs_to_one_node() {
        let mut replicas = Replicas::default();
        let mut observe = |id, node| replicas.observe(ReplicaId(id), GroupId::Placement, NodeId(node));
        assert_eq!(observe(1, 1), Ok(()));
        assert_eq!(observe(1, 1), Ok(()));
        assert!(observe(1, 2).is_err());
    }
}
