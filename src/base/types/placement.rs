//! Requests to the placement group and its responses. Pure.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::access::StoredAccess;
use crate::types::id::{ClusterId, NodeId, ShardId};
use crate::types::key::Key;
use crate::types::keyspace::{Definition, Keyspace, KeyspaceName};
use crate::types::limits::Limits;
use crate::types::node::{Duty, JoiningNode, Member, Role};
use crate::types::operator::Operator;
use crate::types::report::ShardStep;
use crate::types::rule::{Labels, Rule};
use crate::types::shard::ShardDescriptor;
use crate::types::standby::ClosureChange;
use crate::types::timestamp::Timestamp;

/// One change of placement's state. All commands can be repeated: a record that exists stays, an incarnation
/// keeps its id, and ids that were allocated twice are not used.
///
/// Add new variants at the end only: the position is stored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlacementCommand {
    /// Records a member of the cluster with its addresses.
    RecordMember(Member),
    /// Records a shard, unless a later epoch is recorded.
    RecordShard(ShardDescriptor),
    /// Allocates consecutive ids for nodes, shards or replicas.
    AllocateIds {
        /// How many.
        count: u64,
    },
    /// Adds a member and assigns its id. An incarnation that has an id keeps it.
    AddMember(JoiningNode),
    /// Records what a node reports about itself.
    DescribeNode {
        node: NodeId,
        labels: Labels,
        /// What the node stores.
        role: Role,
    },
    /// Sets the administrative state of a node.
    SetDuty {
        node: NodeId,
        /// The administrative state.
        duty: Duty,
    },
    /// Records since when a node has sent no reports, or that it reports again.
    SetSilentSince {
        node: NodeId,
        /// The time; `None` if the node reports.
        since: Option<Timestamp>,
    },
    /// Sets the rule of a prefix and replaces the previous one.
    SetRule(Rule),
    DeleteRule {
        prefix: Key,
    },
    /// Sets one setting of placement.
    SetSetting {
        name: String,
        /// Its value; `None` for the default.
        value: Option<String>,
    },
    /// Pauses or resumes automatic rebalancing.
    SetPaused(bool),
    /// Records planned operators. A shard that has an operator gets no other.
    RecordOperators(Vec<Operator>),
    /// Removes an operator that was completed or cancelled.
    EndOperator {
        shard: ShardId,
        /// The change that recorded the operator, so that a later operator of the same shard is not removed.
        change: u64,
    },
    /// Creates a keyspace, which never changes.
    CreateKeyspace(Keyspace),
    /// Deletes a keyspace. Its name and prefix stay reserved.
    RetireKeyspace {
        name: KeyspaceName,
    },
    /// Replaces the users and roles. Unlike the other commands, a repeated one is answered with
    /// [`PlacementAnswer::Outdated`]: only placement's leader proposes it, from the latest table.
    SetAccess {
        /// The number of the table that the new one was computed from.
        expected: u64,
        /// The encoded table.
        table: Bytes,
    },
    /// Closes or opens the source of a standby. A repeated one is answered with [`PlacementAnswer::Outdated`].
    ChangeClosure(ClosureChange),
}

/// The result of a change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PlacementAnswer {
    /// The change was recorded.
    Recorded,
    /// A later state is recorded, or the name is in use. Nothing was changed.
    Outdated,
    /// The first of the allocated ids.
    FirstId(u64),
    Member(NodeId),
    /// The node, rule, operator or keyspace does not exist. Nothing was changed.
    Missing,
}

/// The response to a node's report.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ReportReply {
    /// Changes since the state that the node has.
    pub changes: Changes,
    /// Steps for shards that the node leads.
    pub steps: Vec<ShardStep>,
    /// The nodes that have a replica of placement.
    pub hosts: Vec<NodeId>,
    /// Limit for snapshots that the node sends; 0 for no limit.
    pub snapshot_bytes_per_second: u64,
    /// The users and roles. `None`: those that the node has are the latest.
    pub access: Option<StoredAccess>,
    /// The lowest feature level of all nodes; 0 if a node has not reported yet.
    pub feature_level: u32,
    pub limits: Limits,
    /// The cluster whose standby this one is or was.
    pub source: Option<ClusterId>,
    /// Whether the cluster is a standby that has not been promoted.
    pub is_standby: bool,
    /// Whether the cluster is a standby that was promoted for practice.
    pub is_drill: bool,
    /// Set while the cluster is closed, see [`CLOSURE_SETTING`](crate::types::standby::CLOSURE_SETTING).
    pub closure: Option<String>,
    /// The nodes that may have read replicas only.
    pub read_only_nodes: Vec<NodeId>,
    /// Whether the reporting node is being drained or decommissioned.
    pub is_drained: Option<bool>,
}

/// Changes of placement's state since a change number, oldest first. Each record is included once, in its
/// current state.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Changes {
    /// Number of the last change included. The next request starts from it.
    pub upto: u64,
    /// Whether there are further changes after `upto`.
    pub more: bool,
    pub members: Vec<Member>,
    /// Shards, as reported last.
    pub shards: Vec<ShardDescriptor>,
    /// Keyspaces, including deleted ones.
    pub keyspaces: Vec<Definition>,
}
