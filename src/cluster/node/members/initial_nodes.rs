//! The list of nodes that a cluster is formed of, and what a data directory stores about forming it. Pure.

use std::fmt;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use quorate_api::wire::request::{FormResponse, InitialNode};
use quorate_base::types::{ClusterId, Incarnation, NodeId};

/// The most nodes that a cluster can be formed of. More can join later.
pub const INITIAL_NODES_MAX: usize = 32;

/// One entry of `--initial-cluster`.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ListedNode {
    pub name: String,
    /// `host:port` of its node port, as the others reach it.
    pub address: String,
}

impl fmt::Display for ListedNode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.address)
    }
}

/// The complete list of initial nodes, in the order of their node ids. Nodes confirm it, and the cluster is
/// formed of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitialNodeList {
    /// `--initial-cluster-token`.
    pub token: String,
    /// The nodes, shorter names first, then by name.
    pub initial_nodes: Vec<InitialNode>,
}

/// Shorter names first, so that `n2` comes before `n10`.
fn sort_key(name: &str) -> (usize, &str) {
    (name.len(), name)
}

impl InitialNodeList {
    /// Sorts the nodes: the same nodes give the same list, whatever order they are passed in.
    pub fn new(token: String, mut initial_nodes: Vec<InitialNode>) -> InitialNodeList {
        initial_nodes.sort_by(|left, right| sort_key(&left.name).cmp(&sort_key(&right.name)));
        InitialNodeList { token, initial_nodes }
    }

    /// The id of the cluster that this list forms: a hash over all fields.
    pub fn id(&self) -> ClusterId {
        let mut hash = FieldHash::new("quorate cluster 1");
        hash.field(self.token.as_bytes());
        for initial_node in &self.initial_nodes {
            hash.field(initial_node.name.as_bytes());
            hash.field(&initial_node.incarnation.0);
            hash.field(initial_node.node_address.as_bytes());
            hash.field(initial_node.client_address.as_bytes());
        }
        hash.finish()
    }

    pub(super) fn initial_node(&self, name: &str) -> Option<&InitialNode> {
        self.initial_nodes.iter().find(|initial_node| initial_node.name == name)
    }

    pub fn of_incarnation(&self, incarnation: Incarnation) -> Option<&InitialNode> {
        let mut initial_nodes = self.initial_nodes.iter();
        initial_nodes.find(|initial_node| initial_node.incarnation == incarnation)
    }

    /// Whether the list is sorted and has no duplicate name, incarnation or address.
    pub(super) fn is_well_formed(&self) -> bool {
        let sorted =
            self.initial_nodes.is_sorted_by(|left, right| sort_key(&left.name) < sort_key(&right.name));
        let unique = self.initial_nodes.iter().enumerate().all(|(index, initial_node)| {
            self.initial_nodes[..index].iter().all(|other| {
                other.incarnation != initial_node.incarnation
                    && other.node_address != initial_node.node_address
            })
        });
        !self.initial_nodes.is_empty() && sorted && unique
    }
}

/// Hashes fields of any length. Different sequences of fields never hash the same bytes.
struct FieldHash(Sha256);

impl FieldHash {
    fn new(purpose: &str) -> FieldHash {
        let mut hash = FieldHash(Sha256::new());
        hash.field(purpose.as_bytes());
        hash
    }

    fn field(&mut self, bytes: &[u8]) {
        self.0.update((bytes.len() as u64).to_be_bytes());
        self.0.update(bytes);
    }

    fn finish(self) -> ClusterId {
        let digest = self.0.finalize();
        let mut id = [0; 16];
        id.copy_from_slice(&digest[..16]);
        ClusterId(id)
    }
}

/// Hash of names and addresses. It does not depend on their order.
pub fn hash_of_listed(listed: &[ListedNode]) -> ClusterId {
    let mut sorted: Vec<&ListedNode> = listed.iter().collect();
    sorted.sort_by(|left, right| sort_key(&left.name).cmp(&sort_key(&right.name)));
    let mut hash = FieldHash::new("quorate initial cluster 1");
    for entry in sorted {
        hash.field(entry.name.as_bytes());
        hash.field(entry.address.as_bytes());
    }
    hash.finish()
}

/// What a data directory stores about forming its cluster. It is synced before the node sends any of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Default)]
pub struct FormationRecord {
    /// All confirmed lists, at most one for each token. Lists are only added.
    pub confirmed: Vec<InitialNodeList>,
    /// The list that formed the cluster. It never changes once it is set.
    pub formed: Option<InitialNodeList>,
    /// The node's id if it joined the cluster later; `None` for an initial node.
    pub joined: Option<NodeId>,
}

impl FormationRecord {
    pub(super) fn confirmed_under(&self, token: &str) -> Option<&InitialNodeList> {
        self.confirmed.iter().find(|list| list.token == token)
    }

    pub(super) fn with_confirmed(&self, list: InitialNodeList) -> FormationRecord {
        let mut record = self.clone();
        record.confirmed.push(list);
        record
    }

    pub(super) fn with_formed(&self, list: InitialNodeList) -> FormationRecord {
        let mut record = self.clone();
        record.formed = Some(list);
        record
    }

    /// The record of a node that has joined an existing cluster.
    pub fn with_joined(&self, list: InitialNodeList, node: NodeId) -> FormationRecord {
        let mut record = self.with_formed(list);
        record.joined = Some(node);
        record
    }
}

/// A cluster that has been formed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Formed {
    /// The cluster's id: the hash of the list.
    pub cluster: ClusterId,
    /// The token with which it was formed.
    pub token: String,
    /// The initial nodes, in the order of their ids.
    pub initial_nodes: Vec<InitialNode>,
}

impl From<InitialNodeList> for Formed {
    fn from(list: InitialNodeList) -> Formed {
        Formed { cluster: list.id(), token: list.token, initial_nodes: list.initial_nodes }
    }
}

impl Formed {
    /// The id of the initial node with this incarnation: its index in the list, counted from 1.
    pub fn node_of(&self, incarnation: Incarnation) -> Option<NodeId> {
        let mut initial_nodes = self.initial_nodes.iter();
        let index = initial_nodes.position(|initial_node| initial_node.incarnation == incarnation)?;
        Some(NodeId(index as u64 + 1))
    }

    /// What a node of a formed cluster answers to every `Form` request.
    pub fn response(&self) -> FormResponse {
        FormResponse::Formed {
            token: self.token.clone(),
            cluster: self.cluster,
            initial_nodes: self.initial_nodes.clone(),
            welcome: None,
        }
    }
}

pub(super) fn listed_of(list: &InitialNodeList) -> Vec<ListedNode> {
    let entries = list.initial_nodes.iter().map(|initial_node| ListedNode {
        name: initial_node.name.clone(),
        address: initial_node.node_address.clone(),
    });
    entries.collect()
}

pub(super) fn text_of(listed: &[ListedNode]) -> String {
    let mut sorted: Vec<&ListedNode> = listed.iter().collect();
    sorted.sort_by(|left, right| sort_key(&left.name).cmp(&sort_key(&right.name)));
    let entries: Vec<String> = sorted.iter().map(ToString::to_string).collect();
    entries.join(",")
}
