//! Reads the manifests of backups.
//!
//! Other users, lifecycle rules and persons change a place. So a backup that cannot be used is an error only if it is the
//! wanted one, and its manifest counts only in its own folder and with its files.

use futures::future::ready;
use futures::stream;
use futures::stream::{BoxStream, StreamExt, TryStreamExt};

use crate::backup::catalog::{Candidate, Content, Finding, Folder};
use crate::backup::chain::Backup;
use crate::backup::envelope;
use crate::backup::manifest::MANIFEST;
use crate::backup::store::{Store, StoreError};

/// Manifests that are read at the same time.
const MANIFESTS_AT_ONCE: usize = 16;
/// Most searches end within this number of manifests, so these are read one after the other.
const MANIFESTS_ALONE: usize = 2;

/// Why a backup cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// There is no such backup.
    #[error("{0}")]
    NotFound(String),
    /// There are backups of different data, and only the user knows which one is wanted.
    #[error("{0}")]
    Ambiguous(String),
    /// The backup is damaged, or a later program has written it.
    #[error("backup {backup}: {reason}")]
    Damaged {
        backup: String,
        /// What is wrong.
        reason: String,
    },
    /// The storage does not return the manifest.
    #[error("backup {backup} cannot be read: {reason}")]
    Unreadable { backup: String, reason: String },
    /// The manifest was written for another folder.
    #[error("backup {backup}: {reason}")]
    Misplaced { backup: String, reason: String },
    /// The backup is encrypted with a key that the reader does not have.
    #[error("backup {backup} needs key {key}")]
    NeedsKey {
        backup: String,
        /// The id of the key.
        key: String,
    },
    /// The storage failed.
    #[error("read the backups: {0}")]
    Storage(#[from] StoreError),
}

impl ReadError {
    /// Whether one backup is bad, so that others may still be used.
    pub fn is_of_bad_backup(&self) -> bool {
        matches!(self, ReadError::Damaged { .. } | ReadError::Unreadable { .. } | ReadError::Misplaced { .. })
    }
}

/// Reads the manifests of backups in the given order.
pub fn backups<'a>(
    store: &'a Store,
    mut folders: Vec<&'a Folder>,
) -> BoxStream<'a, (&'a Folder, Result<Backup, ReadError>)> {
    let read = move |folder: &'a Folder| async move { (folder, backup(store, folder).await) };
    let rest = folders.split_off(MANIFESTS_ALONE.min(folders.len()));
    stream::iter(folders).then(read).chain(stream::iter(rest).map(read).buffered(MANIFESTS_AT_ONCE)).boxed()
}

/// Leaves out the bad ones.
pub(super) fn readable<'a>(
    store: &'a Store,
    folders: Vec<&'a Folder>,
) -> BoxStream<'a, Result<Backup, ReadError>> {
    let backups = backups(store, folders).filter_map(|(_, backup)| {
        ready(Some(backup).filter(|backup| !backup.as_ref().is_err_and(ReadError::is_of_bad_backup)))
    });
    backups.boxed()
}

async fn backup(store: &Store, folder: &Folder) -> Result<Backup, ReadError> {
    let damaged = |reason| ReadError::Damaged { backup: folder.name.clone(), reason };
    if !folder.is_finished {
        return Err(damaged("it is unfinished".to_owned()));
    }
    let content = match store.read(&folder.path(MANIFEST)).await {
        Err(error) if error.concerns_one_file() => {
            return Err(ReadError::Unreadable { backup: folder.name.clone(), reason: error.to_string() });
        }
        content => content?.ok_or_else(|| damaged(format!("{MANIFEST} is missing")))?,
    };
    let (manifest, key) = envelope::decode(&content, store.keys()).map_err(damaged)?;
    let misplaced = |reason| ReadError::Misplaced { backup: folder.name.clone(), reason };
    folder.check_is_home_of(&manifest).map_err(misplaced)?;
    Ok(Backup { folder: folder.clone(), manifest, key })
}

/// What `prune` must know of these backups. A manifest in `known` is read again only if the listing of its folder has changed.
/// Both are of one cluster, in the order of their names.
pub async fn candidates(
    store: &Store,
    folders: Vec<Folder>,
    known: &[&Candidate],
) -> Result<Vec<Candidate>, ReadError> {
    let candidates = stream::iter(folders).map(|folder| async move {
        let index = known.binary_search_by_key(&&folder.name, |known| &known.folder.name).ok();
        let same = index.map(|index| known[index]).filter(|known| known.folder == folder);
        let finding = match same.and_then(Candidate::content) {
            Some(content) => Finding::Read(content.clone()),
            None => match backup(store, &folder).await {
                Ok(backup) => Finding::Read(Content::of(&backup.manifest, backup.has_files(store).await?)),
                Err(ReadError::Damaged { .. }) => Finding::Unusable,
                Err(error) if error.is_of_bad_backup() => Finding::Unknown(error.to_string()),
                Err(error) => return Err(error),
            },
        };
        Ok(Candidate { folder, finding })
    });
    candidates.buffered(MANIFESTS_AT_ONCE).try_collect().await
}

impl Backup {
    /// Whether the folder has all data files, with the right lengths. Reads only those about which the listing disagrees, since
    /// it can be older than the manifest.
    pub async fn has_files(&self, store: &Store) -> Result<bool, StoreError> {
        for file in &self.manifest.files {
            let listed = self.folder.files.get(&file.name);
            if listed.is_some_and(|bytes| bytes.is_none_or(|bytes| bytes == file.bytes)) {
                continue;
            }
            let content = store.read_if_possible(&self.folder.path(&file.name)).await?;
            if content.is_none_or(|content| content.len() as u64 != file.bytes) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The error of a backup that does not [have its files](Backup::has_files).
    pub fn without_files(&self) -> ReadError {
        let reason = "a data file is missing or has the wrong length".to_owned();
        ReadError::Damaged { backup: self.folder.name.clone(), reason }
    }

    /// Fails if the backup lacks its key.
    pub fn check_key(&self) -> Result<(), ReadError> {
        let needs = |key: &str| ReadError::NeedsKey { backup: self.folder.name.clone(), key: key.to_owned() };
        self.lacking_key().map(needs).map_or(Ok(()), Err)
    }
}
