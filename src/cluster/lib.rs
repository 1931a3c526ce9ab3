//! Raft groups, placement, and the replicas of a Quorate node.

pub mod placement;
pub mod raft;
pub mod node;
