//! Says whether a layer or a file can have a key, so that most reads need not search it (a Bloom filter). Pure.

use xxhash_rust::xxh3::xxh3_64;

/// A full filter is then wrong for one of a hundred keys that it does not have.
const BITS_PER_KEY: usize = 12;
const BITS_SET: u32 = 5;

/// The hash of a key.
#[derive(Debug, Clone, Copy)]
pub(super) struct KeyHash(pub(super) u64);

impl KeyHash {
    pub(super) fn of(key: &[u8]) -> KeyHash {
        KeyHash(xxh3_64(key))
    }

    /// All bits of a key are in one word, because the time of a lookup is that of reading memory.
    fn word(self, words: usize) -> usize {
        (((self.0 >> 32) * words as u64) >> 32) as usize
    }

    fn bits(self) -> u64 {
        (0..BITS_SET).fold(0, |bits, number| bits | 1 << ((self.0 >> (6 * number)) % 64))
    }
}

/// A filter. It is never wrong for a key that was added.
#[derive(Debug)]
pub(super) struct Filter(Vec<u64>);

impl Filter {
    /// A filter with these keys, and space for `capacity` keys in all.
    pub(super) fn of(keys: impl IntoIterator<Item = KeyHash>, capacity: usize) -> Filter {
        let mut filter = Filter(vec![0; (capacity * BITS_PER_KEY).div_ceil(64).max(1)]);
        keys.into_iter().for_each(|key| filter.add(key));
        filter
    }

    /// With more keys, it is wrong more often.
    pub(super) fn capacity(&self) -> usize {
        self.0.len() * 64 / BITS_PER_KEY
    }

    pub(super) fn add(&mut self, key: KeyHash) {
        let word = key.word(self.0.len());
        self.0[word] |= key.bits();
    }

    pub(super) fn has(&self, key: KeyHash) -> bool {
        self.0[key.word(self.0.len())] & key.bits() == key.bits()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_filter_has_all_its_keys_and_few_others() {
        let hashes = |numbers: std::ops::Range<u32>| numbers.map(|number| KeyHash::of(&number.to_be_bytes()));
        let filter = Filter::of(hashes(0..10_000), 10_000);
        assert!(hashes(0..10_000).all(|key| filter.has(key)));
        let wrong = hashes(10_000..20_000).filter(|key| filter.has(*key)).count();
        assert!(wrong < 150, "{wrong}");
    }
}
