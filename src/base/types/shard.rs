//! Shards, their epochs and replicas, and the attempts to merge them. Pure.

use serde::{Deserialize, Serialize};

use crate::types::id::{NodeId, ReplicaId, ShardId};
use crate::types::key::KeyRange;
use crate::types::list;
use crate::types::log::Position;

/// Version of a shard's descriptor. It rises with every change, so that requests based on an older state are
/// detected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Default)]
pub struct Epoch {
    /// Rises when the replicas change.
    pub conf: u64,
    /// Rises when the key range changes.
    pub bounds: u64,
}

impl Epoch {
    /// Whether this epoch is older than `other`, an epoch of the same shard. Both numbers only rise, so of
    /// two epochs one is greater or equal in both.
    pub fn is_before(self, other: Epoch) -> bool {
        self.conf < other.conf || self.bounds < other.bounds
    }
}

/// A replica of a shard and its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Replica {
    pub id: ReplicaId,
    pub node: NodeId,
}

/// The description of a shard. The shard's group has the current one; all other copies may be outdated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardDescriptor {
    pub id: ShardId,
    pub range: KeyRange,
    pub epoch: Epoch,
    /// Its replicas: voters, learners and read replicas.
    #[serde(deserialize_with = "list::inner")]
    pub replicas: Vec<Replica>,
}

impl ShardDescriptor {
    /// The replica on `node`, if there is one.
    pub fn replica_on(&self, node: NodeId) -> Option<Replica> {
        self.replicas.iter().copied().find(|replica| replica.node == node)
    }

    /// The replicas that vote, or will vote when they have caught up.
    pub fn voting_replicas(&self) -> impl Iterator<Item = Replica> {
        self.replicas.iter().copied().filter(|replica| !replica.id.is_read_replica())
    }

    pub fn read_replicas(&self) -> impl Iterator<Item = Replica> {
        self.replicas.iter().copied().filter(|replica| replica.id.is_read_replica())
    }
}

/// Size of the current values in a shard or in a part of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct Size {
    pub keys: u64,
    /// Bytes of the keys and their values.
    pub bytes: u64,
}

impl Size {
    /// The size of one key with a value of `value_bytes`.
    pub fn of(key: &[u8], value_bytes: u64) -> Size {
        Size { keys: 1, bytes: key.len() as u64 + value_bytes }
    }

    /// The sum of both sizes.
    pub fn with(self, other: Size) -> Size {
        Size { keys: self.keys.saturating_add(other.keys), bytes: self.bytes.saturating_add(other.bytes) }
    }

    /// The difference, at least 0. The part of a shard is measured shortly before the split, so it can be
    /// larger than the shard.
    pub fn without(self, other: Size) -> Size {
        Size { keys: self.keys.saturating_sub(other.keys), bytes: self.bytes.saturating_sub(other.bytes) }
    }
}

/// Hash of everything that a replica of a shard has applied. It is equal on all replicas at the same
/// position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
pub struct RollingHash(pub u64);

/// The rolling hash at one position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct HashAtPosition {
    /// Position of the last entry that is included.
    pub position: Position,
    pub rolling_hash: RollingHash,
}

/// The split that created a shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SplitOrigin {
    /// The shard that was split.
    pub parent: ShardId,
    /// The parent's replica that applied the split on this node; 0 if the child's replica was created later,
    /// from a snapshot.
    pub replica: ReplicaId,
    /// Position of the split in the parent's log. The split was applied, so it is committed.
    pub position: Position,
}

/// One attempt of a shard to absorb its right neighbour. Attempts are ordered: a later attempt to absorb the
/// same shard is greater, even if the left neighbour has changed. Splits and merges raise the bounds epoch
/// above the epochs of all shards involved, so a new left neighbour has a higher one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Serialize, Deserialize)]
pub struct MergeAttempt {
    /// The bounds epoch of the left shard.
    pub bounds: u64,
    /// Position at which the attempt began, in the left shard's log.
    pub prepared: Position,
    pub left: ShardId,
}

/// The result of an attempt, as known to a replica of the left shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MergeResult {
    /// The attempt is not decided yet.
    Open,
    /// The right shard was absorbed and no longer exists.
    Absorbed,
    /// The attempt was cancelled and changed nothing. The right shard can continue.
    Cancelled,
    /// This replica does not know the result: it has not applied enough entries, or has no data of the left
    /// shard.
    Unknown,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The right shard compares attempts of all its left neighbours by this order alone.
    #[test]
    fn a_later_attempt_is_greater_if_the_left_neighbour_has_changed() {
        let attempt = |bounds, term, index, left| MergeAttempt {
            bounds,
            prepared: Position { term, index },
            left: ShardId(left),
        };
        let in_order = [
            attempt(4, 7, 90, 1),
            attempt(4, 7, 91, 1),
            attempt(4, 8, 92, 1),
            // The left shard was split.
            attempt(5, 1, 2, 9),
            // The left shard absorbed that part again.
            attempt(6, 8, 99, 1),
        ];
        assert!(in_order.is_sorted());
    }
}
