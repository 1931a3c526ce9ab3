//! What a revert does with one key. Pure.

use std::ops::AddAssign;

use quorate_base::types::request::KeyVersion;
use quorate_base::types::ttl::RESTARTED_MAX;
use quorate_base::types::{Key, Timestamp};

use crate::backup::restorer::Replacement;

/// Times to live that end this close together are equal: a revert stores a rest in whole seconds, and its write takes time.
const SAME_END_MS: u64 = 2_000;

/// Selects the differences that are reverted.
#[derive(Debug, Clone, Copy)]
pub struct Rules {
    /// The timestamp of the present state.
    pub now: Timestamp,
    /// Existing keys stay as they are.
    pub only_missing: bool,
    /// Keys that may be locks are reverted too.
    pub include_short_lived: bool,
}

/// What is done with one key.
#[derive(Debug, PartialEq, Eq)]
pub enum Difference {
    None,
    LeftOut(Omission),
    Replace(Planned),
}

/// Why a key stays as it is, although it differs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Omission {
    /// It has a short time to live. A change could give a lock two holders.
    MayBeLock,
    /// It is absent, and the time to live of its earlier value is over.
    Expired,
    /// Its last change is not a write of the job that is undone.
    OtherWrite,
}

/// The change of one key.
#[derive(Debug, PartialEq, Eq)]
pub struct Planned {
    /// Its record has the version and the time to live of the earlier value.
    pub replacement: Replacement,
    /// Whether the key is created or gets a longer value.
    pub needs_space: bool,
}

impl Planned {
    pub fn key(&self) -> &Key {
        &self.replacement.record.key
    }

    pub fn action(&self) -> Action {
        match (&self.replacement.record.value, self.replacement.expected) {
            (None, _) => Action::Delete,
            (Some(_), Timestamp::ZERO) => Action::Create,
            (Some(_), _) => Action::Update,
        }
    }
}

impl Rules {
    /// The difference between two moments. An unchanged value keeps a renewed time to live.
    pub fn difference(&self, earlier: Option<KeyVersion>, present: Option<KeyVersion>) -> Difference {
        if is_preserved(&earlier, &present) || self.only_missing && present.is_some() {
            return Difference::None;
        }

        let was_permanent = earlier.as_ref().is_some_and(|earlier| earlier.ttl.is_none());
        if !was_permanent && self.may_be_lock(&present) {
            return Difference::LeftOut(Omission::MayBeLock);
        }
        self.replace(earlier, present)
    }

    /// Brings the earlier state back, as far as its time to live allows that.
    pub(super) fn replace(&self, earlier: Option<KeyVersion>, present: Option<KeyVersion>) -> Difference {
        if self.may_be_lock(&earlier) {
            return Difference::LeftOut(Omission::MayBeLock);
        }

        let is_alive = |it: &KeyVersion| it.ttl.is_none_or(|ttl| ttl.rest(it.version, self.now).is_some());
        let earlier = earlier.filter(is_alive);
        let needs_space = earlier.as_ref().map(KeyVersion::bytes) > present.as_ref().map(KeyVersion::bytes);
        let expected = present.as_ref().map_or(Timestamp::ZERO, |present| present.version);

        let deletion = present.map(|present| KeyVersion { value: None, ttl: None, ..present });
        match earlier.or(deletion) {
            Some(record) => {
                Difference::Replace(Planned { replacement: Replacement { record, expected }, needs_space })
            }
            None => Difference::LeftOut(Omission::Expired),
        }
    }

    fn may_be_lock(&self, state: &Option<KeyVersion>) -> bool {
        !self.include_short_lived && state.as_ref().is_some_and(is_short_lived)
    }
}

/// What `import --sync` does with a key. A time to live begins again, and a key that may be a lock is not deleted.
pub fn sync_difference(wanted: Option<KeyVersion>, present: Option<KeyVersion>) -> Difference {
    let needs_space = wanted.as_ref().map(KeyVersion::bytes) > present.as_ref().map(KeyVersion::bytes);
    let expected = present.as_ref().map_or(Timestamp::ZERO, |present| present.version);

    let record = match (wanted, present) {
        (None, None) => return Difference::None,
        (Some(wanted), Some(present))
            if wanted.value == present.value && wanted.ttl.or(present.ttl).is_none() =>
        {
            return Difference::None;
        }
        (None, Some(present)) if is_short_lived(&present) => return Difference::LeftOut(Omission::MayBeLock),
        (None, Some(present)) => KeyVersion { value: None, ttl: None, ..present },
        (Some(wanted), _) => wanted,
    };
    Difference::Replace(Planned { replacement: Replacement { record, expected }, needs_space })
}

fn is_short_lived(state: &KeyVersion) -> bool {
    state.ttl.is_some_and(|ttl| ttl.duration() <= RESTARTED_MAX)
}

/// Whether two states of a key are equal, except that the time to live of the second may end later.
pub(super) fn is_preserved(first: &Option<KeyVersion>, second: &Option<KeyVersion>) -> bool {
    let (Some(first), Some(second)) = (first, second) else {
        return first.is_none() && second.is_none();
    };

    let lasts_as_long = match (end_ms(first), end_ms(second)) {
        (Some(first_ms), Some(second_ms)) => second_ms + SAME_END_MS >= first_ms,
        (first_ms, second_ms) => first_ms == second_ms,
    };
    lasts_as_long && first.value == second.value
}

fn end_ms(stored: &KeyVersion) -> Option<u64> {
    stored.ttl.map(|ttl| stored.version.wall_ms() + ttl.lifetime().as_millis() as u64)
}

/// The kind of a replacement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Update,
    Create,
    Delete,
}

impl Action {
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
pub(super) mod tests {
    use quorate_base::types::Ttl;

    use super::*;

    /// The rules at second 1,000.
    pub(in crate::revert) fn rules(include_short_lived: bool) -> Rules {
        Rules { now: Timestamp::from_wall(1_000_000), only_missing: false, include_short_lived }
    }

    /// Parses `VALUE@SECOND` or `VALUE@SECOND+TTL`. A deletion has the value `-`.
    pub(in crate::revert) fn version(text: &'static str) -> Option<KeyVersion> {
        let (value, times) = text.split_once('@')?;
        let (second, ttl_s) = times.split_once('+').unwrap_or((times, "0"));
        Some(KeyVersion {
            key: "k".into(),
            value: if value == "-" { None } else { Some(value.into()) },
            version: Timestamp::from_wall(second.parse::<u64>().unwrap() * 1_000),
            ttl: Ttl::from_seconds(ttl_s.parse().unwrap()),
        })
    }

    pub(in crate::revert) fn described(difference: Difference) -> String {
        match difference {
            Difference::None => "none".to_owned(),
            Difference::LeftOut(omission) => format!("{omission:?}"),
            Difference::Replace(planned) => match &planned.replacement.record.value {
                Some(value) => format!("{} {}", planned.action().as_str(), value.escape_ascii()),
                None => "delete".to_owned(),
            },
        }
    }

    #[test]
    fn times_to_live_protect_locks_and_keep_expired_values_away() {
        for (earlier, present, by_default, with_short_lived) in [
            ("a@900+600", "", "MayBeLock", "create a"),
            ("a@900+60", "", "MayBeLock", "Expired"),
            ("", "a@990+600", "MayBeLock", "delete"),
            ("a@900+600", "a@990+600", "none", "none"),
            ("a@1", "b@990+20", "update a", "update a"),
            ("a@1", "a@990+20", "update a", "update a"),
            ("a@1+1000", "", "create a", "create a"),
            ("a@1+999", "", "Expired", "Expired"),
            ("a@1+999", "b@990", "delete", "delete"),
            ("a@1+999", "a@990+5000", "none", "none"),
            ("a@1+5000", "a@990+4010", "none", "none"),
            ("a@1+5000", "a@990+700", "update a", "update a"),
            ("a@1+5000", "a@990+20", "MayBeLock", "update a"),
            ("a@1", "a@990+5000", "update a", "update a"),
        ] {
            let found =
                [false, true].map(|it| described(rules(it).difference(version(earlier), version(present))));
            assert_eq!(found, [by_default, with_short_lived], "from {present:?} to {earlier:?}");
        }
    }

    #[test]
    fn a_sync_rewrites_keys_with_a_time_to_live_and_deletes_no_lock() {
        for (wanted, present, expected) in [
            ("a@0", "a@990", "none"),
            ("a@0", "a@990+5000", "update a"),
            ("a@0+5000", "a@990", "update a"),
            ("a@0+5000", "a@990+5000", "update a"),
            ("", "a@990+5000", "delete"),
            ("", "a@990+600", "MayBeLock"),
        ] {
            let found = described(sync_difference(version(wanted), version(present)));
            assert_eq!(found, expected, "from {present:?} to {wanted:?}");
        }
    }
}
