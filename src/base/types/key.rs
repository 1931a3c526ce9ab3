//! Keys, values and ranges of keys. Pure.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A user's key: 1 to [`KEY_BYTES_MAX`] bytes, ordered as bytes.
pub type Key = Bytes;
/// A user's value: 0 to [`VALUE_BYTES_MAX`] bytes.
pub type Value = Bytes;

/// Longest key, in bytes. A key and the value chunk next to it must fit into the engine's leaves.
pub const KEY_BYTES_MAX: usize = 2 * 1024;
/// Longest value, in bytes.
pub const VALUE_BYTES_MAX: usize = 1024 * 1024;
/// Longest request: keys and values together, in bytes.
pub const REQUEST_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The keys in `[start, end)`. An `end` of `None` is the end of the key space.
#[derive(Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct KeyRange {
    /// First key in the range.
    pub start: Key,
    /// First key after the range; `None` if the range has no end.
    pub end: Option<Key>,
}

impl KeyRange {
    /// Every key.
    pub const ALL: KeyRange = KeyRange { start: Bytes::new(), end: None };

    pub fn of_key(key: &[u8]) -> KeyRange {
        KeyRange { start: Bytes::copy_from_slice(key), end: Some(Bytes::from([key, &[0]].concat())) }
    }

    /// Whether it contains one key only; see [`KeyRange::of_key`].
    pub fn is_of_key(&self) -> bool {
        self.end.as_ref().and_then(|end| end.split_last()) == Some((&0, &self.start[..]))
    }

    /// The keys that begin with `prefix`.
    pub fn of_prefix(prefix: &[u8]) -> KeyRange {
        let kept = prefix.iter().rposition(|byte| *byte != 0xff);
        let end = kept.map(|last| {
            let mut end = prefix[..=last].to_vec();
            end[last] += 1;
            Bytes::from(end)
        });
        KeyRange { start: Bytes::copy_from_slice(prefix), end }
    }

    /// Whether the range contains no key.
    pub fn is_empty(&self) -> bool {
        self.end.as_ref().is_some_and(|end| *end <= self.start)
    }

    /// Whether `key` is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        *key >= *self.start && self.end.as_ref().is_none_or(|end| *key < **end)
    }

    /// Whether the range can be split at `key`: the key is in the range and not its start.
    pub fn has_inside(&self, key: &[u8]) -> bool {
        *key != *self.start && self.contains(key)
    }

    /// Whether every key of `other` is in the range.
    pub fn covers(&self, other: &KeyRange) -> bool {
        other.is_empty() || (other.start >= self.start && end_at_most(&other.end, &self.end))
    }

    /// Whether the ranges have a key in common.
    pub fn overlaps(&self, other: &KeyRange) -> bool {
        !self.intersect(other).is_empty()
    }

    /// The keys in both ranges; an empty range if there are none.
    pub fn intersect(&self, other: &KeyRange) -> KeyRange {
        let start = self.start.clone().max(other.start.clone());
        let end = if end_at_most(&self.end, &other.end) { &self.end } else { &other.end };
        KeyRange { start, end: end.clone() }
    }

    /// The keys in both ranges and between them.
    pub fn hull(&self, other: &KeyRange) -> KeyRange {
        let start = self.start.clone().min(other.start.clone());
        let end = if end_at_most(&self.end, &other.end) { &other.end } else { &self.end };
        KeyRange { start, end: end.clone() }
    }

    /// The parts of the range before and behind `other`, without empty ones.
    pub fn without(&self, other: &KeyRange) -> Vec<KeyRange> {
        let before = KeyRange { start: Key::new(), end: Some(other.start.clone()) };
        let behind = other.end.clone().map(|start| KeyRange { start, end: None });
        let parts = [Some(before), behind].into_iter().flatten();
        parts.map(|part| self.intersect(&part)).filter(|part| !part.is_empty()).collect()
    }

    /// The parts left and right of `at`; `None` if `at` is not in the range or is its start.
    pub fn split_at(&self, at: Key) -> Option<(KeyRange, KeyRange)> {
        if !self.contains(&at) || at == self.start {
            return None;
        }
        let left = KeyRange { start: self.start.clone(), end: Some(at.clone()) };
        Some((left, KeyRange { start: at, end: self.end.clone() }))
    }
}

/// The same keys in as few ranges as possible, in order.
pub fn merged(ranges: impl IntoIterator<Item = KeyRange>) -> Vec<KeyRange> {
    let mut ranges: Vec<KeyRange> = ranges.into_iter().filter(|range| !range.is_empty()).collect();
    ranges.sort_by(|one, other| one.start.cmp(&other.start));
    ranges.dedup_by(|next, last| {
        let is_joined = last.end.as_ref().is_none_or(|end| next.start <= *end);
        if is_joined && end_at_most(&last.end, &next.end) {
            last.end = next.end.take();
        }
        is_joined
    });
    ranges
}

/// How to find a shard by key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Anchor<'a> {
    /// The shard that contains this key.
    At(&'a [u8]),
    /// The shard with the keys directly before this one; `None`: the last shard. A reverse scan starts there.
    Before(Option<&'a [u8]>),
}

impl<'a> Anchor<'a> {
    /// A key in that shard: the key itself, or the greatest key of legal length before it.
    pub fn key(self) -> Cow<'a, [u8]> {
        let filled = |key: &[u8]| [key, &vec![0xff; KEY_BYTES_MAX.saturating_sub(key.len())]].concat();
        match self {
            Anchor::At(key) => Cow::Borrowed(key),
            Anchor::Before(None) => Cow::Owned(filled(&[])),
            Anchor::Before(Some(end)) => match end.split_last() {
                None => Cow::Borrowed(end),
                Some((0, key)) => Cow::Borrowed(key),
                Some((last, key)) => Cow::Owned(filled(&[key, &[last - 1]].concat())),
            },
        }
    }
}

fn end_at_most(left: &Option<Key>, right: &Option<Key>) -> bool {
    match (left, right) {
        (_, None) => true,
        (None, Some(_)) => false,
        (Some(left), Some(right)) => left <= right,
    }
}

impl fmt::Display for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{}, ", self.start.escape_ascii())?;
        match &self.end {
            Some(end) => write!(f, "{})", end.escape_ascii()),
            None => write!(f, "∞)"),
        }
    }
}

impl fmt::Debug for KeyRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The shortest key above `low` that is not above `high`. `low` must be below `high`.
pub fn shortest_between(low: &Key, high: &Key) -> Key {
    let common = low.iter().zip(high).take_while(|(one, other)| one == other).count();
    high.slice(..=common)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        let end = (!end.is_empty()).then(|| Key::from_static(end.as_bytes()));
        KeyRange { start: Key::from_static(start.as_bytes()), end }
    }

    #[test]
    fn a_prefix_range_ends_before_the_next_prefix() {
        assert_eq!(KeyRange::of_prefix(b"ab"), range("ab", "ac"));
        assert_eq!(KeyRange::of_prefix(b""), KeyRange::ALL);
        assert_eq!(KeyRange::of_prefix(&[0xff]).end, None);
        assert_eq!(KeyRange::of_prefix(&[b'a', 0xff]).end, Some(Key::from_static(b"b")));
    }

    #[test]
    fn adjacent_ranges_do_not_overlap() {
        let (left, right) = KeyRange::ALL.split_at(Key::from_static(b"m")).unwrap();
        assert!(!left.overlaps(&right) && left.contains(b"lzz") && right.contains(b"m"));
        assert!(KeyRange::ALL.covers(&left) && !left.covers(&right) && !left.covers(&KeyRange::ALL));
        assert!(left.split_at(Key::from_static(b"m")).is_none());
        assert_eq!(range("a", "m").intersect(&range("c", "")), range("c", "m"));
        assert!(range("b", "a").is_empty());
    }

    #[test]
    fn a_reverse_scan_starts_in_the_shard_before_the_key() {
        let shards = [range("", "c"), range("c", "m"), range("m", "")];
        let found = |anchor: Anchor<'_>| shards.iter().position(|shard| shard.contains(&anchor.key()));
        for (key, shard) in [("", 0), ("b", 0), ("c", 1), ("m", 2), ("z", 2)] {
            assert_eq!(found(Anchor::At(key.as_bytes())), Some(shard), "at {key}");
        }
        for (key, shard) in [("b", 0), ("c", 0), ("d", 1), ("m", 1), ("n", 2)] {
            let anchor = Anchor::Before(Some(key.as_bytes()));
            assert_eq!(found(anchor), Some(shard), "before {key}");
        }
        assert_eq!(found(Anchor::Before(None)), Some(2));
    }
}
