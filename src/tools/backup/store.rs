//! Where backups are stored: a directory or a bucket. Names of files have slashes between their parts.

use std::io;
use std::path::PathBuf;

use bytes::Bytes;

use quorate_api::error::Error;

use crate::backup::catalog::Folder;
use crate::backup::directory::Directory;
use crate::backup::keys::Keys;
use crate::backup::manifest::MANIFEST;
use crate::backup::s3::{Bucket, BucketError};

/// The storage at a URL, with the keys for its backups. It reads and writes files as they are.
#[derive(Debug)]
pub struct Store {
    kind: Kind,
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
        Ok(Store { kind: kind?, keys: Keys::default() })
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
        match &self.kind {
            Kind::Directory(directory) => Ok(directory.create().await?),
            Kind::Bucket(_) => Ok(()),
        }
    }

    /// Prepares the storage for a new backup, and checks that it answers.
    pub async fn prepare(&self) -> Result<(), StoreError> {
        self.create().await?;
        self.list().await.map(drop)
    }

    /// What the user should know after a backup was written.
    pub fn warning(&self) -> Option<String> {
        match &self.kind {
            Kind::Directory(directory) => directory.exposure(),
            Kind::Bucket(_) => None,
        }
    }

    /// The names of all files of backups, sorted.
    pub async fn list(&self) -> Result<Vec<String>, StoreError> {
        let mut names = match &self.kind {
            Kind::Directory(directory) => directory.list().await?,
            Kind::Bucket(bucket) => bucket.list().await?,
        };
        names.sort();
        Ok(names)
    }

    /// The first of these files that does not exist.
    pub async fn first_missing(&self, names: Vec<String>) -> Result<Option<String>, StoreError> {
        let listed = self.list().await?;
        for name in names {
            // Some storages list a new file only after a while.
            if listed.binary_search(&name).is_err() && self.read(&name).await?.is_none() {
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    /// The content of a file; `None` if it does not exist.
    pub async fn read(&self, name: &str) -> Result<Option<Bytes>, StoreError> {
        match &self.kind {
            Kind::Directory(directory) => Ok(directory.read(name).await?),
            Kind::Bucket(bucket) => Ok(bucket.read(name).await?),
        }
    }

    /// Writes a file. It is complete and durable on return, or does not exist under its name.
    pub async fn write(&self, name: &str, content: Bytes) -> Result<(), StoreError> {
        match &self.kind {
            Kind::Directory(directory) => Ok(directory.write(name, content).await?),
            Kind::Bucket(bucket) => Ok(bucket.write(name, content).await?),
        }
    }

    /// Deletes a file. In a directory, also deletes its folder if that is empty then.
    pub async fn delete(&self, name: &str) -> Result<(), StoreError> {
        match &self.kind {
            Kind::Directory(directory) => Ok(directory.delete(name).await?),
            Kind::Bucket(bucket) => Ok(bucket.delete(name).await?),
        }
    }

    /// Deletes all files of a backup. The error has the name of the file at which that has failed.
    pub async fn delete_backup(&self, folder: &Folder) -> Result<(), (String, StoreError)> {
        // Without its manifest, a backup that is half deleted cannot be taken for a complete one.
        let manifest = folder.path(MANIFEST);
        for file in [&manifest].into_iter().chain(folder.files.iter().filter(|file| **file != manifest)) {
            self.delete(file).await.map_err(|error| (file.clone(), error))?;
        }
        Ok(())
    }
}
