//! The creation record of a replica in the log: what the replica begins with. Pure.

use serde::{Deserialize, Serialize};

use quorate_base::codec::value;
use quorate_base::types::shard::{ShardDescriptor, SplitOrigin};
use quorate_base::types::{Position, ReplicaId};

use crate::placement::state::PlacementState;

/// The applied position with which all first replicas of a group begin.
pub const INITIAL_POSITION: Position = Position { term: 1, index: 1 };

/// The first byte of an encoded creation record.
const ORIGIN_FORMAT: u8 = 1;

/// What a replica begins with. Stays in the log as long as the replica exists.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Origin {
    /// One of the first replicas of the placement group.
    Placement {
        /// Placement's initial state.
        state: PlacementState,
        /// The replicas of the group, encoded.
        members: bytes::Bytes,
    },
    /// One of the first replicas of the first shard.
    Shard {
        descriptor: ShardDescriptor,
        /// The replicas of the group, encoded.
        members: bytes::Bytes,
    },
    /// Created by a split on this node.
    Split(SplitOrigin),
    /// Added to an existing group. Begins empty, and receives its data from the group's log or a snapshot.
    Empty {
        /// The shard when the replica was created.
        descriptor: ShardDescriptor,
    },
    /// Added to the existing placement group. Begins empty.
    EmptyPlacement,
}

/// A creation record that this version cannot read.
#[derive(Debug, thiserror::Error)]
#[error("read the creation record of {replica}: {reason}")]
pub struct OriginError {
    replica: ReplicaId,
    /// Why.
    reason: String,
}

impl Origin {
    /// Encodes the creation record for the log.
    pub fn encode(&self) -> bytes::Bytes {
        value::encode(ORIGIN_FORMAT, self).into()
    }

    /// Decodes a creation record from the log.
    pub fn decode(replica: ReplicaId, bytes: &[u8]) -> Result<Origin, OriginError> {
        value::decode("a creation record", ORIGIN_FORMAT, bytes)
            .map_err(|error| OriginError { replica, reason: error.to_string() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_example_of_the_first_format_is_read() {
        // Format, kind, the ten fields of an empty state, the encoded replicas.
        let example = [&[1, 0][..], &[0; 10], b"\x01m"].concat();
        let origin = Origin::decode(ReplicaId(1), &example).unwrap();
        let Origin::Placement { state, members } = &origin else { panic!("{origin:?}") };
        assert_eq!((state, &members[..]), (&PlacementState::default(), &b"m"[..]));
        assert_eq!(origin.encode(), example);
    }
}
