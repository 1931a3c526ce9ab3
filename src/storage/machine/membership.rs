//! The members of a group, as stored in log entries, rows and snapshots. Pure.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use quorate_base::codec::value;
use quorate_base::types::shard::Replica;
use quorate_base::types::{NodeId, ReplicaId};

use crate::machine::MachineError;

/// Format of the encoding.
const FORMAT: u8 = 1;

/// The replicas of a group. Every voter has a node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Membership {
    /// The voters: one set, or two sets during a joint change.
    pub voters: Vec<BTreeSet<ReplicaId>>,
    /// The nodes of all replicas, including learners.
    pub nodes: BTreeMap<ReplicaId, NodeId>,
}

impl Membership {
    /// A membership in which all replicas are voters, except read replicas.
    pub fn of(replicas: &[Replica]) -> Membership {
        let nodes = replicas.iter().map(|replica| (replica.id, replica.node));
        let voters = replicas.iter().map(|replica| replica.id).filter(|id| !id.is_read_replica());
        Membership { voters: vec![voters.collect()], nodes: nodes.collect() }
    }

    /// The stored form.
    pub fn encode(&self) -> Bytes {
        value::encode(FORMAT, self).into()
    }

    /// Decodes the stored form. A voter without a node is an error.
    pub fn decode(bytes: &[u8]) -> Result<Membership, MachineError> {
        let membership: Membership = value::decode("a membership", FORMAT, bytes)?;
        let mut voters = membership.voters.iter().flatten();
        match voters.find(|voter| !membership.nodes.contains_key(voter)) {
            Some(voter) => {
                Err(MachineError::Failed(format!("decode a membership: voter {voter} has no node")))
            }
            None => Ok(membership),
        }
    }

    /// Whether a change is in progress, which needs a majority in both sets of voters.
    pub fn is_joint(&self) -> bool {
        self.voters.len() > 1
    }

    /// The replicas that are in no set of voters, including read replicas.
    pub fn learners(&self) -> Vec<ReplicaId> {
        let is_learner = |id: &ReplicaId| !self.voters.iter().any(|voters| voters.contains(id));
        self.nodes.keys().copied().filter(is_learner).collect()
    }

    /// All replicas by id, including learners.
    pub fn replicas(&self) -> Vec<Replica> {
        let replicas = self.nodes.iter();
        replicas.map(|(&id, &node)| Replica { id, node }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(id: u64, node: u64) -> Replica {
        Replica { id: ReplicaId(id), node: NodeId(node) }
    }

    #[test]
    fn the_format_has_not_changed() {
        let old = [1, 1, 2, 7, 9, 3, 7, 1, 8, 3, 9, 2];
        let mut membership = Membership::of(&[replica(7, 1), replica(9, 2)]);
        membership.nodes.insert(ReplicaId(8), NodeId(3));
        assert_eq!(Membership::decode(&old).unwrap(), membership);
        assert_eq!(*membership.encode(), old);
        let all = [replica(7, 1), replica(8, 3), replica(9, 2)];
        assert_eq!(membership.replicas(), all);
        assert_eq!(membership.learners(), [ReplicaId(8)]);
        assert!(!membership.is_joint());
    }

    #[test]
    fn a_voter_without_a_node_is_rejected() {
        let mut membership = Membership::of(&[replica(7, 1)]);
        membership.voters.push([ReplicaId(8)].into());
        assert!(membership.is_joint());
        assert!(Membership::decode(&membership.encode()).is_err());
        assert!(Membership::decode(b"").is_err());
    }
}
