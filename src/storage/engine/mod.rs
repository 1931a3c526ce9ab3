//! The storage engine: an ordered map of bytes with atomic batches. It stores the state that results from
//! applying the log.
//!
//! A batch is durable when [`Engine::flush`] has returned. After a crash, the node applies lost batches again
//! from the log. Each node has one engine for all groups.

pub mod memory;
pub mod overlay;
pub mod in_memory;
pub mod format;
mod cursor;
mod hang;
pub mod inspect;
pub mod disk;
mod exchange;
pub mod sled;
pub mod fjall;
pub mod rewrite;
mod delayed;
pub mod scratch;
pub(crate) mod sorted_run;
pub mod buffer;

pub use buffer::BufferedEngine;
pub use memory::MemoryEngine;
pub use overlay::Overlay;
pub use sled::SledEngine;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use quorate_base::codec::layout::Slot;
use quorate_base::types::Timestamp;

use crate::engine::scratch::Scratch;

/// Why a call of the engine failed.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The engine rejects all later calls, so the node must end.
    #[error("engine: {0}")]
    Failed(String),
    /// A flush found no disk space. The engine keeps all changes in memory and continues to work. Nothing was
    /// lost, and a later flush can succeed. Only [`Engine::flush`] and [`Tables::write_run`] return this error.
    #[error("flush the engine: No space left on device")]
    NoSpace,
}

/// The name of the files that only reserve disk space.
pub const RESERVE_FILE: &str = "reserve";

/// A key and its value.
pub type Pair = (Vec<u8>, Vec<u8>);

/// A key, and its new value or `None` to remove it.
pub type Change = (Vec<u8>, Option<Vec<u8>>);

/// A list of changes. If a key occurs more than once, its last change counts.
#[derive(Debug, Default, Clone)]
pub struct Batch {
    /// The changes, in the order in which they were added.
    pub changes: Vec<Change>,
}

impl Batch {
    /// Stores a value.
    pub fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.changes.push((key, Some(value)));
    }

    /// Removes a key.
    pub fn delete(&mut self, key: Vec<u8>) {
        self.changes.push((key, None));
    }
}

/// Ended versions (`codec/layout.rs`) between two keys.
#[derive(Debug, Clone)]
pub struct EndedRange {
    /// The first key.
    pub start: Vec<u8>,
    /// The end of the range, which is not included.
    pub end: Vec<u8>,
    /// Versions that ended at or before this timestamp may be missing.
    pub after: Timestamp,
    /// Versions with a timestamp above this one may be missing.
    pub up_to: Timestamp,
    /// Whether all versions in the range belong to one user's key, and `start` has a timestamp.
    pub is_one_key: bool,
}

/// Ended versions of one slot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndedSpan {
    /// The key of the first version.
    pub first: Vec<u8>,
    /// The key of the last one.
    pub last: Vec<u8>,
    /// None of them has ended later.
    pub up_to: Timestamp,
}

/// Whether a reader may request any of these versions.
pub type IsNeeded<'a> = &'a dyn Fn(&EndedSpan) -> bool;

/// Asks which newest versions (`codec/layout.rs`) between two keys have a timestamp above `after`.
#[derive(Debug, Clone)]
pub struct ChangedRange {
    /// The first key.
    pub start: Vec<u8>,
    /// The end of the range, which is not included.
    pub end: Vec<u8>,
    pub after: Timestamp,
    /// The answer ends after about so many changes. A key that has changed at several times counts several times.
    pub changes_max: usize,
}

/// The answer for a [`ChangedRange`].
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ChangedKeys {
    /// Keys of the engine, in ascending order.
    pub keys: Vec<Vec<u8>>,
    /// The first key that was not examined. `None` at the end of the range.
    pub rest: Option<Vec<u8>>,
}

/// How much deferred work an engine has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backlog {
    /// No work, or too little to start.
    Nothing,
    /// Work with a lower priority than requests.
    Some,
    /// So much work that large writes wait for it.
    Much,
    /// So much work that small writes will soon be blocked by it.
    Urgent,
}

/// The keys of the engine from a start up to an end, which is not included.
pub type KeySpan = (Vec<u8>, Vec<u8>);

/// The sizes of sorted runs, in bytes of memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunSizes {
    /// Fewer pairs are not worth a table.
    pub least: usize,
    /// A run is written at this size.
    pub most: usize,
    /// What all runs of a node may take while they are gathered.
    pub together: usize,
}

/// A request to drop tables. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct TableDrop(Arc<AtomicBool>);

impl TableDrop {
    /// Whether the engine has dropped the tables, or has given up. It drops no more for this request.
    pub fn has_ended(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    pub fn end(&self) {
        self.0.store(true, Ordering::Release);
    }
}

/// An engine that keeps its pairs in *tables*: sorted files, which it can add and drop without work for each pair. Both
/// bypass the order of batches. Every call may block on the disk.
pub trait Tables {
    fn run_sizes(&self) -> RunSizes;

    /// Stores pairs with ascending keys that the engine has never had. They are durable on return, even if earlier batches
    /// are not. [`Engine::changed_keys`] does not know them.
    ///
    /// # Errors
    /// After [`EngineError::NoSpace`], none of them is stored, and the engine continues to work.
    fn write_run(&self, pairs: Vec<Pair>) -> Result<(), EngineError>;

    /// Whether the span surely has no pair. Unlike a scan, this does not walk over removed keys: it returns false at the first
    /// one. So it costs as much as a few gets. The caller must not change keys of the span meanwhile.
    fn is_unused(&self, span: &KeySpan) -> Result<bool, EngineError>;

    /// Whether a table has only keys of one of these spans.
    fn has_table_in(&self, spans: &[KeySpan]) -> bool;

    /// Begins to drop such tables. That is durable at once, even if earlier batches are not. Any pair in the spans can vanish,
    /// stay, or get an earlier value again. So remove the rest after the drop has ended.
    fn begin_drop(&self, spans: Vec<KeySpan>) -> TableDrop;

    /// The free disk space that the engine needs for a merge that is overdue.
    fn overdue_merge_bytes(&self) -> u64 {
        0
    }

    /// Makes sure that no pair that is absent now returns with a crash because its table was dropped.
    fn confirm_drop(&self) -> Result<(), EngineError> {
        Ok(())
    }
}

/// An ordered map of bytes. Every call may block on the disk.
pub trait Engine: Send + Sync + 'static {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError>;

    /// The mean time of a get, if gets often wait for the disk at present. Callers then read many keys at once, on other
    /// threads. No result may depend on this.
    fn slow_read_time(&self) -> Option<Duration> {
        None
    }

    /// Whether a get of this key will probably not wait for the disk.
    fn has_in_memory(&self, _key: &[u8]) -> bool {
        false
    }

    /// Whether a change of a key first reads what a get of it reads.
    fn reads_to_write(&self) -> bool {
        false
    }

    /// The pairs with `start <= key < end`, in ascending or descending order. The scan is not a consistent
    /// snapshot: it may or may not include concurrent changes.
    fn scan<'a>(
        &'a self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + Send + 'a>;

    /// The ended versions in a range, in ascending order. An engine that keeps them in files does not return those from
    /// [`Engine::scan`].
    fn scan_ended<'a>(
        &'a self,
        range: &EndedRange,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + Send + 'a> {
        self.scan(&range.start, &range.end, false)
    }

    /// The first changed keys of a range, among those that were written since the engine was opened. `None`: they are not known.
    fn changed_keys(&self, _range: &ChangedRange) -> Option<ChangedKeys> {
        None
    }

    /// Its tables, if it has any.
    fn tables(&self) -> Option<&dyn Tables> {
        None
    }

    /// Where readers can put what does not fit into memory.
    fn scratch(&self) -> Option<&Arc<Scratch>> {
        None
    }

    /// Removes the ended versions that no reader can request. Call this after a flush. `is_needed` decides
    /// from a state before that flush: otherwise a crash could restore an earlier state, whose readers would miss them.
    /// Few versions that ended at or before `up_to` are still needed.
    fn forget_ended(&self, _up_to: Timestamp, _is_needed: IsNeeded<'_>) -> Result<(), EngineError> {
        Ok(())
    }

    /// Like [`Engine::forget_ended`], for versions of any age in slots that are no longer used, such as that of an aborted copy.
    fn forget_unused_slots(
        &self,
        _is_used: &dyn Fn(Slot) -> bool,
        _is_needed: IsNeeded<'_>,
    ) -> Result<(), EngineError> {
        Ok(())
    }

    /// Makes all changes atomically.
    fn write(&self, batch: Batch) -> Result<(), EngineError>;

    /// Makes the changes one by one. Much faster than [`Engine::write`], but readers can observe a part of
    /// the changes, and a crash can lose a part.
    fn write_each(&self, batch: Batch) -> Result<(), EngineError> {
        self.write(batch)
    }

    /// Returns when everything written before the call is durable. Concurrent calls run one after another.
    fn flush(&self) -> Result<(), EngineError>;

    /// How long a flush that begins now takes. Only simulated engines use this, because they cannot block a
    /// thread. A real engine blocks the caller of [`Engine::flush`] instead.
    fn busy(&self) -> Duration {
        Duration::ZERO
    }

    /// Whether writes leave work for [`Engine::work_off`]. Otherwise it need not be called.
    fn defers_work(&self) -> bool {
        false
    }

    /// Whether large writes should wait until [`Engine::work_off`] has done more. Does not block.
    fn is_behind(&self) -> bool {
        false
    }

    /// Does a part of the work that earlier writes deferred, and returns how much is left. The node calls
    /// this function repeatedly.
    fn work_off(&self) -> Result<Backlog, EngineError> {
        Ok(Backlog::Nothing)
    }

    /// Reserves disk space for later writes of the engine, in addition to the space that it uses now. Returns
    /// the number of reserved bytes. That can be less than requested, and is 0 if the file system cannot
    /// reserve space. Must not wait for other writes, since the check of the disk space calls it.
    fn set_aside(&self, _bytes: u64) -> u64 {
        0
    }
}
