//! An administrator's request that a node returns unused disk space. Pure.

use crate::types::id::NodeId;

/// Begins a rewrite of a node's engine, or asks for its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct DefragRequest {
    pub node: NodeId,
    /// Rewrite the engine even if that returns little.
    pub force: bool,
    /// 0 to begin, and afterwards the ticket of the last answer.
    pub ticket: u64,
}

impl DefragRequest {
    pub fn new(node: NodeId, force: bool, ticket: u64) -> DefragRequest {
        DefragRequest { node, force, ticket }
    }
}

/// The state of a request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct DefragAnswer {
    /// Set while the node is still working: ask again with this ticket. The other fields are empty then.
    pub ticket: Option<u64>,
    /// Why the node cannot return the space now.
    pub obstacle: Option<String>,
    /// The disk space of the engine now.
    pub engine_bytes: u64,
    /// `None` if the engine was not rewritten.
    pub returned_bytes: Option<u64>,
}
