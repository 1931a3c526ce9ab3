//! Reads the next versions of some keys, in the order of their timestamps. Pure.
//!
//! A timestamp is *resolved* for some keys when no further version of them can appear at or below it: the last timestamp
//! that the replica has applied, or the one before the first undecided change.
//!
//! This file reads from the list of recent changes. A watch that is further behind needs a [catch-up](super::catch_up).

use std::sync::Arc;

use quorate_base::types::inspection::MemoryBudget;
use quorate_base::types::request::KeyVersion;
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::machine::MachineError;
use crate::mvcc::changes::{FirstVersions, version_at};
use crate::shard::read::{ReadError, Scope, ShardReader, resolved};
use crate::shard::row::Row;

/// A watch that has missed more changes would search the list again for each page.
const FEW_CHANGES_MAX: usize = 256;

/// The next versions of some keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NextVersions {
    /// In the order of their timestamps.
    pub versions: Vec<KeyVersion>,
    /// All versions up to this timestamp were returned, now or before.
    pub up_to: Timestamp,
}

impl ShardReader {
    /// What the catch-ups of all replicas on this node hold.
    pub fn catch_up_budget(&self) -> MemoryBudget {
        self.slots().change_memory().catch_ups()
    }

    /// Fails if the latest writes to a range can be in another shard.
    pub fn check_has_latest(&self, range: &KeyRange) -> Result<(), ReadError> {
        match self.row_with(range)?.frozen() {
            Some(_) => Err(ReadError::Frozen),
            None => self.check_serves(),
        }
    }

    /// Number of changes that were applied here, for [`ShardReader::changed_since`].
    pub fn changes_added(&self) -> u64 {
        self.recent_changes().added()
    }

    /// The keys of the changes after the first `added` ones, and the number of all. `None`: any key can have changed.
    pub fn changed_since(&self, added: u64) -> (Option<Vec<Key>>, u64) {
        let changes = self.recent_changes();
        (changes.keys_since(added), changes.added())
    }

    /// Whether the next versions of a range can appear without a change in the list: a write to several shards is not decided
    /// yet, or the shard is about to be merged into its neighbor.
    pub fn is_unsettled(&self, range: &KeyRange) -> bool {
        let row = self.row();
        row.frozen().is_some() || row.undecided.intents(range).next().is_some()
    }

    /// The bounds epoch in which the replica receives the writes to its range. `None`: it is frozen or does not serve.
    pub fn served_bounds(&self) -> Option<u64> {
        let row = self.row();
        (row.frozen().is_none() && self.check_serves().is_ok()).then_some(row.descriptor.epoch.bounds)
    }

    /// Reads the versions of a range after a timestamp that was resolved before. The range must be within the shard's
    /// range. The answer ends with the write that exceeds `bytes_max`. `None`: the watch is too far behind for a short call.
    pub fn next_versions(
        &self,
        range: &KeyRange,
        after: Timestamp,
        bytes_max: usize,
    ) -> Result<Option<NextVersions>, ReadError> {
        let is_resolved =
            || Ok::<_, ReadError>(resolved(&*self.row_with(range)?, Scope::Range(range)) <= after);
        let has_few = self.recent_changes().has_few_after(after);
        if has_few || is_resolved()? { self.listed_versions(range, after, bytes_max) } else { Ok(None) }
    }

    /// The same for a watch that has missed few changes, however many other keys have. Searches the whole list, without delaying
    /// new entries. `None`: the watch needs a catch-up.
    pub fn few_next_versions(
        &self,
        range: &KeyRange,
        after: Timestamp,
        bytes_max: usize,
    ) -> Result<Option<NextVersions>, ReadError> {
        self.found_versions(range, after, bytes_max, |up_to| {
            let mut first = FirstVersions::new(after, up_to);
            let mut numbers = self.recent_changes().numbers_after(after)?;
            let mut found = 0;
            while !numbers.is_empty() && found <= FEW_CHANGES_MAX {
                found += self.recent_changes().look_at(&mut numbers, range, &mut first)?;
            }
            (found <= FEW_CHANGES_MAX).then_some(first)
        })
    }

    /// The next versions from a list of any length. `None`: the list does not go back far enough.
    pub(super) fn listed_versions(
        &self,
        range: &KeyRange,
        after: Timestamp,
        bytes_max: usize,
    ) -> Result<Option<NextVersions>, ReadError> {
        self.found_versions(range, after, bytes_max, |up_to| self.recent_changes().first(range, after, up_to))
    }

    /// Reads the versions that `find` returns up to a timestamp.
    ///
    /// Versions below the floor are found as long as they exist. [`ReadError::TooOld`] means that some were collected.
    fn found_versions(
        &self,
        range: &KeyRange,
        after: Timestamp,
        bytes_max: usize,
        find: impl Fn(Timestamp) -> Option<FirstVersions>,
    ) -> Result<Option<NextVersions>, ReadError> {
        loop {
            let row = self.row_with(range)?;
            let up_to = resolved(&row, Scope::Range(range));
            if up_to <= after {
                self.check_serves()?;
                return Ok(Some(NextVersions { versions: Vec::new(), up_to: after }));
            }

            let Some(listed) = find(up_to) else { return Ok(None) };
            let read = self.read_versions(&row, listed, bytes_max);

            // After a snapshot, the keys are in another slot.
            self.check_serves()?;
            let now = self.row();
            if now.slot_ranges_in(range) != row.slot_ranges_in(range) {
                continue;
            }

            let oldest = now.floors.history;
            return match read {
                Ok(Some(next)) => Ok(Some(next)),
                Ok(None) | Err(_) if after < oldest => Err(ReadError::TooOld { as_of: after, oldest }),
                Ok(None) => {
                    Err(MachineError::Failed("a version in the list of recent changes is missing".to_owned())
                        .into())
                }
                Err(error) => Err(error.into()),
            };
        }
    }

    /// The row, if the shard has the whole range.
    pub(super) fn row_with(&self, range: &KeyRange) -> Result<Arc<Row>, ReadError> {
        let row = self.row();
        if !row.descriptor.range.covers(range) {
            return Err(ReadError::OutOfBounds { descriptor: Box::new(row.descriptor.clone()) });
        }
        Ok(row)
    }

    /// `None`: one of them was collected.
    fn read_versions(
        &self,
        row: &Row,
        found: FirstVersions,
        bytes_max: usize,
    ) -> Result<Option<NextVersions>, MachineError> {
        let (found, mut up_to) = found.into_sorted();
        let mut versions = Vec::new();
        let mut bytes = 0;

        for (at, key) in found {
            // All versions of a write are in one answer.
            let last = versions.last().map(|last: &KeyVersion| last.version);
            if let Some(last) = last.filter(|last| bytes > bytes_max && *last < at) {
                up_to = last;
                break;
            }
            let Some(version) = self.version_at(row, &key, at)? else {
                return Ok(None);
            };
            bytes += version.bytes();
            versions.push(version);
        }
        Ok(Some(NextVersions { versions, up_to }))
    }

    fn version_at(&self, row: &Row, key: &Key, at: Timestamp) -> Result<Option<KeyVersion>, MachineError> {
        match row.slot_of(key) {
            Some(slot) => version_at(&**self.engine(), slot, key, at),
            None => Ok(None),
        }
    }
}
