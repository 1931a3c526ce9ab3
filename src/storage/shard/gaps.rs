//! Ranges that have only deleted keys, so that scans skip them. Range deletions and earlier scans find them. Pure.
//!
//! A deleted key stays as a tombstone while its history is kept. Without this list, a queue would get slower with each job that
//! was done in that time.
//!
//! Gaps are in memory only, and differ between replicas. So the result of an entry must not depend on them.

use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::mvcc::read::{DeletedKeys, after};

/// A gap with so many deleted keys is large.
const LARGE_COUNT_MIN: usize = 1_000;
/// Each gap costs a scan one more search in the engine. Full: the gap with the fewest deleted keys is forgotten.
const SMALL_GAPS_MAX: usize = 16;
/// The deletion of a prefix in a hash keyspace leaves a gap in each bucket, 256 by default. Full: the oldest gap is forgotten.
const LARGE_GAPS_MAX: usize = 512;

#[derive(Debug, Clone)]
struct Gap {
    deleted: DeletedKeys,
    /// The range has no key at this timestamp or a later one.
    since: Timestamp,
}

impl Gap {
    fn is_large(&self) -> bool {
        self.deleted.count >= LARGE_COUNT_MIN
    }
}

/// The gaps of a replica, in key order. They neither overlap nor touch.
#[derive(Debug, Default)]
pub(super) struct Gaps(Vec<Gap>);

impl Gaps {
    /// Adds a range that has no key at `since`. The caller passes all later changes to [`Gaps::change`].
    pub(super) fn add(&mut self, deleted: DeletedKeys, since: Timestamp) {
        if deleted.range.is_empty() {
            return;
        }
        let mut new = Gap { deleted, since };
        let range = new.deleted.range.clone();
        for Gap { deleted, since } in self.0.extract_if(.., |gap| touch(&gap.deleted.range, &range)) {
            let joined = &mut new.deleted;
            joined.range.start = joined.range.start.clone().min(deleted.range.start);
            joined.range.end =
                joined.range.end.take().zip(deleted.range.end).map(|(one, other)| one.max(other));
            joined.count += deleted.count;
            new.since = new.since.max(since);
        }
        self.insert(new);
    }

    /// Adds other gaps. Both lists must have seen all changes so far.
    pub(super) fn join(&mut self, other: Gaps) {
        for Gap { deleted, since } in other.0 {
            self.add(deleted, since);
        }
    }

    /// The parts of the gaps within a range.
    pub(super) fn within(&self, range: &KeyRange) -> Gaps {
        let part = |gap: &Gap| Gap {
            deleted: DeletedKeys { range: gap.deleted.range.intersect(range), count: gap.deleted.count },
            since: gap.since,
        };
        Gaps(self.overlapping(range).map(part).filter(|gap| !gap.deleted.range.is_empty()).collect())
    }

    /// Takes a key out of its gap, because it has a new version.
    pub(super) fn change(&mut self, key: &[u8]) {
        let index = self.ended_before(key);
        if !self.0.get(index).is_some_and(|gap| gap.deleted.range.contains(key)) {
            return;
        }
        let Gap { deleted: DeletedKeys { range, count }, since } = self.0.remove(index);
        let left = KeyRange { start: range.start, end: Some(Key::copy_from_slice(key)) };
        let right = KeyRange { start: after(key), end: range.end };
        for range in [left, right].into_iter().filter(|range| !range.is_empty()) {
            self.insert(Gap { deleted: DeletedKeys { range, count: count / 2 }, since });
        }
    }

    /// Forgets the small gaps whose tombstones can be collected. Large ones stay: collection takes minutes, and leaves
    /// removals in the engine that a scan must pass but cannot count.
    pub(super) fn forget_below(&mut self, floor: Timestamp) {
        self.0.retain(|gap| gap.since >= floor || gap.is_large());
    }

    /// The parts of a range that can have keys at a timestamp, in key order.
    pub(super) fn around(&self, range: &KeyRange, as_of: Timestamp) -> Vec<KeyRange> {
        let (mut parts, mut start) = (Vec::new(), Some(Key::new()));
        for KeyRange { start: end, end: next } in
            self.overlapping(range).filter(|gap| gap.since <= as_of).map(|gap| gap.deleted.range.clone())
        {
            parts.extend(std::mem::replace(&mut start, next).map(|start| KeyRange { start, end: Some(end) }));
        }
        parts.extend(start.map(|start| KeyRange { start, end: None }));
        parts.iter().map(|part| part.intersect(range)).filter(|part| !part.is_empty()).collect()
    }

    fn overlapping(&self, range: &KeyRange) -> impl Iterator<Item = &Gap> {
        let first = self.ended_before(&range.start);
        let begun = |gap: &Gap| range.end.as_ref().is_none_or(|end| gap.deleted.range.start < *end);
        self.0[first..self.0.partition_point(begun).max(first)].iter()
    }

    /// The number of gaps whose keys are all below this one.
    fn ended_before(&self, key: &[u8]) -> usize {
        self.0.partition_point(|gap| gap.deleted.range.end.as_deref().is_some_and(|end| end <= key))
    }

    /// Always keeps the new gap, because the next step of a deletion extends it.
    fn insert(&mut self, gap: Gap) {
        if let Some(index) = self.surplus(gap.is_large()) {
            self.0.remove(index);
        }
        let index = self.0.partition_point(|other| other.deleted.range.start < gap.deleted.range.start);
        self.0.insert(index, gap);
    }

    /// The index of the gap that must make room for a new one.
    fn surplus(&self, is_large: bool) -> Option<usize> {
        let alike = self.0.iter().enumerate().filter(|(_, gap)| gap.is_large() == is_large);
        let surplus = match (is_large, alike.clone().count()) {
            (true, LARGE_GAPS_MAX..) => alike.min_by_key(|(_, gap)| gap.since),
            (false, SMALL_GAPS_MAX..) => alike.min_by_key(|(_, gap)| gap.deleted.count),
            _ => None,
        };
        surplus.map(|(index, _)| index)
    }
}

/// Whether no key is between two ranges.
fn touch(one: &KeyRange, other: &KeyRange) -> bool {
    let reaches =
        |first: &KeyRange, second: &KeyRange| first.end.as_ref().is_none_or(|end| *end >= second.start);
    reaches(one, other) && reaches(other, one)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(gaps: &mut Gaps, start: u16, count: usize) {
        let key = |number: u16| Key::copy_from_slice(&number.to_be_bytes());
        let range = KeyRange { start: key(start), end: Some(key(start + 1)) };
        gaps.add(DeletedKeys { range, count }, Timestamp(start.into()));
    }

    #[test]
    fn full_lists_have_room_for_a_deletion_in_small_steps() {
        let mut gaps = Gaps::default();
        for number in 0..600 {
            add(&mut gaps, 4 * number, LARGE_COUNT_MIN);
            add(&mut gaps, 4 * number + 2, LARGE_COUNT_MIN - 1);
        }
        assert_eq!(gaps.0.len(), LARGE_GAPS_MAX + SMALL_GAPS_MAX);
        for step in 3_000..3_200 {
            add(&mut gaps, step, 10);
        }
        gaps.forget_below(Timestamp::MAX);
        assert_eq!(gaps.0.len(), LARGE_GAPS_MAX);
        assert_eq!(gaps.0.last().unwrap().deleted.count, 2_000);
    }
}
