//! Splits a shard: computes the rows of both halves. Pure.
//!
//! The halves cover the shard's range without gap or overlap. No key moves: the right half's row refers to
//! the same slots, so versions, tombstones and stored outcomes stay available. The right half begins at
//! position (1, 1) with the same state on every node, so it needs no initial leader.
//!
//! Whether a split is rejected depends only on the entry and the row, so all replicas decide alike.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::types::shard::{Epoch, ShardDescriptor, Size, SplitOrigin};
use quorate_base::types::{NodeId, Position, ReplicaId, ShardId};

use crate::machine::{Applied, Membership};
use crate::shard::command::{Split, SplitOutcome};
use crate::shard::rolling_hash;
use crate::shard::row::{Merge, Row};

/// The position of a new shard before its first entry.
pub(super) const FIRST: Position = Position { term: 1, index: 1 };

/// The rows after a split.
pub(crate) struct Halves {
    /// The row of the shard that was split.
    pub(crate) left: Row,
    /// The first row of the new shard.
    pub(crate) right: Row,
    /// The new shard's replica on this node. `None`: this replica was not a member yet when the shard was
    /// split.
    pub(crate) child: Option<ReplicaId>,
}

/// Computes both halves. `row` is already at the entry's position; `this_replica` owns the row;
/// `planned_at` is the epoch for which the split was planned.
pub(crate) fn halves(
    row: &Row,
    membership: &Membership,
    this_replica: ReplicaId,
    split: &Split,
    planned_at: Epoch,
) -> Result<Halves, Box<SplitOutcome>> {
    let descriptor = &row.descriptor;
    // Compare the whole epoch: the new shard's replicas were chosen for this membership.
    if planned_at != descriptor.epoch {
        let current = descriptor.clone();
        return Err(Box::new(SplitOutcome::Stale { current }));
    }
    if membership.is_joint() {
        return Err(Box::new(SplitOutcome::Joint));
    }
    let halves = descriptor.range.split_at(split.at.clone());
    let Some((left_range, right_range)) = halves else {
        return Err(rejected(format!(
            "key {} does not split the range {}",
            split.at.escape_ascii(),
            descriptor.range
        )));
    };
    let members = members_of_child(descriptor.id, membership, split)?;
    let epoch = Epoch { conf: descriptor.epoch.conf, bounds: descriptor.epoch.bounds + 1 };
    let node = membership.nodes.get(&this_replica);
    let child = split.replicas.iter().find(|it| Some(&it.node) == node);
    // The left half was measured earlier; later deletes may have made the whole shard smaller.
    let left_size =
        Size { keys: split.left.keys.min(row.size.keys), bytes: split.left.bytes.min(row.size.bytes) };
    Ok(Halves {
        left: Row {
            undecided: row.undecided.within(&left_range),
            size: left_size,
            slot_ranges: row.slot_ranges_in(&left_range),
            descriptor: ShardDescriptor { range: left_range, epoch, ..descriptor.clone() },
            ..row.clone()
        },
        right: Row {
            undecided: row.undecided.within(&right_range),
            size: row.size.without(left_size),
            slot_ranges: row.slot_ranges_in(&right_range),
            descriptor: ShardDescriptor {
                id: split.child,
                range: right_range,
                epoch,
                replicas: members.replicas(),
            },
            applied: Applied {
                position: Some(FIRST),
                membership_position: Some(FIRST),
                membership: members.encode(),
            },
            // No leader of the new shard has written yet. The first one writes above the ceiling, up to which
            // leaders of the parent may have closed timestamps.
            ceiling_term: 0,
            last_timestamp: row.last_timestamp,
            last_outcome: row.last_outcome,
            rolling_hash: rolling_hash::of_child(row.rolling_hash, split.child),
            // The left half keeps the history of merges, since it keeps the left neighbour.
            merge: Merge::default(),
            split_origin: Some(SplitOrigin {
                parent: descriptor.id,
                replica: this_replica,
                position: row.applied.position.unwrap_or_default(),
            }),
            ..row.clone()
        },
        child: child.map(|replica| replica.id),
    })
}

/// The membership of the new shard: each member is replaced by the new shard's replica on the same node.
fn members_of_child(
    parent: ShardId,
    members: &Membership,
    split: &Split,
) -> Result<Membership, Box<SplitOutcome>> {
    if split.child == parent {
        return Err(rejected(format!("{parent} cannot be split from itself")));
    }
    let replicas = &split.replicas;
    let is_known = |id: &ReplicaId| members.nodes.contains_key(id);
    if let Some(existing) = replicas.iter().find(|replica| is_known(&replica.id)) {
        let existing = existing.id;
        return Err(rejected(format!("{existing} is already a replica of {parent}")));
    }
    let on_node: BTreeMap<NodeId, ReplicaId> = replicas.iter().map(|it| (it.node, it.id)).collect();
    let nodes: BTreeMap<ReplicaId, NodeId> = replicas.iter().map(|it| (it.id, it.node)).collect();
    let expected: BTreeSet<NodeId> = members.nodes.values().copied().collect();
    let is_each_once = [on_node.len(), nodes.len(), members.nodes.len()] == [replicas.len(); 3];
    if !is_each_once || !on_node.keys().eq(&expected) {
        return Err(rejected(format!(
            "the new shard must have exactly one replica on each node of {parent}, with unique ids"
        )));
    }
    let child_of = |voter: &ReplicaId| on_node.get(members.nodes.get(voter)?).copied();
    let voters = members.voters.iter();
    Ok(Membership { voters: voters.map(|set| set.iter().filter_map(child_of).collect()).collect(), nodes })
}

fn rejected(reason: String) -> Box<SplitOutcome> {
    Box::new(SplitOutcome::Refused { reason })
}
