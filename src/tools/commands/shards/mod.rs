//! Commands for shards and their replicas.

pub mod replicas;
pub mod target;
pub mod explain;
pub mod manual_operators;
pub mod moves;
pub mod merges;
pub mod key_sample;
pub mod shard;
