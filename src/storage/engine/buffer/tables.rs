//! Passes whole tables by the buffer. No layer has the keys of a run, and the caller removes those of dropped tables.

use quorate_base::injected::is_injected;

use crate::engine::buffer::BufferedEngine;
use crate::engine::buffer::layer::{Changes, Range};
use crate::engine::buffer::opening::record;
use crate::engine::{EngineError, KeySpan, Pair, RunSizes, TableDrop, Tables};

impl BufferedEngine {
    fn tables_below(&self) -> &dyn Tables {
        self.below.tables().expect("the buffer offers tables only if the engine below has them")
    }
}

impl Tables for BufferedEngine {
    fn run_sizes(&self) -> RunSizes {
        self.tables_below().run_sizes()
    }

    fn write_run(&self, pairs: Vec<Pair>) -> Result<(), EngineError> {
        self.check()?;
        self.tables_below().write_run(pairs)
    }

    fn is_unused(&self, span: &KeySpan) -> Result<bool, EngineError> {
        self.check()?;

        // Start with the layers, because a layer can be inserted and removed at any time.
        let (start, end) = span;
        let changes = Changes::of(self.layers().newest_first(), Range::between(start, end, false));
        Ok(changes.is_empty() && self.tables_below().is_unused(span)?)
    }

    fn has_table_in(&self, spans: &[KeySpan]) -> bool {
        self.tables_below().has_table_in(spans)
    }

    fn overdue_merge_bytes(&self) -> u64 {
        self.tables_below().overdue_merge_bytes()
    }

    fn begin_drop(&self, spans: Vec<KeySpan>) -> TableDrop {
        self.tables_below().begin_drop(spans)
    }

    /// The last progress of emptying may not be durable. A start would then insert emptied layers again, with dropped pairs that
    /// no removal follows.
    fn confirm_drop(&self) -> Result<(), EngineError> {
        let _insertion = self.insertion();
        self.check()?;
        if is_injected("dropped-records-replayed") {
            return Ok(());
        }

        let stored = record(&*self.below, self.emptied()).and_then(|()| self.below.flush());
        stored.map_err(|error| self.poison("store the progress of the buffer", error))
    }
}
