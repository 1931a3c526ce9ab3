//! Operators, which are planned changes of one shard, and the steps that nodes perform for them. Pure.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::id::{NodeId, ReplicaKind, ShardId};
use crate::types::key::Key;
use crate::types::list;
use crate::types::shard::{Epoch, Replica};
use crate::types::timestamp::Timestamp;

/// Why an operator was planned. Add new variants at the end only: the position is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Goal {
    /// An administrator has requested the change.
    Order,
    /// Move leadership off draining, leaving and slow nodes.
    Relieve,
    /// Replace replicas on dead nodes, up to the number of the rule.
    Repair,
    /// Remove surplus replicas.
    Reduce,
    /// Move replicas off leaving nodes and low disks.
    Vacate,
    /// Split a shard that contains keys of two rules.
    Part,
    /// Move replicas off nodes that the rule excludes.
    Obey,
    /// Spread replicas over zones.
    Spread,
    /// Move leadership to a node that the rule prefers.
    Prefer,
    /// Split a large shard.
    SplitSize,
    /// Split a shard with a high load.
    SplitLoad,
    /// Balance the load over the nodes.
    EvenLoad,
    /// Balance the stored bytes over the nodes.
    EvenBytes,
    /// Merge small shards with little load.
    Merge,
    /// Add and remove read replicas.
    ReadReplicas,
}

impl Goal {
    /// All goals of automatic planning, most urgent first.
    pub const ALL: [Goal; 14] = [
        Goal::Relieve,
        Goal::Repair,
        Goal::Reduce,
        Goal::Vacate,
        Goal::Part,
        Goal::Obey,
        Goal::Spread,
        Goal::Prefer,
        Goal::SplitSize,
        Goal::SplitLoad,
        Goal::EvenLoad,
        Goal::EvenBytes,
        Goal::ReadReplicas,
        Goal::Merge,
    ];
}

impl Goal {
    /// The word in gRPC and JSON, which earlier releases compare.
    pub fn as_str(self) -> &'static str {
        match self {
            Goal::Order => "order",
            Goal::Relieve => "relieve",
            Goal::Repair => "repair",
            Goal::Reduce => "reduce",
            Goal::Vacate => "vacate",
            Goal::Part => "part",
            Goal::Obey => "obey",
            Goal::Spread => "spread",
            Goal::Prefer => "prefer",
            Goal::SplitSize => "split by size",
            Goal::SplitLoad => "split by load",
            Goal::EvenLoad => "even load",
            Goal::EvenBytes => "even bytes",
            Goal::Merge => "merge",
            Goal::ReadReplicas => "read replicas",
        }
    }

    /// What people read for a word in gRPC or JSON.
    pub fn title(word: &str) -> &str {
        match word {
            "order" => "requested",
            "relieve" => "move leader",
            "reduce" => "remove surplus",
            "vacate" => "empty node",
            "part" => "split by rule",
            "obey" => "follow rule",
            "prefer" => "preferred leader",
            other => other,
        }
    }
}

impl fmt::Display for Goal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(Goal::title(self.as_str()))
    }
}

/// Where a shard is split.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SplitPoint {
    /// At the key that divides its bytes into halves. The leader of the shard determines it.
    Middle,
    /// At this key, the first key of the right part.
    Key(Key),
}

/// A change of a shard. Add new variants at the end only: the position is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// Add a voter.
    Add {
        /// The node that gets the replica.
        to: NodeId,
    },
    Remove {
        replica: Replica,
    },
    /// Add a replica of the same kind, then remove the old one.
    Move {
        /// The replica to remove.
        from: Replica,
        /// The node that gets the new replica.
        to: NodeId,
    },
    /// Transfer leadership.
    Transfer {
        /// The current leader.
        from: NodeId,
        /// The next leader.
        to: NodeId,
    },
    Split {
        /// Where.
        at: SplitPoint,
    },
    /// Merge the shard with its right neighbour, which ends.
    Merge {
        /// The right neighbour.
        right: ShardId,
        /// The epoch of the right neighbour when the merge was planned.
        epoch: Epoch,
    },
    /// Add a read replica. The action is done before the replica has its data, so that no other one waits for that.
    AddReadReplica {
        to: NodeId,
    },
}

impl Action {
    /// The node that gets a replica, and the kind of that replica.
    pub fn new_replica(&self) -> Option<(NodeId, ReplicaKind)> {
        match self {
            Action::Add { to } => Some((*to, ReplicaKind::Voter)),
            Action::AddReadReplica { to } => Some((*to, ReplicaKind::ReadReplica)),
            Action::Move { from, to } => Some((*to, from.id.kind())),
            Action::Remove { .. } | Action::Transfer { .. } | Action::Split { .. } | Action::Merge { .. } => {
                None
            }
        }
    }

    /// The node that loses the replica or the leadership.
    pub fn from_node(&self) -> Option<NodeId> {
        match self {
            Action::Remove { replica: from } | Action::Move { from, .. } => Some(from.node),
            Action::Transfer { from, .. } => Some(*from),
            Action::Add { .. }
            | Action::AddReadReplica { .. }
            | Action::Split { .. }
            | Action::Merge { .. } => None,
        }
    }

    /// The node that gets a replica or the leadership.
    pub fn to_node(&self) -> Option<NodeId> {
        match self {
            Action::Add { to }
            | Action::AddReadReplica { to }
            | Action::Move { to, .. }
            | Action::Transfer { to, .. } => Some(*to),
            Action::Remove { .. } | Action::Split { .. } | Action::Merge { .. } => None,
        }
    }

    /// The right neighbour that is merged into the shard.
    pub fn absorbed(&self) -> Option<ShardId> {
        match self {
            Action::Merge { right, .. } => Some(*right),
            Action::Add { .. }
            | Action::AddReadReplica { .. }
            | Action::Remove { .. }
            | Action::Move { .. }
            | Action::Transfer { .. }
            | Action::Split { .. } => None,
        }
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Action::Add { to } => write!(f, "add a replica on {to}"),
            Action::AddReadReplica { to } => write!(f, "add a read replica on {to}"),
            Action::Remove { replica } => write!(f, "remove {} from {}", replica.id, replica.node),
            Action::Move { from, to } => write!(f, "move {} from {} to {to}", from.id, from.node),
            Action::Transfer { from, to } => write!(f, "transfer leadership from {from} to {to}"),
            Action::Split { at } => match at {
                SplitPoint::Middle => write!(f, "split in the middle"),
                SplitPoint::Key(key) => write!(f, "split at {}", key.escape_ascii()),
            },
            Action::Merge { right, .. } => write!(f, "merge with {right}"),
        }
    }
}

/// One action that the leader of a shard can perform and placement can verify.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Create a replica on a node, if it has none, and make it a voter.
    AddReplica(NodeId),
    /// Remove a replica. If it leads, leadership is transferred first.
    RemoveReplica(Replica),
    /// Transfer leadership to the replica on a node.
    TransferLeader(NodeId),
    Split(SplitPoint),
    /// Merge the shard with its right neighbour.
    Merge {
        /// The right neighbour.
        right: ShardId,
        /// The epoch of the neighbour for which the merge was planned. At another epoch the step is rejected.
        epoch: Epoch,
    },
    /// Create a read replica on a node, if it has none. Does not wait until it has caught up.
    AddReadReplica(NodeId),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::AddReplica(node) => write!(f, "add a replica on {node}"),
            Step::AddReadReplica(node) => write!(f, "add a read replica on {node}"),
            Step::RemoveReplica(replica) => {
                write!(f, "remove {} from {}", replica.id, replica.node)
            }
            Step::TransferLeader(node) => write!(f, "transfer leadership to {node}"),
            Step::Split(SplitPoint::Middle) => write!(f, "split in the middle"),
            Step::Split(SplitPoint::Key(key)) => write!(f, "split at {}", key.escape_ascii()),
            Step::Merge { right, .. } => write!(f, "merge with {right}"),
        }
    }
}

/// A planned change of one shard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operator {
    pub shard: ShardId,
    /// Why it was planned, as a category.
    pub goal: Goal,
    /// The change.
    pub action: Action,
    /// Why it was planned, as text for administrators.
    pub reason: String,
    /// The shard's epoch when it was planned.
    pub epoch: Epoch,
    /// The shard's voters when it was planned.
    #[serde(deserialize_with = "list::inner")]
    pub voters: Vec<Replica>,
    /// Bytes that the change copies.
    pub bytes: u64,
    /// When the operator is cancelled if it is not completed.
    pub expires: Timestamp,
}

impl fmt::Display for Operator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Operator { shard, action, goal, reason, .. } = self;
        match *goal == Goal::Order {
            true => write!(f, "{}: {action} ({reason})", shard.group()),
            false => write!(f, "{}: {action} ({goal}: {reason})", shard.group()),
        }
    }
}

impl Operator {
    /// Whether its time limit has passed. Completed steps are not undone; the next round plans from the state
    /// reached.
    pub fn has_expired(&self, now: Timestamp) -> bool {
        now >= self.expires
    }
}
