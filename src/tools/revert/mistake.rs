//! Tells the writes of one range deletion or import from those of other clients. Pure.
//!
//! Such a command has many steps, and clients write between them. So no single moment has the values that it has replaced. They are
//! in the history of each key, directly before the version that the command has made.

use std::collections::{BTreeSet, HashSet};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use sha2::{Digest as _, Sha256};

use quorate_base::types::request::KeyVersion;
use quorate_base::types::{KeyRange, Timestamp};

use crate::revert::difference::{Difference, Omission, Rules, is_expiry, is_preserved};
use crate::revert::steps::DeletionSteps;

/// A command that is undone.
pub enum Mistake {
    Deletion {
        versions: Versions,
        /// Tell its own versions in a span from those of other clients.
        steps: Option<DeletionSteps>,
    },
    Import {
        records: Arc<ImportedRecords>,
        /// The version of its last write, if that is known.
        until: Option<Timestamp>,
        /// It has also deleted the keys that its records lack.
        is_sync: bool,
    },
}

impl Mistake {
    /// The difference between two moments, without the values that this mistake cannot have written.
    pub fn difference(
        &self,
        rules: Rules,
        earlier: Option<KeyVersion>,
        present: Option<KeyVersion>,
    ) -> Difference {
        let is_other_write = present.as_ref().is_some_and(|present| self.excludes(present));
        match rules.difference(earlier, present) {
            Difference::LeftOut(_) | Difference::Replace(_) if is_other_write => {
                Difference::LeftOut(Omission::OtherWrite)
            }
            difference => difference,
        }
    }

    /// Whether the present value of a key shows, without its history, that another client has written it.
    fn excludes(&self, present: &KeyVersion) -> bool {
        match self {
            // Its undo only creates keys.
            Mistake::Deletion { .. } => false,
            Mistake::Import { records, .. } => {
                present.value.as_ref().is_some_and(|value| !records.contains(&present.key, value))
            }
        }
    }

    fn has_made(&self, change: &KeyVersion) -> bool {
        match (self, &change.value) {
            (Mistake::Deletion { versions, steps }, None) => {
                versions.contains(change.version)
                    && steps.as_ref().is_none_or(|steps| steps.may_have_made(&change.key, change.version))
            }
            (Mistake::Deletion { .. }, Some(_)) => false,
            (Mistake::Import { until: Some(until), .. }, _) if change.version > *until => false,
            (Mistake::Import { records, .. }, Some(value)) => records.contains(&change.key, value),
            (Mistake::Import { records, is_sync, .. }, None) => *is_sync && !records.has_key(&change.key),
        }
    }
}

/// The versions of the steps of a range deletion. As text: `5,7,9`, `5..9`, or `5..` if the last one is unknown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Versions {
    Listed(BTreeSet<Timestamp>),
    /// Also contains the versions of other clients.
    Span {
        first: Timestamp,
        last: Option<Timestamp>,
    },
}

impl Versions {
    /// `None` without steps. `is_complete` is false if a further step has an unknown outcome.
    pub fn of_steps(steps: BTreeSet<Timestamp>, is_complete: bool) -> Option<Versions> {
        let first = *steps.first()?;
        Some(if is_complete { Versions::Listed(steps) } else { Versions::Span { first, last: None } })
    }

    /// The shortest span that has all versions.
    pub fn span(&self) -> Versions {
        match self {
            Versions::Listed(steps) => {
                Versions::Span { first: self.before().plus(1), last: steps.last().copied() }
            }
            Versions::Span { .. } => self.clone(),
        }
    }

    /// The last timestamp before all steps.
    pub fn before(&self) -> Timestamp {
        let first = match self {
            Versions::Listed(steps) => steps.first().copied().unwrap_or(Timestamp::ZERO),
            Versions::Span { first, .. } => *first,
        };
        Timestamp(first.0.saturating_sub(1))
    }

    fn contains(&self, version: Timestamp) -> bool {
        match self {
            Versions::Listed(steps) => steps.contains(&version),
            Versions::Span { first, last } => *first <= version && last.is_none_or(|last| version <= last),
        }
    }
}

impl fmt::Display for Versions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Versions::Listed(steps) => {
                let steps: Vec<String> = steps.iter().map(|step| step.0.to_string()).collect();
                f.write_str(&steps.join(","))
            }
            Versions::Span { first, last: Some(last) } => write!(f, "{}..{}", first.0, last.0),
            Versions::Span { first, last: None } => write!(f, "{}..", first.0),
        }
    }
}

impl FromStr for Versions {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Versions, Self::Err> {
        let forms =
            "must be the versions that `quorate delete` has printed: VERSION[,VERSION...] or FIRST..[LAST]";
        let version = |text: &str| text.parse().map(Timestamp).map_err(|_| forms);
        match text.split_once("..") {
            Some((first, "")) => Ok(Versions::Span { first: version(first)?, last: None }),
            Some((first, last)) => Ok(Versions::Span { first: version(first)?, last: Some(version(last)?) }),
            None => text.split(',').map(version).collect::<Result<_, _>>().map(Versions::Listed),
        }
    }
}

/// The records of an import, with their stored keys. Keeps only digests, so memory does not depend on the sizes of records.
#[derive(Default)]
pub struct ImportedRecords {
    keys: HashSet<u128>,
    records: HashSet<u128>,
    range: Option<KeyRange>,
}

impl ImportedRecords {
    pub fn add(&mut self, key: &[u8], value: &[u8]) {
        self.keys.insert(digest(&[key]));
        self.records.insert(digest(&[key, value]));

        let own = KeyRange::of_key(key);
        self.range = Some(match self.range.take() {
            Some(range) => KeyRange { start: range.start.min(own.start), end: range.end.max(own.end) },
            None => own,
        });
    }

    /// From the lowest key to the highest; `None` without records.
    pub fn range(&self) -> Option<&KeyRange> {
        self.range.as_ref()
    }

    pub fn has_key(&self, key: &[u8]) -> bool {
        self.keys.contains(&digest(&[key]))
    }

    fn contains(&self, key: &[u8], value: &[u8]) -> bool {
        self.records.contains(&digest(&[key, value]))
    }
}

/// Stands for these parts in a large set.
fn digest(parts: &[&[u8]]) -> u128 {
    let mut hasher = Sha256::new();
    for part in parts {
        hasher.update(part.len().to_le_bytes());
        hasher.update(part);
    }
    u128::from_le_bytes(hasher.finalize()[..16].try_into().expect("SHA-256 has 32 bytes"))
}

/// Looks for a mistake in the changes of one key since the mistake began.
pub(super) struct KeyTrace<'a> {
    mistake: &'a Mistake,
    newest: Option<KeyVersion>,
    /// The number of changes after `made`.
    later_changes: u64,
    /// The last version of the mistake.
    made: Option<KeyVersion>,
    /// The last change of another client before `made`.
    replaced: Option<KeyVersion>,
}

impl<'a> KeyTrace<'a> {
    pub(super) fn new(mistake: &'a Mistake) -> KeyTrace<'a> {
        KeyTrace { mistake, newest: None, later_changes: 0, made: None, replaced: None }
    }

    /// Adds the next older change.
    pub(super) fn add(&mut self, change: KeyVersion) {
        self.newest.get_or_insert_with(|| change.clone());
        if self.mistake.has_made(&change) {
            self.made.get_or_insert(change);
        } else if self.made.is_some() {
            self.replaced.get_or_insert(change);
        } else {
            self.later_changes += 1;
        }
    }

    pub(super) fn is_affected(&self) -> bool {
        self.made.is_some()
    }

    /// `initial` is the state of the key before all changes.
    pub(super) fn difference(self, initial: Option<KeyVersion>, rules: Rules) -> Difference {
        let (Some(made), Some(newest)) = (self.made, self.newest) else {
            return match self.mistake {
                Mistake::Deletion { .. } => Difference::None,
                // The record may have been edited since the import.
                Mistake::Import { .. } => Difference::LeftOut(Omission::OtherWrite),
            };
        };

        // A sync deletes no key that a client has written since its start.
        if matches!(self.mistake, Mistake::Import { .. }) && made.value.is_none() && self.replaced.is_some() {
            return Difference::LeftOut(Omission::OtherWrite);
        }

        let has_expired = self.later_changes == 1 && is_expiry(&made, &newest);
        let has_other_write = self.later_changes > 0 && !has_expired;
        let earlier = self.replaced.or(initial).filter(|it| it.value.is_some());
        let present = Some(newest).filter(|it| it.value.is_some());

        // A longer time to live is a renewal only if another client has stored it.
        if is_preserved(&earlier, &present) && (has_other_write || is_preserved(&present, &earlier)) {
            Difference::None
        } else if has_other_write {
            Difference::LeftOut(Omission::OtherWrite)
        } else {
            rules.replace(earlier, present)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::revert::difference::tests::{described, rules, version};

    #[test]
    fn the_undo_of_a_sync_revives_no_key_that_a_client_has_written_and_deleted() {
        let mistake = Mistake::Import { records: Arc::default(), until: None, is_sync: true };
        for (changes, expected) in [("-@900", "create a"), ("c@890 -@900", "OtherWrite")] {
            let mut trace = KeyTrace::new(&mistake);
            changes.rsplit(' ').filter_map(version).for_each(|change| trace.add(change));
            assert_eq!(described(trace.difference(version("a@1"), rules(false))), expected);
        }
    }

    #[test]
    fn the_undo_of_an_import_takes_back_its_times_to_live_and_their_expiry() {
        let mut records = ImportedRecords::default();
        records.add(b"k", b"i");
        let mistake = Mistake::Import {
            records: Arc::new(records),
            until: Some(Timestamp::from_wall(900_000)),
            is_sync: false,
        };

        for (initial, changes, expected) in [
            ("a@1", "i@900+20 -@920", "create a"),
            ("a@1", "i@900+20 -@910", "OtherWrite"),
            ("a@1", "i@900+20 c@910 -@920", "OtherWrite"),
            ("a@1", "i@900 i@901", "OtherWrite"),
            ("", "i@900+200", "delete"),
            ("", "i@900+20 -@920", "none"),
            ("a@1+5000", "i@900+200", "update a"),
            ("i@1+5000", "i@900+5000", "update i"),
            ("a@890+200", "i@900", "MayBeLock"),
        ] {
            let mut trace = KeyTrace::new(&mistake);
            changes.rsplit(' ').filter_map(version).for_each(|change| trace.add(change));
            assert_eq!(
                described(trace.difference(version(initial), rules(false))),
                expected,
                "{initial} {changes}"
            );
        }
    }

    #[test]
    fn a_span_has_the_versions_between_the_steps_and_no_end_after_an_unknown_one() {
        for (is_complete, is_span, text, contained) in
            [(true, false, "2,4,6", 3), (true, true, "2..6", 5), (false, false, "2..", 98)]
        {
            let steps = (1..=3).map(|step| Timestamp(2 * step)).collect();
            let versions = Versions::of_steps(steps, is_complete).unwrap();
            let versions = if is_span { versions.span() } else { versions };

            assert_eq!(versions.to_string(), text);
            assert_eq!(versions.before(), Timestamp(1));
            assert_eq!((0..100).filter(|it| versions.contains(Timestamp(*it))).count(), contained);
            assert_eq!(text.parse(), Ok(versions));
        }
    }
}
