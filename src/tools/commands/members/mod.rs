//! Commands that list, drain, decommission and remove nodes, and recover from their loss.

pub mod evacuation;
mod lack;
pub mod node_state;
pub mod defrag;
pub mod node;
mod recover_endpoints;
mod recover_running;
pub mod recover;
