//! A list saved in a checksummed file next to the log: members, introductions, keyspaces.
//!
//! The file is only a cache for a start without a placement leader. A damaged file counts as missing, and the
//! node receives its content again.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use tracing::warn;

use quorate_base::codec::value;
use quorate_base::env::files::Files;
use quorate_base::env::tasks::offload;

const FORMAT: u8 = 1;
/// Bytes of the checksum after the list.
const CHECKSUM_BYTES: usize = 4;

/// A list in a file.
pub(in crate::node) struct SavedList {
    /// The name of the file, also used in errors.
    name: &'static str,
    files: Arc<dyn Files>,
    path: PathBuf,
    /// Held while the file is written, so that the last write has the latest list.
    writing: Mutex<()>,
}

impl SavedList {
    /// The file with this name in the directory. Does not read it.
    pub(in crate::node) fn new(files: Arc<dyn Files>, directory: &Path, name: &'static str) -> SavedList {
        SavedList { name, files, path: directory.join(name), writing: Mutex::default() }
    }

    /// The saved list; empty if the file is missing or damaged. Blocks on the disk.
    pub(in crate::node) fn read<T: DeserializeOwned>(&self) -> io::Result<Vec<T>> {
        let Some(bytes) = self.files.read(&self.path)? else {
            return Ok(Vec::new());
        };
        Ok(decode(self.name, &bytes).unwrap_or_else(|reason| {
            warn!(path = %self.path.display(), reason, "saved list damaged and ignored; placement sends it again");
            Vec::new()
        }))
    }

    /// Replaces the saved list. Cancel-safe: the file has either the old list or the new one.
    pub(in crate::node) async fn write<T: Serialize>(&self, list: impl FnOnce() -> Vec<T>) -> io::Result<()> {
        let _writing = self.writing.lock().await;
        let bytes = encode(&list());
        let (files, path) = (Arc::clone(&self.files), self.path.clone());
        offload(move || files.write_atomically(&path, &bytes)).await
    }
}

/// The length of the saved list; `None` without a file. An error describes a damaged file, which is harmless.
pub(in crate::node) fn inspect<T: DeserializeOwned>(
    files: &dyn Files,
    directory: &Path,
    name: &'static str,
) -> Result<Option<usize>, String> {
    let bytes = files.read(&directory.join(name));
    match bytes.map_err(|error| error.to_string())? {
        Some(bytes) => decode::<T>(name, &bytes).map(|list| Some(list.len())),
        None => Ok(None),
    }
}

/// Whether these bytes are a saved list. Checks that encoding it again gives the same. For the decoder tests.
pub(in crate::node) fn is_list<T>(name: &'static str, bytes: &[u8]) -> bool
where
    T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug,
{
    let Ok(list) = decode::<T>(name, bytes) else {
        return false;
    };
    assert_eq!(decode(name, &encode(&list)), Ok(list));
    true
}

fn encode<T: Serialize>(list: &[T]) -> Vec<u8> {
    let mut bytes = value::encode(FORMAT, &list);
    let checksum = crc32c::crc32c(&bytes);
    bytes.extend(checksum.to_be_bytes());
    bytes
}

pub(in crate::node) fn decode<T: DeserializeOwned>(
    name: &'static str,
    bytes: &[u8],
) -> Result<Vec<T>, String> {
    let split = bytes.len().checked_sub(CHECKSUM_BYTES);
    let (bytes, checksum) = bytes.split_at(split.ok_or("it is truncated")?);
    if crc32c::crc32c(bytes).to_be_bytes() != checksum {
        return Err("its checksum does not match".into());
    }
    value::decode(name, FORMAT, bytes).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::env::files::DiskFiles;

    fn open(directory: &Path) -> SavedList {
        SavedList::new(Arc::new(DiskFiles), directory, "numbers")
    }

    #[tokio::test]
    async fn a_damaged_list_counts_as_missing() {
        let dir = tempfile::tempdir().unwrap();
        let saved_list = open(dir.path());
        assert_eq!(saved_list.read::<u64>().unwrap(), [0; 0]);
        saved_list.write(|| vec![1_u64, 2]).await.unwrap();
        assert_eq!(open(dir.path()).read::<u64>().unwrap(), [1, 2]);
        let path = dir.path().join("numbers");
        let whole = std::fs::read(&path).unwrap();
        for at in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[at] ^= 1;
            decode::<u64>("numbers", &flipped).unwrap_err();
            decode::<u64>("numbers", &whole[..at]).unwrap_err();
        }
        std::fs::write(&path, &whole[1..]).unwrap();
        assert_eq!(open(dir.path()).read::<u64>().unwrap(), [0; 0]);
        inspect::<u64>(&DiskFiles, dir.path(), "numbers").unwrap_err();
    }

    /// The second change comes while the write for the first one waits.
    #[tokio::test]
    async fn the_last_write_has_the_latest_list() {
        let dir = tempfile::tempdir().unwrap();
        let saved_list = open(dir.path());
        let known = std::sync::Mutex::new(vec![1_u64]);
        let held = saved_list.writing.lock().await;
        let write = saved_list.write(|| known.lock().unwrap().clone());
        let learn = async {
            known.lock().unwrap().push(2);
            drop(held);
        };
        let (written, ()) = tokio::join!(write, learn);
        written.unwrap();
        assert_eq!(saved_list.read::<u64>().unwrap(), [1, 2]);
    }
}
