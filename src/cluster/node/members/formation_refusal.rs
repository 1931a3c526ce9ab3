//! Why a node cannot form or return to a cluster, and what it waits for. Pure.

use std::fmt;

use quorate_base::types::{ClusterId, Incarnation};

use crate::node::members::initial_nodes::ListedNode;

/// Why this node stops instead of forming a cluster. No data is lost.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FormationRefusal {
    /// The list is invalid, or this node is not in it.
    #[error("--initial-cluster: {0}")]
    List(String),
    /// The flags list other nodes than the list that this node has confirmed under the same token.
    #[error(
        "under token {token:?} this node has already confirmed the list [{confirmed}] and now \
         --initial-cluster names [{listed}]; restore the flags, or change --initial-cluster-token on all \
         listed nodes"
    )]
    ListChanged {
        token: String,
        /// Names and addresses confirmed.
        confirmed: String,
        /// Names and addresses given now.
        listed: String,
    },
    /// An initial node has this name, but another data directory.
    #[error(
        "cluster {cluster} was formed with node {name} and its data directory {founding}, but this data \
         directory is {own}: the disk was wiped or replaced. The node cannot reuse its old id without \
         risking acknowledged writes. Join as a new node with an empty data directory: {command}"
    )]
    Wiped {
        name: String,
        /// The formed cluster.
        cluster: ClusterId,
        /// The incarnation of the original data directory.
        founding: Incarnation,
        /// The incarnation of this data directory.
        own: Incarnation,
        /// The command that joins the cluster as a new node.
        command: String,
    },
    /// The formed list contains this incarnation, but this data directory has not confirmed the list.
    #[error(
        "this data directory is an old copy: cluster {cluster} was formed with incarnation {own}, and this \
         copy has not confirmed that. Empty the directory and join as a new node: {command}"
    )]
    NeverConfirmed {
        name: String,
        /// The formed cluster.
        cluster: ClusterId,
        /// This directory's incarnation.
        own: Incarnation,
        /// The command that joins the cluster as a new node.
        command: String,
    },
    /// A listed address belongs to a cluster that this node is not a member of.
    #[error(
        "{listed} is a member of cluster {cluster}, which was formed of [{initial_nodes}] with token \
         {token:?}, without this node ({name}, token {own_token:?}). To join that cluster: {command}. To \
         form a new one, give each listed node an empty data directory"
    )]
    OtherCluster {
        name: String,
        /// The node that answered.
        listed: ListedNode,
        /// The cluster of that node.
        cluster: ClusterId,
        /// The token of that cluster.
        token: String,
        own_token: String,
        /// Names and addresses of that cluster's initial nodes.
        initial_nodes: String,
        /// The command that joins that cluster.
        command: String,
    },
    /// A listed node lost its disk after this node had confirmed a list with its old incarnation.
    #[error(
        "the data directory of {listed} was replaced while the cluster formed: this node has confirmed \
         incarnation {confirmed}, but {now} answers. No data is lost: change --initial-cluster-token on all \
         listed nodes and restart them"
    )]
    Replaced {
        listed: ListedNode,
        /// The incarnation in the list confirmed here.
        confirmed: Incarnation,
        /// The incarnation that answers now.
        now: Incarnation,
    },
    /// Another listed node has confirmed another list under the same token. Neither list can ever form a
    /// cluster.
    #[error(
        "{listed} has confirmed list {theirs} and this node has confirmed list {ours} under the same token, \
         so no cluster can form. No data is lost: change --initial-cluster-token on all listed nodes and \
         restart them"
    )]
    Disagree {
        /// The other node.
        listed: ListedNode,
        /// The hash of the list that the other node has confirmed.
        theirs: ClusterId,
        /// The hash of the list that this node has confirmed.
        ours: ClusterId,
    },
}

impl FormationRefusal {
    /// Whether a cluster with this node's token has formed without this data directory.
    pub fn has_found_own_cluster(&self) -> bool {
        match self {
            FormationRefusal::Wiped { .. } => true,
            FormationRefusal::OtherCluster { token, own_token, .. } => token == own_token,
            FormationRefusal::List(_)
            | FormationRefusal::ListChanged { .. }
            | FormationRefusal::NeverConfirmed { .. }
            | FormationRefusal::Replaced { .. }
            | FormationRefusal::Disagree { .. } => false,
        }
    }
}

/// One reason why the cluster has not formed yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaitReason {
    /// The listed node that the cluster waits for.
    pub listed: ListedNode,
    /// What is missing.
    pub reason: String,
}

impl fmt::Display for WaitReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.listed, self.reason)
    }
}
