//! What a transaction has read, and the conditions under which that is still current. Pure.
//!
//! **A transaction reads each key once.** A key that a scan has covered and not found stays absent for all later reads.
//! Otherwise a later read would name it in a condition, and the check of the range would accept it.

use std::collections::BTreeMap;
use std::fmt;

use quorate_api::error::{Error, Result};
use quorate_base::types::key::merged;
use quorate_base::types::read::ReadRange;
use quorate_base::types::request::{KeyCondition, KeyValue, RANGES_MAX, Requirement, Versioned};
use quorate_base::types::{Key, KeyRange, Timestamp, Value};

use crate::lines::Subject;

/// The maximum number of conditions on keys in one write.
const KEYS_MAX: usize = 1_000;

#[derive(Debug, Default)]
pub(crate) struct ReadSet {
    /// The first result for each key that a get has asked for or a scan has found.
    keys: BTreeMap<Key, Option<Versioned>>,
    /// What scans have covered, in order. No two of them touch.
    ranges: Vec<KeyRange>,
    /// The same without the limits of the scans.
    requested: Vec<KeyRange>,
    /// The keys whose results come from gets.
    asked: Vec<Key>,
    /// What each page has covered, in the order of the reads.
    parts: Vec<ReadRange>,
    /// Equal to `snapshots` if the last read was a scan that no other read has overlapped.
    last_scan_at: Option<usize>,
    /// The number of consistent snapshots that were read.
    pub(crate) snapshots: usize,
    /// The highest of their timestamps.
    pub(crate) newest: Timestamp,
}

impl ReadSet {
    /// Whether the key needs no further read.
    pub(crate) fn has(&self, key: &Key) -> bool {
        self.keys.contains_key(key) || self.is_covered(key)
    }

    fn is_covered(&self, key: &Key) -> bool {
        self.ranges.iter().any(|range| range.contains(key))
    }

    pub(crate) fn value(&self, key: &Key) -> Option<&Value> {
        self.keys.get(key)?.as_ref().map(|found| &found.value)
    }

    /// `ZERO` for an absent key.
    pub(crate) fn version(&self, key: &Key) -> Timestamp {
        version_of(self.keys.get(key).and_then(Option::as_ref))
    }

    /// All keys that were asked for or found, in order.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &Key> {
        self.keys.keys()
    }

    /// The keys that were read outside all scanned ranges.
    pub(crate) fn single_keys(&self) -> Vec<Key> {
        self.keys().filter(|key| !self.is_covered(key)).cloned().collect()
    }

    pub(crate) fn ranges(&self) -> &[KeyRange] {
        &self.ranges
    }

    pub(crate) fn requested_ranges(&self) -> &[KeyRange] {
        &self.requested
    }

    pub(crate) fn asked_keys(&self) -> &[Key] {
        &self.asked
    }

    /// What must be unchanged after a second read of the asked keys has found the same versions.
    ///
    /// If the last read was a page, all else must have been current at its moment, and it needs no check. But an absent key can
    /// have existed at that moment without a trace in a second read.
    pub(crate) fn parts_to_check(&self) -> &[ReadRange] {
        let is_moment = self.last_scan_at == Some(self.snapshots)
            && self.asked.iter().all(|key| self.value(key).is_some());
        match self.parts.split_last() {
            Some((_, earlier)) if is_moment => earlier,
            Some(_) | None => &self.parts,
        }
    }

    /// The first part of a range that no scan has covered; with `reverse`, the last one.
    pub(crate) fn gap(&self, range: &KeyRange, reverse: bool) -> Option<KeyRange> {
        if range.is_empty() {
            return None;
        }

        let mut gaps = vec![range.clone()];
        for covered in &self.ranges {
            gaps = gaps.iter().flat_map(|gap| gap.without(covered)).collect();
        }
        if reverse { gaps.last().cloned() } else { gaps.first().cloned() }
    }

    /// The limit for a scan of a range: one key more than still fits, so that `add_range` notices if there are too many.
    pub(crate) fn scan_limit(&self, range: &KeyRange) -> usize {
        let keys_outside = self.keys().filter(|key| !range.contains(key)).count();
        KEYS_MAX.saturating_sub(keys_outside) + 1
    }

    pub(crate) fn add_snapshot(&mut self, as_of: Timestamp) {
        self.snapshots += 1;
        self.newest = self.newest.max(as_of);
    }

    /// Adds the result of a read, unless a concurrent one was first.
    pub(crate) fn add_key(&mut self, key: Key, found: Option<Versioned>) {
        if !self.has(&key) {
            self.asked.push(key.clone());
            self.keys.insert(key, found);
        }
    }

    /// Adds all keys of a range. Fails, and adds nothing, if no write could check them.
    pub(crate) fn add_range(&mut self, range: KeyRange, mut items: Vec<KeyValue>) -> Result<()> {
        items.retain(|item| !self.has(&item.key));
        let ranges = merged(self.ranges.iter().cloned().chain([range]));

        if self.keys.len() + items.len() > KEYS_MAX {
            let advice =
                "give the scan a limit or a smaller range, or keep a counter instead of counting keys";
            return Err(limit_exceeded(KEYS_MAX, "keys", advice));
        }
        if ranges.len() > RANGES_MAX {
            let advice = "scan fewer ranges, or one that covers several";
            return Err(limit_exceeded(RANGES_MAX, "separate ranges", advice));
        }

        self.keys.extend(items.into_iter().map(|item| (item.key, Some(item.versioned))));
        self.ranges = ranges;
        Ok(())
    }

    /// Notes the pages of a scan that has covered some of the requested keys. It began after so many `snapshots_before`.
    pub(crate) fn add_pages(
        &mut self,
        requested: KeyRange,
        covered: &KeyRange,
        pages: Vec<ReadRange>,
        snapshots_before: usize,
    ) {
        self.requested = merged(self.requested.iter().cloned().chain([requested]));
        self.last_scan_at = Some(snapshots_before + pages.len());

        for ReadRange { range, as_of } in pages {
            self.add_snapshot(as_of);
            let range = range.intersect(covered);
            if !range.is_empty() {
                self.parts.push(ReadRange { range, as_of });
            }
        }
    }

    /// The conditions of the write: first the keys, then the ranges.
    /// The versions detect changes and deletions, and the ranges detect additions.
    pub(crate) fn requirements(&self) -> Vec<Requirement> {
        let keys = self.keys.iter().map(|(key, found)| {
            Requirement::Key(KeyCondition::Version { key: key.clone(), version: version_of(found.as_ref()) })
        });
        keys.chain(self.ranges.iter().cloned().map(Requirement::NoOtherKeys)).collect()
    }

    /// The key or range at this index of `requirements`.
    pub(crate) fn conflict_at(&self, index: usize) -> Option<Conflict> {
        match self.keys().nth(index) {
            Some(key) => Some(self.conflict_on(key)),
            None => self.ranges.get(index - self.keys.len()).cloned().map(Conflict::Range),
        }
    }

    /// A key that differs from what was read. `current` has all keys that a second read has found.
    pub(crate) fn outdated(&self, current: &BTreeMap<Key, Versioned>) -> Option<Conflict> {
        self.first_different(self.keys().chain(current.keys()), current)
    }

    /// The same for a second read of the asked keys only.
    pub(crate) fn outdated_asked(&self, current: &BTreeMap<Key, Versioned>) -> Option<Conflict> {
        self.first_different(self.asked.iter(), current)
    }

    fn first_different<'k>(
        &self,
        mut keys: impl Iterator<Item = &'k Key>,
        current: &BTreeMap<Key, Versioned>,
    ) -> Option<Conflict> {
        keys.find(|key| self.version(key) != version_of(current.get(*key))).map(|key| self.conflict_on(key))
    }

    pub(crate) fn conflict_in(&self, part: &ReadRange) -> Conflict {
        let scanned = self.ranges.iter().find(|range| range.covers(&part.range));
        Conflict::Range(scanned.unwrap_or(&part.range).clone())
    }

    pub(crate) fn conflict_on(&self, key: &Key) -> Conflict {
        let scanned = self.ranges.iter().find(|range| range.contains(key));
        Conflict::Key { key: key.clone(), scanned_from: scanned.map(|range| range.start.clone()) }
    }

    /// The line for a change of this key, if it was read.
    pub(crate) fn subject_of(&self, key: &Key) -> Option<Subject> {
        self.conflict_on(key).subject().filter(|_| self.has(key))
    }
}

/// What another write has changed since it was read.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Conflict {
    Key {
        key: Key,
        /// The start of the range that has it, if it was scanned.
        scanned_from: Option<Key>,
    },
    /// The range has a new key, or any change if the transaction only reads.
    Range(KeyRange),
    /// The history for the comparison is gone.
    Unknown,
}

impl Conflict {
    pub(crate) fn subject(&self) -> Option<Subject> {
        match self {
            Conflict::Key { key, scanned_from: None } => Some(Subject::Key(key.clone())),
            Conflict::Key { scanned_from: Some(start), .. } | Conflict::Range(KeyRange { start, .. }) => {
                Some(Subject::Range(start.clone()))
            }
            Conflict::Unknown => None,
        }
    }
}

impl fmt::Display for Conflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Conflict::Key { key, .. } => write!(f, "key {}", key.escape_ascii()),
            Conflict::Range(range) => write!(f, "range {range}"),
            Conflict::Unknown => f.write_str("a shard"),
        }
    }
}

fn limit_exceeded(max: usize, unit: &str, advice: &str) -> Error {
    Error::invalid("range", format!("a transaction can read at most {max} {unit}; {advice}"))
}

fn version_of(found: Option<&Versioned>) -> Timestamp {
    found.map_or(Timestamp::ZERO, |found| found.version)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange { start: start.into(), end: Some(end.into()) }
    }

    fn item(key: impl Into<Key>) -> KeyValue {
        KeyValue { key: key.into(), versioned: Versioned { value: "v".into(), version: Timestamp(5) } }
    }

    #[test]
    fn a_key_that_appears_in_a_covered_range_is_never_named() {
        let mut read = ReadSet::default();
        read.add_range(range("a", "d"), vec![item("b")]).unwrap();
        read.add_key("c".into(), Some(item("c").versioned));
        read.add_range(range("c", "f"), vec![item("c"), item("e")]).unwrap();
        assert_eq!(read.keys().collect::<Vec<_>>(), ["b", "e"]);
        assert_eq!(
            (read.ranges(), read.conflict_at(2)),
            (&[range("a", "f")][..], Some(Conflict::Range(range("a", "f"))))
        );
    }

    #[test]
    fn the_last_page_needs_no_check_unless_it_has_overlapped_another_read_or_a_key_was_absent() {
        let page = |start, end| ReadRange { range: range(start, end), as_of: Timestamp(5) };
        let checked = |found: Option<Versioned>, snapshots_before| {
            let mut read = ReadSet::default();
            read.add_snapshot(Timestamp(5));
            read.add_key("z".into(), found);
            let pages = vec![page("a", "c"), page("c", "g")];
            read.add_pages(range("a", "g"), &range("a", "e"), pages, snapshots_before);
            read.parts_to_check().to_vec()
        };

        let found = || Some(item("z").versioned);
        assert_eq!(checked(found(), 1), [page("a", "c")]);
        assert_eq!(checked(found(), 0), [page("a", "c"), page("c", "e")]);
        assert_eq!(checked(None, 1), [page("a", "c"), page("c", "e")]);
    }

    #[test]
    fn gaps_are_found_from_both_ends() {
        let mut read = ReadSet::default();
        read.add_range(range("c", "e"), Vec::new()).unwrap();
        let gaps = [false, true].map(|reverse| read.gap(&range("a", "g"), reverse));
        assert_eq!(gaps, [Some(range("a", "c")), Some(range("e", "g"))]);
        assert_eq!(read.gap(&range("c", "d"), false), None);
    }

    #[test]
    fn too_many_keys_or_ranges_are_refused_and_not_added() {
        let mut read = ReadSet::default();
        let items = (0..=KEYS_MAX).map(|number| item(format!("k{number}"))).collect();
        assert!(
            read.add_range(range("k", "l"), items).unwrap_err().to_string().contains("at most 1000 keys")
        );
        for number in 0..=RANGES_MAX {
            let added = read.add_range(KeyRange::of_prefix(format!("{number}/a").as_bytes()), Vec::new());
            assert_eq!(added.is_ok(), number < RANGES_MAX);
        }
        assert_eq!(read.requirements().len(), RANGES_MAX);
    }
}
