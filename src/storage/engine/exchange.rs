//! The directory for the copy of an engine, and the exchange of both.
//!
//! If the engine's directory is a symbolic link, the copy is next to the link's target, and replaces that target. The link never
//! changes, so a start after a crash finds both directories in the same way.

use std::path::{Path, PathBuf};
use std::{fs, io};

use rustix::fs::{CWD, RenameFlags, renameat_with};

use crate::engine::RESERVE_FILE;
use crate::engine::disk::{DATABASE, OpenError, io_error, sibling};

const COPY_SUFFIX: &str = ".copy";
/// Outside the data directory, an administrator may use the shorter name.
const LINKED_COPY_SUFFIX: &str = ".quorate-copy";
/// The name of the copy in earlier releases.
const FORMER_COPY_SUFFIX: &str = ".longer-segments";
/// What either engine has in its directory, besides the snapshots of sled.
const ENGINE_FILES: [&str; 5] = [DATABASE, RESERVE_FILE, "blobs", "conf", "flushes"];

pub(super) fn copy_path(directory: &Path) -> io::Result<PathBuf> {
    let suffix = if directory.is_symlink() { LINKED_COPY_SUFFIX } else { COPY_SUFFIX };
    Ok(sibling(&followed(directory)?, suffix))
}

/// Returns the path for a copy, or fails if that copy could not replace the engine. No copy may exist.
pub(super) fn checked_copy_path(directory: &Path) -> io::Result<PathBuf> {
    let copy = copy_path(directory)?;
    // The kernel compares the mounts before it looks for the file.
    let moved = fs::rename(directory.join("no-such-file"), &copy);
    if moved.is_err_and(|error| error.kind() == io::ErrorKind::CrossesDevices) {
        return Err(io::Error::other(format!(
            "{} is the mount point of a file system, which a copy cannot replace; move the engine into a directory below \
             it, and link to that",
            followed(directory)?.display()
        )));
    }
    if directory.is_symlink() {
        check_only_engine_files(directory)?;
    }

    fs::create_dir(&copy).map_err(|error| io::Error::other(format!("create {}: {error}", copy.display())))?;
    let tried = try_exchange_in(&copy);
    fs::remove_dir_all(&copy)?;
    tried.map(|()| copy)
}

/// Exchanges the names of an engine's directory and of its copy, atomically.
pub(super) fn exchange(directory: &Path) -> io::Result<()> {
    exchange_names(&followed(directory)?, &copy_path(directory)?)
}

/// Makes the exchange durable. The path leads through a link to the parent of its target.
pub(super) fn sync_parent(directory: &Path) -> io::Result<()> {
    fs::File::open(directory.join(".."))?.sync_all()
}

/// Removes an incomplete copy, or the old engine after the copy has replaced it.
pub(super) fn remove_copies(directory: &Path) -> Result<(), OpenError> {
    let copy = copy_path(directory).map_err(|error| io_error(directory, error))?;
    // Earlier releases have followed no link.
    for path in [copy, sibling(directory, COPY_SUFFIX), sibling(directory, FORMER_COPY_SUFFIX)] {
        match fs::remove_dir_all(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(io_error(directory, error)),
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}

fn followed(directory: &Path) -> io::Result<PathBuf> {
    if directory.is_symlink() { fs::canonicalize(directory) } else { Ok(directory.to_owned()) }
}

/// The target of a link can have other files too, which would be removed with the old engine.
fn check_only_engine_files(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        if !ENGINE_FILES.contains(&name.as_str()) && !name.starts_with("snap.") {
            return Err(io::Error::other(format!(
                "{} is not a file of the engine, and a rewrite would remove it; move it away",
                directory.join(name).display()
            )));
        }
    }
    Ok(())
}

fn try_exchange_in(directory: &Path) -> io::Result<()> {
    let [first, second] = ["first", "second"].map(|name| directory.join(name));
    fs::create_dir(&first)?;
    fs::create_dir(&second)?;
    exchange_names(&first, &second)
}

fn exchange_names(first: &Path, second: &Path) -> io::Result<()> {
    let exchanged = renameat_with(CWD, first, CWD, second, RenameFlags::EXCHANGE);
    exchanged.map_err(|error| {
        io::Error::other(format!(
            "the file system cannot exchange two directories (RENAME_EXCHANGE): {error}; a rewrite needs one that can, such \
             as ext4 or XFS"
        ))
    })
}
