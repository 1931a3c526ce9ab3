//! Multi-version storage of keys in an engine. Pure.
//!
//! A write does not overwrite a key: it adds a *version* with a timestamp. So backups and watches can read
//! the past while clients write. The newest version of a key is stored in one place. When it is replaced, it
//! moves to the key's *history*. A delete adds a *tombstone*, a version without a value.
//!
//! ```text
//! timestamp  write     newest          history
//! 10         put a=1   10: 1
//! 20         put a=2   20: 2           10: 1
//! 30         delete a  30: tombstone   20: 2, 10: 1
//! ```
//!
//! A read at a timestamp returns the last version at or below it: nothing at 5, `1` at 15, `2` at 25, and
//! nothing at 35. It checks the newest version first and the history second. A tombstone stays until the
//! history before it has been collected. So a read never misses a version, even if the key is written or
//! deleted in between.
//!
//! Readers can request any timestamp at or above the *floor*. For each key, all versions above the floor are
//! kept, and the one that was current at the floor unless it is a tombstone. Collection removes the others
//! later: version 10 if the floor is 25, and the whole key if it is 35. Snapshots and hashes never contain
//! these versions, whether they have been removed or not.
//!
//! A write to several shards first stores an [`intent`], which becomes a version if the write commits.

pub mod version;
pub mod write;
pub mod authors;
pub mod history;
mod past;
pub mod read;
pub mod changes;
pub mod intent;
pub mod gc;

pub use gc::Floors;
pub use read::Seen;
pub use version::{Author, Version};

use quorate_base::codec::ordered::OrderedError;
use quorate_base::codec::value::ValueError;

use crate::engine::EngineError;
use crate::machine::MachineError;

impl From<EngineError> for MachineError {
    fn from(error: EngineError) -> MachineError {
        match error {
            EngineError::Failed(_) => MachineError::Failed(error.to_string()),
            EngineError::NoSpace => MachineError::NoSpace,
        }
    }
}

impl From<OrderedError> for MachineError {
    fn from(error: OrderedError) -> MachineError {
        MachineError::Failed(error.to_string())
    }
}

impl From<ValueError> for MachineError {
    fn from(error: ValueError) -> MachineError {
        MachineError::Failed(error.to_string())
    }
}
