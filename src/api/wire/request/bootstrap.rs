//! Requests with which nodes form a cluster or join one. Pure.

use quorate_base::types::log::Acknowledgement;
use quorate_base::types::node::{JoiningNode, Member, StartId};
use quorate_base::types::{ClusterId, Incarnation, NodeId};

/// One node of `--initial-cluster`, as it describes itself while the cluster forms.
#[derive(Debug, Clone, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
pub struct InitialNode {
    /// The name of the node in `--initial-cluster`.
    pub name: String,
    /// The random number of the node's data directory.
    pub incarnation: Incarnation,
    /// `host:port` for other nodes, from `--initial-cluster`.
    pub node_address: String,
    /// `host:port` for clients.
    pub client_address: String,
}

/// The formation state of the sending node. Nodes repeat it until the cluster is formed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormRequest {
    /// `--initial-cluster-token`.
    pub token: String,
    /// Hash of the names and addresses in the sender's `--initial-cluster`.
    pub list: ClusterId,
    /// The sender.
    pub from: InitialNode,
    /// Hash of the complete node list that the sender has confirmed and synced.
    pub confirmed: Option<ClusterId>,
    /// Set by a node that belongs to a cluster. `None`: the sender is forming one, or only checks the
    /// address.
    pub introduction: Option<Box<Introduction>>,
}

/// The identity, addresses and starts of a node, as it reports them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Introduction {
    pub cluster: ClusterId,
    /// The node with its current addresses.
    pub member: Member,
    /// The last starts on the data directory; the current start is the last one.
    pub starts: Vec<StartId>,
    /// The receiver reports an objection, if any, and stores nothing.
    pub dry_run: bool,
    /// A hash of the addresses of all members that the sender knows, so that they need not be sent back; 0: not given.
    pub addresses_hash: u64,
}

/// A node must not run, because another process uses its identity. Contains that process's addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Objection {
    /// The other process is running.
    Runs(Member),
    /// The other process was started on a newer copy of the data directory.
    Outdated(Member),
}

/// The response of a cluster member to an [`Introduction`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Welcome {
    /// The responding node.
    pub from: Introduction,
    /// Set if the introduced node must not run.
    pub objection: Option<Objection>,
    /// The nodes that the responding node knows.
    pub members: Vec<Member>,
    /// What the replicas of the introduced node have acknowledged to those of the responding one. Only for a dry run.
    pub acknowledged: Vec<Acknowledgement>,
}

/// The response to a [`FormRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FormResponse {
    /// The receiver is forming a cluster. Contains its own formation state.
    Forming(FormRequest),
    /// The receiver belongs to a cluster.
    Formed {
        /// The `--initial-cluster-token` of the cluster.
        token: String,
        cluster: ClusterId,
        /// The initial nodes of the cluster, in the order of their ids.
        initial_nodes: Vec<InitialNode>,
        /// `None`: the node is starting.
        welcome: Option<Box<Welcome>>,
    },
}

/// Adds a node to a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinRequest {
    /// The `--initial-cluster-token` of the cluster.
    pub token: String,
    pub joining_node: JoiningNode,
    /// What its program supports, as in [`NodeReport`](quorate_base::types::report::NodeReport::feature_level).
    pub feature_level: u32,
}

/// The response to a [`JoinRequest`]: the node is a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinResponse {
    pub node: NodeId,
    pub cluster: ClusterId,
    /// The initial nodes of the cluster, in the order of their ids.
    pub initial_nodes: Vec<InitialNode>,
    /// The members that the responding node knows.
    pub members: Vec<Member>,
}
