//! Remembers which keys have changed during the history, so that a reader of changes need not scan all keys. Pure.
//!
//! An emptied layer leaves a **key list**: the engine keys of its newest versions, each with its timestamp. The layer has sorted
//! them already, so a write does nothing for it. Engine keys name no shard, so the lists outlast splits and merges. They do not
//! outlast the process.

use std::io;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Buf;

use quorate_base::codec::layout;
use quorate_base::injected::is_injected;
use quorate_base::types::Timestamp;

use crate::engine::buffer::layer::Layer;
use crate::engine::scratch::Scratch;
use crate::engine::sorted_run::{MergedRuns, RunWriter, SortedRun};
use crate::engine::{ChangedKeys, ChangedRange};

/// Limits of all lists. Full: the oldest is forgotten, and readers that need it scan all keys.
const LISTS_MAX: usize = 4_096;
const MEMORY_BYTES_MAX: usize = 32 * 1024 * 1024;
/// A list can have earlier changes too. An answer passes at most so many for each change that it may return.
const LOOKS_PER_CHANGE: usize = 32;

/// The key lists of a node.
#[derive(Clone, Default)]
pub(super) struct KeyLists {
    /// Oldest first.
    lists: Vec<Arc<KeyList>>,
    /// Changes up to this timestamp can be missing.
    forgotten_up_to: Timestamp,
    /// New lists leave out the changes up to this timestamp. A snapshot brings many of them.
    unneeded_up_to: Timestamp,
}

struct KeyList {
    keys: SortedRun,
    /// The highest timestamp.
    up_to: Timestamp,
}

impl KeyLists {
    /// Adds the list of a layer. A list above `in_memory_bytes` goes to a file if the disk has room.
    pub(super) fn add(&mut self, layer: &Layer, scratch: &Arc<Scratch>, in_memory_bytes: usize) {
        let mut keys = RunWriter::default();
        let mut up_to = Timestamp::ZERO;
        for (key, change) in layer.map().iter() {
            let Some(timestamp) = timestamp_of(key, change.value.as_deref()) else { continue };
            if timestamp > self.unneeded_up_to {
                keys.add(key, &[&timestamp.0.to_be_bytes()]);
                up_to = up_to.max(timestamp);
            } else {
                self.forgotten_up_to = self.forgotten_up_to.max(timestamp);
            }
        }
        if up_to <= self.forgotten_up_to || is_injected("changed-keys-not-listed") {
            return;
        }

        let mut keys = keys.finish();
        if keys.memory_bytes() > in_memory_bytes {
            keys.move_to(scratch);
        }
        self.lists.push(Arc::new(KeyList { keys, up_to }));

        while self.lists.len() > LISTS_MAX || self.memory_bytes() > MEMORY_BYTES_MAX {
            self.forget(self.lists[0].up_to);
        }
    }

    /// Records that the history no longer has the changes up to a timestamp.
    pub(super) fn set_unneeded(&mut self, up_to: Timestamp) {
        self.unneeded_up_to = up_to;
        self.forget(up_to);
    }

    /// Removes the lists that have no change above a timestamp.
    pub(super) fn forget(&mut self, up_to: Timestamp) {
        for list in self.lists.extract_if(.., |list| list.up_to <= up_to) {
            self.forgotten_up_to = self.forgotten_up_to.max(list.up_to);
        }
    }

    /// The changed keys in the lists and in the layers that are not emptied yet. `None`: some of them are forgotten.
    pub(super) fn find(
        &self,
        layers: &[Arc<Layer>],
        range: &ChangedRange,
    ) -> io::Result<Option<ChangedKeys>> {
        if range.after < self.forgotten_up_to {
            return Ok(None);
        }

        let of_layers: Vec<SortedRun> = layers.iter().map(|layer| first_changes(layer, range)).collect();
        let of_lists = self.lists.iter().filter(|list| list.up_to > range.after).map(|list| &list.keys);
        let merged = MergedRuns::starting_at(&range.start, of_lists.chain(&of_layers))?;
        first_keys(merged, range).map(Some)
    }

    fn memory_bytes(&self) -> usize {
        self.lists.iter().map(|list| list.keys.memory_bytes()).sum()
    }
}

/// Collection removes a newest version only if it is a tombstone below the floor. So a removal is no change.
fn timestamp_of(key: &[u8], record: Option<&[u8]>) -> Option<Timestamp> {
    layout::newest_timestamp(key, record?)
}

/// The beginning of a layer's list. It has one change more than an answer can have, so that the answer ends within it.
fn first_changes(layer: &Layer, range: &ChangedRange) -> SortedRun {
    let map = layer.map();
    let bounds = (Bound::Included(&range.start[..]), Bound::Excluded(&range.end[..]));
    let changes = map.range::<[u8], _>(bounds).filter_map(|(key, change)| {
        let timestamp = timestamp_of(key, change.value.as_deref()).filter(|at| *at > range.after)?;
        Some((key, timestamp))
    });

    let mut keys = RunWriter::default();
    for (key, timestamp) in changes.take(range.changes_max + 1) {
        keys.add(key, &[&timestamp.0.to_be_bytes()]);
    }
    keys.finish()
}

fn first_keys(mut merged: MergedRuns<'_>, range: &ChangedRange) -> io::Result<ChangedKeys> {
    let mut keys: Vec<Vec<u8>> = Vec::new();
    let mut looks_left = range.changes_max * LOOKS_PER_CHANGE;

    while let Some((key, mut timestamp)) = merged.pair().filter(|(key, _)| **key < *range.end) {
        let is_listed = keys.last().is_some_and(|last| last == key);
        if looks_left == 0 && !is_listed && *key > *range.start {
            return Ok(ChangedKeys { keys, rest: Some(key.to_vec()) });
        }

        let has_changed = Timestamp(timestamp.get_u64()) > range.after;
        if has_changed && !is_listed {
            keys.push(key.to_vec());
        }
        looks_left = looks_left.saturating_sub(if has_changed { LOOKS_PER_CHANGE } else { 1 });
        merged.advance()?;
    }
    Ok(ChangedKeys { keys, rest: None })
}
