//! What runs on a node: its identity, its replicas, and everything that it does for the cluster.
//!
//! The list below is the reading order: each folder uses only those above it.

pub mod members;
pub mod replicas;
pub mod placement;
pub mod routing;
pub mod changes;
pub mod recovery;
pub mod selfcheck;
pub mod agent;
