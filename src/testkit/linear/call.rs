//! A *call*: a request in the form that the search uses, as requirements and effects on keys. Pure.
//!
//! Keys, values and versions are numbers here. A *slot* is one version of one key.

use std::collections::HashMap;

use quorate_base::types::{Key, Timestamp};

use crate::observed::Moment;

/// A request of one part of a history.
#[derive(Debug, Clone)]
pub(super) struct Call {
    /// The index of the request in the history.
    pub(super) source: usize,
    pub(super) began: Moment,
    /// The request took effect before this moment. [`NEVER`] if it is optional.
    pub(super) ended: Moment,
    /// The outcome is unknown: the request may take effect at any time after its start, or never.
    pub(super) is_optional: bool,
    /// What the answer implies for each key just before the request took effect. All of it must hold.
    pub(super) needs: Vec<(usize, Need)>,
    /// The number of deleted keys, if the answer does not imply which keys they were.
    pub(super) count: Option<Count>,
    /// The effect on each key.
    pub(super) effects: Vec<(usize, Effect)>,
    /// The possible effect of a range delete with an unknown outcome.
    pub(super) range_delete: Option<RangeDelete>,
    /// The probable position in the order. Only determines what the search tries first.
    pub(super) hint: Timestamp,
}

/// The end of an optional call.
pub(super) const NEVER: Moment = Moment(u64::MAX);

/// A requirement: what must hold for a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Need {
    Absent,
    Present,
    /// This value with this version.
    Exactly {
        value: u32,
        slot: u32,
    },
    /// This version with any value.
    Version {
        slot: u32,
    },
    /// This value with any version.
    Value {
        value: u32,
    },
    /// This version, with a value other than this one.
    NotValue {
        value: u32,
        slot: u32,
    },
}

impl Need {
    /// The required version.
    pub(super) fn slot(self) -> Option<u32> {
        match self {
            Need::Absent | Need::Present | Need::Value { .. } => None,
            Need::Exactly { slot, .. } | Need::Version { slot } | Need::NotValue { slot, .. } => Some(slot),
        }
    }

    /// Whether a key with this value can meet the requirement. Ignores the version.
    pub(super) fn allows_value(self, actual: u32) -> bool {
        match self {
            Need::Absent => false,
            Need::Present | Need::Version { .. } => true,
            Need::Exactly { value, .. } | Need::Value { value } => value == actual,
            Need::NotValue { value, .. } => value != actual,
        }
    }

    fn with_slot(self, slot_of: &mut impl FnMut(u32) -> u32) -> Need {
        match self {
            Need::Absent | Need::Present | Need::Value { .. } => self,
            Need::Exactly { value, slot } => Need::Exactly { value, slot: slot_of(slot) },
            Need::Version { slot } => Need::Version { slot: slot_of(slot) },
            Need::NotValue { value, slot } => Need::NotValue { value, slot: slot_of(slot) },
        }
    }
}

/// Exactly `count` of these keys exist.
#[derive(Debug, Clone)]
pub(super) struct Count {
    pub(super) keys: Vec<usize>,
    pub(super) count: u32,
}

/// The effect on one key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    /// `slot` is `None` if no answer reported the version.
    Put {
        value: u32,
        slot: Option<u32>,
    },
    Delete,
}

impl Effect {
    /// The version that was created, if an answer reported it.
    pub(super) fn slot(self) -> Option<u32> {
        match self {
            Effect::Put { slot, .. } => slot,
            Effect::Delete => None,
        }
    }

    fn with_slot(self, slot_of: &mut impl FnMut(u32) -> u32) -> Effect {
        match self {
            Effect::Put { value, slot } => Effect::Put { value, slot: slot.map(slot_of) },
            Effect::Delete => self,
        }
    }
}

/// Deletes at least one and at most `limit` of the existing keys, starting with the first. The number depends
/// on the end of the shard, which is unknown.
#[derive(Debug, Clone)]
pub(super) struct RangeDelete {
    pub(super) keys: Vec<usize>,
    pub(super) limit: u32,
}

impl RangeDelete {
    /// The keys whose absence lets the delete reach later keys. Empty if the limit covers the whole range.
    pub(super) fn limited_by(&self) -> &[usize] {
        if self.keys.len() > self.limit as usize { &self.keys } else { &[] }
    }
}

impl Call {
    /// All keys that the request reads or changes, sorted and without duplicates.
    pub(super) fn keys(&self) -> Vec<usize> {
        let counted = self.count.iter().flat_map(|count| &count.keys);
        let mut keys: Vec<usize> = self.needs.iter().map(|(key, _)| *key).collect();
        keys.extend(counted);
        keys.extend(self.changes());
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// All keys that the request may change.
    pub(super) fn changes(&self) -> impl Iterator<Item = usize> {
        let cleared = self.range_delete.iter().flat_map(|range_delete| &range_delete.keys);
        self.effects.iter().map(|(key, _)| *key).chain(cleared.copied())
    }

    /// Converts the call to the numbers of a part, without the keys that the part does not have.
    fn within(&self, key_of: impl Fn(usize) -> Option<usize>, slot_of: &mut impl FnMut(u32) -> u32) -> Call {
        let keys_of = |keys: &[usize]| keys.iter().filter_map(|key| key_of(*key)).collect::<Vec<_>>();

        let mut needs = Vec::new();
        for (key, need) in &self.needs {
            if let Some(key) = key_of(*key) {
                needs.push((key, need.with_slot(slot_of)));
            }
        }

        let mut effects = Vec::new();
        for (key, effect) in &self.effects {
            if let Some(key) = key_of(*key) {
                effects.push((key, effect.with_slot(slot_of)));
            }
        }

        // A count is only meaningful for all of its keys.
        let count = self.count.as_ref().and_then(|count| {
            let keys = keys_of(&count.keys);
            if keys.len() == count.keys.len() { Some(Count { keys, count: count.count }) } else { None }
        });

        let range_delete = self
            .range_delete
            .as_ref()
            .map(|delete| RangeDelete { keys: keys_of(&delete.keys), limit: delete.limit });
        Call { needs, count, effects, range_delete, ..*self }
    }
}

/// The keys and versions behind the numbers.
#[derive(Debug, Clone, Default)]
pub(super) struct Names {
    /// Sorted.
    pub(super) keys: Vec<Key>,
    pub(super) slots: Vec<Timestamp>,
}

/// Reduces the calls to the given sorted keys and renumbers them.
pub(super) fn restrict_to_keys(names: &Names, calls: &[Call], keys: &[usize]) -> (Names, Vec<Call>) {
    let mut restricted =
        Names { keys: keys.iter().map(|key| names.keys[*key].clone()).collect(), slots: Vec::new() };
    let mut slots = HashMap::new();
    let mut slot_of = |slot: u32| {
        *slots.entry(slot).or_insert_with(|| {
            restricted.slots.push(names.slots[slot as usize]);
            restricted.slots.len() as u32 - 1
        })
    };
    let key_of = |key: usize| keys.binary_search(&key).ok();

    let calls =
        calls.iter().map(|call| call.within(key_of, &mut slot_of)).filter(|call| !call.is_empty()).collect();
    (restricted, calls)
}

impl Call {
    fn is_empty(&self) -> bool {
        let clears_nothing =
            self.range_delete.as_ref().is_none_or(|range_delete| range_delete.keys.is_empty());
        self.needs.is_empty() && self.count.is_none() && self.effects.is_empty() && clears_nothing
    }
}
