//! openraft's type configuration, shared by production and simulation, and the settings of groups.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use openraft::SnapshotPolicy;

use quorate_base::types::{NodeId, ReplicaId};

use crate::raft::runtime::Runtime;

openraft::declare_raft_types!(
    /// Commands and results are opaque bytes. Replicas are openraft's nodes.
    pub(super) TypeConfig:
        D = Command,
        R = Bytes,
        NodeId = ReplicaId,
        Node = NodeId,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, ReplicaId>,
        AsyncRuntime = Runtime,
);

pub(super) type Raft = openraft::Raft<TypeConfig, crate::raft::state_machine::Applier>;
pub(super) type Metrics = openraft::RaftMetrics<TypeConfig>;
pub(super) type Entry = openraft::alias::EntryOf<TypeConfig>;
pub(super) type LogId = openraft::alias::LogIdOf<TypeConfig>;
pub(super) type RaftVote = openraft::alias::VoteOf<TypeConfig>;
pub(super) type StoredMembership = openraft::alias::StoredMembershipOf<TypeConfig>;
pub(super) type SnapshotMeta = openraft::alias::SnapshotMetaOf<TypeConfig>;
pub(super) type Snapshot = openraft::alias::SnapshotOf<TypeConfig, crate::raft::state_machine::SnapshotData>;

/// A state machine's command. openraft does not interpret it.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Command(pub(super) Bytes);

impl fmt::Debug for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl fmt::Display for Command {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// Settings of Raft groups.
#[derive(Debug, Clone)]
pub struct Options {
    /// Interval between a leader's heartbeats. Default 100 ms.
    pub heartbeat: Duration,
    /// Heartbeats are sent this often if that is shorter. Then followers with shorter timeouts keep their leader.
    pub send_interval_max: Duration,
    /// Shortest election timeout. Default 300 ms: three times the slowest synced vote on a healthy disk,
    /// because vote requests expire after it.
    pub election_timeout_min: Duration,
    /// Longest election timeout. A follower also refuses votes for this long after the last heartbeat.
    /// Default 450 ms.
    pub election_timeout_max: Duration,
    /// A group with distant replicas is idle when its log has not changed for so long; one with near replicas after one
    /// heartbeat. The first proposal to an idle group takes one more round trip. Default 3 s.
    pub idle_after: Duration,
    /// Entries kept in the log before a checkpoint, so that a follower can catch up from the log after a
    /// short outage. Default 10,000.
    pub entries_kept: u64,
    /// Upper limit for the size of these entries. Default 64 MiB. `log_share.rs` adapts both limits.
    pub bytes_kept: u64,
    /// The additional time that applying each entry takes. Only simulations change it.
    pub apply_delay_ms: Arc<AtomicU64>,
    /// The same for each full KiB of an entry.
    pub kib_apply_ms: u64,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            heartbeat: Duration::from_millis(100),
            send_interval_max: Duration::MAX,
            election_timeout_min: Duration::from_millis(300),
            election_timeout_max: Duration::from_millis(450),
            idle_after: Duration::from_secs(3),
            entries_kept: 10_000,
            bytes_kept: 64 << 20,
            apply_delay_ms: Arc::default(),
            kib_apply_ms: 0,
        }
    }
}

/// An interval must last at least this many round trips. A leader stops sending heartbeats when it has received no answers
/// for some intervals.
const ROUND_TRIPS: u32 = 2;

impl Options {
    /// How often the node sends heartbeats.
    pub fn send_interval(&self) -> Duration {
        self.heartbeat.min(self.send_interval_max)
    }

    /// The shortest timeouts that suit this round-trip time to a majority; never below the defaults. Each node can have its
    /// own, because it still sends heartbeats in the default interval.
    pub fn for_round_trip(round_trip: Duration) -> Options {
        const STEP_MS: u64 = 50;
        let usual = Options::default();
        let needed = (round_trip * ROUND_TRIPS).as_millis() as u64;
        let heartbeat = Duration::from_millis(needed.div_ceil(STEP_MS) * STEP_MS);
        let heartbeat = heartbeat.max(usual.heartbeat);
        Options {
            heartbeat,
            send_interval_max: usual.heartbeat,
            election_timeout_min: heartbeat * 3,
            election_timeout_max: heartbeat * 9 / 2,
            ..usual
        }
    }
}

/// Limit of entries in one append request. The limit of bytes usually applies first.
const APPEND_ENTRIES_MAX: u64 = 1_024;
/// Waits between attempts to send to an unreachable follower. Short at first, since a replica that is being
/// created is available soon. A node that is down costs two attempts per second. After it returns, its second
/// batch waits as long again.
const BACKOFF: &str = "10ms 20ms 40ms ..500ms";
/// Proposals and messages that wait for a group's core. Full: the sender waits.
const CORE_QUEUE_MAX: u64 = 4_096;

impl Options {
    pub(super) fn build(&self, name: String) -> Result<Arc<openraft::Config>, String> {
        let millis = |duration: Duration| duration.as_millis() as u64;
        let config = openraft::Config {
            cluster_name: name,
            // The node sends the heartbeats. Their deadline is three quarters of this time, and a busy node needs longer than
            // an interval to answer.
            heartbeat_interval: millis(2 * self.heartbeat),
            election_timeout_min: millis(self.election_timeout_min),
            election_timeout_max: millis(self.election_timeout_max),
            max_payload_entries: APPEND_ENTRIES_MAX,
            api_channel_size: Some(CORE_QUEUE_MAX),
            backoff: Some(BACKOFF.to_string()),
            // Only a checkpoint triggers snapshots and purges.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX / 2,
            // Send a snapshot only when the log entries that a follower needs are purged.
            replication_lag_threshold: u64::MAX / 2,
            enable_pre_vote: Some(true),
            // Entries are sent to followers before they are synced here. A restarted leader that continued in
            // its old term could give a committed position another payload.
            enable_leader_restore: Some(false),
            // A follower that has lost entries gets them again.
            allow_log_reversion: Some(true),
            ..Default::default()
        };
        Ok(Arc::new(config.validate().map_err(|error| error.to_string())?))
    }
}
