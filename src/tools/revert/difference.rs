//! What a revert does with one key. Pure.

use std::ops::AddAssign;

use quorate_base::types::Timestamp;
use quorate_base::types::request::KeyVersion;
use quorate_base::types::ttl::RESTARTED_MAX;

use crate::backup::restorer::Replacement;

/// Selects the differences that are reverted.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// The timestamp of the present state.
    pub now: Timestamp,
    /// Existing keys stay as they are.
    pub only_missing: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Difference {
    None,
    /// The key differs, but has a short time to live at one of the moments. A change could give a lock two holders.
    MayBeLock,
    /// Its record has the version and the time to live of the earlier value.
    Replace(Replacement),
}

impl Rules {
    pub(super) fn difference(&self, earlier: Option<KeyVersion>, present: Option<KeyVersion>) -> Difference {
        // The lengths are not compared, because a revert itself stores only the rest of a time to live.
        let content =
            |state: &Option<KeyVersion>| state.as_ref().map(|it| (it.value.clone(), it.ttl.is_some()));
        if content(&earlier) == content(&present) || self.only_missing && present.is_some() {
            return Difference::None;
        }
        if earlier.iter().chain(&present).filter_map(|it| it.ttl).any(|ttl| ttl.duration() <= RESTARTED_MAX) {
            return Difference::MayBeLock;
        }
        let expected = present.as_ref().map_or(Timestamp::ZERO, |present| present.version);
        let is_alive = |it: &KeyVersion| it.ttl.is_none_or(|ttl| ttl.rest(it.version, self.now).is_some());
        let deletion = present.map(|present| KeyVersion { value: None, ttl: None, ..present });
        let record = earlier.filter(is_alive).or(deletion);
        record.map_or(Difference::None, |record| Difference::Replace(Replacement { record, expected }))
    }
}

/// The kind of a replacement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Update,
    Create,
    Delete,
}

impl Action {
    pub fn of(replacement: &Replacement) -> Action {
        match (&replacement.record.value, replacement.expected) {
            (None, _) => Action::Delete,
            (Some(_), Timestamp::ZERO) => Action::Create,
            (Some(_), _) => Action::Update,
        }
    }

    pub fn as_str(self) -> &'static str {
        match self {
            Action::Update => "update",
            Action::Create => "create",
            Action::Delete => "delete",
        }
    }
}

/// Numbers of keys by their action.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    pub updated: u64,
    pub created: u64,
    pub deleted: u64,
}

impl Counts {
    pub(super) fn count(&mut self, action: Action) {
        match action {
            Action::Update => self.updated += 1,
            Action::Create => self.created += 1,
            Action::Delete => self.deleted += 1,
        }
    }

    pub fn total(&self) -> u64 {
        self.updated + self.created + self.deleted
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, more: Counts) {
        self.updated += more.updated;
        self.created += more.created;
        self.deleted += more.deleted;
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::types::Ttl;

    use super::*;

    #[test]
    fn times_to_live_protect_locks_and_keep_expired_values_away() {
        let stored = |(value, ttl_s): (&'static str, u32)| KeyVersion {
            key: "k".into(),
            value: Some(value.into()),
            version: Timestamp(1),
            ttl: Ttl::from_seconds(ttl_s),
        };
        let rules = Rules { now: Timestamp::from_wall(1_000_000), only_missing: false };
        for (earlier, present, expected) in [
            (Some(("a", 600)), None, "lock"),
            (None, Some(("a", 600)), "lock"),
            (Some(("a", 0)), Some(("b", 10)), "lock"),
            (Some(("a", 1_001)), None, "create"),
            (Some(("a", 1_000)), None, "none"),
            (Some(("a", 1_000)), Some(("b", 0)), "delete"),
            (Some(("a", 1_000)), Some(("a", 5_000)), "none"),
            (Some(("a", 0)), Some(("a", 5_000)), "update"),
        ] {
            let found = match rules.difference(earlier.map(stored), present.map(stored)) {
                Difference::None => "none",
                Difference::MayBeLock => "lock",
                Difference::Replace(replacement) => Action::of(&replacement).as_str(),
            };
            assert_eq!(found, expected, "from {present:?} to {earlier:?}");
        }
    }
}
