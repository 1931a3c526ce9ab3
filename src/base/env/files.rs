//! File access. All persistent data is stored with [`Files`], so that tests can use a simulated disk that
//! loses unsynced data.
//!
//! Calls can block on the disk. A failed write or sync must not be repeated, because the kernel may have
//! dropped the data and marked its pages as clean. The node must stop instead.

use std::any::Any;
use std::fs::{FileType, Permissions};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use rustix::fs::Mode;
use rustix::io::Errno;
use rustix::process::{geteuid, umask};
use tracing::warn;

use crate::injected::is_injected;

/// Makes all new files and directories of the process accessible to its own user only. Call this before any
/// is created.
pub fn keep_new_files_private() {
    let others = Mode::RWXG | Mode::RWXO;
    // The umask can only be read by setting it.
    let before = umask(others);
    umask(before | others);
}

/// Removes the access rights of other users, but not the rights of the group, from a directory and its
/// content. A directory that all users can write to was configured so intentionally, as in container images.
/// It keeps its rights, but its content does not. So does one of another user, such as a volume in a pod. Failures are
/// logged.
pub fn hide_from_others(dir: &Path) {
    let user = geteuid().as_raw();
    if !fs::metadata(dir).is_ok_and(|found| keeps_rights(found.mode(), found.uid(), user)) {
        remove_rights_of_others(dir);
    }
    hide_content(dir);
}

/// Only its owner and root can change the rights of a directory.
fn keeps_rights(mode: u32, owner: u32, user: u32) -> bool {
    mode & 0o002 != 0 || (user != owner && user != 0)
}

fn hide_content(dir: &Path) {
    // Unreadable directories belong to other users, such as `lost+found`.
    let Ok(entries) = fs::read_dir(dir) else {
        return;
    };
    for entry in entries.flatten() {
        // Symbolic links are skipped, because their targets may belong to other users.
        let is = |kind: fn(&FileType) -> bool| entry.file_type().is_ok_and(|found| kind(&found));
        if is(FileType::is_dir) {
            hide_content(&entry.path());
        }
        if is(FileType::is_dir) || is(FileType::is_file) {
            remove_rights_of_others(&entry.path());
        }
    }
}

fn remove_rights_of_others(path: &Path) {
    let changed = fs::metadata(path).and_then(|found| {
        let mode = found.permissions().mode();
        match mode & 0o007 {
            0 => Ok(()),
            _ => fs::set_permissions(path, Permissions::from_mode(mode & 0o7770)),
        }
    });
    if let Err(error) = changed {
        warn!(path = %path.display(), %error, "cannot remove the access rights of other users");
    }
}

/// The name of the file system with this directory, if it writes changed data to another place. Then overwriting a file
/// needs free space.
pub fn copying_file_system(dir: &Path) -> Option<&'static str> {
    // From the kernel's `magic.h`, and from OpenZFS.
    match rustix::fs::statfs(dir).ok()?.f_type {
        0x9123_683e => Some("btrfs"),
        0x2fc1_2fc1 => Some("ZFS"),
        _ => None,
    }
}

/// A file system or a simulated one.
pub trait Files: Send + Sync + 'static {
    /// Creates a file and fills it with `bytes` zeros, so that overwriting it allocates no space. The content
    /// is durable on return, the name after [`Files::sync_dir`]. Fails if the file exists.
    fn create_zeroed(&self, path: &Path, bytes: u64) -> io::Result<Arc<dyn File>>;

    /// Creates an empty file that need not survive a crash. Fails if the file exists.
    fn create_unsynced(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        self.create_zeroed(path, 0)
    }

    /// Opens a file for reading and writing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>>;

    /// Renames a file and replaces an existing one. Durable after [`Files::sync_dir`].
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Deletes a file. Durable after [`Files::sync_dir`].
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// The names of the files in a directory, sorted. Names that are not UTF-8 are skipped, because Quorate
    /// creates none.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Makes the names in a directory durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Creates a directory and its parents, durably. The directory may exist.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// The content of a small file; `None` if it does not exist.
    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>>;

    /// Replaces a small file atomically: after a power cut it has either the old or the new content. Durable
    /// on return.
    fn write_atomically(&self, path: &Path, content: &[u8]) -> io::Result<()>;

    /// Free bytes of the file system with this directory.
    fn free_bytes(&self, dir: &Path) -> io::Result<u64>;

    /// Size of the file system with this directory in bytes, without space that is reserved for the root
    /// user.
    fn capacity_bytes(&self, dir: &Path) -> io::Result<u64>;

    /// How long the disk cannot accept the next write. Only simulated disks use this. A real disk blocks the
    /// write instead.
    fn busy(&self) -> Duration {
        Duration::ZERO
    }

    /// Locks a file, which is created if it is missing. The lock ends when the result is dropped or the
    /// process ends. Fails with `WouldBlock` if another process has the lock.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn Any + Send + Sync>>;
}

/// An open file.
pub trait File: Send + Sync + 'static {
    /// Fills `bytes` with data from `offset`. Fails with `UnexpectedEof` after the end of the file.
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()>;

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Makes everything written before the call durable (`fdatasync`).
    fn sync_data(&self) -> io::Result<()>;

    /// Begins to read the file into memory, so that later reads need not wait for the disk.
    fn read_ahead(&self) -> io::Result<()> {
        Ok(())
    }

    /// Length of the file in bytes.
    fn len(&self) -> io::Result<u64>;

    /// Whether the file is empty.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }
}

/// The file system of the machine.
#[derive(Debug, Clone, Copy, Default)]
pub struct DiskFiles;

const ZEROS: &[u8] = &[0; 1024 * 1024];

fn fill_with_zeros(file: &fs::File, bytes: u64) -> io::Result<()> {
    let mut written = 0;
    while written < bytes {
        let block_bytes = ZEROS.len().min(usize::try_from(bytes - written).unwrap_or(usize::MAX));
        file.write_all_at(&ZEROS[..block_bytes], written)?;
        written += block_bytes as u64;
    }
    file.sync_all()
}

impl Files for DiskFiles {
    fn create_zeroed(&self, path: &Path, bytes: u64) -> io::Result<Arc<dyn File>> {
        let file = fs::File::options().read(true).write(true).create_new(true).open(path)?;
        let filled = fill_with_zeros(&file, bytes);
        if filled.is_err() {
            // The disk may be full, so release the space.
            let _ = fs::remove_file(path);
        }
        filled.map(|()| -> Arc<dyn File> { Arc::new(DiskFile(file)) })
    }

    fn create_unsynced(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(DiskFile(fs::File::create_new(path)?)))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        let file = fs::File::options().read(true).write(true).open(path)?;
        Ok(Arc::new(DiskFile(file)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        fs::remove_file(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                names.extend(entry.file_name().into_string().ok());
            }
        }
        names.sort();
        Ok(names)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        fs::File::open(dir)?.sync_all()
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        create_dir_all(dir, |parent| self.sync_dir(parent))
    }

    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        let mut file = match fs::File::open(path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let mut content = Vec::new();
        file.read_to_end(&mut content)?;
        Ok(Some(content))
    }

    fn write_atomically(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        write_atomically(path, content, |parent| self.sync_dir(parent))
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        let system = rustix::fs::statvfs(dir)?;
        Ok(system.f_bavail.saturating_mul(system.f_frsize))
    }

    fn capacity_bytes(&self, dir: &Path) -> io::Result<u64> {
        let system = rustix::fs::statvfs(dir)?;
        // Blocks reserved for the root user count neither as used nor as available.
        let kept = system.f_bfree.saturating_sub(system.f_bavail);
        let blocks = system.f_blocks.saturating_sub(kept);
        Ok(blocks.saturating_mul(system.f_frsize))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Any + Send + Sync>> {
        let file = fs::File::options().read(true).write(true).create(true).truncate(false).open(path)?;
        file.try_lock().map_err(io::Error::from)?;
        Ok(Box::new(file))
    }
}

struct DiskFile(fs::File);

impl File for DiskFile {
    // The client library compiles this file also on macOS, which has no such call.
    #[cfg(target_os = "linux")]
    fn read_ahead(&self) -> io::Result<()> {
        use rustix::fs::{Advice, fadvise};
        use std::num::NonZeroU64;

        /// The kernel reads no more than some MiB for one request.
        const READ_AHEAD_BYTES: u64 = 128 * 1024;

        for start in (0..self.len()?).step_by(READ_AHEAD_BYTES as usize) {
            fadvise(&self.0, start, NonZeroU64::new(READ_AHEAD_BYTES), Advice::WillNeed)?;
        }
        Ok(())
    }

    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.0.read_exact_at(bytes, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        if is_injected("files-not-synced") {
            return Ok(());
        }
        self.0.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }
}

/// Files on a disk that other programs use too, such as a network share for backups. Some file systems cannot sync
/// directories. There, a power cut can lose the names of new files, so nodes must not use this.
#[derive(Debug, Clone, Copy, Default)]
pub struct SharedFiles;

impl SharedFiles {
    /// As [`Files::create_dir_all`].
    pub fn create_dir_all(self, dir: &Path) -> io::Result<()> {
        create_dir_all(dir, sync_dir_if_possible)
    }

    /// As [`Files::write_atomically`].
    pub fn write_atomically(self, path: &Path, content: &[u8]) -> io::Result<()> {
        write_atomically(path, content, sync_dir_if_possible)
    }
}

fn sync_dir_if_possible(dir: &Path) -> io::Result<()> {
    let unsupported = [Errno::ACCESS, Errno::BADF, Errno::INVAL, Errno::NOSYS, Errno::NOTSUP, Errno::PERM];
    match DiskFiles.sync_dir(dir) {
        Err(error) if unsupported.iter().any(|code| Some(code.raw_os_error()) == error.raw_os_error()) => {
            Ok(())
        }
        synced => synced,
    }
}

fn create_dir_all(dir: &Path, sync_dir: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
    let missing: Vec<&Path> =
        dir.ancestors().take_while(|above| !above.as_os_str().is_empty() && !above.exists()).collect();
    fs::create_dir_all(dir)?;
    missing.into_iter().try_for_each(|made| sync_dir(parent(made)))
}

fn write_atomically(
    path: &Path,
    content: &[u8],
    sync_dir: impl Fn(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let draft = draft_of(path);
    let mut file = fs::File::create(&draft)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&draft, path)?;
    sync_dir(parent(path))
}

/// The temporary file of [`Files::write_atomically`].
pub fn draft_of(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".draft");
    PathBuf::from(name)
}

fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_zeroed_file_is_created_once_and_overwritten_in_place() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let file = DiskFiles.create_zeroed(&path, 3_000_000).unwrap();
        assert!(DiskFiles.create_zeroed(&path, 1).is_err());
        file.write_at(b"hello", 2_999_000).unwrap();
        file.sync_data().unwrap();
        let mut read = [1; 7];
        DiskFiles.open(&path).unwrap().read_at(&mut read, 2_998_999).unwrap();
        assert_eq!(&read, b"\0hello\0");
        assert_eq!(file.len().unwrap(), 3_000_000);
        let beyond = file.read_at(&mut read, 2_999_999).unwrap_err();
        assert_eq!(beyond.kind(), io::ErrorKind::UnexpectedEof);
    }

    /// ext4 reserves 5 % for the root user by default, and some systems reserve more. If it counted as used,
    /// such a disk would seem full and get no shards.
    #[test]
    fn space_reserved_for_root_does_not_count_as_used() {
        let dir = tempfile::tempdir().unwrap();
        let system = rustix::fs::statvfs(dir.path()).unwrap();
        let used = (system.f_blocks - system.f_bfree) * system.f_frsize;
        let free = DiskFiles.free_bytes(dir.path()).unwrap();
        let capacity = DiskFiles.capacity_bytes(dir.path()).unwrap();
        // Other processes write to the disk meanwhile.
        let near = 1 << 30;
        assert!((capacity - free).abs_diff(used) < near);
    }

    #[test]
    fn a_small_file_is_replaced_and_leaves_no_draft() {
        let dir = tempfile::tempdir().unwrap();
        let below = dir.path().join("x/y");
        DiskFiles.create_dir_all(&below).unwrap();
        let path = below.join("identity");
        assert_eq!(DiskFiles.read(&path).unwrap(), None);
        DiskFiles.write_atomically(&path, b"one").unwrap();
        DiskFiles.write_atomically(&path, b"2").unwrap();
        assert_eq!(DiskFiles.read(&path).unwrap().unwrap(), b"2");
        assert_eq!(DiskFiles.list(&below).unwrap(), ["identity"]);
        assert!(DiskFiles.free_bytes(&below).unwrap() > 0);
    }

    /// The system's process directory cannot be synced, as some network shares.
    #[test]
    fn only_shared_files_may_be_where_directories_cannot_be_synced() {
        let dir = Path::new("/proc/self");
        assert!(DiskFiles.sync_dir(dir).is_err());
        sync_dir_if_possible(dir).unwrap();
        assert!(sync_dir_if_possible(Path::new("/proc/missing")).is_err());
    }

    #[test]
    fn other_users_lose_access_but_the_group_does_not() {
        let dir = tempfile::tempdir().unwrap();
        let (top, below) = (dir.path(), dir.path().join("engine"));
        let file = below.join("db");
        fs::create_dir(&below).unwrap();
        fs::write(&file, "data").unwrap();
        let set = |path: &Path, mode| {
            fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        };
        let modes = || {
            [top, &below, &file].map(|path| {
                let mode = fs::metadata(path).unwrap().permissions().mode();
                mode & 0o7777
            })
        };
        set(top, 0o2755);
        set(&below, 0o777);
        set(&file, 0o644);
        hide_from_others(top);
        assert_eq!(modes(), [0o2750, 0o770, 0o640]);
        // A volume of a container image, which can be used by different users.
        set(top, 0o1777);
        set(&file, 0o604);
        hide_from_others(top);
        assert_eq!(modes(), [0o1777, 0o770, 0o600]);
    }

    #[test]
    fn a_volume_of_another_user_keeps_its_rights() {
        assert!(keeps_rights(0o2775, 0, 1_000));
        assert!(!keeps_rights(0o2775, 1_000, 1_000) && !keeps_rights(0o2775, 1_000, 0));
    }

    #[test]
    fn a_lock_is_exclusive() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("lock");
        let held = DiskFiles.lock(&path).unwrap();
        let refused = DiskFiles.lock(&path).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::WouldBlock);
        drop(held);
        DiskFiles.lock(&path).unwrap();
    }
}
