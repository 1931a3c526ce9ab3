//! Decides which puts share a write, and which write may be sent now. Pure.
//!
//! Puts of one shard share a write. They gather while the shard has several writes in progress, so writes to busy shards
//! grow larger, and no timer is needed. A write has only the last waiting value of a key, so repeated keys need no further
//! writes.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::mem;

use quorate_base::types::request::Operation;
use quorate_base::types::{Key, KeyRange, Ttl, Value};

/// Maximum number of entries in one write.
const BATCH_ENTRIES_MAX: usize = 256;
/// A batch with this many bytes takes no further entry.
const BATCH_BYTES_MAX: u64 = 256 * 1024;
/// A larger value of a repeated key joins a batch up to this size. Full: it waits for the next write.
const REPLACED_BATCH_BYTES_MAX: u64 = 2 * BATCH_BYTES_MAX;
/// Concurrent writes. Full: entries wait in batches.
const WRITES_MAX: usize = 64;
/// Concurrent writes to one shard: some are in transit while the shard applies others. [`Batches::start_full`] exceeds it.
const WRITES_OF_A_SHARD_MAX: usize = 4;
/// Maximum size of all entries that wait or are being written. Full: the input waits.
const BUSY_BYTES_MAX: u64 = 32 * 1024 * 1024;

/// A put and its origin.
#[derive(Debug, Clone)]
pub struct Entry {
    /// Its position in the input, such as a line.
    pub number: u64,
    /// Its size in the input.
    pub bytes: u64,
    /// The stored key, which determines the shard.
    pub key: Key,
    /// The value.
    pub value: Value,
    /// The time to live.
    pub ttl: Option<Ttl>,
}

impl Entry {
    /// The operation that stores the entry.
    pub fn put(&self) -> Operation {
        Operation::put(self.key.clone(), self.value.clone(), self.ttl)
    }
}

/// The entries of one write.
#[derive(Debug)]
pub struct Batch {
    /// The entries to send: at least one, with different keys, in the order of the input.
    pub entries: Vec<Entry>,
    /// Earlier entries of the same keys. They are not sent, and share the outcome of the write.
    replaced: Vec<Entry>,
    /// The range of the shard that has all the keys; `None` if the shard is unknown: then there is one entry.
    range: Option<KeyRange>,
    /// Bytes up to which it takes further entries.
    room_bytes: u64,
}

impl Batch {
    /// The entries of the input that the write stands for, in no particular order. This includes those that a later entry of
    /// their key has replaced, so counts and positions in the input come from here.
    pub fn covered(&self) -> impl Iterator<Item = &Entry> {
        self.entries.iter().chain(&self.replaced)
    }

    fn is_full(&self) -> bool {
        self.room_bytes == 0 || self.entries.len() >= BATCH_ENTRIES_MAX
    }

    fn may_take(&self, key: &[u8]) -> bool {
        !self.is_full() && self.range.as_ref().is_some_and(|range| range.contains(key))
    }
}

/// A key that is in a batch.
#[derive(Debug)]
struct BusyKey {
    /// The number of its first entry in that batch.
    first: u64,
    /// Its later entries, in the order of the input.
    repeats: VecDeque<Entry>,
}

/// The entries that wait or are being written. A key is in at most one batch, so no entry overwrites a later one.
///
/// The argument `shard_of` returns the range of the shard that contains a key, if it is known.
#[derive(Debug, Default)]
pub struct Batches {
    /// Batches that are not sent yet.
    waiting: Vec<Batch>,
    writes: usize,
    /// Number of concurrent writes of each shard, by its first key.
    writes_of: BTreeMap<Key, usize>,
    busy: HashMap<Key, BusyKey>,
    /// The entries of all batches, and the repeats.
    busy_entries: usize,
    busy_bytes: u64,
}

impl Batches {
    /// Whether an entry may be added, if the batches may have `entries_max` together.
    pub fn has_room(&self, entries_max: usize) -> bool {
        self.busy_entries < entries_max && self.busy_bytes < BUSY_BYTES_MAX
    }

    /// Whether the newest batch waits and has an unknown shard. Entries that are added later may find it known.
    pub fn lacks_route(&self) -> bool {
        self.waiting.last().is_some_and(|batch| batch.range.is_none())
    }

    /// Adds an entry to a batch of its shard, or to the repeats of its key. There must be room.
    pub fn add(&mut self, entry: Entry, shard_of: impl FnOnce(&[u8]) -> Option<KeyRange>) {
        self.busy_entries += 1;
        self.busy_bytes += entry.bytes;

        match self.busy.get_mut(&entry.key) {
            Some(busy) => busy.repeats.push_back(entry),
            None => self.add_to_batch(entry, VecDeque::new(), shard_of),
        }
    }

    fn add_to_batch(
        &mut self,
        entry: Entry,
        repeats: VecDeque<Entry>,
        shard_of: impl FnOnce(&[u8]) -> Option<KeyRange>,
    ) {
        self.busy.insert(entry.key.clone(), BusyKey { first: entry.number, repeats });

        let index = self.waiting.iter().position(|batch| batch.may_take(&entry.key));
        let index = index.unwrap_or(self.waiting.len());
        if index == self.waiting.len() {
            let range = shard_of(&entry.key);
            self.waiting.push(Batch {
                entries: Vec::new(),
                replaced: Vec::new(),
                range,
                room_bytes: BATCH_BYTES_MAX,
            });
        }

        let batch = &mut self.waiting[index];
        batch.room_bytes = batch.room_bytes.saturating_sub(entry.bytes);
        batch.entries.push(entry);
    }

    /// Takes the oldest batch that may be sent now. Its write must end with [`Batches::finish`], [`Batches::divide`] or
    /// [`Batches::put_back`].
    pub fn start(&mut self) -> Option<Batch> {
        let index = self.waiting.iter().position(|batch| self.writes_to(batch) < WRITES_OF_A_SHARD_MAX)?;
        self.start_at(index)
    }

    /// Like [`Batches::start`], but takes the oldest batch that cannot grow, however busy its shard is. For a caller that
    /// adapts the number of its writes to the speed of the cluster.
    pub fn start_full(&mut self) -> Option<Batch> {
        let index = self.waiting.iter().position(Batch::is_full)?;
        self.start_at(index)
    }

    fn start_at(&mut self, index: usize) -> Option<Batch> {
        if self.writes >= WRITES_MAX {
            return None;
        }

        let mut batch = self.waiting.remove(index);
        self.take_repeats(&mut batch);

        self.writes += 1;
        if let Some(range) = &batch.range {
            *self.writes_of.entry(range.start.clone()).or_default() += 1;
        }
        Some(batch)
    }

    /// Replaces each entry by the last one of its key.
    fn take_repeats(&mut self, batch: &mut Batch) {
        let mut bytes: u64 = batch.entries.iter().map(|entry| entry.bytes).sum();
        let bytes_max = bytes.max(REPLACED_BATCH_BYTES_MAX);

        for entry in &mut batch.entries {
            let busy = self.busy.get_mut(&entry.key).expect("the keys of a batch are busy");
            let Some(last) = busy.repeats.pop_back_if(|last| bytes - entry.bytes + last.bytes <= bytes_max)
            else {
                continue;
            };

            bytes = bytes - entry.bytes + last.bytes;
            batch.replaced.push(mem::replace(entry, last));
            batch.replaced.extend(busy.repeats.drain(..));
        }
        batch.entries.sort_by_key(|entry| entry.number);
    }

    /// Ends a write and releases its keys. If it may still be applied, starting another write can break the order of a key.
    pub fn finish(&mut self, batch: &Batch, shard_of: impl Fn(&[u8]) -> Option<KeyRange>) {
        self.count_ended_write(batch);
        for entry in batch.covered() {
            self.busy_entries -= 1;
            self.busy_bytes -= entry.bytes;
        }

        for entry in &batch.entries {
            let mut busy = self.busy.remove(&entry.key).expect("the keys of a batch are busy");
            if let Some(next) = busy.repeats.pop_front() {
                self.add_to_batch(next, busy.repeats, &shard_of);
            }
        }
    }

    /// Ends a refused write of several entries. Its halves are sent next. They take no further entries, so that repeated
    /// division isolates the cause.
    pub fn divide(&mut self, batch: Batch) {
        assert!(batch.entries.len() > 1, "a batch of one entry cannot be divided");
        self.count_ended_write(&batch);

        let Batch { entries: mut first, replaced, range, .. } = batch;
        let second = first.split_off(first.len() / 2);
        for entries in [second, first] {
            let keys: HashSet<&[u8]> = entries.iter().map(|entry| &entry.key[..]).collect();
            let replaced = replaced.iter().filter(|entry| keys.contains(&entry.key[..])).cloned().collect();
            self.waiting.insert(0, Batch { entries, replaced, range: range.clone(), room_bytes: 0 });
        }
    }

    /// Ends a refused write that is sent again, after the batches that wait.
    pub fn put_back(&mut self, batch: Batch) {
        self.count_ended_write(&batch);
        self.waiting.push(batch);
    }

    /// The lowest number of an entry that waits or is being written.
    pub fn first_busy(&self) -> Option<u64> {
        self.busy.values().map(|busy| busy.first).min()
    }

    /// The entries that wait, in no particular order.
    pub fn unsent(&self) -> impl Iterator<Item = &Entry> {
        let repeats = self.busy.values().flat_map(|busy| &busy.repeats);
        self.waiting.iter().flat_map(Batch::covered).chain(repeats)
    }

    fn writes_to(&self, batch: &Batch) -> usize {
        let writes = batch.range.as_ref().and_then(|range| self.writes_of.get(&range.start));
        writes.copied().unwrap_or(0)
    }

    fn count_ended_write(&mut self, batch: &Batch) {
        self.writes -= 1;
        let Some(range) = &batch.range else {
            return;
        };
        if let Some(writes) = self.writes_of.get_mut(&range.start) {
            *writes -= 1;
            if *writes == 0 {
                self.writes_of.remove(&range.start);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two shards that meet at `m`. Keys that begin with `?` have no known shard.
    fn shard_of(key: &[u8]) -> Option<KeyRange> {
        let (left, right) = (Key::from_static(b"a"), Key::from_static(b"m"));
        match key[0] {
            b'?' => None,
            b'a'..b'm' => Some(KeyRange { start: left, end: Some(right) }),
            _ => Some(KeyRange { start: right, end: None }),
        }
    }

    fn add(batches: &mut Batches, keys: &str, bytes: u64) {
        for key in keys.split(' ') {
            let key = Key::copy_from_slice(key.as_bytes());
            batches.add(Entry { number: 0, bytes, key, value: Value::new(), ttl: None }, shard_of);
        }
    }

    fn start_all(batches: &mut Batches) -> Vec<Batch> {
        std::iter::from_fn(|| batches.start()).collect()
    }

    fn shown(started: &[Batch]) -> String {
        let keys = |batch: &Batch| {
            let keys = batch.entries.iter().map(|entry| entry.key.escape_ascii().to_string());
            keys.collect::<Vec<_>>().join(" ")
        };
        started.iter().map(keys).collect::<Vec<_>>().join(" | ")
    }

    #[test]
    fn keys_of_one_known_shard_share_a_write() {
        let mut batches = Batches::default();
        add(&mut batches, "a x ?1 b y ?2", 1);
        assert!(batches.lacks_route());
        assert_eq!(shown(&start_all(&mut batches)), "a b | x y | ?1 | ?2");
    }

    #[test]
    fn a_busy_shard_gathers_entries_and_delays_no_other_one() {
        let mut batches = Batches::default();
        add(&mut batches, "a b c d", BATCH_BYTES_MAX);
        add(&mut batches, "e x", 1);
        let started = start_all(&mut batches);
        assert_eq!(shown(&started), "a | b | c | d | x");
        add(&mut batches, "f", 1);
        batches.finish(&started[0], shard_of);
        assert_eq!(shown(&start_all(&mut batches)), "e f");
    }

    #[test]
    fn only_full_batches_can_exceed_the_writes_of_a_shard() {
        let mut batches = Batches::default();
        add(&mut batches, "a b c d e f", BATCH_BYTES_MAX);
        add(&mut batches, "g", 1);
        assert_eq!(shown(&start_all(&mut batches)), "a | b | c | d");
        let full: Vec<Batch> = std::iter::from_fn(|| batches.start_full()).collect();
        assert_eq!(shown(&full), "e | f");
    }

    fn add_numbered(batches: &mut Batches, keys: &str, first: u64) {
        for (number, key) in (first..).zip(keys.split(' ')) {
            let key = Key::copy_from_slice(key.as_bytes());
            batches.add(Entry { number, bytes: 1, key, value: Value::new(), ttl: None }, shard_of);
        }
    }

    fn numbers<'a>(entries: impl IntoIterator<Item = &'a Entry>) -> Vec<u64> {
        let mut numbers: Vec<u64> = entries.into_iter().map(|entry| entry.number).collect();
        numbers.sort_unstable();
        numbers
    }

    #[test]
    fn a_write_sends_the_last_entry_of_a_key_and_covers_the_earlier_ones() {
        let mut batches = Batches::default();
        add_numbered(&mut batches, "a a b c a", 1);
        assert!(batches.has_room(6) && !batches.has_room(5));

        let batch = batches.start().unwrap();
        assert_eq!(numbers(&batch.entries), [3, 4, 5]);
        assert_eq!(numbers(batch.covered()), [1, 2, 3, 4, 5]);
        assert_eq!(batches.first_busy(), Some(1));

        batches.divide(batch);
        let halves = start_all(&mut batches);
        assert_eq!(shown(&halves), "b | c a");
        assert_eq!(numbers(halves[0].covered()), [3]);
        assert_eq!(numbers(halves[1].covered()), [1, 2, 4, 5]);

        halves.iter().for_each(|half| batches.finish(half, shard_of));
        assert!(batches.has_room(1));
    }

    #[test]
    fn repeats_wait_for_the_write_of_their_key_and_delay_no_other_key() {
        let mut batches = Batches::default();
        add_numbered(&mut batches, "a", 1);
        let first = batches.start().unwrap();
        add_numbered(&mut batches, "a a b", 2);
        assert_eq!(shown(&start_all(&mut batches)), "b");
        assert_eq!(numbers(batches.unsent()), [2, 3]);

        batches.finish(&first, shard_of);
        assert_eq!(batches.first_busy(), Some(2));
        assert_eq!(numbers(&batches.start().unwrap().entries), [3]);
    }

    #[test]
    fn a_repeat_that_would_make_a_write_too_large_waits_for_the_next_one() {
        let mut batches = Batches::default();
        add(&mut batches, "a b", 1);
        add(&mut batches, "a b", BATCH_BYTES_MAX + 1);

        let batch = batches.start().unwrap();
        assert_eq!(batch.covered().count(), 3);
        batches.finish(&batch, shard_of);
        assert_eq!(shown(&start_all(&mut batches)), "b");
    }

    #[test]
    fn writes_and_bytes_are_limited() {
        let mut batches = Batches::default();
        for number in 0..=WRITES_MAX {
            add(&mut batches, &format!("?{number}"), 1);
        }
        assert_eq!(start_all(&mut batches).len(), WRITES_MAX);
        assert!(batches.has_room(usize::MAX));
        add(&mut batches, "a", BUSY_BYTES_MAX);
        assert!(!batches.has_room(usize::MAX));
    }
}
