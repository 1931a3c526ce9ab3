//! Requests between nodes for writes and reads of several shards. Pure.

use std::num::NonZeroU64;

use quorate_base::types::transaction::{Attempt, Step, StepOutcome};
use quorate_base::types::{Key, RequestId};

/// Applies a step. For the leader of the shard with its first key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepRequest {
    pub step: Step,
    /// Whether the attempt has no intents in other shards, so that the step may wait for older writes too.
    pub may_wait: bool,
}

/// The answer to a [`StepRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StepAnswer {
    pub outcome: StepOutcome,
    /// After a step that has stored intents: the sum of each of its additions, in their order. Empty if the leader could
    /// not read them all, and from nodes up to 0.11.0.
    pub sums: Vec<i64>,
}

impl From<StepOutcome> for StepAnswer {
    fn from(outcome: StepOutcome) -> StepAnswer {
        StepAnswer { outcome, sums: Vec::new() }
    }
}

/// Asks whether an attempt can still commit. For the leader of its first shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AttemptQuestion {
    pub attempt: Attempt,
    /// The first key of the write.
    pub first_key: Key,
}

/// Delays writes of keys of one shard for a short time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HoldKeys {
    /// The id of the read that needs them unchanged.
    pub read: RequestId,
    /// The first one selects the shard.
    pub keys: Vec<Key>,
    pub action: HoldAction,
}

/// What [`HoldKeys`] does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HoldAction {
    /// Delays all later writes.
    Hold,
    /// The read has ended, and writes continue at once.
    Release,
    /// See [`BatchGet::delays_writes`](crate::wire::request::BatchGet::delays_writes).
    DelayWrites(Option<NonZeroU64>),
    /// Ends the delay with this id, and no other.
    EndDelay(NonZeroU64),
}
