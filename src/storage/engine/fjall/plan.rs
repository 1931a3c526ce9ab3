//! Decides which kind of compaction the tree needs next. Pure.
//!
//! Each flush adds a **run** of tables to the first level, and each read checks all runs. The other levels have one run
//! each, and the last one has most of the data. The library chooses the tables of a compaction.

use std::time::Duration;

const MIB: u64 = 1024 * 1024;
/// The size of a table.
pub(super) const TABLE_BYTES: u64 = 32 * MIB;
/// The second level has this many tables.
pub(super) const SECOND_LEVEL_TABLES: u8 = 4;
/// The first level is merged into the second when it has this size. Doing so earlier would rewrite the second too often.
const FIRST_LEVEL_BYTES: u64 = 96 * MIB;
/// With this many runs, a smaller first level is merged into one run.
const RUNS_MAX: usize = 12;
/// Each run above this number lets a flush pause longer, up to the maximum.
const RUNS_WITHOUT_PAUSE: usize = 20;
const PAUSE_PER_RUN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// With this many runs, flushes wait until a compaction has ended.
pub(super) const RUNS_WAITED_FOR: usize = 200;
/// The library cannot store more than 255 runs.
pub(super) const RUNS_LIMIT: usize = 250;
/// A compaction reads at most 50 tables of the lower level, and fewer of the upper one.
const COMPACTION_BYTES_MAX: u64 = 100 * TABLE_BYTES;
/// Deleted keys are worth a compaction when they are this part of all records, and at least `DELETED_MIN`.
const DELETED_PART: u64 = 5;
pub(super) const DELETED_MIN: u64 = 50_000;

/// What the tree looks like.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Shape {
    pub(super) runs: usize,
    pub(super) first_level_bytes: u64,
    pub(super) bytes: u64,
    pub(super) records: u64,
    /// Records above the last level that say that a key was deleted.
    pub(super) deletions: u64,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Compaction {
    /// Merges the runs of the first level into one.
    Runs,
    /// Moves data down from the level that is furthest above its size. Each level is `ratio` times as large as the one
    /// before.
    Levels { ratio: f32 },
    /// Moves data down from any level, towards the last one, where deleted keys vanish.
    Drain,
}

/// What the compactions so far have left to do.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Unfinished {
    pub(super) levels: bool,
    pub(super) drain: bool,
}

/// The next compaction that fits into the free disk space.
pub(super) fn next(shape: Shape, unfinished: Unfinished, free_bytes: u64) -> Option<Compaction> {
    let has_space = free_bytes > shape.bytes.min(COMPACTION_BYTES_MAX) + TABLE_BYTES;
    let is_first_full = shape.first_level_bytes >= FIRST_LEVEL_BYTES;
    // With more runs, the library would merge the first level before it is full.
    let can_continue = unfinished.levels && shape.runs < usize::from(SECOND_LEVEL_TABLES);
    let has_many_deletions = shape.deletions >= DELETED_MIN.max(shape.records / DELETED_PART);
    if shape.runs >= RUNS_MAX && !(is_first_full && has_space) {
        Some(Compaction::Runs)
    } else if !has_space {
        None
    } else if is_first_full || can_continue {
        Some(Compaction::Levels { ratio: ratio(shape.bytes) })
    } else {
        (has_many_deletions || unfinished.drain).then_some(Compaction::Drain)
    }
}

/// How long a flush pauses, so that compactions keep up with a load. A large compaction takes many seconds: waiting for its
/// end would let writes time out.
pub(super) fn flush_pause(runs: usize) -> Duration {
    (PAUSE_PER_RUN * runs.saturating_sub(RUNS_WITHOUT_PAUSE) as u32).min(PAUSE_MAX)
}

/// The first two neighbors among the levels with data that one compaction can merge as a whole.
pub(super) fn levels_to_merge(level_bytes: &[u64]) -> Option<(u8, u8)> {
    let used: Vec<(u8, u64)> =
        (0..).zip(level_bytes.iter().copied()).filter(|(_, bytes)| *bytes > 0).collect();
    let pair = used.windows(2).find(|pair| pair[0].1 + pair[1].1 <= COMPACTION_BYTES_MAX)?;
    Some((pair[0].0, pair[1].0))
}

/// Lets the fourth level hold all data, up to 32 GiB. Then the levels above, whose records replace others, are small.
fn ratio(bytes: u64) -> f32 {
    let second_level_bytes = TABLE_BYTES * u64::from(SECOND_LEVEL_TABLES);
    (bytes as f32 / second_level_bytes as f32).sqrt().clamp(4.0, 16.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_flushes_do_not_rewrite_the_tree_and_a_full_disk_only_merges_runs() {
        let large = Shape { bytes: 8_192 * MIB, records: 1_000_000, ..Shape::default() };
        let next = |shape, free_mib| next(shape, Unfinished::default(), free_mib * MIB);
        assert_eq!(next(Shape { runs: 11, first_level_bytes: MIB, ..large }, 4_000), None);
        assert_eq!(next(Shape { runs: 12, first_level_bytes: MIB, ..large }, 4_000), Some(Compaction::Runs));
        let full = Shape { runs: 12, first_level_bytes: 96 * MIB, ..large };
        assert_eq!(next(full, 4_000), Some(Compaction::Levels { ratio: 8.0 }));
        assert_eq!(next(full, 3_000), Some(Compaction::Runs));
        assert_eq!(next(Shape { deletions: 199_999, ..large }, 4_000), None);
        assert_eq!(next(Shape { deletions: 200_000, ..large }, 4_000), Some(Compaction::Drain));
        assert_eq!(next(Shape { deletions: 200_000, ..large }, 3_000), None);
    }

    #[test]
    fn flushes_become_slower_long_before_they_wait_for_a_compaction() {
        let pauses_ms = [RUNS_MAX, 21, 30, 40, RUNS_WAITED_FOR].map(|runs| flush_pause(runs).as_millis());
        assert_eq!(pauses_ms, [0, 100, 1_000, 2_000, 2_000]);
    }

    #[test]
    fn unfinished_levels_do_not_merge_a_small_first_level() {
        let unfinished = Unfinished { levels: true, drain: false };
        let next =
            |runs| next(Shape { runs, first_level_bytes: MIB, ..Shape::default() }, unfinished, u64::MAX);
        assert_eq!(next(3), Some(Compaction::Levels { ratio: 4.0 }));
        assert_eq!(next(4), None);
    }
}
