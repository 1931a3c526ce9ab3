//! Sorts versions by their timestamps, in limited memory. Pure.
//!
//! Versions are collected until they fill the memory, and then written to a scratch file as a sorted run. A page is a merge of
//! all runs. If no file can be written, the timeline drops its later versions and ends earlier.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::{Buf, Bytes};

use quorate_base::types::request::KeyVersion;
use quorate_base::types::{Timestamp, Ttl};

use crate::engine::scratch::Scratch;
use crate::engine::sorted_run::{MergedRuns, RunWriter, SortedRun};
use crate::shard::change_limits::ChangeMemory;
use crate::shard::watch::NextVersions;

/// The memory of an unsorted version besides its key and its value.
const VERSION_BYTES: usize = 192;
/// Fewer versions stay in memory in any case, because each run makes each page slower.
const RUN_BYTES_MIN: usize = 32 * 1024;

/// The versions of a range in a span of time.
pub(super) struct Timeline {
    memory: Arc<ChangeMemory>,
    scratch: Option<Arc<Scratch>>,
    up_to: Timestamp,
    unsorted: Vec<KeyVersion>,
    runs: Vec<SortedRun>,
    /// The memory of the versions that are in no file. It is included in that of the node.
    bytes: usize,
}

impl Timeline {
    pub(super) fn new(
        up_to: Timestamp,
        memory: Arc<ChangeMemory>,
        scratch: Option<Arc<Scratch>>,
    ) -> Timeline {
        Timeline { memory, scratch, up_to, unsorted: Vec::new(), runs: Vec::new(), bytes: 0 }
    }

    /// The end of the span. It can fall while versions are added, but never below the first of them.
    pub(super) fn up_to(&self) -> Timestamp {
        self.up_to
    }

    /// Adds versions. Those of one write keep their order.
    pub(super) fn add(&mut self, versions: Vec<KeyVersion>) {
        self.set_bytes(self.bytes + memory_of(&versions));
        self.unsorted.extend(versions);

        let limits = self.memory.limits;
        if self.bytes > limits.run_bytes || self.needs_file() {
            self.sort();
            // With less than a page, a watch would read the shard again and again.
            if !self.try_write_run() && self.bytes > limits.run_bytes.min(limits.page.bytes) {
                self.drop_later_half();
            }
            self.set_bytes(memory_of(&self.unsorted));
        }
    }

    /// Call this after the last versions, before the first page.
    pub(super) fn finish(&mut self) {
        self.sort();
        let run = run_of(&std::mem::take(&mut self.unsorted));
        self.set_bytes(run.memory_bytes());
        self.runs.push(run);
    }

    /// The first versions after a timestamp. Fails if a file is lost or damaged.
    pub(super) fn page(&self, after: Timestamp, bytes_max: usize) -> io::Result<NextVersions> {
        let versions_max = self.memory.limits.page.versions;
        let mut merged = MergedRuns::starting_at(&after.plus(1).0.to_be_bytes(), self.runs.iter())?;
        let mut versions: Vec<KeyVersion> = Vec::new();
        let mut bytes = 0;

        while let Some(next) = merged.pair().map(decode).filter(|next| next.version <= self.up_to) {
            // All versions of a write are in one page.
            let is_full = bytes > bytes_max || versions.len() >= versions_max;
            if let Some(last) = versions.last().filter(|last| is_full && last.version < next.version) {
                return Ok(NextVersions { up_to: last.version, versions });
            }

            bytes += next.bytes();
            versions.push(next);
            merged.advance()?;
        }
        Ok(NextVersions { versions, up_to: self.up_to })
    }

    /// Whether the versions must leave the memory, because that of the node is full.
    fn needs_file(&self) -> bool {
        let is_node_full =
            self.memory.catch_up_bytes.load(Ordering::Relaxed) > self.memory.limits.catch_up_bytes;
        is_node_full && self.bytes > RUN_BYTES_MIN
    }

    fn sort(&mut self) {
        // The sort is stable, and moves each version only once.
        self.unsorted.sort_by_cached_key(|version| version.version);
    }

    fn try_write_run(&mut self) -> bool {
        let Some(scratch) = self.scratch.take() else { return false };
        let mut run = run_of(&self.unsorted);
        if !run.move_to(&scratch) {
            return false;
        }

        self.scratch = Some(scratch);
        self.runs.push(run);
        self.unsorted = Vec::new();
        true
    }

    /// The versions must be sorted. Keeps at least the first write.
    fn drop_later_half(&mut self) {
        self.up_to = self.unsorted[(self.unsorted.len() - 1) / 2].version;
        self.unsorted.truncate(self.unsorted.partition_point(|version| version.version <= self.up_to));
    }

    fn set_bytes(&mut self, bytes: usize) {
        self.memory.catch_up_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.memory.catch_up_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.bytes = bytes;
    }
}

impl Drop for Timeline {
    fn drop(&mut self) {
        self.set_bytes(0);
    }
}

fn memory_of(versions: &[KeyVersion]) -> usize {
    versions.iter().map(|version| version.bytes() + VERSION_BYTES).sum()
}

/// The key of a pair is the timestamp. Its value has the lengths of the user's key and of the time to live, the time to live,
/// whether there is a value, the key and the value.
fn run_of(sorted: &[KeyVersion]) -> SortedRun {
    let mut run = RunWriter::default();
    for KeyVersion { key, value, version, ttl } in sorted {
        let key_bytes = (key.len() as u32).to_be_bytes();
        let ttl: Vec<u8> = ttl.iter().flat_map(|ttl| ttl.to_bytes()).collect();
        let ttl_bytes = [ttl.len() as u8];
        let has_value = [u8::from(value.is_some())];
        let value = value.as_deref().unwrap_or_default();
        run.add(&version.0.to_be_bytes(), &[&key_bytes, &ttl_bytes, &ttl, &has_value, key, value]);
    }
    run.finish()
}

fn decode((mut timestamp, mut record): (&[u8], &[u8])) -> KeyVersion {
    let key_bytes = record.get_u32() as usize;
    let ttl_bytes = usize::from(record.get_u8());
    let ttl = Ttl::from_bytes(&record[..ttl_bytes]);
    record.advance(ttl_bytes);
    let has_value = record.get_u8() != 0;
    let (key, value) = record.split_at(key_bytes);

    KeyVersion {
        key: Bytes::copy_from_slice(key),
        value: has_value.then(|| Bytes::copy_from_slice(value)),
        version: Timestamp(timestamp.get_u64()),
        ttl,
    }
}
