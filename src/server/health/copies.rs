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

/// The copies that have not fit.
#[derive(Debug, Default)]
pub(crate) struct AbortedCopies(BTreeMap<GroupId, AbortedCopy>);

#[derive(Debug)]
struct AbortedCopy {
    at: Duration,
    received_bytes: u64,
}

impl AbortedCopies {
    pub(crate) fn may_begin(&mut self, group: GroupId, spare_bytes: u64, now: Duration) -> bool {
        self.0.retain(|_, copy| now < copy.at + REMEMBERED);
        self.0.get(&group).is_none_or(|copy| spare_bytes > DiskState::space_for_copy(2 * copy.received_bytes))
    }

    /// Remembers the copy if it may not.
    pub(crate) fn may_continue(
        &mut self,
        group: GroupId,
        received_bytes: u64,
        spare_bytes: u64,
        now: Duration,
    ) -> bool {
        let fits = spare_bytes >= DiskState::margin_of_copy(received_bytes);
        if !fits {
            self.0.insert(group, AbortedCopy { at: now, received_bytes });
        }
        fits
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::types::ShardId;

    use super::*;

    #[test]
    fn a_copy_that_has_not_fit_is_not_repeated_with_the_same_space() {
        let [large, other] = [1, 2].map(|shard| ShardId(shard).group());
        let now = Duration::ZERO;
        let mut copies = AbortedCopies::default();
        let received = (0..300).find(|received| !copies.may_continue(large, *received, 300 - received, now));

        assert_eq!(received, Some(101));
        assert!(!copies.may_begin(large, 300, now));
        assert!(copies.may_begin(other, 300, now));
        assert!(copies.may_begin(large, 700, now));
        assert!(copies.may_begin(large, 300, REMEMBERED));
    }
}
