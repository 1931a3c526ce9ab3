//! The storage engine on disk: a sled database.
//!
//! This module adds what sled lacks:
//!
//! - **Disk barriers.** sled flushes with `sync_file_range`, which does not flush the disk's cache. In
//!   simulated power cuts, acknowledged data was lost every time. So this file defines that function for the
//!   whole binary, as `fdatasync`, and every start checks that a flush calls it.
//! - **Detection of damage.** sled treats some damage as the end of its log, and then serves older values. So
//!   `inspect.rs` checks the files before sled opens them, and `flush_count.rs` detects that sled has lost a
//!   flush.
//! - **No blobs.** sled stores a record that is longer than a quarter of a segment in a file of its own (a
//!   blob), and never syncs it. Segments are long enough that this does not happen. Engines of earlier
//!   versions have shorter segments, where an index node full of the longest keys can become a blob. Such an
//!   engine fails, and the next start copies it into longer segments (`open.rs`).
//! - **Return of disk space.** sled's file hardly ever shrinks, so it is replaced by a copy (`rewritable.rs`).
//! - **Short reads.** The kernel would read far more than the page that sled needs (`readahead.rs`).
//! - **Detection of deadlocks.** A call that does not end is reported (`hang.rs`).
//!
//! sled's setting `mode` keeps its default value, because this version of sled stores the setting but does
//! not use it.

mod flush_count;
mod garbage;
mod open;
mod readahead;
mod rewritable;

pub(super) use rewritable::RewritableSled;

use std::ops::Deref;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::{fs, io};

use rustix::fs::{FallocateFlags, fallocate};

use quorate_base::codec::layout;

use crate::engine::cursor::Tally;
use crate::engine::disk::DATABASE;
use crate::engine::disk::{OpenError, Options, REMEDY, damaged, io_error};
use crate::engine::hang::Calls;
use crate::engine::sled::flush_count::FlushCount;
use crate::engine::sled::readahead::Readahead;
use crate::engine::{Batch, Engine, EngineError, Pair};

#[allow(unsafe_code)]
mod system {
    //! Replaces the system function that sled calls to flush, and borrows sled's open file.

    use std::fs;
    use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, RawFd};
    use std::os::unix::fs::MetadataExt as _;
    use std::sync::atomic::{AtomicU64, Ordering};

    use quorate_base::injected::is_injected;

    static BARRIERS: AtomicU64 = AtomicU64::new(0);

    /// How often the function below was called.
    pub(super) fn barriers() -> u64 {
        BARRIERS.load(Ordering::SeqCst)
    }

    /// Replaces the system's `sync_file_range` in the whole binary.
    #[unsafe(no_mangle)]
    extern "C" fn sync_file_range(
        file: libc::c_int,
        _start: libc::off64_t,
        _bytes: libc::off64_t,
        _flags: libc::c_uint,
    ) -> libc::c_int {
        BARRIERS.fetch_add(1, Ordering::SeqCst);
        if is_injected("sled-not-synced") {
            return 0;
        }
        // SAFETY: fdatasync accepts any number, and returns EBADF if it is not an open file.
        unsafe { libc::fdatasync(file) }
    }

    /// The descriptor with which sled reads its file. sled does not show it.
    pub(super) struct SledsFile {
        descriptor: RawFd,
        _database: sled::Db,
    }

    impl SledsFile {
        /// `own` is the database's file. Besides sled's descriptor, the process must have no other one for it.
        pub(super) fn find(database: &sled::Db, own: &fs::File) -> Option<SledsFile> {
            let wanted = own.metadata().ok()?;
            let descriptor = fs::read_dir("/proc/self/fd").ok()?.flatten().find_map(|entry| {
                let descriptor: RawFd = entry.file_name().to_str()?.parse().ok()?;
                let found = fs::metadata(entry.path()).ok()?;
                let is_same_file = found.dev() == wanted.dev() && found.ino() == wanted.ino();
                (is_same_file && descriptor != own.as_raw_fd()).then_some(descriptor)
            })?;
            Some(SledsFile { descriptor, _database: database.clone() })
        }
    }

    impl AsFd for SledsFile {
        fn as_fd(&self) -> BorrowedFd<'_> {
            // SAFETY: sled closes its file only when the last handle of the database is dropped, and `self` has one.
            unsafe { BorrowedFd::borrow_raw(self.descriptor) }
        }
    }
}

/// A write flushes after this many bytes of changes, to avoid a deadlock in sled.
///
/// sled writes each full buffer on one of about seven threads. To finish, the thread needs a lock. A writer
/// that waits for a truncation of the file can hold this lock, and the truncation waits for a free thread. So
/// sled blocks forever when as many buffers are being written as there are threads. With this limit, sled's
/// log can take twenty bytes for each byte of changes before that happens.
const UNFLUSHED_BYTES_MAX: usize = 1024 * 1024;

/// sled's directory for blobs.
const BLOBS: &str = "blobs";

/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// A sled database. Every call may block on the disk. After the first failure, all calls fail.
pub struct SledEngine {
    database: sled::Db,
    readahead: Arc<Readahead>,
    blobs: PathBuf,
    poisoned: AtomicBool,
    /// Locked during a flush.
    flush_count: Mutex<FlushCount>,
    /// Whether there are changes since the last flush.
    dirty: AtomicBool,
    unflushed_bytes: AtomicUsize,
    calls: Arc<Calls>,
    /// Declared after all handles of the database, so that it is dropped later.
    file: DatabaseFile,
}

/// sled's file. It is kept open, because a rewrite changes its path.
///
/// When dropped, waits until sled's threads have unlocked the file, so that it can be opened again at once.
/// No other process can hold this lock, because the node has locked its data directory.
struct DatabaseFile(fs::File);

impl DatabaseFile {
    fn open(directory: &Path) -> Result<DatabaseFile, OpenError> {
        let file = fs::File::options().read(true).write(true).open(directory.join(DATABASE));
        file.map(DatabaseFile).map_err(|error| io_error(directory, error))
    }

    /// Its disk space, without the reserved bytes.
    fn used_bytes(&self) -> u64 {
        self.0.metadata().map_or(0, |file| file.len().min(file.blocks() * BLOCK_BYTES))
    }

    /// The number of bytes reserved behind its end.
    fn reserved_bytes(&self) -> u64 {
        self.0.metadata().map_or(0, |file| (file.blocks() * BLOCK_BYTES).saturating_sub(file.len()))
    }

    fn reserve(&self, bytes: u64) -> io::Result<u64> {
        let reserved = self.reserved_bytes();
        if reserved >= bytes {
            return Ok(reserved);
        }

        // The length of the file must not change, because sled uses it. An error is ignored: the disk may
        // have less free space, and some file systems do not support this.
        let _ = fallocate(&self.0, FallocateFlags::KEEP_SIZE, self.0.metadata()?.len(), bytes);
        Ok(self.reserved_bytes())
    }
}

impl Drop for DatabaseFile {
    fn drop(&mut self) {
        let _ = self.0.lock();
    }
}

impl SledEngine {
    /// Opens the database in its own directory, which is created if it is missing.
    pub fn open(directory: &Path, options: &Options) -> Result<SledEngine, OpenError> {
        let (database, flush_count) = open::open(directory, options)?;
        let file = DatabaseFile::open(directory)?;
        let engine = SledEngine {
            readahead: Readahead::turn_off(system::SledsFile::find(&database, &file.0)),
            database,
            blobs: directory.join(BLOBS),
            poisoned: AtomicBool::new(false),
            flush_count: Mutex::new(flush_count),
            dirty: AtomicBool::new(true),
            unflushed_bytes: AtomicUsize::new(0),
            calls: Arc::default(),
            file,
        };
        match engine.has_barrier() {
            Ok(true) => Ok(engine),
            Ok(false) => Err(OpenError::NoBarrier { directory: directory.to_owned() }),
            Err(error) => Err(damaged(directory, error.to_string())),
        }
    }

    /// The calls in progress, to detect one that does not end.
    pub(super) fn calls(&self) -> Arc<Calls> {
        Arc::clone(&self.calls)
    }

    /// Flushes, and returns whether the flush called `fdatasync`.
    fn has_barrier(&self) -> Result<bool, EngineError> {
        let before = system::barriers();
        self.flush()?;
        // From now on, a missing database is detected even after a power cut.
        let synced = self.flush_count().sync();
        synced.map_err(|error| self.poison("sync the flush count", error))?;
        Ok(system::barriers() > before)
    }

    fn check(&self) -> Result<(), EngineError> {
        if self.poisoned.load(Ordering::Acquire) {
            return Err(EngineError::Failed("rejected, because an earlier call failed".to_owned()));
        }
        Ok(())
    }

    fn flush_count(&self) -> MutexGuard<'_, FlushCount> {
        self.flush_count.lock().expect("no holder of the lock panics")
    }

    fn failed(&self, operation: &str, error: sled::Error) -> EngineError {
        match error {
            sled::Error::Corruption { .. } => self.poison(operation, format!("{error}; {REMEDY}")),
            other => self.poison(operation, other),
        }
    }

    fn poison(&self, operation: &str, error: impl std::fmt::Display) -> EngineError {
        self.poisoned.store(true, Ordering::Release);
        EngineError::Failed(format!("{operation}: {error}"))
    }

    /// Counts changes that were written, and flushes if the limit is reached.
    fn maybe_flush(&self, written_bytes: usize) -> Result<(), EngineError> {
        self.dirty.store(true, Ordering::Release);
        let unflushed = self.unflushed_bytes.fetch_add(written_bytes, Ordering::Relaxed) + written_bytes;
        match unflushed >= UNFLUSHED_BYTES_MAX {
            true => self.flush(),
            false => Ok(()),
        }
    }

    /// [`Engine::scan`] for a borrowed or a shared engine.
    fn scan_of<'a>(
        engine: impl Deref<Target = SledEngine> + Send + 'a,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + Send + 'a> {
        if start >= end {
            return Box::new(std::iter::empty());
        }
        if let Err(error) = engine.check() {
            return Box::new(std::iter::once(Err(error)));
        }

        let pairs = engine.database.range(start..end);
        let mut scan = engine.readahead.begin_scan();
        let owned = move |pair: sled::Result<(sled::IVec, sled::IVec)>| {
            scan.count_pair();
            let (key, value) = pair.map_err(|error| engine.failed("scan", error))?;
            garbage::count(key.len() + value.len());
            Ok((key.to_vec(), value.to_vec()))
        };
        if reverse { Box::new(pairs.rev().map(owned)) } else { Box::new(pairs.map(owned)) }
    }

    /// [`Engine::write_each`], which also updates a tally.
    fn write_counted(&self, batch: Batch, tally: &mut Tally) -> Result<(), EngineError> {
        let _call = self.calls.begin("write");
        self.check()?;

        let mut bytes = 0;
        for (key, value) in batch.changes {
            let value_bytes = value.as_ref().map(Vec::len);
            bytes += key.len() + value_bytes.unwrap_or(0);
            let replaced = match value {
                Some(value) => self.database.insert(&key, value),
                None => self.database.remove(&key),
            };
            let replaced = replaced.map_err(|error| self.failed("write", error))?;
            garbage::count(key.len() + value_bytes.unwrap_or(0));
            tally.record_change(&key, replaced.map(|value| value.len()), value_bytes);
        }
        self.maybe_flush(bytes)
    }

    /// Fails if there are blobs, because later flushes would not sync them.
    fn check_blobs(&self) -> Result<(), EngineError> {
        let synced = open::sync_files(&self.blobs).map_err(|error| self.poison("sync blobs", error))?;
        match synced {
            0 => Ok(()),
            _ => Err(self.poison(
                "flush",
                "sled stored a long record as a blob, which it does not sync; restart the node to copy its \
                 engine into longer segments",
            )),
        }
    }
}

impl Engine for SledEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.check()?;
        let value = self.database.get(key);
        let value = value.map_err(|error| self.failed("get", error))?;
        garbage::count(value.as_ref().map_or(0, |value| value.len()));
        Ok(value.map(|value| value.to_vec()))
    }

    fn reads_to_write(&self) -> bool {
        true
    }

    fn scan<'a>(
        &'a self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + Send + 'a> {
        SledEngine::scan_of(self, start, end, reverse)
    }

    fn write(&self, batch: Batch) -> Result<(), EngineError> {
        let _call = self.calls.begin("write");
        self.check()?;
        let mut changes = sled::Batch::default();
        let mut bytes = 0;
        for (key, value) in batch.changes {
            bytes += key.len() + value.as_ref().map_or(0, Vec::len);
            match value {
                Some(value) => changes.insert(key, value),
                None => changes.remove(key),
            }
        }
        let written = self.database.apply_batch(changes);
        written.map_err(|error| self.failed("write", error))?;
        self.maybe_flush(bytes)
    }

    /// A sled batch blocks all readers, and writes two buffers to the disk even if it is short. A single
    /// change does neither.
    fn write_each(&self, batch: Batch) -> Result<(), EngineError> {
        self.write_counted(batch, &mut Tally::default())
    }

    fn flush(&self) -> Result<(), EngineError> {
        let _call = self.calls.begin("flush");
        let mut flush_count = self.flush_count();
        self.check()?;
        self.unflushed_bytes.store(0, Ordering::Relaxed);
        let is_due = self.dirty.swap(false, Ordering::AcqRel);
        if is_due {
            let count = flush_count.increment();
            let stored = self.database.insert(layout::flush_count(), &count.to_be_bytes());
            stored.map_err(|error| self.failed("store the flush count", error))?;
        }
        let flushed = self.database.flush();
        garbage::pass_on();
        flushed.map_err(|error| self.failed("flush", error))?;
        self.check_blobs()?;
        if is_due {
            let written = flush_count.write();
            written.map_err(|error| self.poison("write the flush count", error))?;
        }
        Ok(())
    }

    /// Reserves blocks behind the end of sled's file, where sled writes its next segments. A truncation by
    /// sled releases them, and the next call reserves them again.
    fn set_aside(&self, bytes: u64) -> u64 {
        self.file.reserve(bytes).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests;
