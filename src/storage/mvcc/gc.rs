//! Collection: removes versions and stored results that cannot be requested any more. Pure.

use quorate_base::codec::layout;
use quorate_base::codec::layout::{Family, KeyParts, Slot};
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::engine::{Batch, Engine};
use crate::machine::MachineError;
use crate::mvcc::version::Header;

/// Lower limits of the history that is kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
pub struct Floors {
    /// Reads below this timestamp are rejected.
    pub history: Timestamp,
    /// Stored results at or below this timestamp are removed.
    pub outcomes: Timestamp,
}

impl Floors {
    /// The lower value of each limit.
    pub fn min(self, other: Floors) -> Floors {
        Floors { history: self.history.min(other.history), outcomes: self.outcomes.min(other.outcomes) }
    }
}

/// Most changes in one batch. A batch holds the engine's lock, so other writes wait for it.
const BATCH_CHANGES: usize = 256;
/// Most bytes that one batch reads. The replica applies no entries meanwhile.
const BATCH_BYTES: usize = 256 * 1024;

/// Where a pass continues. The versions of one key may need several batches. All batches of a pass use the
/// floor of the first: with a higher floor, a tombstone could be removed before all versions that it hides.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Cursor {
    from: Vec<u8>,
    floor: Timestamp,
    key_history: KeyHistory,
}

/// Result of one batch.
#[derive(Debug)]
pub struct Collected {
    /// The changes to write.
    pub batch: Batch,
    /// Where to continue; `None` at the end of the range.
    pub rest: Option<Cursor>,
}

/// What a batch has read so far.
#[derive(Default)]
struct Progress {
    records: usize,
    bytes: usize,
}

impl Progress {
    fn at(&mut self, record: &[u8]) {
        self.records += 1;
        self.bytes += record.len();
    }

    fn is_enough(&self, records_max: usize, batch: &Batch) -> bool {
        self.records >= records_max || self.bytes >= BATCH_BYTES || batch.changes.len() >= BATCH_CHANGES
    }
}

/// The older versions of one key, which are read newest first.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct KeyHistory {
    key: Key,
    /// Whether the version that was current at the floor has been read. Older versions are not visible.
    passed_floor: bool,
    /// A tombstone that was current at the floor. It hides older versions, so it is removed last.
    tombstone: Option<Vec<u8>>,
    /// The oldest version to remove. It is removed together with the tombstone that hides it. If a pass is
    /// interrupted by a restart, the next pass therefore finds the key by this version.
    oldest: Option<OldVersion>,
}

/// A version that is not visible at any allowed timestamp.
#[derive(Debug, Clone, PartialEq, Eq)]
struct OldVersion {
    location: Vec<u8>,
    timestamp: Timestamp,
    chunks: u32,
}

impl OldVersion {
    fn remove(self, slot: Slot, key: &[u8], batch: &mut Batch) {
        for number in 0..self.chunks {
            batch.delete(layout::chunk(slot, key, self.timestamp, number));
        }
        batch.delete(self.location);
    }
}

/// Collects a batch of the older versions in a range, and the tombstones that have hidden them. Reads at most
/// `versions_max` (at least 1) versions.
pub fn versions(
    engine: &dyn Engine,
    slot: Slot,
    range: &KeyRange,
    floor: Timestamp,
    cursor: Option<Cursor>,
    versions_max: usize,
) -> Result<Collected, MachineError> {
    let mut batch = Batch::default();
    let (start, end) = layout::family(slot, Family::History, range);
    let (from, floor, mut key_history) = match cursor {
        Some(cursor) => (cursor.from, cursor.floor, cursor.key_history),
        None => (start, floor, KeyHistory::default()),
    };
    let mut progress = Progress::default();
    for pair in engine.scan(&from, &end, false) {
        let (location, record) = pair?;
        if progress.is_enough(versions_max, &batch) {
            let rest = Some(Cursor { from: location, floor, key_history });
            return Ok(Collected { batch, rest });
        }
        progress.at(&record);
        let read = KeyParts::of(&location)?;
        if key_history.key != read.key {
            key_history.finish(engine, slot, floor, &mut batch)?;
            key_history.key = Key::from(read.key);
        }
        key_history.take(engine, slot, floor, location, &record, &mut batch)?;
    }
    key_history.finish(engine, slot, floor, &mut batch)?;
    Ok(Collected { batch, rest: None })
}

impl KeyHistory {
    fn take(
        &mut self,
        engine: &dyn Engine,
        slot: Slot,
        floor: Timestamp,
        location: Vec<u8>,
        record: &[u8],
        batch: &mut Batch,
    ) -> Result<(), MachineError> {
        let header = Header::of(record)?;
        let timestamp = header.author.timestamp;
        if timestamp > floor {
            return Ok(());
        }
        if !self.passed_floor {
            self.passed_floor = true;
            let newest = newest_header(engine, slot, &self.key)?;
            if newest.is_none_or(|newest| newest.author.timestamp > floor) {
                self.tombstone = header.is_tombstone().then_some(location);
                return Ok(());
            }
        }
        let older = OldVersion { location, timestamp, chunks: header.chunks(record)? };
        if let Some(newer) = self.oldest.replace(older) {
            newer.remove(slot, &self.key, batch);
        }
        Ok(())
    }

    /// Removes the tombstone after all versions that it hid.
    fn finish(
        &mut self,
        engine: &dyn Engine,
        slot: Slot,
        floor: Timestamp,
        batch: &mut Batch,
    ) -> Result<(), MachineError> {
        let key_history = std::mem::take(self);
        if !key_history.passed_floor {
            return Ok(());
        }
        if let Some(oldest) = key_history.oldest {
            oldest.remove(slot, &key_history.key, batch);
        }
        if let Some(location) = key_history.tombstone {
            batch.delete(location);
        }
        let newest = newest_header(engine, slot, &key_history.key)?;
        if newest.is_some_and(|newest| newest.is_tombstone() && newest.author.timestamp <= floor) {
            batch.delete(layout::newest(slot, &key_history.key));
        }
        Ok(())
    }
}

fn newest_header(engine: &dyn Engine, slot: Slot, key: &[u8]) -> Result<Option<Header>, MachineError> {
    let record = engine.get(&layout::newest(slot, key))?;
    record.map(|record| Header::of(&record)).transpose()
}

/// Collects a batch of the records of a family in a range. Reads at most `records_max` (at least 1). `is_forgotten`
/// decides by key and record whether to remove it.
pub fn forgotten(
    engine: &dyn Engine,
    (slot, range, family): (Slot, &KeyRange, Family),
    is_forgotten: impl Fn(&[u8], &[u8]) -> Result<bool, MachineError>,
    cursor: Option<Cursor>,
    records_max: usize,
) -> Result<Collected, MachineError> {
    let mut batch = Batch::default();
    let (start, end) = layout::family(slot, family, range);
    let from = cursor.map_or(start, |cursor| cursor.from);
    let mut progress = Progress::default();
    for pair in engine.scan(&from, &end, false) {
        let (location, record) = pair?;
        if progress.is_enough(records_max, &batch) {
            let rest =
                Some(Cursor { from: location, floor: Timestamp::ZERO, key_history: KeyHistory::default() });
            return Ok(Collected { batch, rest });
        }
        progress.at(&record);
        if is_forgotten(&location, &record)? {
            batch.delete(location);
        }
    }
    Ok(Collected { batch, rest: None })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use bytes::Bytes;
    use proptest::prelude::*;

    use crate::engine::{MemoryEngine, Overlay};
    use crate::mvcc::write::Current;
    use crate::mvcc::{Author, read};
    use quorate_base::types::RequestId;

    use super::*;

    const SLOT: Slot = Slot(1);

    /// Writes or deletes a key. Deleting a missing key writes nothing.
    fn write(engine: &MemoryEngine, key: u8, timestamp: u64, value: Option<Vec<u8>>) {
        let mut overlay = Overlay::new(engine);
        let author = Author {
            timestamp: Timestamp(timestamp),
            command: Timestamp(timestamp),
            request: RequestId([0; 16]),
        };
        let key = [key];
        let current = Current::of(&overlay, SLOT, &key).unwrap();
        match value {
            Some(value) => current.put(&mut overlay, author, &Bytes::from(value), None),
            None if current.version() == Timestamp::ZERO => return,
            None => current.delete(&mut overlay, author),
        }
        let batch = overlay.take_batch();
        engine.write(batch).unwrap();
    }

    #[test]
    fn a_batch_is_limited_by_bytes_and_by_changes() {
        let batches = |versions: u64, bytes: usize| {
            let engine = MemoryEngine::default();
            for timestamp in 1..=versions {
                write(&engine, 1, timestamp, Some(vec![0; bytes]));
            }
            let (mut batches, mut cursor) = (Vec::new(), None);
            loop {
                let ended = (SLOT, &KeyRange::ALL, Family::Ended);
                let collected = forgotten(&engine, ended, |_, _| Ok(true), cursor, usize::MAX);
                let Collected { batch, rest } = collected.unwrap();
                batches.push(batch.changes.len());
                engine.write(batch).unwrap();
                match rest {
                    Some(rest) => cursor = Some(rest),
                    None => return batches,
                }
            }
        };
        let few = batches(1_000, 1);
        assert_eq!(few.iter().sum::<usize>(), 999);
        assert!(few.iter().all(|changes| *changes <= BATCH_CHANGES));
        let long = batches(200, 5_000);
        assert_eq!(long.iter().sum::<usize>(), 199);
        assert!(long.iter().all(|changes| changes * 5_000 <= BATCH_BYTES + 5_000));
    }

    fn all_at(engine: &MemoryEngine, as_of: u64) -> Vec<read::Seen> {
        let get = |key| read::get(engine, SLOT, &[key], Timestamp(as_of)).unwrap();
        (0..3).map(get).collect()
    }

    /// All stored versions by key, newest first: the timestamp, and whether it is a tombstone.
    fn stored(engine: &MemoryEngine) -> BTreeMap<Vec<u8>, Vec<(Timestamp, bool)>> {
        let mut stored: BTreeMap<Vec<u8>, Vec<(Timestamp, bool)>> = BTreeMap::new();
        for family in [Family::Newest, Family::History] {
            let (start, end) = layout::family(SLOT, family, &KeyRange::ALL);
            for pair in engine.scan(&start, &end, false) {
                let (location, record) = pair.unwrap();
                let header = Header::of(&record).unwrap();
                let versions = stored.entry(KeyParts::of(&location).unwrap().key).or_default();
                versions.push((header.author.timestamp, header.is_tombstone()));
            }
        }
        stored
    }

    /// Number of versions, newest first, that are visible at or above the floor.
    fn visible(versions: &[(Timestamp, bool)], floor: Timestamp) -> usize {
        let above = versions.iter().take_while(|(timestamp, _)| *timestamp > floor);
        let above = above.count();
        match versions.get(above) {
            Some((_, is_tombstone)) => above + usize::from(!is_tombstone),
            None => above,
        }
    }

    proptest! {
        #[test]
        fn collection_does_not_change_reads_at_or_above_the_floor(
            writes in prop::collection::vec((0..3u8, any::<Option<u8>>()), 1..40),
            floor in 0..40u64, versions_max in 1..5usize, each in 0..3usize, restart in 0..6usize,
        ) {
            let engine = MemoryEngine::new();
            let (before, meanwhile) = writes.split_at(writes.len() * 2 / 3);
            let mut timestamp = 0;
            let mut write_next = |(key, value): (u8, Option<u8>)| {
                timestamp += 1;
                let value = value.map(|byte| match byte % 5 {
                    0 => vec![byte; 10_000],
                    _ => vec![byte],
                });
                write(&engine, key, timestamp, value);
            };
            before.iter().copied().for_each(&mut write_next);
            // Nothing is written at or below the floor any more.
            let floor = floor.min(before.len() as u64);
            let timestamps = floor..=before.len() as u64;
            let expected: Vec<_> = timestamps.clone().map(|at| all_at(&engine, at)).collect();
            let mut meanwhile = meanwhile.iter().copied();
            let mut cursor = None;
            let mut batches = 0;
            loop {
                // Later batches must not use a higher floor than the first one.
                let floor_now = Timestamp(if cursor.is_some() { u64::MAX } else { floor });
                let all = KeyRange::ALL;
                let collected = versions(&engine, SLOT, &all, floor_now, cursor, versions_max).unwrap();
                engine.write(collected.batch).unwrap();
                let now: Vec<_> = timestamps.clone().map(|at| all_at(&engine, at)).collect();
                prop_assert_eq!(&now, &expected);
                cursor = collected.rest;
                if cursor.is_none() {
                    break;
                }
                batches += 1;
                if batches == restart {
                    // After a restart, the next pass begins from the start.
                    cursor = None;
                }
                meanwhile.by_ref().take(each).for_each(&mut write_next);
            }
            // Without concurrent writes, exactly the visible versions remain.
            if each == 0 {
                for versions in stored(&engine).values() {
                    prop_assert_eq!(visible(versions, Timestamp(floor)), versions.len());
                }
                let (start, end) = layout::family(SLOT, Family::Chunk, &KeyRange::ALL);
                for pair in engine.scan(&start, &end, false) {
                    let location = KeyParts::of(&pair.unwrap().0).unwrap();
                    let timestamp = location.timestamp().unwrap();
                    let owners = &stored(&engine)[&location.key];
                    prop_assert!(owners.iter().any(|(owner, _)| *owner == timestamp));
                }
            }
        }
    }
}
