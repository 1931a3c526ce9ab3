//! Tells the reads of a replica that would wait for a slow disk from those that would not. Pure.

use std::sync::Arc;

use quorate_base::codec::layout;
use quorate_base::types::log::{LogEntry, Payload};
use quorate_base::types::request::Write;
use quorate_base::types::transaction::{Part, Step};
use quorate_base::types::{Key, Timestamp};

use crate::engine::in_memory::InMemory;
use crate::machine::EarlyRead;
use crate::mvcc::Seen;
use crate::shard::command::{Body, Command};
use crate::shard::read::{ReadAt, ReadError, Scope, ShardReader, get_at};

impl ShardReader {
    /// Whether reads often wait for the disk at present.
    pub fn is_slow(&self) -> bool {
        self.engine().is_slow()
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

    /// The reads of those keys whose newest versions would wait for a slow disk.
    pub fn early_reads<'k>(&self, keys: impl Iterator<Item = &'k Key>) -> Vec<EarlyRead> {
        if !self.is_slow() {
            return Vec::new();
        }
        let row = self.row();
        let engine_keys = keys.filter_map(|key| Some(layout::newest(row.slot_of(key)?, key)));
        let read = |engine_key: Vec<u8>| -> EarlyRead {
            let engine = Arc::clone(self.engine());
            // The read that needs the value reports an error.
            Box::new(move || drop(engine.get(&engine_key)))
        };
        engine_keys.filter(|engine_key| !self.engine().has_in_memory(engine_key)).map(read).collect()
    }

    /// The same for the keys that applying these entries reads.
    pub(super) fn early_reads_for(&self, entries: &[LogEntry]) -> Vec<EarlyRead> {
        if !self.is_slow() {
            return Vec::new();
        }
        let bodies = entries.iter().filter_map(|entry| match &entry.payload {
            Payload::Command(bytes) => Some(Command::decode(bytes).ok()?.body),
            Payload::Blank | Payload::Membership(_) => None,
        });
        let bodies: Vec<Body> = bodies.collect();
        let mut keys: Vec<&Key> = bodies.iter().flat_map(keys_of).collect();
        keys.sort_unstable();
        keys.dedup();
        self.early_reads(keys.into_iter())
    }
}

fn keys_of(body: &Body) -> Vec<&Key> {
    match body {
        Body::Writes(writes) => writes.iter().flat_map(Write::keys).collect(),
        Body::Steps(steps) => steps.iter().filter_map(Step::part).flat_map(Part::keys).collect(),
        Body::Split(_) | Body::Merge(_) | Body::CorrectSize(_) | Body::HoldHistory(_) => Vec::new(),
    }
}
