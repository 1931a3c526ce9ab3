//! Finds out whether a range has changed since it was read. Pure.
//!
//! The list of recent changes usually knows that, however large the range is. Otherwise the newest versions are searched: the
//! tombstone of a deleted key stays as long as the history of that time.

use quorate_base::codec::layout;
use quorate_base::codec::layout::Family;
use quorate_base::types::Timestamp;
use quorate_base::types::read::ReadRange;

use crate::machine::MachineError;
use crate::mvcc::changes::FirstVersions;
use crate::mvcc::version::Header;
use crate::shard::read::{ReadError, Scope, ShardReader};
use crate::shard::row::{Row, SlotRange};

/// A search that has passed so many keys counts as a change. The list will cover the next read.
const LOOKS_MAX: usize = 100_000;

impl ShardReader {
    /// The index of the first range that may have changed after its timestamp. Deletions and undecided writes count. The ranges
    /// must be within the shard's range.
    pub fn find_changed(&self, ranges: &[ReadRange]) -> Result<Option<usize>, ReadError> {
        let mut looks_left = LOOKS_MAX;
        for (index, read) in ranges.iter().enumerate() {
            let search = |row: &Row, _| match self.has_listed_change(read) {
                Some(true) => Ok(None),
                Some(false) => Ok(Some(looks_left)),
                None => self.search_unchanged(row, read, looks_left),
            };
            let unchanged = match self.read_stable(None, Scope::Range(&read.range), search) {
                Err(ReadError::Undecided) => None,
                searched => searched?.value,
            };

            let Some(left) = unchanged else { return Ok(Some(index)) };
            looks_left = left;
        }
        Ok(None)
    }

    /// `None`: the list does not go back far enough.
    fn has_listed_change(&self, read: &ReadRange) -> Option<bool> {
        let mut numbers = self.recent_changes().numbers_after(read.as_of)?;
        while !numbers.is_empty() {
            let mut first = FirstVersions::new(read.as_of, Timestamp(u64::MAX));
            self.recent_changes().look_at(&mut numbers, &read.range, &mut first)?;

            let (versions, _) = first.into_sorted();
            if !versions.is_empty() {
                return Some(true);
            }
        }
        Some(false)
    }

    /// Returns how many looks are left. `None`: the range may have changed.
    fn search_unchanged(
        &self,
        row: &Row,
        read: &ReadRange,
        mut looks_left: usize,
    ) -> Result<Option<usize>, MachineError> {
        for SlotRange { range, slot } in row.slot_ranges_in(&read.range) {
            let (start, end) = layout::family(slot, Family::Newest, &range);
            for pair in self.engine().scan(&start, &end, false) {
                let (_, newest) = pair?;
                if looks_left == 0 || Header::of(&newest)?.author.timestamp > read.as_of {
                    return Ok(None);
                }
                looks_left -= 1;
            }
        }

        // Deletions before the floor leave no trace, and it may have risen during the search.
        if self.row().floors.history > read.as_of { Ok(None) } else { Ok(Some(looks_left)) }
    }
}
