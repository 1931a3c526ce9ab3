//! Changes that are not applied yet, and a view of the state that includes them. Pure.

use std::collections::BTreeMap;
use std::ops::Bound;

use quorate_base::types::{Key, KeyRange, Value};

use crate::error::Result;

/// The stored keys at one moment.
pub trait View {
    fn get(&self, key: &Key) -> Result<Option<Value>>;

    /// The first `keys_max` keys of a range. May return fewer, and then says so, if their values are long.
    fn scan(&self, range: &KeyRange, keys_max: usize) -> Result<Found>;
}

/// The keys that a scan has found.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Found {
    /// The keys with their values, in order.
    pub items: Vec<(Key, Value)>,
    /// Whether the range has no further keys.
    pub is_complete: bool,
}

/// A stored key and its new value. `None`: it is deleted.
pub type StoredChange = (Key, Option<Value>);

/// Changes by stored key, each with the number of the write that made it. `None` is a deletion.
#[derive(Debug, Clone, Default)]
pub struct Overlay {
    changes: BTreeMap<Key, (u64, Option<Value>)>,
}

impl Overlay {
    /// Adds a change, which hides an earlier one.
    pub fn set(&mut self, write: u64, key: Key, value: Option<Value>) {
        self.changes.insert(key, (write, value));
    }

    /// Whether a key has a change.
    pub fn has(&self, key: &Key) -> bool {
        self.changes.contains_key(key)
    }

    /// Removes the changes of an applied write. Later changes of the same keys stay.
    pub fn forget<'a>(&mut self, write: u64, keys: impl IntoIterator<Item = &'a Key>) {
        for key in keys {
            if self.changes.get(key).is_some_and(|(by, _)| *by == write) {
                self.changes.remove(key);
            }
        }
    }

    pub fn into_changes(self) -> impl Iterator<Item = StoredChange> {
        self.changes.into_iter().map(|(key, (_, value))| (key, value))
    }

    /// Whether there are no changes.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    fn in_range(&self, range: &KeyRange) -> impl Iterator<Item = (&Key, Option<&Value>)> {
        let end = range.end.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let bounds = (!range.is_empty()).then_some((Bound::Included(&range.start), end));
        let changes = bounds.into_iter().flat_map(|bounds| self.changes.range::<Key, _>(bounds));
        changes.map(|(key, (_, value))| (key, value.as_ref()))
    }
}

/// A state with further changes on top.
pub struct Layered<'a, V> {
    /// The state below.
    pub below: &'a V,
    /// The changes.
    pub above: &'a Overlay,
}

impl<V: View> View for Layered<'_, V> {
    fn get(&self, key: &Key) -> Result<Option<Value>> {
        match self.above.changes.get(key) {
            Some((_, value)) => Ok(value.clone()),
            None => self.below.get(key),
        }
    }

    fn scan(&self, range: &KeyRange, keys_max: usize) -> Result<Found> {
        let changes: Vec<_> = self.above.in_range(range).collect();
        if changes.is_empty() {
            return self.below.scan(range, keys_max);
        }
        // Each change hides at most one key below.
        let mut below = self.below.scan(range, keys_max.saturating_add(changes.len()))?;
        // Changes behind the last key that was read belong to the unread part.
        let read_to = below.items.last().map(|(key, _)| key.clone()).filter(|_| !below.is_complete);
        let is_read = |key: &Key| read_to.as_ref().is_none_or(|last| key <= last);
        let mut merged: BTreeMap<Key, Value> = below.items.drain(..).collect();
        for (key, value) in changes.into_iter().filter(|(key, _)| is_read(key)) {
            match value {
                Some(value) => merged.insert(key.clone(), value.clone()),
                None => merged.remove(key),
            };
        }
        let is_complete = below.is_complete && merged.len() <= keys_max;
        Ok(Found { items: merged.into_iter().take(keys_max).collect(), is_complete })
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A state in memory.
    #[derive(Debug, Clone, Default)]
    struct Memory(BTreeMap<Key, Value>);

    impl Memory {
        fn apply(&mut self, changes: impl IntoIterator<Item = (Key, Option<Value>)>) {
            for (key, value) in changes {
                match value {
                    Some(value) => self.0.insert(key, value),
                    None => self.0.remove(&key),
                };
            }
        }
    }

    impl View for Memory {
        fn get(&self, key: &Key) -> Result<Option<Value>> {
            Ok(self.0.get(key).cloned())
        }

        fn scan(&self, range: &KeyRange, keys_max: usize) -> Result<Found> {
            let inside = || self.0.iter().filter(|(key, _)| range.contains(key));
            let items = inside().take(keys_max).map(|(key, value)| (key.clone(), value.clone())).collect();
            Ok(Found { items, is_complete: inside().count() <= keys_max })
        }
    }

    fn changes() -> impl Strategy<Value = Vec<(Key, Option<Value>)>> {
        let key = (0u8..12).prop_map(|letter| Key::from(vec![b'a' + letter]));
        let value = prop::option::of(any::<u8>().prop_map(|byte| Value::from(vec![byte])));
        prop::collection::vec((key, value), 0..12)
    }

    proptest! {
        #[test]
        fn a_layered_state_equals_the_applied_one(
            below in changes(), above in changes(), keys_max in 1usize..8, start in 0u8..12, length in 0u8..12,
        ) {
            let mut memory = Memory::default();
            memory.apply(below);
            let mut overlay = Overlay::default();
            above.iter().cloned().for_each(|(key, value)| overlay.set(1, key, value));
            let mut applied = memory.clone();
            applied.apply(above);
            let layered = Layered { below: &memory, above: &overlay };
            let bound = |letter: u8| Key::from(vec![b'a' + letter]);
            let range = KeyRange { start: bound(start), end: Some(bound(start + length)) };
            prop_assert_eq!(layered.scan(&range, keys_max).unwrap(), applied.scan(&range, keys_max).unwrap());
            prop_assert_eq!(layered.get(&range.start).unwrap(), applied.get(&range.start).unwrap());
        }
    }

    #[test]
    fn a_hidden_change_is_not_forgotten_with_its_write() {
        let mut overlay = Overlay::default();
        overlay.set(1, "a".into(), Some("old".into()));
        overlay.set(1, "b".into(), None);
        overlay.set(2, "a".into(), Some("new".into()));
        overlay.forget(1, [&Key::from("a"), &Key::from("b")]);
        let left: Vec<_> = overlay.into_changes().collect();
        assert_eq!(left, [("a".into(), Some("new".into()))]);
    }
}
