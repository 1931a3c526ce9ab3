//! Splits a shard: computes the rows of both halves. Pure.
//!
//! `node/changes/split.rs` proposes the split, and `apply.rs` stores the rows. A row is a replica's metadata (`row.rs`).
//! `raft/state_machine.rs` then calls `LocalReplicas::created`, and `node/replicas/manager.rs` opens the new replica.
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
    check_splittable(descriptor, membership, planned_at)?;
    let Some((left_range, right_range)) = descriptor.range.split_at(split.at.clone()) else {
        return Err(rejected(format!(
            "key {} does not split the range {}",
            split.at.escape_ascii(),
            descriptor.range
        )));
    };
    let members = members_of_child(descriptor.id, membership, split)?;

    // The left half was measured or estimated earlier; later deletes may have made the whole shard smaller.
    let left_size =
        Size { keys: split.left.keys.min(row.size.keys), bytes: split.left.bytes.min(row.size.bytes) };
    let epoch = Epoch { conf: descriptor.epoch.conf, bounds: descriptor.epoch.bounds + 1 };
    let left = Row {
        undecided: row.undecided.within(&left_range),
        size: left_size,
        is_size_confirmed: false,
        slot_ranges: row.slot_ranges_in(&left_range),
        descriptor: ShardDescriptor { range: left_range, epoch, ..descriptor.clone() },
        ..row.clone()
    };

    let right_descriptor =
        ShardDescriptor { id: split.child, range: right_range, epoch, replicas: members.replicas() };
    let right = row_of_child(row, this_replica, right_descriptor, &members, row.size.without(left_size));

    let node = membership.nodes.get(&this_replica);
    let child = split.replicas.iter().find(|replica| Some(&replica.node) == node);
    Ok(Halves { left, right, child: child.map(|replica| replica.id) })
}

/// The shard must be unchanged since the split was planned, and its membership must not be changing.
fn check_splittable(
    descriptor: &ShardDescriptor,
    membership: &Membership,
    planned_at: Epoch,
) -> Result<(), Box<SplitOutcome>> {
    // Compare the whole epoch: the new shard's replicas were chosen for this membership.
    if planned_at != descriptor.epoch {
        let current = descriptor.clone();
        return Err(Box::new(SplitOutcome::Stale { current }));
    }
    if membership.is_joint() {
        return Err(Box::new(SplitOutcome::Joint));
    }
    Ok(())
}

/// The first row of the new shard.
fn row_of_child(
    parent: &Row,
    parent_replica: ReplicaId,
    descriptor: ShardDescriptor,
    members: &Membership,
    size: Size,
) -> Row {
    Row {
        undecided: parent.undecided.within(&descriptor.range),
        size,
        is_size_confirmed: false,
        slot_ranges: parent.slot_ranges_in(&descriptor.range),
        applied: Applied {
            position: Some(FIRST),
            membership_position: Some(FIRST),
            membership: members.encode(),
        },
        // No leader of the new shard has written yet. The first one writes above the ceiling of the parent.
        ceiling_term: 0,
        last_timestamp: parent.last_timestamp,
        last_outcome: parent.last_outcome,
        rolling_hash: rolling_hash::of_child(parent.rolling_hash, descriptor.id),
        // The left half keeps the history of merges, since it keeps the left neighbour.
        merge: Merge::default(),
        split_origin: Some(SplitOrigin {
            parent: parent.descriptor.id,
            replica: parent_replica,
            position: parent.applied.position.unwrap_or_default(),
        }),
        descriptor,
        ..parent.clone()
    }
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

    // A duplicate node or id makes one of these maps shorter than the list.
    let on_node: BTreeMap<NodeId, ReplicaId> =
        replicas.iter().map(|replica| (replica.node, replica.id)).collect();
    let nodes: BTreeMap<ReplicaId, NodeId> =
        replicas.iter().map(|replica| (replica.id, replica.node)).collect();
    let has_duplicates = on_node.len() != replicas.len() || nodes.len() != replicas.len();
    let parent_nodes: BTreeSet<NodeId> = members.nodes.values().copied().collect();
    if has_duplicates || members.nodes.len() != replicas.len() || !on_node.keys().eq(&parent_nodes) {
        return Err(rejected(format!(
            "the new shard must have exactly one replica on each node of {parent}, with unique ids"
        )));
    }

    let child_of = |voter: &ReplicaId| on_node.get(members.nodes.get(voter)?).copied();
    let voters = members.voters.iter().map(|set| set.iter().filter_map(child_of).collect()).collect();
    Ok(Membership { voters, nodes })
}

fn rejected(reason: String) -> Box<SplitOutcome> {
    Box::new(SplitOutcome::Refused { reason })
}
