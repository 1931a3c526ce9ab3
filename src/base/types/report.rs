//! Reports that nodes send to placement every second, and the steps that they receive. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::types::id::{NodeId, ReplicaId, ShardId};
use crate::types::key::Key;
use crate::types::node::Role;
use crate::types::operator::Step;
use crate::types::request_sample::RequestSample;
use crate::types::rule::Labels;
use crate::types::shard::{Epoch, ShardDescriptor, Size};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Load {
    /// Reads and written keys per second.
    pub operations: u64,
    /// Bytes of their keys and values per second.
    pub bytes: u64,
}

/// The state of a node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeReport {
    pub node: NodeId,
    /// Its labels, as configured.
    pub labels: Labels,
    /// What it stores.
    pub role: Role,
    /// The size of its disk; 0 if unknown.
    pub capacity_bytes: u64,
    /// Used disk space, including files of other programs.
    pub used_bytes: u64,
    /// Duration of a sync of its log.
    pub sync: Duration,
    /// Duration of a round trip to its peers.
    pub round_trip: Duration,
    /// The node's wall clock when it reported, in milliseconds since 1970; 0 if unknown, as in reports of
    /// earlier versions.
    pub clock_ms: u64,
    /// What its program supports, such as [`AFTER_0_11_FEATURE_LEVEL`].
    pub feature_level: u32,
    /// The number of the table of users and roles that it uses and has saved.
    pub access_number: u64,
    /// How busy its processors were during the last seconds, in percent; `None` if unknown.
    pub processor_percent: Option<u64>,
}

/// The feature level of this program.
pub const FEATURE_LEVEL: u32 = 12;
/// The lowest feature level of a node that works in one cluster with this program.
pub const FEATURE_LEVEL_MIN: u32 = 10;
/// The first release with [`FEATURE_LEVEL_MIN`].
pub const RELEASE_MIN: &str = "0.9.0";
/// The first feature level whose nodes continue a scan at one moment in all shards.
pub const SCAN_MOMENT_FEATURE_LEVEL: u32 = 11;
/// The first feature level at which a cluster with users refuses certificates without a user.
pub const CLOSED_ACCESS_FEATURE_LEVEL: u32 = 11;
/// The first feature level after that of 0.11.0. Calls and entries of the log that this release does not know need it.
pub const AFTER_0_11_FEATURE_LEVEL: u32 = 12;

/// The state of a shard, as reported by its leader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardReport {
    pub shard: ShardId,
    pub epoch: Epoch,
    /// The replica that leads.
    pub leader: ReplicaId,
    pub term: u64,
    /// How long the node has led the shard. For a shard that was split off, the time as leader of the parent
    /// counts too.
    pub led_for: Duration,
    /// Replicas that are not voters, including read replicas.
    pub learners: Vec<ReplicaId>,
    /// How many entries each replica is behind, for the replicas that have responded.
    pub lags: Vec<(ReplicaId, u64)>,
    /// Keys and bytes in the shard.
    pub size: Size,
    /// The mean load over some seconds.
    pub load: Load,
    /// Keys of randomly selected operations, in no order. Every operation has the same probability. Empty at
    /// low load.
    pub sample: Vec<Key>,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Report {
    /// The state of the node.
    pub node: NodeReport,
    /// Shards led by the node that have changed since the last acknowledged report.
    pub changed: Vec<ShardDescriptor>,
    /// The state of shards that the node leads: all of them, or a batch.
    pub led: Vec<ShardReport>,
    /// For shards with a keyspace of etcd clients: the bytes that count for its limit. A new leader leaves a shard out until
    /// it has measured it.
    pub counted_bytes: BTreeMap<ShardId, u64>,
    pub usage: Usage,
    /// Whether the node has `--accept-certified`.
    pub accepts_certified: bool,
    /// Number of the last change of placement's state that the node has received; 0 for none.
    pub since: u64,
}

/// What a node has measured for the balance of load and disk space.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Usage {
    /// `None` if the kernel does not report them.
    pub processors: Option<ProcessorUse>,
    /// The share of the last seconds that its busiest replica has spent applying entries.
    pub apply_percent: u64,
    /// For the shards of the report. A shard is left out until the node has measured its present range.
    pub work: BTreeMap<ShardId, Work>,
    pub disk: DiskState,
    /// The number of running nodes that it has not reached in both directions for some seconds.
    pub broken_links: u32,
    /// For the shards of the report that have any: the bytes of replaced and deleted versions, which a copy includes.
    pub old_version_bytes: BTreeMap<ShardId, u64>,
    /// For the shards of the report that have any: the keys with a time to live. A key that was deleted early can count until
    /// its time is over. A new leader leaves a shard out until it has read these keys. Nodes up to 0.11.0 send none.
    pub expiring_keys: BTreeMap<ShardId, u64>,
    /// For the shards of the report. The sample of a shard with low load is empty. Nodes up to 0.9.0 send none.
    pub requests: BTreeMap<ShardId, RequestSample>,
}

/// What placement needs to know about a disk, beyond its size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct DiskState {
    /// The free space above the reserve, if it is known.
    pub spare_bytes: Option<u64>,
    /// Whether it stays low unless replicas leave it.
    pub needs_relief: bool,
    /// Whether the node rewrites its engine. That alone can make it busy.
    pub is_rewriting: bool,
}

impl DiskState {
    /// The spare space that a new replica must leave when it has received so many bytes. Some of them are only in memory,
    /// and the engine needs space for them beside their files in the buffer.
    pub fn margin_of_copy(received_bytes: u64) -> u64 {
        const MARGIN_BYTES_MAX: u64 = 512 * 1024 * 1024;
        received_bytes.saturating_mul(2).min(MARGIN_BYTES_MAX)
    }

    /// The spare space that a copy of this size needs.
    pub fn space_for_copy(bytes: u64) -> u64 {
        bytes.saturating_add(DiskState::margin_of_copy(bytes))
    }
}

/// The processors of a node, in thousandths of a core.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ProcessorUse {
    /// The limit of its control group, or else the cores on which it may run.
    pub allowed_millicores: u64,
    /// The part of these that other programs have left in the last minute.
    pub available_millicores: u64,
    /// What the node itself has used in the last seconds.
    pub own_millicores: u64,
}

/// The load of a shard, with one operation for each key of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Work {
    pub reads: Load,
    pub writes: Load,
}

/// A step for the leader of a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardStep {
    pub shard: ShardId,
    /// The epoch for which the step was planned. The leader rejects the step at another epoch.
    pub epoch: Epoch,
    pub step: Step,
}
