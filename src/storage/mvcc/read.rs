//! Reads keys as of a timestamp. Pure.
//!
//! Reads do not use a snapshot of the engine, and batches can be written meanwhile. The result is still exact
//! for every timestamp from the floor up to the timestamp of the last batch:
//! - The newest version is read first. If it is at or below the timestamp, it is the result, because later
//!   versions are above the timestamp.
//! - Otherwise the version that is wanted was moved to the history, in the same batch or earlier. Later
//!   batches only add versions above it.
//! - Chunks of a long value are written before the version can be found, and removed with it. If a chunk is
//!   missing, the version was collected meanwhile, and the read is repeated.
//!
//! After the read, the caller must check the floor, the key range and the slot again.

use std::collections::BTreeMap;

use bytes::Bytes;

use quorate_base::codec::layout;
use quorate_base::codec::layout::{Family, KeyParts, Slot};
use quorate_base::types::key::VALUE_BYTES_MAX;
use quorate_base::types::request::{KeyValue, StoredValue, Versioned};
use quorate_base::types::{Key, KeyRange, Timestamp, Ttl};

use crate::engine::overlay::View;
use crate::engine::{EngineError, Pair};
use crate::machine::MachineError;
use crate::mvcc::history;
use crate::mvcc::past::PastScan;
use crate::mvcc::version::{Content, Header, Version};

/// So many gets read fewer blocks of the engine than one scan.
const CHUNKS_WITH_GETS_MAX: u32 = 4;

/// Result of a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Seen {
    /// The key had no value at the timestamp.
    Absent,
    Present(StoredValue),
}

impl Seen {
    /// The value, if there is one.
    pub fn into_option(self) -> Option<Versioned> {
        self.into_stored().map(Versioned::from)
    }

    /// The value with its time to live, if there is one.
    pub fn into_stored(self) -> Option<StoredValue> {
        match self {
            Seen::Absent => None,
            Seen::Present(stored) => Some(stored),
        }
    }
}

/// Limits and options of a scan.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// Most keys to return; at least 1.
    pub keys_max: usize,
    /// Most bytes of keys and values to return. One key is returned even if it is longer.
    pub bytes_max: usize,
    /// Start at the end of the range.
    pub reverse: bool,
    /// Return no values.
    pub keys_only: bool,
    /// Most keys to read, including deleted ones, so that a range of deleted keys does not take seconds. After that
    /// the page ends, even if it is empty.
    pub looks_max: usize,
}

/// The result of a scan: one page of a range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScanPage {
    /// The keys found, in the requested order.
    pub items: Vec<KeyValue>,
    /// The times to live of the items that have one.
    pub ttls: BTreeMap<Key, Ttl>,
    /// The part of the range that was not read; `None` at the end of the range.
    pub rest: Option<KeyRange>,
}

/// A range that has only deleted keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeletedKeys {
    pub range: KeyRange,
    /// The number of their tombstones.
    pub count: usize,
}

/// Finds the most tombstones in a row that a scan skips.
struct Skipped<'a> {
    range: &'a KeyRange,
    reverse: bool,
    /// The last key that was not skipped, and the tombstones after it.
    last: Option<Key>,
    count: usize,
    most: Option<DeletedKeys>,
}

impl Skipped<'_> {
    /// Fewer tombstones are skipped as fast as they are remembered.
    const COUNT_MIN: usize = 8;

    /// Ends a row of tombstones before a key, or at the end of the range.
    fn end(&mut self, next: Option<&Key>) {
        let count = std::mem::take(&mut self.count);
        if count >= self.most.as_ref().map_or(Self::COUNT_MIN, |most| most.count) {
            let (below, above) =
                if self.reverse { (next, self.last.as_ref()) } else { (self.last.as_ref(), next) };
            let start = below.map_or_else(|| self.range.start.clone(), |below| after(below));
            let end = above.or(self.range.end.as_ref()).cloned();
            self.most = Some(DeletedKeys { range: KeyRange { start, end }, count });
        }
        self.last = next.cloned();
    }
}

/// The value of a key at a timestamp.
pub fn get<V: View + ?Sized>(
    view: &V,
    slot: Slot,
    key: &[u8],
    as_of: Timestamp,
) -> Result<Seen, MachineError> {
    match view.get(&layout::newest(slot, key))? {
        Some(record) => Ok(resolve(view, slot, key, record, as_of)?
            .map_or(Seen::Absent, |(found, ttl)| Seen::Present(StoredValue::new(found, ttl)))),
        None => Ok(Seen::Absent),
    }
}

/// The keys of a range that have a value at a timestamp. Also returns the longest part whose keys were all deleted by then.
pub fn scan<V: View + ?Sized>(
    view: &V,
    slot: Slot,
    range: &KeyRange,
    as_of: Timestamp,
    limits: Limits,
) -> Result<(ScanPage, Option<DeletedKeys>), MachineError> {
    let mut skipped = Skipped { range, reverse: limits.reverse, last: None, count: 0, most: None };
    let mut items: Vec<KeyValue> = Vec::new();
    let mut ttls = BTreeMap::new();
    let mut bytes = 0;

    let newest = newest_versions(view, slot, range, limits.reverse);
    let mut versions = PastScan::new(view, slot, newest, as_of, limits.reverse);
    for looked_at in 0.. {
        let Some((location, mut record)) = versions.next_newest()? else { break };
        let is_full = items.len() >= limits.keys_max || looked_at >= limits.looks_max;

        // Scans skip mostly deleted keys. Their metadata is sufficient.
        let header = Header::of(&record)?;
        if !is_full && header.is_tombstone() && header.author.timestamp <= as_of {
            skipped.count += 1;
            continue;
        }

        let key = Key::from(KeyParts::of(&location)?.key);
        skipped.end(Some(&key));
        let rest = || Some(rest_from(range, &key, limits.reverse));
        if is_full {
            return Ok((ScanPage { items, ttls, rest: rest() }, skipped.most));
        }

        if header.author.timestamp > as_of {
            // If many keys had no value at that time, many of the next ones have none either.
            let keys_wanted = (limits.keys_max - items.len()).max(looked_at - items.len());
            let Some(older) = versions.older(&key, keys_wanted)? else { continue };
            record = older;
        }
        let seen = if limits.keys_only {
            without_value(&record)?
        } else {
            resolve(view, slot, &key, record, as_of)?
        };
        let Some((versioned, ttl)) = seen else { continue };

        bytes += key.len() + versioned.value.len();
        if bytes > limits.bytes_max && !items.is_empty() {
            return Ok((ScanPage { items, ttls, rest: rest() }, skipped.most));
        }
        ttls.extend(ttl.map(|ttl| (key.clone(), ttl)));
        items.push(KeyValue { key, versioned });
    }

    skipped.end(None);
    Ok((ScanPage { items, ttls, rest: None }, skipped.most))
}

/// A scan of the engine uses no filters, and reads a block of each of its runs. So one key is read with a get.
fn newest_versions<'a, V: View + ?Sized>(
    view: &'a V,
    slot: Slot,
    range: &KeyRange,
    reverse: bool,
) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + 'a> {
    if range.is_of_key() {
        let engine_key = layout::newest(slot, &range.start);
        let found = view.get(&engine_key).map(|record| record.map(|record| (engine_key, record)));
        return Box::new(found.transpose().into_iter());
    }
    let (start, end) = layout::family(slot, Family::Newest, range);
    view.scan(&start, &end, reverse)
}

/// The part of a range that remains if `key` is read next.
fn rest_from(range: &KeyRange, key: &Key, reverse: bool) -> KeyRange {
    if reverse {
        KeyRange { start: range.start.clone(), end: Some(after(key)) }
    } else {
        KeyRange { start: key.clone(), end: range.end.clone() }
    }
}

/// The next possible key.
pub(crate) fn after(key: &[u8]) -> Key {
    let mut next = Vec::with_capacity(key.len() + 1);
    next.extend_from_slice(key);
    next.push(0);
    Key::from(next)
}

/// The value and time to live of a key. `newest` is its newest version, or the one in force.
fn resolve<V: View + ?Sized>(
    view: &V,
    slot: Slot,
    key: &[u8],
    newest: Vec<u8>,
    as_of: Timestamp,
) -> Result<Option<(Versioned, Option<Ttl>)>, MachineError> {
    let mut newest = Some(newest);
    let mut incomplete = None;
    while let Some(record) = newest {
        let Some(version) = in_force(view, slot, key, record, as_of)? else {
            return Ok(None);
        };
        let timestamp = version.author.timestamp;
        let value = match version.content {
            Content::Tombstone => return Ok(None),
            Content::Value(value) => Some(value),
            Content::Chunked { chunks, bytes } => {
                read_chunks(view, slot, key, timestamp, chunks, bytes as usize)?
            }
        };
        if let Some(value) = value {
            return Ok(Some((Versioned { value, version: timestamp }, version.ttl)));
        }
        // The version was collected meanwhile. It must not be found again.
        if incomplete == Some(timestamp) {
            return Err(MachineError::Failed(format!(
                "a chunk of version {timestamp} of key {} is missing",
                key.escape_ascii()
            )));
        }
        incomplete = Some(timestamp);
        newest = view.get(&layout::newest(slot, key))?;
    }
    Ok(None)
}

/// The timestamp and the time to live of a version, unless it is a tombstone.
fn without_value(record: &[u8]) -> Result<Option<(Versioned, Option<Ttl>)>, MachineError> {
    let header = Header::of(record)?;
    if header.is_tombstone() {
        return Ok(None);
    }
    Ok(Some((Versioned { value: Bytes::new(), version: header.author.timestamp }, header.ttl)))
}

fn in_force<V: View + ?Sized>(
    view: &V,
    slot: Slot,
    key: &[u8],
    newest: Vec<u8>,
    as_of: Timestamp,
) -> Result<Option<Version>, MachineError> {
    if Header::of(&newest)?.author.timestamp <= as_of {
        return Version::decode(newest.into()).map(Some);
    }
    match older(view, slot, key, as_of)? {
        Some(record) => Version::decode(record.into()).map(Some),
        None => Ok(None),
    }
}

fn older<V: View + ?Sized>(
    view: &V,
    slot: Slot,
    key: &[u8],
    as_of: Timestamp,
) -> Result<Option<Vec<u8>>, MachineError> {
    let (start, end) = layout::history_from(slot, key, as_of);
    match history::between(view, (&start, &end), as_of, true).next() {
        Some(pair) => Ok(Some(pair?.1)),
        None => Ok(None),
    }
}

/// Reads a long value; `None` if a chunk is missing.
pub(super) fn read_chunks<V: View + ?Sized>(
    view: &V,
    slot: Slot,
    key: &[u8],
    timestamp: Timestamp,
    chunks: u32,
    bytes: usize,
) -> Result<Option<Bytes>, MachineError> {
    let engine_key = |chunk| layout::chunk(slot, key, timestamp, chunk);
    let mut value = Vec::with_capacity(bytes.min(VALUE_BYTES_MAX));
    if chunks <= CHUNKS_WITH_GETS_MAX {
        for chunk in 0..chunks {
            value.extend_from_slice(&view.get(&engine_key(chunk))?.unwrap_or_default());
        }
    } else {
        for chunk in view.scan(&engine_key(0), &engine_key(chunks), false) {
            value.extend_from_slice(&chunk?.1);
        }
    }
    Ok((value.len() == bytes).then(|| Bytes::from(value)))
}

#[cfg(test)]
mod tests {
    use quorate_base::types::RequestId;

    use crate::engine::{Batch, Engine, MemoryEngine, Overlay};
    use crate::mvcc::Author;
    use crate::mvcc::write::Current;

    use super::*;

    #[test]
    fn a_missing_chunk_is_an_error() {
        let engine = MemoryEngine::new();
        let mut overlay = Overlay::new(&engine);
        let author = Author { timestamp: Timestamp(5), command: Timestamp(5), request: RequestId([0; 16]) };
        let current = Current::of(&overlay, Slot(1), b"key").unwrap();
        current.put(&mut overlay, author, &Bytes::from(vec![1; 20_000]), None);
        let batch = overlay.take_batch();
        engine.write(batch).unwrap();
        assert!(get(&engine, Slot(1), b"key", Timestamp(5)).is_ok());
        let mut loss = Batch::default();
        loss.delete(layout::chunk(Slot(1), b"key", Timestamp(5), 1));
        engine.write(loss).unwrap();
        let error = get(&engine, Slot(1), b"key", Timestamp(5)).unwrap_err();
        assert!(error.to_string().contains("is missing"), "{error}");
        assert_eq!(get(&engine, Slot(1), b"key", Timestamp(4)).unwrap(), Seen::Absent);
    }
}
