//! What requests of all kinds share on a node: their context, repetition, and forwarding to another node.

pub mod context;
pub(crate) mod forward;
pub(crate) mod repeat;
pub(crate) mod inspection;
