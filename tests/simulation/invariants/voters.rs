//! Placement adds voters before it removes others, so a group never has fewer than configured. No voter is a read
//! replica. Pure.

use crate::invariants::Violation;
use quorate::machine::Membership;
use quorate::types::GroupId;

/// The minimum number of voters.
#[derive(Debug, Default)]
pub struct Voters {
    /// 0 while the configured number is unknown.
    pub least: usize,
}

impl Voters {
    /// Checks the membership that a leader reports. Both sets of a joint membership must be large enough.
    pub fn observe(&self, group: GroupId, membership: &Membership) -> Result<(), Violation> {
        if let Some(id) = membership.voters.iter().flatten().find(|id| id.is_read_replica()) {
            return Err(format!("the read replica {id} of {group} votes"));
        }
        let sets = membership.voters.iter();
        match sets.map(|set| set.len()).find(|voters| *voters < self.least) {
            None => Ok(()),
            Some(voters) => Err(format!("{group} has {voters} voters, but the minimum is {}", self.least)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use quorate::types::{NodeId, ReplicaId, ReplicaKind};

    #[test]
    fn a_small_set_is_detected_even_in_a_joint_membership() {
        let voters = Voters { least: 3 };
        let seen = |sets: &[&[u64]]| {
            let set = |ids: &&[u64]| ids.iter().copied().map(ReplicaId).collect();
            let membership = Membership {
                voters: sets.iter().map(set).collect(),
                nodes: BTreeMap::from([(ReplicaId(1), NodeId(1))]),
            };
            voters.observe(GroupId::Placement, &membership).is_ok()
        };
        assert!(seen(&[&[1, 2, 3]]) && seen(&[&[1, 2, 3], &[1, 2, 3, 4]]));
        assert!(!seen(&[&[1, 2]]) && !seen(&[&[1, 2, 3], &[1, 2]]));
        assert!(!seen(&[&[1, 2, ReplicaId::new(3, ReplicaKind::ReadReplica).0]]));
    }
}
