//! What a node tells about itself when an administrator searches for the cause of a problem. Pure.

use std::time::Duration;

use crate::types::id::{GroupId, NodeId, ShardId};
use crate::types::key::Key;
use crate::types::report::{Load, NodeReport};
use crate::types::token_ends::ExpiringToken;

/// A get or a small write that takes this long is slow.
pub const SLOW_REQUEST_TIME: Duration = Duration::from_millis(50);

/// Selects what to inspect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct InspectionQuery {
    /// `None`: the node that receives the request.
    pub node: Option<NodeId>,
    /// The only shard whose keys are wanted. `None`: the busiest ones of the node.
    pub shard: Option<ShardId>,
}

impl InspectionQuery {
    pub fn new(node: Option<NodeId>, shard: Option<ShardId>) -> InspectionQuery {
        InspectionQuery { node, shard }
    }
}

/// The measurements of one node.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct Inspection {
    /// What it has last measured for placement. `None` just after its start.
    pub report: Option<NodeReport>,
    /// `None` just after its start.
    pub disk: Option<DiskParts>,
    /// Whether it has too little disk space for puts.
    pub refuses_puts: bool,
    /// The longest wait until it takes puts again, if it can return enough space by itself.
    pub space_returns_in: Option<Duration>,
    /// The age of the oldest history that one of its shards keeps for a backup, an export or a standby.
    pub history_held: Option<Duration>,
    /// How long the sync of its log that is in progress has taken so far.
    pub sync_under_way: Option<Duration>,
    /// The mean time of a read of the engine, if reads often wait for the disk.
    pub read_time: Option<Duration>,
    /// How far its clock is ahead of most clocks. `None`: not measured.
    pub clock_ahead_ms: Option<i64>,
    /// The time until its certificate or its CA expires, if that is soon. Negative afterwards.
    pub certificate_left_s: Option<i64>,
    /// The users that need a new token.
    pub expiring_tokens: Vec<ExpiringToken>,
    /// The users that have a level and a short password. Empty unless the caller has the level `admin`.
    pub short_passwords: Vec<String>,
    /// The names of each connected certificate that has all keys because it belongs to no user.
    pub certified: Vec<Vec<String>>,
    /// The age of the last complete backup that it knows.
    pub backup_age: Option<Duration>,
    /// How far the cluster is behind its source, if it is a standby with a complete copy.
    pub standby_behind: Option<Duration>,
    /// Set if the cluster is closed for the promotion of a standby, the node has saved that, and its last write has ended.
    pub closure: Option<String>,
    /// Groups with fewer working voters than their rule requires. 0 unless the node leads placement.
    pub groups_lacking_replicas: u64,
    /// How often in the last 5 minutes elections have replaced it as a leader. Elections at the same time count once.
    pub times_deposed: u32,
    pub totals: NodeTotals,
    /// The requests to its replicas, the busiest shard first.
    pub shards: Vec<(ShardId, KeySample)>,
    /// The keys whose conditions have failed in writes of its clients.
    pub failed_conditions: KeySample,
    /// The callers that it has held back in the last minute.
    pub slowed_callers: Vec<SlowedCaller>,
    pub budgets: Vec<MemoryBudget>,
    /// The copies of shards that its leaders are sending.
    pub copies: Vec<CopyProgress>,
    /// The writes that its busiest leaders have accepted in the last seconds. Empty for nodes up to 0.9.0.
    pub writes: Vec<WrittenShards>,
    /// The led shard whose expired keys have waited longest for their deletion, and that time.
    pub expiry_overdue: Option<(ShardId, Duration)>,
    /// The free disk space that an overdue merge of the engine's files needs, if the node lacks it.
    pub merge_needs_bytes: Option<u64>,
    /// The groups whose replica on this node lacks entries that it has acknowledged, and so does not lead.
    pub groups_with_lost_entries: Vec<GroupId>,
    /// The groups whose replica on this node is quarantined, or was so in the last hour.
    pub rebuilt_groups: Vec<GroupId>,
    /// The groups whose replica on this node needs a copy that has not fit on its disk.
    pub groups_with_paused_copy: Vec<GroupId>,
}

/// The writes that have keys in the same shards. They are estimated from a sample.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct WrittenShards {
    /// In the order of their keys.
    pub shards: Vec<ShardId>,
    pub per_second: u64,
    /// The keys of one such write, without those that the caller may not read. Empty for writes to one shard.
    pub example: Vec<SampledKey>,
    /// The stored keys at the inner borders of these shards, without those that the caller may not read.
    pub borders: Vec<Key>,
}

impl WrittenShards {
    /// Writes of which no key is known.
    pub fn new(shards: Vec<ShardId>, per_second: u64) -> WrittenShards {
        WrittenShards { shards, per_second, ..WrittenShards::default() }
    }
}

/// How far a leader has sent its shard to a replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct CopyProgress {
    pub shard: ShardId,
    /// The node that receives the copy.
    pub node: NodeId,
    /// The size of the keys and values that were sent, with their older versions.
    pub sent_bytes: u64,
    pub total_bytes: u64,
    /// An estimate from the speed so far. `None`: nothing was sent yet, or more than expected.
    pub time_left: Option<Duration>,
}

impl CopyProgress {
    /// A copy that has not sent anything.
    pub fn new(shard: ShardId, node: NodeId, total_bytes: u64) -> CopyProgress {
        CopyProgress { shard, node, sent_bytes: 0, total_bytes, time_left: None }
    }

    /// The same copy after it has sent so many bytes in this time.
    pub fn after(self, sent_bytes: u64, took: Duration) -> CopyProgress {
        // The total is an estimate, which can be too low soon after a restart.
        if sent_bytes > self.total_bytes {
            return CopyProgress { sent_bytes, total_bytes: sent_bytes, time_left: None, ..self };
        }

        let left_s = took.as_secs_f64() * (self.total_bytes - sent_bytes) as f64 / sent_bytes as f64;
        CopyProgress { sent_bytes, time_left: Duration::try_from_secs_f64(left_s).ok(), ..self }
    }
}

/// A part of a node's memory that limits what clients can make it hold.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct MemoryBudget {
    /// Such as `requests` or `large_answers`.
    pub name: String,
    pub limit_bytes: u64,
    /// Answers that exist already can exceed the limit.
    pub used_bytes: u64,
    /// The requests that have waited for it since the start of the node.
    pub waited: u64,
    /// The requests that were refused because it was full.
    pub refused: u64,
}

impl MemoryBudget {
    /// A budget that has delayed no request.
    pub fn new(name: &str, limit_bytes: u64, used_bytes: u64) -> MemoryBudget {
        MemoryBudget { name: name.to_owned(), limit_bytes, used_bytes, waited: 0, refused: 0 }
    }
}

/// Counts since the start of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct NodeTotals {
    /// Writes of its clients that had conditions.
    pub conditional_writes: u64,
    /// Those of them that changed nothing because of a condition.
    pub failed_conditions: u64,
    /// Keys that were read on threads of their own, because the disk was slow.
    pub disk_reads: u64,
    /// The periods in which its container has used processors under a limit.
    pub processor_periods: u64,
    /// Those of them in which it had to wait because of the limit.
    pub throttled_periods: u64,
    /// Connections that it has closed, because they took no answer while a budget was full.
    pub closed_readers: u64,
    /// Gets and small writes of its clients.
    pub small_requests: u64,
    /// Those of them that have taken at least [`SLOW_REQUEST_TIME`].
    pub slow_small_requests: u64,
}

/// The allocated bytes in a data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct DiskParts {
    /// sled or fjall.
    pub engine: u64,
    /// The files of the buffer: recent changes, and the versions that they have replaced.
    pub versions: u64,
    /// The write-ahead log.
    pub log: u64,
    /// Empty space that the node has allocated for the case of a full disk.
    pub reserve: u64,
    /// Everything else, such as the data of a former node.
    pub other: u64,
}

impl DiskParts {
    /// The parts with their names in metrics and JSON.
    pub fn named(&self) -> [(&'static str, u64); 5] {
        let DiskParts { engine, versions, log, reserve, other } = *self;
        [("engine", engine), ("versions", versions), ("log", log), ("reserve", reserve), ("other", other)]
    }
}

/// The keys of randomly selected requests of the last seconds.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct KeySample {
    /// The rate of all these requests.
    pub load: Load,
    /// The number of selected requests. It includes those whose keys are left out.
    pub size: u32,
    /// Without internal keys, and without those that the caller may not read.
    pub keys: Vec<SampledKey>,
}

impl KeySample {
    pub fn new(load: Load, size: u32, keys: Vec<SampledKey>) -> KeySample {
        KeySample { load, size, keys }
    }
}

/// A key as its users write it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct SampledKey {
    /// Set for a keyspace in which this key differs from the stored one: a hash keyspace, or one for etcd clients.
    pub keyspace: Option<String>,
    pub key: Key,
}

impl SampledKey {
    pub fn new(keyspace: Option<String>, key: Key) -> SampledKey {
        SampledKey { keyspace, key }
    }
}

/// A caller whose requests a node has delayed or refused.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct SlowedCaller {
    /// Such as `user ann` or `address 10.0.0.7`. Empty if other nodes have forwarded all its requests.
    pub name: String,
    /// Its requests that have waited or were refused because of the limit of its user.
    pub limited: u64,
    /// Its requests that were refused because it has too many at once.
    pub refused: u64,
    /// Its large writes, which wait before the log.
    pub large_writes: u64,
    /// Their [cost](crate::types::cost).
    pub large_cost: u64,
}
