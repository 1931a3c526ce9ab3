//! Runs the compactions that `plan.rs` asks for.
//!
//! A compaction that finds the disk full, or that a stop ends, is not a failure: its tables are removed, and the tree stays as
//! it was.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;
use std::{fs, io, thread};

use lsm_tree::compaction::{Leveled, PullDown};
use lsm_tree::{AbstractTree as _, Table, TableId};
use tracing::warn;

use quorate_base::env::sync::Locked as _;

use crate::engine::EngineError;
use crate::engine::fjall::open::{TABLES, current_list};
use crate::engine::fjall::plan::{
    Compaction, DELETED_MIN, RUNS_LIMIT, RUNS_WAITED_FOR, SECOND_LEVEL_TABLES, Shape, Unfinished,
};
use crate::engine::fjall::reserve::Reserve;
use crate::engine::fjall::{NEWEST, Shared, is_disk_full, plan};

/// How often a tree without flushes is looked at. Disk space may have become free.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Between two compactions, so that a flush that waits for the lock gets it.
const PAUSE: Duration = Duration::from_millis(1);
/// How often a flush that pauses looks whether the compaction has ended.
pub(super) const PAUSE_STEP: Duration = Duration::from_millis(20);

impl Shared {
    pub(super) fn compact_until_closed(&self) {
        while !self.hooks.is_closing() {
            match catch_unwind(AssertUnwindSafe(|| {
                self.drop_requested_tables().and_then(|()| self.compact_once())
            })) {
                Ok(Ok(true)) => thread::park_timeout(PAUSE),
                Ok(Ok(false)) => thread::park_timeout(CHECK_INTERVAL),
                // The next call of the engine reports it.
                Ok(Err(_)) => return,
                Err(_) => return drop(self.poison("compact", "the library panicked")),
            }
        }
    }

    /// Pauses while the first level has many runs, and compacts on this thread while it has too many.
    pub(super) fn wait_for_compactions(&self) -> Result<(), EngineError> {
        let mut paused = Duration::ZERO;
        while paused < plan::flush_pause(self.tree.l0_run_count()) {
            thread::park_timeout(PAUSE_STEP / self.model.divisor);
            paused += PAUSE_STEP;
        }
        while self.tree.l0_run_count() >= RUNS_WAITED_FOR && self.compact_once()? {}
        match self.tree.l0_run_count() >= RUNS_LIMIT {
            true => {
                Err(self.poison("compact", "No space left on device; free disk space and restart the node"))
            }
            false => Ok(()),
        }
    }

    /// Returns whether another compaction may be possible at once.
    pub(super) fn compact_once(&self) -> Result<bool, EngineError> {
        let mut unfinished = self.begin_compaction()?;
        let free_bytes = self.free_bytes(&self.reserve.locked());
        let shape = self.shape();
        let Some(compaction) = plan::next(shape, *unfinished, free_bytes) else {
            return Ok(false);
        };

        let table_bytes = self.model.shrink(plan::table_bytes(shape.bytes, free_bytes));
        let before = self.tables();
        if !self.try_compact(|| self.compact(compaction, table_bytes))? {
            return Ok(false);
        }
        // Flushes only add tables, so they are not mistaken for progress.
        let has_changed = !before.is_subset(&self.tables());
        let was_unfinished = match compaction {
            Compaction::Runs => false,
            Compaction::Levels { .. } => std::mem::replace(&mut unfinished.levels, has_changed),
            Compaction::Drain { .. } => std::mem::replace(&mut unfinished.drain, has_changed),
        };
        Ok(has_changed || was_unfinished)
    }

    /// Merges all tables. Unlike the planned compactions, this needs space only for the pairs that still exist. Returns false
    /// if the disk is full.
    pub(super) fn compact_everything(&self) -> Result<bool, EngineError> {
        let _compacting = self.begin_compaction()?;
        let table_bytes = self.model.shrink(self.table_bytes(&self.reserve.locked()));
        self.try_compact(|| self.tree.major_compact(table_bytes, NEWEST))
    }

    /// Takes the lock for a compaction, and removes the files of a failed run. At any other time, the files of a compaction in
    /// progress would be removed too. A run holds the reserve, so at most one compaction has happened since its start.
    pub(super) fn begin_compaction(&self) -> Result<MutexGuard<'_, Unfinished>, EngineError> {
        let compacting = self.compacting.locked();
        self.check()?;

        let no_run = self.reserve.locked();
        let failed_tables = std::mem::take(&mut *self.failed_runs.locked());
        if !failed_tables.is_empty() {
            self.remove_unlisted(failed_tables, &no_run)
                .map_err(|error| self.poison("remove incomplete tables", error))?;
        }
        Ok(compacting)
    }

    /// The size of new tables, as `plan.rs` counts it.
    pub(super) fn table_bytes(&self, reserve: &Reserve) -> u64 {
        plan::table_bytes(self.model.enlarge(self.tree.disk_space()), self.free_bytes(reserve))
    }

    pub(super) fn free_bytes(&self, reserve: &Reserve) -> u64 {
        self.model.enlarge(reserve.free_bytes()).min(self.model.free_bytes_max)
    }

    /// Returns false if the disk is full, or if the engine is being closed.
    pub(super) fn try_compact(
        &self,
        compact: impl FnOnce() -> lsm_tree::Result<()>,
    ) -> Result<bool, EngineError> {
        let first_new = self.tree.next_table_id();
        match compact() {
            Ok(()) => return Ok(true),
            Err(error) if is_disk_full(&error) => {
                warn!("no compaction of the engine; free disk space on this node")
            }
            Err(_) if self.hooks.is_closing() => {}
            Err(error) => return Err(self.failed("compact", error)),
        }

        // Scans may still read replaced tables, which have lower ids.
        let begun = first_new..self.tree.next_table_id();
        self.remove_unlisted(begun, &self.reserve.locked())
            .map_err(|error| self.poison("remove incomplete tables", error))?;
        Ok(false)
    }

    fn compact(&self, compaction: Compaction, table_bytes: u64) -> lsm_tree::Result<()> {
        let levels = Leveled::default().with_table_target_size(table_bytes);
        match compaction {
            Compaction::Runs => self.merge_runs(),
            Compaction::Levels { ratio } => {
                self.move_down(levels.with_l0_threshold(SECOND_LEVEL_TABLES), ratio)
            }
            Compaction::Drain { table_bytes: larger } => {
                self.drain(levels.with_table_target_size(self.model.shrink(larger)), table_bytes)
            }
        }
    }

    /// The library does nothing if it can move no table of the level that it has chosen. That must not hold up the first level.
    fn move_down(&self, levels: Leveled, ratio: f32) -> lsm_tree::Result<()> {
        let before = self.tables();
        for ratios in plan::ratios_under_load(self.shape(), ratio).into_iter().chain([vec![ratio]]) {
            self.tree.compact(Arc::new(levels.clone().with_level_ratio_policy(ratios)), NEWEST)?;
            if !before.is_subset(&self.tables()) {
                return Ok(());
            }
        }
        if self.tree.l0_run_count() >= RUNS_WAITED_FOR { self.merge_runs() } else { Ok(()) }
    }

    /// The library moves a table down only if the next level has keys on both sides of it, or none in between. While another
    /// table blocks deletions, whole levels are merged.
    fn drain(&self, levels: Leveled, table_bytes: u64) -> lsm_tree::Result<()> {
        let before = self.tables();
        // The sizes of all levels are multiples of this number.
        self.tree.compact(Arc::new(levels.with_l0_threshold(0)), NEWEST)?;
        let is_blocked = before.is_subset(&self.tables()) && self.shape().deletions >= DELETED_MIN;
        let level_bytes: Vec<u64> =
            self.tree.current_version().iter_levels().map(|level| level.size()).collect();
        match plan::levels_to_merge(&level_bytes, table_bytes).filter(|_| is_blocked) {
            Some((upper, lower)) => self.tree.compact(Arc::new(PullDown(upper, lower)), NEWEST),
            None => Ok(()),
        }
    }

    /// No flush may happen meanwhile, because the library makes the merged run the newest one. A merge that has found the disk
    /// full is not repeated until there is space for it.
    fn merge_runs(&self) -> lsm_tree::Result<()> {
        let mut reserve = self.reserve.locked();
        let bytes = self.tree.current_version().l0().size();
        if !reserve.lend(bytes, self.tree.active_memtable().size())? {
            return Ok(());
        }

        let first_new = self.tree.next_table_id();
        let merged = self.tree.compact(Arc::new(PullDown(0, 0)), NEWEST);
        if merged.as_ref().is_err_and(is_disk_full) {
            // A flush may be waiting for the reserve, and needs the space of these files.
            self.remove_unlisted(first_new..self.tree.next_table_id(), &reserve)?;
        }
        reserve.refill();
        merged
    }

    pub(super) fn shape(&self) -> Shape {
        let list = self.tree.current_version();
        let upper_runs = list.iter_levels().take(list.level_count() - 1).flat_map(|level| level.iter());
        Shape {
            runs: list.l0().run_count(),
            first_level_tables: list.l0().table_count(),
            first_level_bytes: self.model.enlarge(list.l0().size()),
            lower_levels: list.iter_levels().skip(1).skip_while(|level| level.is_empty()).skip(1).count(),
            bytes: self.model.enlarge(self.tree.disk_space()),
            records: self.tree.approximate_len() as u64,
            deletions: upper_runs.flat_map(|run| run.iter()).map(Table::tombstone_count).sum(),
        }
    }

    /// The tables with their levels.
    fn tables(&self) -> BTreeSet<(TableId, usize)> {
        let list = self.tree.current_version();
        let levels = list.iter_levels().enumerate();
        levels.flat_map(|(number, level)| level.list_ids().into_iter().map(move |id| (id, number))).collect()
    }

    /// Removes the tables that a failed compaction or run has begun. Flushes can have taken some of these ids, but are listed.
    fn remove_unlisted(&self, ids: impl IntoIterator<Item = TableId>, _no_flush: &Reserve) -> io::Result<()> {
        let list = self.tree.current_version();
        if current_list(&self.path)?.is_none_or(|(number, _)| number != list.id()) {
            return Err(io::Error::other("the list of tables was replaced only on the disk"));
        }
        let listed: BTreeSet<TableId> = list.iter_tables().map(Table::id).collect();
        for id in ids.into_iter().filter(|id| !listed.contains(id)) {
            match fs::remove_file(self.path.join(TABLES).join(id.to_string())) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                Ok(()) | Err(_) => {}
            }
        }
        Ok(())
    }
}
