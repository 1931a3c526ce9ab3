//! Reads the keys of a chain of backups at one moment, in key order. The memory for this does not depend on the number of
//! keys or changes.
//!
//! The value of a key at that moment is found in three steps:
//!
//! 1. `chain.rs` divides the keys into *parts*. Each part has one full file: the newest one in the chain with these keys.
//! 2. `changes.rs` reads the files with changes of the later backups, and yields the newest change of each key up to the moment.
//! 3. This file merges both in key order. A change replaces the record of the full file, and a deletion removes it.

use std::collections::VecDeque;
use std::vec;

use futures::future::try_join_all;
use futures::{Stream, stream};

use quorate_base::types::request::KeyVersion;
use quorate_base::types::{Key, KeyRange};

use crate::backup::chain::{Chain, Part, read_together};
use crate::backup::changes::Changes;
use crate::backup::contents::OpenFile;
use crate::backup::file::{BATCH_BYTES, RECORD_BYTES};
use crate::backup::reader::ReadError;
use crate::backup::store::Store;

/// Consecutive keys.
#[derive(Debug, Default)]
pub struct Batch {
    /// About 1 MiB of them.
    pub records: Vec<KeyVersion>,
    /// The progress since the batch before, as a part of [`crate::backup::chain::Files::full_bytes`].
    pub file_bytes: u64,
    /// The memory of the records.
    bytes: usize,
}

impl Batch {
    /// Adds the version of a key, unless it is a deletion.
    fn add(&mut self, version: KeyVersion) {
        if version.value.is_some() {
            self.bytes += version.bytes() + RECORD_BYTES;
            self.records.push(version);
        }
    }
}

/// The keys in a range. Ranges without a full file are left out. After an error the stream ends.
pub fn read<'a>(
    store: &'a Store,
    chain: &'a Chain,
    range: &KeyRange,
) -> impl Stream<Item = Result<Batch, ReadError>> + Unpin + use<'a> {
    let files = chain.files(range);
    let reader = StateReader {
        store,
        closed: files.parts.into(),
        open: VecDeque::new(),
        changes: Changes::new(store, &files.changes, range.clone(), chain.at),
    };
    Box::pin(stream::try_unfold(reader, |mut reader| async move {
        Ok(reader.next_batch().await?.map(|batch| (batch, reader)))
    }))
}

struct StateReader<'a> {
    store: &'a Store,
    /// The current part, and the next ones whose files are in memory.
    open: VecDeque<PartReader<'a>>,
    /// The parts after these.
    closed: VecDeque<Part<'a>>,
    changes: Changes<'a>,
}

impl StateReader<'_> {
    async fn next_batch(&mut self) -> Result<Option<Batch>, ReadError> {
        // Many changes must not delay the other work of the task.
        tokio::task::yield_now().await;

        let mut batch = Batch::default();
        while batch.bytes < BATCH_BYTES {
            if self.open.is_empty() {
                self.open_next_parts().await?;
            }
            let Some(part) = self.open.front_mut() else {
                break;
            };

            batch.file_bytes += part.decode_more().await?;
            match part.next_key(&mut self.changes).await? {
                NextKey::Version(version) => batch.add(version),
                NextKey::Skipped => {}
                NextKey::EndOfPart => drop(self.open.pop_front()),
            }
        }

        let is_at_end = batch.records.is_empty() && batch.file_bytes == 0;
        Ok(if is_at_end { None } else { Some(batch) })
    }

    async fn open_next_parts(&mut self) -> Result<(), ReadError> {
        let store = self.store;
        let count = read_together(self.closed.iter().map(|part| part.full));

        let opening = self.closed.drain(..count).map(|part| PartReader::open(store, part));
        self.open = try_join_all(opening).await?.into();
        Ok(())
    }
}

/// Reads the keys of one part.
struct PartReader<'a> {
    part: Part<'a>,
    full_file: OpenFile<'a>,
    /// The next records of the full file.
    records: vec::IntoIter<KeyVersion>,
    /// The bytes of the file that were reported as progress.
    reported_bytes: u64,
}

/// The result of one step through a part.
enum NextKey {
    /// The state of the next key, which may be a deletion.
    Version(KeyVersion),
    /// The next change does not count.
    Skipped,
    EndOfPart,
}

impl<'a> PartReader<'a> {
    async fn open(store: &Store, part: Part<'a>) -> Result<PartReader<'a>, ReadError> {
        let full_file = part.full.open(store).await?;
        Ok(PartReader { part, full_file, records: Vec::new().into_iter(), reported_bytes: 0 })
    }

    /// Makes sure that `records` is empty only at the end of the file. Returns the progress in bytes of the file.
    async fn decode_more(&mut self) -> Result<u64, ReadError> {
        while self.records.as_slice().is_empty() && !self.full_file.is_complete() {
            let mut records = self.full_file.next_records().await?.unwrap_or_default();
            records.retain(|record| self.part.range.contains(&record.key));
            self.records = records.into_iter();
        }

        let new_bytes = self.full_file.read_bytes() - self.reported_bytes;
        self.reported_bytes += new_bytes;
        Ok(new_bytes)
    }

    /// Takes the lowest key among the records of the full file and the changes.
    async fn next_key(&mut self, changes: &mut Changes<'_>) -> Result<NextKey, ReadError> {
        let range = &self.part.range;
        let next_record = self.records.as_slice().first();
        let comes_first = |key: &Key| match next_record {
            Some(record) => *key <= record.key,
            None => range.end.as_ref().is_none_or(|end| key < end),
        };

        let Some(change) = changes.next_if(comes_first).await? else {
            return Ok(self.records.next().map_or(NextKey::EndOfPart, NextKey::Version));
        };

        // Skip a change that the full file includes, and one before this part: its range has no full file.
        let is_in_full_file = change.version <= self.part.full.entry.to;
        if is_in_full_file || !range.contains(&change.key) {
            return Ok(NextKey::Skipped);
        }

        let replaces_record = next_record.is_some_and(|record| record.key == change.key);
        if replaces_record {
            self.records.next();
        }
        Ok(NextKey::Version(change))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use futures::TryStreamExt;

    use super::*;
    use crate::backup::catalog::Folder;
    use crate::backup::chain::Backup;
    use crate::backup::file::FileWriter;
    use crate::backup::manifest::{FileEntry, Manifest};
    use quorate_base::env::rng::Seeded;
    use quorate_base::types::{Timestamp, Value};

    const KEYS: u64 = 200;
    /// The number of changes between two backups. Each has its own timestamp.
    const CHANGES: u64 = 100;

    fn key(number: u64) -> Key {
        Key::from(format!("{number:03}"))
    }

    fn state_at(history: &[KeyVersion], range: &KeyRange, at: Timestamp) -> Vec<KeyVersion> {
        let changes = history.iter().filter(|change| change.version <= at && range.contains(&change.key));
        let newest: BTreeMap<&Key, &KeyVersion> = changes.map(|change| (&change.key, change)).collect();
        newest.into_values().filter(|change| change.value.is_some()).cloned().collect()
    }

    /// Writes backup number `number` in three files with random bounds. Some files of later backups are full too.
    async fn back_up(store: &Store, history: &[KeyVersion], number: u64, random: &mut Seeded) -> Backup {
        let to = Timestamp(number * CHANGES);
        let folder = Folder {
            cluster: "c".to_owned(),
            name: number.to_string(),
            files: BTreeMap::new(),
            is_finished: true,
        };
        let bounds = [key(1 + random.below(KEYS / 2)), key(KEYS / 2 + 1 + random.below(KEYS / 2))];
        let starts = [Key::new()].into_iter().chain(bounds.clone());
        let mut files = Vec::new();
        for (start, end) in starts.zip(bounds.into_iter().map(Some).chain([None])) {
            let range = KeyRange { start, end };
            let is_full = number == 1 || number < 4 && random.below(4) == 0;
            let from = Timestamp(if is_full { 0 } else { to.0 - CHANGES });
            let mut records = state_at(history, &range, to);
            if !is_full {
                records = history[from.0 as usize..to.0 as usize].iter().rev().cloned().collect();
                records.retain(|change| range.contains(&change.key));
                records.sort_by(|one, other| one.key.cmp(&other.key));
            }
            let mut writer = FileWriter::new(range.start.clone(), to, !is_full);
            records.into_iter().for_each(|record| writer.add(record));
            let (file, name) = (writer.finish(None), files.len().to_string());
            store.write(&folder.path(&name), file.bytes.clone()).await.unwrap();
            let (bytes, sha256, KeyRange { start, end }) = (file.bytes.len() as u64, file.sha256(), range);
            files.push(FileEntry { name, start, end, from, to, records: 0, bytes, longest_key: 0, sha256 });
        }
        let manifest = Manifest::decode(include_bytes!("manifest_1.json")).unwrap();
        Backup { folder, manifest: Manifest { files, timestamp: to, ..manifest }, key: None }
    }

    #[tokio::test]
    async fn the_state_is_right_when_the_changes_do_not_fit_into_memory() {
        for seed in 0..10 {
            let (place, mut random) = (tempfile::tempdir().unwrap(), Seeded::new(seed));
            let store = Store::open(place.path().to_str().unwrap(), &|_| None).unwrap();
            let history = (1..=4 * CHANGES).map(|time| KeyVersion {
                // Keys rise with the time in half of the runs.
                key: key(if seed % 2 == 0 { random.below(KEYS) } else { time * KEYS / (4 * CHANGES) }),
                value: (random.below(4) > 0).then(|| Value::from(time.to_string())),
                version: Timestamp(time),
                ttl: None,
            });
            let history: Vec<KeyVersion> = history.collect();
            let mut backups = Vec::new();
            for number in 1..=4 {
                backups.push(back_up(&store, &history, number, &mut random).await);
            }
            let chain = Chain { backups, at: Timestamp(4 * CHANGES - random.below(CHANGES)) };
            let part = KeyRange { start: key(random.below(100)), end: Some(key(100 + random.below(100))) };
            for range in [KeyRange::ALL, part] {
                let batches: Vec<Batch> = read(&store, &chain, &range).try_collect().await.unwrap();
                let file_bytes: u64 = batches.iter().map(|batch| batch.file_bytes).sum();
                let records: Vec<KeyVersion> = batches.into_iter().flat_map(|batch| batch.records).collect();
                assert_eq!(records, state_at(&history, &range, chain.at), "seed {seed}, keys {range}");
                assert_eq!(file_bytes, chain.files(&range).full_bytes());
            }
        }
    }
}
