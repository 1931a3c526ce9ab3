//! Reads the data files of a backup. Every file is compared with the manifest before its records are used.
//!
//! Other threads check, decrypt and decode, so that several readers in one task use several cores.

use bytes::Bytes;

use quorate_base::env::tasks::offload;
use quorate_base::types::job::TaggedVersion;
use quorate_base::types::request::KeyVersion;

use crate::backup::chain::DataFile;
use crate::backup::file::{FileReader, sha256};
use crate::backup::reader::ReadError;
use crate::backup::store::Store;

/// A data file in memory, whose records are decoded in batches.
pub(crate) struct OpenFile<'a> {
    file: DataFile<'a>,
    reader: FileReader,
}

impl<'a> DataFile<'a> {
    /// Reads the file as it is stored, and compares it with the manifest. Needs no key.
    pub async fn read_stored(self, store: &Store) -> Result<Bytes, ReadError> {
        let content = store.read(&self.backup.folder.path(&self.entry.name)).await?;
        let content = content.ok_or_else(|| self.damaged("is missing"))?;

        let hashed = content.clone();
        let has_right_length = content.len() as u64 == self.entry.bytes;
        if !has_right_length || offload(move || sha256(&hashed)).await != self.entry.sha256 {
            return Err(self.damaged("differs from the manifest"));
        }
        Ok(content)
    }

    /// Reads the file, compares it with the manifest, and decrypts it.
    pub(crate) async fn open(self, store: &Store) -> Result<OpenFile<'a>, ReadError> {
        self.backup.check_key()?;

        let mut content = self.read_stored(store).await?;
        if let Some(key) = self.backup.key.clone() {
            let decrypted = offload(move || key.open(content.into(), b"")).await;
            content = decrypted.ok_or_else(|| self.damaged("cannot be decrypted"))?.into();
        }

        let has_changes = !self.entry.is_full();
        let reader = FileReader::open(content, self.entry.range(), self.entry.to, has_changes);
        Ok(OpenFile { file: self, reader: reader.map_err(|reason| self.damaged(&reason))? })
    }

    fn damaged(self, reason: &str) -> ReadError {
        let backup = self.backup.folder.name.clone();
        ReadError::Damaged { backup, reason: format!("{}: {reason}", self.entry.name) }
    }
}

impl OpenFile<'_> {
    /// The next records, in the order of their keys; `None` at the end. The versions of a key come newest first.
    pub(super) async fn next_records(&mut self) -> Result<Option<Vec<KeyVersion>>, ReadError> {
        self.decode(FileReader::batch).await
    }

    /// The same with the tags of their writes.
    pub(crate) async fn next_tagged(&mut self) -> Result<Option<Vec<TaggedVersion>>, ReadError> {
        self.decode(FileReader::tagged_batch).await
    }

    async fn decode<T: Send + 'static>(
        &mut self,
        next: fn(&mut FileReader) -> Result<T, String>,
    ) -> Result<T, ReadError> {
        let mut reader = self.reader.clone();
        let (records, advanced) = offload(move || (next(&mut reader), reader)).await;
        self.reader = advanced;

        records.map_err(|reason| self.file.damaged(&reason))
    }

    /// Whether the end of the file was read.
    pub(super) fn is_complete(&self) -> bool {
        self.reader.is_complete()
    }

    /// The bytes of the file that were decoded so far.
    pub(super) fn read_bytes(&self) -> u64 {
        self.file.entry.bytes - self.reader.bytes_left() as u64
    }
}
