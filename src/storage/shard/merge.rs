//! Merges two neighbouring shards: which shards can merge, and the merged row. Pure.
//!
//! The left shard absorbs the right one. No key moves: the left row takes over the right row's slot ranges,
//! with all versions, tombstones and stored outcomes in them. Whether a step is rejected depends only on the
//! entry and the row, so all replicas decide alike.
//!
//! **Only the left shard's log decides.** After *prepare*, the first applied entry of *absorb*, *cancel* or a
//! membership change ends the attempt. The right shard stays frozen until it receives proof that the attempt
//! ended without absorbing it. So every key has exactly one shard at any time, however late the right shard's
//! log is.
//!
//! # Protocol
//!
//! L is the left shard, R the right one. `node/changes/merge` runs the protocol between the leaders, and
//! `node/replicas/merge_preparer.rs` stops the replicas of R. `merge_command.rs` defines the log entries,
//! and `apply_merge.rs` applies them.
//!
//! 1. **Check.** Neither shard is changing its membership. Both have replicas on the same nodes. Every
//!    replica has answered within a second, is filled, not quarantined and nearly up to date. The merged row
//!    is short enough for the engine on every node.
//! 2. **Prepare** L, after a read barrier, while no membership change of L begins.
//! 3. **Freeze** R, in the same way. From now on R rejects writes and current reads, because a majority of
//!    R's replicas may not know yet that L has absorbed R. R's leader waits until every replica, learners
//!    included, has *synced* its log up to the freeze. Then it answers with the position and with the
//!    timestamp above which L must write.
//! 4. **Absorb** in L if all replicas have synced within 500 ms, otherwise **cancel**. [`attempt_result`]
//!    reports which was applied first. After a cancel R is unfrozen, with a position of L at which the
//!    attempt had ended.
//!
//! A new leader of L cancels an open attempt after its barrier. The leader of a shard that stays frozen asks
//! L's leader for the result, which answers after a barrier. If L itself was absorbed, the absorbing shard
//! answers. Neither placement nor a timeout ever decides.
//!
//! **Applying an absorb** needs the local replica of R, stopped at or after the freeze. The state machine
//! applies only the entries before the absorb and names the replica that it needs. The node then removes R's
//! replica from the registry, stops its group, applies the missing entries from R's own log (which may
//! require another shard first), and continues with L. One batch writes L's row, deletes R's row and marks
//! R's replica as ended. After an engine flush the log records the end of the replica. After a power failure
//! before that, both replicas exist again and L's log repeats the absorb. None of this waits for the replica
//! manager, which waits for L at startup.
//!
//! **Membership changes of R** after the freeze could destroy a replica that L has yet to absorb. They
//! therefore begin with a barrier and a check that R is not frozen. In L a membership change cancels the
//! merge.
//!
//! **Snapshots of L** taken after the absorb end the local replica of R (see
//! `StateMachine::replicas_replaced_by`). A replica rejects snapshots that are older than its own descriptor:
//! its log would contain an absorb for which there is no replica of R.
//!
//! **An orphaned replica of R** is destroyed when the shard that absorbed R confirms this after a quorum
//! read, and [`may_destroy_absorbed`] agrees.

use std::collections::BTreeSet;

use quorate_base::types::shard::{Epoch, MergeAttempt, MergeResult, ShardDescriptor};
use quorate_base::types::{NodeId, ShardId, Timestamp};

use crate::machine::Membership;
use crate::mvcc::Floors;
use crate::shard::merge_command::{Absorb, MergeOutcome};
use crate::shard::rolling_hash;
use crate::shard::row::{Frozen, Merge, MergeRole, Prepared, Row, SlotRange};

/// A shard that has absorbed this many shards rejects merges until some of them have no replicas left. After
/// a merge the list has at most the entries of both shards, about a kilobyte. An entry must not be removed
/// earlier: a remaining replica would learn that it was not absorbed, and would continue.
pub const ABSORBED_MAX: usize = 128;

/// The result of an attempt to absorb `right`, according to a row. `Cancelled` is final. The caller may act
/// on the result only if the replica is the leader and has confirmed that with a quorum.
pub fn attempt_result(row: &Row, attempt: &MergeAttempt, right: ShardId) -> MergeResult {
    let absorbed = &row.merge.absorbed;
    if absorbed.contains(&right) {
        return MergeResult::Absorbed;
    }
    // This shard has absorbed the left shard and inherited its list of absorbed shards, which lacks `right`.
    if absorbed.contains(&attempt.left) {
        return MergeResult::Cancelled;
    }

    if row.descriptor.id != attempt.left || row.applied.position < Some(attempt.prepared) {
        return MergeResult::Unknown;
    }
    match &row.merge.role {
        MergeRole::Left(prepared) if prepared.attempt == *attempt => MergeResult::Open,
        MergeRole::Left(_) | MergeRole::Right(_) | MergeRole::Idle => MergeResult::Cancelled,
    }
}

/// Whether this node may destroy its replicas of the shards that `absorber` has absorbed. The absorber's
/// leader must have confirmed the list with a quorum. `here` are the shards of all replicas on the node.
///
/// A local replica of the absorber may still need them, and so may one that is yet to be created by a local
/// parent. Other absorbed replicas do not count, or two of them would wait for each other.
pub fn may_destroy_absorbed(
    absorber: &ShardDescriptor,
    absorbed: &[ShardId],
    here: &[ShardDescriptor],
) -> bool {
    let needs_them = |shard: &ShardDescriptor| {
        let overlaps = shard.range.overlaps(&absorber.range);
        shard.id == absorber.id || (overlaps && !absorbed.contains(&shard.id))
    };
    !here.iter().any(needs_them)
}

/// Prepares a merge with `right`, as described when the merge was planned. `row` is already at the entry's
/// position.
pub(crate) fn prepare(
    row: &Row,
    membership: &Membership,
    right: &ShardDescriptor,
    planned_at: Epoch,
) -> Result<Prepared, Box<MergeOutcome>> {
    check_mergeable(row, membership, planned_at)?;

    let left = &row.descriptor;
    if left.range.end.as_ref() != Some(&right.range.start) || right.id == left.id {
        return Err(rejected(format!(
            "{} with range {} and {} with range {} are not adjacent",
            left.id, left.range, right.id, right.range
        )));
    }

    let nodes: BTreeSet<NodeId> = right.replicas.iter().map(|replica| replica.node).collect();
    let has_duplicates = nodes.len() != right.replicas.len();
    if has_duplicates || !nodes.iter().eq(&left_nodes(membership)) {
        return Err(rejected(format!(
            "{} must have exactly one replica on each node of {}",
            right.id, left.id
        )));
    }

    Ok(Prepared {
        attempt: MergeAttempt {
            bounds: left.epoch.bounds,
            prepared: row.applied.position.unwrap_or_default(),
            left: left.id,
        },
        right: right.id,
        epoch: right.epoch,
    })
}

fn left_nodes(membership: &Membership) -> BTreeSet<NodeId> {
    membership.nodes.values().copied().collect()
}

/// Freezes the shard for an attempt of its left neighbour. `row` is already at the entry's position.
pub(crate) fn freeze(
    row: &Row,
    membership: &Membership,
    attempt: MergeAttempt,
    planned_at: Epoch,
) -> Result<Frozen, Box<MergeOutcome>> {
    // A delayed freeze must not freeze the shard again after its attempt has ended.
    if row.merge.last_attempt >= Some(attempt) {
        return Err(Box::new(MergeOutcome::Settled));
    }
    check_mergeable(row, membership, planned_at)?;

    Ok(Frozen {
        attempt,
        position: row.applied.position.unwrap_or_default(),
        // Updated when the entry's own hash is known.
        rolling_hash: row.rolling_hash,
    })
}

/// The answer to a freeze, also when it is repeated.
pub(crate) fn frozen_outcome(row: &Row, frozen: &Frozen) -> MergeOutcome {
    MergeOutcome::Frozen {
        right: row.descriptor.clone(),
        position: frozen.position,
        above: row.last_timestamp.max(row.ceiling),
    }
}

/// Both shards of a merge must be unchanged since it was planned, take part in no other change, and have
/// space in their lists of absorbed shards.
fn check_mergeable(row: &Row, membership: &Membership, planned_at: Epoch) -> Result<(), Box<MergeOutcome>> {
    // Compare the membership too: both shards must have their replicas on the same nodes.
    if planned_at != row.descriptor.epoch {
        let current = row.descriptor.clone();
        return Err(Box::new(MergeOutcome::Stale { current }));
    }
    if membership.is_joint() {
        return Err(Box::new(MergeOutcome::Joint));
    }
    if row.merge.role != MergeRole::Idle {
        return Err(Box::new(MergeOutcome::Merging));
    }
    if row.merge.absorbed.len() >= ABSORBED_MAX {
        return Err(rejected(format!(
            "{} has absorbed {ABSORBED_MAX} shards that may still have replicas; retry later",
            row.descriptor.id
        )));
    }
    Ok(())
}

/// Whether the left shard can absorb its neighbour with this timestamp. Does not need the neighbour's row, so
/// that no replica is stopped for an absorb that fails.
pub(crate) fn check_absorb(
    row: &Row,
    absorb: &Absorb,
    timestamp: Timestamp,
) -> Result<(), Box<MergeOutcome>> {
    let open = match &row.merge.role {
        MergeRole::Left(open) if open.attempt == absorb.attempt => open,
        MergeRole::Left(_) | MergeRole::Right(_) | MergeRole::Idle => {
            return Err(Box::new(MergeOutcome::Settled));
        }
    };

    if open.right != absorb.right.id || open.epoch != absorb.right.epoch {
        return Err(rejected(format!(
            "{} was prepared to absorb {}, not {} with its current epoch",
            row.descriptor.id, open.right, absorb.right.id
        )));
    }

    // The versions of the right keys must rise, and clients may have seen timestamps up to `above`.
    if timestamp <= absorb.above {
        return Err(Box::new(MergeOutcome::StaleTimestamp));
    }
    Ok(())
}

/// The row of the left shard after the absorb. The caller must reload `undecided`, which lacks the right
/// shard's entries.
pub(crate) fn merged(left: &Row, right: &Row, frozen: &Frozen) -> Row {
    let bounds = left.descriptor.epoch.bounds.max(right.descriptor.epoch.bounds);
    let mut range = left.descriptor.range.clone();
    range.end = right.descriptor.range.end.clone();
    let retry_window_ms = left.retry_window_ms.max(right.retry_window_ms);
    let retention_ms = left.history_retention_ms.max(right.history_retention_ms);

    Row {
        descriptor: ShardDescriptor {
            range,
            epoch: Epoch { conf: left.descriptor.epoch.conf, bounds: bounds + 1 },
            ..left.descriptor.clone()
        },
        slot_ranges: join_ranges(&left.slot_ranges, &right.slot_ranges),
        last_timestamp: left.last_timestamp.max(right.last_timestamp),
        ceiling: left.ceiling.max(right.ceiling),
        last_outcome: left.last_outcome.max(right.last_outcome),
        floors: higher_floors(left.floors, right.floors),
        history_retention_ms: retention_ms.max(retry_window_ms),
        retry_window_ms,
        holds: left.holds.with(&right.holds),
        size: left.size.with(right.size),
        is_size_confirmed: left.is_size_confirmed && right.is_size_confirmed,
        rolling_hash: rolling_hash::of_merged(left.rolling_hash, frozen.rolling_hash),
        merge: Merge {
            role: MergeRole::Idle,
            last_attempt: left.merge.last_attempt,
            absorbed: all_absorbed(left, right),
        },
        ..left.clone()
    }
}

/// Below the higher floor, one of the halves may have been collected.
fn higher_floors(left: Floors, right: Floors) -> Floors {
    Floors { history: left.history.max(right.history), outcomes: left.outcomes.max(right.outcomes) }
}

fn all_absorbed(left: &Row, right: &Row) -> Vec<ShardId> {
    let mut absorbed = left.merge.absorbed.clone();
    absorbed.extend(&right.merge.absorbed);
    absorbed.push(right.descriptor.id);
    absorbed
}

/// Joins adjacent slot ranges of the same slot, which an earlier split had separated.
fn join_ranges(left: &[SlotRange], right: &[SlotRange]) -> Vec<SlotRange> {
    let mut slot_ranges = left.to_vec();
    for slot_range in right {
        match slot_ranges.last_mut() {
            Some(last) if last.slot == slot_range.slot => last.range.end = slot_range.range.end.clone(),
            Some(_) | None => slot_ranges.push(slot_range.clone()),
        }
    }
    slot_ranges
}

fn rejected(reason: String) -> Box<MergeOutcome> {
    Box::new(MergeOutcome::Refused { reason })
}
