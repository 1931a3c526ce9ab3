//! Counts different keys with eight bytes for each record. Pure.

use std::hash::{DefaultHasher, Hasher};

/// Many short lists need less memory to grow and to sort than a long one.
const LISTS: usize = 256;
/// The bits of an entry that hold its mark.
const MARK_BITS: u64 = 0b11;

/// The hash of each key that was added, with a mark.
pub(super) struct KeyTally(Vec<Vec<u64>>);

impl KeyTally {
    pub(super) fn new() -> KeyTally {
        KeyTally(vec![Vec::new(); LISTS])
    }

    /// The mark is below 4.
    pub(super) fn add(&mut self, key: &[u8], mark: usize) {
        let mut hasher = DefaultHasher::new();
        hasher.write(key);
        let hash = hasher.finish();
        self.0[hash as usize % LISTS].push(hash & !MARK_BITS | mark as u64);
    }

    /// The number of keys by their last marks.
    pub(super) fn count(self) -> [u64; 4] {
        let mut counts = [0; 4];
        for mut list in self.0 {
            list.sort_by_key(|entry| entry & !MARK_BITS);
            for entries in list.chunk_by(|one, other| one & !MARK_BITS == other & !MARK_BITS) {
                counts[(entries[entries.len() - 1] & MARK_BITS) as usize] += 1;
            }
        }
        counts
    }
}

/// For a summary. Rows that share a key usually show a wrong template.
pub(super) fn repeated_rows(count: u64) -> String {
    match count {
        0 => String::new(),
        1 => "; 1 row has the key of an earlier one, and replaces it".to_owned(),
        _ => format!("; {count} rows have the key of an earlier one, and replace it"),
    }
}
