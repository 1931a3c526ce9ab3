//! The storage engine for large nodes: the LSM tree of fjall (the library `lsm-tree`).
//!
//! Changes collect in memory. A flush writes them to a **table**, a sorted file that never changes, and then replaces
//! the list of tables atomically. A thread merges tables (`compaction.rs`).
//!
//! fjall's journal and its workers are deliberately not used. The files of the buffer already are a journal. fjall would
//! treat a damaged record as the end of its journal, and would stop permanently when a compaction finds the disk full.
//!
//! This module adds what the library lacks:
//!
//! - **Detection of damage** in the list of tables (`open.rs`). The library checks each block of a table when it reads it.
//! - **Reserved disk space** for flushes (`reserve.rs`).
//! - **A full disk and a brake** for tables that are added or dropped as a whole (`tables.rs`).
//! - **A quick stop** during a compaction (`hooks.rs`).

mod compaction;
mod hooks;
mod open;
mod plan;
mod reserve;
mod tables;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::JoinHandle;
use std::{fmt, io, thread};

use lsm_tree::{
    AbstractTree as _, AnyTree, Guard as _, IterGuardImpl, SeqNo, SequenceNumberCounter, TableId,
};

use quorate_base::env::sync::Locked as _;

use crate::engine::cursor::Tally;
use crate::engine::disk::{DATABASE, DiskEngine, OpenError, Options, REMEDY, RewriteError, io_error};
use crate::engine::fjall::hooks::MergeHooks;
use crate::engine::fjall::open::{Compressed, TABLES};
use crate::engine::fjall::plan::Unfinished;
use crate::engine::fjall::reserve::Reserve;
use crate::engine::hang::Calls;
use crate::engine::{Batch, Engine, EngineError, KeySpan, Pair, TableDrop, Tables};

/// A write flushes when the changes in memory have this size.
const UNFLUSHED_BYTES_MAX: u64 = 32 * 1024 * 1024;
/// Reads see the newest value of each key, so no older one is ever kept.
const NEWEST: SeqNo = SeqNo::MAX;

/// An LSM tree. Every call may block on the disk. After the first failure, all calls fail.
///
/// A batch survives a crash as a whole, but readers can observe a part of it. The buffer in front hides that.
pub struct FjallEngine {
    shared: Arc<Shared>,
    /// `None` only while the engine is dropped.
    compactor: Option<JoinHandle<()>>,
    /// The count in progress.
    tally: Mutex<Tally>,
}

/// Lets a small tree stand for a large one, in tests and benchmarks.
#[derive(Debug, Clone, Copy)]
pub struct Model {
    /// Divides the sizes of flushes, tables and levels, and the pauses of flushes.
    pub divisor: u32,
    /// The most free disk space that the large tree has.
    pub free_bytes_max: u64,
}

impl Model {
    const REAL: Model = Model { divisor: 1, free_bytes_max: u64::MAX };

    /// The size that these bytes stand for.
    fn enlarge(self, bytes: u64) -> u64 {
        bytes.saturating_mul(self.divisor.into())
    }

    fn shrink(self, bytes: u64) -> u64 {
        bytes / u64::from(self.divisor)
    }
}

/// What the engine shares with the thread that compacts. A thread takes the locks in the order of the fields.
struct Shared {
    tree: AnyTree,
    /// The directory of the tree.
    path: PathBuf,
    /// Locked during a compaction.
    compacting: Mutex<Unfinished>,
    /// Locked while tables are added to the first level.
    reserve: Mutex<Reserve>,
    /// Numbers the changes. Locked during a batch, so that a flush has all of it or nothing.
    numbers: Mutex<SequenceNumberCounter>,
    /// The tables of runs that have failed. The next compaction removes their files before it begins.
    failed_runs: Mutex<Vec<TableId>>,
    /// For the thread that compacts. Limited by the slot ranges that are being cleared.
    drops: Mutex<Vec<(Vec<KeySpan>, TableDrop)>>,
    cache_bytes: u64,
    /// The first failure.
    failure: OnceLock<String>,
    hooks: MergeHooks,
    model: Model,
    calls: Arc<Calls>,
}

impl FjallEngine {
    /// Opens the tree in its own directory, which is created if it is missing.
    pub fn open(directory: &Path, options: &Options) -> Result<FjallEngine, OpenError> {
        FjallEngine::open_with(directory, options, Compressed::LowerLevels, Model::REAL)
    }

    /// Like [`FjallEngine::open`], with smaller sizes.
    pub fn open_model(directory: &Path, options: &Options, model: Model) -> Result<FjallEngine, OpenError> {
        FjallEngine::open_with(directory, options, Compressed::LowerLevels, model)
    }

    /// Like [`FjallEngine::open`], to fill the tree with a copy of another engine.
    pub(super) fn open_for_copy(directory: &Path, options: &Options) -> Result<FjallEngine, OpenError> {
        FjallEngine::open_with(directory, options, Compressed::AllLevels, Model::REAL)
    }

    fn open_with(
        directory: &Path,
        options: &Options,
        compressed: Compressed,
        model: Model,
    ) -> Result<FjallEngine, OpenError> {
        let hooks = MergeHooks::new(directory.join(DATABASE).join(TABLES));
        let (tree, numbers) = open::open(directory, options, compressed, &hooks)?;
        let reserve = Reserve::open(directory).map_err(|error| io_error(directory, error))?;
        let shared = Arc::new(Shared {
            tree,
            path: directory.join(DATABASE),
            compacting: Mutex::default(),
            reserve: Mutex::new(reserve),
            numbers: Mutex::new(numbers),
            failed_runs: Mutex::default(),
            drops: Mutex::default(),
            cache_bytes: options.cache_bytes,
            failure: OnceLock::new(),
            hooks,
            model,
            calls: Arc::default(),
        });
        let compacting = Arc::clone(&shared);
        let compactor = thread::Builder::new().name("compaction".to_owned());
        let compactor = compactor.spawn(move || compacting.compact_until_closed());
        let compactor = compactor.map_err(|error| io_error(directory, error))?;
        Ok(FjallEngine { shared, compactor: Some(compactor), tally: Mutex::default() })
    }

    /// The number of tables in each level, from the first one on.
    pub fn table_counts(&self) -> Vec<usize> {
        self.shared.tree.current_version().iter_levels().map(|level| level.table_count()).collect()
    }

    fn wake_compactor(&self) {
        self.compactor.iter().for_each(|compactor| compactor.thread().unpark());
    }

    /// The calls in progress, to detect one that does not end.
    pub(super) fn calls(&self) -> Arc<Calls> {
        Arc::clone(&self.shared.calls)
    }
}

impl Drop for FjallEngine {
    /// Ends the compaction in progress, so that the directory can be opened again at once.
    fn drop(&mut self) {
        self.shared.hooks.close();
        if let Some(compactor) = self.compactor.take() {
            compactor.thread().unpark();
            // A panic was reported when it happened.
            let _ = compactor.join();
        }
    }
}

impl Shared {
    fn check(&self) -> Result<(), EngineError> {
        match self.failure.get() {
            Some(failure) => Err(EngineError::Failed(failure.clone())),
            None => Ok(()),
        }
    }

    fn poison(&self, operation: &str, error: impl fmt::Display) -> EngineError {
        EngineError::Failed(self.failure.get_or_init(|| format!("{operation}: {error}")).clone())
    }

    fn failed(&self, operation: &str, error: lsm_tree::Error) -> EngineError {
        match open::system_error(error) {
            Ok(error) => self.poison(operation, error),
            Err(damage) => self.poison(operation, format!("{damage}; {REMEDY}")),
        }
    }

    /// Writes the changes in memory to tables. Uses reserved space if the disk has no other.
    fn write_tables(&self) -> Result<(), EngineError> {
        let _call = self.calls.begin("flush");
        let mut reserve = self.reserve.locked();
        self.check()?;
        let sealed_bytes = self.seal(&self.numbers.locked(), &reserve)?;
        self.flush_sealed(sealed_bytes, &mut reserve)
    }

    /// Begins a new memtable. Returns the size of the old one, unless it is empty.
    fn seal(&self, numbers: &SequenceNumberCounter, reserve: &Reserve) -> Result<Option<u64>, EngineError> {
        self.maybe_overlap_last_flush(numbers, reserve).map_err(|error| self.failed("flush", error))?;
        Ok(self.tree.rotate_memtable().map(|sealed| sealed.size()))
    }

    fn flush_sealed(&self, sealed_bytes: Option<u64>, reserve: &mut Reserve) -> Result<(), EngineError> {
        let Some(bytes) = sealed_bytes else {
            return Ok(());
        };
        let written = reserve.with_space(bytes, || self.tree.flush(&self.tree.get_flush_lock(), NEWEST));
        written.map(drop).map_err(|error| self.failed("flush", error))
    }

    /// The library moves a table that overlaps no other down as it is. So ascending keys would fill a large tree with the small
    /// tables of flushes. If each flush repeats a key of the one before, the library merges them.
    fn maybe_overlap_last_flush(
        &self,
        numbers: &SequenceNumberCounter,
        reserve: &Reserve,
    ) -> lsm_tree::Result<()> {
        if self.tree.active_memtable().is_empty() || self.table_bytes(reserve) == plan::TABLE_BYTES_MIN {
            return Ok(());
        }
        let list = self.tree.current_version();
        let Some(newest) = list.iter_tables().max_by_key(|table| table.get_highest_seqno()) else {
            return Ok(());
        };

        let key = newest.metadata.key_range.max().clone();
        match self.tree.get(&key, NEWEST)? {
            Some(value) => self.tree.insert(key, value, numbers.next()),
            None => self.tree.remove(key, numbers.next()),
        };
        Ok(())
    }
}

fn is_disk_full(error: &lsm_tree::Error) -> bool {
    matches!(error, lsm_tree::Error::Io(error) if error.kind() == io::ErrorKind::StorageFull)
}

impl DiskEngine for FjallEngine {
    fn file_bytes(&self) -> u64 {
        self.shared.tree.disk_space()
    }

    /// Each count reads the engine again, since a write does not know the value that it replaces.
    fn count_some(&self, bytes_max: u64) -> Result<Option<u64>, EngineError> {
        let mut tally = self.tally.locked();
        if tally.cursor.is_at_end() || tally.bytes > bytes_max {
            return Ok(Some(std::mem::take(&mut *tally).bytes));
        }
        tally.add_slice(self)?;
        Ok(None)
    }

    /// One compaction does it all, and cannot be stopped. So the caller must know that the copy is small and fits.
    fn rewrite_some(&self, _free_bytes_min: u64) -> Result<bool, RewriteError> {
        self.shared.write_tables()?;
        if self.shared.compact_everything()? { Ok(true) } else { Err(RewriteError::NoSpace) }
    }
}

impl Engine for FjallEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.shared.check()?;
        let value = self.shared.tree.get(key, NEWEST).map_err(|error| self.shared.failed("get", error))?;
        Ok(value.map(|value| value.to_vec()))
    }

    fn scan<'a>(
        &'a self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + Send + 'a> {
        if start >= end {
            return Box::new(std::iter::empty());
        }
        if let Err(error) = self.shared.check() {
            return Box::new(std::iter::once(Err(error)));
        }
        let pairs = self.shared.tree.range(start..end, NEWEST, None);
        let owned = |pair: IterGuardImpl| match pair.into_inner() {
            Ok((key, value)) => Ok((key.to_vec(), value.to_vec())),
            Err(error) => Err(self.shared.failed("scan", error)),
        };
        if reverse { Box::new(pairs.rev().map(owned)) } else { Box::new(pairs.map(owned)) }
    }

    fn write(&self, batch: Batch) -> Result<(), EngineError> {
        self.shared.check()?;
        let tree = &self.shared.tree;
        let mut unflushed_bytes = 0;
        let numbers = self.shared.numbers.locked();
        for (key, value) in batch.changes {
            (_, unflushed_bytes) = match value {
                Some(value) => tree.insert(key, value, numbers.next()),
                None => tree.remove(key, numbers.next()),
            };
        }
        drop(numbers);
        if self.shared.model.enlarge(unflushed_bytes) >= UNFLUSHED_BYTES_MAX { self.flush() } else { Ok(()) }
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.shared.wait_for_compactions()?;
        self.shared.write_tables()?;
        self.wake_compactor();
        Ok(())
    }

    fn tables(&self) -> Option<&dyn Tables> {
        Some(self)
    }

    /// A flush or a merge can use the reserve for seconds. It keeps its size then, and the next call changes it.
    fn set_aside(&self, bytes: u64) -> u64 {
        match self.shared.reserve.try_lock() {
            Ok(mut reserve) => reserve.resize(bytes),
            Err(_) => {
                reserve::bytes_in(self.shared.path.parent().expect("the tree is in the engine's directory"))
            }
        }
    }
}
