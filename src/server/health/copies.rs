//! Decides whether the copy of a shard to this node may go on. Pure.
//!
//! The copy for a new replica ends before the disk is low, so that the other shards of the node still take puts. A leader sends
//! its copy again and again, so the next attempt needs clearly more space than the one that has failed.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_base::types::GroupId;
use quorate_base::types::node::DiskSpace;
use quorate_base::types::report::DiskState;

/// After this time, the shard may have fewer old versions, so its copy is tried with the same space.
const FIRST_PAUSE: Duration = Duration::from_secs(600);
/// Each further failure of a replica that the shard needs doubles the pause, up to this.
const PAUSE_MAX: Duration = Duration::from_secs(6 * 3_600);
/// A leader repeats a refused copy within seconds. After this time, the replica no longer needs one.
const REPEATED_WITHIN: Duration = Duration::from_secs(30);
/// A copy takes less than this multiple of its bytes on the disk, also with sled.
const DISK_FACTOR_MAX: u64 = 4;

/// Whether a shard can do without a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    /// The replica does not vote yet, so placement can choose another node. The copy must leave a margin above the reserve.
    Optional,
    /// The replica votes already, as after a split that its node has missed. The copy may use all space above the reserve.
    Voter,
    /// The replica has fallen behind. The copy may use the reserve: the majority may depend on it, and the former keys are
    /// removed afterwards.
    Behind,
}

/// A copy in progress.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IncomingCopy {
    pub(crate) group: GroupId,
    pub(crate) need: Need,
    /// The space above the reserve when it began.
    pub(crate) first_spare_bytes: u64,
    pub(crate) received_bytes: u64,
}

impl IncomingCopy {
    /// Whether the copy may continue with this space.
    pub(crate) fn fits(&self, spare_bytes: u64, disk_space: DiskSpace) -> bool {
        let has_margin = match self.need {
            Need::Optional => spare_bytes >= DiskState::margin_of_copy(self.received_bytes),
            Need::Voter => spare_bytes > 0,
            Need::Behind => true,
        };
        has_margin && disk_space != DiskSpace::Full
    }
}

/// The last copy of each group that has not fit.
#[derive(Debug, Default)]
pub(crate) struct AbortedCopies(BTreeMap<GroupId, AbortedCopy>);

#[derive(Debug)]
struct AbortedCopy {
    copy: IncomingCopy,
    ended_at: Duration,
    pause: Duration,
    /// The last refusal of this copy or a later one. `None` once another attempt has begun.
    refused_at: Option<Duration>,
}

impl AbortedCopies {
    pub(crate) fn may_begin(&mut self, copy: IncomingCopy, now: Duration) -> bool {
        self.0.retain(|_, aborted| now < aborted.ended_at + aborted.pause + PAUSE_MAX);
        let Some(aborted) = self.0.get_mut(&copy.group) else {
            return true;
        };

        let IncomingCopy { received_bytes, first_spare_bytes, .. } = aborted.copy;
        let needed_bytes = match copy.need {
            Need::Optional => DiskState::space_for_copy(2 * received_bytes),
            // The second limit applies if something else has filled the disk during the copy.
            Need::Voter | Need::Behind => first_spare_bytes
                .saturating_add(first_spare_bytes / 8)
                .min(DiskState::space_for_copy(DISK_FACTOR_MAX * received_bytes)),
        };

        let may_begin = copy.first_spare_bytes > needed_bytes || now >= aborted.ended_at + aborted.pause;
        aborted.refused_at = if may_begin { None } else { Some(now) };
        if may_begin && copy.need != Need::Optional {
            self.postpone_others(copy.group, now);
        }
        may_begin
    }

    /// Copies that have filled the disk together may fit one after the other.
    fn postpone_others(&mut self, group: GroupId, now: Duration) {
        for (_, other) in self.0.iter_mut().filter(|(id, _)| **id != group) {
            other.ended_at = other.ended_at.max((now + FIRST_PAUSE).saturating_sub(other.pause));
        }
    }

    /// Remembers a copy that has not fit.
    pub(crate) fn add(&mut self, copy: IncomingCopy, now: Duration) {
        let earlier = self.0.get(&copy.group).filter(|_| copy.need != Need::Optional);
        let pause = earlier.map_or(FIRST_PAUSE, |earlier| PAUSE_MAX.min(2 * earlier.pause));
        self.0.insert(copy.group, AbortedCopy { copy, ended_at: now, pause, refused_at: Some(now) });
    }

    /// The groups whose replica waits for more space, and for which placement does not choose another node.
    pub(crate) fn paused(&self, now: Duration) -> Vec<GroupId> {
        let is_paused = |aborted: &&AbortedCopy| {
            aborted.copy.need != Need::Optional
                && aborted.refused_at.is_some_and(|at| now < at + REPEATED_WITHIN)
        };
        self.0.values().filter(is_paused).map(|aborted| aborted.copy.group).collect()
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::types::ShardId;

    use super::*;

    const NOW: Duration = Duration::ZERO;

    fn copy(need: Need, first_spare_bytes: u64) -> IncomingCopy {
        IncomingCopy { group: ShardId(1).group(), need, first_spare_bytes, received_bytes: 0 }
    }

    /// The bytes after which a copy onto 300 spare bytes ends.
    fn aborted_after(copies: &mut AbortedCopies, need: Need) -> Option<u64> {
        let mut states = (0..=300).map(|received_bytes| IncomingCopy { received_bytes, ..copy(need, 300) });
        let aborted = states.find(|copy| !copy.fits(300 - copy.received_bytes, DiskSpace::Enough))?;
        copies.add(aborted, NOW);
        Some(aborted.received_bytes)
    }

    #[test]
    fn a_copy_that_has_not_fit_is_not_repeated_with_the_same_space() {
        let mut copies = AbortedCopies::default();
        let large = copy(Need::Optional, 300);

        assert_eq!(aborted_after(&mut copies, Need::Optional), Some(101));
        assert!(!copies.may_begin(large, NOW));
        assert!(copies.may_begin(IncomingCopy { group: ShardId(2).group(), ..large }, NOW));
        assert!(copies.may_begin(copy(Need::Optional, 700), NOW));
        assert!(copies.may_begin(large, FIRST_PAUSE));
    }

    #[test]
    fn a_voter_copies_down_to_the_reserve_and_then_waits_for_more_space() {
        let mut copies = AbortedCopies::default();

        assert_eq!(aborted_after(&mut copies, Need::Voter), Some(300));
        assert!(!copies.may_begin(copy(Need::Voter, 310), NOW));
        assert!(copies.may_begin(copy(Need::Voter, 340), NOW));
    }

    #[test]
    fn a_replica_that_is_behind_uses_the_reserve_once_and_then_waits_for_more_space() {
        const GIB: u64 = 1 << 30;
        let mut copies = AbortedCopies::default();
        // sled has stored each byte three times.
        let behind = IncomingCopy { received_bytes: GIB, ..copy(Need::Behind, 3 * GIB) };

        assert!(behind.fits(0, DiskSpace::Low));
        assert!(!behind.fits(0, DiskSpace::Full));
        copies.add(behind, NOW);
        assert!(!copies.may_begin(copy(Need::Behind, 3 * GIB), NOW));
        assert_eq!(copies.paused(NOW), [behind.group]);
        assert!(copies.paused(REPEATED_WITHIN).is_empty(), "its leader no longer sends a copy");

        assert!(copies.may_begin(copy(Need::Behind, 4 * GIB), NOW));
        assert!(copies.paused(NOW).is_empty());
    }

    #[test]
    fn copies_that_have_failed_together_are_repeated_one_after_the_other() {
        let mut copies = AbortedCopies::default();
        let first = IncomingCopy { received_bytes: 150, ..copy(Need::Behind, 300) };
        let second = IncomingCopy { group: ShardId(2).group(), ..first };
        for copy in [first, second] {
            copies.add(copy, NOW);
        }

        assert!(copies.may_begin(first, FIRST_PAUSE));
        assert!(!copies.may_begin(second, FIRST_PAUSE));
        assert!(copies.may_begin(second, 2 * FIRST_PAUSE));
    }

    #[test]
    fn attempts_with_the_same_space_become_rarer() {
        let mut copies = AbortedCopies::default();
        let behind = IncomingCopy { received_bytes: 300, ..copy(Need::Behind, 300) };

        let mut attempts = Vec::new();
        for minute in 0..1_000 {
            let now = Duration::from_secs(60 * minute);
            if copies.may_begin(behind, now) {
                copies.add(behind, now);
                attempts.push(minute);
            }
        }
        assert_eq!(attempts, [0, 10, 30, 70, 150, 310, 630, 990]);
    }
}
