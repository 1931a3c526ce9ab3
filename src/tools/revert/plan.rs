//! The replacements of a revert, in key order. A large plan is in an unlinked temporary file, so memory does not depend on the
//! number of keys. The file is encrypted with a key that exists only in memory.

use std::io::{Read as _, Seek as _, Write as _};
use std::path::PathBuf;
use std::{io, mem};

use indicatif::HumanBytes;
use tempfile::SpooledTempFile;

use quorate_base::codec::value;
use quorate_base::env::files::{DiskFiles, Files as _};
use quorate_base::types::request::KeyVersion;
use quorate_base::types::{Key, Timestamp, Ttl, Value};

use crate::backup::keys::{BackupKey, Keys};
use crate::backup::restorer::Replacement;
use crate::revert::difference::{Counts, Planned};
use crate::revert::disk_reserve::reserve_bytes;

/// A smaller plan needs no file, for which a container may have no directory.
const MEMORY_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Memory of the replacements after which a batch ends.
const BATCH_BYTES: usize = 1024 * 1024;
const FORMAT: u8 = 1;

/// A replacement in the file. The expected version and `needs_space` come last.
type Row = (Key, Option<Value>, Timestamp, Option<Ttl>, Timestamp, bool);

pub struct Plan {
    directory: PathBuf,
    file: SpooledTempFile,
    key: BackupKey,
    /// The lengths of the batches in the file.
    lengths: Vec<usize>,
    batch: Vec<Row>,
    batch_bytes: usize,
    counts: Counts,
}

impl Plan {
    /// An empty plan whose file would be in `directory`.
    pub fn new(directory: PathBuf) -> Plan {
        let file = SpooledTempFile::new_in(MEMORY_BYTES_MAX, &directory);
        Plan {
            directory,
            file,
            key: Keys::default().another(),
            lengths: Vec::new(),
            batch: Vec::new(),
            batch_bytes: 0,
            counts: Counts::default(),
        }
    }

    pub fn add(&mut self, planned: Planned) -> io::Result<()> {
        self.counts.count(planned.action());
        let Planned { replacement, needs_space } = planned;
        self.batch_bytes += replacement.record.bytes() + size_of::<Row>();
        let Replacement { record: KeyVersion { key, value, version, ttl }, expected } = replacement;
        // Copies, because a key or a value keeps the whole page in memory that it was read with.
        let value = value.as_deref().map(Value::copy_from_slice);
        self.batch.push((Key::copy_from_slice(&key), value, version, ttl, expected, needs_space));
        if self.batch_bytes >= BATCH_BYTES { self.end_batch() } else { Ok(()) }
    }

    pub fn counts(&self) -> Counts {
        self.counts
    }

    /// Reads the plan from its start.
    pub fn batches(&mut self) -> io::Result<impl Iterator<Item = io::Result<Vec<Planned>>>> {
        self.end_batch()?;
        self.file.rewind()?;
        Ok(self.lengths.iter().map(|length| {
            let mut bytes = vec![0; *length];
            self.file.read_exact(&mut bytes)?;
            let bytes =
                self.key.open(bytes, &[]).ok_or_else(|| io::Error::other("the temporary file is damaged"))?;
            let rows: Vec<Row> =
                value::decode("the temporary file", FORMAT, &bytes).map_err(io::Error::other)?;
            let planned = |(key, value, version, ttl, expected, needs_space)| Planned {
                replacement: Replacement { record: KeyVersion { key, value, version, ttl }, expected },
                needs_space,
            };
            Ok(rows.into_iter().map(planned).collect())
        }))
    }

    fn end_batch(&mut self) -> io::Result<()> {
        if mem::take(&mut self.batch_bytes) == 0 {
            return Ok(());
        }
        let bytes = self.key.seal(value::encode(FORMAT, &mem::take(&mut self.batch)), &[]);
        self.lengths.push(bytes.len());
        self.check_space(bytes.len()).and_then(|()| self.file.write_all(&bytes)).map_err(|error| {
            let directory = self.directory.display();
            io::Error::other(format!(
                "write a temporary file in {directory}: {error}; set TMPDIR to a directory with free space, or \
                 revert fewer keys at once, with --prefix"
            ))
        })
    }

    /// Fails if the last batch, of this length, would take space from the reserve of the disk.
    fn check_space(&self, length: usize) -> io::Result<()> {
        // The first write to the disk has all batches so far.
        let needed = if self.file.is_rolled() { length } else { self.lengths.iter().sum() };
        if !self.file.is_rolled() && needed <= MEMORY_BYTES_MAX {
            return Ok(());
        }

        let reserve = reserve_bytes(&self.directory)?;
        if DiskFiles.free_bytes(&self.directory)? < reserve.saturating_add(needed as u64) {
            return Err(io::Error::other(format!("{} must stay free there", HumanBytes(reserve))));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_file_has_no_clear_text() {
        let secret = Value::from("card 4111");
        let record =
            KeyVersion { key: secret.clone(), value: Some(secret.clone()), version: Timestamp(1), ttl: None };
        let replacement = Replacement { record, expected: Timestamp::ZERO };
        let mut plan = Plan::new(PathBuf::new());
        plan.add(Planned { replacement: replacement.clone(), needs_space: false }).unwrap();

        let batch = plan.batches().unwrap().next().unwrap().unwrap();
        assert_eq!(batch[0].replacement, replacement);

        let mut stored = Vec::new();
        plan.file.rewind().unwrap();
        plan.file.read_to_end(&mut stored).unwrap();
        assert!(!stored.windows(secret.len()).any(|part| secret == part));
    }

    #[test]
    fn a_large_plan_stops_above_the_reserve_of_the_node_in_its_directory() {
        let directory = tempfile::tempdir().unwrap();
        let fill = || {
            let mut plan = Plan::new(directory.path().to_owned());
            let value = Some(Value::from(vec![0; BATCH_BYTES]));
            let record = KeyVersion { key: Key::from("a"), value, version: Timestamp(1), ttl: None };
            (0..=MEMORY_BYTES_MAX / BATCH_BYTES).try_for_each(|_| {
                let replacement = Replacement { record: record.clone(), expected: Timestamp::ZERO };
                plan.add(Planned { replacement, needs_space: false })
            })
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
