//! What runs within a merge of the library. The library offers only a filter for that; this one keeps all records.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::{fs, io};

use lsm_tree::compaction::filter::Context;
use lsm_tree::compaction::{CompactionFilter, Factory, ItemAccessor, Verdict};
use lsm_tree::{SequenceNumberCounter, TableId};

/// Clones share their state.
#[derive(Clone)]
pub(super) struct MergeHooks {
    /// The directory of the tables.
    tables: PathBuf,
    table_ids: Arc<OnceLock<SequenceNumberCounter>>,
    is_closing: Arc<AtomicBool>,
}

/// One merge.
struct Merge {
    hooks: MergeHooks,
    first_table: TableId,
}

impl MergeHooks {
    pub(super) fn new(tables: PathBuf) -> MergeHooks {
        MergeHooks { tables, table_ids: Arc::default(), is_closing: Arc::default() }
    }

    /// The tree creates this counter when it is opened.
    pub(super) fn set_table_ids(&self, counter: &SequenceNumberCounter) {
        self.table_ids.get_or_init(|| counter.clone());
    }

    /// Lets the merge in progress fail, and all later ones. A large one would take minutes. It fails at its next key that is
    /// not deleted, since the library passes only those to a filter.
    pub(super) fn close(&self) {
        self.is_closing.store(true, Ordering::Release);
    }

    pub(super) fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::Acquire)
    }

    fn next_table(&self) -> TableId {
        self.table_ids.get().map_or(0, SequenceNumberCounter::get)
    }
}

impl Factory for MergeHooks {
    fn name(&self) -> &str {
        "hooks"
    }

    fn make_filter(&self, _: &Context) -> Box<dyn CompactionFilter> {
        Box::new(Merge { hooks: self.clone(), first_table: self.next_table() })
    }
}

impl CompactionFilter for Merge {
    fn filter_item(&mut self, _: ItemAccessor<'_>, _: &Context) -> lsm_tree::Result<Verdict> {
        if self.hooks.is_closing() {
            return Err(io::Error::other("the engine is being closed").into());
        }
        Ok(Verdict::Keep)
    }

    /// The library syncs the last table while it stops all reads. So write most of that table to the disk before.
    fn finish(self: Box<Self>) {
        for id in self.first_table..self.hooks.next_table() {
            // The library's own sync gets the same error, since it has opened the file earlier.
            let _ =
                fs::File::open(self.hooks.tables.join(id.to_string())).and_then(|table| table.sync_data());
        }
    }
}
