//! What an import remembers of the records that it has read, also of those before `--from-line`. Pure.

use quorate_base::types::hash::hash;

use crate::commands::common::records::Record;

#[derive(Debug, Default)]
pub struct Contents {
    /// The common beginning of all keys; `None` without a record.
    key_prefix: Option<Vec<u8>>,
    /// Of all records and their line numbers.
    pub(super) checksum: u64,
}

impl Contents {
    pub(super) fn add(&mut self, line: u64, record: &Record) {
        let parts = [self.checksum, line, hash(&record.key), hash(&record.value)];
        self.checksum = hash(parts.map(u64::to_le_bytes).as_flattened());

        // The key of such a record has a bucket.
        let key = if record.hash_keyspace.is_some() { &[] } else { &record.key[..] };
        let prefix = self.key_prefix.get_or_insert_with(|| key.to_vec());
        prefix.truncate(prefix.iter().zip(key).take_while(|(one, other)| one == other).count());
    }

    /// The common beginning of all keys, as far as a command line can have it.
    pub fn key_prefix(&self) -> &str {
        let first = self.key_prefix.as_deref().unwrap_or_default().utf8_chunks().next();
        first.and_then(|chunk| chunk.valid().split(char::is_control).next()).unwrap_or_default()
    }
}
