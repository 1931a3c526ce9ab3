//! Decides whether the first copy of a replica may go on. Pure.
//!
//! A copy ends before the disk is low, so that the other shards of the node still take puts. Its leader sends it again and
//! again, so the next attempt needs clearly more space than the one that has failed.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_base::types::GroupId;
use quorate_base::types::report::DiskState;

/// After this time, the shard may have fewer old versions.
const REMEMBERED: Duration = Duration::from_secs(600);

/// Whether a shard can do without a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// The replica does not vote yet, so placement can choose another node. The copy must leave a margin above the reserve.
    Optional,
    /// The replica votes already, as after a split that its node has missed. The copy may use all space above the reserve.
    Voter,
}

/// A first copy in progress.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FirstCopy {
    pub(crate) group: GroupId,
    pub(crate) need: Need,
    /// The space above the reserve when it began.
    pub(crate) first_spare_bytes: u64,
    pub(crate) received_bytes: u64,
}

/// The copies that have not fit, with the time of their end.
#[derive(Debug, Default)]
pub(crate) struct AbortedCopies(BTreeMap<GroupId, (Duration, FirstCopy)>);

impl AbortedCopies {
    pub(crate) fn may_begin(&mut self, copy: FirstCopy, now: Duration) -> bool {
        self.0.retain(|_, (at, _)| now < *at + REMEMBERED);
        let Some((_, aborted)) = self.0.get(&copy.group) else {
            return true;
        };

        let ample_bytes = DiskState::space_for_copy(2 * aborted.received_bytes);
        let needed_bytes = match copy.need {
            Need::Optional => ample_bytes,
            Need::Voter => {
                ample_bytes.min(aborted.first_spare_bytes.saturating_add(aborted.first_spare_bytes / 8))
            }
        };
        copy.first_spare_bytes > needed_bytes
    }

    /// Remembers the copy if it may not.
    pub(crate) fn may_continue(&mut self, copy: FirstCopy, spare_bytes: u64, now: Duration) -> bool {
        let fits = match copy.need {
            Need::Optional => spare_bytes >= DiskState::margin_of_copy(copy.received_bytes),
            Need::Voter => spare_bytes > 0,
        };
        if !fits {
            self.0.insert(copy.group, (now, copy));
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::types::ShardId;

    use super::*;

    const NOW: Duration = Duration::ZERO;

    fn copy(need: Need, first_spare_bytes: u64) -> FirstCopy {
        FirstCopy { group: ShardId(1).group(), need, first_spare_bytes, received_bytes: 0 }
    }

    /// The bytes after which a copy onto 300 spare bytes ends.
    fn aborted_after(copies: &mut AbortedCopies, need: Need) -> Option<u64> {
        (0..=300).find(|&received_bytes| {
            !copies.may_continue(FirstCopy { received_bytes, ..copy(need, 300) }, 300 - received_bytes, NOW)
        })
    }

    #[test]
    fn a_copy_that_has_not_fit_is_not_repeated_with_the_same_space() {
        let mut copies = AbortedCopies::default();
        let large = copy(Need::Optional, 300);

        assert_eq!(aborted_after(&mut copies, Need::Optional), Some(101));
        assert!(!copies.may_begin(large, NOW));
        assert!(copies.may_begin(FirstCopy { group: ShardId(2).group(), ..large }, NOW));
        assert!(copies.may_begin(copy(Need::Optional, 700), NOW));
        assert!(copies.may_begin(large, REMEMBERED));
    }

    #[test]
    fn a_voter_copies_down_to_the_reserve_and_then_waits_for_more_space() {
        let mut copies = AbortedCopies::default();

        assert_eq!(aborted_after(&mut copies, Need::Voter), Some(300));
        assert!(!copies.may_begin(copy(Need::Voter, 310), NOW));
        assert!(copies.may_begin(copy(Need::Voter, 340), NOW));
    }
}
