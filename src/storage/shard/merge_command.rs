//! The log entries of a merge and the answers to them. Pure.
//!
//! The left shard absorbs its right neighbour:
//!
//! 1. The left shard's log records *prepare*, whose position identifies the attempt.
//! 2. The right shard's log records *freeze*.
//! 3. The left shard's log records *absorb* or *cancel*. The first of them decides.
//! 4. After a cancel, the right shard's log records *unfreeze*.

use serde::{Deserialize, Serialize};

use quorate_base::types::shard::{MergeAttempt, ShardDescriptor};
use quorate_base::types::{Position, ShardId, Timestamp};

/// A step of a merge: one entry in the log of the left or the right shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MergeStep {
    /// Left shard: reserves it for this merge. Until the merge ends it rejects splits and other merges, and a
    /// change of membership cancels the merge.
    Prepare(Prepare),
    /// Right shard: rejects all writes from now on.
    Freeze(MergeAttempt),
    /// Left shard: takes over the right shard's keys.
    Absorb(Absorb),
    /// Left shard: ends the attempt without absorbing anything.
    Cancel(MergeAttempt),
    /// Right shard: accepts writes again.
    Unfreeze(Unfreeze),
}

/// Parameters of [`MergeStep::Prepare`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepare {
    /// The right neighbour as it was when the merge was planned.
    pub right: ShardDescriptor,
    /// Absorbed shards that no longer have a replica on any node. The left shard removes them from its list
    /// of absorbed shards.
    pub removable: Vec<ShardId>,
}

/// Parameters of [`MergeStep::Absorb`], taken from the answer to the freeze.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Absorb {
    pub attempt: MergeAttempt,
    pub right: ShardDescriptor,
    /// The position of the freeze in the right shard's log.
    pub frozen: Position,
    /// The last timestamp of the right shard, or its ceiling if that is higher. The left shard must write above it.
    pub above: Timestamp,
}

/// Parameters of [`MergeStep::Unfreeze`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unfreeze {
    /// The attempt that froze the shard.
    pub attempt: MergeAttempt,
    /// A position in the left shard's log at which the attempt had ended without absorbing anything.
    pub settled: Position,
}

/// The result of a merge step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MergeOutcome {
    /// The left shard is reserved for the merge.
    Prepared {
        /// Identifies the attempt in all further steps.
        attempt: MergeAttempt,
    },
    /// The right shard is frozen. A repeated freeze returns the same answer.
    Frozen {
        right: ShardDescriptor,
        /// The position of the freeze in the right shard's log.
        position: Position,
        /// The left shard must write above this timestamp.
        above: Timestamp,
    },
    /// The left shard has taken over the right shard's keys.
    Absorbed {
        /// The merged shard.
        left: ShardDescriptor,
    },
    /// The left shard has cancelled the attempt. The right shard may be unfrozen.
    Cancelled,
    /// The right shard accepts writes again.
    Unfrozen,
    /// Nothing was changed. The merge was planned for an older descriptor. Plan it again.
    Stale { current: ShardDescriptor },
    /// Nothing was changed: the shard's membership is changing. Retry afterwards.
    Joint,
    /// Nothing was changed: the shard takes part in another merge. Retry afterwards.
    Merging,
    /// Nothing was changed: the attempt has ended, or a later one has begun.
    Settled,
    /// Nothing was changed: the merge is invalid for these shards. Do not retry.
    Refused {
        /// Why the merge is invalid.
        reason: String,
    },
    /// Nothing was changed: the timestamp was not above the last one of both shards. Propose again.
    StaleTimestamp,
}
