//! Each term has at most one leader (Ongaro's thesis, figure 3.2: election safety). Pure.

use std::collections::BTreeMap;

use crate::invariants::Violation;
use quorate::types::{GroupId, ReplicaId};

/// The observed leader of each term.
#[derive(Debug, Default)]
pub struct Leaders {
    terms: BTreeMap<(GroupId, u64), ReplicaId>,
}

impl Leaders {
    /// Records a replica that reports to be the leader of a term, or acts as one.
    pub fn observe(&mut self, group: GroupId, term: u64, by: ReplicaId) -> Result<(), Violation> {
        let known = *self.terms.entry((group, term)).or_insert(by);
        match known == by {
            true => Ok(()),
            false => Err(format!("two leaders in term {term} of {group}: {known} and {by}")),
        }
    }

    /// The number of terms with a leader.
    pub fn count(&self) -> usize {
        self.terms.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_term_has_only_one_leader() {
        let mut leaders = Leaders::default();
        let group = GroupId::Placement;
        assert_eq!(leaders.observe(group, 1, ReplicaId(1)), Ok(()));
        assert_eq!(leaders.observe(group, 1, ReplicaId(1)), Ok(()));
        assert_eq!(leaders.observe(group, 2, ReplicaId(2)), Ok(()));
        assert!(leaders.observe(group, 1, ReplicaId(2)).is_err());
    }
}
