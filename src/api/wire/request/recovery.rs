//! Requests between the surviving nodes during a recovery, and their responses. Pure.
//!
//! They are sent in the encoding of stored values, so a change of these types needs a new format in `convert/recovery.rs`.
//! Fields that this encoding skips are sent beside it, where nodes of earlier releases ignore them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use quorate_base::types::access::StoredAccess;
use quorate_base::types::keyspace::{Definition, Keyspace};
use quorate_base::types::node::Member;
use quorate_base::types::shard::{Epoch, Replica, ShardDescriptor};
use quorate_base::types::{Key, NodeId, Position, ReplicaId, ShardId, Timestamp};

/// Bounds epochs that a recovery skips. Placement and clients can know shards that no survivor has seen, and keep the one with the
/// higher epoch.
pub const BOUNDS_SKIPPED: u64 = 1_000_000;

/// The number of recoveries that a shard with this epoch has behind it, or that came before those. It never falls.
pub fn recoveries(epoch: Epoch) -> u64 {
    epoch.bounds / BOUNDS_SKIPPED
}

/// What a surviving node has.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeSurvey {
    pub replicas: Vec<SurveyedReplica>,
    /// The replicas that the node has destroyed. It never creates them again.
    pub removed: Vec<ReplicaId>,
    /// The members that the node or its replica of placement knows, including removed ones.
    pub members: Vec<Member>,
    /// The nodes of this cluster that have answered at the addresses of the probed ones.
    pub answering: Vec<NodeId>,
    pub keyspaces: Vec<Definition>,
    /// The users and roles.
    pub access: StoredAccess,
    pub is_standby: bool,
    /// The last recovery that has begun on the node.
    pub fence: Option<Fence>,
    /// The highest bounds epoch in the node's routes and in its replica of placement.
    #[serde(skip)]
    pub highest_bounds: u64,
    /// The highest timestamp of its replicas.
    #[serde(skip)]
    pub highest_timestamp: Timestamp,
    /// Its replicas that lack entries which they have acknowledged, each with the position that a candidate needs for its vote.
    #[serde(skip)]
    pub with_lost_entries: BTreeMap<ReplicaId, Position>,
}

/// One replica on a surviving node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SurveyedReplica {
    pub replica: Replica,
    /// Its shard as applied. Placement is described as a shard without keys.
    pub shard: ShardDescriptor,
    /// The voters of the last membership in its log: one set, or two during a change.
    pub voters: Vec<Vec<Replica>>,
    /// The end of its log.
    pub last: Option<Position>,
    /// Whether it has a state, and is not quarantined.
    pub is_usable: bool,
    /// The shard that has frozen it for a merge.
    pub frozen_by: Option<ShardId>,
    /// The shards that it has absorbed.
    pub absorbed: Vec<ShardId>,
    /// It has applied every write with a version up to this timestamp.
    pub complete_up_to: Timestamp,
    /// When it last heard from its leader or, as the leader, from a majority.
    pub last_contact: Option<Timestamp>,
    /// Some keys with an undecided change, each with the first key of its write.
    pub undecided: Vec<(Key, Key)>,
}

/// One attempt to carry out a plan. A node accepts only the steps of the highest one that has begun there.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
pub struct RecoveryRun {
    /// Higher than that of all earlier runs.
    pub number: u64,
    /// Distinguishes runs that begin at the same time.
    pub random: u64,
}

/// The beginning of a run. Every survivor stores it before any replica is changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    pub run: RecoveryRun,
    /// The id of the plan that the administrator has confirmed.
    pub plan: String,
    /// The lost nodes of this recovery and of earlier ones, with their names.
    pub lost: Vec<Member>,
}

/// A change of one surviving node. Each can be repeated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RecoveryStep {
    /// Begins a run, and refuses the lost nodes from now on.
    Fence(Fence),
    /// Changes replicas, unless a later run has begun.
    Change(RecoveryRun, ReplicaChange),
}

/// A change of the replicas on a node. What does not fit their state any more is left out.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaChange {
    /// Replaces the replica of placement by the only voter of a new group.
    Placement(Box<PlacementTakeover>),
    /// Replaces replicas by new shards. The keyspaces are those for clients of etcd. The shards begin above the timestamp.
    Shards(Vec<Takeover>, Vec<Keyspace>, #[serde(skip)] Timestamp),
    /// Destroys replicas.
    Discard(Vec<ReplicaId>),
}

/// New shards that take over keys of a replica on the same node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Takeover {
    /// The replica, and the bounds epoch in which it was surveyed. `None`: the shards begin empty.
    pub source: Option<(ReplicaId, u64)>,
    /// Each has one replica. The other keys of the source are removed.
    pub shards: Vec<ShardDescriptor>,
}

/// The replica of placement that continues, and what the survivors know that it may have missed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlacementTakeover {
    pub source: Replica,
    /// Including removed ones.
    pub members: Vec<Member>,
    /// The shards that have a majority.
    pub shards: Vec<ShardDescriptor>,
    pub keyspaces: Vec<Definition>,
    pub access: StoredAccess,
    /// The highest id of a node, shard or replica.
    pub highest_id: u64,
}
