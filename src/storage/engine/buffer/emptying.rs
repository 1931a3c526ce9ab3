//! Moves the changes of layers towards the engine below, and removes the files that are no longer needed. `insertion.rs`
//! decides which changes go where.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;

use quorate_base::env::sync::Locked;
use quorate_base::injected::is_injected;
use quorate_base::types::Timestamp;

use crate::engine::buffer::ended::KeptFile;
use crate::engine::buffer::file::{ReadError, Written};
use crate::engine::buffer::filter::KeyHash;
use crate::engine::buffer::insertion::{
    EmptyingProgress, INSERTED_AT_ONCE, INSERTED_BYTES_AT_ONCE, Insertion, excess, has_many_ended,
};
use crate::engine::buffer::layer::{Changes, Layer, Range, memory_of};
use crate::engine::buffer::opening::record;
use crate::engine::buffer::{BufferedEngine, Layers, file};
use crate::engine::{Batch, Change, Engine, EngineError, IsNeeded};

/// Frozen layers are emptied when there are so many. Waiting for them avoids the insertion of values that are
/// soon replaced.
const LAYERS_GATHERED: usize = 4;
/// How many ended versions go into the engine below at once. Other calls may have to wait that long.
const ENDED_AT_ONCE: usize = 256;
/// Changes that a batch inserts for each of its own while the buffer is nearly full. The last eighth must last for the
/// insertion of the other seven.
const PACE: usize = 8;
/// A value counts as one more change for each so many bytes, as in a portion.
const CHANGE_VALUE_BYTES: usize = INSERTED_BYTES_AT_ONCE / INSERTED_AT_ONCE;
/// The keys that one thread reads before their insertion.
const KEYS_PER_READER: usize = 8;
/// A key list with less than this part of a layer's size is not worth a file.
const SHORT_LIST_PART: usize = 1_024;

/// How much of the merged layer is inserted into the engine below.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    /// What is above its limits.
    Excess,
    Everything,
}

impl BufferedEngine {
    /// Starts to empty all frozen layers with a complete file, or a part of the merged layer; `None` if there is
    /// nothing to do. Layers without a file cannot be emptied yet, because a crash could leave a part of them in the
    /// engine below.
    fn next_insertion(&self, extent: Extent) -> Option<Insertion> {
        let files = self.manifest().content().files.clone();
        let layers = self.layers();
        let mut durable = self.durable_layers(&layers);
        if let Some(last) = self.last_excess_file(&layers, extent) {
            return Some(Insertion::Merged { after: None, last });
        }

        let last = durable.next()?.number;
        let first = layers.emptied.up_to + 1;
        let emptied = files.iter().filter(|file| (first..=last).contains(&file.number));
        let has_many_ended = has_many_ended(emptied);
        let is_load = !has_many_ended && self.durable_bytes(&layers) >= self.layer_bytes();

        // The merged layer would hide the newer values of a load.
        if is_load && let Some(last) = self.last_excess_file(&layers, Extent::Everything) {
            return Some(Insertion::Merged { after: None, last });
        }

        // The next flush needs the reserve, and would overwrite the file while a scan can still read it.
        let keeps_ended = extent == Extent::Excess && !self.reserve.is_used() && has_many_ended;
        let changes = Changes::of(self.durable_layers(&layers), Range::all(keeps_ended));
        Some(Insertion::Frozen { changes, first, last, keeps_ended, is_load })
    }

    /// The last file whose changes must leave the merged layer; `None` if all can stay.
    fn last_excess_file(&self, layers: &Layers, extent: Extent) -> Option<u64> {
        match extent {
            Extent::Everything if layers.merged.bytes() == 0 => None,
            Extent::Everything => Some(layers.emptied.up_to),
            Extent::Excess => layers.excess,
        }
    }

    /// On a full disk, the insertion of the merged layer makes space available.
    pub(super) fn extent(&self) -> Extent {
        if self.reserve.is_used() || self.is_disk_full.load(Ordering::Relaxed) {
            Extent::Everything
        } else {
            Extent::Excess
        }
    }

    /// The frozen layers with a complete file.
    fn durable_layers<'a>(&self, layers: &'a Layers) -> impl Iterator<Item = &'a Arc<Layer>> {
        let last = self.durable.load(Ordering::Acquire);
        layers.frozen.iter().filter(move |layer| layer.number <= last)
    }

    fn durable_bytes(&self, layers: &Layers) -> usize {
        self.durable_layers(layers).map(|layer| layer.bytes()).sum()
    }

    /// Moves some changes towards the engine below. Returns false if there is nothing to do.
    pub(super) fn insert_some(&self, extent: Extent) -> Result<bool, EngineError> {
        let mut insertion = self.insertion();
        self.check()?;

        if insertion.is_none() {
            *insertion = self.next_insertion(extent);
        }
        let Some(current) = insertion.as_mut() else {
            return Ok(false);
        };

        let merged = Arc::clone(&self.layers().merged);
        let portion = current.next(&merged);
        let moved_bytes = portion.merged.iter().chain(&portion.inserted.changes).map(memory_of).sum();
        if let Insertion::Frozen { first, .. } = current {
            merged.add(portion.merged.into_iter().map(|change| (change, *first)));
        }

        self.maybe_prefetch(&portion.inserted.changes);
        // A failure poisons the engine: these changes are lost, so no later ones may be inserted.
        let written = self.below.write_each(portion.inserted);
        written.map_err(|error| self.poison("insert changes of the buffer", error))?;

        self.moved_bytes.fetch_add(moved_bytes, Ordering::Relaxed);
        if portion.is_last {
            self.complete(current)?;
            self.moved_bytes.store(0, Ordering::Relaxed);
            *insertion = None;
        }
        Ok(true)
    }

    /// On a slow disk, reads the keys in parallel before their insertion, since sled would read them one by one.
    /// These reads also detect that the disk is fast again when no gets run, as during a deletion.
    fn maybe_prefetch(&self, changes: &[Change]) {
        if !self.below.reads_to_write() || self.slow_read_time().is_none() {
            return;
        }

        thread::scope(|scope| {
            for changes in changes.chunks(KEYS_PER_READER) {
                let read =
                    move || changes.iter().for_each(|(key, _)| drop(self.get_below(key, KeyHash::of(key))));
                // Without a thread, the insertion reads these keys itself. It also reports an error of the engine.
                let _ = thread::Builder::new().spawn_scoped(scope, read);
            }
        });
    }

    /// Removes the emptied layers, and the files that no change needs any more.
    fn complete(&self, insertion: &Insertion) -> Result<(), EngineError> {
        let layers = self.layers();
        let merged = Arc::clone(&layers.merged);
        let mut kept = layers.kept.to_vec();
        drop(layers);

        let (merged, up_to) = match insertion {
            Insertion::Frozen { first, last, keeps_ended, .. } => {
                if *keeps_ended {
                    let files = self.open_files(*first, *last);
                    kept.extend(files.map_err(|error| self.poison("open a file of the buffer", error))?);
                }
                self.list_keys(*last);
                (merged, *last)
            }
            Insertion::Merged { last, .. } => (Arc::new(merged.without(*last)), self.emptied().up_to),
        };

        let completely = merged.first_file().map_or(up_to, |first| first - 1);
        assert!(up_to >= self.emptied().up_to, "layer {up_to} was emptied after a later one");
        assert!(
            up_to <= self.durable.load(Ordering::Acquire),
            "layer {up_to} was emptied before it was durable"
        );
        assert!(completely <= up_to, "file {completely} would be removed before its layer is emptied");

        let emptied = EmptyingProgress { completely, up_to };
        self.record_and_remove_files(emptied, &kept)?;

        let exceeds_memory = merged.bytes() > self.options.merged_bytes;
        let excess = excess(&self.manifest().content().files, emptied, exceeds_memory);

        let mut layers = self.layers_mut();
        let left = layers.frozen.iter().filter(|layer| layer.number > up_to).count();
        let unneeded = layers.frozen.split_off(left);
        let replaced = std::mem::replace(&mut layers.merged, merged);
        layers.excess = excess;
        layers.emptied = emptied;
        layers.kept = Arc::new(kept);

        // Unlock first, because freeing the memory of the layers takes time.
        drop(layers);
        drop(unneeded);
        drop(replaced);
        Ok(())
    }

    /// Lists the changed keys of the frozen layers up to number `last`.
    fn list_keys(&self, last: u64) {
        let frozen = self.layers().frozen.clone();
        for layer in frozen.iter().rev().filter(|layer| layer.number <= last) {
            self.key_lists.locked().add(layer, &self.scratch, self.layer_bytes() / SHORT_LIST_PART);
        }
    }

    /// The files `first` to `last` that have ended versions.
    fn open_files(&self, first: u64, last: u64) -> Result<Vec<Arc<KeptFile>>, ReadError> {
        let files = self.manifest().content().files.clone();
        let files = files.into_iter().filter(|file| (first..=last).contains(&file.number));
        let with_ended = files.filter(|file| file.ended_bytes > 0);

        let frozen = self.layers().frozen.clone();
        let open = |file: Written| {
            let layer = frozen.iter().find(|layer| layer.number == file.number).map(Arc::as_ref);
            KeptFile::open(&*self.files, &self.directory, file, layer).map(Arc::new)
        };
        with_ended.map(open).collect()
    }

    /// Stores the progress in the engine below, and removes the completely emptied files, except those that are kept.
    fn record_and_remove_files(
        &self,
        emptied: EmptyingProgress,
        kept: &[Arc<KeptFile>],
    ) -> Result<(), EngineError> {
        let failed = |error| self.poison("insert changes of the buffer", error);
        record(&*self.below, emptied).map_err(failed)?;

        let last = emptied.completely;
        if last == self.emptied().completely {
            // A kept file must not become a layer again at the next start. If its slot was cleared meanwhile, its ended
            // versions would stay in the engine below for ever.
            if kept.len() > self.layers().kept.len() && !is_injected("cleared-versions-return") {
                self.below.flush().map_err(failed)?;
            }
            return Ok(());
        }

        // The changes must be durable in the engine below before their files are removed.
        self.below.flush().map_err(failed)?;
        let is_kept = |file: &Written| kept.iter().any(|kept| kept.written.number == file.number);
        self.remove_from_manifest(|file| file.number <= last && !is_kept(file), last)
    }

    /// Removes files from the manifest, and then from the disk.
    fn remove_from_manifest(
        &self,
        is_unneeded: impl Fn(&Written) -> bool,
        removed: u64,
    ) -> Result<(), EngineError> {
        let _call = self.calls.begin("removal of files");
        let mut manifest = self.manifest();
        let unneeded = manifest.content().files.iter().filter(|file| is_unneeded(file));
        let unneeded: Vec<PathBuf> =
            unneeded.map(|written| self.directory.join(file::name(written.number))).collect();

        let changed = manifest.change(|content| {
            content.removed = removed;
            content.files.retain(|file| !is_unneeded(file));
        });
        drop(manifest);
        changed.map_err(|error| self.poison("remove files from the buffer's manifest", error))?;

        for path in unneeded {
            let removed = self.reserve.remove(&*self.files, &path);
            removed.map_err(|error| self.poison("remove a file of the buffer", error))?;
        }
        Ok(())
    }

    /// The first kept file, if no reader needs its versions or if there are too many.
    pub(super) fn unneeded_file(&self, up_to: Timestamp) -> Option<Arc<KeptFile>> {
        let layers = self.layers();
        let first = layers.kept.first()?;
        let is_unneeded = first.written.ended_up_to <= up_to || layers.kept.len() > self.options.kept_files;
        if is_unneeded { Some(Arc::clone(first)) } else { None }
    }

    /// Inserts the ended versions of a kept file that are needed into the engine below, and removes the file.
    pub(super) fn forget_file(&self, kept: &KeptFile, is_needed: IsNeeded<'_>) -> Result<(), EngineError> {
        let needed =
            kept.needed(is_needed).map_err(|error| self.poison("read a file of the buffer", error))?;

        // Hold the lock until the end, since no other insertion may change the list of kept files.
        let _insertion = self.insertion();
        self.check()?;

        for pairs in needed.chunks(ENDED_AT_ONCE) {
            let changes = pairs.iter().map(|(key, value)| (key.clone(), Some(value.clone()))).collect();
            let written = self.below.write_each(Batch { changes });
            written.map_err(|error| self.poison("insert ended versions of the buffer", error))?;
        }
        if !needed.is_empty() {
            let flushed = self.below.flush();
            flushed.map_err(|error| self.poison("insert ended versions of the buffer", error))?;
        }

        let mut layers = self.layers_mut();
        let left = layers.kept.iter().filter(|other| other.written.number != kept.written.number);
        layers.kept = Arc::new(left.map(Arc::clone).collect());
        let completely = layers.emptied.completely;
        drop(layers);

        // The merged layer can still need the file. Then it is removed later.
        let number = kept.written.number;
        self.remove_from_manifest(|file| file.number == number && number <= completely, completely)
    }

    /// Frees the reserve if a kept file occupies it, because the next flush on a full disk needs it. This can
    /// happen after a start, which keeps all emptied files with ended versions.
    pub(super) fn release_reserve(&self) -> Result<(), EngineError> {
        let kept = Arc::clone(&self.layers().kept);
        let path = |kept: &KeptFile| self.directory.join(file::name(kept.written.number));
        let in_reserve = kept.iter().find(|kept| self.reserve.is_used_by(&path(kept)));
        if let Some(kept) = in_reserve {
            self.forget_file(kept, &|_| true)?;
        }
        Ok(())
    }

    pub(super) fn is_insertion_due(&self) -> bool {
        let extent = self.extent();
        let layers = self.layers();
        let durable = || self.durable_layers(&layers);

        // Insertion makes the reserve available again.
        let is_needed = extent == Extent::Everything && durable().next().is_some();
        is_needed
            || self.last_excess_file(&layers, extent).is_some()
            || durable().count() >= LAYERS_GATHERED
            || self.durable_bytes(&layers) >= self.layer_bytes()
    }

    /// While the buffer is nearly full, a batch inserts more changes than it adds. Memory is freed only at the end of an
    /// insertion, so a full buffer would stop all writes for many seconds. A leader's large writes wait before that
    /// ([`Engine::is_behind`]), but those of a follower or a snapshot do not.
    pub(super) fn keep_pace(&self, batch: &Batch) -> Result<(), EngineError> {
        let is_nearly_full = || self.layers().bytes() >= self.options.bytes - self.layer_bytes() / 2;
        if !is_nearly_full() {
            return Ok(());
        }

        // Short batches share a portion.
        let value_bytes: usize =
            batch.changes.iter().filter_map(|(_, value)| value.as_ref()).map(Vec::len).sum();
        let owed = (batch.changes.len() + value_bytes / CHANGE_VALUE_BYTES) * PACE;
        let earlier = self.paced_changes.fetch_add(owed, Ordering::Relaxed) % INSERTED_AT_ONCE;

        for _ in 0..(earlier + owed) / INSERTED_AT_ONCE {
            if !is_nearly_full() || !self.insert_some(self.extent())? {
                break;
            }
        }
        Ok(())
    }

    /// Inserts layers until the buffer is below its limit.
    pub(super) fn wait_for_memory(&self) -> Result<(), EngineError> {
        while self.layers().bytes() >= self.options.bytes {
            if self.insert_some(self.extent())? {
                continue;
            }

            // Only layers with a file can be emptied, and none is left.
            match self.flush() {
                // The node accepts no more log entries now, so it applies only those that it has.
                Err(EngineError::NoSpace) => return Ok(()),
                flushed => flushed?,
            }
        }
        Ok(())
    }
}
