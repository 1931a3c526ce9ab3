//! Reads a whole engine in short slices. Pure.

use crate::engine::{Engine, EngineError, Pair};

/// The end of all keys (`codec/layout.rs`).
pub(super) const KEYS_END: &[u8] = &[0xff];
const SLICE_BYTES: u64 = 512 * 1024;

/// A position among the keys of an engine. It begins before the first one.
#[derive(Debug, Default)]
pub(super) struct Cursor {
    next: Vec<u8>,
}

impl Cursor {
    pub(super) fn next_slice(&mut self, engine: &dyn Engine) -> Result<Vec<Pair>, EngineError> {
        let mut pairs = Vec::new();
        let mut bytes = 0;
        for pair in engine.scan(&self.next, KEYS_END, false) {
            let pair = pair?;
            if bytes >= SLICE_BYTES {
                self.next = pair.0;
                return Ok(pairs);
            }
            bytes += bytes_of(&pair);
            pairs.push(pair);
        }

        self.next = KEYS_END.to_vec();
        Ok(pairs)
    }

    pub(super) fn has_passed(&self, key: &[u8]) -> bool {
        key < self.next.as_slice()
    }

    pub(super) fn is_at_end(&self) -> bool {
        self.next == KEYS_END
    }
}

/// The bytes of the pairs that a cursor has passed.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) cursor: Cursor,
    pub(super) bytes: u64,
}

impl Tally {
    pub(super) fn add_slice(&mut self, engine: &dyn Engine) -> Result<(), EngineError> {
        self.bytes += self.cursor.next_slice(engine)?.iter().map(bytes_of).sum::<u64>();
        Ok(())
    }

    /// Keeps the count right when a value changes its length. `None`: the key does not exist.
    pub(super) fn record_change(&mut self, key: &[u8], before: Option<usize>, after: Option<usize>) {
        if self.cursor.has_passed(key) {
            let with_key = |value: Option<usize>| value.map_or(0, |bytes| (key.len() + bytes) as u64);
            self.bytes = (self.bytes + with_key(after)).saturating_sub(with_key(before));
        }
    }
}

fn bytes_of((key, value): &Pair) -> u64 {
    (key.len() + value.len()) as u64
}
