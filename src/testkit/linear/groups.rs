//! Splits a history into groups of connected keys, which must be checked together. Pure.

use std::collections::BTreeMap;

use crate::linear::call::{Call, Effect, Names, Need, gather};
use crate::linear::part::Part;

/// Splits calls into parts without common keys. Keys are connected if one call uses both. A key that is never
/// written is always absent, so reading it connects nothing.
pub(super) fn split(names: &Names, mut calls: Vec<Call>) -> Vec<Part> {
    let mut is_put = vec![false; names.keys.len()];
    for (key, effect) in calls.iter().flat_map(|call| &call.effects) {
        is_put[*key] |= *effect != Effect::Delete;
    }
    for call in &mut calls {
        call.needs.retain(|(key, need)| *need != Need::Absent || is_put[*key]);
        call.effects.retain(|(key, _)| is_put[*key]);
        if let Some(range_delete) = &mut call.range_delete {
            range_delete.keys.retain(|key| is_put[*key]);
        }
        // A count of keys that were never written is wrong and must be reported, so it is kept.
        if let Some(count) = call.count.as_mut().filter(|count| count.keys.iter().any(|key| is_put[*key])) {
            count.keys.retain(|key| is_put[*key]);
        }
    }
    let mut groups = Groups((0..names.keys.len()).collect());
    for call in &calls {
        let keys = call.keys();
        keys.windows(2).for_each(|pair| groups.join(pair[0], pair[1]));
    }
    let mut parts: BTreeMap<usize, (Vec<usize>, Vec<Call>)> = BTreeMap::new();
    for key in 0..names.keys.len() {
        let group = groups.of(key);
        parts.entry(group).or_default().0.push(key);
    }
    for call in calls {
        if let Some(first) = call.keys().first() {
            let group = groups.of(*first);
            let part = parts.get_mut(&group).expect("every key has its group");
            part.1.push(call);
        }
    }
    let filled = parts.into_values().filter(|(_, calls)| !calls.is_empty());
    filled
        .map(|(keys, calls)| {
            let (names, calls) = gather(names, &calls, &keys);
            Part::new(names, calls)
        })
        .collect()
}

/// A union-find structure. Each key points to another key of its group, or to itself.
struct Groups(Vec<usize>);

impl Groups {
    fn of(&mut self, key: usize) -> usize {
        let mut at = key;
        while self.0[at] != at {
            self.0[at] = self.0[self.0[at]];
            at = self.0[at];
        }
        at
    }

    fn join(&mut self, left: usize, linearizable: usize) {
        let (left, linearizable) = (self.of(left), self.of(linearizable));
        self.0[left] = linearizable;
    }
}
