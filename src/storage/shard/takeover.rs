//! Lets new shards take over the keys of a stopped replica whose group has lost its majority. Pure.
//!
//! As in a split, no key moves: one batch writes the rows of the new shards and removes the row of the replica. So after a
//! crash the node has either the replica or the new shards.
//!
//! Clients can have seen writes that the replica lacks. So a new shard has no history before the takeover: its floors and
//! its ceiling begin there. Watches and incremental backups then notice the gap, and earlier request ids are too late.

use std::sync::Arc;

use quorate_base::codec::layout;
use quorate_base::codec::layout::{Family, KeyParts};
use quorate_base::types::log::{LogEntry, Payload};
use quorate_base::types::shard::{ShardDescriptor, Size, SplitOrigin};
use quorate_base::types::{Key, KeyRange, ReplicaId, RequestId, Timestamp, Value};

use crate::engine::{Batch, Engine, Overlay};
use crate::machine::{Applied, MachineError, Membership, StateMachine};
use crate::mvcc::write::Current;
use crate::mvcc::{Author, Floors};
use crate::shard::command::{Body, Command};
use crate::shard::machine::{Seed, ShardMachine, first_row, remove_row};
use crate::shard::merge_command::MergeStep;
use crate::shard::row::{Merge, MergeRole, Row, SlotRange};
use crate::shard::slots::Slots;
use crate::shard::{rolling_hash, slots, split};

/// A new shard.
#[derive(Debug, Clone)]
pub struct NewShard {
    /// Has exactly one replica, which is on this node.
    pub descriptor: ShardDescriptor,
    /// Keys of its range that get a value with the takeover.
    pub puts: Vec<(Key, Value)>,
}

/// Applies entries that may not be committed, up to the first one that would change the range of the shard. Returns whether
/// it has applied all.
///
/// The lost replicas may have replaced that entry, and a merge needs a neighbour that is still frozen. Little is lost by
/// that: a replica that has once known a split or a merge to be committed applies it again when its node starts.
pub fn apply_within_range(machine: &mut ShardMachine, entries: &[LogEntry]) -> Result<bool, MachineError> {
    for entry in entries {
        if may_change_range(&machine.reader().row(), entry)? {
            return Ok(false);
        }
        machine.apply(std::slice::from_ref(entry))?;
    }
    Ok(true)
}

fn may_change_range(row: &Row, entry: &LogEntry) -> Result<bool, MachineError> {
    let Payload::Command(bytes) = &entry.payload else {
        return Ok(false);
    };
    let command = Command::decode(bytes)?;
    Ok(match (&command.body, &row.merge.role) {
        (Body::Split(_), MergeRole::Idle) => command.header.epoch == row.descriptor.epoch,
        (Body::Merge(MergeStep::Absorb(absorb)), MergeRole::Left(open)) => absorb.attempt == open.attempt,
        _ => false,
    })
}

/// The last key of a range that has a version, even if it is deleted.
pub fn last_key(engine: &dyn Engine, row: &Row, range: &KeyRange) -> Result<Option<Key>, MachineError> {
    for SlotRange { range, slot } in row.slot_ranges_in(range).into_iter().rev() {
        let (start, end) = layout::family(slot, Family::Newest, &range);
        if let Some(pair) = engine.scan(&start, &end, true).next() {
            return Ok(Some(Key::from(KeyParts::of(&pair?.0)?.key)));
        }
    }
    Ok(None)
}

/// Replaces a stopped replica by new shards within its range. Its other keys are cleared. `now` is above all its timestamps.
/// The caller flushes the engine.
pub fn take_over(
    engine: &dyn Engine,
    slots: &Slots,
    (source, row): (ReplicaId, &Row),
    shards: &[NewShard],
    now: Timestamp,
) -> Result<(), MachineError> {
    let mut batch = Batch::default();
    let mut unused = vec![row.descriptor.range.clone()];
    for shard in shards {
        add_shard(&mut batch, engine, row, shard, now)?;
        unused = unused.iter().flat_map(|range| range.without(&shard.descriptor.range)).collect();
    }
    let unused: Vec<SlotRange> = unused.iter().flat_map(|range| row.slot_ranges_in(range)).collect();
    remove_row(&mut batch, source, &unused);
    batch.delete(layout::quarantined_replica(source));
    slots.end(source);
    Ok(engine.write(batch)?)
}

/// Creates a shard for keys of which no replica is left. The caller flushes the engine.
pub fn create_empty(
    engine: &dyn Engine,
    slots: &Arc<Slots>,
    shard: &NewShard,
    now: Timestamp,
) -> Result<(), MachineError> {
    let fresh = slots.fresh()?;
    let empty = first_row(fresh.slot(), Seed::new(shard.descriptor.clone(), Applied::default()));
    let mut batch = Batch::default();
    add_shard(&mut batch, engine, &empty, shard, now)?;
    slots::take_off_clear_list(&mut batch, &slots::whole(fresh.slot()));
    Ok(engine.write(batch)?)
}

fn add_shard(
    batch: &mut Batch,
    engine: &dyn Engine,
    source: &Row,
    shard: &NewShard,
    now: Timestamp,
) -> Result<(), MachineError> {
    let mut row = row_after(source, shard.descriptor.clone(), now);
    let mut overlay = Overlay::counting(engine, rolling_hash::hashed_key);
    for (key, value) in &shard.puts {
        let outside =
            || MachineError::Failed(format!("the key {} is outside the new shard", key.escape_ascii()));
        let current = Current::of(&overlay, row.slot_of(key).ok_or_else(outside)?, key)?;
        row.size = row.size.without(current.size()?).with(Size::of(key, value.len() as u64));
        let author = Author { timestamp: now, command: now, request: RequestId::default() };
        current.put(&mut overlay, author, value, None);
    }
    batch.changes.extend(overlay.take_batch().changes);
    for replica in &row.descriptor.replicas {
        batch.put(layout::row(replica.id), row.encode());
    }
    Ok(())
}

/// The first row of a new shard. Its leader corrects the size.
fn row_after(source: &Row, descriptor: ShardDescriptor, now: Timestamp) -> Row {
    Row {
        applied: Applied {
            position: Some(split::FIRST),
            membership_position: Some(split::FIRST),
            membership: Membership::of(&descriptor.replicas).encode(),
        },
        slot_ranges: source.slot_ranges_in(&descriptor.range),
        is_size_confirmed: false,
        last_timestamp: now,
        floors: Floors { history: now, outcomes: now },
        ceiling: now,
        ceiling_term: 0,
        // With an origin, a start finds the row also if the replica has no log yet.
        split_origin: Some(SplitOrigin {
            parent: source.descriptor.id,
            replica: ReplicaId::default(),
            position: source.applied.position.unwrap_or_default(),
        }),
        rolling_hash: rolling_hash::of_child(source.rolling_hash, descriptor.id),
        merge: Merge::default(),
        descriptor,
        ..source.clone()
    }
}
