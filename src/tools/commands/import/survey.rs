//! What `import --sync` has seen in its comparison, and whether its deletions then need `--yes`. Pure.

use serde_json::{Value as Json, json};

use quorate_base::types::Key;
use quorate_base::types::request::KeyVersion;

use crate::commands::common::render::counted;
use crate::commands::copies::reading::items::Ending;
use crate::revert::Counts;

/// Deleting more than this part (1/n) of the keys needs `--yes`.
const DELETED_PART: u64 = 10;

#[derive(Debug)]
pub(super) struct Survey {
    pub(super) is_pipe: bool,
    /// A key to delete cannot be from an earlier import with this template.
    pub(super) has_foreign_deletion: bool,
    rows: u64,
    last_key: Option<Key>,
    ending: Ending,
    /// The keys of the input, and those in the cluster.
    wanted: u64,
    present: u64,
    /// Whether the last row differs from the cluster. Some spreadsheets never write a last line end.
    is_last_changed: bool,
}

impl Survey {
    pub(super) fn new(is_pipe: bool, rows: u64, last_key: Option<Key>, ending: Ending) -> Survey {
        Survey {
            is_pipe,
            has_foreign_deletion: false,
            rows,
            last_key,
            ending,
            wanted: 0,
            present: 0,
            is_last_changed: false,
        }
    }

    /// Takes a key in the input and in the cluster.
    pub(super) fn add(&mut self, wanted: Option<&KeyVersion>, present: Option<&KeyVersion>) {
        self.wanted += u64::from(wanted.is_some());
        self.present += u64::from(present.is_some());
        if let Some(last) = wanted.filter(|wanted| Some(&wanted.key) == self.last_key.as_ref()) {
            self.is_last_changed = present.is_none_or(|present| present.value != last.value);
        }
    }

    pub(super) fn equal(&self, planned: Counts) -> u64 {
        self.wanted - planned.created - planned.updated
    }

    /// The rows whose key is that of an earlier one.
    pub(super) fn repeated(&self) -> u64 {
        self.rows - self.wanted
    }

    /// The key of the last row, if it is written and may be incomplete.
    pub(super) fn maybe_cut_key(&self) -> Option<&Key> {
        self.last_key.as_ref().filter(|_| self.ending == Ending::InStoredCell && self.is_last_changed)
    }

    /// Why these deletions may be a mistake.
    pub(super) fn doubt(&self, deleted: u64) -> Option<String> {
        let cause = if deleted == 0 {
            return None;
        } else if deleted * DELETED_PART > self.present {
            "which is more than a tenth"
        } else if self.has_foreign_deletion {
            "and not all of them begin like --key, so the prefix of --sync may be too short"
        } else if self.is_pipe {
            "and a pipe does not show whether its writer has failed"
        } else if self.maybe_cut_key().is_some() || self.ending == Ending::InIgnoredCell {
            "and its last row has no line end, as if it were cut off"
        } else {
            return None;
        };
        Some(format!("the input lacks {deleted} of {}, {cause}", counted(self.present, "key")))
    }

    pub(super) fn object(&self, Counts { created, updated, deleted }: Counts, equal: u64) -> Json {
        json!({ "new": created, "changed": updated, "equal": equal, "deleted": deleted, "repeated": self.repeated() })
    }
}
