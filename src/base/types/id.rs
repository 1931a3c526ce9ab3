//! Ids of nodes, shards, replicas, clusters and requests. Pure.
//!
//! No id is ever used twice in one cluster: Raft loses committed data if an id comes back with another disk.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Marks the id of a read replica. So every descriptor, membership and route shows the kind of a replica, also while placement
/// is down. Ids stay below 2^53, which JSON can represent.
const READ_REPLICA_BIT: u64 = 1 << 48;

macro_rules! numbered {
    ($(#[$doc:meta])* $name:ident, $letter:literal, $number:expr) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default)]
        pub struct $name(pub u64);

        impl From<u64> for $name {
            fn from(number: u64) -> $name {
                $name(number)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!($letter, "{}"), $number(*self))
            }
        }

        // Log lines contain requests in this form.
        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{self}")
            }
        }
    };
}

numbered!(
    /// One process with one data directory. Starts at 1; 0 is no node.
    NodeId,
    "n",
    |id: NodeId| id.0
);
numbered!(
    /// A key range that one group replicates. Starts at 1.
    ShardId,
    "s",
    |id: ShardId| id.0
);
numbered!(
    /// One node's copy of the data of one group. Starts at 1. It is also the node id inside the Raft group
    /// and the key of everything that the replica stores. A node that gets a replica of the same shard again
    /// gets a new id.
    ReplicaId,
    "r",
    ReplicaId::number
);

/// What a replica is for. It never changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicaKind {
    /// It votes, or will vote when it has caught up.
    Voter,
    /// It serves reads, and never votes or leads.
    ReadReplica,
}

impl ReplicaId {
    /// The id with a number that placement has allocated.
    pub fn new(number: u64, kind: ReplicaKind) -> ReplicaId {
        match kind {
            ReplicaKind::Voter => ReplicaId(number),
            ReplicaKind::ReadReplica => ReplicaId(number | READ_REPLICA_BIT),
        }
    }

    /// The number that placement has allocated, as people read it. No other replica has it.
    pub fn number(self) -> u64 {
        self.0 & !READ_REPLICA_BIT
    }

    pub fn is_read_replica(self) -> bool {
        self.0 & READ_REPLICA_BIT != 0
    }

    pub fn kind(self) -> ReplicaKind {
        if self.is_read_replica() { ReplicaKind::ReadReplica } else { ReplicaKind::Voter }
    }
}

impl ShardId {
    /// Stands for the placement group where a shard is expected. It has replicas and a leader, but no keys.
    pub const PLACEMENT: ShardId = ShardId(0);

    /// The group that replicates the shard.
    pub fn group(self) -> GroupId {
        match self {
            ShardId::PLACEMENT => GroupId::Placement,
            shard => GroupId::Shard(shard),
        }
    }
}

/// One Raft group: a shard's, or placement's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum GroupId {
    /// The group that stores the nodes, the shards and where they are.
    Placement,
    /// The group that replicates one shard.
    Shard(ShardId),
}

impl GroupId {
    /// The shard of the group; [`ShardId::PLACEMENT`] for placement.
    pub fn as_shard(self) -> ShardId {
        match self {
            GroupId::Placement => ShardId::PLACEMENT,
            GroupId::Shard(shard) => shard,
        }
    }
}

impl fmt::Display for GroupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            GroupId::Placement => write!(f, "placement"),
            GroupId::Shard(shard) => write!(f, "{shard}"),
        }
    }
}

macro_rules! opaque {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default)]
        pub struct $name(pub [u8; 16]);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }
    };
}

opaque!(
    /// The hash of the list of nodes that formed the cluster.
    ClusterId
);
opaque!(
    /// Random number of one data directory, stored before the node sends its first message. It distinguishes
    /// a node from one that was wiped and started again under the same name.
    Incarnation
);
opaque!(
    /// Id of one write: a UUIDv7 with the time of the first attempt. All attempts of a write have the same
    /// id, so that the write is applied once.
    RequestId
);

impl RequestId {
    /// The time inside the id, in milliseconds since the Unix epoch: the first 48 bits.
    pub fn wall_ms(&self) -> u64 {
        let mut bytes = [0; 8];
        bytes[2..].copy_from_slice(&self.0[..6]);
        u64::from_be_bytes(bytes)
    }

    /// An id with the given time and random bytes, laid out as a UUIDv7 (RFC 9562, section 5.7).
    pub fn new(wall_ms: u64, random: [u8; 10]) -> RequestId {
        let mut bytes = [0; 16];
        bytes[..6].copy_from_slice(&wall_ms.to_be_bytes()[2..]);
        bytes[6..].copy_from_slice(&random);
        bytes[6] = (bytes[6] & 0x0f) | 0x70;
        bytes[8] = (bytes[8] & 0x3f) | 0x80;
        RequestId(bytes)
    }

    /// An id for the same write at another time.
    pub fn at(self, wall_ms: u64) -> RequestId {
        let mut random = [0; 10];
        random.copy_from_slice(&self.0[6..]);
        RequestId::new(wall_ms, random)
    }

    /// Whether the bytes are a UUIDv7. Other ids have no time, by which a shard could recognize late
    /// repetitions.
    pub fn is_valid(&self) -> bool {
        self.0[6] >> 4 == 7 && self.0[8] >> 6 == 0b10
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_id_is_a_uuid_v7_and_contains_its_time() {
        let id = RequestId::new(1_700_000_000_123, [0xff; 10]);
        assert_eq!(id.wall_ms(), 1_700_000_000_123);
        assert!(id.is_valid());
        assert_eq!(uuid::Uuid::from_bytes(id.0).get_version_num(), 7);
        assert!(!RequestId([0; 16]).is_valid());
        assert_eq!(id.at(7), RequestId::new(7, [0xff; 10]));
    }
}
