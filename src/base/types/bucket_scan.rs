//! Scans and range deletions in a hash keyspace, bucket by bucket. Pure.
//!
//! A scan over all keys reads the whole keyspace as one range of stored keys. A scan over some keys reads one
//! range in each bucket. The cursor is a stored key without the keyspace's prefix. Clients receive it as an
//! opaque resume key.

use crate::types::key::{Key, KeyRange};
use crate::types::keyspace::{Keyspace, Layout};

/// A scan over a range of keys.
#[derive(Debug, Clone)]
pub struct BucketScan<'a> {
    keyspace: &'a Keyspace,
    buckets: u32,
    /// The keys to read in each bucket.
    range: &'a KeyRange,
    /// Whether the scan starts at the last bucket.
    reverse: bool,
}

impl<'a> BucketScan<'a> {
    /// A scan over a range of keys; `None` in an ordered keyspace, which has no buckets.
    pub fn new(keyspace: &'a Keyspace, range: &'a KeyRange, reverse: bool) -> Option<BucketScan<'a>> {
        let Layout::Hash(buckets) = keyspace.layout else {
            return None;
        };
        Some(BucketScan { keyspace, buckets: buckets.count, range, reverse })
    }

    /// Whether the scan covers all keys and therefore reads one range.
    pub fn is_whole(&self) -> bool {
        *self.range == KeyRange::ALL
    }

    /// The next ranges of stored keys from a cursor, at most `count`. No range is empty. The result is empty
    /// at the end of the scan. A cursor of `None` is the start.
    pub fn spans(&self, cursor: Option<&Key>, count: usize) -> Vec<KeyRange> {
        let remaining = self.remaining(cursor);
        if self.range.is_empty() || remaining.is_empty() {
            return Vec::new();
        }
        if self.is_whole() {
            return vec![remaining];
        }
        let first = self.first_bucket(cursor);
        let buckets = (0..).map_while(|number| self.bucket(first, number));
        let spans = buckets.map(|bucket| {
            let span = self.keyspace.bucket_range(bucket, self.range);
            span.intersect(&remaining)
        });
        spans.filter(|span| !span.is_empty()).take(count).collect()
    }

    fn bucket(&self, first: u32, number: u32) -> Option<u32> {
        match self.reverse {
            true => first.min(self.buckets - 1).checked_sub(number),
            false => Some(first + number).filter(|bucket| *bucket < self.buckets),
        }
    }

    /// The cursor after a range of stored keys was read completely.
    pub fn cursor_after(&self, span: &KeyRange) -> Option<Key> {
        match self.reverse {
            true => self.keyspace.strip_prefix(&span.start),
            false => self.keyspace.strip_prefix(span.end.as_ref()?),
        }
    }

    /// The cursor if `rest` remains to be read.
    pub fn cursor_of_rest(&self, rest: &KeyRange) -> Option<Key> {
        match self.reverse {
            true => self.keyspace.strip_prefix(rest.end.as_ref()?),
            false => self.keyspace.strip_prefix(&rest.start),
        }
    }

    pub fn cursor_after_key(&self, stored: &Key) -> Option<Key> {
        match self.reverse {
            true => self.keyspace.strip_prefix(stored),
            false => self.keyspace.strip_prefix(&[stored, &[0][..]].concat().into()),
        }
    }

    /// All stored keys that remain.
    fn remaining(&self, cursor: Option<&Key>) -> KeyRange {
        let whole = self.keyspace.range();
        let Some(cursor) = cursor else {
            return whole;
        };
        let bound = self.keyspace.with_prefix(cursor);
        match self.reverse {
            true => KeyRange { start: whole.start, end: Some(bound) },
            false => KeyRange { start: bound, end: whole.end },
        }
    }

    /// The bucket of a cursor, or the first bucket of the scan.
    fn first_bucket(&self, cursor: Option<&Key>) -> u32 {
        let Some(cursor) = cursor else {
            return if self.reverse { self.buckets - 1 } else { 0 };
        };
        let byte = |at: usize| u32::from(cursor.get(at).copied().unwrap_or(0));
        (byte(0) << 8) | byte(1)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::keyspace::Buckets;

    fn keyspace(prefix: &[u8], count: u32) -> Keyspace {
        let layout = Layout::Hash(Buckets { count, parts: 1 });
        let prefix = Some(Key::copy_from_slice(prefix));
        Keyspace::new("orders".parse().unwrap(), prefix, layout).unwrap()
    }

    /// Reads stored keys in pages of some keys each, as a node does.
    fn read_all(scan: &BucketScan<'_>, stored: &[Key], page_keys: usize) -> Vec<Key> {
        let (mut seen, mut cursor) = (Vec::new(), None);
        while let Some(span) = scan.spans(cursor.as_ref(), 1).first() {
            let mut inside: Vec<&Key> = stored.iter().filter(|key| span.contains(key)).collect();
            if scan.reverse {
                inside.reverse();
            }
            let taken = &inside[..page_keys.min(inside.len())];
            seen.extend(taken.iter().map(|key| (*key).clone()));
            cursor = match taken.last() {
                Some(last) if taken.len() == page_keys => scan.cursor_after_key(last),
                Some(_) | None => scan.cursor_after(span),
            };
            if cursor.is_none() {
                break;
            }
        }
        seen
    }

    fn keys() -> impl Strategy<Value = Vec<Key>> {
        let byte = prop_oneof![Just(0u8), Just(0xffu8), b'a'..b'd'];
        let key = prop::collection::vec(byte, 1..4).prop_map(Key::from);
        prop::collection::vec(key, 0..40)
    }

    proptest! {
        #[test]
        fn every_key_of_the_range_is_read_once_in_both_directions(
            prefix in prop_oneof![Just(&b"p/"[..]), Just(&[0xff][..])],
            bits in 1u32..=6,
            keys in keys(), bounds in keys(), reverse: bool, page_keys in 1usize..5,
        ) {
            let keyspace = keyspace(prefix, 1 << bits);
            let range = KeyRange {
                start: bounds.first().cloned().unwrap_or_default(),
                end: bounds.get(1).cloned(),
            };
            let mut expected: Vec<Key> = keys.iter().map(|key| keyspace.stored_key(key)).collect();
            expected.sort();
            expected.dedup();
            let stored = expected.clone();
            expected.retain(|key| range.contains(&keyspace.user_key(key).unwrap()));
            if reverse {
                expected.reverse();
            }
            let scan = BucketScan::new(&keyspace, &range, reverse).unwrap();
            prop_assert_eq!(read_all(&scan, &stored, page_keys), expected);
        }

        /// A client can send any cursor.
        #[test]
        fn any_cursor_stays_in_the_keyspace(
            cursor in prop::collection::vec(any::<u8>(), 0..5), reverse: bool, start in keys(),
        ) {
            let keyspace = keyspace(b"p/", 256);
            let range = KeyRange { start: start.first().cloned().unwrap_or_default(), end: None };
            let scan = BucketScan::new(&keyspace, &range, reverse).unwrap();
            for span in scan.spans(Some(&Key::from(cursor)), 4) {
                prop_assert!(keyspace.range().covers(&span) && !span.is_empty());
            }
        }
    }

    #[test]
    fn all_keys_are_one_range_and_some_keys_are_one_range_in_each_bucket() {
        let keyspace = keyspace(b"p/", 4);
        let some = KeyRange::of_prefix(b"k");
        let shown = |range: &KeyRange, cursor: Option<&Key>, reverse| {
            let scan = BucketScan::new(&keyspace, range, reverse).unwrap();
            let spans = scan.spans(cursor, 9);
            spans.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(shown(&KeyRange::ALL, None, false), ["[p/, p0)"]);
        let buckets = [0, 1, 2, 3].map(|bucket| format!("[p/\\x00\\x0{bucket}k, p/\\x00\\x0{bucket}l)"));
        assert_eq!(shown(&some, None, false), buckets);
        let cursor = Key::from(&b"\0\x02kk"[..]);
        assert_eq!(shown(&some, Some(&cursor), false), ["[p/\\x00\\x02kk, p/\\x00\\x02l)", &buckets[3]]);
        let below = ["[p/\\x00\\x02k, p/\\x00\\x02kk)", &buckets[1], &buckets[0]];
        assert_eq!(shown(&some, Some(&cursor), true), below);
        let none = KeyRange { start: "k".into(), end: Some("k".into()) };
        assert!(shown(&none, None, false).is_empty());
    }
}
