//! Keys that divide a long sorted sequence into equal parts, with limited memory. Pure.

use quorate_base::types::Key;
use quorate_base::types::key::shortest_between;

/// Most keys in memory.
const KEYS_MAX: usize = 100_000;

/// Every n-th key of a sorted sequence. When there are too many, n doubles.
///
/// Users without the right to read see borders, so each key is cut to what tells it from the key before it.
pub struct KeySample {
    keys: Vec<Key>,
    last: Key,
    keys_max: usize,
    every: u64,
    seen: u64,
}

impl Default for KeySample {
    fn default() -> KeySample {
        KeySample { keys: Vec::new(), last: Key::new(), keys_max: KEYS_MAX, every: 1, seen: 0 }
    }
}

impl KeySample {
    /// Adds the next key. Ignores one that is not above the last.
    pub fn add(&mut self, key: Key) {
        if key <= self.last {
            return;
        }

        if self.keys.len() == self.keys_max {
            let mut index = 0;
            self.keys.retain(|_| {
                index += 1;
                index % 2 == 1
            });
            self.every *= 2;
        }
        if self.seen.is_multiple_of(self.every) {
            self.keys.push(shortest_between(&self.last, &key));
        }
        self.last = key;
        self.seen += 1;
    }

    /// The starts of all parts but the first one. Fewer if there are not enough keys.
    pub fn bounds(&self, parts: u64) -> Vec<Key> {
        let length = self.keys.len() as u64;
        let mut indexes: Vec<u64> = (1..parts).map(|part| part * length / parts).collect();
        indexes.dedup();
        indexes
            .into_iter()
            .filter(|index| *index > 0)
            .map(|index| self.keys[index as usize].clone())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parts(keys: u32, keys_max: usize, parts: u64) -> Vec<u32> {
        let mut sample = KeySample { keys_max, ..KeySample::default() };
        for number in 0..keys {
            sample.add(Key::copy_from_slice(&number.to_be_bytes()));
            assert!(sample.keys.len() <= keys_max);
        }
        let number_of = |bound: &Key| {
            let mut bytes = [0; 4];
            bytes[..bound.len()].copy_from_slice(bound);
            u32::from_be_bytes(bytes)
        };
        sample.bounds(parts).iter().map(number_of).collect()
    }

    #[test]
    fn parts_have_nearly_the_same_number_of_keys() {
        assert_eq!(parts(8, 100, 4), [2, 4, 6]);
        assert_eq!(parts(3, 100, 5), [1, 2]);
        assert!(parts(0, 100, 5).is_empty() && parts(1, 100, 5).is_empty());
        for (bound, exact) in parts(10_000, 100, 4).into_iter().zip([2_500, 5_000, 7_500]) {
            assert!(bound.abs_diff(exact) <= 200, "{bound}");
        }
    }

    #[test]
    fn a_bound_is_the_shortest_key_between_its_neighbors() {
        let mut sample = KeySample::default();
        for key in ["session/1f0c", "session/9b41", "session/9e07"] {
            sample.add(Key::from_static(key.as_bytes()));
        }
        assert_eq!(sample.bounds(3), [Key::from_static(b"session/9"), Key::from_static(b"session/9e")]);
    }
}
