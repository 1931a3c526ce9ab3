//! The timestamps at which one page reads its shards, what it has read, and the joining of its parts. Pure.
//!
//! A scan that fits into one page reads each shard at the last timestamp of that shard. This needs no log entry and no clock.
//! If the keys that were read are unchanged after all timestamps were taken, they were all current together.
//!
//! A shard that was asked after all others had answered need not be unchanged: its answer is that moment.

use std::iter;

use quorate_api::wire::request::{Page, ReadRange, Scan, ScanMoment};
use quorate_base::types::key::merged;
use quorate_base::types::request::{Answered, ReadKind};
use quorate_base::types::{Key, KeyRange, Timestamp};

/// Keys of one shard. They have no write above `last` that was acknowledged before the scan began.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CutPart {
    pub(crate) range: KeyRange,
    pub(crate) last: Timestamp,
}

/// The beginning of the range of a scan, with a timestamp for each part.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Cut {
    /// In key order, without overlaps.
    parts: Vec<CutPart>,
    /// The parts that were asked last, all at once.
    latest: Vec<KeyRange>,
}

/// What one request has read of a [`CutPart`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PartRead {
    pub(crate) part: KeyRange,
    /// The keys that it would have read without a limit.
    pub(crate) span: KeyRange,
    pub(crate) read: ReadRange,
}

/// A page, and the reads in a cut that it consists of.
#[derive(Debug)]
pub(crate) struct Reading {
    pub(crate) page: Page,
    /// In the order of the scan.
    pub(crate) reads: Vec<PartRead>,
    /// Whether the page has room for more keys, and ends where the cut ends.
    pub(crate) is_cut_short: bool,
}

impl Cut {
    /// A range at one timestamp.
    pub(crate) fn of(range: KeyRange, last: Timestamp) -> Cut {
        let mut cut = Cut::default();
        cut.add(vec![CutPart { range, last }]);
        cut
    }

    /// Takes the answers to questions that were asked after all earlier answers. They replace those for the same keys.
    pub(crate) fn add(&mut self, parts: Vec<CutPart>) {
        if parts.is_empty() {
            return;
        }

        self.latest = parts.iter().map(|part| part.range.clone()).collect();
        let replaced = merged(self.latest.iter().cloned());
        self.parts.retain(|part| !replaced.iter().any(|range| range.overlaps(&part.range)));
        self.parts.extend(parts);
        self.parts.sort_by(|one, other| one.range.start.cmp(&other.range.start));
    }

    /// Reads the parts that have passed a timestamp at that timestamp. It must not be below their earlier answers.
    pub(crate) fn lower_to(&mut self, at: Timestamp) {
        self.parts.iter_mut().for_each(|part| part.last = part.last.min(at));
        self.latest.clear();
    }

    pub(crate) fn highest(&self) -> Timestamp {
        self.parts.iter().map(|part| part.last).max().unwrap_or_default()
    }

    pub(crate) fn ranges(&self, is_wanted: impl Fn(&CutPart) -> bool) -> Vec<KeyRange> {
        self.parts.iter().filter(|part| is_wanted(part)).map(|part| part.range.clone()).collect()
    }

    pub(crate) fn overlaps(&self, range: &KeyRange) -> bool {
        self.parts.iter().any(|part| part.range.overlaps(range))
    }

    /// The range of a scan behind the cut.
    pub(crate) fn rest(&self, scan: &Scan) -> Option<KeyRange> {
        let Some((first, last)) = self.parts.first().zip(self.parts.last()) else {
            return Some(scan.range.clone());
        };

        let behind = if scan.reverse {
            KeyRange { start: Key::new(), end: Some(first.range.start.clone()) }
        } else {
            KeyRange { start: last.range.end.clone()?, end: None }
        };
        Some(scan.range.intersect(&behind)).filter(|rest| !rest.is_empty())
    }

    /// The part in which a scan begins. `None` if the cut ends before its range.
    pub(crate) fn first_part(&self, scan: &Scan) -> Option<&CutPart> {
        let mut inside = self.parts.iter().filter(|part| part.range.overlaps(&scan.range));
        if scan.reverse { inside.next_back() } else { inside.next() }
    }

    /// Ranges as the cut reads them.
    pub(crate) fn read_ranges(&self, ranges: &[KeyRange]) -> Vec<ReadRange> {
        let pieces = self.parts.iter().flat_map(|part| {
            ranges
                .iter()
                .map(move |range| ReadRange { range: range.intersect(&part.range), as_of: part.last })
        });
        pieces.filter(|piece| !piece.range.is_empty()).collect()
    }

    /// The part that need not be unchanged: the only one that was read, or the only one of them that was asked last.
    pub(crate) fn moment_of<'a>(&self, reads: &'a [PartRead]) -> Option<&'a KeyRange> {
        let mut parts: Vec<&KeyRange> = reads.iter().map(|read| &read.part).collect();
        parts.dedup();
        if parts.len() > 1 {
            parts.retain(|part| self.latest.contains(part));
        }
        if let [part] = parts[..] { Some(part) } else { None }
    }
}

impl CutPart {
    /// The request for the keys of a scan in this part.
    pub(crate) fn request(&self, scan: &Scan) -> Scan {
        Scan {
            range: scan.range.intersect(&self.range),
            read: ReadKind::At(self.last),
            snapshot: None,
            moment: ScanMoment::PerShard,
            ..scan.clone()
        }
    }

    /// What the answer to [`CutPart::request`] has read.
    pub(crate) fn read(&self, request: &Scan, page: &Page) -> PartRead {
        let read = ReadRange { range: range_of(request, page), as_of: self.last };
        PartRead { part: self.range.clone(), span: request.range.clone(), read }
    }
}

impl Reading {
    /// Whether it has read only keys in these ranges, which must be [`merged`].
    pub(crate) fn is_within(&self, ranges: &[KeyRange]) -> bool {
        let read = self.reads.iter().map(|read| read.read.range.clone());
        merged(read.chain(ranges.iter().cloned())) == ranges
    }

    pub(crate) fn timestamps(&self) -> impl Iterator<Item = Timestamp> {
        self.reads.iter().map(|read| read.read.as_of)
    }

    /// The last page of a scan. It has all writes only up to the lowest timestamp, or up to `raised`. A session continues at
    /// the highest one.
    pub(crate) fn into_last_page(self, raised: Timestamp) -> Page {
        let lowest = self.timestamps().min().unwrap_or(self.page.as_of);
        let highest = self.timestamps().max().unwrap_or(self.page.as_of);

        let timestamp = self.page.answered.timestamp.max(highest);
        let answered = Answered { as_of: highest, timestamp, ..self.page.answered };
        Page { as_of: lowest.max(raised), rest_snapshot: None, answered, ..self.page }
    }
}

/// The keys of a scan up to the end of its page.
pub(crate) fn range_of(scan: &Scan, page: &Page) -> KeyRange {
    match &page.rest {
        None => scan.range.clone(),
        Some(rest) if scan.reverse => {
            let start = rest.end.clone();
            let nothing = || KeyRange { start: Key::new(), end: Some(Key::new()) };
            start.map_or_else(nothing, |start| KeyRange { start, end: scan.range.end.clone() })
        }
        Some(rest) => KeyRange { start: scan.range.start.clone(), end: Some(rest.start.clone()) },
    }
}

/// Divides the range of a scan, in its direction. `locate` returns the range of the shard with a key, and may be outdated.
pub(crate) fn divide(
    scan: Scan,
    locate: impl Fn(&[u8]) -> Option<KeyRange>,
) -> impl Iterator<Item = KeyRange> {
    let mut unread = Some(scan);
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

fn bytes_of(page: &Page) -> usize {
    page.items.iter().map(|item| item.key.len() + item.versioned.value.len()).sum()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn range(text: &str) -> KeyRange {
        let (start, end) = text.split_once("..").unwrap();
        let key = |text: &str| Key::copy_from_slice(text.as_bytes());
        KeyRange { start: key(start), end: (!end.is_empty()).then(|| key(end)) }
    }

    fn parts(parts: &[(&str, u64)]) -> Vec<CutPart> {
        parts.iter().map(|(keys, last)| CutPart { range: range(keys), last: Timestamp(*last) }).collect()
    }

    pub(crate) fn scan(keys: &str, reverse: bool) -> Scan {
        Scan {
            range: range(keys),
            keys_max: 1,
            bytes_max: 1,
            reverse,
            keys_only: false,
            read: ReadKind::Linearizable,
            snapshot: None,
            moment: ScanMoment::One,
            skips_etcd: false,
        }
    }

    #[test]
    fn a_cut_reads_each_part_at_its_latest_answer() {
        let mut cut = Cut::of(range("d..m"), Timestamp(9));
        assert_eq!(cut.rest(&scan("d..", false)), Some(range("m..")));
        assert_eq!(cut.rest(&scan("..m", true)), Some(range("..d")));

        cut.add(parts(&[("m..", 5)]));
        cut.add(parts(&[("m..p", 7), ("p..", 12)]));
        assert_eq!(cut.rest(&scan("d..", false)), None);

        let first = |keys, reverse| {
            let scan = scan(keys, reverse);
            cut.first_part(&scan).map(|part| part.request(&scan)).map(|it| (it.range, it.read))
        };
        assert_eq!(first("e..", false), Some((range("e..m"), ReadKind::At(Timestamp(9)))));
        assert_eq!(first("e..p", true), Some((range("m..p"), ReadKind::At(Timestamp(7)))));
    }

    #[test]
    fn only_a_part_that_was_asked_after_all_others_needs_no_check() {
        let moment = |cut: &Cut, read: &[&str]| {
            let reads = read.iter().map(|keys| range(keys)).map(|part| PartRead {
                span: part.clone(),
                read: ReadRange { range: part.clone(), as_of: Timestamp(1) },
                part,
            });
            cut.moment_of(&reads.collect::<Vec<_>>()).cloned()
        };

        let mut cut = Cut::of(range("..d"), Timestamp(9));
        cut.add(parts(&[("d..m", 3), ("m..", 5)]));
        assert_eq!(moment(&cut, &["..d"]), Some(range("..d")));
        assert_eq!(moment(&cut, &["..d", "d..m"]), Some(range("d..m")));
        assert_eq!(moment(&cut, &["..d", "d..m", "m.."]), None);

        cut.add(parts(&[("..d", 11)]));
        assert_eq!(moment(&cut, &["..d", "d..m", "m.."]), Some(range("..d")));
        cut.lower_to(Timestamp(10));
        assert_eq!(moment(&cut, &["..d", "d..m", "m.."]), None);
    }

    #[test]
    fn a_range_is_divided_as_far_as_its_shards_are_known() {
        let known = ["..d", "d..m"].map(range);
        let locate = |key: &[u8]| known.iter().find(|shard| shard.contains(key)).cloned();
        let divided = |keys, reverse| divide(scan(keys, reverse), locate).collect::<Vec<_>>();
        assert_eq!(divided("b..", false), ["b..d", "d..m", "m.."].map(range));
        assert_eq!(divided("b..m", true), ["d..m", "b..d"].map(range));
        assert_eq!(divided("b..", true), [range("b..")]);
    }
}
