//! Reads the versions of a span of time in the order of their keys, as for an incremental backup. Pure.
//!
//! The changed keys come from the first source that has them: the replica's recent changes, the key lists of the engine, or a
//! scan of all keys.

use quorate_base::codec::layout;
use quorate_base::codec::layout::{Family, Slot};
use quorate_base::types::KeyRange;
use quorate_base::types::job::TaggedPage;
use quorate_base::types::read::{ChangesPage, ReadChanges};

use crate::engine::{ChangedKeys, ChangedRange};
use crate::machine::MachineError;
use crate::mvcc::changes::{ChangedVersions, PageLimits};
use crate::shard::read::{ReadError, Scope, ShardReader};
use crate::shard::row::{Row, SlotRange};

/// A range with less than this part of a page's keys is scanned faster than the key lists are read.
const FEW_KEYS_PART: usize = 64;

impl ShardReader {
    /// Reads a page of versions. The range must be within the shard's range.
    pub fn changes(&self, wanted: &ReadChanges) -> Result<ChangesPage, ReadError> {
        Ok(self.changes_up_to(wanted, usize::MAX)?.page)
    }

    /// The same with a page of at most so many bytes, or of one version.
    pub(super) fn changes_up_to(&self, wanted: &ReadChanges, bytes: usize) -> Result<TaggedPage, ReadError> {
        let applied = self.last_timestamp();
        if wanted.up_to > applied {
            return Err(ReadError::NotYet { as_of: wanted.up_to, applied });
        }
        let scope = Scope::Range(&wanted.range);
        if !self.is_decided(scope, wanted.up_to) {
            return Err(ReadError::Undecided);
        }

        // All versions above a readable timestamp are kept.
        let usual = self.slots().change_memory().limits.page;
        let limits = PageLimits { bytes: bytes.min(usual.bytes), ..usual };
        let read =
            self.read_stable(Some(wanted.after), scope, |row, _| self.changes_at(row, wanted, limits))?;
        Ok(read.value)
    }

    /// The same without any check of the row.
    pub(super) fn changes_at(
        &self,
        row: &Row,
        wanted: &ReadChanges,
        limits: PageLimits,
    ) -> Result<TaggedPage, MachineError> {
        let mut changed = ChangedVersions::new(limits);
        let mut rest = None;
        for SlotRange { range, slot } in row.slot_ranges_in(&wanted.range) {
            let below = wanted.below.filter(|_| range.start == wanted.range.start);
            let part = ReadChanges { range, below, ..wanted.clone() };
            let known = self.recent_keys(slot, &part).or_else(|| self.listed_keys(slot, &part, limits));

            rest = changed.read(&**self.engine(), slot, &part, known)?;
            if rest.is_some() {
                break;
            }
        }

        let page = ChangesPage {
            versions: changed.versions,
            rest_below: rest.as_ref().and_then(|rest| rest.below),
            rest: rest.map(|rest| KeyRange { start: rest.start, end: wanted.range.end.clone() }),
        };
        Ok(TaggedPage { page, tags: changed.tags })
    }

    fn recent_keys(&self, slot: Slot, wanted: &ReadChanges) -> Option<ChangedKeys> {
        let recent = self.recent_changes();
        if !recent.has_few_after(wanted.after) {
            return None;
        }
        let keys = recent.keys(&wanted.range, wanted.after)?;
        drop(recent);

        Some(ChangedKeys { keys: keys.iter().map(|key| layout::newest(slot, key)).collect(), rest: None })
    }

    fn listed_keys(&self, slot: Slot, wanted: &ReadChanges, limits: PageLimits) -> Option<ChangedKeys> {
        let (start, end) = layout::family(slot, Family::Newest, &wanted.range);
        if wanted.range.is_of_key() {
            return Some(ChangedKeys { keys: vec![start], rest: None });
        }

        let has_few_keys =
            || self.engine().scan(&start, &end, false).nth(limits.versions / FEW_KEYS_PART).is_none();
        if wanted.after < self.slots().listed_after(slot) || has_few_keys() {
            return None;
        }
        self.engine().changed_keys(&ChangedRange {
            start,
            end,
            after: wanted.after,
            changes_max: limits.versions,
        })
    }
}
