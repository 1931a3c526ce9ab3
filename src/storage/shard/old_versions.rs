//! Estimates the bytes of a replica's replaced and deleted versions, which its snapshot includes. Pure.
//!
//! The estimate is only in memory. It counts what entries replace, so it is wrong after a start, a snapshot, a split or a
//! merge, until it is measured or the history of that time has ended.

use std::collections::VecDeque;

use quorate_base::types::Timestamp;
use quorate_base::types::shard::Size;

/// What a version needs besides its key and its value.
const VERSION_BYTES: u64 = 60;
/// Versions that were replaced within this time are counted together.
const PERIOD_MS: u64 = 30_000;

#[derive(Debug, Default)]
pub(super) struct OldVersions {
    /// The oldest first.
    periods: VecDeque<Period>,
    /// All bytes that were added since the start.
    added_bytes: u64,
    /// The estimate is wrong for the versions that were replaced up to this timestamp.
    pub(super) unknown_up_to: Timestamp,
}

#[derive(Debug)]
struct Period {
    last: Timestamp,
    bytes: u64,
}

impl OldVersions {
    /// Begins to count after this timestamp.
    pub(super) fn after(timestamp: Timestamp) -> OldVersions {
        OldVersions { unknown_up_to: timestamp, ..OldVersions::default() }
    }

    /// Counts versions that were replaced up to `at`, and drops those that no reader above `floor` can see.
    pub(super) fn add(&mut self, replaced: Size, at: Timestamp, floor: Timestamp) {
        while self.periods.pop_front_if(|period| period.last <= floor).is_some() {}
        let bytes = stored_bytes(replaced);
        if bytes == 0 {
            return;
        }

        self.added_bytes += bytes;
        let same =
            self.periods.pop_back_if(|period| period.last.wall_ms() / PERIOD_MS == at.wall_ms() / PERIOD_MS);
        self.periods.push_back(Period { last: at, bytes: bytes + same.map_or(0, |period| period.bytes) });
    }

    pub(super) fn bytes(&self) -> u64 {
        self.periods.iter().map(|period| period.bytes).sum()
    }

    /// The part that no reader above `floor` can see.
    pub(super) fn bytes_up_to(&self, floor: Timestamp) -> u64 {
        self.periods.iter().filter(|period| period.last <= floor).map(|period| period.bytes).sum()
    }

    /// Marks the beginning of a measurement.
    pub(super) fn mark(&self) -> u64 {
        self.added_bytes
    }

    /// Replaces all that was added before the mark. The result counts until the floor has passed `at`.
    pub(super) fn set_measured(&mut self, measured: Size, mark: u64, at: Timestamp) {
        let bytes = stored_bytes(measured) + (self.added_bytes - mark);
        self.periods = [Period { last: at, bytes }].into();
    }
}

/// What old versions with these keys and values count in the estimate.
pub(super) fn stored_bytes(size: Size) -> u64 {
    size.bytes + size.keys * VERSION_BYTES
}
