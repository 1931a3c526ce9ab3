//! Whether a node serves requests, as `status`, `node list`, `doctor` and the console show it. Pure.

/// What clients get from a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeCondition {
    Ready,
    /// It has too little disk space. It still counts as ready for a load balancer, since it serves reads and deletes.
    RefusesPuts,
    NotReady,
    NoAnswer,
}

impl NodeCondition {
    /// `is_ready` is `None` for a node that answers neither directly nor through another node.
    pub fn of(is_ready: Option<bool>, refuses_puts: bool) -> NodeCondition {
        match is_ready {
            // Only the node itself says this, so it has answered.
            _ if refuses_puts => NodeCondition::RefusesPuts,
            Some(true) => NodeCondition::Ready,
            Some(false) => NodeCondition::NotReady,
            None => NodeCondition::NoAnswer,
        }
    }

    /// The words in tables and in JSON.
    pub fn as_str(self) -> &'static str {
        match self {
            NodeCondition::Ready => "ready",
            NodeCondition::RefusesPuts => "refuses puts",
            NodeCondition::NotReady => "not ready",
            NodeCondition::NoAnswer => "no answer",
        }
    }
}
