//! Answers the requests of other nodes about a merge.

use std::sync::Arc;

use tracing::info;

use quorate_api::error::{Error, Result};
use quorate_api::wire::merge::{FrozenShard, MergeReadiness, MergeReply, MergeRequest};
use quorate_base::env::tasks::offload;
use quorate_base::types::shard::{Epoch, MergeAttempt, MergeResult};
use quorate_base::types::{Position, ShardId};
use quorate_storage::shard;
use quorate_storage::shard::merge_command::{MergeOutcome, MergeStep};
use quorate_storage::shard::{Row, merge};

use crate::node::changes::merge::{Merges, barrier, check_replicas_keep_up, refused, unfreeze};
use crate::node::replicas::replica::Replica;

/// The most bytes of both shards' rows on one node. The engine keeps sixteen values in one leaf, which must
/// stay small.
const ROWS_BYTES_MAX: usize = 6 * 1024;

impl Merges {
    /// Answers a request of another node.
    pub async fn answer(&self, request: MergeRequest) -> Result<MergeReply> {
        match request {
            MergeRequest::CheckReplicas { left, right } => {
                Ok(MergeReply::CheckReplicas(self.readiness(left, right)))
            }
            MergeRequest::Freeze { shard, attempt, epoch } => {
                let frozen = self.freeze(shard, attempt, epoch).await?;
                Ok(MergeReply::Freeze(frozen))
            }
            MergeRequest::Unfreeze { shard, attempt, settled } => {
                let right = self.registry.shard(shard)?;
                unfreeze(&right, attempt, settled).await?;
                Ok(MergeReply::Unfreeze)
            }
            MergeRequest::MergeResult { right, attempt } => {
                let (merge_result, position) = self.merge_result(right, attempt).await?;
                Ok(MergeReply::MergeResult(merge_result, position))
            }
            MergeRequest::RemainingReplicas(shards) => {
                let engine = Arc::clone(&self.engine);
                let remaining = offload(move || shard::still_referenced(engine.as_ref(), &shards)).await;
                let remaining = remaining.map_err(|error| Error::Internal(error.to_string()))?;

                // Flush after reading, so that a power failure cannot restore what was reported as removed.
                (self.flush)().await;
                Ok(MergeReply::RemainingReplicas(remaining))
            }
        }
    }

    /// Whether this node's replicas of both shards can take part in a merge.
    fn readiness(&self, left: ShardId, right: ShardId) -> MergeReadiness {
        let mut rows_bytes = 0;
        for shard in [left, right] {
            let not_ready =
                |reason: &str| MergeReadiness::NotReady(format!("its replica of {shard} {reason}"));
            let Ok(replica) = self.registry.shard(shard) else {
                return not_ready("does not exist");
            };
            if !replica.is_filled() {
                return not_ready("is still being filled");
            }
            if replica.reader().is_quarantined() || replica.group().check().is_err() {
                return not_ready("is quarantined or has failed");
            }
            rows_bytes += replica.reader().row().encode().len();
        }

        if rows_bytes > ROWS_BYTES_MAX {
            return MergeReadiness::NotReady(format!(
                "the keys of {left} and {right} are in too many slots there: their rows have {rows_bytes} bytes, \
                 and the limit is {ROWS_BYTES_MAX}"
            ));
        }
        MergeReadiness::Ready
    }

    /// Freezes the right shard, which this node leads. Returns when every replica has the freeze in its log.
    async fn freeze(&self, shard: ShardId, attempt: MergeAttempt, epoch: Epoch) -> Result<FrozenShard> {
        let right = self.registry.shard(shard)?;
        let group = right.group();
        check_replicas_keep_up(group)?;

        let membership_lock = self.changes.lock(group.id()).await?;
        barrier(group).await?;
        let outcome = right.merge(epoch, MergeStep::Freeze(attempt)).await;
        drop(membership_lock);

        let frozen = match outcome? {
            MergeOutcome::Frozen { right, position, above } => {
                info!(%shard, left = %attempt.left, %position, "shard frozen for a merge");
                FrozenShard { right, position, above }
            }
            other => return Err(refused(group, other)),
        };

        group.replicated_everywhere(frozen.position).await?;
        Ok(frozen)
    }

    /// Searches the replicas on this node for the result of a merge. Also returns the applied position of the
    /// replica that has the result.
    async fn merge_result(&self, right: ShardId, attempt: MergeAttempt) -> Result<(MergeResult, Position)> {
        let mut last_error = Error::NotFound { what: format!("the result of the merge of {right}") };
        for replica in self.registry.shards() {
            if !may_have_result(&replica.reader().row(), right, &attempt) {
                continue;
            }
            match self.confirmed_result(&replica, right, attempt).await {
                Ok((MergeResult::Unknown, _)) => {}
                Ok(known) => return Ok(known),
                Err(error) => last_error = error,
            }
        }
        Err(last_error)
    }

    /// Reads the result of a merge from a replica's row, with a linearizable read. Only for the leader.
    async fn confirmed_result(
        &self,
        replica: &Replica,
        right: ShardId,
        attempt: MergeAttempt,
    ) -> Result<(MergeResult, Position)> {
        let read_position = replica.read_position().await?;
        replica.group().wait_applied(read_position).await?;

        let row = replica.reader().row();
        let merge_result = merge::attempt_result(&row, &attempt, right);
        let position = row.applied.position.unwrap_or_default();

        // An open merge without a driver was interrupted, and must be cancelled.
        if merge_result == MergeResult::Open && !self.is_driven(attempt.left) {
            let final_result = self.end_merge(replica, attempt, right).await?;
            let applied = replica.reader().row().applied.position;
            return Ok((final_result, applied.unwrap_or_default()));
        }
        Ok((merge_result, position))
    }
}

/// Whether a shard's row may have the result of a merge.
fn may_have_result(row: &Row, right: ShardId, attempt: &MergeAttempt) -> bool {
    let absorbed = &row.merge.absorbed;
    row.descriptor.id == attempt.left || absorbed.contains(&right) || absorbed.contains(&attempt.left)
}
