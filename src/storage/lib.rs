//! What a Quorate node stores: the engine, the write-ahead log, versions of keys and the state of a shard.

#![deny(clippy::undocumented_unsafe_blocks)]

pub mod engine;
pub mod machine;
pub mod wal;
pub mod mvcc;
pub mod shard;
