//! Adds sorted runs to the tree as tables, drops the tables inside of spans of keys, and finds spans without records.
//!
//! A full disk ends only the run or the drop. Compactions treat the new tables like those of flushes.

use std::sync::MutexGuard;
use std::thread;
use std::time::Duration;

use lsm_tree::{AbstractTree as _, InternalValue, KeyRange, SequenceNumberCounter, Table};

use quorate_base::env::sync::Locked as _;
use quorate_base::injected::is_injected;

use crate::engine::fjall::compaction::PAUSE_STEP;
use crate::engine::fjall::reserve::Reserve;
use crate::engine::fjall::{FjallEngine, NEWEST, Shared, is_disk_full, plan};
use crate::engine::{EngineError, KeySpan, Pair, RunSizes, TableDrop, Tables};

const RUN_BYTES_MIN: u64 = 4 * 1024 * 1024;
const RUN_BYTES_MAX: u64 = 32 * 1024 * 1024;
/// A run may take this part of the cache's size, and all runs twice that. The memory is free, since a node plans with the
/// cache of sled, which takes 2.6 times its size.
const CACHE_DIVISOR: u64 = 4;
/// The longest wait of a run for compactions, which may fail again and again. The sender of a snapshot waits for 120 s.
const WAIT_MAX: Duration = Duration::from_secs(30);

impl Tables for FjallEngine {
    fn run_sizes(&self) -> RunSizes {
        let Shared { model, cache_bytes, .. } = *self.shared;
        let most = model.shrink((cache_bytes / CACHE_DIVISOR).clamp(RUN_BYTES_MIN, RUN_BYTES_MAX)) as usize;
        RunSizes { least: model.shrink(RUN_BYTES_MIN) as usize, most, together: 2 * most }
    }

    fn write_run(&self, pairs: Vec<Pair>) -> Result<(), EngineError> {
        // The library would leave a file behind.
        if pairs.is_empty() {
            return Ok(());
        }

        self.shared.wait_for_first_level()?;
        let written = self.shared.write_run(pairs);
        self.wake_compactor();
        written
    }

    fn is_unused(&self, span: &KeySpan) -> Result<bool, EngineError> {
        self.shared.check()?;
        self.shared.is_unused(span).map_err(|error| self.shared.failed("scan", error))
    }

    fn has_table_in(&self, spans: &[KeySpan]) -> bool {
        spans.iter().any(|span| self.shared.has_table_in(span))
    }

    fn overdue_merge_bytes(&self) -> u64 {
        self.shared.model.shrink(plan::overdue_merge_bytes(self.shared.shape()))
    }

    fn begin_drop(&self, spans: Vec<KeySpan>) -> TableDrop {
        let request = TableDrop::default();
        self.shared.drops.locked().push((spans, request.clone()));
        self.wake_compactor();
        request
    }
}

impl Shared {
    /// Holds no lock while it waits, so flushes continue.
    fn wait_for_first_level(&self) -> Result<(), EngineError> {
        let free_bytes = self.free_bytes(&self.reserve.locked());
        let mut waited = Duration::ZERO;
        while waited < WAIT_MAX && plan::delays_sorted_run(self.shape(), free_bytes) {
            self.check()?;
            thread::park_timeout(PAUSE_STEP / self.model.divisor);
            waited += PAUSE_STEP;
        }
        self.wait_for_compactions()
    }

    /// Holds the reserve to the end, so that no flush begins and no cleanup takes the new tables for incomplete ones.
    fn write_run(&self, pairs: Vec<Pair>) -> Result<(), EngineError> {
        let mut reserve = self.reserve.locked();
        let _call = self.calls.begin("write of a sorted run");
        self.check()?;

        let first_table = self.tree.next_table_id();
        let filled = self.tree.ingestion().and_then(|mut ingestion| {
            pairs.into_iter().try_for_each(|(key, value)| ingestion.write(key, value))?;
            Ok(ingestion)
        });
        // Without the table of the flush below: a compaction can replace that one while a scan still reads it.
        let tables = first_table..self.tree.next_table_id();

        let finished = match filled {
            Ok(ingestion) => {
                let _no_change = self.empty_memtable(&mut reserve)?;
                ingestion.finish()
            }
            Err(error) => Err(error),
        };
        match finished {
            Ok(()) => Ok(()),
            Err(error) if is_disk_full(&error) => {
                self.failed_runs.locked().extend(tables);
                Err(EngineError::NoSpace)
            }
            Err(error) => Err(self.failed("write a sorted run", error)),
        }
    }

    /// Flushes the memtable, which stays empty while the result lives. The end of a run would otherwise seal and flush it. If that
    /// failed, later flushes would find an empty memtable and report success.
    fn empty_memtable(
        &self,
        reserve: &mut Reserve,
    ) -> Result<MutexGuard<'_, SequenceNumberCounter>, EngineError> {
        let numbers = self.numbers.locked();
        if !is_injected("run-seals-memtable") {
            self.flush_sealed(self.seal(&numbers, reserve)?, reserve)?;
        }
        Ok(numbers)
    }

    /// Looks in the order in which a flush moves records, so that none can pass unseen.
    fn is_unused(&self, (start, end): &KeySpan) -> lsm_tree::Result<bool> {
        let memtable = self.tree.active_memtable();
        let lowest = InternalValue::new_tombstone(&start[..], NEWEST).key;
        let next = memtable.items.range(lowest..).next();
        if next.is_some_and(|record| record.key().user_key[..] < end[..]) {
            return Ok(false);
        }

        // The library does not show the records of a flush in progress.
        if self.tree.sealed_memtable_count() > 0 {
            return Ok(false);
        }

        let list = self.tree.current_version();
        let keys = KeyRange::new((start[..].into(), end[..].into()));
        let runs = list.iter_levels().flat_map(|level| level.iter());
        for table in runs.flat_map(|run| run.get_overlapping(&keys)) {
            if table.range(keys.min().clone()..keys.max().clone()).next().transpose()?.is_some() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn has_table_in(&self, (start, end): &KeySpan) -> bool {
        let is_inside = |table: &Table| {
            let keys = &table.metadata.key_range;
            keys.min()[..] >= start[..] && keys.max()[..] < end[..]
        };
        self.tree.current_version().iter_tables().any(is_inside)
    }

    /// Only the thread that compacts calls this, since a drop waits for the compaction in progress.
    pub(super) fn drop_requested_tables(&self) -> Result<(), EngineError> {
        let requests = std::mem::take(&mut *self.drops.locked());
        for (spans, request) in requests {
            // Each drop syncs while it stops all reads.
            for span in spans.iter().filter(|span| self.has_table_in(span)) {
                let _compacting = self.begin_compaction()?;
                self.try_compact(|| self.drop_tables(span))?;
            }
            request.end();
        }
        Ok(())
    }

    fn drop_tables(&self, (start, end): &KeySpan) -> lsm_tree::Result<()> {
        // The last list with a table deletes its file. That takes long, so it must happen outside of the locks.
        let _earlier_list = self.tree.current_version();
        let mut reserve = self.reserve.locked();
        reserve.with_space(0, || self.tree.drop_range(&start[..]..&end[..]))?;

        // The library would keep its earlier lists until the next flush.
        self.tree.get_version_history_lock().maintenance(&self.path, NEWEST)
    }
}
