//! A replica votes at most once per term, and its term never falls, even after a crash. Pure.

use std::collections::BTreeMap;

use crate::invariants::Violation;
use quorate::types::{GroupId, ReplicaId};

/// The observed votes and terms.
#[derive(Debug, Default)]
pub struct Votes {
    given: BTreeMap<(GroupId, ReplicaId, u64), ReplicaId>,
    /// The highest observed term of each replica.
    reached: BTreeMap<(GroupId, ReplicaId), u64>,
    /// The highest term in which each replica voted or acknowledged entries.
    promised: BTreeMap<(GroupId, ReplicaId), u64>,
}

impl Votes {
    /// Records a vote for a candidate.
    pub fn granted(
        &mut self,
        group: GroupId,
        voter: ReplicaId,
        term: u64,
        candidate: ReplicaId,
    ) -> Result<(), Violation> {
        let key = (group, voter, term);
        let known = *self.given.entry(key).or_insert(candidate);
        self.acknowledged(group, voter, term);
        match known == candidate {
            true => Ok(()),
            false => {
                Err(format!("{voter} of {group} voted twice in term {term}: for {known} and for {candidate}"))
            }
        }
    }

    /// Records that a replica acknowledged entries to the leader of this term.
    pub fn acknowledged(&mut self, group: GroupId, replica: ReplicaId, term: u64) {
        let promised = self.promised.entry((group, replica)).or_default();
        *promised = term.max(*promised);
    }

    /// Records the reported term of a replica. Term 0 means that the replica has not read its log yet.
    pub fn reached(&mut self, group: GroupId, replica: ReplicaId, term: u64) -> Result<(), Violation> {
        let known = self.reached.entry((group, replica)).or_default();
        let before = std::mem::replace(known, term.max(*known));
        match term >= before || term == 0 {
            true => Ok(()),
            false => Err(format!("{replica} of {group} is in term {term} and was in term {before}")),
        }
    }

    /// Records the end of a replica. Its reported term may not have been durable yet. After a restart, its
    /// term must be at least the highest one in which it voted or acknowledged entries.
    pub fn ended(&mut self, group: GroupId, replica: ReplicaId) {
        let of = (group, replica);
        let promised = self.promised.get(&of).copied().unwrap_or_default();
        self.reached.insert(of, promised);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_votes_once_per_term() {
        let mut votes = Votes::default();
        let mut give = |term, to| votes.granted(GroupId::Placement, ReplicaId(1), term, ReplicaId(to));
        assert_eq!(give(1, 2), Ok(()));
        assert_eq!(give(1, 2), Ok(()));
        assert_eq!(give(2, 3), Ok(()));
        assert!(give(1, 3).is_err());
    }

    #[test]
    fn a_term_never_falls() {
        let (group, voter) = (GroupId::Placement, ReplicaId(1));
        let mut votes = Votes::default();
        assert_eq!(votes.reached(group, voter, 2), Ok(()));
        assert_eq!(votes.granted(group, voter, 4, ReplicaId(2)), Ok(()));
        assert_eq!(votes.reached(group, voter, 3), Ok(()));
        votes.ended(group, voter);
        assert_eq!(votes.reached(group, voter, 0), Ok(()));
        assert!(votes.reached(group, voter, 3).is_err());
        assert_eq!(votes.reached(group, voter, 4), Ok(()));
        assert_eq!(votes.reached(group, ReplicaId(2), 1), Ok(()));
        // The replica reached term 6 but sent no answer in it.
        votes.acknowledged(group, voter, 5);
        assert_eq!(votes.reached(group, voter, 6), Ok(()));
        assert!(votes.reached(group, voter, 5).is_err());
        votes.ended(group, voter);
        assert_eq!(votes.reached(group, voter, 5), Ok(()));
        votes.ended(group, voter);
        assert!(votes.reached(group, voter, 4).is_err());
    }
}
