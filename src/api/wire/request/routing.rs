//! Requests for the locations of shards, and their responses. Pure.

use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{Key, NodeId};

use crate::wire::request::requests;

requests! {
    /// A request for the locations of shards.
    #[derive(Debug, Clone, PartialEq, Eq)]
    RoutingRequest => RoutingResponse in Routing;

    /// Returns the location of the shard that contains the key. The empty key selects the first shard.
    locate: Locate(key: Key) -> route: ShardRoute;
    /// Returns the routes that the node has changed since this change number, and the number for the next request. Waits
    /// for a change for up to half of the deadline. 0: returns all routes at once. Change numbers are valid on one node
    /// until it restarts, so requests over the network always use 0.
    routes: Routes(since: u64) -> upto: u64, routes: Vec<ShardRoute>;
}

/// The location of a shard. It may be out of date: the node that has the shard decides.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardRoute {
    pub shard: ShardDescriptor,
    /// The node of the shard's leader. `None`: unknown.
    pub leader: Option<NodeId>,
}
