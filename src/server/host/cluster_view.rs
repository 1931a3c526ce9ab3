//! What a node knows of its cluster, and how it reaches the other nodes.

use std::sync::Arc;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::Channel;
use quorate_base::types::NodeId;
use quorate_base::types::node::Member;
use quorate_base::types::shard::ShardDescriptor;
use quorate_cluster::node::agent::fitness::FitnessTable;
use quorate_cluster::node::members::access::Access;
use quorate_cluster::node::members::closure::ClosureMark;
use quorate_cluster::node::members::initial_nodes::Formed;
use quorate_cluster::node::members::member_list::Members;
use quorate_cluster::node::members::standby::StandbyMark;
use quorate_cluster::node::placement::client::PlacementClient;
use quorate_cluster::node::routing::keyspaces::Keyspaces;
use quorate_cluster::node::routing::round_trips::RoundTrips;
use quorate_cluster::node::routing::router::Router;

/// The lists in it are local copies, which can be a second behind.
pub struct ClusterView {
    /// The node's entry in the list of members.
    pub(crate) member: Member,
    /// The cluster as it was formed.
    pub(crate) formed: Formed,
    pub members: Arc<Members>,
    /// How well this node and the others could lead.
    pub(crate) fitness: Arc<FitnessTable>,
    /// The distances to other nodes; `None` on a node without a region.
    pub(crate) round_trips: Option<Arc<RoundTrips>>,
    /// Finds nodes for keys without a replica here.
    pub(crate) router: Arc<Router>,
    pub(crate) keyspaces: Arc<Keyspaces>,
    /// The users and roles.
    pub access: Arc<Access>,
    /// Whether the cluster is a standby.
    pub(crate) standby: Arc<StandbyMark>,
    /// Whether the cluster is closed for the promotion of its standby.
    pub(crate) closure: Arc<ClosureMark>,
    /// Sends requests to placement.
    pub placement: PlacementClient,
    /// Sends requests to other nodes.
    pub(crate) channel: Arc<dyn Channel>,
}

impl ClusterView {
    /// Rejects a node that is not in the local list of members. A new member appears there within a second.
    pub fn check_member(&self, node: NodeId) -> Result<()> {
        match self.members.list().iter().any(|member| member.id == node) {
            true => Ok(()),
            false => Err(Error::unavailable(
                node,
                "this node does not know it yet; check the node's id or retry in a second",
            )),
        }
    }

    /// The shard that contains a key, according to local routes, which may be outdated.
    pub fn locate_shard(&self, key: &[u8]) -> Option<ShardDescriptor> {
        self.router.locate(key).ok().map(|route| route.shard)
    }
}
