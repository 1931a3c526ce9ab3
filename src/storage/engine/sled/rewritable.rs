//! A sled engine that replaces its files by a copy while it serves.
//!
//! A cursor copies the pairs in key order. A change of a key that it has passed goes to both engines. Slices and changes take
//! one lock, so the engines are equal when the cursor reaches the end. Still under that lock, the copy is flushed and the
//! directories are exchanged durably, as in `rewrite.rs`. So after a crash, the engine's directory has everything that was
//! flushed, and the other one can be removed.
//!
//! Reads use the old engine until the exchange, and scans keep it until they end. A failure of the copy fails no write.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, RwLock, RwLockReadGuard};
use std::time::Duration;
use std::{mem, thread};

use tracing::warn;

use quorate_base::codec::layout;
use quorate_base::env::files::{DiskFiles, Files as _};
use quorate_base::env::sync::Locked as _;
use quorate_base::injected::is_injected;

use crate::engine::cursor::{Cursor, Tally};
use crate::engine::disk::{DiskEngine, OpenError, Options, RewriteError};
use crate::engine::exchange::{checked_copy_path, exchange, remove_copies, sync_parent};
use crate::engine::hang::Calls;
use crate::engine::sled::{BLOBS, SledEngine, open};
use crate::engine::{Batch, Change, Engine, EngineError, Pair};

/// The copy reserves this much behind its end, because sled cannot handle a disk that another program fills.
const COPY_RESERVE_BYTES: u64 = 4 * 1024 * 1024;
/// What sled usually writes for each byte of a change.
const WRITTEN_PER_BYTE: u64 = 3;
/// How long a step waits if scans still use the old engine.
const SCAN_WAIT: Duration = Duration::from_millis(10);

/// A thread takes the locks in the order of the fields.
pub(in crate::engine) struct RewritableSled {
    directory: PathBuf,
    options: Options,
    observers: Mutex<Observers>,
    /// The old engine after the exchange. Closing it takes long, so no reader may be the last owner.
    replaced: Mutex<Option<Arc<SledEngine>>>,
    /// The space that the old engine has reserved, until its files are removed.
    inherited_bytes: Mutex<u64>,
    current: RwLock<Arc<SledEngine>>,
}

/// What must get each change. Locked during a write.
#[derive(Default)]
struct Observers {
    tally: Tally,
    copy: Option<GrowingCopy>,
}

/// Without a failure, it equals the engine in all keys that the cursor has passed.
struct GrowingCopy {
    engine: SledEngine,
    path: PathBuf,
    cursor: Cursor,
    free_bytes_min: u64,
    failure: Option<RewriteError>,
}

impl RewritableSled {
    pub(in crate::engine) fn open(directory: &Path, options: &Options) -> Result<RewritableSled, OpenError> {
        Ok(RewritableSled {
            directory: directory.to_owned(),
            options: options.clone(),
            observers: Mutex::default(),
            replaced: Mutex::default(),
            inherited_bytes: Mutex::default(),
            current: RwLock::new(Arc::new(SledEngine::open(directory, options)?)),
        })
    }

    /// The calls in progress, also those of later copies.
    pub(in crate::engine) fn calls(&self) -> Arc<Calls> {
        self.read_current().calls()
    }

    fn read_current(&self) -> RwLockReadGuard<'_, Arc<SledEngine>> {
        self.current.read().expect("no holder of the lock panics")
    }

    /// For long calls, which must not delay the exchange: reads would wait behind it.
    fn current(&self) -> Arc<SledEngine> {
        Arc::clone(&self.read_current())
    }

    fn copy_some(&self, free_bytes_min: u64) -> Result<(), RewriteError> {
        let mut observers = self.observers.locked();
        let Some(mut copy) = observers.copy.take() else {
            observers.copy = Some(self.create_copy(free_bytes_min)?);
            return Ok(());
        };
        if let Some(failure) = copy.failure {
            return Err(failure);
        }
        if copy.cursor.is_at_end() {
            return self.replace_by(copy.engine);
        }

        copy.add_slice(&self.current())?;
        observers.copy = Some(copy);
        Ok(())
    }

    fn create_copy(&self, free_bytes_min: u64) -> Result<GrowingCopy, RewriteError> {
        remove_copies(&self.directory).map_err(copy_failed)?;
        check_space(&self.directory, free_bytes_min.saturating_add(COPY_RESERVE_BYTES))?;

        let path = checked_copy_path(&self.directory).map_err(copy_failed)?;
        let mut engine = SledEngine::open(&path, &self.options).map_err(copy_failed)?;
        engine.calls = self.calls();
        // A flush does not cover sled's small files.
        open::sync_files(&path).map_err(copy_failed)?;
        Ok(GrowingCopy { engine, path, cursor: Cursor::default(), free_bytes_min, failure: None })
    }

    /// No write may happen meanwhile.
    fn replace_by(&self, mut copy: SledEngine) -> Result<(), RewriteError> {
        // After a failed write, the engines can differ.
        self.current().check()?;
        copy.flush().map_err(copy_failed)?;
        exchange(&self.directory).map_err(copy_failed)?;
        // If this fails, a power cut can leave either engine, so neither may change any more.
        sync_parent(&self.directory)
            .map_err(|error| self.current().poison("sync the data directory", error))?;

        copy.blobs = self.directory.join(BLOBS);
        let mut replaced = self.replaced.locked();
        let mut inherited = self.inherited_bytes.locked();
        *inherited = self.current().file.reserved_bytes();
        let mut current = self.current.write().expect("no holder of the lock panics");
        *replaced = Some(mem::replace(&mut current, Arc::new(copy)));
        Ok(())
    }

    /// Closes and removes the engine that has the name of the copy.
    fn remove_other_engine(&self) {
        let copy = self.observers.locked().copy.take();
        let replaced = self.replaced.locked().take();
        drop((copy, replaced));

        // After a failure, it is uncertain which engine has that name on the disk.
        if self.current().check().is_ok()
            && let Err(error) = remove_copies(&self.directory)
        {
            warn!(%error, "cannot remove a copy of the engine; the next start tries again");
        }
        *self.inherited_bytes.locked() = 0;
    }
}

impl GrowingCopy {
    fn add_slice(&mut self, original: &SledEngine) -> Result<(), RewriteError> {
        let pairs = self.cursor.next_slice(original)?.into_iter();
        // Each engine counts its own flushes.
        let flush_count = layout::flush_count();
        self.write(
            pairs.filter(|(key, _)| *key != flush_count).map(|(key, value)| (key, Some(value))).collect(),
        )
    }

    fn follow(&mut self, batch: &Batch) {
        if self.failure.is_none() && !is_injected("rewrite-misses-writes") {
            let passed = batch.changes.iter().filter(|(key, _)| self.cursor.has_passed(key));
            self.failure = self.write(passed.cloned().collect()).err();
        }
    }

    fn write(&self, changes: Vec<Change>) -> Result<(), RewriteError> {
        let bytes: usize =
            changes.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Vec::len)).sum();
        let needed = COPY_RESERVE_BYTES + WRITTEN_PER_BYTE * bytes as u64;
        let missing = needed.saturating_sub(self.engine.file.reserved_bytes());
        check_space(&self.path, self.free_bytes_min.saturating_add(missing))?;

        self.engine.set_aside(needed);
        self.engine.write_each(Batch { changes }).map_err(copy_failed)
    }
}

fn check_space(directory: &Path, bytes: u64) -> Result<(), RewriteError> {
    if DiskFiles.free_bytes(directory).map_err(copy_failed)? < bytes {
        return Err(RewriteError::NoSpace);
    }
    Ok(())
}

fn copy_failed(error: impl Display) -> RewriteError {
    RewriteError::Copy(error.to_string())
}

impl DiskEngine for RewritableSled {
    fn file_bytes(&self) -> u64 {
        self.current().file.used_bytes()
    }

    /// Reads the engine only once. Afterwards, the writes keep the count right.
    fn count_some(&self, bytes_max: u64) -> Result<Option<u64>, EngineError> {
        let tally = &mut self.observers.locked().tally;
        if tally.cursor.is_at_end() || tally.bytes > bytes_max {
            return Ok(Some(tally.bytes));
        }
        tally.add_slice(&*self.current())?;
        Ok(None)
    }

    fn rewrite_some(&self, free_bytes_min: u64) -> Result<bool, RewriteError> {
        let owners_of_old = self.replaced.locked().as_ref().map(Arc::strong_count);
        match owners_of_old {
            None => self.copy_some(free_bytes_min).inspect_err(|_| self.remove_other_engine())?,
            Some(1) => self.remove_other_engine(),
            Some(_) => thread::park_timeout(SCAN_WAIT),
        }
        Ok(owners_of_old == Some(1))
    }

    fn cancel_rewrite(&self) {
        self.remove_other_engine();
    }

    fn has_copy(&self) -> bool {
        self.observers.locked().copy.is_some()
    }

    /// Setting the same length again releases the space. sled must not extend the file meanwhile, and even its reads can.
    fn release_reserve(&self) -> Result<(), EngineError> {
        let mut current = self.current.write().expect("no holder of the lock panics");
        let Some(unused) = Arc::get_mut(&mut current) else {
            return Ok(());
        };

        unused.flush()?;
        let file = &unused.file.0;
        let released = file.metadata().and_then(|metadata| file.set_len(metadata.len()));
        released.map_err(|error| unused.poison("release reserved space", error))
    }
}

impl Engine for RewritableSled {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.read_current().get(key)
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
        SledEngine::scan_of(self.current(), start, end, reverse)
    }

    fn write(&self, batch: Batch) -> Result<(), EngineError> {
        let mut observers = self.observers.locked();
        observers.copy.iter_mut().for_each(|copy| copy.follow(&batch));
        // A batch of sled does not return the replaced values.
        observers.tally = Tally::default();
        self.current().write(batch)
    }

    fn write_each(&self, batch: Batch) -> Result<(), EngineError> {
        let mut observers = self.observers.locked();
        observers.copy.iter_mut().for_each(|copy| copy.follow(&batch));
        self.current().write_counted(batch, &mut observers.tally)
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.current().flush()
    }

    /// The reserve of the old engine counts until it is released. The disk would otherwise seem full for a moment.
    fn set_aside(&self, bytes: u64) -> u64 {
        let inherited = self.inherited_bytes.locked();
        *inherited
            + self.current().set_aside(bytes.saturating_sub(*inherited).max(bytes.min(COPY_RESERVE_BYTES)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::process::Command;

    use super::*;
    use crate::engine::cursor::KEYS_END;
    use crate::engine::rewrite::{Wanted, prepare};

    const KEYS: u16 = 400;

    /// An engine with three slices of data, and the pairs that it must have.
    struct Checked {
        engine: RewritableSled,
        model: BTreeMap<Vec<u8>, Vec<u8>>,
        rounds: u16,
        home: tempfile::TempDir,
    }

    impl Checked {
        fn new() -> Checked {
            let home = tempfile::tempdir().unwrap();
            let engine = RewritableSled::open(&home.path().join("engine"), &Options::default()).unwrap();
            let mut checked = Checked { engine, model: BTreeMap::new(), rounds: 0, home };
            checked.write((0..KEYS).map(|number| (number, Some(vec![0; 3_500]))));
            checked
        }

        fn write(&mut self, changes: impl Iterator<Item = (u16, Option<Vec<u8>>)>) {
            let key = |number: u16| [&[0x10], &number.to_be_bytes()[..]].concat();
            let changes: Vec<Change> = changes.map(|(number, value)| (key(number), value)).collect();
            for (key, value) in changes.clone() {
                self.model.remove(&key);
                self.model.extend(value.map(|value| (key, value)));
            }
            self.engine.write_each(Batch { changes }).unwrap();
            self.engine.flush().unwrap();
        }

        /// Adds, replaces and removes keys on both sides of each cursor.
        fn change(&mut self) {
            self.rounds += 1;
            let round = self.rounds;
            let value =
                |number: u16| (!number.is_multiple_of(3)).then(|| vec![round as u8; usize::from(number)]);
            self.write((round..KEYS + 50).step_by(23).map(|number| (number, value(number))));
        }

        fn is_in(&self, engine: &dyn Engine) -> bool {
            engine.scan(&[0x10], KEYS_END, false).map(Result::unwrap).eq(self.model.clone())
        }

        /// Starts from the files as a killed node would leave them.
        fn survives_a_crash(&self) -> bool {
            let image = tempfile::tempdir().unwrap();
            let copied =
                Command::new("cp").arg("-r").arg(self.home.path().join(".")).arg(image.path()).status();
            assert!(copied.unwrap().success());

            let directory = image.path().join("engine");
            prepare(&directory, Wanted::default(), &Options::default()).unwrap();
            self.is_in(&SledEngine::open(&directory, &Options::default()).unwrap())
        }

        fn has_copy(&self) -> bool {
            self.home.path().join("engine.copy").exists()
        }
    }

    #[test]
    fn a_crash_after_any_step_of_a_rewrite_under_writes_loses_nothing() {
        let mut checked = Checked::new();
        let mut is_done = false;
        while !is_done {
            is_done = checked.engine.rewrite_some(0).unwrap();
            assert!(checked.survives_a_crash(), "a crash after step {} loses data", checked.rounds);
            checked.change();
            assert!(checked.is_in(&checked.engine), "step {}", checked.rounds);
        }
        assert!(checked.rounds >= 6 && !checked.has_copy());
    }

    #[test]
    fn a_scan_keeps_the_old_engine_until_it_ends() {
        let checked = Checked::new();
        let scan = checked.engine.scan(&[0x10], KEYS_END, false);
        assert!((0..10).all(|_| !checked.engine.rewrite_some(0).unwrap()));

        assert!(scan.map(Result::unwrap).eq(checked.model.clone()));
        assert!(checked.engine.rewrite_some(0).unwrap());
    }

    #[test]
    fn a_copy_without_space_fails_no_write_and_is_removed() {
        let mut checked = Checked::new();
        let set_minimum = |checked: &Checked, bytes| {
            checked.engine.observers.locked().copy.as_mut().unwrap().free_bytes_min = bytes;
        };
        assert!((0..2).all(|_| !checked.engine.rewrite_some(0).unwrap()));
        set_minimum(&checked, u64::MAX);
        checked.change();
        set_minimum(&checked, 0);
        checked.change();

        assert!(matches!(checked.engine.rewrite_some(0), Err(RewriteError::NoSpace)));
        assert!(!checked.has_copy());
        while !checked.engine.rewrite_some(0).unwrap() {}
        assert!(checked.survives_a_crash());
    }

    #[test]
    fn the_count_of_bytes_follows_writes_during_and_after_the_counting() {
        let mut checked = Checked::new();
        while checked.engine.count_some(u64::MAX).unwrap().is_none() {
            checked.change();
        }

        let pairs = checked.engine.scan(&[], KEYS_END, false).map(Result::unwrap);
        let bytes: usize = pairs.map(|(key, value)| key.len() + value.len()).sum();
        assert_eq!(checked.engine.count_some(u64::MAX).unwrap(), Some(bytes as u64));
    }
}
