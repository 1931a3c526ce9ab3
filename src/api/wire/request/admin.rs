//! Requests of administrators, and their responses. Pure.

use quorate_base::types::access::{AccessCopy, AccessOverview, Level};
use quorate_base::types::defrag::{DefragAnswer, DefragRequest};
use quorate_base::types::inspection::{Inspection, InspectionQuery};
use quorate_base::types::keyspace::Definition;
use quorate_base::types::limits::KeyspaceUsage;
use quorate_base::types::log::RaftRole;
use quorate_base::types::node::Member;
use quorate_base::types::overview::{Arrangement, Explained, Overview};
use quorate_base::types::recovery::{RecoveryReport, RecoveryRequest};
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::standby::ClosureChange;
use quorate_base::types::timeline::Timeline;
use quorate_base::types::{ClusterId, GroupId, Key, NodeId, ReplicaId, ShardId};

use crate::wire::request::{ReplicaName, requests};

requests! {
    /// A request from an administrator.
    #[derive(Debug, Clone)]
    AdminRequest => AdminResponse in Admin;

    /// Returns the status of the receiving node.
    status: Status(query: StatusQuery) -> status: Box<NodeStatus>;
    /// Returns the status of any member, which the receiving node asks for it.
    member_status: MemberStatus(node: NodeId) -> status: Box<NodeStatus>;
    /// Returns the name of the receiving node's storage engine; `None` while the node starts.
    describe_node: DescribeNode -> engine: Option<String>;
    /// Returns the measurements of a node.
    inspect: Inspect(query: InspectionQuery) -> inspection: Box<Inspection>;
    /// Lets a node return unused disk space.
    defrag: Defrag(request: DefragRequest) -> answer: DefragAnswer;
    /// Transfers the leadership of a group to another node.
    transfer_leader: TransferLeader(transfer: TransferLeader);
    /// Splits a shard in two. The left half keeps the shard's id.
    split_shard: SplitShard(split: SplitShard) -> left: ShardDescriptor, right: ShardDescriptor;
    /// Adds a replica to a shard. Returns the changed shard.
    add_replica: AddReplica(add: AddReplica) -> shard: ShardDescriptor;
    /// Removes a replica from a shard. Returns the changed shard.
    remove_replica: RemoveReplica(name: ReplicaName) -> shard: ShardDescriptor;
    /// Returns placement's view of the cluster.
    overview: Overview(query: OverviewQuery) -> overview: Box<Overview>;
    /// Returns the part of that view that a starting node needs.
    start_overview: StartOverview(node: NodeId) -> overview: Box<Overview>;
    /// Returns the reasons for the current placement of a shard.
    explain: Explain(shard: ShardId) -> explained: Box<Explained>;
    /// Changes rules, settings, keyspaces or the administrative state of a node.
    arrange: Arrange(arrangement: Arrangement);
    /// Closes or opens the source of a standby, unless another change came first.
    change_closure: ChangeClosure(change: ClosureChange);
    /// Returns all keyspaces by name, including deleted ones.
    list_keyspaces: ListKeyspaces -> keyspaces: Vec<Definition>;
    /// Returns the sizes and limits of all keyspaces that exist, by name.
    list_keyspace_usage: ListKeyspaceUsage -> usage: Vec<KeyspaceUsage>;
    /// Returns the users and roles.
    list_access: ListAccess -> overview: Box<AccessOverview>;
    /// Returns all of them, for a backup or a standby.
    copy_access: CopyAccess -> copy: Box<AccessCopy>;
    /// Returns the timeline of the cluster, after adding a mark unless this is a dry run.
    mark_timeline: MarkTimeline(dry_run: bool) -> timeline: Timeline;
    /// Returns the plan for continuing after the loss of a majority, or carries it out.
    recover: Recover(recover: Recover) -> report: Box<RecoveryReport>;
}

impl AdminRequest {
    /// The group whose leader answers the request. `None`: any node answers.
    pub fn group(&self) -> Option<GroupId> {
        match self {
            AdminRequest::Status(_)
            | AdminRequest::MemberStatus(_)
            | AdminRequest::DescribeNode
            | AdminRequest::Inspect(_)
            | AdminRequest::Defrag(_)
            | AdminRequest::CopyAccess
            | AdminRequest::Recover(_) => None,
            AdminRequest::TransferLeader(transfer) => Some(transfer.group),
            AdminRequest::SplitShard(split) => Some(GroupId::Shard(split.shard)),
            AdminRequest::AddReplica(add) => Some(GroupId::Shard(add.shard)),
            AdminRequest::RemoveReplica(name) => Some(GroupId::Shard(name.shard)),
            AdminRequest::Overview(_)
            | AdminRequest::StartOverview(_)
            | AdminRequest::Explain(_)
            | AdminRequest::Arrange(_)
            | AdminRequest::ChangeClosure(_)
            | AdminRequest::ListKeyspaces
            | AdminRequest::ListKeyspaceUsage
            | AdminRequest::MarkTimeline(_)
            | AdminRequest::ListAccess => Some(GroupId::Placement),
        }
    }

    /// The level that a caller needs.
    pub fn level(&self) -> Level {
        match self {
            // A hash of the state reads all data of the node.
            AdminRequest::Status(query) if query.state_hash => Level::Operate,
            // The list of users contains only the caller's own record below the level `admin`.
            AdminRequest::Status(_)
            | AdminRequest::MemberStatus(_)
            | AdminRequest::ListKeyspaces
            | AdminRequest::ListAccess => Level::None,
            AdminRequest::Overview(_)
            | AdminRequest::StartOverview(_)
            | AdminRequest::Explain(_)
            | AdminRequest::DescribeNode
            | AdminRequest::Inspect(_)
            | AdminRequest::ListKeyspaceUsage => Level::View,
            AdminRequest::TransferLeader(_)
            | AdminRequest::Defrag(_)
            | AdminRequest::CopyAccess
            | AdminRequest::ChangeClosure(_)
            | AdminRequest::MarkTimeline(_)
            | AdminRequest::SplitShard(_)
            | AdminRequest::AddReplica(_)
            | AdminRequest::RemoveReplica(_) => Level::Operate,
            AdminRequest::Recover(_) => Level::Admin,
            AdminRequest::Arrange(arrangement) => match arrangement {
                Arrangement::SetDuty { .. }
                | Arrangement::SetRule(_)
                | Arrangement::DeleteRule { .. }
                | Arrangement::SetSetting { .. }
                | Arrangement::SetPaused(_)
                | Arrangement::CancelOperator { .. }
                | Arrangement::MoveReplica { .. }
                | Arrangement::MergeShard { .. }
                | Arrangement::CreateKeyspace(_)
                | Arrangement::DeleteKeyspace { .. }
                | Arrangement::RemoveNode { .. } => Level::Operate,
                Arrangement::ChangeAccess(_) => Level::Admin,
            },
        }
    }
}

/// A recovery, with what its caller has seen.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Recover {
    pub request: RecoveryRequest,
    /// The nodes that have answered the caller. All of them must continue.
    pub running: Vec<NodeId>,
}

/// Requests the status of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct StatusQuery {
    /// Also hash the whole state of each shard, to compare replicas. This reads all data of the node.
    pub state_hash: bool,
}

/// The status of a node, and what it knows about its cluster.
#[derive(Debug, Clone, PartialEq)]
pub struct NodeStatus {
    pub cluster: ClusterId,
    pub member: Member,
    /// The program version of the node.
    pub version: String,
    /// Seconds since the node started.
    pub uptime_s: u64,
    /// Whether the node is ready for traffic.
    pub ready: bool,
    /// Free bytes on the disk with the data directory.
    pub free_bytes: u64,
    /// Seconds until the disk is full; `None` if its free space does not fall.
    pub disk_full_in_s: Option<u64>,
    /// The groups that have a replica on the node.
    pub groups: Vec<GroupStatus>,
    /// The nodes that this node knows.
    pub members: Vec<Member>,
    pub lineage: Lineage,
}

/// Whether a cluster is or was a standby. Clients of the source follow it after its promotion, and not before.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Lineage {
    /// Whether the cluster is a standby that has not been promoted.
    pub is_standby: bool,
    /// Its source, also after a promotion that was no drill. A new node learns it from placement.
    pub source: Option<ClusterId>,
    /// Whether the cluster is a standby that was promoted for practice.
    pub is_drill: bool,
}

/// One replica on a node, and its group.
#[derive(Debug, Clone, PartialEq)]
pub struct GroupStatus {
    pub group: GroupId,
    pub replica: ReplicaId,
    /// The role of the replica: `leader`, `follower`, `candidate`, `learner` or `failed`.
    pub role: String,
    /// The node of the group's leader. `None`: unknown to this replica.
    pub leader: Option<NodeId>,
    /// The Raft term of the replica.
    pub term: u64,
    /// Index of the last log entry.
    pub last_index: u64,
    /// Index of the last applied log entry.
    pub applied_index: u64,
    /// Index of the last log entry that log compaction has removed.
    pub purged_index: u64,
    /// Range, epoch and replicas of the shard. `None` for placement's group.
    pub shard: Option<ShardDescriptor>,
    /// A hash of the replica's state at `applied_index`, if [`StatusQuery::state_hash`] was set.
    pub state_hash: Option<u64>,
}

impl GroupStatus {
    /// Whether the replica has this role.
    pub fn has_role(&self, role: RaftRole) -> bool {
        self.role == role.as_str()
    }
}

/// Transfers the leadership of a group to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TransferLeader {
    pub group: GroupId,
    /// The node that becomes the leader. `None`: the current leader chooses.
    pub to: Option<NodeId>,
}

/// Splits a shard in two.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SplitShard {
    pub shard: ShardId,
    /// First key of the right half. It must be in the shard and must not be the first key of the shard.
    pub at: Key,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddReplica {
    pub shard: ShardId,
    /// The node for the new replica.
    pub node: NodeId,
}

/// Requests placement's view of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct OverviewQuery {
    /// Whether the response lists the shards.
    pub shards: bool,
}
