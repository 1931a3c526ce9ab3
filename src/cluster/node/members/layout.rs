//! The members, groups and shard with which a cluster begins. Pure.

use quorate_base::types::node::Member;
use quorate_base::types::shard::{Epoch, Replica, ShardDescriptor};
use quorate_base::types::{KeyRange, NodeId, ReplicaId, ShardId};

use crate::node::members::initial_nodes::Formed;

/// The initial state of a cluster. Every node computes the same one from the list of initial nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InitialLayout {
    /// All initial nodes. Their ids count from 1 in the order of the list.
    pub members: Vec<Member>,
    /// The replicas of the placement group.
    pub placement: Vec<Replica>,
    /// The first shard, which covers all keys.
    pub shard: ShardDescriptor,
    /// The first id that placement may assign.
    pub next_id: u64,
}

/// Replicas of the first shard.
const SHARD_REPLICAS: usize = 3;

/// Replicas of the placement group. Five tolerate the loss of two; an even number tolerates no more than one
/// less.
fn placement_replicas(nodes: usize) -> usize {
    if nodes >= 5 { 5 } else { nodes.min(3) }
}

/// Computes the initial state. Placement and the first shard take their replica ids from one counter,
/// placement first.
pub fn layout(formed: &Formed) -> InitialLayout {
    let members: Vec<Member> = formed
        .initial_nodes
        .iter()
        .zip(1..)
        .map(|(initial_node, id)| Member {
            id: NodeId(id),
            incarnation: initial_node.incarnation,
            name: initial_node.name.clone(),
            node_address: initial_node.node_address.clone(),
            client_address: initial_node.client_address.clone(),
        })
        .collect();
    let mut replicas = (1..).map(ReplicaId);
    let mut first = |count: usize| -> Vec<Replica> {
        let nodes = members.iter().take(count).map(|member| member.id);
        let placed = nodes.zip(&mut replicas);
        placed.map(|(node, id)| Replica { id, node }).collect()
    };
    let placement = first(placement_replicas(members.len()));
    let shard_replicas = first(SHARD_REPLICAS.min(members.len()));
    let ids_used = members.len().max(placement.len() + shard_replicas.len()) as u64;
    InitialLayout {
        placement,
        shard: ShardDescriptor {
            id: ShardId(1),
            range: KeyRange::ALL,
            epoch: Epoch::default(),
            replicas: shard_replicas,
        },
        // One counter serves all kinds of ids, so it begins above all ids in use.
        next_id: ids_used + 1,
        members,
    }
}
