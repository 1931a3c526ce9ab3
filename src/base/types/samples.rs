//! What nodes record for the console, and exchange with each other. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::types::id::{NodeId, ShardId};
use crate::types::inspection::DiskParts;
use crate::types::key::Key;
use crate::types::latencies::Latencies;
use crate::types::report::Load;

/// The time that one sample covers. Samples end at its multiples, so that those of all nodes can be added.
pub const SAMPLE_TIME: Duration = Duration::from_secs(10);

/// The setting of placement with the time of the last complete backup of all keys, in milliseconds since 1970. Overviews
/// do not list it, because commands of earlier releases would copy it to other clusters.
pub const LAST_BACKUP_SETTING: &str = "backup.last";

/// The reads or the writes that clients have sent to a node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Answers {
    /// The times of all of them, including the failed ones.
    pub latencies: Latencies,
    /// Those that the cluster could not serve, or whose outcome is unknown.
    pub failed: u64,
}

/// The requests for keys that clients have sent to a node. Requests that other nodes have forwarded are not included.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Traffic {
    pub reads: Answers,
    /// Without the large ones, except from nodes up to 0.10.0.
    pub writes: Answers,
    /// They are slow in a healthy cluster too, since they let small ones pass.
    pub large_writes: Answers,
    /// How long large writes have waited at the node's leaders, also those of clients of other nodes.
    pub large_write_waits: Latencies,
    /// Further requests that were invalid, not allowed, or above the limit of requests in progress.
    pub rejected: u64,
    /// The writes that changed nothing because of a condition. They are not among the failed ones.
    pub failed_conditions: u64,
    /// The writes with keys in several shards that the node has coordinated, also for clients of other nodes.
    pub crossing_writes: u64,
}

impl Traffic {
    pub fn add(&mut self, other: &Traffic) {
        for (own, other) in [
            (&mut self.reads, &other.reads),
            (&mut self.writes, &other.writes),
            (&mut self.large_writes, &other.large_writes),
        ] {
            own.latencies.add(&other.latencies);
            own.failed = own.failed.saturating_add(other.failed);
        }
        self.large_write_waits.add(&other.large_write_waits);
        self.rejected = self.rejected.saturating_add(other.rejected);
        self.failed_conditions = self.failed_conditions.saturating_add(other.failed_conditions);
        self.crossing_writes = self.crossing_writes.saturating_add(other.crossing_writes);
    }
}

/// What one node has done during [`SAMPLE_TIME`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Sample {
    pub node: NodeId,
    /// The end of that time, in milliseconds since 1970.
    pub end_ms: u64,
    pub traffic: Traffic,
    /// The mean load of the busiest shards that it leads.
    pub loads: Vec<(ShardId, Load)>,
    /// The highest id of its shards. Shards with higher ids than those of all nodes did not exist yet.
    pub newest_shard: ShardId,
}

/// The current state of a node, besides what it reports to placement.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeFacts {
    /// The version of its program.
    pub version: String,
    /// The name of its storage engine.
    pub engine: Option<String>,
    /// The resident memory of its process.
    pub memory_bytes: Option<u64>,
    /// The open watches of its clients.
    pub watches: Option<u64>,
    /// [`LAST_BACKUP_SETTING`], if the node has a replica of placement.
    pub last_backup_ms: Option<u64>,
    /// What its data directory contains.
    pub disk: Option<DiskParts>,
}

/// Asks a node for the samples that the sender lacks.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HistoryQuery {
    /// The ends of the first and the last sample that the sender has of each node.
    pub known: BTreeMap<NodeId, (u64, u64)>,
    /// Whether the receiver also sends its copies of the samples of other nodes.
    pub with_copies: bool,
}

/// The answer to a [`HistoryQuery`].
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HistoryPart {
    /// Of the node that answers.
    pub facts: NodeFacts,
    pub samples: Vec<Sample>,
    /// The first keys of the shards in the samples. They locate the load of a shard that was merged.
    pub shard_starts: BTreeMap<ShardId, Key>,
}
