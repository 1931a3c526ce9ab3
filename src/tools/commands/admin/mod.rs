//! Commands for the cluster: its status, nodes, placement, rules and keyspaces.

pub(crate) mod access;
pub mod cluster;
pub(crate) mod inspections;
pub(crate) mod busiest;
pub(crate) mod crossings;
pub mod nodes;
pub mod operator;
pub mod placement;
pub mod rule_file;
pub mod rule;
pub mod limit;
pub mod keyspace;
