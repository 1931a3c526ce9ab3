//! Counts flushes, to detect that sled has lost one.
//!
//! A flush stores its number in the database, and afterwards in a file next to it. If the database has a
//! lower number than the file when it is opened, flushed data was lost.
//!
//! The file is not synced after each flush. A killed process loses nothing by that. After a power cut, the
//! file may be older than the database, but never newer.

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::{fs, io};

use crate::engine::disk::{OpenError, damaged, io_error};

/// The name of the file in the engine's directory.
pub(super) const FILE: &str = "flushes";

/// The number of flushes since the engine was created.
pub(super) struct FlushCount {
    count: u64,
    file: fs::File,
}

impl FlushCount {
    /// Opens the file, or creates it. Fails if the count in the database is lower than the one in the file.
    pub(super) fn open(directory: &Path, in_database: u64) -> Result<FlushCount, OpenError> {
        let file = open_file(directory).map_err(|error| io_error(directory, error))?;
        let in_file =
            read(&file).map_err(|reason| damaged(directory, format!("the file {FILE}: {reason}")))?;
        if in_database < in_file {
            let reason = format!(
                "flushed data was lost: the last flush was flush {in_file}, but sled has only the data up to \
                 flush {in_database}"
            );
            return Err(damaged(directory, reason));
        }
        Ok(FlushCount { count: in_database, file })
    }

    /// Counts a new flush and returns its number.
    pub(super) fn increment(&mut self) -> u64 {
        self.count += 1;
        self.count
    }

    /// Writes the count to the file, without a sync.
    pub(super) fn write(&self) -> io::Result<()> {
        let mut bytes = self.count.to_be_bytes().to_vec();
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        self.file.write_all_at(&bytes, 0)
    }

    /// Makes the file durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

fn open_file(directory: &Path) -> io::Result<fs::File> {
    let mut options = fs::File::options();
    let options = options.read(true).write(true).create(true).truncate(false);
    let file = options.open(directory.join(FILE))?;
    fs::File::open(directory)?.sync_all()?;
    Ok(file)
}

/// The count in the file; 0 if none was written yet.
fn read(file: &fs::File) -> Result<u64, String> {
    let metadata = file.metadata().map_err(|error| error.to_string())?;
    if metadata.len() == 0 {
        return Ok(0);
    }
    let mut bytes = [0; 12];
    file.read_exact_at(&mut bytes, 0).map_err(|error| error.to_string())?;
    // After a power cut, the file may have its length but not its content.
    if bytes == [0; 12] {
        return Ok(0);
    }
    let (count, checksum) = bytes.split_at(8);
    if crc32c::crc32c(count).to_be_bytes() != checksum {
        return Err("its checksum is wrong".to_owned());
    }
    Ok(u64::from_be_bytes(count.try_into().expect("split_at returned eight bytes")))
}
