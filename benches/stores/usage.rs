//! What processes and directories use of the machine.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::{fs, io};

use crate::Failed;

/// The unit of processor time in `/proc`: ticks in a second, the same on every Linux.
const TICKS: f64 = 100.0;
/// The unit of `MetadataExt::blocks`.
const BLOCK_BYTES: u64 = 512;

/// Processor time that a process has used, in seconds.
pub(crate) fn cpu_seconds(pid: u32) -> Result<f64, Failed> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    // After the name, which may contain anything, fields 12 and 13 are the time in the program and in the
    // kernel.
    let (_, fields) = stat.rsplit_once(')').ok_or("an unknown format of /proc/PID/stat")?;
    let fields = fields.split_whitespace().skip(11).take(2);
    let ticks = fields.map(str::parse::<u64>).sum::<Result<u64, _>>()?;
    Ok(ticks as f64 / TICKS)
}

/// Memory that a process uses now.
pub(crate) fn memory_bytes(pid: u32) -> Result<u64, Failed> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line =
        status.lines().find_map(|line| line.strip_prefix("VmRSS:")).ok_or("a process without memory")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? * 1024)
}

/// Disk space of a directory. A file that a node removes meanwhile does not count.
pub(crate) fn disk_bytes(path: &Path) -> io::Result<u64> {
    let mut sum = 0;
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let used = match entry.file_type()?.is_dir() {
            true => disk_bytes(&entry.path()),
            false => entry.metadata().map(|file| file.blocks() * BLOCK_BYTES),
        };
        match used {
            Ok(bytes) => sum += bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(sum)
}
