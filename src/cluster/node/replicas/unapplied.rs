//! The footprints of the entries that a replica has not applied yet, as far as reads have needed them. Pure.

use std::collections::VecDeque;

use quorate_base::types::log::LogEntry;
use quorate_base::types::{Key, Position, Timestamp};
use quorate_storage::shard::Row;
use quorate_storage::shard::footprint::{Footprint, timestamp_if_untouched};

/// Enough for 32,000 keys. Full: reads of later positions wait.
const BYTES_MAX: usize = 256 * 1024;

/// Has consecutive entries of one term. A term and an index name the same entry in all logs, so a footprint stays
/// right even if its entry is replaced.
#[derive(Default)]
pub(super) struct Unapplied {
    /// The position before the first footprint.
    after: Position,
    footprints: VecDeque<Footprint>,
    bytes: usize,
}

impl Unapplied {
    /// The timestamp of the shard at `position`, if the keys have the same values there as in `row`. `entry_at` reads the log.
    pub(super) fn timestamp_if_untouched(
        &mut self,
        row: &Row,
        position: Position,
        keys: &[Key],
        entry_at: impl Fn(u64) -> Option<LogEntry>,
    ) -> Option<Timestamp> {
        // Before an entry of its term is applied, the position may not be committed.
        let applied = row.applied.position.filter(|applied| applied.term == position.term)?;
        self.begin_after(applied);

        let count = position.index.saturating_sub(applied.index) as usize;
        while self.footprints.len() < count {
            let next =
                Position { term: applied.term, index: applied.index + 1 + self.footprints.len() as u64 };
            if self.bytes >= BYTES_MAX {
                return None;
            }

            let entry = entry_at(next.index).filter(|entry| entry.position == next)?;
            let footprint = Footprint::of(&entry.payload);
            self.bytes += footprint.bytes();
            self.footprints.push_back(footprint);
        }
        timestamp_if_untouched(row, self.footprints.range(..count), keys)
    }

    fn begin_after(&mut self, applied: Position) {
        let passed = applied.index.checked_sub(self.after.index).filter(|_| applied.term == self.after.term);
        let passed = passed.map_or(usize::MAX, |passed| passed as usize).min(self.footprints.len());

        self.bytes -= self.footprints.drain(..passed).map(|footprint| footprint.bytes()).sum::<usize>();
        self.after = applied;
    }
}
