//! Which watches a change concerns. Pure.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::types::{Key, KeyRange};

/// The number of a stream of watches, or of one that waits.
pub type StreamNumber = u64;

/// The ranges that streams watch. Most watches are for one key, so these are found in a map.
#[derive(Debug, Default)]
pub struct Interests {
    keys: BTreeMap<Key, BTreeMap<StreamNumber, usize>>,
    ranges: Vec<(KeyRange, StreamNumber)>,
}

impl Interests {
    /// Adds a watched range of a stream.
    pub fn add(&mut self, stream: StreamNumber, range: &KeyRange) {
        match single_key(range) {
            Some(key) => *self.keys.entry(key).or_default().entry(stream).or_default() += 1,
            None => self.ranges.push((range.clone(), stream)),
        }
    }

    /// Removes one watch of a range.
    pub fn remove(&mut self, stream: StreamNumber, range: &KeyRange) {
        let Some(key) = single_key(range) else {
            let found = self.ranges.iter().position(|(known, of)| *of == stream && known == range);
            if let Some(index) = found {
                self.ranges.swap_remove(index);
            }
            return;
        };
        let Some(streams) = self.keys.get_mut(&key) else { return };
        if let Some(count) = streams.get_mut(&stream) {
            *count -= 1;
            if *count == 0 {
                streams.remove(&stream);
            }
        }
        if streams.is_empty() {
            self.keys.remove(&key);
        }
    }

    /// The streams that watch a key.
    pub fn of_key(&self, key: &Key) -> BTreeSet<StreamNumber> {
        let single = self.keys.get(key).into_iter().flat_map(BTreeMap::keys);
        let ranges = self.ranges.iter().filter(|(range, _)| range.contains(key));
        single.chain(ranges.map(|(_, stream)| stream)).copied().collect()
    }
}

fn single_key(range: &KeyRange) -> Option<Key> {
    (*range == KeyRange::of_key(&range.start)).then(|| range.start.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_are_found_by_key_and_by_range() {
        let range =
            |start: &'static str, end: &'static str| KeyRange { start: start.into(), end: Some(end.into()) };
        let mut interests = Interests::default();
        interests.add(1, &KeyRange::of_key(b"b"));
        interests.add(1, &KeyRange::of_key(b"b"));
        interests.add(2, &range("a", "c"));
        interests.add(3, &range("c", "d"));
        let of = |key: &'static str| interests.of_key(&key.into()).into_iter().collect::<Vec<_>>();
        assert_eq!((of("b"), of("a"), of("c"), of("d")), (vec![1, 2], vec![2], vec![3], vec![]));
        interests.remove(1, &KeyRange::of_key(b"b"));
        interests.remove(2, &range("a", "c"));
        assert_eq!(interests.of_key(&"b".into()), BTreeSet::from([1]));
        interests.remove(1, &KeyRange::of_key(b"b"));
        assert!(interests.of_key(&"b".into()).is_empty() && interests.keys.is_empty());
    }
}
