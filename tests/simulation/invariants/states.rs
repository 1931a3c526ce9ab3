//! Replicas that have applied the same position have equal states. Pure.

use std::collections::BTreeMap;

use crate::invariants::Violation;
use quorate::types::{GroupId, Position, ReplicaId};

/// The hashes of all observed states.
#[derive(Debug, Default)]
pub struct States {
    seen: BTreeMap<(GroupId, Position), (u64, ReplicaId)>,
    compared: u64,
}

impl States {
    /// Records the hash of a replica's state at a position.
    pub fn observe(
        &mut self,
        group: GroupId,
        position: Position,
        hash: u64,
        by: ReplicaId,
    ) -> Result<(), Violation> {
        let known = *self.seen.entry((group, position)).or_insert((hash, by));
        self.compared += u64::from(known.1 != by);
        match known.0 == hash {
            true => Ok(()),
            false => Err(format!(
                "{group} at {position} has the state {:016x} on {} and {hash:016x} on {by}",
                known.0, known.1
            )),
        }
    }

    /// How many states of different replicas were compared.
    pub fn compared(&self) -> u64 {
        self.compared
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_positions_have_equal_states() {
        let mut states = States::default();
        let mut observe = |term, index, hash, by| {
            let position = Position { term, index };
            states.observe(GroupId::Placement, position, hash, ReplicaId(by))
        };
        assert_eq!(observe(1, 1, 7, 1), Ok(()));
        assert_eq!(observe(1, 1, 7, 2), Ok(()));
        assert_eq!(observe(1, 2, 8, 2), Ok(()));
        assert!(observe(1, 2, 7, 1).is_err());
        assert_eq!(states.compared(), 2);
    }
}
