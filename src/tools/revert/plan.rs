//! The replacements of a revert, in key order. A large plan is in an unlinked temporary file, so memory does not depend on the
//! number of keys.

use std::io::{Read as _, Seek as _, Write as _};
use std::path::PathBuf;
use std::{io, mem};

use tempfile::SpooledTempFile;

use quorate_base::codec::value;
use quorate_base::types::request::KeyVersion;
use quorate_base::types::{Key, Timestamp, Ttl, Value};

use crate::backup::restorer::Replacement;
use crate::revert::difference::{Counts, Planned};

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
        let bytes = value::encode(FORMAT, &mem::take(&mut self.batch));
        self.lengths.push(bytes.len());
        self.file.write_all(&bytes).map_err(|error| {
            let directory = self.directory.display();
            io::Error::other(format!(
                "write a temporary file in {directory}: {error}; set TMPDIR to a directory with free space"
            ))
        })
    }
}
