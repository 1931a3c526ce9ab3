//! Reads of an engine that include changes not written yet. Pure.
//!
//! Log entries that are applied together are written in one batch. Each entry must observe the changes of the
//! entries before it.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::iter::Peekable;
use std::ops::Bound;

use crate::engine::{Batch, Change, EndedRange, Engine, EngineError, KeySpan, Pair};

/// Read access to an engine, or to an engine with an overlay.
pub trait View {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError>;

    /// Like [`Engine::scan`].
    fn scan<'a>(
        &'a self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + 'a>;

    /// Like [`Engine::scan_ended`].
    fn scan_ended<'a>(
        &'a self,
        range: &EndedRange,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + 'a>;
}

impl<E: Engine + ?Sized> View for E {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        Engine::get(self, key)
    }

    fn scan<'a>(
        &'a self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + 'a> {
        Engine::scan(self, start, end, reverse)
    }

    fn scan_ended<'a>(
        &'a self,
        range: &EndedRange,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + 'a> {
        Engine::scan_ended(self, range)
    }
}

/// Returns the part of a key that is included in the digest of the changes; `None` if the digest ignores the
/// change.
pub type Counted = fn(&[u8]) -> Option<&[u8]>;

/// An engine with changes that are not written yet.
pub struct Overlay<'a> {
    engine: &'a dyn Engine,
    changes: BTreeMap<Vec<u8>, Option<Vec<u8>>>,
    bytes: usize,
    counted: Counted,
    digest: u32,
}

impl<'a> Overlay<'a> {
    /// An overlay without changes.
    pub fn new(engine: &'a dyn Engine) -> Overlay<'a> {
        Overlay::counting(engine, |_| None)
    }

    /// An overlay without changes. It computes a digest of the changes that `counted` selects.
    pub fn counting(engine: &'a dyn Engine, counted: Counted) -> Overlay<'a> {
        Overlay { engine, changes: BTreeMap::new(), bytes: 0, counted, digest: 0 }
    }

    /// Stores a value.
    pub fn put(&mut self, key: Vec<u8>, value: Vec<u8>) {
        self.bytes += key.len() + value.len();
        if let Some(part) = (self.counted)(&key) {
            self.extend_digest(part.len(), &[part, &value]);
        }
        self.changes.insert(key, Some(value));
    }

    /// Removes a key.
    pub fn delete(&mut self, key: Vec<u8>) {
        self.bytes += key.len();
        if let Some(part) = (self.counted)(&key) {
            self.extend_digest(part.len(), &[part]);
        }
        self.changes.insert(key, None);
    }

    fn extend_digest(&mut self, key_bytes: usize, parts: &[&[u8]]) {
        self.digest = crc32c::crc32c_append(self.digest, &(key_bytes as u64).to_be_bytes());
        for part in parts {
            self.digest = crc32c::crc32c_append(self.digest, part);
        }
    }

    /// Returns a checksum of the selected changes since the last call. It depends on their order.
    pub fn take_digest(&mut self) -> u32 {
        std::mem::take(&mut self.digest)
    }

    /// Total length of the changed keys and values. A key that was changed twice counts twice.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether there are no changes.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Whether the span surely has no pair. See [`crate::engine::Tables::is_unused`].
    pub fn is_unused(&self, span: &KeySpan) -> Result<bool, EngineError> {
        let Some(tables) = self.engine.tables() else {
            return Ok(false);
        };

        let (start, end) = span;
        Ok(self.changes_between(start, end).next().is_none() && tables.is_unused(span)?)
    }

    fn changes_between(&self, start: &[u8], end: &[u8]) -> impl DoubleEndedIterator<Item = Change> + use<'_> {
        let changes = self.changes.range::<[u8], _>((Bound::Included(start), Bound::Excluded(end)));
        changes.map(|(key, value)| (key.clone(), value.clone()))
    }

    /// Removes all changes from the overlay and returns them.
    pub fn take_batch(&mut self) -> Batch {
        self.bytes = 0;
        Batch { changes: std::mem::take(&mut self.changes).into_iter().collect() }
    }
}

impl View for Overlay<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        match self.changes.get(key) {
            Some(changed) => Ok(changed.clone()),
            None => self.engine.get(key),
        }
    }

    fn scan<'a>(
        &'a self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + 'a> {
        if start >= end {
            return Box::new(std::iter::empty());
        }
        let changes = self.changes_between(start, end);
        let below = Engine::scan(self.engine, start, end, reverse);
        match reverse {
            true => Box::new(Merged::new(below, changes.rev(), reverse)),
            false => Box::new(Merged::new(below, changes, reverse)),
        }
    }

    fn scan_ended<'a>(
        &'a self,
        range: &EndedRange,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + 'a> {
        if range.start >= range.end {
            return Box::new(std::iter::empty());
        }
        let changes = self.changes_between(&range.start, &range.end);
        Box::new(Merged::new(Engine::scan_ended(self.engine, range), changes, false))
    }
}

/// Merges a scan with newer changes in the same order.
pub(super) struct Merged<B: Iterator, C: Iterator> {
    below: Peekable<B>,
    changes: Peekable<C>,
    reverse: bool,
}

impl<B: Iterator, C: Iterator> Merged<B, C> {
    pub(super) fn new(below: B, changes: C, reverse: bool) -> Merged<B, C> {
        Merged { below: below.peekable(), changes: changes.peekable(), reverse }
    }
}

impl<B, C> Iterator for Merged<B, C>
where
    B: Iterator<Item = Result<Pair, EngineError>>,
    C: Iterator<Item = Change>,
{
    type Item = Result<Pair, EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let order = match (self.below.peek(), self.changes.peek()) {
                (_, None) | (Some(Err(_)), _) => return self.below.next(),
                (None, Some(_)) => Ordering::Greater,
                (Some(Ok((below, _))), Some((changed, _))) => {
                    let order = below.cmp(changed);
                    if self.reverse { order.reverse() } else { order }
                }
            };
            match order {
                Ordering::Less => return self.below.next(),
                Ordering::Equal => {
                    self.below.next();
                }
                Ordering::Greater => {}
            }
            if let Some((key, Some(value))) = self.changes.next() {
                return Some(Ok((key, value)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::engine::MemoryEngine;

    use super::*;

    fn all(view: &dyn View, from: u8, to: u8, reverse: bool) -> Vec<Pair> {
        let pairs = view.scan(&[from], &[to], reverse);
        pairs.collect::<Result<_, _>>().unwrap()
    }

    proptest! {
        #[test]
        fn an_overlay_returns_the_same_data_as_the_engine_after_the_write(
            first in prop::collection::vec((0..12u8, any::<Option<u8>>()), 0..16),
            second in prop::collection::vec((0..12u8, any::<Option<u8>>()), 0..16),
            from in 0..12u8, to in 0..13u8, reverse in any::<bool>(),
        ) {
            let engine = MemoryEngine::new();
            let mut overlay = Overlay::new(&engine);
            for (round, changes) in [first, second].into_iter().enumerate() {
                for (key, value) in changes {
                    match value {
                        Some(value) => overlay.put(vec![key], vec![value]),
                        None => overlay.delete(vec![key]),
                    }
                }
                if round == 0 {
                    let batch = overlay.take_batch();
                    Engine::write(&engine, batch).unwrap();
                }
            }
            let before = all(&overlay, from, to, reverse);
            let single = overlay.get(&[from]).unwrap();
            let batch = overlay.take_batch();
            Engine::write(&engine, batch).unwrap();
            prop_assert_eq!(before, all(&engine, from, to, reverse));
            prop_assert_eq!(single, Engine::get(&engine, &[from]).unwrap());
        }
    }
}
