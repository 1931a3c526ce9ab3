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
                let still = self.freeze(shard, attempt, epoch).await?;
                Ok(MergeReply::Freeze(still))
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
                let remains = offload(move || shard::still_referenced(engine.as_ref(), &shards)).await;
                let remains = remains.map_err(|error| Error::Internal(error.to_string()))?;
                // Flush after reading, so that a power failure cannot restore what was reported as removed.
                (self.flush)().await;
                Ok(MergeReply::RemainingReplicas(remains))
            }
        }
    }

    fn readiness(&self, left: ShardId, right: ShardId) -> MergeReadiness {
        let mut rows = 0;
        for shard in [left, right] {
            let unfit = |reason: &str| MergeReadiness::NotReady(format!("its replica of {shard} {reason}"));
            let replica = match self.registry.shard(shard) {
                Ok(replica) => replica,
                Err(_) => return unfit("does not exist"),
            };
            if !replica.is_filled() {
                return unfit("is still being filled");
            }
            if replica.reader().is_quarantined() || replica.group().check().is_err() {
                return unfit("is quarantined or has failed");
            }
            rows += replica.reader().row().encode().len();
        }
        match rows <= ROWS_BYTES_MAX {
            true => MergeReadiness::Ready,
            false => MergeReadiness::NotReady(format!(
                "the keys of {left} and {right} are in too many slots there: their rows have {rows} bytes, \
                 and the limit is {ROWS_BYTES_MAX}"
            )),
        }
    }

    async fn freeze(&self, shard: ShardId, attempt: MergeAttempt, epoch: Epoch) -> Result<FrozenShard> {
        let right = self.registry.shard(shard)?;
        let group = right.group();
        check_replicas_keep_up(group)?;
        let held = self.changes.lock(group.id()).await?;
        barrier(group).await?;
        let outcome = right.merge(epoch, MergeStep::Freeze(attempt)).await;
        drop(held);
        let still = match outcome? {
            MergeOutcome::Frozen { right, position, above } => {
                info!(%shard, left = %attempt.left, %position, "shard frozen for a merge");
                FrozenShard { right, position, above }
            }
            other => return Err(refused(group, other)),
        };
        group.replicated_everywhere(still.position).await?;
        Ok(still)
    }

    async fn merge_result(&self, right: ShardId, attempt: MergeAttempt) -> Result<(MergeResult, Position)> {
        let mut refusal = Error::NotFound { what: format!("the result of the merge of {right}") };
        for replica in self.registry.shards() {
            if !may_know(&replica.reader().row(), right, &attempt) {
                continue;
            }
            match self.confirmed_result(&replica, right, attempt).await {
                Ok((MergeResult::Unknown, _)) => {}
                Ok(known) => return Ok(known),
                Err(error) => refusal = error,
            }
        }
        Err(refusal)
    }

    async fn confirmed_result(
        &self,
        replica: &Replica,
        right: ShardId,
        attempt: MergeAttempt,
    ) -> Result<(MergeResult, Position)> {
        let at = replica.read_position().await?;
        replica.group().wait_applied(at).await?;
        let row = replica.reader().row();
        let merge_result = merge::attempt_result(&row, &attempt, right);
        let position = row.applied.position.unwrap_or_default();
        if merge_result == MergeResult::Open && !self.is_driven(attempt.left) {
            let settled = self.end_merge(replica, attempt, right).await?;
            let applied = replica.reader().row().applied.position;
            return Ok((settled, applied.unwrap_or_default()));
        }
        Ok((merge_result, position))
    }
}

/// Whether a shard's row may have the result of a merge.
fn may_know(row: &Row, right: ShardId, attempt: &MergeAttempt) -> bool {
    let absorbed = &row.merge.absorbed;
    row.descriptor.id == attempt.left || absorbed.contains(&right) || absorbed.contains(&attempt.left)
}
