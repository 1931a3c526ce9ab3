//! Backups in a directory. It can be the root of a disk, on a network share, and in use by other programs. All errors name
//! the path.

use std::fs::{DirEntry, FileType, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, lchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, io};

use bytes::Bytes;

use quorate_base::env::files::{DiskFiles, Files, SharedFiles};
use quorate_base::env::tasks::offload;

use crate::backup::catalog;
use crate::backup::catalog::{Scope, StoredFile};
use crate::backup::manifest::MANIFEST;

/// A directory with backups.
#[derive(Debug)]
pub(super) struct Directory {
    path: PathBuf,
    /// Whether other users may be able to read a folder that was created.
    is_exposed: Arc<AtomicBool>,
}

/// The files in a part of a storage.
#[derive(Debug, Default)]
pub struct Listing {
    pub files: Vec<StoredFile>,
    /// Why folders of clusters could not be read. Only in a listing of all clusters: otherwise that is an error.
    pub unread_clusters: Vec<io::Error>,
}

impl Directory {
    pub(super) fn new(path: PathBuf) -> Directory {
        Directory { path, is_exposed: Arc::default() }
    }

    /// Creates the directory if it is missing.
    pub(super) async fn create(&self) -> io::Result<()> {
        let (path, is_exposed) = (self.path.clone(), Arc::clone(&self.is_exposed));
        offload(move || create(&path, &is_exposed)).await
    }

    /// The files of backups. Other folders are not read, such as `lost+found`.
    pub(super) async fn list(&self, scope: &Scope) -> io::Result<Listing> {
        let (directory, scope) = (self.path.clone(), scope.clone());
        offload(move || {
            let (mut listing, is_of_all) = (Listing::default(), scope.prefix.is_empty());
            let is_cluster =
                |name: &String| name.len() == 32 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
            let clusters = entries(&directory, FileType::is_dir)?.into_iter().filter(is_cluster);
            for cluster in clusters.filter(|cluster| is_of_all || scope.prefix.starts_with(cluster.as_str()))
            {
                match files_of_cluster(&directory, &cluster, &scope) {
                    Ok(files) => listing.files.extend(files),
                    Err(error) if is_of_all => listing.unread_clusters.push(error),
                    Err(error) => return Err(error),
                }
            }
            Ok(listing)
        })
        .await
    }

    /// The content of a file; `None` if it does not exist.
    pub(super) async fn read(&self, name: &str) -> io::Result<Option<Bytes>> {
        let path = self.path.join(name);
        let read = move || DiskFiles.read(&path).map_err(|error| at(&path, error));
        offload(read).await.map(|content| content.map(Bytes::from))
    }

    /// Writes a file. It is complete on return, or does not exist under its name. It is also durable, if the file system
    /// can do that.
    pub(super) async fn write(&self, name: &str, content: Bytes) -> io::Result<()> {
        let (mut folder, name) = (self.path.clone(), PathBuf::from(name));
        let (path, is_exposed) = (self.path.join(&name), Arc::clone(&self.is_exposed));
        offload(move || {
            for part in name.parent().into_iter().flatten() {
                folder.push(part);
                if !folder.exists() {
                    create(&folder, &is_exposed)?;
                    hand_over(&folder);
                }
            }
            SharedFiles.write_atomically(&path, &content).map_err(|error| at(&path, error))?;
            hand_over(&path);
            Ok(())
        })
        .await
    }

    /// Deletes a file. Also deletes its folder if that is empty then.
    pub(super) async fn delete(&self, name: &str) -> io::Result<()> {
        let path = self.path.join(name);
        offload(move || {
            match fs::remove_file(&path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(at(&path, error)),
                Ok(()) | Err(_) => {}
            }
            // Fails as long as the folder has other files.
            let _ = path.parent().map(fs::remove_dir);
            Ok(())
        })
        .await
    }

    /// Why others may be able to read what was written.
    pub(super) fn exposure(&self) -> Option<String> {
        self.is_exposed.load(Ordering::Relaxed).then(|| {
            let path = self.path.display();
            format!("other users may be able to read the backup: the file system of {path} does not keep access rights")
        })
    }
}

fn files_of_cluster(directory: &Path, cluster: &str, scope: &Scope) -> io::Result<Vec<StoredFile>> {
    let mut files = Vec::new();
    for backup in unless_deleted(entries(&directory.join(cluster), FileType::is_dir))? {
        let folder = catalog::path(cluster, &backup, "");
        if !scope.contains(&folder) || catalog::time_in(&backup).is_none() {
            continue;
        }
        // A folder that cannot be read may have a finished backup. Reading its manifest then fails with the reason.
        let names = unless_deleted(entries(&directory.join(&folder), |found| !found.is_dir()));
        for name in names.unwrap_or_else(|_| vec![MANIFEST.to_owned()]) {
            let name = format!("{folder}{name}");
            let bytes = fs::metadata(directory.join(&name)).ok().map(|found| found.len());
            files.push(StoredFile { name, bytes });
        }
    }
    Ok(files)
}

/// Creates a folder, unless it exists. The data must not be readable for other users, whatever the process allows for new
/// files.
fn create(folder: &Path, is_exposed: &AtomicBool) -> io::Result<()> {
    if folder.exists() {
        return Ok(());
    }
    SharedFiles.create_dir_all(folder).map_err(|error| at(folder, error))?;
    if !hide(folder) {
        is_exposed.store(true, Ordering::Relaxed);
    }
    Ok(())
}

/// Gives what root has created to the owner of the folder around it, who could otherwise neither read nor delete it. Not
/// every file system allows that.
fn hand_over(path: &Path) {
    if rustix::process::geteuid().is_root()
        && let Some(Ok(around)) = path.parent().map(fs::metadata)
        && around.uid() != 0
    {
        let _ = lchown(path, Some(around.uid()), Some(around.gid()));
    }
}

/// Whether only the owner can use a folder from now on. Not every file system keeps access rights.
fn hide(folder: &Path) -> bool {
    let changed = fs::set_permissions(folder, Permissions::from_mode(0o700));
    let found = changed.and_then(|()| fs::metadata(folder));
    found.is_ok_and(|found| found.permissions().mode() & 0o077 == 0)
}

/// The names in a folder that are text, of this kind of files.
fn entries(folder: &Path, is_wanted: fn(&FileType) -> bool) -> io::Result<Vec<String>> {
    let read = || fs::read_dir(folder)?.collect::<io::Result<Vec<DirEntry>>>();
    let mut found = read().map_err(|error| at(folder, error))?;
    // Without a type, the entry was deleted since then.
    found.retain(|entry| entry.file_type().is_ok_and(|kind| is_wanted(&kind)));
    Ok(found.into_iter().filter_map(|entry| entry.file_name().into_string().ok()).collect())
}

/// The names in a folder; none if another command has deleted it since its own name was read.
fn unless_deleted(entries: io::Result<Vec<String>>) -> io::Result<Vec<String>> {
    match entries {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries,
    }
}

/// Adds the path to an error.
fn at(path: &Path, error: io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "0123456789abcdef0123456789abcdef";

    #[tokio::test]
    async fn only_files_of_backups_are_listed() {
        let place = tempfile::tempdir().unwrap();
        let directory = Directory::new(place.path().join("new"));
        let error = directory.list(&Scope::default()).await.unwrap_err().to_string();
        assert!(error.starts_with(place.path().join("new").to_str().unwrap()), "{error}");
        directory.create().await.unwrap();
        assert_eq!(directory.list(&Scope::default()).await.unwrap().files, []);
        let file = format!("{CLUSTER}/20261220T020003.120Z-1597676574/00001.data");
        directory.write(&file, Bytes::from_static(b"data")).await.unwrap();
        directory.write("lost+found/20261220T020003.120Z-1597676574/00001.data", Bytes::new()).await.unwrap();
        // Some file servers add folders of their own.
        directory
            .write(&format!("{CLUSTER}/20261220T020003.120Z-1597676574/@meta/a"), Bytes::new())
            .await
            .unwrap();
        directory.write(&format!("{CLUSTER}/@meta/a"), Bytes::new()).await.unwrap();
        let listing = directory.list(&Scope::default()).await.unwrap();
        assert_eq!(listing.files, [StoredFile { name: file, bytes: Some(4) }]);
        assert_eq!(directory.exposure(), None);
    }

    #[tokio::test]
    async fn a_backup_belongs_to_the_owner_of_the_place() {
        let place = tempfile::tempdir().unwrap();
        // Only root can do this. For other users, the place stays their own.
        let _ = lchown(place.path(), Some(65_534), None);
        let file = format!("{CLUSTER}/20261220T020003.120Z-1597676574/00001.data");
        Directory::new(place.path().to_owned()).write(&file, Bytes::new()).await.unwrap();
        let owner = |path: &Path| fs::metadata(path).unwrap().uid();
        let owners: Vec<u32> = place.path().join(file).ancestors().take(3).map(owner).collect();
        assert_eq!(owners, [owner(place.path()); 3]);
    }

    /// A folder can be deleted between the reading of its name and of its content.
    #[test]
    fn a_deleted_folder_has_no_files() {
        let place = tempfile::tempdir().unwrap();
        let read = |name: &str| unless_deleted(entries(&place.path().join(name), FileType::is_dir));
        assert_eq!(read("deleted").unwrap(), Vec::<String>::new());
        fs::write(place.path().join("file"), "").unwrap();
        assert!(read("file").is_err());
    }

    /// The system's process directory keeps no access rights, as some network shares.
    #[test]
    fn a_folder_that_others_can_read_is_noticed() {
        let place = tempfile::tempdir().unwrap();
        assert!(hide(place.path()));
        assert!(!hide(Path::new("/proc/self")));
    }
}
