//! sled or fjall on a disk whose reads are slow, for tests of whole nodes.

use std::iter;
use std::sync::Arc;

use quorate_base::env::read_delay::ReadDelay;

use crate::engine::{Batch, Engine, EngineError, Pair, Tables};

/// Delays each call by the reads of files that it has made.
pub(super) struct DelayedEngine {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) delay: ReadDelay,
}

impl DelayedEngine {
    /// Otherwise a write reads only to compact. It then reads whole files in order, which hardly waits for the disk.
    fn writing<T>(&self, write: impl FnOnce() -> T) -> T {
        if self.engine.reads_to_write() { self.delay.around(write) } else { write() }
    }
}

impl Engine for DelayedEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.delay.around(|| self.engine.get(key))
    }

    fn reads_to_write(&self) -> bool {
        self.engine.reads_to_write()
    }

    fn scan<'a>(
        &'a self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + Send + 'a> {
        let mut pairs = self.delay.around(|| self.engine.scan(start, end, reverse));
        Box::new(iter::from_fn(move || self.delay.around(|| pairs.next())))
    }

    fn write(&self, batch: Batch) -> Result<(), EngineError> {
        self.writing(|| self.engine.write(batch))
    }

    fn write_each(&self, batch: Batch) -> Result<(), EngineError> {
        self.writing(|| self.engine.write_each(batch))
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.engine.flush()
    }

    fn tables(&self) -> Option<&dyn Tables> {
        self.engine.tables()
    }

    fn set_aside(&self, bytes: u64) -> u64 {
        self.engine.set_aside(bytes)
    }
}
