//! Decides which kind of compaction the tree needs next. Pure.
//!
//! Each flush adds a **run** of tables to the first level, and each read checks all runs. The other levels have one run
//! each, and the last one has most of the data. The library chooses the tables of a compaction.
//!
//! After each compaction, the library stops all reads for a time that grows with the square of the tables in the level. So
//! tables grow with the tree.

use std::time::Duration;

const MIB: u64 = 1024 * 1024;
/// The size of the tables of a small tree, and on a nearly full disk.
pub(super) const TABLE_BYTES_MIN: u64 = 32 * MIB;
/// With larger tables, flushes would pile up during a single compaction.
const TABLE_BYTES_MAX: u64 = 256 * MIB;
/// Between these limits, a new table has this part of the tree's size.
const TABLE_PART: u64 = 512;
/// The second level has this many tables.
pub(super) const SECOND_LEVEL_TABLES: u8 = 4;
/// The first level is merged into the second when it has this size, or nearly that of a table. Doing so earlier would
/// rewrite the second too often.
const FIRST_LEVEL_BYTES_MIN: u64 = 96 * MIB;
/// Sorted runs wait while the first level has more than so many times that size.
const FIRST_LEVELS_BEHIND_MAX: u64 = 4;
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
const COMPACTION_TABLES_MAX: u64 = 100;
/// The same where the lower level is at least five times as large, as in a large tree.
const DRAIN_TABLES_MAX: u64 = 60;
/// How much larger a level is than the one before.
const RATIO_MIN: f32 = 4.0;
const RATIO_MAX: f32 = 16.0;
/// Deleted keys are worth a compaction when they are this part of all records, and at least `DELETED_MIN`.
const DELETED_PART: u64 = 5;
pub(super) const DELETED_MIN: u64 = 50_000;

/// What the tree looks like.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Shape {
    pub(super) runs: usize,
    pub(super) first_level_tables: usize,
    pub(super) first_level_bytes: u64,
    /// The number of levels below the second one.
    pub(super) lower_levels: usize,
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
    ///
    /// The library reads at most 50 times `table_bytes` of the lower level. So that is as high as the disk allows: a nearly full
    /// one still has the large tables of earlier times, and needs the space most.
    Drain { table_bytes: u64 },
}

/// What the compactions so far have left to do.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Unfinished {
    pub(super) levels: bool,
    pub(super) drain: bool,
}

/// The size of new tables, with which the largest compaction takes at most half of the free disk space.
pub(super) fn table_bytes(tree_bytes: u64, free_bytes: u64) -> u64 {
    table_bytes_within(tree_bytes, free_bytes / (2 * COMPACTION_TABLES_MAX))
}

fn table_bytes_within(tree_bytes: u64, fitting_bytes: u64) -> u64 {
    (tree_bytes / TABLE_PART).min(fitting_bytes).clamp(TABLE_BYTES_MIN, TABLE_BYTES_MAX)
}

/// The next compaction that fits into the free disk space.
pub(super) fn next(shape: Shape, unfinished: Unfinished, free_bytes: u64) -> Option<Compaction> {
    let table_bytes = table_bytes(shape.bytes, free_bytes);
    let has_space = free_bytes > shape.bytes.min(COMPACTION_TABLES_MAX * table_bytes) + table_bytes;
    let is_first_full = shape.first_level_bytes >= first_level_bytes(table_bytes);
    // With more runs, the library would merge the first level before it is full.
    let can_continue = unfinished.levels && shape.runs < usize::from(SECOND_LEVEL_TABLES);
    let has_many_deletions = shape.deletions >= DELETED_MIN.max(shape.records / DELETED_PART);
    if shape.runs >= RUNS_MAX && !(is_first_full && has_space) {
        Some(Compaction::Runs)
    } else if !has_space {
        None
    } else if is_first_full || can_continue {
        Some(Compaction::Levels { ratio: ratio(shape, table_bytes) })
    } else if has_many_deletions || unfinished.drain {
        Some(Compaction::Drain {
            table_bytes: table_bytes_within(shape.bytes, free_bytes / DRAIN_TABLES_MAX),
        })
    } else {
        None
    }
}

/// Whether a sorted run must wait for the compaction of the first level. Tables that do not overlap share a run there, so the
/// number of runs is no limit for them. They also wait before flushes would have to pause, but not for a merge that does not fit.
pub(super) fn delays_sorted_run(shape: Shape, free_bytes: u64) -> bool {
    let full_bytes = first_level_bytes(table_bytes(shape.bytes, free_bytes));
    let is_behind = shape.first_level_bytes > FIRST_LEVELS_BEHIND_MAX * full_bytes || shape.runs > RUNS_MAX;
    is_behind
        && shape.first_level_bytes < free_bytes
        && next(shape, Unfinished::default(), free_bytes).is_some()
}

/// The free disk space that an overdue merge of the first level needs. The library merges only the whole level.
pub(super) fn overdue_merge_bytes(shape: Shape) -> u64 {
    if shape.runs > RUNS_WITHOUT_PAUSE { shape.first_level_bytes } else { 0 }
}

fn first_level_bytes(table_bytes: u64) -> u64 {
    FIRST_LEVEL_BYTES_MIN.max(table_bytes / 4 * 3)
}

/// How long a flush pauses, so that compactions keep up with a load. A large compaction takes many seconds: waiting for its
/// end would let writes time out.
pub(super) fn flush_pause(runs: usize) -> Duration {
    (PAUSE_PER_RUN * runs.saturating_sub(RUNS_WITHOUT_PAUSE) as u32).min(PAUSE_MAX)
}

/// The first two neighbors among the levels with data that one compaction can merge as a whole.
pub(super) fn levels_to_merge(level_bytes: &[u64], table_bytes: u64) -> Option<(u8, u8)> {
    let used: Vec<(u8, u64)> =
        (0..).zip(level_bytes.iter().copied()).filter(|(_, bytes)| *bytes > 0).collect();
    let pair = used.windows(2).find(|pair| pair[0].1 + pair[1].1 <= COMPACTION_TABLES_MAX * table_bytes)?;
    Some((pair[0].0, pair[1].0))
}

/// The ratios between the levels of a large tree whose first level is behind; `None` otherwise.
///
/// The library compacts the level that is furthest above its size. So under lasting overload, all levels would exceed their sizes
/// as far as the first one does, and the files would double. These ratios make the middle levels smaller by that factor.
pub(super) fn ratios_under_load(shape: Shape, ratio: f32) -> Option<Vec<f32>> {
    let excess = shape.first_level_tables as f32 / f32::from(SECOND_LEVEL_TABLES);
    if shape.lower_levels < 3 || excess <= 1.0 {
        return None;
    }

    let mut ratios = vec![ratio; shape.lower_levels];
    ratios[0] /= excess;
    ratios[shape.lower_levels - 1] *= excess;
    Some(ratios)
}

/// Lets the last level hold all data. Then the levels above, whose records replace others, are small. The library adds a level
/// when all are full, but removes none.
fn ratio(shape: Shape, table_bytes: u64) -> f32 {
    let growth = shape.bytes as f32 / (table_bytes * u64::from(SECOND_LEVEL_TABLES)) as f32;
    let needed_levels = growth.log(RATIO_MAX).ceil().max(2.0);
    growth.powf(1.0 / needed_levels.max(shape.lower_levels as f32)).max(RATIO_MIN)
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
        assert_eq!(
            next(Shape { deletions: 200_000, ..large }, 4_000),
            Some(Compaction::Drain { table_bytes: 32 * MIB })
        );
        let huge = Shape { deletions: 200_000, bytes: 1 << 40, ..large };
        assert_eq!(next(huge, 4_200), Some(Compaction::Drain { table_bytes: 70 * MIB }));
        assert_eq!(next(Shape { deletions: 200_000, ..large }, 3_000), None);
    }

    #[test]
    fn a_first_level_that_does_not_fit_delays_no_copy_and_asks_for_space() {
        let behind =
            |runs| Shape { runs, first_level_bytes: 2_000 * MIB, bytes: 8_192 * MIB, ..Shape::default() };
        assert_eq!(
            [3_000, 1_500].map(|free_mib| delays_sorted_run(behind(30), free_mib * MIB)),
            [true, false]
        );
        assert_eq!([RUNS_MAX, 30].map(|runs| overdue_merge_bytes(behind(runs)) / MIB), [0, 2_000]);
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

    #[test]
    fn tables_grow_with_the_tree_and_shrink_with_the_free_space() {
        let table_mib = |tree_gib: u64, free_gib: u64| table_bytes(tree_gib << 30, free_gib << 30) / MIB;
        assert_eq!([1, 16, 64, 128, 1_024].map(|tree| table_mib(tree, 1_000)), [32, 32, 128, 256, 256]);
        assert_eq!([50, 25, 6, 0].map(|free| table_mib(1_024, free)), [256, 128, 32, 32]);
    }

    #[test]
    fn the_last_level_is_planned_for_all_data() {
        let ratio = |lower_levels, table_bytes| {
            ratio(Shape { bytes: 1 << 40, lower_levels, ..Shape::default() }, table_bytes).round()
        };
        assert_eq!([0, 3, 4].map(|levels| ratio(levels, TABLE_BYTES_MAX)), [10.0, 10.0, 6.0]);
        assert_eq!(ratio(3, TABLE_BYTES_MIN), 10.0);
    }

    #[test]
    fn overload_does_not_inflate_the_middle_levels_of_a_large_tree() {
        let behind = |lower_levels| Shape { first_level_tables: 20, lower_levels, ..Shape::default() };
        assert_eq!(ratios_under_load(behind(3), 10.0), Some(vec![2.0, 10.0, 50.0]));
        assert_eq!(ratios_under_load(behind(2), 10.0), None);
    }
}
