//! A batch: records that are written and synced together.

use std::sync::Arc;

use quorate_base::codec::record::FrameLocation;
use quorate_base::env::files::File;
use quorate_base::types::ReplicaId;
use quorate_base::types::log::LogEntry;

use crate::wal::index::Location;
use crate::wal::record::{ENTRIES_BYTES, Record, WRITE_START_BYTES, entry_bytes};
use crate::wal::replica::Replica;
use crate::wal::segment::END_BYTES;

/// Length after which a batch is written. Later writes wait for the next batch.
const BATCH_BYTES: usize = 4 * 1024 * 1024;
/// Length after which a record of entries ends. Reading one entry reads its whole record.
pub(super) const RECORD_BYTES: usize = 256 * 1024;

/// The segment that is being written.
pub(super) struct ActiveSegment {
    pub(super) sequence: u64,
    pub(super) file: Arc<dyn File>,
    /// Offset of the next batch. Everything before it is synced.
    pub(super) end: u64,
}

/// Records that are written and synced together.
pub(super) struct WriteBatch {
    pub(super) segment: u64,
    pub(super) start: u64,
    pub(super) bytes: Vec<u8>,
    /// Bytes that fit into the segment.
    pub(super) limit: usize,
    pub(super) records: Vec<(Arc<Replica>, Record, Location)>,
    /// Number of waiting writes that are complete after this batch.
    pub(super) completed_writes: usize,
    /// Whether a record did not fit.
    pub(super) is_full: bool,
    /// Bytes at the start of the batch that were copied forward from an old segment.
    pub(super) copied_bytes: usize,
}

impl WriteBatch {
    /// An empty batch. Reuses the `buffer` of an earlier batch to avoid allocations.
    pub(super) fn new(segment: &ActiveSegment, segment_bytes: u64, buffer: Vec<u8>) -> WriteBatch {
        debug_assert!(buffer.is_empty(), "a batch would repeat the records of an earlier one");

        let left = segment_bytes.saturating_sub(segment.end);
        WriteBatch {
            segment: segment.sequence,
            start: segment.end,
            bytes: buffer,
            limit: usize::try_from(left).map_or(0, |left| left.saturating_sub(END_BYTES)),
            records: Vec::new(),
            completed_writes: 0,
            is_full: false,
            copied_bytes: 0,
        }
    }

    /// The length of the longest record that still fits, allowing for the write start.
    pub(super) fn bytes_left(&self) -> usize {
        self.limit.saturating_sub(self.bytes.len().max(WRITE_START_BYTES))
    }

    /// The buffer for the next batch.
    pub(super) fn into_buffer(mut self) -> Vec<u8> {
        self.bytes.clear();
        // Longer batches are rare.
        self.bytes.shrink_to(BATCH_BYTES);
        self.bytes
    }

    pub(super) fn is_long_enough(&self) -> bool {
        self.is_full || self.bytes.len() >= BATCH_BYTES
    }

    pub(super) fn next_location(&self) -> FrameLocation {
        FrameLocation { file: self.segment, offset: self.start + self.bytes.len() as u64 }
    }

    pub(super) fn begin_write(&mut self) {
        debug_assert!(self.bytes.is_empty(), "a write start must be the first record of its batch");

        let synced = self.start;
        let next_location = self.next_location();
        Record::WriteStart { synced }.encode(&mut self.bytes, next_location, ReplicaId(0));
    }

    /// Appends a record if it fits.
    pub(super) fn push(&mut self, replica: &Arc<Replica>, record: Record) -> bool {
        let bytes = record.bytes();
        if bytes > self.bytes_left() {
            self.is_full = true;
            return false;
        }

        if self.bytes.is_empty() {
            self.begin_write();
        }
        let next_location = self.next_location();
        record.encode(&mut self.bytes, next_location, replica.id());

        let location = Location {
            segment: self.segment,
            offset: u32::try_from(next_location.offset).expect("a segment is below 4 GiB"),
            bytes: u32::try_from(bytes).expect("a segment is below 4 GiB"),
        };
        self.records.push((replica.clone(), record, location));
        true
    }
}

/// Adds the entries after the first `entries_written` to the batch, in records of limited length. True if
/// all were added.
pub(super) fn add_entries(
    batch: &mut WriteBatch,
    replica: &Arc<Replica>,
    entries: &[LogEntry],
    entries_written: &mut usize,
) -> bool {
    while *entries_written < entries.len() {
        let rest = &entries[*entries_written..];
        let mut left = batch.bytes_left().min(RECORD_BYTES).saturating_sub(ENTRIES_BYTES);
        let fitting = rest.iter().take_while(|entry| {
            let bytes = entry_bytes(entry);
            let fits = bytes <= left;
            left = left.saturating_sub(bytes);
            fits
        });

        // An entry longer than the limit gets a record of its own.
        let count = fitting.count().max(1);
        if !batch.push(replica, Record::Entries(rest[..count].to_vec())) {
            return false;
        }

        *entries_written += count;
        if batch.is_long_enough() && *entries_written < entries.len() {
            return false;
        }
    }
    true
}
