//! Where backups are stored: a directory or a bucket. Names of files have slashes between their parts.

use std::collections::HashSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;

use quorate_api::error::Error;

use crate::backup::catalog;
use crate::backup::catalog::{Folder, Scope};
use crate::backup::directory::Directory;
pub use crate::backup::directory::Listing;
use crate::backup::keys::Keys;
use crate::backup::manifest::MANIFEST;
use crate::backup::s3::{Bucket, BucketError, Cause};

/// The storage at a URL, with the keys for its backups. It reads and writes files as they are.
#[derive(Debug, Clone)]
pub struct Store {
    kind: Arc<Kind>,
    keys: Keys,
}

#[derive(Debug)]
enum Kind {
    Directory(Directory),
    Bucket(Box<Bucket>),
}

/// Why the storage failed.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    #[error(transparent)]
    Directory(#[from] io::Error),
    #[error(transparent)]
    Bucket(#[from] BucketError),
}

impl StoreError {
    /// The error of a copy. `action` says what failed, such as `write 1.data`.
    pub fn of_copy(&self, action: &str) -> Error {
        match self.is_temporary() {
            true => Error::unavailable("the storage", format!("{action}: {self}")),
            false => Error::Internal(format!("{action}: {self}")),
        }
    }

    /// Whether the same request may succeed later.
    pub fn is_temporary(&self) -> bool {
        match self {
            StoreError::Directory(_) => false,
            StoreError::Bucket(error) => error.is_temporary(),
        }
    }

    /// Whether a read has failed permanently, and other files may still be readable. Reasons are access rights and archive classes.
    pub fn concerns_one_file(&self) -> bool {
        match self {
            StoreError::Directory(_) => true,
            StoreError::Bucket(error) => {
                matches!(error.cause, Cause::Refused { .. }) && !error.is_temporary()
            }
        }
    }
}

impl Store {
    /// The storage at a path or an `s3://` URL. `variable` returns the value of an environment variable. Reads and
    /// writes no data yet. The error is a message for the user.
    pub fn open(url: &str, variable: &dyn Fn(&str) -> Option<String>) -> Result<Store, String> {
        let kind = match url.split_once("://") {
            None if url.is_empty() => Err("the path is empty".to_owned()),
            None if url.starts_with("s3:") => Err("use s3://BUCKET/PATH for a bucket".to_owned()),
            None => Ok(Kind::Directory(Directory::new(PathBuf::from(url)))),
            Some(("s3", place)) => Ok(Kind::Bucket(Box::new(Bucket::open(place, variable)?))),
            Some((scheme, _)) => Err(format!(
                "{scheme}:// is not supported; backups can be stored in a directory or at s3://BUCKET/PATH"
            )),
        };
        Ok(Store { kind: Arc::new(kind?), keys: Keys::default() })
    }

    /// The same storage for encrypted backups.
    pub fn with_keys(self, keys: Keys) -> Store {
        Store { keys, ..self }
    }

    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Creates the directory if it is missing. A bucket must exist.
    pub async fn create(&self) -> Result<(), StoreError> {
        match &*self.kind {
            Kind::Directory(directory) => Ok(directory.create().await?),
            Kind::Bucket(_) => Ok(()),
        }
    }

    /// What the user should know after a backup was written.
    pub fn warning(&self) -> Option<String> {
        match &*self.kind {
            Kind::Directory(directory) => directory.exposure(),
            Kind::Bucket(_) => None,
        }
    }

    /// The files in a scope, in any order.
    pub async fn listing(&self, scope: &Scope) -> Result<Listing, StoreError> {
        match &*self.kind {
            Kind::Directory(directory) => Ok(directory.list(scope).await?),
            Kind::Bucket(bucket) => Ok(Listing { files: bucket.list(scope).await?, ..Listing::default() }),
        }
    }

    /// The backups in a scope, oldest first.
    pub async fn folders(&self, scope: &Scope) -> Result<Vec<Folder>, StoreError> {
        Ok(catalog::folders(self.listing(scope).await?.files))
    }

    /// The names of all files, sorted.
    pub async fn list(&self) -> Result<Vec<String>, StoreError> {
        let files = self.listing(&Scope::default()).await?.files;
        let mut names: Vec<String> = files.into_iter().map(|file| file.name).collect();
        names.sort();
        Ok(names)
    }

    /// The first of these files that does not exist. Those outside of the scope are read.
    pub async fn first_missing(
        &self,
        scope: &Scope,
        names: Vec<String>,
    ) -> Result<Option<String>, StoreError> {
        let listed: HashSet<String> =
            self.listing(scope).await?.files.into_iter().map(|file| file.name).collect();
        for name in names {
            // Some storages list a new file only after a while.
            if !listed.contains(&name) && self.read(&name).await?.is_none() {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    /// Like [`Store::read`], but a file that can never be read counts as missing.
    pub async fn read_if_possible(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        match self.read(name).await {
            Err(error) if error.concerns_one_file() => Ok(None),
            read => read,
        }
    }

    /// The content of a file; `None` if it does not exist.
    pub async fn read(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        match &*self.kind {
            Kind::Directory(directory) => Ok(directory.read(name).await?),
            Kind::Bucket(bucket) => Ok(bucket.read(name).await?),
        }
    }

    /// Writes a file. It is complete and durable on return, or does not exist under its name.
    pub async fn write(&self, name: &str, content: Bytes) -> Result<(), StoreError> {
        match &*self.kind {
            Kind::Directory(directory) => Ok(directory.write(name, content).await?),
            Kind::Bucket(bucket) => Ok(bucket.write(name, content).await?),
        }
    }

    /// Deletes a file. In a directory, also deletes its folder if that is empty then.
    pub async fn delete(&self, name: &str) -> Result<(), StoreError> {
        match &*self.kind {
            Kind::Directory(directory) => Ok(directory.delete(name).await?),
            Kind::Bucket(bucket) => Ok(bucket.delete(name).await?),
        }
    }

    /// Deletes all files of a backup. The error has the name of the file at which that has failed.
    pub async fn delete_backup(&self, folder: &Folder) -> Result<(), (String, StoreError)> {
        // Without its manifest, a backup that is half deleted cannot be taken for a complete one.
        let others = folder.files.keys().map(String::as_str).filter(|file| *file != MANIFEST);
        for file in [MANIFEST].into_iter().chain(others).map(|file| folder.path(file)) {
            self.delete(&file).await.map_err(|error| (file.clone(), error))?;
        }
        Ok(())
    }
}
