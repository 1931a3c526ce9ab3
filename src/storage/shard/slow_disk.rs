//! Tells the reads of a replica that would wait for a slow disk from those that would not. Pure.

use std::sync::Arc;

use quorate_base::codec::layout;
use quorate_base::env::disk_reads::EarlyReads;
use quorate_base::types::log::{LogEntry, Payload};
use quorate_base::types::read::Scan;
use quorate_base::types::request::Write;
use quorate_base::types::transaction::{Part, Step};
use quorate_base::types::{Key, Timestamp};

use crate::engine::in_memory::InMemory;
use crate::mvcc::Seen;
use crate::mvcc::read::ScanPage;
use crate::shard::command::{Body, Command};
use crate::shard::read::{ReadAt, ReadError, Scope, ShardReader, get_at};

/// Most keys that a scan reads if it must not take long, including deleted ones.
const BRIEF_SCAN_LOOKS_MAX: usize = 16;

impl ShardReader {
    /// Whether reads often wait for the disk at present.
    pub fn is_slow(&self) -> bool {
        self.engine().slow_read_time().is_some()
    }

    /// Like [`ShardReader::get`]. `None`: it would wait for a slow disk.
    pub fn try_get(&self, key: &[u8], as_of: Option<Timestamp>) -> Option<Result<ReadAt<Seen>, ReadError>> {
        if !self.is_slow() {
            return Some(self.get(key, as_of));
        }
        let view = InMemory::of(&**self.engine());
        let read = self.read_stable(as_of, Scope::Key(key), |row, as_of| get_at(&view, row, key, as_of));
        (!view.has_missed()).then_some(read)
    }

    /// Like [`ShardReader::scan`], for a page of one key. `None`: it would take longer than a get from a fast disk.
    pub fn try_scan(&self, scan: &Scan) -> Option<Result<ReadAt<ScanPage>, ReadError>> {
        if scan.keys_max != 1 && !scan.range.is_of_key() {
            return None;
        }
        let view = InMemory::of(&**self.engine());
        let read = if self.is_slow() {
            self.scan_with(&view, scan, BRIEF_SCAN_LOOKS_MAX)
        } else {
            self.scan_with(&**self.engine(), scan, BRIEF_SCAN_LOOKS_MAX)
        };
        let is_unfinished =
            matches!(&read, Ok(page) if page.value.items.is_empty() && page.value.rest.is_some());
        (!view.has_missed() && !is_unfinished).then_some(read)
    }

    /// Reads of the values of those keys that would wait for a slow disk.
    pub fn early_reads<'k>(&self, keys: impl Iterator<Item = &'k Key>) -> EarlyReads {
        self.for_cold_keys(keys, |key, _| {
            let (reader, key) = (self.clone(), key.clone());
            move || drop(reader.get(&key, None))
        })
    }

    /// The same for the records that applying these entries reads.
    pub(super) fn early_reads_for(&self, entries: &[LogEntry]) -> EarlyReads {
        if !self.is_slow() {
            return EarlyReads::default();
        }
        let bodies = entries.iter().filter_map(|entry| match &entry.payload {
            Payload::Command(bytes) => Some(Command::decode(bytes).ok()?.body),
            Payload::Blank | Payload::Membership(_) => None,
        });
        let bodies: Vec<Body> = bodies.collect();
        let mut keys: Vec<&Key> = bodies.iter().flat_map(keys_of).collect();
        keys.sort_unstable();
        keys.dedup();
        self.for_cold_keys(keys.into_iter(), |_, engine_key| {
            let engine = Arc::clone(self.engine());
            move || drop(engine.get(&engine_key))
        })
    }

    /// `read` gets a key and the engine key of its newest version. The read that needs the value reports any error.
    fn for_cold_keys<'k, R: FnOnce() + Send + 'static>(
        &self,
        keys: impl Iterator<Item = &'k Key>,
        read: impl Fn(&Key, Vec<u8>) -> R,
    ) -> EarlyReads {
        let Some(each) = self.engine().slow_read_time() else {
            return EarlyReads::default();
        };
        let row = self.row();
        let stored = keys.filter_map(|key| Some((key, layout::newest(row.slot_of(key)?, key))));
        let cold = stored.filter(|(_, engine_key)| !self.engine().has_in_memory(engine_key));
        EarlyReads {
            reads: cold.map(|(key, engine_key)| Box::new(read(key, engine_key)) as _).collect(),
            each,
        }
    }
}

fn keys_of(body: &Body) -> Vec<&Key> {
    match body {
        Body::Writes(writes) => writes.iter().flat_map(Write::keys).collect(),
        Body::Steps(steps) => steps.iter().filter_map(Step::part).flat_map(Part::keys).collect(),
        Body::Split(_) | Body::Merge(_) | Body::CorrectSize(_) | Body::ConfirmSize | Body::HoldHistory(_) => {
            Vec::new()
        }
    }
}
