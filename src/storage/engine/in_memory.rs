//! Reads of an engine that never wait for the disk. Pure.

use std::cell::Cell;

use crate::engine::overlay::View;
use crate::engine::{EndedRange, Engine, EngineError, Pair};

/// The part of an engine that is in memory. Every other read fails.
pub struct InMemory<'a> {
    engine: &'a dyn Engine,
    has_missed: Cell<bool>,
}

impl<'a> InMemory<'a> {
    pub fn of(engine: &'a dyn Engine) -> InMemory<'a> {
        InMemory { engine, has_missed: Cell::new(false) }
    }

    /// Whether a read has failed because it needs the disk.
    pub fn has_missed(&self) -> bool {
        self.has_missed.get()
    }

    fn miss<T>(&self) -> Result<T, EngineError> {
        self.has_missed.set(true);
        Err(EngineError::Failed(String::new()))
    }
}

impl View for InMemory<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        if self.engine.has_in_memory(key) { Engine::get(self.engine, key) } else { self.miss() }
    }

    fn scan<'a>(
        &'a self,
        _: &[u8],
        _: &[u8],
        _: bool,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + 'a> {
        Box::new(std::iter::once(self.miss()))
    }

    fn scan_ended<'a>(&'a self, _: &EndedRange) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + 'a> {
        Box::new(std::iter::once(self.miss()))
    }
}
