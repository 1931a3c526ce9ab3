//! The stored table of users and roles. Pure.

use bytes::Bytes;

use quorate_base::types::access::StoredAccess;
use quorate_base::types::placement::PlacementAnswer;

use crate::placement::state::PlacementState;

impl PlacementState {
    /// The encoded users and roles with the number of their last change.
    pub fn access(&self) -> &StoredAccess {
        &self.access
    }

    /// This state with decoded users and roles.
    pub(in crate::placement) fn with_access(self, access: StoredAccess) -> PlacementState {
        PlacementState { access, ..self }
    }

    /// Replaces the table if it is still the one that the change was computed from.
    pub(super) fn set_access(&mut self, expected: u64, table: Bytes) -> PlacementAnswer {
        if self.access.number != expected {
            return PlacementAnswer::Outdated;
        }
        self.access = StoredAccess { number: expected.saturating_add(1), table };
        PlacementAnswer::Recorded
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::placement::PlacementCommand;

    #[test]
    fn a_table_replaces_only_the_one_that_it_was_computed_from() {
        let mut state = PlacementState::default();
        let set =
            |expected, table| PlacementCommand::SetAccess { expected, table: Bytes::from_static(table) };
        assert_eq!(state.apply(set(0, b"a")), PlacementAnswer::Recorded);
        assert_eq!(state.apply(set(0, b"b")), PlacementAnswer::Outdated);
        assert_eq!(state.apply(set(1, b"c")), PlacementAnswer::Recorded);
        assert_eq!(*state.access(), StoredAccess { number: 2, table: Bytes::from_static(b"c") });
    }
}
