//! A buffer in memory in front of the storage engine. sled needs a long time for each batch, even for a short
//! one.
//!
//! A **layer** is a map of changes in memory. The buffer has one active layer, which receives all writes,
//! older frozen layers, and the merged layer with the oldest changes. The **engine below** is the one that
//! finally stores the changes: sled or fjall, on a real node.
//!
//! ```text
//! write       adds the changes to the active layer, and freezes it when it is full
//! flush       freezes the active layer and writes frozen layers to files   (storing.rs)
//! work_off    empties frozen layers: the values of changing keys go into the merged layer, ended versions stay in the
//!             file (ended.rs), and everything else goes into the engine below. When the merged layer is too large, the
//!             keys that have not changed for the longest time follow. Removes the files that are no longer needed
//!             (emptying.rs), and lists the changed keys (key_lists.rs)
//! tables      adds and drops whole tables of fjall, without the layers   (tables.rs)
//! open        reads the remaining files into the merged layer and frozen layers
//! ```
//!
//! **Changing keys** have one value that is replaced again and again, such as the newest version of a user's key
//! (`layout::is_changing`). In the merged layer, a new value only replaces the one before. So a key that changes
//! all the time is never inserted into the engine below. A **load** is the exception: full layers that replace few values, as
//! from an import or a new replica. The merged layer would only copy its keys twice more, so it is emptied and left out.
//!
//! A read checks the layers from the newest to the oldest, and then the engine below. Only a scan of ended versions
//! also reads the files. These rules keep it correct:
//!
//! - A batch is in one layer. A layer becomes durable as a whole, when the manifest lists its file.
//! - Layers are emptied in the order in which they were written. This is not atomic, so after a crash the engine
//!   below may have a part of a layer. A file is kept until the engine below has all its changes, except those
//!   that a later file replaces, and until no reader can request its ended versions. After the next start, the same
//!   changes are inserted again.
//! - Changes leave a layer only when they are in the merged layer or in the engine below. A scan keeps its
//!   layers until it ends, because its scan of the engine below may have read ahead before a layer was
//!   emptied. So keys are never removed from a merged layer: a copy without them replaces it.
//! - A layer keeps removals of keys as changes, because the engine below may have an older value.
//! - Several layers are emptied together. So a value that was replaced or removed in the meantime is not
//!   written to the engine below.
//!
//! **Full disk.** The node then rejects puts, but everything else continues (`server/health/space.rs`). So the
//! buffer reserves space for one file (`reserve.rs`), and the engine below reserves space for the changes in
//! the buffer. If a layer has too many changes for the reserve, it stays in memory and the flush fails with
//! [`EngineError::NoSpace`]. The node then keeps its log and retries.
//!
//! **Lost files.** The engine below stores how far the files were emptied (`EmptyingProgress`). A start compares this
//! with the manifest, and so detects that one of the two is missing or older than the other.

mod file;
mod filter;
mod emptying;
mod ended;
mod key;
mod key_lists;
mod layer;
mod insertion;
mod manifest;
mod opening;
mod read_times;
mod reserve;
mod storing;
mod tables;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

use quorate_base::codec::layout::Slot;
use quorate_base::env::file_shares::KEPT_FILES_MAX;
use quorate_base::env::files::{DiskFiles, Files, copying_file_system};
use quorate_base::env::read_delay::ReadDelay;
use quorate_base::env::sync::Locked;
use quorate_base::types::Timestamp;

use crate::engine::buffer::emptying::Extent;
use crate::engine::buffer::ended::{EndedVersions, KeptFile};
use crate::engine::buffer::filter::KeyHash;
use crate::engine::buffer::insertion::{EmptyingProgress, Insertion, excess};
use crate::engine::buffer::key_lists::KeyLists;
use crate::engine::buffer::layer::{Changes, Layer, Range};
use crate::engine::buffer::manifest::Manifest;
use crate::engine::buffer::opening::{open_kept, open_manifest, read_layers};
use crate::engine::buffer::read_times::ReadTimes;
use crate::engine::buffer::reserve::Reserve;
use crate::engine::delayed::DelayedEngine;
use crate::engine::disk::{DiskEngine, EngineKind, OpenError, Options as DiskOptions, io_error, sibling};
use crate::engine::hang::Calls;
use crate::engine::overlay::Merged;
use crate::engine::scratch::Scratch;
use crate::engine::{
    Backlog, Batch, ChangedKeys, ChangedRange, EndedRange, Engine, EngineError, IsNeeded, Pair, Tables, hang,
};

/// The buffer has memory for this many full layers. A full layer is frozen.
const LAYERS_PER_BUFFER: usize = 4;
/// With this many frozen layers, a flush first empties them, because each read checks all layers.
const LAYERS_MAX: usize = 16;
/// Disk space that the engine below needs for each byte in the buffer.
const INSERTION_SPACE: u64 = 3;

/// The sizes of a buffer, unless the reserved disk space is too small.
const BYTES_MIN: u64 = 4 * 1024 * 1024;
const BYTES_MAX: u64 = 64 * 1024 * 1024;
/// The largest batch: the changes of a request.
const BATCH_BYTES_MAX: usize = 4 * 1024 * 1024;

/// Limits of the buffer.
#[derive(Debug, Clone)]
pub struct Options {
    /// Memory for the active layer and frozen layers. When it is full, writes wait until some are emptied.
    pub bytes: usize,
    /// Memory for the merged layer.
    pub merged_bytes: usize,
    /// Limit of the files kept open for their ended versions. Above it, the oldest is removed early.
    pub kept_files: usize,
}

impl Options {
    /// A buffer whose insertion leaves a quarter of the reserved disk space, so that a node whose disk fills
    /// suddenly can still insert what it has accepted.
    pub fn within(reserved_bytes: u64, merged_bytes: u64) -> Options {
        let bytes = (reserved_bytes / (INSERTION_SPACE + 1)).clamp(BYTES_MIN, BYTES_MAX);
        Options { bytes: bytes as usize, merged_bytes: merged_bytes as usize, ..Options::default() }
    }
}

impl Default for Options {
    fn default() -> Options {
        Options { bytes: BYTES_MAX as usize, merged_bytes: BYTES_MAX as usize, kept_files: KEPT_FILES_MAX }
    }
}

/// An engine with a buffer in front of it. After the first failure, all calls fail.
pub struct BufferedEngine {
    below: Arc<dyn Engine>,
    /// The same engine, if it is sled or fjall.
    disk_engine: Option<Arc<dyn DiskEngine>>,
    read_times: ReadTimes,
    files: Arc<dyn Files>,
    directory: PathBuf,
    options: Options,
    layers: RwLock<Layers>,
    /// Locked while a layer is written to its file. A thread that needs both locks takes `insertion` first.
    manifest: Mutex<Manifest>,
    /// The number of the last layer with a complete file.
    durable: AtomicU64,
    insertion: Mutex<Option<Insertion>>,
    /// The memory of the changes that the present insertion has moved. It is freed only at the end.
    moved_bytes: AtomicUsize,
    /// Counts the changes that batches have to insert.
    paced_changes: AtomicUsize,
    reserve: Reserve,
    scratch: Arc<Scratch>,
    /// The changed keys of emptied layers. A layer gets its list before it is removed.
    key_lists: Mutex<KeyLists>,
    /// The last result of [`Engine::set_aside`].
    set_aside: AtomicU64,
    /// Whether the last flush found no disk space.
    lacks_space: AtomicBool,
    /// Whether the disk is full. Then no change stays in the merged layer, since its insertion needs reserved space.
    is_disk_full: AtomicBool,
    /// The first failure.
    failure: OnceLock<String>,
    calls: Arc<Calls>,
}

struct Layers {
    /// Receives all writes.
    active: Arc<Layer>,
    /// Newest first.
    frozen: VecDeque<Arc<Layer>>,
    /// The values of changing keys from layers before the frozen ones.
    merged: Arc<Layer>,
    /// If the merged layer is above its limits: its changes in files up to this one must leave it.
    excess: Option<u64>,
    emptied: EmptyingProgress,
    /// Files with the ended versions of emptied layers, oldest first.
    kept: Arc<Vec<Arc<KeptFile>>>,
}

impl Layers {
    fn newest_first(&self) -> impl Iterator<Item = &Arc<Layer>> {
        std::iter::once(&self.active).chain(&self.frozen).chain(std::iter::once(&self.merged))
    }

    /// Memory for the active layer and frozen layers.
    fn bytes(&self) -> usize {
        self.active.bytes() + self.frozen.iter().map(|layer| layer.bytes()).sum::<usize>()
    }
}

impl BufferedEngine {
    /// Opens the buffer in its own directory, which is created if it is missing.
    pub fn open(
        below: Arc<dyn Engine>,
        files: Arc<dyn Files>,
        directory: &Path,
        options: &Options,
    ) -> Result<BufferedEngine, OpenError> {
        let (manifest, emptied) = open_manifest(&*below, &*files, directory)?;
        let (merged, frozen) = read_layers(&*files, directory, manifest.content(), emptied)?;
        let scratch =
            Scratch::open(Arc::clone(&files), directory).map_err(|error| io_error(directory, error))?;

        // A layer is frozen after the batch that fills it, so it can exceed its size by one batch.
        let layer_bytes = options.bytes / LAYERS_PER_BUFFER;
        let reserve_bytes = layer_bytes + layer_bytes.min(BATCH_BYTES_MAX);
        let listed: Vec<String> =
            manifest.content().files.iter().map(|written| file::name(written.number)).collect();
        let reserve = Reserve::open(&*files, directory, reserve_bytes as u64, &listed);
        let reserve = reserve.map_err(|error| io_error(directory, error))?;

        let durable = manifest.content().last;
        let excess = excess(&manifest.content().files, emptied, merged.bytes() > options.merged_bytes);
        let kept = open_kept(&*files, directory, manifest.content(), emptied)?;
        let layers = Layers {
            active: Arc::new(Layer::new(durable + 1)),
            frozen,
            merged: Arc::new(merged),
            excess,
            emptied,
            kept: Arc::new(kept),
        };

        let buffer = BufferedEngine {
            below,
            disk_engine: None,
            read_times: ReadTimes::new(),
            files,
            directory: directory.to_owned(),
            options: options.clone(),
            layers: RwLock::new(layers),
            manifest: Mutex::new(manifest),
            durable: AtomicU64::new(durable),
            insertion: Mutex::default(),
            moved_bytes: AtomicUsize::new(0),
            paced_changes: AtomicUsize::new(0),
            reserve,
            scratch,
            key_lists: Mutex::default(),
            set_aside: AtomicU64::new(u64::MAX),
            lacks_space: AtomicBool::new(false),
            is_disk_full: AtomicBool::new(false),
            failure: OnceLock::new(),
            calls: Arc::default(),
        };
        buffer.release_reserve().map_err(|error| io_error(directory, io::Error::other(error)))?;
        Ok(buffer)
    }

    /// Opens the engine of a node: the engine in `directory`, and its buffer next to it. A new one is sled.
    pub fn on_disk(
        directory: &Path,
        below: &DiskOptions,
        options: &Options,
    ) -> Result<BufferedEngine, OpenError> {
        let (below, calls) = EngineKind::of(directory)?.unwrap_or_default().open(directory, below)?;
        if let Some(file_system) = copying_file_system(directory) {
            warn!(
                directory = %directory.display(),
                file_system,
                "this file system needs free space to overwrite a file, so the node can end when the disk is full; use \
                 ext4 or XFS"
            );
        }

        let buffer = beside(directory);
        let buffered = BufferedEngine::open(below.clone(), Arc::new(DiskFiles), &buffer, options)?;
        Ok(BufferedEngine { calls, disk_engine: Some(below), ..buffered })
    }

    /// The engine below, if the buffer was opened with [`BufferedEngine::on_disk`].
    pub fn disk_engine(&self) -> Option<Arc<dyn DiskEngine>> {
        self.disk_engine.clone()
    }

    /// The number of the last complete file.
    pub fn last_file(&self) -> u64 {
        self.durable.load(Ordering::Acquire)
    }

    /// Inserts some changes of the files up to `last` into the engine below. Returns true when all are there.
    /// Without this, an idle buffer would keep its removals, and the engine below the removed pairs.
    pub fn insert_some_up_to(&self, last: u64) -> Result<bool, EngineError> {
        // Frozen layers take the usual way, which leaves their ended versions in the files.
        if self.emptied().up_to < last && self.insert_some(self.extent())? {
            return Ok(false);
        }
        Ok(self.emptied().completely >= last || !self.insert_some(Extent::Everything)?)
    }

    /// Injects slow reads into the engine below.
    pub fn with_read_delay(self, delay: ReadDelay) -> BufferedEngine {
        BufferedEngine { below: Arc::new(DelayedEngine { engine: self.below, delay }), ..self }
    }

    /// Starts to monitor the engine. Calls `fail` if a call does not end, because the disk does not respond
    /// or sled has a deadlock.
    pub fn watch(&self, fail: impl Fn(String) + Send + 'static) -> io::Result<()> {
        hang::watch(&self.calls, fail)
    }

    fn check(&self) -> Result<(), EngineError> {
        match self.failure.get() {
            Some(failure) => {
                Err(EngineError::Failed(format!("rejected, because an earlier call failed: {failure}")))
            }
            None => Ok(()),
        }
    }

    /// Makes all later calls fail. Returns the first failure, which may be an earlier one.
    fn poison(&self, operation: &str, error: impl Display) -> EngineError {
        let failure = format!("{operation}: {error}");
        EngineError::Failed(self.failure.get_or_init(|| failure).clone())
    }

    fn layers(&self) -> RwLockReadGuard<'_, Layers> {
        self.layers.read().expect("no holder of the lock panics")
    }

    fn layers_mut(&self) -> RwLockWriteGuard<'_, Layers> {
        self.layers.write().expect("no holder of the lock panics")
    }

    fn manifest(&self) -> MutexGuard<'_, Manifest> {
        self.manifest.lock().expect("no holder of the lock panics")
    }

    fn insertion(&self) -> MutexGuard<'_, Option<Insertion>> {
        self.insertion.lock().expect("no holder of the lock panics")
    }

    fn get_below(&self, key: &[u8], hash: KeyHash) -> Result<Option<Vec<u8>>, EngineError> {
        let began = Instant::now();
        let value = self.below.get(key);
        self.read_times.add(hash, began.elapsed());
        value
    }

    fn layer_bytes(&self) -> usize {
        self.options.bytes / LAYERS_PER_BUFFER
    }

    /// The number of the last frozen layer.
    fn last_frozen(&self) -> u64 {
        self.layers().active.number - 1
    }

    /// How far the files were emptied. Changes after the space of files has become available.
    fn emptied(&self) -> EmptyingProgress {
        self.layers().emptied
    }

    fn frozen_count(&self) -> usize {
        self.layers().frozen.len()
    }

    /// Freezes the active layer if it has at least `bytes_min` bytes, and replaces it by a new one. Returns the
    /// number of the last frozen layer.
    fn freeze(&self, bytes_min: usize) -> u64 {
        let mut layers = self.layers_mut();
        let last = layers.active.number;
        if layers.active.bytes() < bytes_min {
            return last - 1;
        }

        let frozen = std::mem::replace(&mut layers.active, Arc::new(Layer::new(last + 1)));
        layers.frozen.push_front(frozen);
        last
    }
}

/// The directory of the buffer in front of the engine in `directory`.
pub fn beside(directory: &Path) -> PathBuf {
    sibling(directory, ".buffer")
}

impl Engine for BufferedEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.check()?;

        let hash = KeyHash::of(key);
        let found = self.layers().newest_first().find_map(|layer| layer.get(key, hash));
        match found {
            Some(value) => Ok(value),
            None => self.get_below(key, hash),
        }
    }

    fn slow_read_time(&self) -> Option<Duration> {
        self.read_times.slow_mean().max(self.below.slow_read_time())
    }

    fn has_in_memory(&self, key: &[u8]) -> bool {
        let hash = KeyHash::of(key);
        self.read_times.is_recent(hash) || self.layers().newest_first().any(|layer| layer.has(key, hash))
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
        if let Err(error) = self.check() {
            return Box::new(std::iter::once(Err(error)));
        }

        // Start with the layers, because a layer can be inserted and removed at any time.
        let changes = Changes::of(self.layers().newest_first(), Range::between(start, end, reverse));
        let below = self.below.scan(start, end, reverse);
        if changes.is_empty() { below } else { Box::new(Merged::new(below, changes, reverse)) }
    }

    fn scan_ended<'a>(
        &'a self,
        range: &EndedRange,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + Send + 'a> {
        if range.start >= range.end {
            return Box::new(std::iter::empty());
        }
        if let Err(error) = self.check() {
            return Box::new(std::iter::once(Err(error)));
        }

        let layers = self.layers();
        let changes = Changes::of(layers.newest_first(), Range::between(&range.start, &range.end, false));
        let kept = Arc::clone(&layers.kept);
        drop(layers);

        // Scan the engine below last. If a file was already removed, its needed versions are there.
        let below = self.below.scan(&range.start, &range.end, false);
        Box::new(Merged::new(EndedVersions::of(&kept, below, range), changes, false))
    }

    fn changed_keys(&self, range: &ChangedRange) -> Option<ChangedKeys> {
        if range.start >= range.end {
            return Some(ChangedKeys::default());
        }

        let layers = self.layers();
        let unlisted: Vec<Arc<Layer>> = layers.frozen.iter().chain([&layers.active]).cloned().collect();
        drop(layers);

        // The lists come last, because a layer can be emptied in between.
        let key_lists = self.key_lists.locked().clone();
        key_lists.find(&unlisted, range).unwrap_or_else(|error| {
            warn!(%error, "a list of changed keys is lost; late watches and backups scan all keys instead");
            self.key_lists.locked().forget(Timestamp::MAX);
            None
        })
    }

    fn tables(&self) -> Option<&dyn Tables> {
        self.below.tables().map(|_| self as &dyn Tables)
    }

    fn scratch(&self) -> Option<&Arc<Scratch>> {
        Some(&self.scratch)
    }

    fn forget_ended(&self, up_to: Timestamp, is_needed: IsNeeded<'_>) -> Result<(), EngineError> {
        self.key_lists.locked().set_unneeded(up_to);
        while let Some(kept) = self.unneeded_file(up_to) {
            self.forget_file(&kept, is_needed)?;
        }
        Ok(())
    }

    fn forget_unused_slots(
        &self,
        is_used: &dyn Fn(Slot) -> bool,
        is_needed: IsNeeded<'_>,
    ) -> Result<(), EngineError> {
        let files = Arc::clone(&self.layers().kept);
        let mut unused = files.iter().filter(|kept| kept.is_nearly_unused(is_used));
        unused.try_for_each(|kept| self.forget_file(kept, is_needed))
    }

    fn write(&self, batch: Batch) -> Result<(), EngineError> {
        self.check()?;
        self.keep_pace(&batch)?;
        self.wait_for_memory()?;

        // The layer cannot be frozen while `layers` is locked.
        let layers = self.layers();
        layers.active.write(batch);
        let is_full = layers.active.bytes() >= self.layer_bytes();
        drop(layers);

        // `freeze` checks the size again, because another write may have frozen the layer meanwhile.
        if is_full {
            self.freeze(self.layer_bytes());
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), EngineError> {
        while self.frozen_count() >= LAYERS_MAX && self.insert_some(Extent::Excess)? {}

        // Without disk space, this fails before another layer is frozen.
        self.store_up_to(self.last_frozen())?;

        // A minimum of one byte: an empty layer needs no file.
        let last = self.freeze(1);
        self.store_up_to(last)
    }

    fn busy(&self) -> Duration {
        self.below.busy()
    }

    fn defers_work(&self) -> bool {
        true
    }

    /// From a half full buffer on, large writes may add half of what an insertion has moved. So they continue steadily
    /// while it runs, and leave the last quarter of the buffer to small writes.
    fn is_behind(&self) -> bool {
        let allowed = (self.moved_bytes.load(Ordering::Relaxed) / 2).min(self.layer_bytes());
        self.layers().bytes() >= self.options.bytes / 2 + allowed
    }

    fn work_off(&self) -> Result<Backlog, EngineError> {
        match self.store_up_to(self.last_frozen()) {
            // The next call tries again.
            Ok(()) | Err(EngineError::NoSpace) => {}
            Err(error) => return Err(error),
        }

        if self.insertion().is_some() || self.is_insertion_due() {
            self.insert_some(self.extent())?;
        }

        if self.insertion().is_none() && !self.is_insertion_due() {
            return Ok(Backlog::Nothing);
        }

        let free_bytes = self.options.bytes.saturating_sub(self.layers().bytes());
        Ok(if free_bytes <= self.layer_bytes() {
            Backlog::Urgent
        } else if free_bytes <= self.options.bytes / 2 {
            Backlog::Much
        } else {
            Backlog::Some
        })
    }

    /// The engine below also reserves space for the insertion of the buffer. Insertion can need less than that,
    /// but while the disk is full, the result does not rise: the log could not store the entries that the node
    /// would then accept.
    fn set_aside(&self, bytes: u64) -> u64 {
        self.reserve.maybe_create(&*self.files);

        let in_memory: usize = self.layers().newest_first().map(|layer| layer.bytes()).sum();
        let for_insertion = INSERTION_SPACE * in_memory as u64;
        let reserved = self.below.set_aside(bytes + for_insertion);

        let free_bytes = self.files.free_bytes(&self.directory).unwrap_or(u64::MAX);
        // The node sets half of its reserve aside.
        self.scratch.protect_reserve(free_bytes, bytes.saturating_mul(2));

        let is_full = free_bytes < bytes;
        self.is_disk_full.store(is_full, Ordering::Relaxed);

        let available_max = if self.lacks_space.load(Ordering::Relaxed) {
            0
        } else if is_full {
            self.set_aside.load(Ordering::Relaxed)
        } else {
            bytes
        };
        let available = reserved.saturating_sub(for_insertion).min(available_max);
        self.set_aside.store(available, Ordering::Relaxed);
        available
    }
}
