//! Manages where replicas store their keys in the engine. Pure.
//!
//! Engine keys begin with a slot number, which is never reused. After a split both shards use the same slot,
//! so a replica owns *slot ranges*: key ranges within slots.
//!
//! The *clear list* in the engine contains slots that are being filled and slot ranges that are no longer
//! used. Keys left behind by a crash or an aborted snapshot are therefore removed later. Slot ranges in use
//! are skipped. A *pin* delays collection and clearing for a slow reader.
//!
//! If the engine has tables, clearing first drops those that lie inside of the slot range. The rules, each with its reason:
//!
//! - **The engine is flushed before the drop.** The slot range may be listed only in memory, and a crash would bring back a row
//!   without its keys.
//! - **Clearing begins after the drop.** Otherwise a dropped removal would revive a value that clearing has passed.
//! - **The drop is confirmed before the slot range leaves the list.** Otherwise a crash could bring dropped records back.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};

use quorate_base::codec::layout::Slot;
use quorate_base::codec::{layout, ordered, value};
use quorate_base::injected::is_injected;
use quorate_base::types::{KeyRange, ReplicaId, Timestamp};

use crate::engine::{Batch, Engine, EngineError, TableDrop};
use crate::machine::MachineError;
use crate::mvcc::Floors;
use crate::shard::change_limits::{ChangeLimits, ChangeMemory};
use crate::shard::clearing::{Clearing, spans_of};
use crate::shard::gaps::Gaps;
use crate::shard::row::{Row, SlotRange};

const CLEAR_FORMAT: u8 = 1;

/// The slots of one node, shared by all its replicas.
pub struct Slots {
    engine: Arc<dyn Engine>,
    state: Mutex<SlotsState>,
    clearing: Mutex<ClearingState>,
    change_memory: Arc<ChangeMemory>,
    last_before_start: Timestamp,
}

#[derive(Default)]
struct ClearingState {
    /// The slot range that is being cleared.
    current: Option<Clearing>,
    /// The slot ranges on the clear list whose tables are being dropped, or were.
    drops: Vec<(SlotRange, TableDrop)>,
}

#[derive(Default)]
struct SlotsState {
    next: u64,
    /// The id of the next [`InUse`] or [`Pin`].
    next_guard: u64,
    in_use: BTreeMap<u64, Vec<SlotRange>>,
    pins: BTreeMap<u64, (Vec<SlotRange>, Floors)>,
    /// For each replica opened here: whether it has ended since.
    ended: BTreeMap<ReplicaId, Arc<AtomicBool>>,
    /// The gaps of new and of frozen replicas, with the last timestamp of the state that has them.
    gaps: BTreeMap<ReplicaId, (Timestamp, Gaps)>,
    /// The slots that have got sorted runs since the start, with the last timestamp of their snapshot.
    unlisted: BTreeMap<Slot, Timestamp>,
    /// The memory of the pairs that all snapshots have gathered for their runs.
    gathered_bytes: usize,
}

impl SlotsState {
    fn guard(&mut self) -> u64 {
        self.next_guard += 1;
        self.next_guard
    }

    fn is_in_use(&self, slot_range: &SlotRange) -> bool {
        self.in_use.values().any(|held| overlap(held, slot_range))
    }
}

fn overlap(held: &[SlotRange], slot_range: &SlotRange) -> bool {
    held.iter().any(|held| held.overlaps(slot_range))
}

impl Slots {
    /// Loads the next slot number. Slots in use before a restart are not protected from clearing any more.
    pub fn open(engine: Arc<dyn Engine>) -> Result<Arc<Slots>, MachineError> {
        Slots::open_with(engine, ChangeLimits::default())
    }

    /// Like [`Slots::open`], with other limits for readers of changes.
    pub fn open_with(engine: Arc<dyn Engine>, limits: ChangeLimits) -> Result<Arc<Slots>, MachineError> {
        let next = match engine.get(&layout::next_slot())? {
            Some(bytes) => ordered::take_u64(&bytes)?.0,
            None => 1,
        };
        Ok(Arc::new(Slots {
            last_before_start: last_timestamp(&*engine)?,
            engine,
            state: Mutex::new(SlotsState { next, ..SlotsState::default() }),
            clearing: Mutex::default(),
            change_memory: Arc::new(ChangeMemory { limits, ..ChangeMemory::default() }),
        }))
    }

    /// Allocates a new slot. The slot is on the clear list until a batch removes it from there, and counts as
    /// in use until the result is dropped.
    pub fn fresh(self: &Arc<Self>) -> Result<Fresh, MachineError> {
        let mut state = self.lock();
        let slot = Slot(state.next);
        let mut batch = Batch::default();
        batch.put(layout::next_slot(), (slot.0 + 1).to_be_bytes().to_vec());
        put_on_clear_list(&mut batch, &whole(slot));
        self.engine.write(batch)?;
        state.next += 1;
        let guard = state.guard();
        state.in_use.insert(guard, vec![whole(slot)]);
        drop(state);
        let in_use = InUse { slots: self.clone(), guard };
        Ok(Fresh { slot, _in_use: in_use })
    }

    /// The slots that a snapshot is filling, or may fill later.
    pub(super) fn unfinished(&self) -> UnfinishedSlots {
        let state = self.lock();
        let in_use = state.in_use.values().flatten().map(|slot_range| slot_range.slot);
        UnfinishedSlots { in_use: in_use.collect(), next: Slot(state.next) }
    }

    /// The memory that the replicas share for readers of changes.
    pub(super) fn change_memory(&self) -> &Arc<ChangeMemory> {
        &self.change_memory
    }

    /// All versions in a slot above this timestamp have passed the buffer since the start, so [`Engine::changed_keys`] can
    /// know them.
    pub(super) fn listed_after(&self, slot: Slot) -> Timestamp {
        self.last_before_start.max(self.lock().unlisted.get(&slot).copied().unwrap_or_default())
    }

    /// Notes that versions up to a timestamp bypass the buffer.
    pub(super) fn set_unlisted(&self, slot: Slot, up_to: Timestamp) {
        self.lock().unlisted.insert(slot, up_to);
    }

    /// Replaces what a snapshot had gathered by what it has now. Returns the bytes of all snapshots.
    pub(super) fn count_gathered(&self, before: usize, now: usize) -> usize {
        let mut state = self.lock();
        state.gathered_bytes = state.gathered_bytes - before + now;
        state.gathered_bytes
    }

    /// A flag that is set when the replica ends.
    pub(crate) fn ended(&self, replica: ReplicaId) -> Arc<AtomicBool> {
        self.lock().ended.entry(replica).or_default().clone()
    }

    /// Makes all reads of the replica fail from now on, since its keys may be missing.
    pub(crate) fn end(&self, replica: ReplicaId) {
        self.ended(replica).store(true, Ordering::SeqCst);
        self.lock().gaps.remove(&replica);
    }

    /// Keeps the gaps of a replica for the machine that gets its keys in a split or a merge.
    pub(super) fn keep_gaps(&self, replica: ReplicaId, last_timestamp: Timestamp, gaps: Gaps) {
        self.lock().gaps.insert(replica, (last_timestamp, gaps));
    }

    /// The gaps that were kept for a replica. Empty if the replica has applied a command since.
    pub(super) fn take_gaps(&self, replica: ReplicaId, last_timestamp: Timestamp) -> Gaps {
        let kept = self.lock().gaps.remove(&replica);
        kept.filter(|(at, _)| *at == last_timestamp).map(|(_, gaps)| gaps).unwrap_or_default()
    }

    /// Prevents clearing of these slot ranges until the result is dropped.
    pub(crate) fn hold(self: &Arc<Self>, slot_ranges: &[SlotRange]) -> InUse {
        let mut state = self.lock();
        let guard = state.guard();
        state.in_use.insert(guard, slot_ranges.to_vec());
        drop(state);
        InUse { slots: self.clone(), guard }
    }

    /// Prevents clearing of these slot ranges, and collection above `floors`, until the result is dropped.
    pub fn pin(self: &Arc<Self>, slot_ranges: Vec<SlotRange>, floors: Floors) -> Pin {
        let mut state = self.lock();
        let guard = state.guard();
        state.pins.insert(guard, (slot_ranges, floors));
        drop(state);
        Pin { slots: self.clone(), guard }
    }

    /// The slots that have a pin, with duplicates.
    pub(super) fn pinned(&self) -> Vec<Slot> {
        self.lock().pins.values().flat_map(|(slot_ranges, _)| slot_ranges).map(|held| held.slot).collect()
    }

    /// The lowest floors of all pins that overlap the slot range. `None` without such a pin.
    pub fn held(&self, slot_range: &SlotRange) -> Option<Floors> {
        let state = self.lock();
        let overlapping = state
            .pins
            .values()
            .filter(|(slot_ranges, _)| slot_ranges.iter().any(|held| held.overlaps(slot_range)));
        overlapping.map(|(_, floors)| *floors).reduce(Floors::min)
    }

    /// Clears one batch of keys of a slot range on the clear list that is neither in use nor pinned.
    /// Returns true if there may be more to clear. Returns false while another thread is clearing, or tables are being dropped.
    pub fn clear(&self) -> Result<bool, MachineError> {
        let mut state = match self.clearing.try_lock() {
            Ok(guard) => guard,
            Err(TryLockError::WouldBlock) => return Ok(false),
            Err(TryLockError::Poisoned(_)) => panic!("no holder of the lock panics"),
        };
        let Some(mut clearing) = self.next_clearing(&mut state)? else {
            return Ok(false);
        };
        match clearing.next_batch(&*self.engine)? {
            Some(batch) => {
                if !batch.changes.is_empty() {
                    self.engine.write(batch)?;
                }
                state.current = Some(clearing);
            }
            None => self.end_clearing(&clearing.slot_range, &mut state)?,
        }
        Ok(true)
    }

    fn end_clearing(&self, slot_range: &SlotRange, state: &mut ClearingState) -> Result<(), MachineError> {
        let was_dropped = state.drops.extract_if(.., |(dropped, _)| dropped == slot_range).count() > 0;
        if was_dropped && let Some(tables) = self.engine.tables() {
            tables.confirm_drop()?;
        }

        let mut batch = Batch::default();
        take_off_clear_list(&mut batch, slot_range);
        Ok(self.engine.write(batch)?)
    }

    /// The slot ranges that are to be cleared.
    pub fn clear_list(&self) -> Result<Vec<SlotRange>, MachineError> {
        let (start, end) = layout::clear_list();
        let entries = self.engine.scan(&start, &end, false);
        entries
            .map(|pair| {
                let (engine_key, entry) = pair?;
                value::decode::<()>("an entry of the clear list", CLEAR_FORMAT, &entry)?;
                let (slot, range) = layout::cleared(&engine_key)?;
                Ok(SlotRange { range, slot })
            })
            .collect()
    }

    /// Continues with the slot range that was begun if possible, and otherwise begins the first one.
    fn next_clearing(&self, state: &mut ClearingState) -> Result<Option<Clearing>, MachineError> {
        if let Some(begun) = state.current.take()
            && self.may_clear(&begun.slot_range)?
        {
            return Ok(Some(begun));
        }
        for slot_range in self.clear_list()? {
            if self.may_clear(&slot_range)? && !self.waits_for_drop(&slot_range, state)? {
                return Ok(Some(Clearing::new(slot_range)));
            }
        }
        Ok(None)
    }

    /// Begins to drop the tables inside of a slot range that may be cleared, once. Returns whether that is in progress.
    fn waits_for_drop(
        &self,
        slot_range: &SlotRange,
        state: &mut ClearingState,
    ) -> Result<bool, MachineError> {
        let waits = |request: &TableDrop| !request.has_ended() && !is_injected("clear-before-drop");
        if let Some((_, request)) = state.drops.iter().find(|(dropped, _)| dropped == slot_range) {
            return Ok(waits(request));
        }

        let spans = spans_of(slot_range);
        let Some(tables) = self.engine.tables().filter(|tables| tables.has_table_in(&spans)) else {
            return Ok(false);
        };
        if !is_injected("drop-before-flush") {
            match self.engine.flush() {
                // Removals keep their order with the batch that has listed the slot range.
                Err(EngineError::NoSpace) => return Ok(false),
                flushed => flushed?,
            }
        }

        let request = tables.begin_drop(spans);
        let is_waiting = waits(&request);
        state.drops.push((slot_range.clone(), request));
        Ok(is_waiting)
    }

    fn may_clear(&self, slot_range: &SlotRange) -> Result<bool, MachineError> {
        let in_use = self.lock().is_in_use(slot_range);
        // Check the clear list again: a snapshot may have been installed in the slot since the list was read.
        let listed = layout::clear(slot_range.slot, &slot_range.range);
        Ok(!in_use && self.held(slot_range).is_none() && self.engine.get(&listed)?.is_some())
    }

    fn lock(&self) -> MutexGuard<'_, SlotsState> {
        self.state.lock().expect("no holder of the lock panics")
    }
}

/// The highest timestamp that any replica has applied.
fn last_timestamp(engine: &dyn Engine) -> Result<Timestamp, MachineError> {
    let (start, end) = layout::rows();
    let mut last = Timestamp::ZERO;
    for pair in engine.scan(&start, &end, false) {
        // Opening the replica reports a damaged row.
        last = last.max(Row::decode(&pair?.1).map_or(Timestamp::MAX, |row| row.last_timestamp));
    }
    Ok(last)
}

pub(crate) fn whole(slot: Slot) -> SlotRange {
    SlotRange { range: KeyRange::ALL, slot }
}

/// The clear list's key and value for a slot range.
pub(crate) fn clear_entry(slot_range: &SlotRange) -> (Vec<u8>, Vec<u8>) {
    let engine_key = layout::clear(slot_range.slot, &slot_range.range);
    (engine_key, value::encode(CLEAR_FORMAT, &()))
}

/// Adds a slot range to the clear list.
pub(crate) fn put_on_clear_list(batch: &mut Batch, slot_range: &SlotRange) {
    let (engine_key, entry) = clear_entry(slot_range);
    batch.put(engine_key, entry);
}

/// Removes a slot range from the clear list.
pub(crate) fn take_off_clear_list(batch: &mut Batch, slot_range: &SlotRange) {
    batch.delete(layout::clear(slot_range.slot, &slot_range.range));
}

/// Slots that may get a replica's row later.
#[derive(Debug, Default)]
pub(super) struct UnfinishedSlots {
    pub(super) in_use: Vec<Slot>,
    /// The first slot that was not allocated yet.
    pub(super) next: Slot,
}

impl UnfinishedSlots {
    pub(super) fn contains(&self, slot: Slot) -> bool {
        slot >= self.next || self.in_use.contains(&slot)
    }
}

/// A new slot that is being filled. When it is dropped, the slot is cleared unless a replica's row uses it by
/// then.
pub struct Fresh {
    slot: Slot,
    _in_use: InUse,
}

impl Fresh {
    pub fn slot(&self) -> Slot {
        self.slot
    }
}

/// Prevents clearing until it is dropped.
pub(crate) struct InUse {
    slots: Arc<Slots>,
    guard: u64,
}

impl Drop for InUse {
    fn drop(&mut self) {
        self.slots.lock().in_use.remove(&self.guard);
    }
}

/// Prevents collection and clearing until it is dropped.
pub struct Pin {
    slots: Arc<Slots>,
    guard: u64,
}

impl Pin {
    /// Raises the pin's floors: versions below them may be collected.
    pub(crate) fn raise(&self, floors: Floors) {
        if let Some((_, held)) = self.slots.lock().pins.get_mut(&self.guard) {
            *held = floors;
        }
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.slots.lock().pins.remove(&self.guard);
    }
}
