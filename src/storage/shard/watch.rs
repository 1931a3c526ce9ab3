//! Reads the next versions of some keys, in the order of their timestamps. Pure.
//!
//! A timestamp is *resolved* for some keys when no further version of them can appear at or below it: the last timestamp
//! that the replica has applied, or the one before the first undecided change.

use std::sync::Arc;

use quorate_base::codec::layout;
use quorate_base::codec::layout::Family;
use quorate_base::types::request::KeyVersion;
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::machine::MachineError;
use crate::mvcc::changes::{FirstVersions, version_at};
use crate::shard::read::{ReadError, Scope, ShardReader, resolved};
use crate::shard::row::{Row, SlotRange};

/// Most bytes of keys and values in one answer. All versions of one write are returned, even if they are longer.
const BYTES_MAX: usize = 1024 * 1024;

/// Most changes in the list that a reader looks at without further checks. Entries cannot be applied meanwhile.
const LISTED_MAX: usize = 4_096;
/// A range with up to this many keys is searched sooner than a longer list.
const FEW_KEYS: usize = 64;

/// The next versions of some keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NextVersions {
    /// In the order of their timestamps.
    pub versions: Vec<KeyVersion>,
    /// All versions up to this timestamp were returned, now or before.
    pub up_to: Timestamp,
}

/// Whether the versions may be searched among all keys if the list of recent changes does not have them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Search {
    Allowed,
    /// Returns `None` instead.
    Refused,
}

impl ShardReader {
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
    /// range.
    ///
    /// Old versions are found as long as they exist. [`ReadError::TooOld`] means that some were collected.
    pub fn next_versions(
        &self,
        range: &KeyRange,
        after: Timestamp,
        search: Search,
    ) -> Result<Option<NextVersions>, ReadError> {
        loop {
            let row = self.row_with(range)?;
            let up_to = resolved(&row, Scope::Range(range));
            if up_to <= after {
                self.check_serves()?;
                return Ok(Some(NextVersions { versions: Vec::new(), up_to: after }));
            }
            let is_far_behind = self.recent_changes().count_after(after) > LISTED_MAX;
            let listed = match (is_far_behind, search) {
                (true, Search::Refused) => return Ok(None),
                (true, Search::Allowed) if after >= row.floors.history && self.has_few_keys(&row, range) => {
                    None
                }
                (true, Search::Allowed) | (false, _) => self.recent_changes().first(range, after, up_to),
            };
            let is_searched = listed.is_none();
            let found = match (listed, search) {
                (Some(listed), _) => Ok(listed),
                (None, Search::Refused) => return Ok(None),
                (None, Search::Allowed) => self.search(&row, range, FirstVersions::new(after, up_to)),
            };
            let read = found.and_then(|found| self.read_versions(&row, found));
            self.check_serves()?;
            let now = self.row();
            // After a snapshot, the keys are in another slot.
            if now.slot_ranges_in(range) != row.slot_ranges_in(range) {
                continue;
            }
            let is_collected = after < now.floors.history;
            return match read {
                Ok(Some(next)) if !(is_searched && is_collected) => Ok(Some(next)),
                Ok(Some(next)) if self.has_no_gap(range, after, &next) => Ok(Some(next)),
                Ok(_) | Err(_) if is_collected => {
                    Err(ReadError::TooOld { as_of: after, oldest: now.floors.history })
                }
                Ok(_) => {
                    Err(MachineError("a version in the list of recent changes is missing".to_owned()).into())
                }
                Err(error) => Err(error.into()),
            };
        }
    }

    /// Whether the range is one key whose value from `after` was still current just before the next versions. Then
    /// collection has removed nothing in between, however long ago that is.
    fn has_no_gap(&self, range: &KeyRange, after: Timestamp, next: &NextVersions) -> bool {
        let before_next = next.versions.first().map_or(next.up_to, |first| Timestamp(first.version.0 - 1));
        let current = || self.get(&range.start, Some(before_next)).ok()?.value.into_option();
        // The reader can have received a version that was lost with a majority.
        let is_continuous = after >= self.ceiling();
        range.is_of_key() && is_continuous && current().is_some_and(|current| current.version <= after)
    }

    fn row_with(&self, range: &KeyRange) -> Result<Arc<Row>, ReadError> {
        let row = self.row();
        match row.descriptor.range.covers(range) {
            true => Ok(row),
            false => Err(ReadError::OutOfBounds { descriptor: Box::new(row.descriptor.clone()) }),
        }
    }

    fn has_few_keys(&self, row: &Row, range: &KeyRange) -> bool {
        row.slot_ranges_in(range).into_iter().all(|SlotRange { range, slot }| {
            let (start, end) = layout::family(slot, Family::Newest, &range);
            self.engine().scan(&start, &end, false).nth(FEW_KEYS).is_none()
        })
    }

    fn search(
        &self,
        row: &Row,
        range: &KeyRange,
        mut first: FirstVersions,
    ) -> Result<FirstVersions, MachineError> {
        for SlotRange { range, slot } in row.slot_ranges_in(range) {
            first.search(&**self.engine(), slot, &range)?;
        }
        Ok(first)
    }

    /// `None`: one of them was collected.
    fn read_versions(&self, row: &Row, found: FirstVersions) -> Result<Option<NextVersions>, MachineError> {
        let (found, mut up_to) = found.into_sorted();
        let (mut versions, mut bytes) = (Vec::with_capacity(found.len()), 0);
        for (at, key) in found {
            let last = versions.last().map(|last: &KeyVersion| last.version);
            if let Some(last) = last.filter(|last| bytes > BYTES_MAX && *last < at) {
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
