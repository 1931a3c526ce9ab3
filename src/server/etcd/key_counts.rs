//! The numbers of keys in ranges that were counted before. Pure.
//!
//! Each page of a list has the number of keys from its start to the end of its range. Counting them for each page would make
//! the time of a list grow with the square of its keys. So a node keeps the result of a count in short *segments*, and only
//! the edges of a later range are read again.
//!
//! Segments have their numbers at one revision, the last known one. The creations and deletions up to it are kept too, so the
//! numbers at earlier revisions follow from them. All keys here are stored keys.
//!
//! Following a large change can take much longer than counting a range again. So a count at a revision that is not known
//! is kept apart, as *fixed* counts. They serve the further pages of its list, and join the others when these reach their revision.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::time::Duration;

use quorate_base::injected::is_injected;
use quorate_base::types::{Key, KeyRange, Timestamp};

/// The keys of a new segment. A page of a list reads half of them again.
pub(super) const SEGMENT_KEYS: usize = 256;
/// A segment that grows beyond this multiple is forgotten. The next count divides its range again.
const GROWTH_MAX: i64 = 4;
/// The memory of all counts of a keyspace, unless the node has less.
///
/// A quarter is for the segments: enough for 20 million keys of 60 bytes. Full: further ranges are counted each time. Half is for the
/// creations and deletions. Full: the oldest ones go, and ranges at their revisions are counted again.
const BYTES_MAX: usize = 64 * 1024 * 1024;
/// Revisions whose changes are added in one step.
const REVISIONS_AT_ONCE: i64 = 1_000;
/// Revisions with fixed counts, which together get the memory for segments once more. Full: the first ones go.
const FIXED_MAX: usize = 32;
/// About the time of counting one key with a short value.
const WAIT_PER_KEY: Duration = Duration::from_micros(2);
/// Enough to follow a few changes.
const WAIT_MIN: Duration = Duration::from_millis(10);

/// The revisions above `after`, up to and including `up_to`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Revisions {
    pub(super) after: i64,
    pub(super) up_to: i64,
}

/// The creation or the deletion of a key.
#[derive(Debug, Clone)]
pub(super) struct CountChange {
    pub(super) revision: i64,
    pub(super) timestamp: Timestamp,
    pub(super) key: Key,
    /// 1 or -1.
    pub(super) keys: i64,
}

/// What is known about the beginning of a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CachedPrefix {
    /// The number of keys before `unknown`.
    pub(super) keys: i64,
    /// The next part, which must be read. `None`: the whole range is known.
    pub(super) unknown: Option<KeyRange>,
}

#[derive(Debug)]
struct Segment {
    range: KeyRange,
    keys: i64,
}

/// All counts of a keyspace. At most one of its parts knows a revision.
#[derive(Debug)]
pub(super) struct KeyspaceCounts {
    followed: KeyCounts,
    /// Each knows one revision.
    fixed: VecDeque<KeyCounts>,
}

/// The counts at consecutive revisions.
#[derive(Debug)]
struct KeyCounts {
    segment_keys: usize,
    /// That of all counts of the keyspace.
    bytes_max: usize,
    /// By their first keys. They do not overlap.
    segments: BTreeMap<Key, Segment>,
    segments_bytes: usize,
    /// The revisions of `changes`. The segments have their numbers at the last one.
    known: Revisions,
    /// In the order of their revisions.
    changes: VecDeque<CountChange>,
    changes_bytes: usize,
}

impl KeyspaceCounts {
    pub(super) fn new(revision: i64, segment_keys: usize) -> KeyspaceCounts {
        KeyspaceCounts { followed: KeyCounts::new(revision, segment_keys), fixed: VecDeque::new() }
    }

    /// Limits the memory from the next change on.
    pub(super) fn set_bytes_max(&mut self, bytes: usize) {
        self.followed.bytes_max = bytes.min(BYTES_MAX);
    }

    /// How long a count should wait for missing changes: about the time that they would save. `None`: not at all.
    pub(super) fn wait_max(&self, range: &KeyRange, revision: i64) -> Option<Duration> {
        if self.missing(revision).is_none() || self.helping_with(range, revision).is_some() {
            return None;
        }

        let keys: i64 = self.followed.segments_in(range).map(|segment| segment.keys).sum();
        (keys > 0).then(|| WAIT_MIN + WAIT_PER_KEY * u32::try_from(keys).unwrap_or(u32::MAX))
    }

    /// The keys of the segments with which a range begins, and the part behind them. `None`: it has no whole segment.
    pub(super) fn beginning(&self, range: &KeyRange, revision: i64) -> Option<CachedPrefix> {
        Some(self.helping_with(range, revision)?.beginning(range, revision))
    }

    /// Takes all keys that a range has at a revision, in order.
    pub(super) fn add_keys(&mut self, range: &KeyRange, keys: &[Key], revision: i64) {
        if self.followed.knows(revision) {
            return self.followed.add_keys(range, keys, revision);
        }

        let index = self.fixed.iter().position(|fixed| fixed.knows(revision));
        let found = index.and_then(|index| self.fixed.remove(index));
        let mut fixed = found.unwrap_or_else(|| KeyCounts::new(revision, self.followed.segment_keys));
        fixed.add_keys(range, keys, revision);
        self.fixed.push_back(fixed);

        while self.fixed.len() > FIXED_MAX || self.fixed_bytes() > self.followed.bytes_max / 4 {
            self.fixed.pop_front();
        }
    }

    /// The next revisions whose changes are needed to follow up to a revision.
    pub(super) fn missing(&self, revision: i64) -> Option<Revisions> {
        let after = self.followed.known.up_to;
        (revision > after).then(|| Revisions { after, up_to: revision.min(after + REVISIONS_AT_ONCE) })
    }

    /// Takes all creations and deletions of the missing revisions, in order.
    pub(super) fn add_changes(&mut self, revisions: Revisions, changes: Vec<CountChange>) {
        self.followed.add_changes(revisions, changes);
        self.absorb_fixed();
    }

    /// Begins again at a revision, because missing changes cannot be read any more, as after a compaction or a recovery.
    pub(super) fn restart_at(&mut self, revision: i64) {
        self.followed = KeyCounts::new(revision, self.followed.segment_keys);
        self.absorb_fixed();
    }

    /// Forgets the changes before a moment.
    pub(super) fn forget_before(&mut self, oldest: Timestamp) {
        self.followed.forget_while(|_, change| change.timestamp < oldest);
    }

    fn helping_with(&self, range: &KeyRange, revision: i64) -> Option<&KeyCounts> {
        let mut parts = std::iter::once(&self.followed).chain(&self.fixed);
        parts.find(|counts| counts.knows(revision) && counts.helps_with(range))
    }

    fn fixed_bytes(&self) -> usize {
        self.fixed.iter().map(|fixed| fixed.segments_bytes).sum()
    }

    fn absorb_fixed(&mut self) {
        for fixed in std::mem::take(&mut self.fixed) {
            if self.followed.knows(fixed.known.up_to) {
                self.followed.absorb(fixed);
            } else {
                self.fixed.push_back(fixed);
            }
        }
    }
}

impl KeyCounts {
    fn new(revision: i64, segment_keys: usize) -> KeyCounts {
        KeyCounts {
            segment_keys,
            bytes_max: BYTES_MAX,
            segments: BTreeMap::new(),
            segments_bytes: 0,
            known: Revisions { after: revision, up_to: revision },
            changes: VecDeque::new(),
            changes_bytes: 0,
        }
    }

    /// The whole segments in a range.
    fn segments_in(&self, range: &KeyRange) -> impl Iterator<Item = &Segment> {
        let from_start = self.segments.range(range.start.clone()..).map(|(_, segment)| segment);
        from_start.take_while(|segment| range.covers(&segment.range))
    }

    /// Whether anything here shortens the count of a range.
    fn helps_with(&self, range: &KeyRange) -> bool {
        self.segments_in(range).next().is_some()
    }

    /// Takes the segments of fixed counts at a known revision, where it has none itself.
    fn absorb(&mut self, mut fixed: KeyCounts) {
        for change in self.changes_after(fixed.known.up_to, &KeyRange::ALL) {
            fixed.apply(change);
        }

        for segment in fixed.segments.into_values() {
            if !self.overlaps(&segment.range) && self.segments_bytes <= self.bytes_max / 4 {
                self.insert(segment);
            }
        }
    }

    fn add_changes(&mut self, revisions: Revisions, changes: Vec<CountChange>) {
        assert_eq!(revisions.after, self.known.up_to, "one task adds all changes, in order");
        changes.iter().for_each(|change| self.apply(change));
        self.known.up_to = revisions.up_to;

        self.changes_bytes += changes.iter().map(CountChange::bytes).sum::<usize>();
        self.changes.extend(changes);
        self.forget_while(|counts, _| counts.changes_bytes > counts.bytes_max / 2);
    }

    fn add_keys(&mut self, range: &KeyRange, keys: &[Key], revision: i64) {
        if self.overlaps(range) || self.segments_bytes > self.bytes_max / 4 {
            return;
        }
        // A slice of a page would keep the whole page in memory.
        let owned = |key: &Key| Key::copy_from_slice(key);
        let mut start = owned(&range.start);
        for first in (0..keys.len().max(1)).step_by(self.segment_keys) {
            let end = keys.get(first + self.segment_keys).or(range.end.as_ref()).map(owned);
            let start = std::mem::replace(&mut start, end.clone().unwrap_or_default());
            let keys = self.segment_keys.min(keys.len() - first) as i64;
            self.insert(Segment { range: KeyRange { start, end }, keys });
        }
        let later: Vec<CountChange> = self.changes_after(revision, range).cloned().collect();
        later.iter().for_each(|change| self.apply(change));
    }

    fn beginning(&self, range: &KeyRange, revision: i64) -> CachedPrefix {
        let (mut keys, mut next) = (0, Some(&range.start));
        for (start, segment) in self.segments.range(range.start.clone()..) {
            if Some(start) != next || !range.covers(&segment.range) {
                break;
            }
            keys += segment.keys;
            next = segment.range.end.as_ref();
        }
        let counted = KeyRange { start: range.start.clone(), end: next.cloned() };
        if !counted.is_empty() && !is_injected("etcd-count-of-present") {
            keys -= self.changes_after(revision, &counted).map(|change| change.keys).sum::<i64>();
        }
        let unknown = next.map(|start| KeyRange { start: start.clone(), end: self.border_after(start) });
        CachedPrefix { keys, unknown: unknown.map(|it| it.intersect(range)).filter(|it| !it.is_empty()) }
    }

    fn knows(&self, revision: i64) -> bool {
        (self.known.after..=self.known.up_to).contains(&revision)
    }

    fn changes_after<'a>(
        &'a self,
        revision: i64,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = &'a CountChange> {
        let first = self.changes.partition_point(|change| change.revision <= revision);
        self.changes.range(first..).filter(|change| range.contains(&change.key))
    }

    fn forget_while(&mut self, is_surplus: impl Fn(&KeyCounts, &CountChange) -> bool) {
        while let Some(oldest) = self.changes.front().filter(|oldest| is_surplus(self, oldest)) {
            self.known.after = oldest.revision;
            while let Some(change) = self.changes.pop_front_if(|it| it.revision == self.known.after) {
                self.changes_bytes -= change.bytes();
            }
        }
    }

    fn segment_of(&self, key: &[u8]) -> Option<&Segment> {
        let before = self.segments.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        before.map(|(_, segment)| segment).filter(|segment| segment.range.contains(key))
    }

    /// The first start or end of a segment above a key.
    fn border_after(&self, key: &[u8]) -> Option<Key> {
        if let Some(segment) = self.segment_of(key) {
            return segment.range.end.clone();
        }
        let next = self.segments.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded)).next();
        next.map(|(start, _)| start.clone())
    }

    fn overlaps(&self, range: &KeyRange) -> bool {
        self.segment_of(&range.start).is_some()
            || self.border_after(&range.start).is_some_and(|border| range.contains(&border))
    }

    /// Changes the number of a segment. Those that have become short are joined, and long ones are forgotten.
    fn apply(&mut self, change: &CountChange) {
        let start = self.segment_of(&change.key).map(|segment| segment.range.start.clone());
        let Some(mut segment) = start.and_then(|start| self.remove(&start)) else { return };
        segment.keys += change.keys;
        let usual = self.segment_keys as i64;
        let fits = |end: &Key| self.segments.get(end).is_some_and(|next| segment.keys + next.keys <= usual);
        if let Some(next) = segment.range.end.clone().filter(fits).and_then(|end| self.remove(&end)) {
            (segment.range.end, segment.keys) = (next.range.end, segment.keys + next.keys);
        }
        if segment.keys <= GROWTH_MAX * usual {
            self.insert(segment);
        }
    }

    fn insert(&mut self, segment: Segment) {
        self.segments_bytes += segment.bytes();
        self.segments.insert(segment.range.start.clone(), segment);
    }

    fn remove(&mut self, start: &Key) -> Option<Segment> {
        self.segments.remove(start).inspect(|segment| self.segments_bytes -= segment.bytes())
    }
}

impl Segment {
    /// Its end is the start of the next one.
    fn bytes(&self) -> usize {
        size_of::<(Key, Segment)>() + self.range.start.len()
    }
}

impl CountChange {
    fn bytes(&self) -> usize {
        size_of::<CountChange>() + self.key.len()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate_base::env::rng::Seeded;

    use super::*;

    const KEYS: u64 = 60;

    fn key(number: u64) -> Key {
        Key::from(format!("{number:02}"))
    }

    /// The keys at each revision.
    struct History(Vec<BTreeSet<Key>>);

    impl History {
        /// Each revision creates or deletes a few keys. Phases of growth follow phases of decline.
        fn random(random: &mut Seeded) -> History {
            let mut states = vec![BTreeSet::new()];
            for revision in 1..400 {
                let mut keys = states[revision - 1].clone();
                for changed in (0..random.below(4)).map(|_| key(random.below(KEYS))).collect::<Vec<_>>() {
                    if revision / 50 % 2 == 0 {
                        keys.insert(changed)
                    } else {
                        keys.remove(&changed)
                    };
                }
                states.push(keys);
            }
            History(states)
        }

        fn keys(&self, range: &KeyRange, revision: i64) -> Vec<Key> {
            self.0[revision as usize].iter().filter(|key| range.contains(key)).cloned().collect()
        }

        fn changes(&self, Revisions { after, up_to }: Revisions) -> Vec<CountChange> {
            let of_revision = |revision: i64| {
                let (before, now) = (&self.0[revision as usize - 1], &self.0[revision as usize]);
                before.symmetric_difference(now).map(move |key| CountChange {
                    revision,
                    timestamp: Timestamp(revision as u64),
                    key: key.clone(),
                    keys: if now.contains(key) { 1 } else { -1 },
                })
            };
            (after + 1..=up_to).flat_map(of_revision).collect()
        }

        /// The number of keys, and how many of them were read.
        fn count(&self, counts: &mut KeyspaceCounts, mut range: KeyRange, revision: i64) -> (i64, i64) {
            let (mut known, mut read) = (0, 0);
            loop {
                let nothing = CachedPrefix { keys: 0, unknown: Some(range.clone()) };
                let CachedPrefix { keys, unknown } = counts.beginning(&range, revision).unwrap_or(nothing);
                known += keys;
                let Some(unknown) = unknown else { break };
                let keys = self.keys(&unknown, revision);
                read += keys.len() as i64;
                counts.add_keys(&unknown, &keys, revision);
                match unknown.end.filter(|end| range.contains(end)) {
                    Some(end) => range.start = end,
                    None => break,
                }
            }
            (known + read, read)
        }
    }

    #[test]
    fn counts_at_all_revisions_equal_plain_ones_and_read_less() {
        let (mut counted, mut read) = (0, 0);
        for seed in 0..20 {
            let mut random = Seeded::new(seed);
            let (history, mut counts) = (History::random(&mut random), KeyspaceCounts::new(30, 2));
            for newest in 30..400 {
                let revision = newest - random.below(30) as i64;
                // The changes are followed with a delay.
                if let Some(missing) = counts.missing(newest - random.below(10) as i64) {
                    match random.below(200) {
                        0 => counts.restart_at(missing.up_to),
                        _ => counts.add_changes(missing, history.changes(missing)),
                    }
                }
                let end = (random.below(4) > 0).then(|| key(KEYS / 2 + random.below(KEYS / 2)));
                let range = KeyRange { start: key(random.below(KEYS / 2)), end };
                let (keys, read_now) = history.count(&mut counts, range.clone(), revision);
                assert_eq!(
                    keys,
                    history.keys(&range, revision).len() as i64,
                    "wrong count in seed {seed}, {range} at {revision}"
                );
                (counted, read) = (counted + keys, read + read_now);
                counts.forget_before(Timestamp(newest as u64 - 27));
            }
        }
        assert!(2 * read < counted, "{read} of {counted}");
    }

    #[test]
    fn a_list_waits_briefly_for_missing_changes_and_then_counts_only_once() {
        let history = History([60, 50, 45].map(|keys| (0..keys).map(key).collect()).into());
        let listed = KeyRange { start: key(0), end: Some(key(20)) };
        let other = KeyRange { start: key(20), end: None };
        let mut counts = KeyspaceCounts::new(0, 2);
        assert_eq!(history.count(&mut counts, listed.clone(), 0), (20, 20));

        assert_eq!(counts.wait_max(&listed, 1), Some(WAIT_MIN + 20 * WAIT_PER_KEY));
        assert_eq!(history.count(&mut counts, listed.clone(), 1), (20, 20));
        assert_eq!(counts.wait_max(&listed, 1), None);
        assert_eq!(history.count(&mut counts, listed, 1), (20, 0));

        assert_eq!(counts.wait_max(&other, 1), None);
        assert_eq!(history.count(&mut counts, other.clone(), 1), (30, 30));
        let missing = counts.missing(2).unwrap();
        counts.add_changes(missing, history.changes(missing));
        assert_eq!(history.count(&mut counts, other, 2), (25, 0));
    }
}
