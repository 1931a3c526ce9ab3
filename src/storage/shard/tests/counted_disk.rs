//! An engine and files for a buffer, which count how much they are used.

use std::any::Any;
use std::io;
use std::path::Path;
use std::sync::atomic::AtomicUsize;

use quorate_base::env::files::{DiskFiles, File, Files};

use super::*;

#[derive(Default)]
pub(super) struct Counts {
    /// Gets, scans and the records that scans return.
    pub(super) engine_reads: AtomicUsize,
    pub(super) file_reads: AtomicUsize,
    pub(super) scratch_syncs: AtomicUsize,
}

fn count(counter: &AtomicUsize) {
    counter.fetch_add(1, Ordering::Relaxed);
}

#[derive(Default)]
pub(super) struct CountedDisk {
    engine: MemoryEngine,
    pub(super) counts: Arc<Counts>,
    pub(super) is_full: AtomicBool,
}

impl Engine for CountedDisk {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        count(&self.counts.engine_reads);
        self.engine.get(key)
    }

    fn scan<'a>(
        &'a self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + Send + 'a> {
        count(&self.counts.engine_reads);
        Box::new(self.engine.scan(start, end, reverse).inspect(|_| count(&self.counts.engine_reads)))
    }

    fn write(&self, batch: Batch) -> Result<(), EngineError> {
        self.engine.write(batch)
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.engine.flush()
    }
}

pub(super) fn is_scratch(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "scratch")
}

/// Nothing is really synced, since no test cuts the power.
impl Files for CountedDisk {
    fn create_zeroed(&self, path: &Path, bytes: u64) -> io::Result<Arc<dyn File>> {
        let file = self.create_unsynced(path)?;
        file.write_at(&vec![0; bytes as usize], 0)?;
        file.sync_data()?;
        Ok(file)
    }

    fn create_unsynced(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        DiskFiles.create_unsynced(path)?;
        self.open(path)
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let counts = Arc::clone(&self.counts);
        Ok(Arc::new(CountedFile { file: DiskFiles.open(path)?, is_scratch: is_scratch(path), counts }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        DiskFiles.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        DiskFiles.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        DiskFiles.list(dir)
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        DiskFiles.create_dir_all(dir)
    }

    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        DiskFiles.read(path)
    }

    fn write_atomically(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        DiskFiles.write_atomically(path, content)
    }

    fn free_bytes(&self, _: &Path) -> io::Result<u64> {
        Ok(if self.is_full.load(Ordering::Relaxed) { 0 } else { 1 << 40 })
    }

    fn capacity_bytes(&self, _: &Path) -> io::Result<u64> {
        Ok(1 << 40)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Any + Send + Sync>> {
        DiskFiles.lock(path)
    }
}

struct CountedFile {
    file: Arc<dyn File>,
    is_scratch: bool,
    counts: Arc<Counts>,
}

impl File for CountedFile {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        count(&self.counts.file_reads);
        self.file.read_at(bytes, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.file.write_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.counts.scratch_syncs.fetch_add(usize::from(self.is_scratch), Ordering::Relaxed);
        Ok(())
    }

    fn len(&self) -> io::Result<u64> {
        self.file.len()
    }
}
