//! Splits a history into groups of connected keys, which must be checked together. Pure.

use std::collections::BTreeMap;

use crate::linear::call::{Call, Effect, Names, Need, restrict_to_keys};
use crate::linear::part::Part;

/// Splits calls into parts without common keys. Keys are connected if one call uses both.
pub(super) fn split(names: &Names, mut calls: Vec<Call>) -> Vec<Part> {
    let key_count = names.keys.len();
    remove_unwritten_keys(&mut calls, key_count);

    let mut connected = UnionFind { parents: (0..key_count).collect() };
    for call in &calls {
        for pair in call.keys().windows(2) {
            connected.union(pair[0], pair[1]);
        }
    }

    let mut groups: BTreeMap<usize, KeyGroup> = BTreeMap::new();
    for key in 0..key_count {
        let root = connected.find(key);
        groups.entry(root).or_default().keys.push(key);
    }
    for call in calls {
        if let Some(first) = call.keys().first() {
            let root = connected.find(*first);
            let group = groups.get_mut(&root).expect("every key has its group");
            group.calls.push(call);
        }
    }

    let mut parts = Vec::new();
    for group in groups.into_values().filter(|group| !group.calls.is_empty()) {
        let (names, calls) = restrict_to_keys(names, &group.calls, &group.keys);
        parts.push(Part::new(names, calls));
    }
    parts
}

/// A key that no call puts is always absent, so deleting it or finding it absent need not connect any keys.
fn remove_unwritten_keys(calls: &mut [Call], key_count: usize) {
    let mut is_put = vec![false; key_count];
    for (key, effect) in calls.iter().flat_map(|call| &call.effects) {
        is_put[*key] |= *effect != Effect::Delete;
    }

    for call in calls {
        call.needs.retain(|(key, need)| *need != Need::Absent || is_put[*key]);
        call.effects.retain(|(key, _)| is_put[*key]);
        if let Some(range_delete) = &mut call.range_delete {
            range_delete.keys.retain(|key| is_put[*key]);
        }
        // A count of keys that were never written is wrong and must be reported, so it is kept.
        if let Some(count) = &mut call.count
            && count.keys.iter().any(|key| is_put[*key])
        {
            count.keys.retain(|key| is_put[*key]);
        }
    }
}

/// Connected keys and the calls that use them.
#[derive(Default)]
struct KeyGroup {
    keys: Vec<usize>,
    calls: Vec<Call>,
}

/// Disjoint groups of keys. Each key points to another key of its group, or to itself.
struct UnionFind {
    parents: Vec<usize>,
}

impl UnionFind {
    /// Returns the root of the key's group. Halves the path to the root, so that later lookups are faster.
    fn find(&mut self, key: usize) -> usize {
        let mut at = key;
        while self.parents[at] != at {
            self.parents[at] = self.parents[self.parents[at]];
            at = self.parents[at];
        }
        at
    }

    fn union(&mut self, left: usize, right: usize) {
        let left_root = self.find(left);
        let right_root = self.find(right);
        self.parents[left_root] = right_root;
    }
}
