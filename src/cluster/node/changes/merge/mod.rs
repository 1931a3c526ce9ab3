//! Merges two adjacent shards. `shard/merge.rs` has the rules; here the leaders of both shards coordinate.
//!
//! The leader of the left shard drives the merge, at the request of `agent/stepper.rs`. It sends its requests
//! through `calls.rs`, and the nodes answer them in `answers.rs`.
//!
//! 1. The driver checks both shards and their replicas.
//! 2. The driver prepares the left shard.
//! 3. The leader of the right shard freezes that shard, and answers when every replica has reached the freeze.
//! 4. The left shard absorbs the right one.
//!
//! If steps 3 and 4 fail or take longer than [`FREEZE_MAX`], the driver cancels the merge, even if a request is in
//! flight. The left shard's log may then have both `Absorb` and `Cancel`, and the first of them counts. If the
//! merge was cancelled, the driver unfreezes the right shard.
//!
//! **The next leader resolves an interrupted merge.** A leader of the left shard cancels any merge that it
//! does not drive itself. A leader of the right shard that has been frozen for some time asks for the result,
//! and unfreezes the shard when the merge was cancelled. Both search for such shards continually, so the
//! driver may fail at any step, and messages may be lost. See `recovery.rs`.
//!
//! While a merge begins, the leader does not change the shard's replicas ([`MembershipChanges::lock`]). After
//! that the shard's row shows the merge, and no leader starts a change.

mod calls;
mod answers;
mod recovery;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, timeout_at};
use tracing::{debug, info};

use quorate_api::error::{Error, Result};
use quorate_api::wire::merge::{MergeReadiness, MergeRequest};
use quorate_api::wire::request::Channel;
use quorate_base::env::sync::Locked;
use quorate_base::types::shard::{Epoch, MergeAttempt, MergeResult, ShardDescriptor};
use quorate_base::types::{NodeId, Position, ShardId};
use quorate_storage::engine::Engine;
use quorate_storage::shard::merge_command::{Absorb, MergeOutcome, MergeStep, Prepare, Unfreeze};
use quorate_storage::shard::{Row, merge};

use crate::node::changes::membership::MembershipChanges;
use crate::node::members::member_list::Nodes;
use crate::node::replicas::registry::Registry;
use crate::node::replicas::replica::{Replica, merge_in_progress};
use crate::raft::{Flush, Group};

/// How long the left shard waits for the freeze before it cancels the merge.
pub const FREEZE_MAX: Duration = Duration::from_millis(500);
/// The most entries that a replica may lack when a merge begins, so that it gets them in time.
const LAG_MAX: u64 = 100;
/// Each replica must have answered within this time.
const ANSWERED_WITHIN: Duration = Duration::from_secs(1);
/// With this many absorbed shards in its row, the left shard checks which of them can be removed from the
/// row.
const ABSORBED_KEPT: usize = merge::ABSORBED_MAX / 2;

/// Performs merges. Clones share the state.
#[derive(Clone)]
pub struct Merges {
    me: NodeId,
    registry: Arc<Registry>,
    engine: Arc<dyn Engine>,
    flush: Flush,
    changes: MembershipChanges,
    channel: Arc<dyn Channel>,
    nodes: Nodes,
    /// Left shards whose merge this node is driving.
    driven: Arc<Mutex<BTreeSet<ShardId>>>,
}

/// A planned merge: two shards with their epochs at that time.
#[derive(Debug, Clone, Copy)]
pub struct MergePlan {
    pub left: ShardId,
    pub left_epoch: Epoch,
    pub right: ShardId,
    pub right_epoch: Epoch,
}

/// While this exists, no other task on this node drives a merge of the left shard.
struct DriveGuard {
    driven: Arc<Mutex<BTreeSet<ShardId>>>,
    left: ShardId,
}

impl Drop for DriveGuard {
    fn drop(&mut self) {
        let mut driven = self.driven.locked();
        driven.remove(&self.left);
    }
}

impl Merges {
    /// Creates the component without running merges.
    pub fn new(
        me: NodeId,
        registry: Arc<Registry>,
        (engine, flush): (Arc<dyn Engine>, Flush),
        changes: MembershipChanges,
        (channel, nodes): (Arc<dyn Channel>, Nodes),
    ) -> Merges {
        Merges { me, registry, engine, flush, changes, channel, nodes, driven: Arc::default() }
    }

    /// Merges a shard that this node leads with its right neighbour, and returns the result. Not cancel-safe:
    /// the next leader resolves a dropped call.
    ///
    /// # Errors
    /// `StaleEpoch` if one of the shards has changed since the merge was planned; `Unavailable` with the
    /// reason if the merge is impossible now or was cancelled. The shards are unchanged then, unless the
    /// cancellation itself failed: see `end_merge`.
    pub async fn merge(&self, plan: MergePlan) -> Result<ShardDescriptor> {
        let left = self.registry.shard(plan.left)?;
        let _driving = self.start_driving(plan.left, left.group())?;
        let right = self.check_merge(&left, plan).await?;
        let attempt = self.prepare(&left, plan, right.clone()).await?;

        let deadline = Instant::now() + FREEZE_MAX;
        let absorbing = self.freeze_and_absorb(&left, attempt, &right);
        let reason = match timeout_at(deadline, absorbing).await {
            Ok(Ok(merged)) => return Ok(merged),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("{} was not frozen in time", right.id),
        };

        // `Absorb` may have been committed despite the error or timeout.
        match self.end_merge(&left, attempt, right.id).await? {
            MergeResult::Absorbed => Ok(left.reader().descriptor()),
            MergeResult::Cancelled | MergeResult::Open | MergeResult::Unknown => {
                Err(Error::unavailable(left.group().id(), reason))
            }
        }
    }

    fn start_driving(&self, left: ShardId, group: &Group) -> Result<DriveGuard> {
        let mut driven = self.driven.locked();
        if !driven.insert(left) {
            return Err(merge_in_progress(group));
        }
        Ok(DriveGuard { driven: Arc::clone(&self.driven), left })
    }

    fn is_driven(&self, left: ShardId) -> bool {
        let driven = self.driven.locked();
        driven.contains(&left)
    }

    /// Checks whether the merge may begin, and returns the right shard.
    async fn check_merge(&self, left: &Replica, plan: MergePlan) -> Result<ShardDescriptor> {
        let group = left.group();
        barrier(group).await?;
        check_epoch(left, plan.left_epoch)?;
        let right = self.registry.shard(plan.right)?;
        let right_descriptor = check_epoch(&right, plan.right_epoch)?;
        check_replicas_keep_up(group)?;

        let left_descriptor = left.reader().descriptor();
        let calls = left_descriptor.replicas.iter().map(|replica| async {
            match self.ask(replica.node, MergeRequest::check_replicas(plan.left, plan.right)).await? {
                MergeReadiness::Ready => Ok(()),
                MergeReadiness::NotReady(reason) => Err(Error::unavailable(replica.node, reason)),
            }
        });
        for readiness in join_all(calls).await {
            readiness?;
        }

        Ok(right_descriptor)
    }

    /// Reserves the left shard for the merge. The returned attempt identifies the merge in all further steps.
    async fn prepare(&self, left: &Replica, plan: MergePlan, right: ShardDescriptor) -> Result<MergeAttempt> {
        let removable = self.removable_absorbed(&left.reader().row()).await;

        let group = left.group();
        let membership_lock = self.changes.lock(group.id()).await?;
        barrier(group).await?;
        let prepare = MergeStep::Prepare(Prepare { right, removable });
        let outcome = left.merge(plan.left_epoch, prepare).await;
        drop(membership_lock);

        match outcome? {
            MergeOutcome::Prepared { attempt } => {
                info!(left = %plan.left, right = %plan.right, "merge prepared");
                Ok(attempt)
            }
            other => Err(refused(group, other)),
        }
    }

    async fn freeze_and_absorb(
        &self,
        left: &Replica,
        attempt: MergeAttempt,
        right: &ShardDescriptor,
    ) -> Result<ShardDescriptor> {
        let freeze = MergeRequest::freeze(right.id, attempt, right.epoch);
        let frozen = self.ask_leader(right.id, freeze).await?;

        let absorb = MergeStep::Absorb(Absorb {
            attempt,
            right: frozen.right,
            frozen: frozen.position,
            above: frozen.above,
        });
        let epoch = left.reader().row().descriptor.epoch;
        match left.merge(epoch, absorb).await? {
            MergeOutcome::Absorbed { left } => Ok(left),
            other => Err(refused(left.group(), other)),
        }
    }

    /// Ends a merge of a shard that this node leads, unless it has already ended. Unfreezes the right shard
    /// unless it was absorbed.
    async fn end_merge(&self, left: &Replica, attempt: MergeAttempt, right: ShardId) -> Result<MergeResult> {
        let epoch = left.reader().row().descriptor.epoch;
        left.merge(epoch, MergeStep::Cancel(attempt)).await?;
        barrier(left.group()).await?;

        let row = left.reader().row();
        let merge_result = merge::attempt_result(&row, &attempt, right);
        info!(left = %attempt.left, %right, ?merge_result, "merge ended");

        if merge_result == MergeResult::Cancelled {
            let settled = row.applied.position.unwrap_or_default();
            let unfreeze = MergeRequest::unfreeze(right, attempt, settled);
            // If this fails, the right shard's leader asks by itself.
            if let Err(error) = self.ask_leader(right, unfreeze).await {
                debug!(%right, %error, "right shard not unfrozen yet; its leader will ask");
            }
        }
        Ok(merge_result)
    }

    /// The absorbed shards of which no node has a replica any more. Only determined if the row has many of
    /// them.
    async fn removable_absorbed(&self, row: &Row) -> Vec<ShardId> {
        let absorbed = &row.merge.absorbed;
        if absorbed.len() < ABSORBED_KEPT {
            return Vec::new();
        }

        let calls = (self.nodes)().into_iter().map(|node| {
            let request = MergeRequest::remaining_replicas(absorbed.clone());
            self.ask(node, request)
        });

        let mut removable: BTreeSet<ShardId> = absorbed.iter().copied().collect();
        for reply in join_all(calls).await {
            match reply {
                Ok(remaining) => removable.retain(|shard| !remaining.contains(shard)),
                // A node that does not answer may have replicas of any absorbed shard.
                Err(_) => return Vec::new(),
            }
        }
        removable.into_iter().collect()
    }
}

/// Returns when all entries committed by earlier leaders are applied. Only for the leader.
pub(super) async fn barrier(group: &Group) -> Result<()> {
    let position = group.read_position().await?;
    group.wait_applied(position).await
}

/// Returns the shard if its epoch is still the planned one.
fn check_epoch(replica: &Replica, planned: Epoch) -> Result<ShardDescriptor> {
    let current = replica.reader().descriptor();
    if current.epoch != planned {
        return Err(Error::StaleEpoch { group: replica.group().id(), current: vec![current] });
    }
    Ok(current)
}

/// Checks that all replicas can reach the freeze quickly.
pub(super) fn check_replicas_keep_up(group: &Group) -> Result<()> {
    match group.lagging_replica(LAG_MAX, ANSWERED_WITHIN)? {
        None => Ok(()),
        Some(lagging) => {
            Err(Error::unavailable(group.id(), format!("{lagging} does not answer or lacks entries")))
        }
    }
}

/// Unfreezes the right shard, which this node leads. `settled` is a position in the left shard's log at which the
/// attempt had ended without absorbing anything.
pub(super) async fn unfreeze(right: &Replica, attempt: MergeAttempt, settled: Position) -> Result<()> {
    let epoch = right.reader().row().descriptor.epoch;
    let step = MergeStep::Unfreeze(Unfreeze { attempt, settled });
    match right.merge(epoch, step).await? {
        MergeOutcome::Unfrozen | MergeOutcome::Settled => Ok(()),
        other => Err(refused(right.group(), other)),
    }
}

/// The error for a step that was refused. The step had no effect.
pub(super) fn refused(group: &Group, outcome: MergeOutcome) -> Error {
    let id = group.id();
    match outcome {
        MergeOutcome::Stale { current } => Error::StaleEpoch { group: id, current: vec![current] },
        MergeOutcome::Joint => Error::unavailable(id, "its membership is being changed"),
        MergeOutcome::Merging => merge_in_progress(group),
        MergeOutcome::Settled => Error::unavailable(id, "the merge has already ended"),
        MergeOutcome::Refused { reason } => Error::unavailable(id, reason),
        MergeOutcome::StaleTimestamp => Error::unavailable(id, "its leader has changed"),
        other @ (MergeOutcome::Prepared { .. }
        | MergeOutcome::Frozen { .. }
        | MergeOutcome::Absorbed { .. }
        | MergeOutcome::Cancelled
        | MergeOutcome::Unfrozen) => {
            Error::Internal(format!("unexpected outcome of a merge step: {other:?}"))
        }
    }
}
