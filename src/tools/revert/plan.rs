//! The replacements of a revert or a sync, in key order. A large plan is in a temporary file.

use std::path::PathBuf;
use std::{io, mem};

use quorate_base::types::request::KeyVersion;
use quorate_base::types::{Key, Timestamp, Ttl, Value};

use crate::backup::restorer::Replacement;
use crate::revert::difference::{Counts, Planned};
use crate::revert::spool::Spool;

/// Memory of the replacements after which a batch ends.
const BATCH_BYTES: usize = 1024 * 1024;

/// A replacement in the file. The expected version and `needs_space` come last.
type Row = (Key, Option<Value>, Timestamp, Option<Ttl>, Timestamp, bool);

pub struct Plan {
    spool: Spool<Row>,
    batch: Vec<Row>,
    batch_bytes: usize,
    counts: Counts,
}

impl Plan {
    /// An empty plan whose file would be in `directory`.
    pub fn new(directory: PathBuf) -> Plan {
        Plan { spool: Spool::new(directory), batch: Vec::new(), batch_bytes: 0, counts: Counts::default() }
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
        let planned = |(key, value, version, ttl, expected, needs_space)| Planned {
            replacement: Replacement { record: KeyVersion { key, value, version, ttl }, expected },
            needs_space,
        };
        let numbers = 0..self.spool.batch_count();
        Ok(numbers.map(move |number| Ok(self.spool.read(number)?.into_iter().map(planned).collect())))
    }

    fn end_batch(&mut self) -> io::Result<()> {
        if mem::take(&mut self.batch_bytes) == 0 {
            return Ok(());
        }
        self.spool.push(mem::take(&mut self.batch))
    }
}
