//! Decides when another cluster has replaced that of a client. Pure.
//!
//! One endpoint proves little, since a node of another cluster can get the address of a stopped node.

use quorate_api::wire::request::{Lineage, NodeStatus};
use quorate_base::types::ClusterId;

/// What a status says about its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KnownCluster {
    pub(crate) id: ClusterId,
    pub(crate) lineage: Lineage,
}

impl KnownCluster {
    pub(crate) fn of(status: &NodeStatus) -> KnownCluster {
        KnownCluster { id: status.cluster, lineage: status.lineage }
    }

    /// A cluster whose status is unknown.
    pub(crate) fn with_id(id: ClusterId) -> KnownCluster {
        KnownCluster { id, lineage: Lineage::default() }
    }

    /// Whether this is a standby that has taken over from its source.
    pub(crate) fn is_promoted(&self) -> bool {
        self.lineage.source.is_some() && !self.lineage.is_standby
    }

    /// Whether this is the promoted standby of the other cluster.
    pub(crate) fn succeeds(&self, other: ClusterId) -> bool {
        self.lineage.source == Some(other) && !self.lineage.is_standby
    }
}

/// Whether one answer keeps a client out of an unrelated cluster: its own still works, or has a successor. A node that is not
/// ready may be left over from a cluster whose addresses another one has taken.
pub(crate) fn is_veto(own: ClusterId, status: &NodeStatus) -> bool {
    (status.cluster == own && status.ready) || KnownCluster::of(status).succeeds(own)
}

/// How many endpoints must answer for another cluster before it has replaced the own one. `None`: no number is enough.
pub(crate) fn votes_needed(
    own: KnownCluster,
    other: KnownCluster,
    endpoints: usize,
    is_own_required: bool,
) -> Option<usize> {
    let majority = endpoints / 2 + 1;
    if other.succeeds(own.id) {
        Some(1)
    } else if is_own_required {
        // The client does not go there. It only stops waiting for its own cluster.
        Some(majority)
    } else if other.lineage.is_drill {
        Some(endpoints)
    } else if own.lineage.is_standby && own.lineage.source == Some(other.id) {
        Some(1)
    } else if other.lineage.is_standby && !own.lineage.is_standby {
        None
    } else if own.is_promoted() {
        // The former source may return with most of the endpoints, and with a new id if it starts empty.
        Some(endpoints)
    } else {
        Some(majority)
    }
}
