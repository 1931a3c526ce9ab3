//! Counts the changes that a node makes to its disk, and ends the node at a chosen step. A step is one write
//! or flush of the engine, or one change of the log files. A crash can happen between two steps.

use std::any::Any;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use quorate::engine::{Batch, Engine, EngineError, KeySpan, MemoryEngine, Pair, RunSizes, TableDrop, Tables};
use quorate::env::files::{File, Files};
use quorate::env::rng::Randomness;
use quorate::testkit::disk::CrashDisk;
use tokio_util::sync::CancellationToken;

/// The step counter of a node until its end. Steps are executed one at a time, so that none is in progress
/// after the end.
#[derive(Default)]
pub struct Steps {
    count: Mutex<Count>,
    end: CancellationToken,
}

#[derive(Default)]
struct Count {
    /// Whether counting has started.
    counts: bool,
    done: u64,
    /// The node ends instead of executing this step.
    last: Option<u64>,
}

impl Steps {
    /// Starts counting. The node ends instead of executing step `last`, which counts from 0.
    pub fn count_until(&self, last: Option<u64>) {
        *self.lock() = Count { counts: true, done: 0, last };
    }

    /// The number of executed steps.
    pub fn done(&self) -> u64 {
        self.lock().done
    }

    /// Ends the node. No step is in progress when this function returns.
    pub fn end(&self) {
        let _count = self.lock();
        self.end.cancel();
    }

    /// A token that is cancelled when the node ends.
    pub fn ended(&self) -> CancellationToken {
        self.end.clone()
    }

    fn run_step<T>(&self, step: impl FnOnce() -> T) -> Option<T> {
        let mut count = self.lock();
        if count.counts && count.last == Some(count.done) {
            self.end.cancel();
        }
        if self.end.is_cancelled() {
            return None;
        }
        count.done += u64::from(count.counts);
        Some(step())
    }

    fn run_read<T>(&self, read: impl FnOnce() -> T) -> Option<T> {
        (!self.end.is_cancelled()).then(read)
    }

    fn lock(&self) -> MutexGuard<'_, Count> {
        self.count.lock().expect("nothing panics in a step")
    }
}

fn ended_error() -> EngineError {
    EngineError::Failed("the node has ended".to_owned())
}

/// An engine that counts its changes as steps.
pub struct SteppedEngine {
    pub engine: Arc<MemoryEngine>,
    pub steps: Arc<Steps>,
    /// Maximum duration of a flush.
    pub flush_ms: u64,
}

impl Engine for SteppedEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        let found = self.steps.run_read(|| self.engine.get(key));
        found.ok_or_else(ended_error)?
    }

    fn scan<'a>(
        &'a self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Box<dyn Iterator<Item = Result<(Vec<u8>, Vec<u8>), EngineError>> + Send + 'a> {
        let found = self.steps.run_read(|| self.engine.scan(start, end, reverse));
        found.unwrap_or_else(|| Box::new(std::iter::once(Err(ended_error()))))
    }

    fn write(&self, batch: Batch) -> Result<(), EngineError> {
        let written = self.steps.run_step(|| self.engine.write(batch));
        written.ok_or_else(ended_error)?
    }

    fn flush(&self) -> Result<(), EngineError> {
        let flushed = self.steps.run_step(|| self.engine.flush());
        flushed.ok_or_else(ended_error)?
    }

    fn tables(&self) -> Option<&dyn Tables> {
        self.engine.tables().map(|_| self as &dyn Tables)
    }

    /// The disks with the longest flushes also read slowly.
    fn slow_read_time(&self) -> Option<Duration> {
        (self.flush_ms > 100).then_some(Duration::from_millis(1))
    }

    fn busy(&self) -> Duration {
        Duration::from_millis(Randomness.below(self.flush_ms + 1))
    }
}

impl Tables for SteppedEngine {
    fn run_sizes(&self) -> RunSizes {
        self.engine.run_sizes()
    }

    fn write_run(&self, pairs: Vec<Pair>) -> Result<(), EngineError> {
        self.steps.run_step(|| self.engine.write_run(pairs)).ok_or_else(ended_error)?
    }

    fn is_unused(&self, span: &KeySpan) -> Result<bool, EngineError> {
        self.steps.run_read(|| self.engine.is_unused(span)).ok_or_else(ended_error)?
    }

    fn has_table_in(&self, spans: &[KeySpan]) -> bool {
        self.engine.has_table_in(spans)
    }

    /// The drop of a node that has ended never ends.
    fn begin_drop(&self, spans: Vec<KeySpan>) -> TableDrop {
        self.steps.run_step(|| self.engine.begin_drop(spans)).unwrap_or_default()
    }
}

/// A disk that counts its changes as steps.
pub struct SteppedFiles {
    pub disk: CrashDisk,
    pub steps: Arc<Steps>,
}

impl SteppedFiles {
    fn run_step<T>(&self, step: impl FnOnce(&CrashDisk) -> io::Result<T>) -> io::Result<T> {
        let taken = self.steps.run_step(|| step(&self.disk));
        taken.ok_or_else(|| io::Error::other(ended_error()))?
    }

    fn run_read<T>(&self, read: impl FnOnce(&CrashDisk) -> io::Result<T>) -> io::Result<T> {
        let found = self.steps.run_read(|| read(&self.disk));
        found.ok_or_else(|| io::Error::other(ended_error()))?
    }

    fn stepped(&self, file: Arc<dyn File>) -> Arc<dyn File> {
        let steps = Arc::clone(&self.steps);
        Arc::new(SteppedFile { file, steps })
    }
}

impl Files for SteppedFiles {
    fn create_zeroed(&self, path: &Path, bytes: u64) -> io::Result<Arc<dyn File>> {
        let file = self.run_step(|disk| disk.create_zeroed(path, bytes))?;
        Ok(self.stepped(file))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = self.run_read(|disk| disk.open(path))?;
        Ok(self.stepped(file))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.run_step(|disk| disk.rename(from, to))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.run_step(|disk| disk.remove(path))
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.run_read(|disk| disk.list(dir))
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.run_step(|disk| disk.sync_dir(dir))
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.run_read(|disk| disk.create_dir_all(dir))
    }

    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        self.run_read(|disk| disk.read(path))
    }

    fn write_atomically(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        self.run_step(|disk| disk.write_atomically(path, content))
    }

    fn capacity_bytes(&self, dir: &Path) -> io::Result<u64> {
        self.run_read(|disk| disk.capacity_bytes(dir))
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        self.run_read(|disk| disk.free_bytes(dir))
    }

    fn busy(&self) -> Duration {
        self.disk.busy()
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.run_read(|disk| disk.lock(path))
    }
}

struct SteppedFile {
    file: Arc<dyn File>,
    steps: Arc<Steps>,
}

impl File for SteppedFile {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        let read = self.steps.run_read(|| self.file.read_at(bytes, offset));
        read.ok_or_else(|| io::Error::other(ended_error()))?
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let written = self.steps.run_step(|| self.file.write_at(bytes, offset));
        written.ok_or_else(|| io::Error::other(ended_error()))?
    }

    fn sync_data(&self) -> io::Result<()> {
        let synced = self.steps.run_step(|| self.file.sync_data());
        synced.ok_or_else(|| io::Error::other(ended_error()))?
    }

    fn len(&self) -> io::Result<u64> {
        let length = self.steps.run_read(|| self.file.len());
        length.ok_or_else(|| io::Error::other(ended_error()))?
    }
}
