//! Finds the records of an unused slot range, one batch at a time. Pure.
//!
//! The buffer and fjall keep a removal as a record for some time, and a scan must pass it. So each batch begins behind the
//! previous one. A second pass finds what the engine has stored behind the first one meanwhile, such as ended versions
//! from the files of the buffer. That pass meets all removals, so it is divided into short steps too.

use std::cmp::{max, min};
use std::collections::VecDeque;

use quorate_base::codec::layout;
use quorate_base::codec::layout::Family;
use quorate_base::injected::is_injected;

use crate::engine::{Batch, Engine, KeySpan};
use crate::machine::MachineError;
use crate::shard::row::SlotRange;

/// Keys that one batch removes. A batch holds the engine's lock.
const KEYS_MAX: usize = 256;
/// Bytes after which a batch ends. The engine reads every record that it removes.
const BYTES_MAX: usize = 256 * 1024;
/// One step of the second pass checks the keys of so many batches.
const BATCHES_PER_CHECK: usize = 16;

/// The progress in one slot range. It is not stored: after a restart, clearing begins at the first key again.
pub(super) struct Clearing {
    pub(super) slot_range: SlotRange,
    /// The engine key at which the pass continues.
    from: Vec<u8>,
    batches: usize,
    /// The engine keys at which the remaining steps of the second pass end.
    borders: VecDeque<Vec<u8>>,
    is_second_pass: bool,
}

impl Clearing {
    pub(super) fn new(slot_range: SlotRange) -> Clearing {
        Clearing { slot_range, from: Vec::new(), batches: 0, borders: VecDeque::new(), is_second_pass: false }
    }

    /// The next removals, which the caller must write. The batch can be empty. `None`: the slot range has no records.
    pub(super) fn next_batch(&mut self, engine: &dyn Engine) -> Result<Option<Batch>, MachineError> {
        let batch = self.removals(engine)?;
        if let Some((last, _)) = batch.changes.last() {
            self.from = [last.as_slice(), &[0]].concat();
            self.batches += 1;
            if !self.is_second_pass && self.batches.is_multiple_of(BATCHES_PER_CHECK) {
                self.borders.push_back(self.from.clone());
            }
            return Ok(Some(batch));
        }
        if !self.is_second_pass {
            (self.from, self.is_second_pass) = (Vec::new(), true);
            return self.next_batch(engine);
        }
        let Some(border) = self.borders.pop_front() else {
            return Ok(None);
        };
        self.from = border;
        Ok(Some(batch))
    }

    fn removals(&self, engine: &dyn Engine) -> Result<Batch, MachineError> {
        let border = self.borders.front().filter(|_| self.is_second_pass);
        let (mut batch, mut bytes) = (Batch::default(), 0);
        // The families are in the order of their keys.
        for family in Family::CLEARED {
            let (start, end) = layout::family(self.slot_range.slot, family, &self.slot_range.range);
            let (start, end) = (max(&start, &self.from), min(border.unwrap_or(&end), &end));
            if start >= end {
                continue;
            }
            for pair in engine.scan(start, end, false) {
                let (engine_key, record) = pair?;
                bytes += record.len();
                batch.delete(engine_key);
                if batch.changes.len() >= KEYS_MAX || bytes >= BYTES_MAX {
                    return Ok(batch);
                }
            }
        }
        Ok(batch)
    }
}

/// The engine keys of a slot range, one span for each family. The keys between them belong to the other half of a split.
pub(super) fn spans_of(slot_range: &SlotRange) -> Vec<KeySpan> {
    let spans = Family::CLEARED.map(|family| layout::family(slot_range.slot, family, &slot_range.range));
    if is_injected("drop-in-one-span") {
        let [(start, _), .., (_, end)] = spans;
        return vec![(start, end)];
    }
    spans.into()
}
