//! Requests that must be ordered together. Pure.

use std::collections::{HashMap, HashSet};

use quorate_base::types::Timestamp;

use crate::linear::call::{Call, Effect, Names, Need, gather};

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
    pub(super) makers: Vec<Maker>,
    /// For each key, the optional calls that use only this key.
    pub(super) optional_on: Vec<Vec<usize>>,
    /// Optional calls that use several keys.
    pub(super) optional_wide: Vec<usize>,
    /// For each key, whether a call requires a value with any version.
    pub(super) values_matter: Vec<bool>,
    /// For each key and value, the versions that reads returned but no write reported.
    pub(super) unattributed: HashMap<(usize, u32), Vec<u32>>,
    /// The slots of the keys. Only filled if there are optional calls that change several keys.
    slots: HashMap<(usize, Timestamp), u32>,
}

/// The write that reported a version as its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Maker {
    /// None. A write with an unknown outcome may have created the version.
    NotReported,
    /// One write.
    One(usize),
    /// Several. This is an error that `contradictions` reports; the search ignores it.
    Several,
}

impl Part {
    pub(super) fn new(names: Names, mut calls: Vec<Call>) -> Part {
        calls.sort_by_key(|call| (call.began, call.ended, call.source));
        loop {
            let makers = makers(names.slots.len(), &calls);
            let enabling = Unexplained::of(&calls, &makers, names.keys.len());
            let before = calls.len();
            calls.retain(|call| !call.is_optional || enabling.may_be_explained_by(call));
            if calls.len() == before {
                return Part::of_wanted(names, calls, makers);
            }
        }
    }

    fn of_wanted(names: Names, calls: Vec<Call>, makers: Vec<Maker>) -> Part {
        let key_count = names.keys.len();
        let mut returns: Vec<usize> = (0..calls.len()).filter(|n| !calls[*n].is_optional).collect();
        returns.sort_by_key(|number| (calls[*number].ended, *number));
        let mut part = Part {
            touches: calls.iter().map(Call::keys).collect(),
            changes: Vec::new(),
            optional_on: vec![Vec::new(); key_count],
            optional_wide: Vec::new(),
            values_matter: vec![false; key_count],
            unattributed: HashMap::new(),
            slots: HashMap::new(),
            names,
            returns,
            makers,
            calls,
        };
        for (number, call) in part.calls.iter().enumerate() {
            for (key, need) in &call.needs {
                part.values_matter[*key] |= matches!(need, Need::Value { .. });
            }
            let mut changed = call.changes();
            // With conditions on other keys, a write may have to come long before the call that needs its effect.
            let has_one_key = part.touches[number].len() == 1 && call.range_delete.is_none();
            match (call.is_optional, changed.next(), changed.next()) {
                (true, Some(key), None) if has_one_key => part.optional_on[key].push(number),
                (true, ..) => part.optional_wide.push(number),
                (false, ..) => {}
            }
        }
        part.find_unattributed();
        part.changes = (0..part.calls.len()).map(|n| part.changes_of(n)).collect();
        if !part.optional_wide.is_empty() {
            part.slots = part.number_slots();
        }
        part
    }

    /// Collects the versions that no write reported. They also determine the probable position of optional
    /// puts: at the lowest version of their values.
    fn find_unattributed(&mut self) {
        for (key, need) in self.calls.iter().flat_map(|call| &call.needs) {
            let Need::Exactly { value, slot } = *need else {
                continue;
            };
            if self.makers[slot as usize] == Maker::NotReported {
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

    fn number_slots(&self) -> HashMap<(usize, Timestamp), u32> {
        let mut slots = HashMap::new();
        for call in &self.calls {
            let needed = call.needs.iter().map(|(key, need)| (*key, need.slot()));
            let made = call.effects.iter().map(|(key, effect)| (*key, effect.slot()));
            for (key, slot) in needed.chain(made) {
                slots.extend(slot.map(|slot| ((key, self.names.slots[slot as usize]), slot)));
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
            for wide in &self.optional_wide {
                let effects = &self.calls[*wide].effects;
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
        let (names, calls) = gather(&self.names, &calls, &[key]);
        Part::new(names, calls)
    }

    /// Whether no write reported this version.
    pub(super) fn is_unattributed(&self, slot: u32) -> bool {
        self.makers[slot as usize] == Maker::NotReported
    }

    /// Whether the relative order of two calls may matter.
    pub(super) fn conflict(&self, left: usize, linearizable: usize) -> bool {
        meet(&self.changes[left], &self.touches[linearizable])
            || meet(&self.touches[left], &self.changes[linearizable])
    }

    /// Whether `later` requires a version that only `earlier` created.
    pub(super) fn sees(&self, later: usize, earlier: usize) -> bool {
        let mut slots = self.calls[later].needs.iter().filter_map(|(_, need)| need.slot());
        slots.any(|slot| self.makers[slot as usize] == Maker::One(earlier))
    }
}

/// Whether two sorted lists have a common element.
fn meet(left: &[usize], linearizable: &[usize]) -> bool {
    let (few, many) =
        if left.len() <= linearizable.len() { (left, linearizable) } else { (linearizable, left) };
    few.iter().any(|number| many.binary_search(number).is_ok())
}

fn makers(slots: usize, calls: &[Call]) -> Vec<Maker> {
    let mut makers = vec![Maker::NotReported; slots];
    for (number, call) in calls.iter().enumerate() {
        for (_, effect) in &call.effects {
            if let Effect::Put { slot: Some(slot), .. } = effect {
                let maker = &mut makers[*slot as usize];
                *maker = match maker {
                    Maker::NotReported => Maker::One(number),
                    Maker::One(_) | Maker::Several => Maker::Several,
                };
            }
        }
    }
    makers
}

/// Answers and conditions that a write with an unknown outcome could explain. A write that explains none of
/// them can be left out of every order, because no later call depends on its effect.
struct Unexplained {
    absent: Vec<bool>,
    present: Vec<bool>,
    values: HashSet<(usize, u32)>,
}

impl Unexplained {
    fn of(calls: &[Call], makers: &[Maker], keys: usize) -> Unexplained {
        let mut enabling =
            Unexplained { absent: vec![false; keys], present: vec![false; keys], values: HashSet::new() };
        for call in calls {
            for key in call.count.iter().flat_map(|count| &count.keys) {
                enabling.absent[*key] = true;
                enabling.present[*key] = true;
            }
            for key in call.range_delete.iter().flat_map(|range_delete| range_delete.limited_by()) {
                enabling.absent[*key] = true;
            }
            for (key, need) in &call.needs {
                // A version that a write reported needs no other explanation.
                if need.slot().is_some_and(|slot| makers[slot as usize] != Maker::NotReported) {
                    continue;
                }
                match need {
                    Need::Absent => enabling.absent[*key] = true,
                    Need::Present | Need::Version { .. } | Need::NotValue { .. } => {
                        enabling.present[*key] = true;
                    }
                    Need::Exactly { value, .. } | Need::Value { value } => {
                        enabling.values.insert((*key, *value));
                    }
                }
            }
        }
        enabling
    }

    fn may_be_explained_by(&self, call: &Call) -> bool {
        let mut cleared = call.range_delete.iter().flat_map(|range_delete| &range_delete.keys);
        cleared.any(|key| self.absent[*key])
            || call.effects.iter().any(|(key, effect)| match effect {
                Effect::Delete => self.absent[*key],
                Effect::Put { value, .. } => self.present[*key] || self.values.contains(&(*key, *value)),
            })
    }
}
