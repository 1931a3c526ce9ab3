//! Reads the data files of a backup. Every file is compared with the manifest before its records are used.
//!
//! Other threads check, decrypt and decode, so that several readers in one task use several cores.

use bytes::Bytes;

use quorate_base::env::tasks::offload;
use quorate_base::types::request::KeyVersion;

use crate::backup::chain::Backup;
use crate::backup::file::{FileReader, sha256};
use crate::backup::manifest::FileEntry;
use crate::backup::reader::ReadError;
use crate::backup::store::Store;

impl Backup {
    /// Reads a file as it is stored, and compares it with the manifest. Needs no key.
    pub async fn stored_file(&self, store: &Store, file: &FileEntry) -> Result<Bytes, ReadError> {
        let content = store.read(&self.folder.path(&file.name)).await?;
        let content = content.ok_or_else(|| self.damaged(file, "is missing"))?;

        let hashed = content.clone();
        if content.len() as u64 != file.bytes || offload(move || sha256(&hashed)).await != file.sha256 {
            return Err(self.damaged(file, "differs from the manifest"));
        }
        Ok(content)
    }

    /// Reads a file, compares it with the manifest, and decrypts it.
    pub async fn file(&self, store: &Store, file: &FileEntry) -> Result<FileReader, ReadError> {
        self.check_key()?;
        let mut content = self.stored_file(store, file).await?;
        if let Some(key) = self.key.clone() {
            let opened = offload(move || key.open(content.into(), b"")).await;
            content = opened.ok_or_else(|| self.damaged(file, "cannot be decrypted"))?.into();
        }

        let reader = FileReader::open(content, file.range(), file.to, !file.is_full());
        reader.map_err(|reason| self.damaged(file, reason))
    }

    /// The next records of one of its files; `None` at the end.
    pub async fn next_batch(
        &self,
        file: &FileEntry,
        reader: &mut FileReader,
    ) -> Result<Option<Vec<KeyVersion>>, ReadError> {
        let mut moved = reader.clone();
        let (batch, advanced) = offload(move || (moved.batch(), moved)).await;
        *reader = advanced;
        batch.map_err(|reason| self.damaged(file, reason))
    }
}
