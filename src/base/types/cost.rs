//! How much work a write or a step is for its shard. Pure.
//!
//! A *cost* is a number of bytes. *Large* writes wait before the log, where small ones pass them.

use crate::types::request::{Write, WriteKind};
use crate::types::transaction::{Part, Step};

/// What each operation or condition costs besides the bytes of its key and value.
pub const KEY_COST: usize = 256;
/// From this cost on, a write or a step is large: a value of 8 KiB, or about 30 small keys.
pub const LARGE_COST: usize = 8 * 1024;

impl Write {
    pub fn cost(&self) -> usize {
        match &self.kind {
            WriteKind::Keys { conditions, operations } => {
                cost(self.bytes(), conditions.len() + operations.len())
            }
            WriteKind::WithRanges { requirements, operations } => {
                cost(self.bytes(), requirements.len() + operations.len())
            }
            // It can pass any number of deleted keys before it finds one.
            WriteKind::Range { limit, .. } => cost(self.bytes(), *limit as usize).max(LARGE_COST),
        }
    }

    pub fn is_large(&self) -> bool {
        self.cost() >= LARGE_COST
    }
}

impl Part {
    pub fn cost(&self) -> usize {
        cost(self.bytes(), self.conditions.len() + self.operations.len())
    }

    pub fn is_large(&self) -> bool {
        self.cost() >= LARGE_COST
    }
}

impl Step {
    /// A step without a part is always small, since other writes wait for it.
    pub fn cost(&self) -> usize {
        self.part().map_or(KEY_COST, Part::cost)
    }

    pub fn is_large(&self) -> bool {
        self.cost() >= LARGE_COST
    }
}

fn cost(bytes: usize, keys: usize) -> usize {
    bytes + KEY_COST * keys
}
