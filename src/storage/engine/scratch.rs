//! Scratch files: they hold what does not fit into memory and can be computed again.
//!
//! They are never synced, and a start removes them. So does a disk that fills, so every read of one can fail. A file is open
//! only during a call, and needs no share of the limit of open files.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{io, mem};

use tracing::warn;

use quorate_base::env::files::Files;
use quorate_base::env::sync::Locked;

const SUFFIX: &str = ".scratch";
/// New files must leave so many times the size of all scratch files free, above the node's reserve.
const SPARE_TIMES: u64 = 3;

/// The scratch files of a node.
pub struct Scratch {
    files: Arc<dyn Files>,
    directory: PathBuf,
    usage: Mutex<Usage>,
}

#[derive(Default)]
struct Usage {
    last_number: u64,
    /// The bytes of each file, by its number.
    sizes: BTreeMap<u64, u64>,
    /// The free space below which the node refuses puts.
    reserve_bytes: u64,
}

impl Usage {
    fn bytes(&self) -> u64 {
        self.sizes.values().sum()
    }
}

/// One file. Dropping it removes the file.
pub(crate) struct ScratchFile {
    scratch: Arc<Scratch>,
    number: u64,
}

impl Scratch {
    /// Removes the scratch files that an earlier process has left in the directory.
    pub(crate) fn open(files: Arc<dyn Files>, directory: &Path) -> io::Result<Arc<Scratch>> {
        for name in files.list(directory)? {
            if name.ends_with(SUFFIX) {
                files.remove(&directory.join(name))?;
            }
        }
        Ok(Arc::new(Scratch { files, directory: directory.to_owned(), usage: Mutex::default() }))
    }

    /// Writes a new file. `None`: the disk has too little space, or has failed.
    pub(crate) fn write(self: &Arc<Self>, content: &[u8]) -> Option<ScratchFile> {
        let number = self.allocate(content.len() as u64)?;
        let file = ScratchFile { scratch: Arc::clone(self), number };

        let path = self.path(number);
        if let Err(error) = self.files.create_unsynced(&path).and_then(|new| new.write_at(content, 0)) {
            warn!(path = %path.display(), %error, "scratch file not written; late watches and backups may be slower");
            return None;
        }
        Some(file)
    }

    /// Removes all files if they are larger than the free space above the reserve. So they never make the node refuse puts.
    pub(crate) fn protect_reserve(&self, free_bytes: u64, reserve_bytes: u64) {
        let mut usage = self.usage.locked();
        usage.reserve_bytes = reserve_bytes;
        if usage.bytes() <= free_bytes.saturating_sub(reserve_bytes) {
            return;
        }

        let removed = mem::take(&mut usage.sizes);
        drop(usage);
        removed.into_keys().for_each(|number| self.remove(number));
    }

    /// The number of a new file, if there is room for it.
    fn allocate(&self, bytes: u64) -> Option<u64> {
        let free_bytes = self.files.free_bytes(&self.directory).ok()?;
        let mut usage = self.usage.locked();
        let spare_bytes = free_bytes.saturating_sub(usage.reserve_bytes).saturating_sub(bytes);
        if spare_bytes < SPARE_TIMES * (usage.bytes() + bytes) {
            return None;
        }

        let number = usage.last_number + 1;
        usage.last_number = number;
        usage.sizes.insert(number, bytes);
        Some(number)
    }

    fn remove(&self, number: u64) {
        // The file may be gone already. After another error, the next start removes it.
        let _ = self.files.remove(&self.path(number));
    }

    fn path(&self, number: u64) -> PathBuf {
        self.directory.join(format!("{number:016x}{SUFFIX}"))
    }
}

impl ScratchFile {
    pub(crate) fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.scratch.files.open(&self.scratch.path(self.number))?.read_at(bytes, offset)
    }
}

impl Drop for ScratchFile {
    fn drop(&mut self) {
        self.scratch.usage.locked().sizes.remove(&self.number);
        self.scratch.remove(self.number);
    }
}
