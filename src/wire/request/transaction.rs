//! Requests between nodes for writes to several shards. Pure.

use crate::types::Key;
use crate::types::transaction::{Attempt, Step};

/// Applies a step. For the leader of the shard with its first key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepRequest {
    pub step: Step,
    /// Whether it may wait for a short time until no other write uses its keys.
    pub may_wait: bool,
}

/// Asks whether an attempt can still commit. For the leader of its first shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttemptQuestion {
    pub attempt: Attempt,
    /// The first key of the write.
    pub first_key: Key,
}
