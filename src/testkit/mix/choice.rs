//! Chooses the next action of a client of the mixed workload. Pure: the seed determines everything.

use quorate_base::env::rng::Seeded;
use quorate_base::types::{Key, KeyRange};

use crate::mix::layout::{Counts, Kind, Layout, PAIR_KEYS, SPAN_KEYS};

/// The relative frequency of each action.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ratios {
    /// Linearizable reads of a register or counter.
    pub get: u32,
    /// Follower reads of a register.
    pub follower_get: u32,
    /// Reads of several registers in one request.
    pub batch_get: u32,
    /// Unconditional writes of a register.
    pub put: u32,
    /// Deletes of a register.
    pub delete: u32,
    /// Conditional writes of a register.
    pub compare: u32,
    /// Increments of a counter.
    pub count: u32,
    /// Elements added to a list or set.
    pub append: u32,
    /// Writes of several keys in one request.
    pub pair_write: u32,
    /// Scans of a group that is written together.
    pub pair_scan: u32,
    /// Writes and deletes of keys that are scanned.
    pub span_write: u32,
    /// Scans of such keys.
    pub span_scan: u32,
    /// Deletes of ranges of such keys.
    pub delete_range: u32,
    /// Scans of such keys, followed by a write that requires them to be unchanged.
    pub scan_and_write: u32,
}

impl Default for Ratios {
    fn default() -> Ratios {
        Ratios {
            get: 20,
            follower_get: 4,
            batch_get: 4,
            put: 16,
            delete: 4,
            compare: 14,
            count: 10,
            append: 10,
            pair_write: 8,
            pair_scan: 5,
            span_write: 8,
            span_scan: 6,
            delete_range: 1,
            scan_and_write: 3,
        }
    }
}

/// The node that receives a linearizable read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Entry {
    /// The node that the client considers the leader.
    Usual,
    /// A random node. Every node must return the newest value.
    Any,
}

/// The condition of a write to a register.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Precondition {
    /// The key has the version that the client observed last, or is absent.
    Version,
    /// The key has the value that the client observed last.
    Value,
    /// The key exists.
    Presence,
    /// The key does not exist.
    Absence,
}

/// The next action of a client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Reads a key.
    Get(Key, Entry),
    /// Reads a key from one node, which answers from its local replica.
    FollowerGet(Key),
    /// Reads several different keys in one request.
    BatchGet(Vec<Key>),
    /// Writes a key.
    Put(Key),
    Delete(Key),
    /// Writes or deletes a key under a condition.
    Compare {
        key: Key,
        /// The condition.
        on: Precondition,
        /// Whether the client reads the key first, even if it has observed a value before.
        fresh: bool,
        /// Whether the key is deleted instead of written.
        delete: bool,
    },
    /// Increments a counter.
    Count(Key),
    /// Adds an element to the list or set with this number.
    Append(Kind, u64),
    /// Writes several different keys with the same value in one request.
    Together {
        /// The keys, in this order.
        keys: Vec<Key>,
        /// Whether the first key must still have the version that the client observed last.
        condition: bool,
        /// Whether the last key is deleted instead of written.
        delete: bool,
    },
    /// Scans a range.
    Scan {
        range: KeyRange,
        /// Maximum number of keys in a page.
        page: u32,
        /// Whether the scan starts at the end of the range.
        reverse: bool,
    },
    /// Deletes up to this number of keys from the start of a range.
    DeleteRange(KeyRange, u32),
    /// Scans a range. Then changes a key if the range still has exactly the scanned versions.
    ScanAndWrite {
        range: KeyRange,
        /// A key of the same group, in the range or outside of it.
        key: Key,
        /// Whether the key is deleted instead of written.
        delete: bool,
    },
}

/// Draws the parameters of an action.
type Make = fn(&mut Choice) -> Action;

/// Chooses the actions of one client.
#[derive(Debug)]
pub struct Choice {
    randomness: Seeded,
    layout: Layout,
    counts: Counts,
    ratios: Ratios,
}

impl Choice {
    /// Creates the generator of one client.
    ///
    /// # Panics
    /// If there is no action to choose from.
    pub fn new(seed: u64, layout: Layout, counts: Counts, ratios: Ratios) -> Choice {
        let randomness = Seeded::new(seed);
        let choice = Choice { randomness, layout, counts, ratios };
        assert!(choice.table().iter().any(|(ratio, _)| *ratio > 0));
        choice
    }

    /// Chooses the next action.
    pub fn next_action(&mut self) -> Action {
        let table = self.table();
        let sum: u64 = table.iter().map(|(ratio, _)| u64::from(*ratio)).sum();
        let mut drawn = self.randomness.below(sum);
        for (ratio, make) in table {
            if drawn < u64::from(ratio) {
                return make(self);
            }
            drawn -= u64::from(ratio);
        }
        unreachable!("the drawn number is below the sum")
    }

    /// A number below `end`; 0 when `end` is 0.
    pub fn below(&mut self, end: u64) -> u64 {
        self.randomness.below(end)
    }

    /// True with a probability of one in `times`.
    pub fn one_in(&mut self, times: u64) -> bool {
        self.randomness.below(times) == 0
    }

    /// Actions with their weights. An action without keys has the weight 0.
    fn table(&self) -> [(u32, Make); 14] {
        let Ratios {
            get,
            follower_get,
            batch_get,
            put,
            delete,
            compare,
            count,
            append,
            pair_write,
            pair_scan,
            span_write,
            span_scan,
            delete_range,
            scan_and_write,
        } = self.ratios;
        let Counts { registers, counters, lists, sets, pairs, spans } = self.counts;
        let given = |ratio: u32, keys: u64| if keys > 0 { ratio } else { 0 };
        [
            (given(get, registers + counters), Choice::get),
            (given(follower_get, registers), Choice::follower_get),
            (given(batch_get, registers), Choice::batch_get),
            (given(put, registers), Choice::put),
            (given(delete, registers), Choice::delete),
            (given(compare, registers), Choice::compare),
            (given(count, counters), Choice::count),
            (given(append, lists + sets), Choice::append),
            (given(pair_write, pairs), Choice::together),
            (given(pair_scan, pairs), Choice::pair_scan),
            (given(span_write, spans), Choice::span_write),
            (given(span_scan, spans), Choice::span_scan),
            (given(delete_range, spans), Choice::delete_range),
            (given(scan_and_write, spans), Choice::scan_and_write),
        ]
    }

    fn register(&mut self) -> Key {
        let number = self.below(self.counts.registers);
        self.layout.register(number)
    }

    fn get(&mut self) -> Action {
        let number = self.below(self.counts.registers + self.counts.counters);
        let key = match number.checked_sub(self.counts.registers) {
            Some(counter) => self.layout.counter(counter),
            None => self.layout.register(number),
        };
        let entry = if self.one_in(2) { Entry::Any } else { Entry::Usual };
        Action::Get(key, entry)
    }

    fn follower_get(&mut self) -> Action {
        Action::FollowerGet(self.register())
    }

    fn batch_get(&mut self) -> Action {
        let first = self.below(self.counts.registers);
        let step = 1 + self.below(self.counts.registers.div_ceil(4));
        let count = (2 + self.below(3)).min(self.counts.registers.div_ceil(step));
        let numbers = (0..count).map(|index| (first + index * step) % self.counts.registers);
        Action::BatchGet(numbers.map(|number| self.layout.register(number)).collect())
    }

    fn put(&mut self) -> Action {
        Action::Put(self.register())
    }

    fn delete(&mut self) -> Action {
        Action::Delete(self.register())
    }

    fn compare(&mut self) -> Action {
        let on = match self.below(8) {
            0 => Precondition::Presence,
            1 => Precondition::Absence,
            2..4 => Precondition::Value,
            _ => Precondition::Version,
        };
        Action::Compare { key: self.register(), on, fresh: self.one_in(2), delete: self.one_in(8) }
    }

    fn count(&mut self) -> Action {
        let number = self.below(self.counts.counters);
        Action::Count(self.layout.counter(number))
    }

    fn append(&mut self) -> Action {
        let number = self.below(self.counts.lists + self.counts.sets);
        match number.checked_sub(self.counts.lists) {
            Some(number) => Action::Append(Kind::Set, number),
            None => Action::Append(Kind::List, number),
        }
    }

    fn together(&mut self) -> Action {
        let cluster = self.below(self.counts.pairs);
        let first = self.below(PAIR_KEYS);
        let count = 2 + self.below(PAIR_KEYS - 1);
        let numbers = (first..first + count).map(|number| number % PAIR_KEYS);
        Action::Together {
            keys: numbers.map(|number| self.layout.pair(cluster, number)).collect(),
            condition: self.one_in(4),
            delete: self.one_in(8),
        }
    }

    fn pair_scan(&mut self) -> Action {
        let cluster = self.below(self.counts.pairs);
        Action::Scan { range: self.layout.pair_range(cluster), page: 100, reverse: self.one_in(4) }
    }

    fn span_write(&mut self) -> Action {
        let cluster = self.below(self.counts.spans);
        let number = self.below(SPAN_KEYS);
        let key = self.layout.span(cluster, number);
        if self.one_in(6) { Action::Delete(key) } else { Action::Put(key) }
    }

    fn span_scan(&mut self) -> Action {
        let range = self.part_of_span();
        // Small pages, because a scan of several pages must still return one consistent snapshot of the
        // shard.
        let page = if self.one_in(2) { 3 } else { 100 };
        Action::Scan { range, page, reverse: self.one_in(3) }
    }

    fn delete_range(&mut self) -> Action {
        let range = self.part_of_span();
        let limit = if self.one_in(2) { 2 } else { 100 };
        Action::DeleteRange(range, limit)
    }

    fn scan_and_write(&mut self) -> Action {
        let cluster = self.below(self.counts.spans);
        let number = self.below(SPAN_KEYS);
        let key = self.layout.span(cluster, number);
        // Many deletes, because only an absent key can appear in the range of another write.
        Action::ScanAndWrite { range: self.part_of(cluster), key, delete: self.one_in(2) }
    }

    fn part_of_span(&mut self) -> KeyRange {
        let cluster = self.below(self.counts.spans);
        self.part_of(cluster)
    }

    fn part_of(&mut self, cluster: u64) -> KeyRange {
        let first = self.below(SPAN_KEYS);
        let end = first + 1 + self.below(SPAN_KEYS - first);
        self.layout.span_range(cluster, first, end)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn choice(seed: u64, counts: Counts) -> Choice {
        Choice::new(seed, Layout::new(""), counts, Ratios::default())
    }

    #[test]
    fn the_seed_determines_the_actions() {
        let actions = |seed| {
            let mut choice = choice(seed, Counts::default());
            (0..200).map(|_| choice.next_action()).collect::<Vec<Action>>()
        };
        assert_eq!(actions(7), actions(7));
        assert_ne!(actions(7), actions(8));
    }

    #[test]
    fn every_action_is_chosen_and_no_request_repeats_a_key() {
        let mut choice = choice(1, Counts::default());
        let mut kinds = BTreeSet::new();
        for _ in 0..5_000 {
            let action = choice.next_action();
            let keys = match &action {
                Action::BatchGet(keys) | Action::Together { keys, .. } => keys.clone(),
                Action::Scan { range, .. }
                | Action::DeleteRange(range, _)
                | Action::ScanAndWrite { range, .. } => {
                    assert!(!range.is_empty());
                    Vec::new()
                }
                _ => Vec::new(),
            };
            let distinct: BTreeSet<&Key> = keys.iter().collect();
            assert_eq!(distinct.len(), keys.len(), "{keys:?}");
            let name = format!("{action:?}");
            kinds.insert(name.split(['(', ' ']).next().unwrap_or_default().to_owned());
        }
        assert_eq!(kinds.len(), 12, "{kinds:?}");
    }

    #[test]
    fn actions_without_keys_are_not_chosen() {
        let none = Counts { registers: 1, counters: 0, lists: 0, sets: 0, pairs: 0, spans: 0 };
        let mut choice = choice(3, none);
        for _ in 0..500 {
            match choice.next_action() {
                Action::BatchGet(keys) => assert_eq!(keys.len(), 1),
                Action::Count(_)
                | Action::Append(..)
                | Action::Together { .. }
                | Action::Scan { .. }
                | Action::ScanAndWrite { .. }
                | Action::DeleteRange(..) => panic!("there is one register"),
                Action::Get(..)
                | Action::FollowerGet(_)
                | Action::Put(_)
                | Action::Delete(_)
                | Action::Compare { .. } => {}
            }
        }
    }
}
