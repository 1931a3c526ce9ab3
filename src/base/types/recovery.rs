//! The recovery of a cluster after the loss of a majority, as an administrator sees it. Pure.

use crate::types::{Key, KeyRange, ShardId, Timestamp};

/// The setting of placement that has the time of the last recovery of shards, in milliseconds since 1970. It is set before
/// a recovered shard serves anything.
pub const RECOVERY_SETTING: &str = "recovery.time";

/// Asks for the plan of a recovery, or carries it out.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecoveryRequest {
    /// The names or ids of the nodes that are lost permanently.
    pub lost: Vec<String>,
    /// The id of the plan to carry out. `None`: nothing is changed.
    pub plan: Option<String>,
    /// Whether ranges without a replica become empty shards.
    pub accept_loss: bool,
    /// Needed to carry out a plan that lists users.
    pub users: Option<UsersChoice>,
}

/// What happens to the users if placement has lost its majority. Some of them may have been deleted while the survivors were down.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UsersChoice {
    Keep,
    /// All except the caller are refused until an administrator resumes them.
    Suspend,
}

/// What a recovery does.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RecoveryReport {
    /// The id of the plan.
    pub plan: String,
    /// The name of the node whose replica of placement continues. `None`: placement has a majority.
    pub placement: Option<String>,
    /// The keys that continue with the data of one replica, in their order.
    pub shards: Vec<RecoveredShard>,
    /// The keys of which no usable replica is left, in their order.
    pub lost_ranges: Vec<KeyRange>,
    /// Some keys of undecided writes to several shards that a recovered shard takes part in.
    pub undecided_keys: Vec<Key>,
    /// Whether the cluster is a standby.
    pub is_standby: bool,
    /// The users that continue with the replica of placement, also `certified`.
    pub users: Vec<String>,
    /// The users that are suspended when the recovery is complete.
    pub suspended_users: Vec<String>,
}

/// Keys of a shard without a majority that continue with the data of one replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecoveredShard {
    /// The shard of the replica. The keys get a new one.
    pub shard: ShardId,
    pub range: KeyRange,
    /// The name of the replica's node.
    pub node: String,
    /// The replica has every acknowledged write with a version up to this timestamp.
    pub complete_up_to: Timestamp,
    /// When the replica last heard from its leader or, as the leader, from a majority. `None`: not since its node started.
    pub last_contact: Option<Timestamp>,
}

impl RecoveryReport {
    /// Writes to several shards with a version up to this timestamp are whole, except in lost ranges. `None`: no shard is
    /// recovered.
    pub fn whole_up_to(&self) -> Option<Timestamp> {
        self.shards.iter().map(|shard| shard.complete_up_to).min()
    }
}
