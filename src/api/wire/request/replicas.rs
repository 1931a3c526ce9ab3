//! Requests between nodes that create, check and remove replicas. Pure.

use quorate_base::types::read::HashedRange;
use quorate_base::types::shard::{HashAtPosition, ShardDescriptor};
use quorate_base::types::{ReplicaId, ShardId};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplicaName {
    pub shard: ShardId,
    pub replica: ReplicaId,
}

/// Creates an empty replica on the receiving node. The group's log or a snapshot fills it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CreateReplica {
    /// The shard as the sender knows it.
    pub descriptor: ShardDescriptor,
    /// The new replica. The id is new, or the replica exists on the receiving node already.
    pub replica: ReplicaId,
}

/// The response to [`CreateReplica`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Creation {
    /// The replica exists and accepts Raft messages.
    Open,
    /// The replica was removed from this node. Its id is never used again.
    Removed,
    /// Another replica on the node still holds some of the keys. It has not applied a split yet, or is being
    /// removed. Retry.
    NotYet,
}

/// Whether a replica is a member of its shard's group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MembershipStatus {
    /// The replica is a voter or a learner.
    Member,
    /// The replica is not a member, but may become one: a membership change is running or has just ended.
    NotYet,
    /// The replica is not a member and will never be one.
    NonMember,
    /// A merge ended the shard. These shards were absorbed, including the one requested.
    Absorbed(Vec<ShardId>),
}

/// A check of one replica, whose response is compared with the responses of other replicas.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Check {
    /// Returns the rolling hashes of the applied log, at the positions that the replica has stored.
    RollingHashes,
    /// Returns a hash of the stored state of some keys.
    RangeHash(HashedRange),
    /// The replica has diverged from its peers. It stops serving requests and is rebuilt.
    Quarantine,
}

/// The response to a [`Check`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckResult {
    /// To [`Check::RollingHashes`]: rolling hashes by rising position. Empty if nothing was applied.
    RollingHashes(Vec<HashAtPosition>),
    /// To [`Check::RangeHash`]: the hash.
    RangeHash(u64),
    /// To [`Check::RangeHash`]: the replica cannot read its stored data.
    Unreadable,
    /// To every check: the replica is quarantined.
    Quarantined,
}
