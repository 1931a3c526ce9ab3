//! The steps of a merge of two neighbouring shards, as requests between nodes. Pure.

use quorate_base::types::shard::{Epoch, MergeAttempt, MergeResult, ShardDescriptor};
use quorate_base::types::{Position, ShardId, Timestamp};

use crate::wire::request::requests;

requests! {
    /// One step of a merge. Every step is safe to retry.
    #[derive(Debug, Clone, PartialEq, Eq)]
    MergeRequest => MergeReply;

    /// Checks whether the receiving node's replicas of both shards can be merged.
    check_replicas: CheckReplicas {
        left: ShardId,
        right: ShardId,
    } -> readiness: MergeReadiness;
    /// Freezes the right shard. For its leader, which responds when all replicas are frozen.
    freeze: Freeze {
        /// The right shard.
        shard: ShardId,
        attempt: MergeAttempt,
        /// The step is valid only for this epoch of the right shard.
        epoch: Epoch,
    } -> frozen: FrozenShard;
    /// Unfreezes the right shard after a cancelled attempt. For its leader.
    unfreeze: Unfreeze {
        /// The right shard.
        shard: ShardId,
        /// The cancelled attempt.
        attempt: MergeAttempt,
        /// Position of the cancellation in the left shard's log.
        settled: Position,
    };
    /// Returns the result of an attempt, and the position at which it was read. A quorum has confirmed the leadership.
    /// For the leader of the left shard, or of the shard that absorbed one of both.
    merge_result: MergeResult {
        right: ShardId,
        attempt: MergeAttempt,
    } -> result: MergeResult, position: Position;
    /// Returns which of these shards have a replica on the receiving node.
    remaining_replicas: RemainingReplicas(shards: Vec<ShardId>) -> remaining: Vec<ShardId>;
}

/// Whether the replicas of two shards on one node can be merged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MergeReadiness {
    /// They can be merged.
    Ready,
    /// They cannot be merged, for this reason.
    NotReady(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FrozenShard {
    pub right: ShardDescriptor,
    /// Position of the freeze in its log. Every replica has synced that entry.
    pub position: Position,
    /// The merged shard must use higher timestamps than this one.
    pub above: Timestamp,
}
