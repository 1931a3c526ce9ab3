//! The keyspaces. Pure.

use quorate_base::types::keyspace::{Definition, Keyspace, KeyspaceName};
use quorate_base::types::placement::PlacementAnswer;

use crate::placement::state::PlacementState;
use crate::placement::state::changes::put;

/// Limit of keyspaces, including deleted ones: each change writes the whole state. Full: no more are created.
const KEYSPACES_MAX: usize = 4_096;

impl PlacementState {
    /// The keyspaces by name, including deleted ones.
    pub fn keyspaces(&self) -> impl Iterator<Item = &Definition> {
        self.keyspaces.iter().map(|known| &known.item)
    }

    /// Why this keyspace cannot be created. `None` if it can, or if it exists already with the same options.
    pub fn keyspace_conflict(&self, keyspace: &Keyspace) -> Option<String> {
        let mut known = self.keyspaces();
        if let Some(same) = known.find(|known| known.keyspace.name == keyspace.name) {
            let name = &keyspace.name;
            return match (same.retired, same.keyspace == *keyspace) {
                (false, true) => None,
                (false, false) => Some(format!("keyspace {name} already exists with other options")),
                (true, _) => Some(format!("keyspace {name} was deleted and its name cannot be reused")),
            };
        }
        let mut known = self.keyspaces();
        if let Some(near) = known.find(|known| known.keyspace.overlaps(keyspace)) {
            let Keyspace { name, prefix, .. } = &near.keyspace;
            let (prefix, own) = (prefix.escape_ascii(), keyspace.prefix.escape_ascii());
            let state = if near.retired { "deleted " } else { "" };
            return Some(format!(
                "its prefix {own} overlaps the prefix {prefix} of the {state}keyspace {name}"
            ));
        }
        let is_full = self.keyspaces.len() >= KEYSPACES_MAX;
        is_full.then(|| format!("there are already {KEYSPACES_MAX} keyspaces, including deleted ones"))
    }

    pub(super) fn create_keyspace(&mut self, keyspace: Keyspace) -> PlacementAnswer {
        if self.keyspace_conflict(&keyspace).is_some() {
            return PlacementAnswer::Outdated;
        }
        self.define(Definition { keyspace, retired: false })
    }

    pub(super) fn retire_keyspace(&mut self, name: KeyspaceName) -> PlacementAnswer {
        let known = self.keyspaces().find(|known| known.keyspace.name == name).cloned();
        let Some(known) = known else {
            return PlacementAnswer::Missing;
        };
        self.define(Definition { retired: true, ..known })
    }

    fn define(&mut self, definition: Definition) -> PlacementAnswer {
        if !self.keyspaces().any(|known| *known == definition) {
            self.changes += 1;
            put(&mut self.keyspaces, definition, self.changes, |it| it.keyspace.name.clone());
        }
        PlacementAnswer::Recorded
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::Key;
    use quorate_base::types::keyspace::Layout;
    use quorate_base::types::placement::PlacementCommand;

    fn keyspace(name: &str, prefix: &'static str) -> Keyspace {
        let prefix = Some(Key::from(prefix));
        Keyspace::new(name.parse().unwrap(), prefix, Layout::Ordered).unwrap()
    }

    #[test]
    fn names_and_prefixes_of_keyspaces_are_never_reused() {
        let mut state = PlacementState::default();
        let create = |state: &mut PlacementState, name, prefix| {
            let keyspace = keyspace(name, prefix);
            let refusal = state.keyspace_conflict(&keyspace);
            let answer = state.apply(PlacementCommand::CreateKeyspace(keyspace));
            assert_eq!(refusal.is_none(), answer == PlacementAnswer::Recorded);
            refusal.unwrap_or_default()
        };
        let retire = |state: &mut PlacementState, name: &str| {
            let name = name.parse().unwrap();
            state.apply(PlacementCommand::RetireKeyspace { name })
        };
        assert_eq!(create(&mut state, "a", "a/"), "");
        assert_eq!(create(&mut state, "a", "a/"), "", "sent again");
        let other = "keyspace a already exists with other options";
        assert_eq!(create(&mut state, "a", "b/"), other);
        let near = "its prefix a/b overlaps the prefix a/ of the keyspace a";
        assert_eq!(create(&mut state, "b", "a/b"), near);
        assert!(create(&mut state, "b", "a").contains("overlaps"));
        assert_eq!(create(&mut state, "b", "b/"), "");
        assert_eq!(retire(&mut state, "c"), PlacementAnswer::Missing);
        assert_eq!(retire(&mut state, "a"), PlacementAnswer::Recorded);
        let upto = state.changes_since(0).upto;
        assert_eq!(retire(&mut state, "a"), PlacementAnswer::Recorded);
        assert_eq!(state.changes_since(upto).keyspaces, [], "it is retired");
        let gone = "keyspace a was deleted and its name cannot be reused";
        assert_eq!(create(&mut state, "a", "a/"), gone);
        let near = "its prefix a/ overlaps the prefix a/ of the deleted keyspace a";
        assert_eq!(create(&mut state, "c", "a/"), near);
        let known = state.changes_since(0).keyspaces;
        let known = known.iter().map(|it| (it.keyspace.name.as_str(), it.retired));
        assert_eq!(known.collect::<Vec<_>>(), [("a", true), ("b", false)]);
    }

    #[test]
    fn the_number_of_keyspaces_is_limited() {
        let mut state = PlacementState::default();
        let number = |number: usize| format!("k{number}").parse().unwrap();
        let create = |state: &mut PlacementState, name: KeyspaceName| {
            let keyspace = Keyspace::new(name, None, Layout::Ordered).unwrap();
            state.apply(PlacementCommand::CreateKeyspace(keyspace))
        };
        for made in 0..KEYSPACES_MAX {
            assert_eq!(create(&mut state, number(made)), PlacementAnswer::Recorded);
        }
        let one_more = create(&mut state, number(KEYSPACES_MAX));
        assert_eq!(one_more, PlacementAnswer::Outdated);
    }
}
