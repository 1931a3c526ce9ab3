//! The state of one shard as placement observes it, from its leader's latest report. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_base::types::policy::Policy;
use quorate_base::types::report::{Load, Work};
use quorate_base::types::request_sample::RequestSample;
use quorate_base::types::shard::{Replica, ShardDescriptor, Size};
use quorate_base::types::{Key, NodeId, ReplicaId, ShardId};

const FIRST_LEADER_REST: Duration = Duration::from_secs(10);
/// A shard usually keeps replaced versions for this many seconds.
const HISTORY_S: u64 = 600;

/// One shard at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardView {
    /// Its latest reported descriptor.
    pub descriptor: ShardDescriptor,
    /// The learners among its replicas: read replicas, and replicas that are being added or are left over from an
    /// interrupted change.
    pub learners: BTreeSet<ReplicaId>,
    /// Whether `learners` was reported for the membership in `descriptor`. Otherwise any replica may be an empty learner.
    pub are_voters_known: bool,
    /// The leading replica; `None` when none is reported.
    pub leader: Option<ReplicaId>,
    /// How long its leader's node has led it, including the time before a split.
    pub led_for: Duration,
    /// Whether placement has seen another leader before this one. Not so after a start or a split.
    pub has_changed_leader: bool,
    /// How many log entries each replica lacks. Contains only replicas that respond to the leader.
    pub lags: BTreeMap<ReplicaId, u64>,
    /// The time since each recent replica was added. Replicas from before a split are not included.
    pub arrived: BTreeMap<ReplicaId, Duration>,
    /// Its size.
    pub bytes: u64,
    /// The size of its replaced and deleted versions.
    pub old_version_bytes: u64,
    /// How many keys it has.
    pub keys: u64,
    /// How many of them have a time to live.
    pub expiring_keys: u64,
    /// How long it has been too large for the room on the disks, without interruption and with the same range.
    pub lacks_room_for: Duration,
    /// Its load as an average over some seconds.
    pub load: Load,
    /// Its load as an average over half a minute. Used for balancing, so that short peaks move nothing.
    pub work: Work,
    /// How long `work` has been measured with the same range; `None` while it is an estimate.
    pub measured_for: Option<Duration>,
    /// How long its load has been above the split threshold without interruption.
    pub busy_for: Duration,
    /// How long its size and load have been below the merge thresholds, without interruption and with the
    /// same range.
    pub quiet_for: Duration,
    /// How long the target node of its operator has not accepted the replica or the leadership.
    pub target_waited: Duration,
    /// Nodes that recently did not accept a replica or the leadership.
    pub rejected_by: BTreeSet<NodeId>,
    /// A random sample of the keys of its operations, in any order.
    pub sample: Vec<Key>,
    /// The sample of at least `split_sustained` ago. Empty if there was none.
    pub earlier_sample: Vec<Key>,
    /// A sample of whole requests. `None` if its leader does not send one.
    pub requests: Option<Arc<RequestSample>>,
    /// That sample as it was at least `split_sustained` ago.
    pub earlier_requests: Option<Arc<RequestSample>>,
    /// How long a notable share of these requests has had keys in other shards, without interruption.
    pub crossing_for: Duration,
}

impl ShardView {
    /// A shard of which only the descriptor is known.
    pub fn new(descriptor: ShardDescriptor) -> ShardView {
        ShardView {
            descriptor,
            learners: BTreeSet::new(),
            are_voters_known: false,
            leader: None,
            led_for: Duration::ZERO,
            has_changed_leader: false,
            lags: BTreeMap::new(),
            arrived: BTreeMap::new(),
            bytes: 0,
            old_version_bytes: 0,
            keys: 0,
            expiring_keys: 0,
            lacks_room_for: Duration::ZERO,
            load: Load::default(),
            work: Work::default(),
            measured_for: None,
            busy_for: Duration::ZERO,
            quiet_for: Duration::ZERO,
            target_waited: Duration::ZERO,
            rejected_by: BTreeSet::new(),
            sample: Vec::new(),
            earlier_sample: Vec::new(),
            requests: None,
            earlier_requests: None,
            crossing_for: Duration::ZERO,
        }
    }

    /// Whether it is placement's own group.
    pub fn is_placement(&self) -> bool {
        self.descriptor.id == ShardId::PLACEMENT
    }

    /// The replicas that count in its quorum. Without `are_voters_known`, these may include learners, so no step may be
    /// based on them.
    pub fn voters(&self) -> impl Iterator<Item = Replica> {
        self.descriptor.voting_replicas().filter(|replica| !self.learners.contains(&replica.id))
    }

    pub fn voter_on(&self, node: NodeId) -> Option<Replica> {
        self.voters().find(|replica| replica.node == node)
    }

    /// A replica that is to become a voter.
    pub fn learner(&self) -> Option<Replica> {
        self.descriptor.voting_replicas().find(|replica| self.learners.contains(&replica.id))
    }

    pub fn read_replica_on(&self, node: NodeId) -> Option<Replica> {
        self.descriptor.read_replicas().find(|replica| replica.node == node)
    }

    /// Whether a new replica has received its first data.
    pub fn is_filled(&self, replica: ReplicaId) -> bool {
        self.lags.contains_key(&replica)
    }

    /// The leading replica, if it is known and still a voter.
    pub fn leading(&self) -> Option<Replica> {
        self.voters().find(|voter| Some(voter.id) == self.leader)
    }

    /// Whether a replica lacks at most `lag_max` log entries.
    pub fn caught_up(&self, replica: ReplicaId, policy: &Policy) -> bool {
        let lag = self.lags.get(&replica);
        lag.is_some_and(|lag| *lag <= policy.lag_max)
    }

    /// Whether a replica was added so recently that it must not be moved.
    pub fn moved_recently(&self, replica: ReplicaId, policy: &Policy) -> bool {
        let ago = self.arrived.get(&replica);
        ago.is_some_and(|ago| *ago < policy.replica_rest)
    }

    /// Whether its leader is so new that it must stay. A first leader waits only until its load is known: it was not chosen
    /// for balance, and one node often wins all first elections.
    pub fn has_recent_leader(&self, policy: &Policy) -> bool {
        let rest_max = if self.has_changed_leader { Duration::MAX } else { FIRST_LEADER_REST };
        self.led_for < policy.leader_rest.min(rest_max)
    }

    /// Its current keys and values.
    pub fn size(&self) -> Size {
        Size { keys: self.keys, bytes: self.bytes }
    }

    /// The time limit for an operator that copies it.
    pub fn copy_time(&self, policy: &Policy) -> Duration {
        policy.copy_time(Size { keys: self.keys, bytes: self.snapshot_bytes() })
    }

    /// What a new replica would receive now.
    pub fn copy_bytes(&self) -> u64 {
        self.bytes.saturating_add(self.old_version_bytes)
    }

    /// What a replica will need if the present writes go on, but at least [`ShardView::copy_bytes`].
    pub fn snapshot_bytes(&self) -> u64 {
        let expected = self.work.writes.bytes.saturating_mul(HISTORY_S);
        self.bytes.saturating_add(self.old_version_bytes.max(expected))
    }

    /// Whether its load is above the split threshold now. The caller remembers since when.
    pub fn is_busy(&self, policy: &Policy) -> bool {
        policy.is_busy(self.load)
    }

    /// Whether its size and load are below the merge thresholds now. The caller remembers since when.
    pub fn is_quiet(&self, policy: &Policy) -> bool {
        policy.is_quiet(self.bytes, self.load)
    }
}
