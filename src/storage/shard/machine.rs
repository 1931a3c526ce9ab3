//! Implements [`StateMachine`] for shards, and creates and destroys replicas in the engine. Pure.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use tracing::error;

use quorate_base::codec::layout;
use quorate_base::codec::layout::{Family, Slot};
use quorate_base::types::log::LogEntry;
use quorate_base::types::shard::{RollingHash, ShardDescriptor, Size};
use quorate_base::types::{KeyRange, ReplicaId, ShardId, Timestamp};

use crate::engine::{Batch, Engine};
use crate::machine::{
    Applied, FindEarlyReads, MachineError, Membership, Prerequisite, Received, SnapshotReceiver,
    SnapshotSource, StateMachine,
};
use crate::mvcc::gc::Cursor;
use crate::mvcc::{Floors, gc};
use crate::shard::apply::{Applier, Changes, OtherReplicas};
use crate::shard::apply_merge::AbsorbedReplica;
use crate::shard::apply_write::decode_outcome;
use crate::shard::gaps::Gaps;
use crate::shard::holds::Holds;
use crate::shard::quarantine::Quarantined;
use crate::shard::read::ShardReader;
use crate::shard::recent::NewVersion;
use crate::shard::row::{Merge, Row, SlotRange};
use crate::shard::slots::Slots;
use crate::shard::snapshot::{Receiver, Source};
use crate::shard::undecided::Undecided;
use crate::shard::{quarantine, slots};

/// A batch ends after the entry that exceeds this size. The engine blocks readers while it writes a batch.
const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// Versions or outcomes that one step of collection reads: about a millisecond.
const COLLECTED_RECORDS_MAX: usize = 2_000;

/// Collection begins when this part of the data kept has become too old. It reads all of that data, so it would take
/// more processor time if it began earlier, and more disk space if it began later.
const TOO_OLD_PART: u64 = 4;

/// How long replaced versions are kept by default, in milliseconds.
pub const HISTORY_RETENTION_MS: u64 = 10 * 60 * 1000;

/// How long outcomes are kept by default, in milliseconds.
pub const RETRY_WINDOW_MS: u64 = 5 * 60 * 1000;

/// The initial state of a replica without keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Seed {
    pub descriptor: ShardDescriptor,
    /// The position before the first log entry, and the membership there.
    pub applied: Applied,
    /// All writes have timestamps above this.
    pub last_timestamp: Timestamp,
    /// A new leader writes above this timestamp.
    pub ceiling: Timestamp,
    /// How long replaced versions are kept, in milliseconds. At least `retry_window_ms`.
    pub history_retention_ms: u64,
    /// How long outcomes are kept, in milliseconds.
    pub retry_window_ms: u64,
}

impl Seed {
    /// The initial state of the first shard.
    pub fn new(descriptor: ShardDescriptor, applied: Applied) -> Seed {
        Seed {
            descriptor,
            applied,
            last_timestamp: Timestamp::ZERO,
            ceiling: Timestamp::ZERO,
            history_retention_ms: HISTORY_RETENTION_MS,
            retry_window_ms: RETRY_WINDOW_MS,
        }
    }
}

/// Writes the first row of a replica, in a new slot. Returns false if the replica has a row already. The
/// caller flushes the engine.
pub fn seed(
    engine: &Arc<dyn Engine>,
    slots: &Arc<Slots>,
    replica: ReplicaId,
    seed: Seed,
) -> Result<bool, MachineError> {
    if engine.get(&layout::row(replica))?.is_some() {
        return Ok(false);
    }
    let fresh = slots.fresh()?;
    let row = first_row(fresh.slot(), seed);
    let mut batch = Batch::default();
    batch.put(layout::row(replica), row.encode());
    slots::take_off_clear_list(&mut batch, &slots::whole(fresh.slot()));
    engine.write(batch)?;
    Ok(true)
}

pub(super) fn first_row(slot: Slot, seed: Seed) -> Row {
    Row {
        slot_ranges: vec![SlotRange { range: seed.descriptor.range.clone(), slot }],
        applied: seed.applied,
        last_timestamp: seed.last_timestamp,
        descriptor: seed.descriptor,
        floors: Floors::default(),
        ceiling: seed.ceiling,
        ceiling_term: 0,
        last_outcome: Timestamp::ZERO,
        history_retention_ms: seed.history_retention_ms.max(seed.retry_window_ms),
        retry_window_ms: seed.retry_window_ms,
        size: Size::default(),
        is_size_confirmed: false,
        split_origin: None,
        rolling_hash: RollingHash::default(),
        merge: Merge::default(),
        undecided: Undecided::default(),
        holds: Holds::default(),
    }
}

/// As [`seed`], for a replica that has applied nothing yet and receives its state from the log or a snapshot.
pub fn empty(
    engine: &Arc<dyn Engine>,
    slots: &Arc<Slots>,
    replica: ReplicaId,
    descriptor: ShardDescriptor,
) -> Result<bool, MachineError> {
    seed(engine, slots, replica, Seed::new(descriptor, Applied::default()))
}

/// Removes a replica's row and puts its keys on the clear list. Does nothing if there is no row. Reads in
/// progress fail. A mark remains until [`forget`], to distinguish a destroyed replica from a lost one after a
/// crash.
///
/// The caller must have stopped the replica's machine, which would write the row again, and flushes the
/// engine.
pub fn destroy(engine: &Arc<dyn Engine>, slots: &Arc<Slots>, replica: ReplicaId) -> Result<(), MachineError> {
    let engine_key = layout::row(replica);
    let Some(row) = engine.get(&engine_key)? else {
        return Ok(());
    };
    // Before any key is cleared: a reader that misses a key must find that the replica has ended.
    slots.end(replica);
    let mut batch = Batch::default();
    remove_row(&mut batch, replica, &Row::decode(&row)?.slot_ranges);
    Ok(engine.write(batch)?)
}

/// Removes a replica's row in the batch.
pub(super) fn remove_row(batch: &mut Batch, replica: ReplicaId, slot_ranges: &[SlotRange]) {
    batch.delete(layout::row(replica));
    batch.put(layout::destroyed_replica(replica), Vec::new());
    for slot_range in slot_ranges {
        slots::put_on_clear_list(batch, slot_range);
    }
}

/// The ended replicas whose marks are still there.
pub fn destroyed(engine: &dyn Engine) -> Result<Vec<ReplicaId>, MachineError> {
    let (start, end) = layout::destroyed_replicas();
    let marks = engine.scan(&start, &end, false);
    marks.map(|pair| Ok(layout::destroyed_replica_of(&pair?.0)?)).collect()
}

/// Removes the mark of an ended replica, once the log records that the replica has ended.
pub fn forget(engine: &dyn Engine, replica: ReplicaId) -> Result<(), MachineError> {
    let mut batch = Batch::default();
    batch.delete(layout::destroyed_replica(replica));
    Ok(engine.write(batch)?)
}

/// The shard replicas that have a row in the engine.
pub fn replicas(engine: &dyn Engine) -> Result<Vec<ReplicaId>, MachineError> {
    let (start, end) = layout::rows();
    let rows = engine.scan(&start, &end, false);
    rows.map(|pair| Ok(layout::row_replica(&pair?.0)?)).collect()
}

/// The rows of all shard replicas in the engine, opened or not.
pub fn rows(engine: &dyn Engine) -> Result<Vec<(ReplicaId, Row)>, MachineError> {
    let (start, end) = layout::rows();
    let rows = engine.scan(&start, &end, false);
    let rows = rows.map(|pair| {
        let (engine_key, row) = pair?;
        Ok((layout::row_replica(&engine_key)?, Row::decode(&row)?))
    });
    rows.collect()
}

/// Which of these shards have a replica on this node, or have frozen a shard that has one. Such a replica may
/// still ask for the result of a merge.
pub fn still_referenced(engine: &dyn Engine, shards: &[ShardId]) -> Result<Vec<ShardId>, MachineError> {
    let rows = rows(engine)?.into_iter();
    let named = rows.flat_map(|(_, row)| {
        let frozen_by = row.frozen().map(|frozen| frozen.attempt.left);
        frozen_by.into_iter().chain([row.descriptor.id])
    });
    let mut referenced: Vec<ShardId> = named.filter(|shard| shards.contains(shard)).collect();
    referenced.sort_unstable();
    referenced.dedup();
    Ok(referenced)
}

/// Whether a replica has ended and the log may not have recorded that yet.
pub fn is_ending(engine: &dyn Engine, replica: ReplicaId) -> Result<bool, MachineError> {
    Ok(engine.get(&layout::destroyed_replica(replica))?.is_some())
}

/// A replica on this node whose range overlaps `range`.
pub fn holder(engine: &dyn Engine, range: &KeyRange) -> Result<Option<ReplicaId>, MachineError> {
    let mut rows = rows(engine)?.into_iter();
    let holder = rows.find(|(_, row)| row.descriptor.range.overlaps(range));
    Ok(holder.map(|(replica, _)| replica))
}

/// The state machine of one replica.
pub struct ShardMachine {
    replica: ReplicaId,
    reader: ShardReader,
    other_replicas: Arc<dyn OtherReplicas>,
    /// What [`StateMachine::apply`] is waiting for.
    need: Option<Prerequisite>,
    seeded: Vec<ReplicaId>,
    ended: Vec<ReplicaId>,
    pass: Option<Box<CollectionPass>>,
    /// The floors of the last complete collection pass.
    collected: Floors,
}

/// A collection pass over the whole shard.
struct CollectionPass {
    /// The families that are still to be collected. The first one is being collected.
    families: VecDeque<Family>,
    floors: Floors,
    slot_ranges: Vec<SlotRange>,
    /// The index of the current slot range.
    current: usize,
    /// The position within the current slot range.
    cursor: Option<Cursor>,
}

impl ShardMachine {
    /// Opens a replica. `None`: the replica has no row in the engine.
    pub fn open(
        engine: Arc<dyn Engine>,
        slots: Arc<Slots>,
        replica: ReplicaId,
        other_replicas: Arc<dyn OtherReplicas>,
    ) -> Result<Option<ShardMachine>, MachineError> {
        let Some(row) = engine.get(&layout::row(replica))? else {
            return Ok(None);
        };
        let mut row = Row::decode(&row)?;
        row.undecided = Undecided::load(&*engine, &row.slot_ranges)?;
        let is_quarantined = quarantine::is_marked(engine.as_ref(), replica)?;
        let gaps = slots.take_gaps(replica, row.last_timestamp).within(&row.descriptor.range);
        let reader = ShardReader::new(engine, slots, replica, row);
        reader.recent_changes().gaps.join(gaps);
        if is_quarantined {
            reader.quarantine();
        }
        Ok(Some(ShardMachine {
            replica,
            reader,
            other_replicas,
            need: None,
            seeded: Vec::new(),
            ended: Vec::new(),
            pass: None,
            collected: Floors::default(),
        }))
    }

    /// A handle for reading the replica from other threads.
    pub fn reader(&self) -> ShardReader {
        self.reader.clone()
    }

    /// Whether a collection pass is in progress.
    #[cfg(test)]
    pub(crate) fn has_pass(&self) -> bool {
        self.pass.is_some()
    }

    fn write_to_engine(&mut self, applier: &mut Applier<'_>) -> Result<(), MachineError> {
        let Changes { batch, row, rolling_hashes, changed, mut gaps, replaced, split, absorbed, unreadable } =
            applier.take();
        let before = self.reader.row();
        if let Some(why) = unreadable {
            // Before the changes are written: they lack a write that other replicas have.
            self.quarantine(&row, &why)?;
        }
        if let Some(absorbed) = &absorbed {
            gaps.join(self.gaps_of_both(absorbed, &changed));
            // Before the changes are written: readers of the absorbed replica must fail from now on.
            self.reader.slots().end(absorbed.ended);
        }
        let unused = split.iter().flat_map(|split| &split.unused);
        let unused: Vec<SlotRange> = unused.cloned().collect();
        // Readers use the old row until the new one is published.
        let held = (!unused.is_empty()).then(|| self.reader.slots().hold(&unused));
        self.reader.engine().write(batch)?;
        if absorbed.is_some_and(|absorbed| absorbed.is_quarantined) {
            self.reader.quarantine();
        }
        self.reader.old_versions().add(replaced, row.last_timestamp, row.floors.history);
        self.reader.publish(row, rolling_hashes, absorbed.is_none().then_some(changed));
        drop(held);
        self.reader.recent_changes().gaps.join(gaps);
        self.maybe_keep_gaps(&before.descriptor.range, split.as_ref().and_then(|split| split.seeded));
        if split.is_some() || absorbed.is_some() {
            // After a split the pass would continue in the child's keys; after a merge it would miss the
            // absorbed keys.
            self.pass = None;
        }
        if let Some(split) = split {
            self.seeded.extend(split.seeded);
        }
        if let Some(absorbed) = absorbed {
            self.collected = Floors::default();
            self.ended.push(absorbed.ended);
        }
        Ok(())
    }

    /// The gaps of this shard and of the one that it absorbs, after the changes that are not published yet.
    fn gaps_of_both(&self, absorbed: &AbsorbedReplica, changed: &[NewVersion]) -> Gaps {
        let row = self.reader.row();
        // After a split, gaps can reach into the keys of the neighbour.
        let mut gaps = self.reader.recent_changes().gaps.within(&row.descriptor.range);
        changed.iter().for_each(|version| gaps.change(&version.key));
        gaps.join(self.reader.slots().take_gaps(absorbed.ended, absorbed.last_timestamp));
        gaps
    }

    /// Keeps the gaps for the child of a split, or for the left neighbour if this shard is frozen. A shard whose keys were
    /// deleted is soon merged. `range` is that of the shard before the batch.
    fn maybe_keep_gaps(&self, range: &KeyRange, child: Option<ReplicaId>) {
        let row = self.reader.row();
        if let Some(replica) = child.or(row.frozen().map(|_| self.replica)) {
            let gaps = self.reader.recent_changes().gaps.within(range);
            self.reader.slots().keep_gaps(replica, row.last_timestamp, gaps);
        }
    }

    /// The replicas on this node of shards that were absorbed according to this row.
    fn ended_by(&self, row: &Row) -> Result<Vec<(ReplicaId, Row)>, MachineError> {
        let mut ended = Vec::new();
        if row.merge.absorbed.is_empty() {
            return Ok(ended);
        }
        let (start, end) = layout::rows();
        for pair in self.reader.engine().scan(&start, &end, false) {
            let (engine_key, other) = pair?;
            let other = Row::decode(&other)?;
            if row.merge.absorbed.contains(&other.descriptor.id) {
                ended.push((layout::row_replica(&engine_key)?, other));
            }
        }
        Ok(ended)
    }

    /// Starts a new pass if the floors have risen enough since the last one.
    fn next_pass(&self) -> Option<Box<CollectionPass>> {
        let row = self.reader.row();
        let held = row.slot_ranges.iter().filter_map(|slot_range| self.reader.slots().held(slot_range));
        let floors = held.fold(row.floors, Floors::min);
        let is_due = |from: Timestamp, to: Timestamp, kept_ms: u64| {
            to > from && to.wall_ms() - from.wall_ms() >= kept_ms / TOO_OLD_PART
        };
        let collected = self.collected;
        let versions = is_due(collected.history, floors.history, row.history_retention_ms);
        let outcomes = is_due(collected.outcomes, floors.outcomes, row.retry_window_ms);
        let older = versions.then_some([Family::History, Family::Ended]);
        let families = older.into_iter().flatten().chain(outcomes.then_some(Family::Outcome));
        let pass = || CollectionPass {
            families: families.collect(),
            floors,
            slot_ranges: row.slot_ranges.clone(),
            current: 0,
            cursor: None,
        };
        (versions || outcomes).then(|| Box::new(pass()))
    }

    /// Quarantines the replica after an undecodable record: other replicas can rebuild it, and the node
    /// continues. The only voter of a group is not quarantined and serves what it can read.
    fn quarantine(&self, row: &Row, why: &MachineError) -> Result<(), MachineError> {
        if self.reader.is_quarantined() {
            return Ok(());
        }
        let quarantined = Quarantined { replica: self.replica, shard: row.descriptor.id };
        let voters = Membership::decode(&row.applied.membership)?.voters;
        if voters.iter().all(|voters| voters.len() < 2) {
            error!(shard = %quarantined.shard, %why, "stored data is unreadable and there is no other replica; restore from a backup");
            return Ok(());
        }
        quarantine::mark(self.reader.engine().as_ref(), quarantined)?;
        self.reader.quarantine();
        let Quarantined { shard, replica } = quarantined;
        error!(%shard, %replica, %why, "stored data is unreadable; replica quarantined, rebuilding");
        Ok(())
    }

    fn collect_batch(&mut self, mut pass: Box<CollectionPass>) -> Result<(), MachineError> {
        let engine = &**self.reader.engine();
        let Some(family) = pass.families.front().copied() else {
            return Ok(());
        };
        let Some(SlotRange { slot, range }) = pass.slot_ranges.get(pass.current) else {
            match family {
                Family::Outcome => self.collected.outcomes = pass.floors.outcomes,
                _ => self.collected.history = pass.floors.history,
            }
            pass.families.pop_front();
            pass.current = 0;
            self.pass = Some(pass);
            return Ok(());
        };
        let cursor = pass.cursor.take();
        let floors = pass.floors;
        let collected = match family {
            Family::Outcome => {
                let is_old = |_: &[u8], record: &[u8]| Ok(decode_outcome(record)?.0 <= floors.outcomes);
                gc::forgotten(engine, (*slot, range, family), is_old, cursor, COLLECTED_RECORDS_MAX)?
            }
            Family::Ended => {
                let is_old =
                    |key: &[u8], _: &[u8]| Ok(layout::end_of(key).is_some_and(|end| end <= floors.history));
                gc::forgotten(engine, (*slot, range, family), is_old, cursor, COLLECTED_RECORDS_MAX)?
            }
            _ => gc::versions(engine, *slot, range, floors.history, cursor, COLLECTED_RECORDS_MAX)?,
        };
        if !collected.batch.changes.is_empty() {
            engine.write(collected.batch)?;
        }
        pass.cursor = collected.rest;
        pass.current += usize::from(pass.cursor.is_none());
        self.pass = Some(pass);
        Ok(())
    }
}

impl StateMachine for ShardMachine {
    fn applied(&self) -> Applied {
        self.reader.applied()
    }

    fn quarantine_diverged(&mut self) -> Result<(), MachineError> {
        self.reader.quarantine();
        let quarantined = Quarantined { replica: self.replica, shard: self.reader.row().descriptor.id };
        quarantine::mark(self.reader.engine().as_ref(), quarantined)
    }

    fn apply(&mut self, entries: &[LogEntry]) -> Result<Vec<Bytes>, MachineError> {
        let engine = self.reader.engine().clone();
        let other_replicas = Arc::clone(&self.other_replicas);
        let row = (*self.reader.row()).clone();
        let mut applier = Applier::new(&*engine, other_replicas.as_ref(), self.replica, row);
        let mut answers = Vec::with_capacity(entries.len());
        let mut has_unwritten_changes = false;
        self.need = None;
        for entry in entries {
            self.need = applier.need(entry)?;
            if self.need.is_some() {
                break;
            }
            answers.push(applier.entry(entry)?);
            has_unwritten_changes = applier.bytes() <= BATCH_BYTES_MAX && !applier.ends_batch();
            if !has_unwritten_changes {
                self.write_to_engine(&mut applier)?;
            }
        }
        if has_unwritten_changes {
            self.write_to_engine(&mut applier)?;
        }
        Ok(answers)
    }

    fn early_reads(&self) -> FindEarlyReads {
        let reader = self.reader.clone();
        Box::new(move |entries| reader.early_reads_for(entries))
    }

    fn take_prerequisite(&mut self) -> Option<Prerequisite> {
        self.need.take()
    }

    fn take_created(&mut self) -> Vec<ReplicaId> {
        std::mem::take(&mut self.seeded)
    }

    fn take_removed(&mut self) -> Vec<ReplicaId> {
        std::mem::take(&mut self.ended)
    }

    fn snapshot(&self) -> Result<Box<dyn SnapshotSource>, MachineError> {
        Ok(Box::new(Source::new(&self.reader)?))
    }

    fn collect(&mut self) -> Result<bool, MachineError> {
        // A quarantined replica may be unreadable, and all its keys will be cleared anyway.
        if self.reader.is_quarantined() {
            return Ok(false);
        }
        let Some(pass) = self.pass.take().or_else(|| self.next_pass()) else {
            return Ok(false);
        };
        let floors = pass.floors;
        match self.collect_batch(pass) {
            Ok(()) => Ok(true),
            Err(why) => {
                // Do not retry before the floors have risen again.
                self.collected = floors;
                self.quarantine(&self.reader.row(), &why).map(|()| false)
            }
        }
    }

    fn receiver(&self) -> Box<dyn SnapshotReceiver> {
        let reader = self.reader.clone();
        Box::new(Receiver {
            engine: self.reader.engine().clone(),
            slots: self.reader.slots().clone(),
            epoch: Arc::new(move || reader.row().descriptor.epoch),
        })
    }

    fn replicas_replaced_by(&self, received: &Received) -> Result<Vec<ReplicaId>, MachineError> {
        let ended = self.ended_by(&Row::decode(&received.state)?)?;
        Ok(ended.into_iter().map(|(replica, _)| replica).collect())
    }

    fn install(&mut self, applied: Applied, received: Received) -> Result<(), MachineError> {
        let slot = received
            .slot
            .map(Slot)
            .ok_or_else(|| MachineError::Failed("a received snapshot has no slot".to_owned()))?;
        let before = self.reader.row();
        let sent = Row::decode(&received.state)?;
        if sent.applied.position != applied.position || applied.position < before.applied.position {
            let position = |applied: &Applied| applied.position.unwrap_or_default();
            return Err(MachineError::Failed(format!(
                "a snapshot at position {}, announced as {}, cannot replace the state at {}",
                position(&sent.applied),
                position(&applied),
                position(&before.applied)
            )));
        }
        let displaced = self.ended_by(&sent)?;
        let slot_ranges = vec![SlotRange { range: sent.descriptor.range.clone(), slot }];
        let row = Row {
            undecided: Undecided::load(&**self.reader.engine(), &slot_ranges)?,
            slot_ranges,
            applied,
            split_origin: before.split_origin.or(sent.split_origin_without_replica()),
            ..sent
        };
        let mut batch = Batch::default();
        batch.put(layout::row(self.replica), row.encode());
        slots::take_off_clear_list(&mut batch, &slots::whole(slot));
        for slot_range in &before.slot_ranges {
            slots::put_on_clear_list(&mut batch, slot_range);
        }
        for (ended, other) in &displaced {
            self.reader.slots().end(*ended);
            remove_row(&mut batch, *ended, &other.slot_ranges);
            // The snapshot comes from another node, so it does not have the defects of the local replica.
            batch.delete(layout::quarantined_replica(*ended));
        }
        // Readers use the old row until the new one is published.
        let old = self.reader.slots().hold(&before.slot_ranges);
        self.reader.engine().write(batch)?;
        self.reader.replace(row);
        drop(old);
        drop(received.hold);
        self.pass = None;
        self.collected = Floors::default();
        self.ended.extend(displaced.iter().map(|(ended, _)| *ended));
        Ok(())
    }
}
