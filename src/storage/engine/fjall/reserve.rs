//! A file that reserves disk space for the tables that are written when the disk is full.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{FallocateFlags, fallocate};

use quorate_base::env::files::{DiskFiles, Files as _};

use crate::engine::fjall::is_disk_full;

const FILE: &str = crate::engine::RESERVE_FILE;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
/// Space for the list of tables and for the file system, beyond that for the tables.
const MARGIN_BYTES: u64 = 1024 * 1024;

pub(super) struct Reserve {
    file: fs::File,
    directory: PathBuf,
    /// The size that the node has last asked for.
    wanted_bytes: u64,
}

impl Reserve {
    /// Releases what an earlier process has reserved, because other files need the space at a start.
    pub(super) fn open(directory: &Path) -> io::Result<Reserve> {
        Ok(Reserve {
            file: fs::File::create(directory.join(FILE))?,
            directory: directory.to_owned(),
            wanted_bytes: 0,
        })
    }

    /// The free disk space without the reserve; 0 if it is unknown.
    pub(super) fn free_bytes(&self) -> u64 {
        DiskFiles.free_bytes(&self.directory).unwrap_or(0)
    }

    pub(super) fn reserved_bytes(&self) -> u64 {
        self.file.metadata().map_or(0, allocated_bytes)
    }

    /// Reserves this many bytes, or as many as the disk has. Returns their number. Errors only make that number lower.
    pub(super) fn resize(&mut self, bytes: u64) -> u64 {
        self.wanted_bytes = bytes;
        let reserved = self.reserved_bytes();
        if reserved < bytes {
            // Not more than is free: a file system can keep a part without changing the length.
            let more = (bytes - reserved).min(self.free_bytes());
            let _ = fallocate(&self.file, FallocateFlags::empty(), 0, reserved + more);
        } else if reserved / 2 > bytes {
            let _ = self.file.set_len(bytes);
        }
        self.reserved_bytes()
    }

    /// Calls `write`, which needs this much disk space, and releases reserved space for it if the disk has too little.
    /// Another program can take that space first, so this is repeated until nothing is reserved.
    pub(super) fn with_space<T>(
        &mut self,
        bytes: u64,
        mut write: impl FnMut() -> lsm_tree::Result<T>,
    ) -> lsm_tree::Result<T> {
        let bytes = bytes + MARGIN_BYTES;
        let mut missing = bytes.saturating_sub(self.free_bytes());
        loop {
            self.release(missing)?;
            match write() {
                Err(error) if is_disk_full(&error) && self.reserved_bytes() > 0 => missing = bytes,
                written => return written,
            }
        }
    }

    /// Releases what a merge of this size lacks, or returns false. Half of the reserve stays for flushes, and at least enough
    /// for the next one. Call [`Reserve::refill`] afterward.
    pub(super) fn lend(&mut self, bytes: u64, next_flush_bytes: u64) -> io::Result<bool> {
        let missing = (bytes + MARGIN_BYTES).saturating_sub(self.free_bytes());
        let kept = (self.wanted_bytes / 2).max(next_flush_bytes + MARGIN_BYTES);
        if missing > self.reserved_bytes().saturating_sub(kept) {
            return Ok(false);
        }
        self.release(missing).map(|()| true)
    }

    /// Takes lent space back before another program does.
    pub(super) fn refill(&mut self) {
        self.resize(self.wanted_bytes);
    }

    fn release(&mut self, bytes: u64) -> io::Result<()> {
        if bytes == 0 {
            return Ok(());
        }
        self.file.set_len(self.reserved_bytes().saturating_sub(bytes))?;
        // ext4 reuses the blocks only when their release is durable.
        self.file.sync_all()
    }
}

/// The reserved bytes of the engine in this directory, for callers that cannot wait for its [`Reserve`].
pub(super) fn bytes_in(directory: &Path) -> u64 {
    fs::metadata(directory.join(FILE)).map_or(0, allocated_bytes)
}

fn allocated_bytes(file: fs::Metadata) -> u64 {
    (file.blocks() * BLOCK_BYTES).min(file.len())
}
