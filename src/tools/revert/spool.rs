//! Batches in an unlinked temporary file, so that memory does not depend on their number. The file is encrypted with a key that
//! exists only in memory.

use std::io;
use std::io::{Read as _, Seek as _, SeekFrom, Write as _};
use std::marker::PhantomData;
use std::ops::Range;
use std::path::PathBuf;

use indicatif::HumanBytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tempfile::SpooledTempFile;

use quorate_base::codec::value;
use quorate_base::env::files::{DiskFiles, Files as _};

use crate::backup::keys::{BackupKey, Keys};
use crate::revert::disk_reserve::reserve_bytes;

/// Fewer bytes need no file, for which a container may have no directory.
const MEMORY_BYTES_MAX: usize = 16 * 1024 * 1024;
const FORMAT: u8 = 1;

/// Batches of rows, numbered from 0.
pub(super) struct Spool<Row> {
    directory: PathBuf,
    file: SpooledTempFile,
    key: BackupKey,
    places: Vec<Range<u64>>,
    rows: PhantomData<Row>,
}

impl<Row: Serialize + DeserializeOwned> Spool<Row> {
    /// The file would be in `directory`.
    pub(super) fn new(directory: PathBuf) -> Spool<Row> {
        let file = SpooledTempFile::new_in(MEMORY_BYTES_MAX, &directory);
        Spool { directory, file, key: Keys::default().another(), places: Vec::new(), rows: PhantomData }
    }

    pub(super) fn batch_count(&self) -> usize {
        self.places.len()
    }

    pub(super) fn push(&mut self, batch: Vec<Row>) -> io::Result<()> {
        let bytes = self.key.seal(value::encode(FORMAT, &batch), &[]);
        let start = self.places.last().map_or(0, |last| last.end);
        let place = start..start + bytes.len() as u64;

        self.write(&place, &bytes).map_err(|error| {
            let directory = self.directory.display();
            io::Error::other(format!(
                "write a temporary file in {directory}: {error}; set TMPDIR to a directory with free space"
            ))
        })?;
        self.places.push(place);
        Ok(())
    }

    pub(super) fn read(&mut self, number: usize) -> io::Result<Vec<Row>> {
        let Range { start, end } = self.places[number];
        let mut bytes = vec![0; (end - start) as usize];
        self.file.seek(SeekFrom::Start(start))?;
        self.file.read_exact(&mut bytes)?;

        let bytes =
            self.key.open(bytes, &[]).ok_or_else(|| io::Error::other("the temporary file is damaged"))?;
        value::decode("the temporary file", FORMAT, &bytes).map_err(io::Error::other)
    }

    fn write(&mut self, place: &Range<u64>, bytes: &[u8]) -> io::Result<()> {
        if place.end > MEMORY_BYTES_MAX as u64 {
            // The first write to the disk has all batches so far.
            self.check_space(if self.file.is_rolled() { place.end - place.start } else { place.end })?;
        }
        self.file.seek(SeekFrom::Start(place.start))?;
        self.file.write_all(bytes)
    }

    /// Fails if so many bytes would take space from the reserve of the disk.
    fn check_space(&self, needed: u64) -> io::Result<()> {
        let reserve = reserve_bytes(&self.directory)?;
        if DiskFiles.free_bytes(&self.directory)? < reserve.saturating_add(needed) {
            return Err(io::Error::other(format!("{} must stay free there", HumanBytes(reserve))));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use quorate_base::types::Value;

    use super::*;

    #[test]
    fn the_file_has_no_clear_text() {
        let secret = Value::from("card 4111");
        let mut spool = Spool::new(PathBuf::new());
        spool.push(vec![secret.clone()]).unwrap();
        assert_eq!(spool.read(0).unwrap()[0], secret);

        let mut stored = Vec::new();
        spool.file.rewind().unwrap();
        spool.file.read_to_end(&mut stored).unwrap();
        assert!(!stored.windows(secret.len()).any(|part| secret == part));
    }

    #[test]
    fn a_large_file_stops_above_the_reserve_of_the_node_in_its_directory() {
        let directory = tempfile::tempdir().unwrap();
        let fill = || {
            let mut spool = Spool::new(directory.path().to_owned());
            (0..2).try_for_each(|_| spool.push(vec![Value::from(vec![0; MEMORY_BYTES_MAX / 2])]))
        };
        fill().unwrap();

        // A sparse file, which stands for a reserve of twice the free space.
        fs::create_dir(directory.path().join("engine")).unwrap();
        let reserve = fs::File::create(directory.path().join("engine/reserve")).unwrap();
        reserve.set_len(DiskFiles.free_bytes(directory.path()).unwrap()).unwrap();
        let error = fill().unwrap_err().to_string();
        assert!(error.contains("must stay free there; set TMPDIR"), "{error}");
    }
}
