//! How much disk space the file of a plan leaves free. In a container, the only writable directory is that of the node, which
//! refuses puts below its reserve.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::{fs, io};

use quorate_base::env::files::{DiskFiles, Files as _};

/// The default of `--free-space-reserve-bytes`, for a node that has another directory on the same disk.
const DEFAULT_BYTES: u64 = 256 * 1024 * 1024;
/// A small file system, as in memory, keeps only this fraction (1/n).
const CAPACITY_SHARE: u64 = 10;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

/// The reserve of the node with this data directory, or a default for any other directory.
pub fn reserve_bytes(directory: &Path) -> io::Result<u64> {
    match set_aside_bytes(&directory.join("engine")) {
        0 => Ok(DEFAULT_BYTES.min(DiskFiles.capacity_bytes(directory)? / CAPACITY_SHARE)),
        half => Ok(2 * half),
    }
}

/// A running node allocates half of its reserve: with fjall as a file, and with sled beyond the end of the database.
fn set_aside_bytes(engine: &Path) -> u64 {
    let as_file = fs::metadata(engine.join("reserve")).map(|file| file.len());
    let beyond_end =
        fs::metadata(engine.join("db")).map(|file| (file.blocks() * BLOCK_BYTES).saturating_sub(file.len()));
    as_file.unwrap_or(0).max(beyond_end.unwrap_or(0))
}
