//! The timestamps at which the shards of a scan show one moment, and the joining of their pages. Pure.
//!
//! All shards can be read at one timestamp once each of them has reached it. For a shard without recent writes, that takes
//! a log entry. A scan that fits into one page avoids this, and reads such a shard at its last timestamp instead.
//!
//! That shows a part of a write only if the write reaches this shard later, and still gets a version that the other shards
//! show. But every write that they show was prepared in all its shards before they answered. So it is enough to ask the shards
//! that are behind again, until none of them has changed. No clock is needed for this.

use std::iter;

use quorate_api::wire::request::{ConsistentSnapshot, Page, Scan, ScanMoment};
use quorate_base::types::request::{Answered, ReadKind};
use quorate_base::types::{Key, KeyRange, Timestamp};

/// Keys of one shard. They have no undecided write up to `last`, and no write that was acknowledged before above it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CutPart {
    pub(crate) range: KeyRange,
    pub(crate) last: Timestamp,
}

/// One moment in several shards. Each part is read at `at`, or at its last timestamp if that is lower.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Cut {
    pub(crate) at: Timestamp,
    /// In key order, without gaps.
    parts: Vec<CutPart>,
}

impl Cut {
    /// The earliest moment with all writes of these parts.
    pub(crate) fn of(mut parts: Vec<CutPart>) -> Cut {
        parts.sort_by(|one, other| one.range.start.cmp(&other.range.start));
        let at = parts.iter().map(|part| part.last).max().unwrap_or(Timestamp::ZERO);
        Cut { at, parts }
    }

    /// All keys at one timestamp.
    pub(crate) fn at(at: Timestamp) -> Cut {
        Cut::of(vec![CutPart { range: KeyRange::ALL, last: at }])
    }

    /// The ranges that have not reached the timestamp.
    pub(crate) fn behind(&self) -> Vec<KeyRange> {
        self.parts.iter().filter(|part| part.last < self.at).map(|part| part.range.clone()).collect()
    }

    /// Takes new answers for the ranges [`Cut::behind`]. Returns whether they are unchanged, so that the cut is one moment.
    pub(crate) fn confirm(&mut self, mut again: Vec<CutPart>) -> bool {
        let before = self.parts.clone();
        self.parts.retain(|part| part.last >= self.at);
        self.parts.append(&mut again);
        self.parts.sort_by(|one, other| one.range.start.cmp(&other.range.start));
        self.parts == before
    }

    /// The same keys, all at the timestamp.
    pub(crate) fn into_even(mut self) -> Cut {
        self.parts.iter_mut().for_each(|part| part.last = self.at);
        self
    }

    /// The read with which a scan begins. `None` if the cut ends before its range.
    pub(crate) fn first_read(&self, scan: &Scan) -> Option<Scan> {
        let mut inside = self.parts.iter().filter(|part| part.range.overlaps(&scan.range));
        let part = if scan.reverse { inside.next_back() } else { inside.next() }?;
        Some(Scan {
            range: scan.range.intersect(&part.range),
            read: ReadKind::At(part.last.min(self.at)),
            snapshot: None,
            moment: ScanMoment::PerShard,
            ..scan.clone()
        })
    }

    pub(crate) fn overlaps(&self, range: &KeyRange) -> bool {
        self.parts.iter().any(|part| part.range.overlaps(range))
    }
}

/// Divides the range of a scan, in its direction. `locate` returns the range of the shard with a key, and may be outdated.
pub(crate) fn divide(
    scan: &Scan,
    locate: impl Fn(&[u8]) -> Option<KeyRange>,
) -> impl Iterator<Item = KeyRange> {
    let mut unread = Some(scan.clone());
    iter::from_fn(move || {
        let scan = unread.take()?;
        let shard = locate(&scan.anchor().key());
        let border: Option<Key> = shard.and_then(|it| if scan.reverse { Some(it.start) } else { it.end });
        let Some((left, right)) = border.and_then(|border| scan.range.split_at(border)) else {
            return Some(scan.range);
        };

        let (part, range) = if scan.reverse { (right, left) } else { (left, right) };
        unread = Some(Scan { range, ..scan });
        Some(part)
    })
}

/// Whether the caller reads nothing after this page.
pub(crate) fn is_last(scan: &Scan, page: &Page) -> bool {
    let is_full = page.items.len() >= scan.keys_max as usize;
    page.rest.is_none() || (is_full && scan.moment == ScanMoment::OneUpToLimit)
}

/// Whether a snapshot has all keys of a range.
pub(crate) fn spans(snapshot: &ConsistentSnapshot, range: &KeyRange) -> bool {
    !snapshot.border.as_ref().is_some_and(|border| range.has_inside(border))
}

/// The scan that fills the rest of a page from the next shard. `None` if the page is full, or ends inside its shard.
pub(crate) fn filling(scan: &Scan, page: &Page) -> Option<Scan> {
    let range = page.rest.clone().filter(|_| page.rest_snapshot.is_none())?;
    let left = |max: u32, used: usize| max.checked_sub(u32::try_from(used).ok()?).filter(|left| *left > 0);
    let keys_max = left(scan.keys_max, page.items.len())?;
    let bytes_max = left(scan.bytes_max, bytes_of(page))?;
    Some(Scan { range, keys_max, bytes_max, ..scan.clone() })
}

/// Appends the answer to [`filling`], unless its first key is too large for that. Returns whether it did.
pub(crate) fn append(page: &mut Page, filling: &Scan, mut next: Page) -> bool {
    if !page.items.is_empty() && bytes_of(&next) > filling.bytes_max as usize {
        return false;
    }

    page.items.append(&mut next.items);
    page.ttls.append(&mut next.ttls);
    page.rest = next.rest;
    page.rest_snapshot = next.rest_snapshot;
    true
}

/// The page as one of a moment. It names no snapshot to continue with.
pub(crate) fn of_moment(page: Page, at: Timestamp) -> Page {
    let answered = Answered { as_of: at, timestamp: page.answered.timestamp.max(at), ..page.answered };
    Page { as_of: at, rest_snapshot: None, answered, ..page }
}

fn bytes_of(page: &Page) -> usize {
    page.items.iter().map(|item| item.key.len() + item.versioned.value.len()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(text: &str) -> KeyRange {
        let (start, end) = text.split_once("..").unwrap();
        let key = |text: &str| Key::copy_from_slice(text.as_bytes());
        KeyRange { start: key(start), end: (!end.is_empty()).then(|| key(end)) }
    }

    fn parts(parts: &[(&str, u64)]) -> Vec<CutPart> {
        parts.iter().map(|(keys, last)| CutPart { range: range(keys), last: Timestamp(*last) }).collect()
    }

    fn scan(keys: &str, reverse: bool) -> Scan {
        Scan {
            range: range(keys),
            keys_max: 1,
            bytes_max: 1,
            reverse,
            keys_only: false,
            read: ReadKind::Linearizable,
            snapshot: None,
            moment: ScanMoment::One,
        }
    }

    #[test]
    fn a_cut_is_one_moment_when_the_shards_behind_it_have_not_changed() {
        let mut cut = Cut::of(parts(&[("..d", 3), ("d..m", 9), ("m..", 5)]));
        assert_eq!(cut.behind(), [range("..d"), range("m..")]);
        assert!(!cut.confirm(parts(&[("..d", 3), ("m..p", 7), ("p..", 12)])));
        assert!(cut.confirm(parts(&[("..d", 3), ("m..p", 7)])));

        let first = |keys, reverse| cut.first_read(&scan(keys, reverse)).map(|it| (it.range, it.read));
        assert_eq!(first("b..", false), Some((range("b..d"), ReadKind::At(Timestamp(3)))));
        assert_eq!(first("b..p", true), Some((range("m..p"), ReadKind::At(Timestamp(7)))));
        assert_eq!(first("b..", true), Some((range("p.."), ReadKind::At(Timestamp(9)))));
    }

    #[test]
    fn a_range_is_divided_as_far_as_its_shards_are_known() {
        let known = ["..d", "d..m"].map(range);
        let locate = |key: &[u8]| known.iter().find(|shard| shard.contains(key)).cloned();
        let divided = |keys, reverse| divide(&scan(keys, reverse), locate).collect::<Vec<_>>();
        assert_eq!(divided("b..", false), ["b..d", "d..m", "m.."].map(range));
        assert_eq!(divided("b..m", true), ["d..m", "b..d"].map(range));
        assert_eq!(divided("b..", true), [range("b..")]);
    }
}
