//! Commands that list, drain, decommission and remove nodes, and recover from their loss.

pub mod evacuation;
pub mod node_state;
pub mod node;
pub mod recover;
