//! Ranges in which a scan has found only deleted keys, so that later scans skip them. Pure.
//!
//! A deleted key stays as a tombstone while its history is kept. Without this list, a queue would get slower with each job that
//! was done in that time.

use crate::mvcc::read::{DeletedKeys, after};
use crate::types::{Key, KeyRange, Timestamp};

/// Each change of a key is compared with all gaps. Full: the gap with the fewest deleted keys is forgotten.
const GAPS_MAX: usize = 16;

#[derive(Debug, Clone)]
struct Gap {
    deleted: DeletedKeys,
    /// The range has no key at this timestamp or a later one.
    since: Timestamp,
}

/// The gaps of a replica, in key order. They neither overlap nor touch.
#[derive(Debug, Default)]
pub(super) struct Gaps(Vec<Gap>);

impl Gaps {
    /// Adds what a scan at `since` has found. The caller passes all later changes to [`Gaps::change`].
    pub(super) fn add(&mut self, deleted: DeletedKeys, since: Timestamp) {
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

    /// Takes a key out of its gap, because it has a new version.
    pub(super) fn change(&mut self, key: &[u8]) {
        let Some(index) = self.0.iter().position(|gap| gap.deleted.range.contains(key)) else {
            return;
        };
        let Gap { deleted: DeletedKeys { range, count }, since } = self.0.remove(index);
        let left = KeyRange { start: range.start, end: Some(Key::copy_from_slice(key)) };
        let right = KeyRange { start: after(key), end: range.end };
        for range in [left, right].into_iter().filter(|range| !range.is_empty()) {
            self.insert(Gap { deleted: DeletedKeys { range, count: count / 2 }, since });
        }
    }

    /// Forgets the gaps whose tombstones can be collected.
    pub(super) fn forget_below(&mut self, floor: Timestamp) {
        self.0.retain(|gap| gap.since >= floor);
    }

    /// The parts of a range that can have keys at a timestamp, in key order.
    pub(super) fn around(&self, range: &KeyRange, as_of: Timestamp) -> Vec<KeyRange> {
        let (mut parts, mut start) = (Vec::new(), Some(Key::new()));
        for KeyRange { start: end, end: next } in
            self.0.iter().filter(|gap| gap.since <= as_of).map(|gap| gap.deleted.range.clone())
        {
            parts.extend(std::mem::replace(&mut start, next).map(|start| KeyRange { start, end: Some(end) }));
        }
        parts.extend(start.map(|start| KeyRange { start, end: None }));
        parts.iter().map(|part| part.intersect(range)).filter(|part| !part.is_empty()).collect()
    }

    fn insert(&mut self, gap: Gap) {
        let index = self.0.partition_point(|other| other.deleted.range.start < gap.deleted.range.start);
        self.0.insert(index, gap);
        if self.0.len() > GAPS_MAX {
            let smallest = (0..self.0.len()).min_by_key(|index| self.0[*index].deleted.count);
            self.0.remove(smallest.expect("the list is not empty"));
        }
    }
}

/// Whether no key is between two ranges.
fn touch(one: &KeyRange, other: &KeyRange) -> bool {
    let reaches =
        |first: &KeyRange, second: &KeyRange| first.end.as_ref().is_none_or(|end| *end >= second.start);
    reaches(one, other) && reaches(other, one)
}
