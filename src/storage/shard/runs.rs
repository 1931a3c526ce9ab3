//! Gathers the newest versions and the chunks of a snapshot into sorted runs, which bypass the engine's buffer. Pure.
//!
//! That works because the slot is new, and a snapshot is sorted within each family. The rules, each with its reason:
//!
//! - **The slot's mark on the clear list is durable before the first run.** Otherwise a crash would leave keys in a slot whose
//!   number is given out again.
//! - **All runs are durable before the row** that makes them visible. The engine has them when it returns.
//! - **Readers of changes do not use the lists of changed keys below the snapshot's timestamp,** since these miss the runs.
//! - **A run has one family,** so that its table can be dropped with the replica.

use std::sync::Arc;

use quorate_base::codec::layout::{Family, Slot};
use quorate_base::injected::is_injected;
use quorate_base::types::Timestamp;

use crate::engine::{Batch, Engine, Pair, RunSizes};
use crate::machine::MachineError;
use crate::shard::slots::Slots;

/// The memory of a pair, besides its key and value.
const PAIR_BYTES: usize = 64;
/// Too few pairs for a run go through the buffer in batches of so many.
const BATCH_PAIRS_MAX: usize = 256;

/// The runs of one snapshot.
pub(super) struct Runs {
    engine: Arc<dyn Engine>,
    slots: Arc<Slots>,
    slot: Slot,
    /// The last timestamp of the snapshot.
    up_to: Timestamp,
    /// `None`: the engine takes no runs.
    sizes: Option<RunSizes>,
    newest: Gathered,
    chunks: Gathered,
    /// What the node has counted of the gathered pairs.
    counted_bytes: usize,
    has_written_run: bool,
}

#[derive(Default)]
struct Gathered {
    pairs: Vec<Pair>,
    bytes: usize,
    last_key: Vec<u8>,
}

impl Runs {
    pub(super) fn new(engine: Arc<dyn Engine>, slots: Arc<Slots>, slot: Slot, up_to: Timestamp) -> Runs {
        Runs {
            sizes: engine.tables().map(|tables| tables.run_sizes()),
            engine,
            slots,
            slot,
            up_to,
            newest: Gathered::default(),
            chunks: Gathered::default(),
            counted_bytes: 0,
            has_written_run: false,
        }
    }

    /// Gathers a record, or adds it to the batch if it belongs to no run.
    pub(super) fn add(
        &mut self,
        family: Family,
        (key, record): Pair,
        batch: &mut Batch,
    ) -> Result<(), MachineError> {
        let gathered = if family == Family::Newest { &mut self.newest } else { &mut self.chunks };
        if self.sizes.is_none() || !matches!(family, Family::Newest | Family::Chunk) {
            batch.put(key, record);
            return Ok(());
        }

        // The library of the engine would panic.
        if key <= gathered.last_key {
            return Err(MachineError::Failed(
                "a received snapshot is invalid: its records are out of order".to_owned(),
            ));
        }
        gathered.last_key.clone_from(&key);
        gathered.bytes += PAIR_BYTES + key.len() + record.len();
        gathered.pairs.push((key, record));
        Ok(())
    }

    /// Writes the runs that are full, or all if the snapshots of the node have gathered too much together.
    pub(super) fn write_due(&mut self) -> Result<(), MachineError> {
        let Some(sizes) = self.sizes else { return Ok(()) };
        let is_node_full = self.count() > sizes.together;
        self.write_from(if is_node_full { 0 } else { sizes.most })
    }

    pub(super) fn write_all(&mut self) -> Result<(), MachineError> {
        self.write_from(0)
    }

    /// Writes each family that has gathered at least so many bytes.
    fn write_from(&mut self, bytes_min: usize) -> Result<(), MachineError> {
        let due = [&mut self.newest, &mut self.chunks].into_iter().filter(|it| it.bytes >= bytes_min);
        let due: Vec<_> =
            due.map(|it| (std::mem::take(&mut it.pairs), std::mem::take(&mut it.bytes))).collect();
        for (pairs, bytes) in due {
            if self.sizes.is_some_and(|sizes| bytes >= sizes.least) {
                self.write_run(pairs)?;
            } else {
                self.write_batches(pairs)?;
            }
        }

        self.count();
        Ok(())
    }

    fn write_run(&mut self, pairs: Vec<Pair>) -> Result<(), MachineError> {
        if !self.has_written_run {
            if !is_injected("run-before-mark") {
                self.engine.flush()?;
            }
            if !is_injected("copied-keys-count-as-listed") {
                self.slots.set_unlisted(self.slot, self.up_to);
            }
            self.has_written_run = true;
        }

        let tables = self.engine.tables().expect("only an engine with tables has sizes for runs");
        Ok(tables.write_run(pairs)?)
    }

    fn write_batches(&self, pairs: Vec<Pair>) -> Result<(), MachineError> {
        let mut changes = pairs.into_iter().map(|(key, record)| (key, Some(record))).peekable();
        while changes.peek().is_some() {
            self.engine.write(Batch { changes: changes.by_ref().take(BATCH_PAIRS_MAX).collect() })?;
        }
        Ok(())
    }

    /// Updates the count of the node, and returns it.
    fn count(&mut self) -> usize {
        let bytes = self.newest.bytes + self.chunks.bytes;
        self.slots.count_gathered(std::mem::replace(&mut self.counted_bytes, bytes), bytes)
    }
}

impl Drop for Runs {
    fn drop(&mut self) {
        self.slots.count_gathered(self.counted_bytes, 0);
    }
}
