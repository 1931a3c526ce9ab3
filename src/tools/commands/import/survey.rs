//! What `import --sync` has seen in its comparison, and whether it may then delete. Pure.

use serde_json::{Value as Json, json};

use quorate_base::types::Key;
use quorate_base::types::request::KeyVersion;

use crate::commands::common::render::counted;
use crate::commands::copies::reading::summary::TableSummary;
use crate::commands::import::deletions::{DeletionLimit, OwnKeys};
use crate::commands::import::tally::repeated_rows;
use crate::revert::Counts;

/// Why the deletions of a reload may be a mistake.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Doubt {
    /// Some of the keys are not among [`OwnKeys`].
    ShortPrefix,
    /// The missing rows may have followed the last one, which would be stored incompletely.
    CutOff,
    NoLimit,
    AboveLimit(DeletionLimit),
}

#[derive(Debug)]
pub(super) struct Survey {
    pub(super) own_keys: OwnKeys,
    /// The first key to delete that is not among them, as the user would name it.
    pub(super) foreign_key: Option<Key>,
    rows: u64,
    last_key: Option<Key>,
    pub(super) table: Option<TableSummary>,
    /// The keys of the input, and those in the cluster.
    wanted: u64,
    present: u64,
    /// Whether the last row differs from the cluster. Some spreadsheets never write a last line end.
    is_last_changed: bool,
}

impl Survey {
    pub(super) fn new(
        rows: u64,
        last_key: Option<Key>,
        table: Option<TableSummary>,
        own_keys: OwnKeys,
    ) -> Survey {
        Survey {
            own_keys,
            foreign_key: None,
            rows,
            last_key,
            table,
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
    fn repeated(&self) -> u64 {
        self.rows - self.wanted
    }

    /// The key of the last row, if it is written and may be incomplete.
    pub(super) fn maybe_cut_key(&self) -> Option<&Key> {
        let may_be_cut_off = self.table.as_ref().is_some_and(|table| table.may_be_cut_off);
        self.last_key.as_ref().filter(|_| may_be_cut_off && self.is_last_changed)
    }

    pub(super) fn doubt(&self, deleted: u64, limit: Option<DeletionLimit>) -> Option<Doubt> {
        if deleted == 0 {
            return None;
        }
        if self.foreign_key.is_some() {
            return Some(Doubt::ShortPrefix);
        }
        if self.maybe_cut_key().is_some() {
            return Some(Doubt::CutOff);
        }
        match limit {
            None => Some(Doubt::NoLimit),
            Some(limit) if limit.allows(deleted, self.present) => None,
            Some(limit) => Some(Doubt::AboveLimit(limit)),
        }
    }

    /// The cause of the deletions, for a message.
    pub(super) fn lack(&self, deleted: u64) -> String {
        format!("the input lacks {deleted} of {}", counted(self.present, "key"))
    }

    /// The result as an object. Also adds what it says about the input to `line`.
    pub(super) fn result(&self, counts: Counts, equal: u64, line: &mut String) -> Json {
        let Counts { created, updated, deleted } = counts;
        let repeated = self.repeated();
        let mut object = json!({ "new": created, "changed": updated, "equal": equal, "deleted": deleted, "repeated": repeated });

        line.push_str(&repeated_rows(repeated));
        if let Some(table) = &self.table {
            table.add_to(&mut object, line);
        }
        object
    }
}
