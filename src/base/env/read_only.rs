//! A read-only file system, for checks of a directory that must not be changed, such as a mounted snapshot.

use std::any::Any;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use crate::env::files::{DiskFiles, File, Files};

/// The file system of the machine without write operations, which fail and change nothing.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReadOnlyFiles;

fn refused<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl Files for ReadOnlyFiles {
    fn create_zeroed(&self, _path: &Path, _bytes: u64) -> io::Result<Arc<dyn File>> {
        refused()
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(ReadOnlyFile(fs::File::open(path)?)))
    }

    fn rename(&self, _from: &Path, _to: &Path) -> io::Result<()> {
        refused()
    }

    fn remove(&self, _path: &Path) -> io::Result<()> {
        refused()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        DiskFiles.list(dir)
    }

    fn sync_dir(&self, _dir: &Path) -> io::Result<()> {
        refused()
    }

    fn create_dir_all(&self, _dir: &Path) -> io::Result<()> {
        refused()
    }

    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        DiskFiles.read(path)
    }

    fn write_atomically(&self, _path: &Path, _content: &[u8]) -> io::Result<()> {
        refused()
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        DiskFiles.free_bytes(dir)
    }

    fn capacity_bytes(&self, dir: &Path) -> io::Result<u64> {
        DiskFiles.capacity_bytes(dir)
    }

    /// A shared lock: several readers can hold it, but not together with a writer. The file must exist.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Any + Send + Sync>> {
        let file = fs::File::open(path)?;
        file.try_lock_shared().map_err(io::Error::from)?;
        Ok(Box::new(file))
    }
}

struct ReadOnlyFile(fs::File);

impl File for ReadOnlyFile {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(bytes, offset)
    }

    fn write_at(&self, _bytes: &[u8], _offset: u64) -> io::Result<()> {
        refused()
    }

    fn sync_data(&self) -> io::Result<()> {
        refused()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_and_a_writer_exclude_each_other() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let would_block = |held: io::Result<_>| held.err().map(|error| error.kind());
        let writer = DiskFiles.lock(&path).unwrap();
        let refused = would_block(ReadOnlyFiles.lock(&path));
        assert_eq!(refused, Some(io::ErrorKind::WouldBlock));
        drop(writer);
        let _readers = [0, 1].map(|_| ReadOnlyFiles.lock(&path).unwrap());
        let refused = would_block(DiskFiles.lock(&path));
        assert_eq!(refused, Some(io::ErrorKind::WouldBlock));
    }
}
