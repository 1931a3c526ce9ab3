//! A layer of the buffer: a sorted map in memory with the last change of each key. Pure.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::iter::Peekable;
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering as MemoryOrdering};
use std::sync::{Arc, OnceLock, RwLock, RwLockReadGuard};
use std::{iter, vec};

use quorate_base::codec::layout;

use crate::engine::buffer::file::EndedBlocks;
use crate::engine::buffer::filter::{Filter, KeyHash};
use crate::engine::buffer::key::LayerKey;
use crate::engine::{Batch, Change};

/// Memory for a change in addition to its key and value: its share of the map's nodes, which are not always
/// full, and the overhead of allocations.
const CHANGE_BYTES: usize = 128;
/// How many changes a scan copies at once. It begins with one change, because many scans need only one key, and each
/// page is longer than the last one.
const PAGE_CHANGES_MAX: usize = 64;
const PAGE_GROWTH: usize = 8;
/// A full filter is replaced by one that is this many times as large.
const FILTER_GROWTH: usize = 4;

pub(super) type Map = BTreeMap<LayerKey, LastChange>;

/// The last change of a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct LastChange {
    /// `None` if the key was removed.
    pub(super) value: Option<Vec<u8>>,
    /// The change is in this file or in a later one.
    pub(super) file: u64,
}

type Entry<'a> = (&'a LayerKey, &'a LastChange);

fn copy((key, stored): Entry<'_>) -> Change {
    (key.to_vec(), stored.value.clone())
}

/// The memory that a change takes in a layer.
pub(super) fn memory_of((key, value): &Change) -> usize {
    key.len() + value.as_ref().map_or(0, Vec::len) + CHANGE_BYTES
}

/// A layer of changes.
pub(super) struct Layer {
    /// The number of the layer and of its file.
    pub(super) number: u64,
    map: RwLock<Map>,
    /// The keys of the map. A thread that needs both locks takes `map` first.
    filter: RwLock<Filter>,
    bytes: AtomicUsize,
    /// Set when this process writes the file.
    pub(super) ended_blocks: OnceLock<EndedBlocks>,
}

impl Layer {
    /// An empty layer.
    pub(super) fn new(number: u64) -> Layer {
        Layer {
            number,
            map: RwLock::default(),
            filter: RwLock::new(Filter::of([], 0)),
            bytes: AtomicUsize::new(0),
            ended_blocks: OnceLock::new(),
        }
    }

    /// Memory used by the layer.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(MemoryOrdering::Relaxed)
    }

    /// The changes. Readers do not block each other.
    pub(super) fn map(&self) -> RwLockReadGuard<'_, Map> {
        self.map.read().expect("no holder of the lock panics")
    }

    /// The change of a key: `None` if the layer has no change of it, `Some(None)` if the key was removed.
    pub(super) fn get(&self, key: &[u8], hash: KeyHash) -> Option<Option<Vec<u8>>> {
        if !self.filter.read().expect("no holder of the lock panics").has(hash) {
            return None;
        }
        self.map().get(key).map(|stored| stored.value.clone())
    }

    /// Whether the layer has a change of a key.
    pub(super) fn has(&self, key: &[u8], hash: KeyHash) -> bool {
        let may_have = self.filter.read().expect("no holder of the lock panics").has(hash);
        may_have && self.map().contains_key(key)
    }

    /// The oldest file that must be kept for this layer.
    pub(super) fn first_file(&self) -> Option<u64> {
        self.map().values().map(|stored| stored.file).min()
    }

    /// The next changes after a key that are in files up to `last`.
    pub(super) fn changes_after(&self, key: Option<&[u8]>, last: u64, limit: usize) -> Vec<Change> {
        let start = key.map_or(Bound::Unbounded, Bound::Excluded);
        let map = self.map();
        let found = map.range::<[u8], _>((start, Bound::Unbounded)).filter(|(_, stored)| stored.file <= last);
        found.take(limit).map(copy).collect()
    }

    /// A copy without the changes that are in files up to `last`. Scans can still read this layer.
    pub(super) fn without(&self, last: u64) -> Layer {
        let rest = Layer::new(self.number);
        let map = self.map();
        let newer = map.iter().filter(|(_, stored)| stored.file > last);
        rest.add(newer.map(|(key, stored)| (copy((key, stored)), stored.file)));
        rest
    }

    /// Adds all changes of a batch atomically.
    pub(super) fn write(&self, batch: Batch) {
        self.add(batch.changes.into_iter().map(|change| (change, self.number)));
    }

    /// Adds changes and their files atomically.
    pub(super) fn add(&self, changes: impl Iterator<Item = (Change, u64)>) {
        let mut map = self.map.write().expect("no holder of the lock panics");
        let mut filter = self.filter.write().expect("no holder of the lock panics");

        let mut added = 0;
        let mut replaced = 0;
        for ((key, value), file) in changes {
            filter.add(KeyHash::of(&key));
            let key_bytes = key.len() + CHANGE_BYTES;
            added += value.as_ref().map_or(0, Vec::capacity);
            match map.insert(key.into(), LastChange { value, file }) {
                Some(old) => replaced += old.value.map_or(0, |old| old.capacity()),
                None => added += key_bytes,
            }
        }

        if map.len() > filter.capacity() {
            *filter = Filter::of(map.keys().map(|key| KeyHash::of(key)), map.len() * FILTER_GROWTH);
        }

        // The map is still locked, so no other write changes this number.
        self.bytes.store(self.bytes() + added - replaced, MemoryOrdering::Relaxed);
    }
}

/// The range of keys that a scan has not read yet.
pub(super) struct Range {
    start: Bound<Vec<u8>>,
    end: Bound<Vec<u8>>,
    reverse: bool,
    skips_ended: bool,
}

impl Range {
    /// All keys in ascending order. With `skips_ended`, except for stored ended versions.
    pub(super) fn all(skips_ended: bool) -> Range {
        Range { start: Bound::Unbounded, end: Bound::Unbounded, reverse: false, skips_ended }
    }

    /// The keys with `start <= key < end`.
    pub(super) fn between(start: &[u8], end: &[u8], reverse: bool) -> Range {
        let start = Bound::Included(start.to_vec());
        let end = Bound::Excluded(end.to_vec());
        Range { start, end, reverse, skips_ended: false }
    }

    /// Copies the next changes of these layers, newest first, and removes them from the range. The layers are
    /// locked only meanwhile.
    fn take_page(&mut self, layers: &[Arc<Layer>], limit: usize) -> Vec<Change> {
        let maps: Vec<_> = layers.iter().map(|layer| layer.map()).collect();
        let bounds = (self.start.as_ref().map(Vec::as_slice), self.end.as_ref().map(Vec::as_slice));
        let found = maps.iter().map(|map| map.range::<[u8], _>(bounds));

        let is_wanted = |(key, stored): &Entry<'_>| {
            !self.skips_ended || layout::end_of(key).is_none() || stored.value.is_none()
        };
        let page: Vec<Change> = if self.reverse {
            let newest = newest_changes(found.map(Iterator::rev), |one, other| other.cmp(one));
            newest.filter(is_wanted).take(limit).map(copy).collect()
        } else {
            let newest = newest_changes(found, LayerKey::cmp);
            newest.filter(is_wanted).take(limit).map(copy).collect()
        };

        if let Some((last, _)) = page.last() {
            let seen = Bound::Excluded(last.clone());
            if self.reverse {
                self.end = seen;
            } else {
                self.start = seen;
            }
        }
        page
    }
}

/// The newest change of each key in several layers, the newest layer first. `order` is the order of their keys.
fn newest_changes<'a, L: Iterator<Item = Entry<'a>>>(
    layers: impl Iterator<Item = L>,
    order: fn(&LayerKey, &LayerKey) -> Ordering,
) -> impl Iterator<Item = Entry<'a>> {
    let mut layers: Vec<Peekable<L>> = layers.map(Iterator::peekable).collect();
    iter::from_fn(move || {
        let keys = layers.iter_mut().filter_map(|layer| layer.peek().map(|(key, _)| *key));
        let next = keys.min_by(|one, other| order(one, other))?;

        // Advance every layer that has this key, so that its older changes are skipped.
        let equal = layers.iter_mut().filter_map(|layer| layer.next_if(|(key, _)| *key == next));
        equal.reduce(|newest, _older| newest)
    })
}

/// Merges several layers: returns the last change of each key, in order.
///
/// It keeps references to the layers that existed at its start. So it finds every key that does not change
/// during the scan, even if layers are frozen and removed from the buffer meanwhile.
pub(super) struct Changes {
    /// Newest first.
    layers: Vec<Arc<Layer>>,
    range: Range,
    page: vec::IntoIter<Change>,
    page_changes: usize,
}

impl Changes {
    /// Starts a scan of the given layers, newest first.
    pub(super) fn of<'a>(layers: impl Iterator<Item = &'a Arc<Layer>>, mut range: Range) -> Changes {
        let layers: Vec<Arc<Layer>> = layers.map(Arc::clone).collect();
        let page = range.take_page(&layers, 1).into_iter();
        Changes { layers, range, page, page_changes: 1 }
    }

    /// Whether there are no changes at all. Only valid before the first one is taken.
    pub(super) fn is_empty(&self) -> bool {
        self.page.as_slice().is_empty()
    }
}

impl Iterator for Changes {
    type Item = Change;

    fn next(&mut self) -> Option<Change> {
        if self.page.as_slice().is_empty() {
            self.page_changes = (self.page_changes * PAGE_GROWTH).min(PAGE_CHANGES_MAX);
            self.page = self.range.take_page(&self.layers, self.page_changes).into_iter();
        }
        self.page.next()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(layer: &Layer, key: &str, value: Option<&str>) {
        layer.write(Batch { changes: vec![(key.into(), value.map(Into::into))] });
    }

    #[test]
    fn a_layer_counts_its_memory() {
        let layer = Layer::new(1);
        let value = |bytes: usize| Some("v".repeat(bytes));
        put(&layer, "key", value(1_000).as_deref());
        assert_eq!(layer.bytes(), 3 + 1_000 + CHANGE_BYTES);
        put(&layer, "key", value(10).as_deref());
        assert_eq!(layer.bytes(), 3 + 10 + CHANGE_BYTES);
        put(&layer, "key", None);
        put(&layer, "kez", None);
        assert_eq!(layer.bytes(), 2 * (3 + CHANGE_BYTES));
    }

    #[test]
    fn a_scan_returns_the_newest_change_of_each_key_including_removals() {
        let (old, new) = (Arc::new(Layer::new(1)), Arc::new(Layer::new(2)));
        for number in 0..300 {
            put(&old, &format!("{number:03}"), Some("old"));
        }
        put(&new, "007", None);
        put(&new, "299", Some("new"));
        for reverse in [false, true] {
            let range = Range { reverse, ..Range::all(false) };
            let mut changes: Vec<Change> = Changes::of([&new, &old].into_iter(), range).collect();
            if reverse {
                changes.reverse();
            }
            assert_eq!(changes.len(), 300);
            assert!(changes.is_sorted());
            assert_eq!(changes[7].1, None);
            assert_eq!(changes[8].1.as_deref(), Some(&b"old"[..]));
            assert_eq!(changes[299].1.as_deref(), Some(&b"new"[..]));
        }
    }
}
