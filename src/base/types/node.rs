//! Nodes: identity, addresses and administrative state. Pure.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::types::id::{ClusterId, Incarnation, NodeId};
use crate::types::rule::Labels;
use crate::types::timestamp::Timestamp;

/// A node's identity. Every call between nodes contains the identity of the sender, and the receiver checks
/// it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Identity {
    pub cluster: ClusterId,
    /// Its id in the cluster.
    pub node: NodeId,
    /// The random number of its data directory.
    pub incarnation: Incarnation,
}

/// A member of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Member {
    pub id: NodeId,
    /// The random number of its data directory.
    pub incarnation: Incarnation,
    /// Its name, as configured.
    pub name: String,
    /// `host:port` for other nodes.
    pub node_address: String,
    /// `host:port` for clients.
    pub client_address: String,
}

impl Member {
    /// The record that remains of a removed member: its id is never used again, and a removed node that
    /// returns is rejected. It is a member without name and addresses, so that nodes of earlier versions
    /// store and send it too.
    pub fn removed(id: NodeId, incarnation: Incarnation) -> Member {
        Member {
            id,
            incarnation,
            name: String::new(),
            node_address: String::new(),
            client_address: String::new(),
        }
    }

    /// Whether this is another node with the same name and address, as after the loss of a disk. Only one of the two can
    /// run.
    pub fn can_replace(&self, other: &Member) -> bool {
        self.id != other.id && self.name == other.name && self.node_address == other.node_address
    }

    /// The id for messages, with the name if that differs.
    pub fn label(&self) -> String {
        match self.id.to_string() {
            id if id == self.name => id,
            id => format!("{id} ({})", self.name),
        }
    }

    /// Whether the node was removed from the cluster.
    pub fn is_removed(&self) -> bool {
        *self == Member::removed(self.id, self.incarnation)
    }
}

/// Random number of one start of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct StartId(pub u64);

impl fmt::Display for StartId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl fmt::Debug for StartId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "StartId({self})")
    }
}

/// Free disk space of a node. Greater means more space.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskSpace {
    /// No space: the node accepts no log entries.
    Full,
    /// Less than the reserve: the node completes what is under way, and takes deletes.
    Low,
    /// Enough for all requests.
    Enough,
}

/// What an administrator has set for a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Duty {
    /// The node stores replicas and leads shards.
    #[default]
    Serve,
    /// The node leads nothing and gets no new replicas. It keeps the replicas that it has.
    Drain,
    /// The node's replicas are moved to other nodes, so that it can be removed.
    Leave,
}

impl Duty {
    /// As text.
    pub fn as_str(self) -> &'static str {
        match self {
            Duty::Serve => "serve",
            Duty::Drain => "drain",
            Duty::Leave => "leave",
        }
    }
}

impl fmt::Display for Duty {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// What a node stores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Role {
    /// Shards and the placement group.
    #[default]
    Both,
    /// Shards only.
    Data,
    /// The placement group only.
    Placement,
}

impl Role {
    /// As text.
    pub fn as_str(self) -> &'static str {
        match self {
            Role::Both => "both",
            Role::Data => "data",
            Role::Placement => "placement",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl FromStr for Role {
    type Err = String;

    fn from_str(text: &str) -> Result<Role, String> {
        match text {
            "both" => Ok(Role::Both),
            "data" => Ok(Role::Data),
            "placement" => Ok(Role::Placement),
            _ => Err(format!("{text:?} is not a role; use both, data or placement")),
        }
    }
}

/// What placement records about a node, besides its addresses.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeRecord {
    pub id: NodeId,
    /// Its labels, as reported last.
    pub labels: Labels,
    /// What it stores, as reported last.
    pub role: Role,
    /// What an administrator has set.
    pub duty: Duty,
    /// Since when the node has sent no reports, on the cluster's clock; `None` if it reports. It is recorded
    /// so that a new leader of placement continues the measurement.
    pub silent_since: Option<Timestamp>,
}

impl NodeRecord {
    /// Whether the node sends no reports.
    pub fn is_silent(&self) -> bool {
        self.silent_since.is_some()
    }
}

/// A node that requests to become a member.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct JoiningNode {
    /// The random number of its data directory.
    pub incarnation: Incarnation,
    /// Its name, as configured.
    pub name: String,
    /// `host:port` for other nodes.
    pub node_address: String,
    /// `host:port` for clients.
    pub client_address: String,
}

impl JoiningNode {
    pub fn into_member(self, id: NodeId) -> Member {
        Member {
            id,
            incarnation: self.incarnation,
            name: self.name,
            node_address: self.node_address,
            client_address: self.client_address,
        }
    }
}
