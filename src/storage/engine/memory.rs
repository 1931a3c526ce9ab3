//! A storage engine in memory. Tests compare the engine on disk with it, and simulated nodes use it.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::engine::{Batch, Engine, EngineError, KeySpan, Pair, RunSizes, TableDrop, Tables};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

/// An engine without a disk. Tests can simulate the loss of unflushed batches.
#[derive(Debug, Default)]
pub struct MemoryEngine {
    content: RwLock<Content>,
    has_tables: bool,
}

#[derive(Debug, Default)]
struct Content {
    current: Map,
    durable: Map,
    unflushed: Vec<Batch>,
}

impl MemoryEngine {
    /// An empty engine.
    pub fn new() -> MemoryEngine {
        MemoryEngine::default()
    }

    /// An empty engine that imitates tables: the flushed pairs of a span are one, except the first and the last.
    pub fn with_tables() -> MemoryEngine {
        MemoryEngine { has_tables: true, ..MemoryEngine::default() }
    }

    /// Another engine with the same pairs. All of them are flushed.
    pub fn copy(&self) -> MemoryEngine {
        let current = self.read().current.clone();
        let content = Content { durable: current.clone(), current, unflushed: Vec::new() };
        MemoryEngine { content: RwLock::new(content), has_tables: self.has_tables }
    }

    /// The number of batches written since the last flush.
    pub fn unflushed(&self) -> usize {
        self.read().unflushed.len()
    }

    /// Simulates a crash: keeps all flushed batches and the first `kept` unflushed batches.
    pub fn crash(&self, kept: usize) {
        let mut content = self.write_lock();
        let mut survivors = std::mem::take(&mut content.unflushed);
        survivors.truncate(kept);
        content.current = content.durable.clone();
        for batch in survivors {
            apply(&mut content.current, batch.clone());
            content.unflushed.push(batch);
        }
    }

    fn read(&self) -> RwLockReadGuard<'_, Content> {
        self.content.read().expect("no holder of the lock panics")
    }

    fn write_lock(&self) -> RwLockWriteGuard<'_, Content> {
        self.content.write().expect("no holder of the lock panics")
    }
}

fn apply(map: &mut Map, batch: Batch) {
    for (key, value) in batch.changes {
        match value {
            Some(value) => map.insert(key, value),
            None => map.remove(&key),
        };
    }
}

impl Engine for MemoryEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        Ok(self.read().current.get(key).cloned())
    }

    fn scan<'a>(
        &'a self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + Send + 'a> {
        Box::new(Scan { engine: self, start: Bound::Included(start.to_vec()), end: end.to_vec(), reverse })
    }

    fn write(&self, batch: Batch) -> Result<(), EngineError> {
        let mut content = self.write_lock();
        apply(&mut content.current, batch.clone());
        content.unflushed.push(batch);
        Ok(())
    }

    fn flush(&self) -> Result<(), EngineError> {
        let mut content = self.write_lock();
        for batch in std::mem::take(&mut content.unflushed) {
            apply(&mut content.durable, batch);
        }
        Ok(())
    }

    fn tables(&self) -> Option<&dyn Tables> {
        self.has_tables.then_some(self)
    }
}

impl Tables for MemoryEngine {
    fn run_sizes(&self) -> RunSizes {
        RunSizes { least: 256, most: 2_048, together: 4_096 }
    }

    fn write_run(&self, pairs: Vec<Pair>) -> Result<(), EngineError> {
        let mut content = self.write_lock();
        content.durable.extend(pairs.clone());
        content.current.extend(pairs);
        Ok(())
    }

    fn is_unused(&self, (start, end): &KeySpan) -> Result<bool, EngineError> {
        Ok(self.scan(start, end, false).next().is_none())
    }

    fn has_table_in(&self, spans: &[KeySpan]) -> bool {
        spans.iter().any(|span| !keys_of_table(&self.read().durable, span).is_empty())
    }

    fn begin_drop(&self, spans: Vec<KeySpan>) -> TableDrop {
        for span in &spans {
            let mut content = self.write_lock();
            for key in keys_of_table(&content.durable, span) {
                content.durable.remove(&key);
            }
        }
        // This applies the unflushed batches to what is left.
        self.crash(usize::MAX);

        let request = TableDrop::default();
        request.end();
        request
    }
}

fn keys_of_table(durable: &Map, (start, end): &KeySpan) -> Vec<Vec<u8>> {
    let pairs = durable.range(start.clone()..).take_while(|(key, _)| *key < end);
    let mut keys: Vec<Vec<u8>> = pairs.skip(1).map(|(key, _)| key.clone()).collect();
    keys.pop();
    keys
}

/// Locks the content for each pair only, so that the scan observes concurrent changes like a scan on disk
/// does.
struct Scan<'a> {
    engine: &'a MemoryEngine,
    start: Bound<Vec<u8>>,
    end: Vec<u8>,
    reverse: bool,
}

impl Scan<'_> {
    fn is_done(&self) -> bool {
        match &self.start {
            Bound::Included(start) | Bound::Excluded(start) => *start >= self.end,
            Bound::Unbounded => false,
        }
    }
}

impl Iterator for Scan<'_> {
    type Item = Result<Pair, EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.is_done() {
            return None;
        }
        let content = self.engine.read();
        let end = Bound::Excluded(self.end.as_slice());
        let start = self.start.as_ref().map(Vec::as_slice);
        let mut pairs = content.current.range::<[u8], _>((start, end));
        let pair = if self.reverse { pairs.next_back() } else { pairs.next() };
        let (key, value) = pair?;
        if self.reverse {
            self.end.clone_from(key);
        } else {
            self.start = Bound::Excluded(key.clone());
        }
        Some(Ok((key.clone(), value.clone())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(engine: &MemoryEngine, key: &str) {
        let mut batch = Batch::default();
        batch.put(key.into(), b"v".to_vec());
        engine.write(batch).unwrap();
    }

    #[test]
    fn a_crash_keeps_flushed_batches_and_the_first_unflushed_ones() {
        let engine = MemoryEngine::new();
        put(&engine, "a");
        engine.flush().unwrap();
        for key in ["b", "c", "d"] {
            put(&engine, key);
        }
        engine.crash(2);
        let keys = |engine: &MemoryEngine| -> Vec<Vec<u8>> {
            let pairs = engine.scan(b"", b"z", false);
            pairs.map(|pair| pair.unwrap().0).collect()
        };
        assert_eq!(keys(&engine), [b"a", b"b", b"c"]);
        engine.crash(0);
        assert_eq!(keys(&engine), [b"a"]);
    }
}
