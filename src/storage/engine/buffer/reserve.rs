//! Reserves disk space for one file of the buffer, so that the buffer can be flushed when the disk is full.
//!
//! The reserve is a file of zeros. If a flush finds no free space, it renames this file and overwrites its
//! content, which needs no space. When the changes are inserted, the file becomes the reserve again. So other
//! programs cannot take its space in the meantime.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_base::env::files::{File, Files};

use crate::engine::buffer::manifest;

/// The name of the file in the buffer's directory.
const NAME: &str = crate::engine::RESERVE_FILE;

/// Reserved space for a file.
pub(super) struct Reserve {
    path: PathBuf,
    bytes: u64,
    state: Mutex<ReserveState>,
}

#[derive(Clone, PartialEq, Eq)]
enum ReserveState {
    /// The file does not exist yet.
    Missing,
    /// The file exists.
    Available,
    /// The file has changes, and this path.
    Used(PathBuf),
}

impl Reserve {
    /// Opens the reserve of `bytes` bytes. `listed` are the names of the buffer's files: one of them can have
    /// the reserve's space. Removes all others except the manifest.
    pub(super) fn open(
        files: &dyn Files,
        directory: &Path,
        bytes: u64,
        listed: &[String],
    ) -> io::Result<Reserve> {
        let path = directory.join(NAME);
        let has_space = |path: &Path| Ok::<_, io::Error>(files.open(path)?.len()? >= bytes);
        let mut state = ReserveState::Missing;
        for name in files.list(directory)? {
            let found = directory.join(&name);
            if name == manifest::NAME || listed.contains(&name) {
                continue;
            }
            if state == ReserveState::Missing && has_space(&found)? {
                if found != path {
                    files.rename(&found, &path)?;
                }
                state = ReserveState::Available;
            } else if found != path || state == ReserveState::Missing {
                files.remove(&found)?;
            }
        }
        for name in listed {
            let found = directory.join(name);
            if state == ReserveState::Missing && has_space(&found)? {
                state = ReserveState::Used(found);
            }
        }
        Ok(Reserve { path, bytes, state: Mutex::new(state) })
    }

    /// Creates the file if it is missing and the disk has twice the space.
    pub(super) fn maybe_create(&self, files: &dyn Files) {
        let mut state = self.state();
        if *state != ReserveState::Missing {
            return;
        }
        let directory = self.path.parent().expect("the file is in the buffer's directory");
        let has_space = || files.free_bytes(directory).is_ok_and(|free| free >= 2 * self.bytes);
        let create = || remove(files, &self.path).and_then(|()| files.create_zeroed(&self.path, self.bytes));
        // An error is ignored: the reserve is needed only when the disk is full, and the next call tries
        // again.
        if has_space() && create().is_ok() {
            *state = ReserveState::Available;
        }
    }

    /// Renames the file to `path` and opens it; `None` if it is missing or used.
    pub(super) fn take(&self, files: &dyn Files, path: &Path) -> io::Result<Option<Arc<dyn File>>> {
        let mut state = self.state();
        if *state != ReserveState::Available {
            return Ok(None);
        }
        files.rename(&self.path, path)?;
        *state = ReserveState::Used(path.to_owned());
        files.open(path).map(Some)
    }

    /// Removes a file of the buffer, or makes it the reserve again.
    pub(super) fn remove(&self, files: &dyn Files, path: &Path) -> io::Result<()> {
        let mut state = self.state();
        if *state != ReserveState::Used(path.to_owned()) {
            return remove(files, path);
        }
        files.rename(path, &self.path)?;
        *state = ReserveState::Available;
        Ok(())
    }

    /// Whether the file at `path` has the reserved space.
    pub(super) fn is_used_by(&self, path: &Path) -> bool {
        matches!(&*self.state(), ReserveState::Used(used) if used == path)
    }

    /// Whether the file has changes.
    pub(super) fn is_used(&self) -> bool {
        matches!(*self.state(), ReserveState::Used(_))
    }

    fn state(&self) -> MutexGuard<'_, ReserveState> {
        self.state.lock().expect("no holder of the lock panics")
    }
}

/// Removes a file if it exists.
pub(super) fn remove(files: &dyn Files, path: &Path) -> io::Result<()> {
    match files.remove(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}
