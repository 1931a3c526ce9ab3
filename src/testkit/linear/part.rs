//! A *part*: calls that must be ordered together, with the lookup tables that `search` needs. Pure.
//!
//! The *number* of a call is its index in `Part::calls`.

use std::collections::{HashMap, HashSet};

use quorate_base::types::Timestamp;

use crate::linear::call::{Call, Effect, Names, Need, restrict_to_keys};

/// Calls with derived data that is the same for every order.
#[derive(Debug)]
pub(super) struct Part {
    pub(super) names: Names,
    /// By start time.
    pub(super) calls: Vec<Call>,
    /// Calls that are not optional, by end time.
    pub(super) returns: Vec<usize>,
    /// For each call, the keys that it reads or changes, sorted.
    pub(super) touches: Vec<Vec<usize>>,
    /// For each call, the keys for which its position relative to other calls matters.
    pub(super) changes: Vec<Vec<usize>>,
    /// For each slot, the write that reported it.
    pub(super) creators: Vec<Creator>,
    /// For each key, the optional calls that use only this key.
    pub(super) optional_on: Vec<Vec<usize>>,
    /// Optional calls that use several keys or delete a range.
    pub(super) optional_multi_key: Vec<usize>,
    /// For each key, whether a call requires a value with any version.
    pub(super) values_matter: Vec<bool>,
    /// For each key and value, the versions that reads returned but no write reported.
    pub(super) unattributed: HashMap<(usize, u32), Vec<u32>>,
    /// The slot of each key and version. Only filled if `optional_multi_key` has calls.
    slots: HashMap<(usize, Timestamp), u32>,
}

/// The write that reported a version as its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Creator {
    /// None. A write with an unknown outcome may have created the version.
    NotReported,
    /// One write.
    One(usize),
    /// Several. This is an error that `contradictions` reports; the search ignores it.
    Several,
}

impl Part {
    /// Creates a part, without the optional calls whose effect no call requires.
    pub(super) fn new(names: Names, mut calls: Vec<Call>) -> Part {
        calls.sort_by_key(|call| (call.began, call.ended, call.source));

        // Removing a call also removes its conditions, which can make further optional calls unnecessary.
        loop {
            let creators = find_creators(names.slots.len(), &calls);
            let unexplained = Unexplained::of(&calls, &creators, names.keys.len());
            let before = calls.len();
            calls.retain(|call| !call.is_optional || unexplained.may_be_explained_by(call));
            if calls.len() == before {
                return Part::with_tables(names, calls, creators);
            }
        }
    }

    fn with_tables(names: Names, calls: Vec<Call>, creators: Vec<Creator>) -> Part {
        let key_count = names.keys.len();
        let mut returns: Vec<usize> = (0..calls.len()).filter(|n| !calls[*n].is_optional).collect();
        returns.sort_by_key(|number| (calls[*number].ended, *number));

        let mut part = Part {
            touches: calls.iter().map(Call::keys).collect(),
            changes: Vec::new(),
            optional_on: vec![Vec::new(); key_count],
            optional_multi_key: Vec::new(),
            values_matter: vec![false; key_count],
            unattributed: HashMap::new(),
            slots: HashMap::new(),
            names,
            returns,
            creators,
            calls,
        };

        part.index_calls();
        part.find_unattributed();
        part.changes = (0..part.calls.len()).map(|n| part.changes_of(n)).collect();
        if !part.optional_multi_key.is_empty() {
            part.slots = part.index_slots();
        }
        part
    }

    /// Fills `values_matter`, `optional_on` and `optional_multi_key`.
    fn index_calls(&mut self) {
        for (number, call) in self.calls.iter().enumerate() {
            for (key, need) in &call.needs {
                self.values_matter[*key] |= matches!(need, Need::Value { .. });
            }
            if !call.is_optional {
                continue;
            }

            // With conditions on other keys, a write may have to come long before the call that needs its effect.
            let has_one_key = self.touches[number].len() == 1 && call.range_delete.is_none();
            let mut changed = call.changes();
            match (changed.next(), changed.next()) {
                (Some(key), None) if has_one_key => self.optional_on[key].push(number),
                _ => self.optional_multi_key.push(number),
            }
        }
    }

    /// Collects the versions that no write reported. They also determine the probable position of optional
    /// puts: at the lowest version of their values.
    fn find_unattributed(&mut self) {
        for (key, need) in self.calls.iter().flat_map(|call| &call.needs) {
            let Need::Exactly { value, slot } = *need else {
                continue;
            };
            if self.creators[slot as usize] == Creator::NotReported {
                let slots = self.unattributed.entry((*key, value)).or_default();
                if !slots.contains(&slot) {
                    slots.push(slot);
                }
            }
        }

        for call in self.calls.iter_mut().filter(|call| call.is_optional) {
            let slots = call.effects.iter().filter_map(|(key, effect)| match effect {
                Effect::Put { value, .. } => self.unattributed.get(&(*key, *value)),
                Effect::Delete => None,
            });
            let versions = slots.flatten().map(|slot| self.names.slots[*slot as usize]);
            call.hint = versions.min().unwrap_or(Timestamp::MAX);
        }
    }

    fn index_slots(&self) -> HashMap<(usize, Timestamp), u32> {
        let mut slots = HashMap::new();
        for call in &self.calls {
            let needed = call.needs.iter().map(|(key, need)| (*key, need.slot()));
            let created = call.effects.iter().map(|(key, effect)| (*key, effect.slot()));
            for (key, slot) in needed.chain(created) {
                if let Some(slot) = slot {
                    let version = self.names.slots[slot as usize];
                    slots.insert((key, version), slot);
                }
            }
        }
        slots
    }

    /// The slot of a version of a key. `None` if no answer mentions this version.
    pub(super) fn slot_of(&self, key: usize, version: Timestamp) -> Option<u32> {
        self.slots.get(&(key, version)).copied()
    }

    /// The keys for which the position of a call matters. A call that reads an unattributed version may
    /// determine the version of a multi-key write, and with it the state of the other keys of that write.
    fn changes_of(&self, number: usize) -> Vec<usize> {
        let call = &self.calls[number];
        let mut changes: Vec<usize> = call.changes().collect();
        for (key, need) in &call.needs {
            if !need.slot().is_some_and(|slot| self.is_unattributed(slot)) {
                continue;
            }
            for writer in &self.optional_multi_key {
                let effects = &self.calls[*writer].effects;
                if effects.iter().any(|(changed, _)| changed == key) {
                    changes.extend(effects.iter().map(|(changed, _)| *changed));
                }
            }
        }

        changes.sort_unstable();
        changes.dedup();
        changes
    }

    /// Reduces the part to one key.
    pub(super) fn of_key(&self, key: usize) -> Part {
        let touching = self.calls.iter().zip(&self.touches);
        let touching = touching.filter(|(_, touches)| touches.binary_search(&key).is_ok());
        let calls: Vec<Call> = touching.map(|(call, _)| call.clone()).collect();
        let (names, calls) = restrict_to_keys(&self.names, &calls, &[key]);
        Part::new(names, calls)
    }

    /// Whether no write reported this version.
    pub(super) fn is_unattributed(&self, slot: u32) -> bool {
        self.creators[slot as usize] == Creator::NotReported
    }

    /// Whether the relative order of two calls may matter.
    pub(super) fn conflict(&self, left: usize, right: usize) -> bool {
        intersect(&self.changes[left], &self.touches[right])
            || intersect(&self.touches[left], &self.changes[right])
    }

    /// Whether `later` requires a version that only `earlier` created.
    pub(super) fn sees(&self, later: usize, earlier: usize) -> bool {
        let mut slots = self.calls[later].needs.iter().filter_map(|(_, need)| need.slot());
        slots.any(|slot| self.creators[slot as usize] == Creator::One(earlier))
    }
}

/// Whether two sorted lists have a common element.
fn intersect(left: &[usize], right: &[usize]) -> bool {
    let (few, many) = if left.len() <= right.len() { (left, right) } else { (right, left) };
    few.iter().any(|number| many.binary_search(number).is_ok())
}

fn find_creators(slot_count: usize, calls: &[Call]) -> Vec<Creator> {
    let mut creators = vec![Creator::NotReported; slot_count];
    for (number, call) in calls.iter().enumerate() {
        for (_, effect) in &call.effects {
            if let Effect::Put { slot: Some(slot), .. } = effect {
                let creator = &mut creators[*slot as usize];
                *creator = match creator {
                    Creator::NotReported => Creator::One(number),
                    Creator::One(_) | Creator::Several => Creator::Several,
                };
            }
        }
    }
    creators
}

/// Answers and conditions that a write with an unknown outcome could explain. A write that explains none of
/// them can be left out of every order, because no later call depends on its effect.
struct Unexplained {
    /// For each key, whether a delete could explain a call.
    absent: Vec<bool>,
    /// For each key, whether a put of any value could explain a call.
    present: Vec<bool>,
    /// The keys and values whose put could explain a call.
    values: HashSet<(usize, u32)>,
}

impl Unexplained {
    fn of(calls: &[Call], creators: &[Creator], keys: usize) -> Unexplained {
        let mut unexplained =
            Unexplained { absent: vec![false; keys], present: vec![false; keys], values: HashSet::new() };
        for call in calls {
            for key in call.count.iter().flat_map(|count| &count.keys) {
                unexplained.absent[*key] = true;
                unexplained.present[*key] = true;
            }
            for key in call.range_delete.iter().flat_map(|range_delete| range_delete.limited_by()) {
                unexplained.absent[*key] = true;
            }

            for (key, need) in &call.needs {
                // A version that a write reported needs no other explanation.
                if need.slot().is_some_and(|slot| creators[slot as usize] != Creator::NotReported) {
                    continue;
                }
                match need {
                    Need::Absent => unexplained.absent[*key] = true,
                    Need::Present | Need::Version { .. } | Need::NotValue { .. } => {
                        unexplained.present[*key] = true;
                    }
                    Need::Exactly { value, .. } | Need::Value { value } => {
                        unexplained.values.insert((*key, *value));
                    }
                }
            }
        }
        unexplained
    }

    fn may_be_explained_by(&self, call: &Call) -> bool {
        let mut cleared = call.range_delete.iter().flat_map(|range_delete| &range_delete.keys);
        if cleared.any(|key| self.absent[*key]) {
            return true;
        }

        call.effects.iter().any(|(key, effect)| match effect {
            Effect::Delete => self.absent[*key],
            Effect::Put { value, .. } => self.present[*key] || self.values.contains(&(*key, *value)),
        })
    }
}
