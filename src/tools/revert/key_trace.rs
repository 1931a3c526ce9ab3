//! What the undo of a job does with one key. Pure.
//!
//! Clients write between the steps of a job, so no single moment has the values that it has replaced. They are in the history of
//! each key, directly before the version with the job's tag.

use quorate_base::injected::is_injected;
use quorate_base::types::Key;
use quorate_base::types::job::{JobTag, TaggedVersion};
use quorate_base::types::request::KeyVersion;

use crate::revert::difference::{Difference, Omission, Rules, is_preserved};

/// Looks for a job in the changes of one key.
pub(super) struct KeyTrace {
    tag: JobTag,
    newest: TaggedVersion,
    /// Whether a version of the job was seen.
    is_affected: bool,
    /// The last other change before the job's last version.
    replaced: Option<TaggedVersion>,
    /// The numbers of other changes after that version, and before it.
    later_changes: u64,
    earlier_changes: u64,
}

impl KeyTrace {
    pub(super) fn new(tag: JobTag, newest: TaggedVersion) -> KeyTrace {
        let mut trace = KeyTrace {
            tag,
            newest: newest.clone(),
            is_affected: false,
            replaced: None,
            later_changes: 0,
            earlier_changes: 0,
        };
        trace.add(newest);
        trace
    }

    /// Adds the next older change.
    pub(super) fn add(&mut self, change: TaggedVersion) {
        let is_any_deletion = is_injected("undo-ignores-tags") && change.version.value.is_none();
        if change.tag == Some(self.tag) || is_any_deletion {
            // The job has written the key again after its own value had expired.
            if self.earlier_changes == 1 && self.replaced.take_if(|next| next.is_expiry()).is_some() {
                self.earlier_changes = 0;
            }
            self.is_affected = true;
        } else if self.is_affected {
            self.earlier_changes += 1;
            self.replaced.get_or_insert(change);
        } else {
            self.later_changes += 1;
        }
    }

    pub(super) fn key(&self) -> &Key {
        &self.newest.version.key
    }

    pub(super) fn is_affected(&self) -> bool {
        self.is_affected
    }

    /// `initial` is the state of the key before all changes.
    pub(super) fn difference(self, initial: Option<KeyVersion>, rules: Rules) -> Difference {
        if !self.is_affected {
            return Difference::None;
        }

        let has_expired = self.later_changes == 1 && self.newest.is_expiry();
        let has_other_write = self.later_changes > 0 && !has_expired;
        let earlier = self.replaced.map(|it| it.version).or(initial).filter(|it| it.value.is_some());
        let present = Some(self.newest.version).filter(|it| it.value.is_some());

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
    use quorate_base::types::job::expiry_request_id;

    use super::*;
    use crate::revert::difference::tests::{described, rules, version};

    /// A change of the job begins with `!`, and an expiry with `~`.
    fn change(text: &'static str) -> TaggedVersion {
        let tag = if text.starts_with('~') {
            JobTag::of(expiry_request_id(0, [0; 10]))
        } else {
            JobTag([u8::from(text.starts_with('!')); 6])
        };
        TaggedVersion { version: version(text.trim_start_matches(['!', '~'])).unwrap(), tag: Some(tag) }
    }

    #[test]
    fn an_undo_takes_back_only_the_versions_of_its_job_and_their_expiry() {
        for (initial, changes, expected) in [
            ("a@1", "!-@900", "create a"),
            ("a@1", "-@900", "none"),
            ("a@1", "c@890 !-@900", "create c"),
            ("a@1", "!-@900 c@910 -@920", "OtherWrite"),
            ("a@1", "!i@900 i@901", "OtherWrite"),
            ("a@1", "!i@900 c@901 !i@902", "update c"),
            ("a@1", "!i@900+20 ~-@920", "create a"),
            ("a@1", "!i@900+20 -@920", "OtherWrite"),
            ("a@1", "!i@900+20 c@910+10 ~-@920", "OtherWrite"),
            ("a@1", "!i@900+20 ~-@920 !i@930", "update a"),
            ("a@1", "!i@900+20 -@920 !i@930", "delete"),
            ("", "!i@900+200", "delete"),
            ("", "!i@900+20 ~-@920", "none"),
            ("a@1+5000", "!i@900+200", "update a"),
            ("i@1+5000", "!i@900+5000", "update i"),
            ("a@890+200", "!i@900", "MayBeLock"),
        ] {
            let mut older = changes.rsplit(' ').map(change);
            let mut trace = KeyTrace::new(JobTag([1; 6]), older.next().unwrap());
            older.for_each(|change| trace.add(change));

            let found = described(trace.difference(version(initial), rules(false)));
            assert_eq!(found, expected, "{initial} {changes}");
        }
    }
}
