//! Opens the files of a sled database: prepares and checks them, and copies them into longer segments if
//! necessary.

use std::io::IoSliceMut;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::{fs, io};

use rustix::fs::{Advice, fadvise};
use rustix::io::{ReadWriteFlags, preadv2};
use tracing::warn;

use quorate_base::codec::layout;

use crate::engine::disk::{DATABASE, EngineKind, OpenError, Options, damaged, io_error};
use crate::engine::rewrite::EngineCopy;
use crate::engine::sled::flush_count::FlushCount;
use crate::engine::sled::{BLOBS, DatabaseFile};
use crate::engine::{EngineError, inspect};

/// Length of sled's segments and of its write buffers. An index node must fit into a quarter of a segment. It
/// can temporarily have 320 keys, and the longest keys take slightly more than 4 KiB if they consist of
/// zeros.
pub(super) const SEGMENT_BYTES: usize = 8 * 1024 * 1024;
/// Length of the segments in engines of earlier versions.
pub(super) const FORMER_SEGMENT_BYTES: usize = 4 * 1024 * 1024;

/// How often the kernel is asked to drop a file's pages. Up to 46 times were needed on a busy machine.
const DROP_ATTEMPTS_MAX: usize = 1_000;

/// Opens the database in a directory, which is created if it is missing.
pub(super) fn open(directory: &Path, options: &Options) -> Result<(sled::Db, FlushCount), OpenError> {
    let prepared = prepare(directory).and_then(|()| has_blobs(directory));
    if prepared.map_err(|error| io_error(directory, error))? {
        copy_to_longer_segments(directory, options)?;
    }
    open_database(directory, options)
}

/// Creates the directory, removes what an earlier process left, and syncs the files.
fn prepare(directory: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    // Setting the same length again releases the space that is reserved behind the end. Other files need it
    // now.
    if let Ok(file) = fs::File::options().write(true).open(directory.join(DATABASE)) {
        file.set_len(file.metadata()?.len())?;
    }
    // sled does not open a database with an incomplete snapshot.
    for file in fs::read_dir(directory)? {
        let file = file?;
        let name = file.file_name();
        let name = name.to_string_lossy();
        if name.starts_with("snap.") && name.ends_with(".generating") {
            fs::remove_file(file.path())?;
        }
    }
    sync_files(directory)?;
    sync_files(&directory.join(BLOBS))?;
    Ok(())
}

/// Syncs the files of a directory and removes them from the page cache, so that they are read from the disk.
/// After a failed write, the kernel keeps the new pages in its cache and marks them as written, but a power
/// cut would lose them. Returns the number of files; 0 if the directory is missing.
pub(super) fn sync_files(directory: &Path) -> io::Result<usize> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        entries => entries?,
    };
    let mut synced = 0;
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_file() {
            let file = fs::File::open(entry.path())?;
            file.sync_data()?;
            drop_cached_pages(&file)?;
            synced += 1;
        }
    }
    if synced > 0 {
        fs::File::open(directory)?.sync_all()?;
    }
    Ok(synced)
}

/// Lets later reads come from the disk. The kernel keeps pages that another processor uses at the same moment, so this
/// repeats the request until the page in the middle was dropped. Returns whether it was: memory file systems keep it.
pub(super) fn drop_cached_pages(file: &fs::File) -> io::Result<bool> {
    let middle = file.metadata()?.len() / 2;
    for _ in 0..DROP_ATTEMPTS_MAX {
        fadvise(file, 0, None, Advice::DontNeed)?;
        // If the page is not cached, the kernel begins to read it and its neighbors from the disk.
        let mut byte = [0; 1];
        let read = preadv2(file, &mut [IoSliceMut::new(&mut byte)], middle, ReadWriteFlags::NOWAIT);
        if !matches!(read, Ok(1)) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn has_blobs(directory: &Path) -> io::Result<bool> {
    match fs::read_dir(directory.join(BLOBS)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        entries => Ok(entries?.next().is_some()),
    }
}

/// The segment length of the existing database, or of the one to be created.
pub(super) fn segment_bytes(directory: &Path) -> usize {
    // sled reports errors in this file when it opens the database.
    let settings = fs::read(directory.join("conf")).unwrap_or_default();
    let former = format!("segment_size: {FORMER_SEGMENT_BYTES}\n");
    match String::from_utf8_lossy(&settings).contains(&former) {
        true => FORMER_SEGMENT_BYTES,
        false => SEGMENT_BYTES,
    }
}

/// Opens the database if it is undamaged and has the last flush.
fn open_database(directory: &Path, options: &Options) -> Result<(sled::Db, FlushCount), OpenError> {
    let segment_bytes = segment_bytes(directory);
    let config = sled::Config::new()
        .path(directory)
        .cache_capacity(options.cache_bytes)
        .use_compression(false)
        .segment_size(segment_bytes)
        .flush_every_ms(None);
    // sled would ignore this damage and lose data.
    let inspected = inspect::inspect(directory, segment_bytes);
    let inspected = inspected.map_err(|error| io_error(directory, error))?;
    if let Some(first) = inspected.damage.first() {
        return Err(damaged(directory, first.clone()));
    }
    // sled reports some damage by a panic instead of an error.
    let opened = || {
        let database = config.open()?;
        let count = database.get(layout::flush_count())?;
        Ok((database, count))
    };
    let (database, count) = catch_unwind(AssertUnwindSafe(opened))
        .map_err(|panic| damaged(directory, panic_text(&*panic)))?
        .map_err(|error| open_error(directory, error))?;
    let count = count.and_then(|count| count.as_ref().try_into().ok());
    let count = u64::from_be_bytes(count.unwrap_or_default());
    Ok((database, FlushCount::open(directory, count)?))
}

fn open_error(directory: &Path, error: sled::Error) -> OpenError {
    match error {
        sled::Error::Io(error) => io_error(directory, error),
        other => damaged(directory, other.to_string()),
    }
}

fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    panic
        .downcast_ref::<String>()
        .cloned()
        .or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()))
        .unwrap_or_else(|| "sled panicked without a message".to_owned())
}

/// Replaces an engine by a copy with longer segments. A [`SledEngine`](super::SledEngine) would not open the old one.
fn copy_to_longer_segments(directory: &Path, options: &Options) -> Result<(), OpenError> {
    warn!(directory = %directory.display(), "the engine needs longer segments");
    let file = DatabaseFile::open(directory)?;
    let (old, _) = open_database(directory, options)?;
    let pairs = old.iter().map(|pair| match pair {
        Ok((key, value)) => Ok((key.to_vec(), value.to_vec())),
        Err(error) => Err(EngineError::Failed(format!("copy: {error}"))),
    });
    let copy = EngineCopy::write(directory, (EngineKind::Sled, options), pairs)?;
    drop((old, file));
    copy.replace_original()
}
