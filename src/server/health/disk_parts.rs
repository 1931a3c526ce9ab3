//! Measures what the data directory contains, for the metrics, the console and inspections.

use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use quorate_base::env::tasks::{TaskResult, offload};
use quorate_base::telemetry::metrics;
use quorate_base::types::inspection::DiskParts;
use quorate_cluster::node::members::identity::{ENGINE, WAL};
use quorate_storage::engine::{RESERVE_FILE, buffer};

use crate::health::space::Space;

const INTERVAL_MIN: Duration = Duration::from_secs(2);
/// The pause is so many times as long as a measurement: sled has one file for each large value.
const PAUSE_FACTOR: u32 = 100;
/// The unit of `st_blocks`.
const BLOCK_BYTES: u64 = 512;
/// A file system may allocate this much beyond the end of a file by itself.
const ROUNDING_BYTES_MAX: u64 = 64 * 1024;

pub(crate) async fn run(directory: PathBuf, space: Arc<Space>, stop: CancellationToken) -> TaskResult {
    loop {
        let (began, directory) = (Instant::now(), directory.clone());
        let Some(parts) = stop.run_until_cancelled(offload(move || measure(&directory))).await else {
            return Ok(());
        };
        metrics::disk_parts(&parts);
        space.set_parts(parts);
        stop.run_until_cancelled(sleep(INTERVAL_MIN.max(began.elapsed() * PAUSE_FACTOR))).await;
    }
}

/// Blocks. Files that disappear meanwhile or cannot be read are left out, and so are parts that are linked to another disk.
pub(crate) fn measure(directory: &Path) -> DiskParts {
    let engine = directory.join(ENGINE);
    let (buffer, log) = (buffer::beside(&engine), directory.join(WAL));
    let mut parts = DiskParts::default();
    let mut add = |path: &Path, file: &Metadata| {
        let allocated = file.blocks() * BLOCK_BYTES;
        // sled's reserve lies beyond the end of its file.
        let beyond = Some(allocated.saturating_sub(file.len())).filter(|bytes| *bytes > ROUNDING_BYTES_MAX);
        let reserved = if path.ends_with(RESERVE_FILE) { allocated } else { beyond.unwrap_or(0) };
        if path.starts_with(&engine) {
            parts.engine += allocated - reserved;
            parts.reserve += reserved;
        } else if path.starts_with(&buffer) {
            parts.versions += allocated - reserved;
            parts.reserve += reserved;
        } else if path.starts_with(&log) {
            parts.log += allocated;
        } else {
            parts.other += allocated;
        }
    };

    visit_files(directory, &mut add);
    for part in [&engine, &buffer, &log] {
        if part.is_symlink() && is_same_disk(part, directory) {
            visit_files(part, &mut add);
        }
    }
    parts
}

/// Blocks. Follows symbolic links.
pub(crate) fn is_same_disk(first: &Path, second: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).ok().map(|found| found.dev());
    device(first) == device(second)
}

/// Follows no symbolic link.
fn visit_files(directory: &Path, visit: &mut impl FnMut(&Path, &Metadata)) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        match entry.metadata() {
            Ok(found) if found.is_dir() => visit_files(&entry.path(), visit),
            Ok(found) => visit(&entry.path(), &found),
            Err(_removed) => {}
        }
    }
}
