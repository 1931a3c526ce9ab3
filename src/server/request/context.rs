//! The context of a request on this node.

use std::time::Duration;

use tokio::time::Instant;

use quorate_cluster::node::members::access::{Access, Subject};

/// The caller of a request, the end of its time, and whether another node has forwarded it.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    /// The caller with its rights.
    pub subject: &'a Subject,
    /// After this moment the caller does not wait any more.
    pub until: Instant,
    /// A forwarded request is answered here or not at all.
    pub is_forwarded: bool,
}

impl Context<'_> {
    /// For a request of the node itself, which has checked the rights of its caller.
    pub fn of_node(access: &Access, until: Instant) -> Context<'_> {
        Context { subject: access.root(), until, is_forwarded: false }
    }

    /// The time that is left.
    pub fn left(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }
}
