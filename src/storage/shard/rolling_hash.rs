//! The rolling hash, which detects replicas that have diverged. Pure.
//!
//! For every applied entry, the replica adds a hash of the entry's effects to one number in its row: the
//! entry's position, the records that it stored, its answer, and the row's timestamps and floors. All of them
//! depend only on the previous state and the entry. Two replicas at the same position therefore have the same
//! number, and after a divergence their numbers stay different.
//!
//! The hash excludes what may differ between equal replicas: slots, history records (which depend on
//! collection) and the grouping of entries into batches. It does not detect records that were damaged after
//! they were applied; [`crate::shard::range_hash`] does.
//!
//! Snapshots contain the number. A split derives the new shard's number from the parent's, and a merge
//! derives one from both shards.
//!
//! The hash is not cryptographic. It misses a different entry with a probability of 2^-32.

use std::collections::VecDeque;

use quorate_base::codec::layout;
use quorate_base::codec::layout::Family;
use quorate_base::types::log::Payload;
use quorate_base::types::shard::{HashAtPosition, RollingHash};
use quorate_base::types::{Position, ShardId};

/// Every replica keeps its hash at each multiple of this many entries, so that replicas at different
/// positions can be compared.
pub const HASH_INTERVAL: u64 = 256;
/// How many of these hashes are kept. They cover the last 8,192 entries: about a second of a group under full
/// load.
const RECENT_HASHES_MAX: usize = 32;

/// The hash after one more entry. `parts` are the effects of the entry.
pub(crate) fn after(before: RollingHash, position: Position, parts: &[&[u8]]) -> RollingHash {
    let mut sum = crc32c::crc32c(&position.term.to_be_bytes());
    let mut bytes = 0;
    for part in parts {
        sum = crc32c::crc32c_append(sum, &(part.len() as u64).to_be_bytes());
        sum = crc32c::crc32c_append(sum, part);
        bytes += part.len() as u64;
    }
    RollingHash(mix(before.0 ^ (u64::from(sum) << 32) ^ position.index ^ bytes))
}

/// The initial hash of a shard that is created by a split.
pub(crate) fn of_child(parent: RollingHash, child: ShardId) -> RollingHash {
    RollingHash(mix(parent.0 ^ mix(child.0)))
}

/// The hash of a shard after it has absorbed its right neighbour. Depends on both, so that a divergence in
/// either stays visible.
pub(crate) fn of_merged(left: RollingHash, right: RollingHash) -> RollingHash {
    RollingHash(mix(left.0 ^ mix(!right.0)))
}

/// A bijection (the last step of SplitMix64), so that different hashes stay different.
fn mix(number: u64) -> u64 {
    let number = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let number = (number ^ (number >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    number ^ (number >> 31)
}

/// The hashed bytes of the entry itself. Commands are covered by their effects.
pub(crate) fn entry_bytes(payload: &Payload) -> &[u8] {
    match payload {
        Payload::Blank => &[0],
        Payload::Membership(membership) => membership,
        Payload::Command(_) => &[],
    }
}

/// The part of an engine key that is equal on all replicas. `None`: the record may differ between equal
/// replicas.
pub(crate) fn hashed_key(key: &[u8]) -> Option<&[u8]> {
    let engine_key = layout::without_slot(key);
    match Family::of(*engine_key.first()?)? {
        Family::Newest | Family::Outcome | Family::Chunk if layout::is_in_slot(key) => Some(engine_key),
        Family::Newest | Family::Outcome | Family::Chunk => None,
        Family::History | Family::Ended => None,
        Family::Intent | Family::RangeIntent | Family::Commit | Family::Expiring => None,
    }
}

/// The rolling hashes at the latest multiples of [`HASH_INTERVAL`].
#[derive(Debug, Default)]
pub(crate) struct RecentHashes(VecDeque<HashAtPosition>);

impl RecentHashes {
    /// Whether the hash at this position is to be kept.
    pub(crate) fn is_due_at(position: Position) -> bool {
        position.index.is_multiple_of(HASH_INTERVAL)
    }

    pub(crate) fn add(&mut self, hash: HashAtPosition) {
        if self.0.len() == RECENT_HASHES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(hash);
    }

    /// Called when a snapshot is installed: the earlier hashes do not belong to the new state.
    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    pub(crate) fn hashes(&self) -> impl Iterator<Item = HashAtPosition> {
        self.0.iter().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(index: u64) -> Position {
        Position { term: 1, index }
    }

    #[test]
    fn diverged_hashes_stay_different() {
        let same = |rolling_hash: RollingHash| {
            (2..2_000)
                .fold(rolling_hash, |rolling_hash, index| after(rolling_hash, at(index), &[b"the same"]))
        };
        let one = after(RollingHash::default(), at(1), &[b"one"]);
        let other = after(RollingHash::default(), at(1), &[b"onf"]);
        assert_ne!(one, other);
        assert_ne!(same(one), same(other));
    }

    #[test]
    fn the_hash_depends_on_term_index_and_part_boundaries() {
        let base = after(RollingHash(7), at(3), &[b"ab", b"c"]);
        assert_eq!(base, after(RollingHash(7), at(3), &[b"ab", b"c"]));
        assert_ne!(base, after(RollingHash(7), at(3), &[b"a", b"bc"]));
        assert_ne!(base, after(RollingHash(7), at(4), &[b"ab", b"c"]));
        assert_ne!(base, after(RollingHash(8), at(3), &[b"ab", b"c"]));
        let later = Position { term: 2, index: 3 };
        assert_ne!(base, after(RollingHash(7), later, &[b"ab", b"c"]));
        assert_ne!(of_child(RollingHash(7), ShardId(1)), of_child(RollingHash(7), ShardId(2)));
    }

    #[test]
    fn the_hash_of_a_merge_depends_on_both_shards_and_their_order() {
        let merged = |left, right| of_merged(RollingHash(left), RollingHash(right));
        assert_ne!(merged(1, 2), merged(1, 3));
        assert_ne!(merged(1, 2), merged(3, 2));
        assert_ne!(merged(1, 2), merged(2, 1));
    }

    #[test]
    fn only_the_latest_hashes_are_kept() {
        let mut recent_hashes = RecentHashes::default();
        for index in 0..100 {
            let hash = HashAtPosition { position: at(index), rolling_hash: RollingHash(index) };
            recent_hashes.add(hash);
        }
        assert_eq!(recent_hashes.hashes().count(), RECENT_HASHES_MAX);
        assert_eq!(recent_hashes.hashes().last().map(|hash| hash.rolling_hash), Some(RollingHash(99)));
        recent_hashes.clear();
        assert_eq!(recent_hashes.hashes().count(), 0);
    }
}
