//! Reads a replica's state at one position while entries are applied. Pure.
//!
//! For each key the walk returns the versions of entries up to the position that are visible to readers at or above
//! the floor. Later versions and versions that may have been collected are skipped, so equal
//! replicas return the same records in the same order.
//!
//! The walk reads the newest versions of a group of keys first and their history afterwards. A concurrent
//! write moves the newest version to the history, so the walk finds every version in one of them. A pin
//! prevents collection meanwhile.

use std::collections::VecDeque;
use std::sync::Arc;

use quorate_base::codec::layout;
use quorate_base::codec::layout::{Family, KeyParts, Slot};
use quorate_base::types::read::HashedRange;
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::engine::{Engine, Pair};
use crate::machine::MachineError;
use crate::mvcc::version::Header;
use crate::mvcc::{Floors, history};
use crate::shard::apply_write::decode_outcome;
use crate::shard::read::{ReadError, ShardReader};
use crate::shard::row::{Row, SlotRange};
use crate::shard::slots::Pin;
use crate::shard::undecided;

/// Limits of the newest versions that are read together. Each such group searches all files with ended versions. The
/// tests of this package have few keys, and need several groups too.
const GROUP_KEYS_MAX: usize = if cfg!(test) { 256 } else { 4_096 };
const GROUP_BYTES_MAX: u64 = 1024 * 1024;
/// The groups and batches of a snapshot are so many times larger. It has no pauses, so their searches limit its speed.
const SNAPSHOT_GROUP_TIMES: usize = if cfg!(test) { 1 } else { 16 };

/// Bytes after which a batch ends. One version with its chunks may exceed the limit.
const BATCH_BYTES: usize = 256 * 1024;

/// Records read after which a batch ends, even if it is empty.
const BATCH_RECORDS_MAX: usize = 4_096;

/// A walk through one replica's state. Delays collection until it is dropped.
pub(crate) struct Walk {
    engine: Arc<dyn Engine>,
    row: Arc<Row>,
    _pin: Pin,
    /// The slot ranges whose versions are still to be read.
    keys: VecDeque<SlotRange>,
    outcomes: VecDeque<Outcomes>,
    /// The groups that come before `keys`. More than one only after [`Walk::shorten`].
    groups: VecDeque<Group>,
    /// The size of the next groups and of their batches, as a multiple of the usual limits.
    group_times: usize,
}

struct Outcomes {
    from: Vec<u8>,
    end: Vec<u8>,
}

impl Outcomes {
    fn of(slot_range: &SlotRange) -> Outcomes {
        let (from, end) = layout::family(slot_range.slot, Family::Outcome, &slot_range.range);
        Outcomes { from, end }
    }
}

/// Keys whose newest versions have been read, and the rest of their history.
struct Group {
    slot: Slot,
    newest: VecDeque<(Key, Vec<u8>)>,
    /// Their stored size when they were read.
    bytes: u64,
    history_from: Vec<u8>,
    history_end: Vec<u8>,
    run: VersionRun,
}

/// The progress within the versions of a group's first key, from the newest to the oldest.
#[derive(Default)]
struct VersionRun {
    begun: bool,
    /// The last version returned.
    last: Option<Timestamp>,
    /// Whether the version in force at the floor has been passed.
    reached_floor: bool,
}

impl Walk {
    /// Starts a walk at the replica's current position.
    pub(crate) fn begin(reader: &ShardReader) -> Walk {
        loop {
            // Pin before reading the row, so that nothing above the row's floors is collected. The floors are
            // unknown until then, so pin everything.
            let slot_ranges = reader.row().slot_ranges.clone();
            let pin = reader.slots().pin(slot_ranges.clone(), Floors::default());
            let row = reader.row();
            if row.slot_ranges != slot_ranges {
                continue;
            }
            pin.raise(row.floors);
            return Walk {
                engine: reader.engine().clone(),
                keys: slot_ranges.iter().cloned().collect(),
                outcomes: slot_ranges.iter().map(Outcomes::of).collect(),
                groups: VecDeque::new(),
                group_times: 1,
                row,
                _pin: pin,
            };
        }
    }

    /// The same for a snapshot.
    pub(crate) fn for_snapshot(reader: &ShardReader) -> Walk {
        Walk { group_times: SNAPSHOT_GROUP_TIMES, ..Walk::begin(reader) }
    }

    /// Starts a walk over some keys, at a timestamp and a floor that all replicas can use.
    pub(crate) fn over_range(reader: &ShardReader, requested: &HashedRange) -> Result<Walk, ReadError> {
        let mut walk = Walk::begin(reader);
        let row = &walk.row;
        if !row.descriptor.range.covers(&requested.range) {
            let descriptor = Box::new(row.descriptor.clone());
            return Err(ReadError::OutOfBounds { descriptor });
        }
        if row.last_timestamp < requested.as_of {
            let (as_of, applied) = (requested.as_of, row.last_timestamp);
            return Err(ReadError::NotYet { as_of, applied });
        }
        if row.horizon() > requested.floor {
            let (as_of, oldest) = (requested.floor, row.horizon());
            return Err(ReadError::TooOld { as_of, oldest });
        }
        // The pin protects everything above the replica's own floors, which are lower.
        let floors = Floors { history: requested.floor, outcomes: requested.floor };
        let slot_ranges = row.slot_ranges_in(&requested.range);
        walk.row = Arc::new(Row { last_timestamp: requested.as_of, floors, ..(**row).clone() });
        walk.outcomes = slot_ranges.iter().map(Outcomes::of).collect();
        walk.keys = slot_ranges.into();
        Ok(walk)
    }

    /// Reads the newest versions of a new walk over `range` up to these limits, and ends the walk there. Returns the
    /// range that the walk then covers.
    pub(crate) fn shorten(
        &mut self,
        mut range: KeyRange,
        mut keys_max: usize,
        mut bytes_max: u64,
    ) -> Result<KeyRange, MachineError> {
        while let Some(slot_range) = self.keys.pop_front() {
            if keys_max == 0 || bytes_max == 0 {
                range.end = Some(slot_range.range.start);
                break;
            }
            if let Some(group) = self.next_group(slot_range, keys_max, bytes_max)? {
                keys_max -= group.newest.len();
                bytes_max = bytes_max.saturating_sub(group.bytes);
                self.groups.push_back(group);
            }
        }
        self.keys.clear();
        self.outcomes = self.row.slot_ranges_in(&range).iter().map(Outcomes::of).collect();
        Ok(range)
    }

    /// The intents and commit records. Only valid while no entry is applied after the walk's position.
    pub(crate) fn undecided(&self) -> Result<Vec<Pair>, MachineError> {
        let mut out = Output::default();
        if self.row.undecided.is_empty() {
            return Ok(out.pairs);
        }
        for SlotRange { range, slot } in &self.row.slot_ranges {
            for family in undecided::FAMILIES {
                let (start, end) = layout::family(*slot, family, range);
                for pair in self.engine.scan(&start, &end, false) {
                    let (engine_key, record) = pair?;
                    out.push(&engine_key, record);
                }
            }
        }
        Ok(out.pairs)
    }

    /// The row at the walk's position.
    pub(crate) fn row(&self) -> &Row {
        &self.row
    }

    /// The next records, with keys without the slot. May be empty. `None` at the end.
    pub(crate) fn next_batch(&mut self) -> Result<Option<Vec<Pair>>, MachineError> {
        if let Some(group) = self.groups.pop_front() {
            return self.group_batch(group).map(Some);
        }
        if let Some(slot_range) = self.keys.pop_front() {
            let times = self.group_times;
            let group =
                self.next_group(slot_range, GROUP_KEYS_MAX * times, GROUP_BYTES_MAX * times as u64)?;
            self.groups.extend(group);
            return Ok(Some(Vec::new()));
        }
        match self.outcomes.pop_front() {
            Some(outcomes) => self.outcomes_batch(outcomes).map(Some),
            None => Ok(None),
        }
    }

    fn next_group(
        &mut self,
        slot_range: SlotRange,
        keys_max: usize,
        bytes_max: u64,
    ) -> Result<Option<Group>, MachineError> {
        let (start, end) = layout::family(slot_range.slot, Family::Newest, &slot_range.range);
        let (mut newest, mut bytes) = (VecDeque::new(), 0);
        for pair in self.engine.scan(&start, &end, false) {
            let (engine_key, record) = pair?;
            let key = Key::from(KeyParts::of(&engine_key)?.key);
            if newest.len() == keys_max || bytes >= bytes_max {
                let range = KeyRange { start: key, end: slot_range.range.end.clone() };
                let slot = slot_range.slot;
                self.keys.push_front(SlotRange { range, slot });
                break;
            }
            bytes += (engine_key.len() + record.len()) as u64;
            newest.push_back((key, record));
        }
        let (Some((first, _)), Some((last, _))) = (newest.front(), newest.back()) else {
            return Ok(None);
        };
        let (history_from, _) = layout::history_from(slot_range.slot, first, Timestamp::MAX);
        let (_, history_end) = layout::history_from(slot_range.slot, last, Timestamp::MAX);
        Ok(Some(Group {
            slot: slot_range.slot,
            newest,
            bytes,
            history_from,
            history_end,
            run: VersionRun::default(),
        }))
    }

    fn group_batch(&mut self, mut group: Group) -> Result<Vec<Pair>, MachineError> {
        let records_max = BATCH_RECORDS_MAX * self.group_times;
        let bytes_max = BATCH_BYTES * self.group_times;

        let mut out = Output::default();
        let floor = self.row.floors.history;
        let history =
            history::between(&*self.engine, (&group.history_from, &group.history_end), floor, false);
        for (records, pair) in history.enumerate() {
            let (engine_key, record) = pair?;
            if records >= records_max || out.bytes >= bytes_max {
                group.history_from = engine_key;
                self.groups.push_front(group);
                return Ok(out.pairs);
            }
            let key = KeyParts::of(&engine_key)?.key;
            while group.front_is_before(Some(&key)) {
                if out.bytes >= bytes_max {
                    group.history_from = engine_key;
                    self.groups.push_front(group);
                    return Ok(out.pairs);
                }
                self.finish_front(&mut group, &mut out)?;
            }
            if group.front_is(&key) {
                self.begin_front(&mut group, &mut out)?;
                self.take(group.slot, &key, &mut group.run, record, &mut out)?;
            }
        }
        while group.front_is_before(None) {
            if out.bytes >= bytes_max {
                group.history_from = group.history_end.clone();
                self.groups.push_front(group);
                return Ok(out.pairs);
            }
            self.finish_front(&mut group, &mut out)?;
        }
        Ok(out.pairs)
    }

    fn begin_front(&self, group: &mut Group, out: &mut Output) -> Result<(), MachineError> {
        if group.run.begun {
            return Ok(());
        }
        group.run.begun = true;
        let Some((key, record)) = group.newest.front_mut() else {
            return Ok(());
        };
        let record = std::mem::take(record);
        self.take(group.slot, key, &mut group.run, record, out)
    }

    fn finish_front(&self, group: &mut Group, out: &mut Output) -> Result<(), MachineError> {
        self.begin_front(group, out)?;
        group.newest.pop_front();
        group.run = VersionRun::default();
        Ok(())
    }

    /// Adds a version to the batch if it belongs to the state.
    fn take(
        &self,
        slot: Slot,
        key: &[u8],
        run: &mut VersionRun,
        record: Vec<u8>,
        out: &mut Output,
    ) -> Result<(), MachineError> {
        let header = Header::of(&record)?;
        let timestamp = header.author.timestamp;
        // The version was read as the newest one, and again after a write had moved it to the history.
        let is_repeated = run.last == Some(timestamp);
        // A write to several shards has a timestamp below that of the entry that has finished it here.
        let is_later = header.author.command > self.row.last_timestamp;
        if run.reached_floor || is_repeated || is_later {
            return Ok(());
        }
        run.reached_floor = timestamp <= self.row.floors.history;
        if run.reached_floor && header.is_tombstone() {
            return Ok(());
        }
        let engine_key = match run.last {
            None => layout::newest(slot, key),
            Some(_) => layout::history(slot, key, timestamp),
        };
        run.last = Some(timestamp);
        let chunks = header.chunks(&record)?;
        out.push(&engine_key, record);
        self.take_chunks(slot, key, timestamp, chunks, out)
    }

    fn take_chunks(
        &self,
        slot: Slot,
        key: &[u8],
        timestamp: Timestamp,
        chunks: u32,
        out: &mut Output,
    ) -> Result<(), MachineError> {
        if chunks == 0 {
            return Ok(());
        }
        let start = layout::chunk(slot, key, timestamp, 0);
        let end = layout::chunk(slot, key, timestamp, chunks);
        let mut found = 0;
        for pair in self.engine.scan(&start, &end, false) {
            let (engine_key, chunk) = pair?;
            out.push(&engine_key, chunk);
            found += 1;
        }
        if found != chunks {
            return Err(MachineError::Failed(format!(
                "found {found} of {chunks} chunks of the version {timestamp} of key {}",
                key.escape_ascii()
            )));
        }
        Ok(())
    }

    fn outcomes_batch(&mut self, mut outcomes: Outcomes) -> Result<Vec<Pair>, MachineError> {
        let mut out = Output::default();
        let pairs = self.engine.scan(&outcomes.from, &outcomes.end, false);
        for (records, pair) in pairs.enumerate() {
            let (engine_key, record) = pair?;
            if records >= BATCH_RECORDS_MAX || out.bytes >= BATCH_BYTES {
                outcomes.from = engine_key;
                self.outcomes.push_front(outcomes);
                return Ok(out.pairs);
            }
            let (timestamp, _) = decode_outcome(&record)?;
            if timestamp > self.row.horizon() && timestamp <= self.row.last_timestamp {
                out.push(&engine_key, record);
            }
        }
        Ok(out.pairs)
    }
}

impl Group {
    fn front_is(&self, key: &[u8]) -> bool {
        matches!(self.newest.front(), Some((front, _)) if *front == *key)
    }

    /// `None` stands for the end of the group.
    fn front_is_before(&self, key: Option<&[u8]>) -> bool {
        match (self.newest.front(), key) {
            (None, _) => false,
            (Some(_), None) => true,
            (Some((front, _)), Some(key)) => **front < *key,
        }
    }
}

#[derive(Default)]
struct Output {
    pairs: Vec<Pair>,
    bytes: usize,
}

impl Output {
    fn push(&mut self, engine_key: &[u8], record: Vec<u8>) {
        let engine_key = layout::without_slot(engine_key).to_vec();
        self.bytes += engine_key.len() + record.len();
        self.pairs.push((engine_key, record));
    }
}
