//! Measures the size of a shard and finds its middle. Pure.
//!
//! Both read every key, but not the values: a few hundred thousand keys per second. Concurrent writes may be
//! counted or not, except by [`ShardReader::measure_at`].

use quorate_base::codec::layout;
use quorate_base::codec::layout::{Family, KeyParts, Slot};
use quorate_base::types::key::shortest_between;
use quorate_base::types::shard::Size;
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::machine::MachineError;
use crate::mvcc::version::Header;
use crate::mvcc::{history, read};
use crate::shard::read::{ReadError, Scope, ShardReader, is_still_valid, resolved};
use crate::shard::row::Row;

/// The keys of a range at one position.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Measured {
    pub size: Size,
    pub first: Option<Key>,
    pub last: Option<Key>,
}

impl ShardReader {
    /// Measures a range exactly at the position of a recent row, while later entries are applied. `None`: the shard's range or
    /// its history has changed too much meanwhile.
    pub fn measure_at(&self, row: &Row, range: &KeyRange) -> Result<Option<Measured>, ReadError> {
        let mut measured = Measured::default();
        for slot_range in row.slot_ranges_in(range) {
            let (start, end) = layout::family(slot_range.slot, Family::Newest, &slot_range.range);
            for pair in self.engine().scan(&start, &end, false) {
                let (engine_key, record) = pair.map_err(MachineError::from)?;
                let key = Key::from(KeyParts::of(&engine_key).map_err(MachineError::from)?.key);
                if let Some(bytes) = self.value_bytes_at(row, slot_range.slot, &key, &record)? {
                    measured.size = measured.size.with(Size::of(&key, bytes));
                    measured.first.get_or_insert_with(|| key.clone());
                    measured.last = Some(key);
                }
            }
        }
        self.check_serves()?;
        Ok(is_still_valid(row, &self.row(), row.last_timestamp).then_some(measured))
    }

    /// An estimate of the replaced and deleted versions that a snapshot would include.
    pub fn old_version_bytes(&self) -> u64 {
        self.old_versions().bytes()
    }

    /// The part of them that goes when the floor rises to this timestamp.
    pub fn old_version_bytes_up_to(&self, floor: Timestamp) -> u64 {
        self.old_versions().bytes_up_to(floor)
    }

    /// Whether that estimate is for the replica's present keys.
    pub fn knows_old_versions(&self) -> bool {
        let unknown_up_to = self.old_versions().unknown_up_to;
        unknown_up_to <= self.row().floors.history
    }

    /// Corrects that estimate. Reads all old versions, but not their long values.
    pub fn measure_old_versions(&self) -> Result<(), MachineError> {
        let row = self.row();
        let mark = self.old_versions().mark();
        let mut size = Size::default();
        for slot_range in &row.slot_ranges {
            let (start, end) = layout::family(slot_range.slot, Family::History, &slot_range.range);
            for pair in history::between(&**self.engine(), (&start, &end), row.floors.history, false) {
                let (engine_key, record) = pair?;
                let header = Header::of(&record)?;
                if !header.is_tombstone() {
                    size = size.with(Size::of(&KeyParts::of(&engine_key)?.key, header.value_bytes(&record)?));
                }
            }
        }

        let mut old_versions = self.old_versions();
        old_versions.set_measured(size, mark, self.row().last_timestamp);
        if self.row().slot_ranges == row.slot_ranges {
            old_versions.unknown_up_to = Timestamp::ZERO;
        }
        Ok(())
    }

    /// The length of a key's value at the position of a row. `newest` is the key's newest record now.
    fn value_bytes_at(
        &self,
        row: &Row,
        slot: Slot,
        key: &Key,
        newest: &[u8],
    ) -> Result<Option<u64>, MachineError> {
        let header = Header::of(newest)?;
        if header.author.command <= row.last_timestamp {
            return (!header.is_tombstone()).then(|| header.value_bytes(newest)).transpose();
        }
        // An intent of the row may have become a version with a timestamp below that of the row.
        let found = read::get(&**self.engine(), slot, key, resolved(row, Scope::Key(key)))?;
        Ok(found.into_option().map(|found| found.value.len() as u64))
    }

    /// The size of all keys below `at`.
    pub fn size_below(&self, at: &Key) -> Result<Size, MachineError> {
        self.estimate_size_below(at, u64::MAX)
    }

    /// Estimates the size below `at`, and reads at most `keys_max` keys on each side. If one side has no more than these, the
    /// result is as good as the shard's size. Otherwise it is half of that, so neither side is more than twice its estimate.
    pub fn estimate_size_below(&self, at: &Key, keys_max: u64) -> Result<Size, MachineError> {
        let row = self.row();
        let below = KeyRange { start: row.descriptor.range.start.clone(), end: Some(at.clone()) };
        if let Some(size) = self.size_if_small(&row, &below, keys_max)? {
            return Ok(size);
        }

        let above = KeyRange { start: at.clone(), end: row.descriptor.range.end.clone() };
        let half = Size { keys: row.size.keys / 2, bytes: row.size.bytes / 2 };
        let size_above = self.size_if_small(&row, &above, keys_max)?;
        Ok(size_above.map_or(half, |size| self.row().size.without(size)))
    }

    /// The size of a range; `None` if it has more than `keys_max` keys.
    fn size_if_small(
        &self,
        row: &Row,
        range: &KeyRange,
        keys_max: u64,
    ) -> Result<Option<Size>, MachineError> {
        let mut size = Size::default();
        self.for_each_key(row, range, |_, key_size| {
            size = size.with(key_size);
            size.keys <= keys_max
        })?;
        if size.keys > keys_max {
            return Ok(None);
        }
        Ok(Some(size))
    }

    /// The size of all keys, measured.
    pub fn measured_size(&self) -> Result<Size, MachineError> {
        Ok(self.key_after(u64::MAX)?.1)
    }

    /// The shortest key that splits the shard into halves of equal size, and the size below that key. `None` if there
    /// are fewer than two keys. Clients see the bounds of shards, so these should show little of stored keys.
    pub fn middle(&self) -> Result<Option<(Key, Size)>, MachineError> {
        let half = self.row().size.bytes / 2;
        match self.key_after(half)? {
            (Some((middle, below)), _) if below.bytes >= half => Ok(Some((middle, below))),
            // The size in the row is inexact after splits, so use the measured one.
            (_, counted) => Ok(self.key_after(counted.bytes / 2)?.0),
        }
    }

    /// The bound before the first key with at least `bytes` below it, or else before the last key, with the size below
    /// it. Also the size of all keys read.
    fn key_after(&self, bytes: u64) -> Result<(Option<(Key, Size)>, Size), MachineError> {
        let row = self.row();
        let mut bound = None;
        let mut last = Key::new();
        let mut below = Size::default();
        self.for_each_key(&row, &row.descriptor.range, |key, key_size| {
            if below.keys > 0 {
                bound = Some((shortest_between(&last, &key), below));
            }
            let is_found = bound.is_some() && below.bytes >= bytes;
            below = below.with(key_size);
            last = key;
            !is_found
        })?;
        Ok((bound, below))
    }

    /// Calls `visit` for each key that has a value, in order, until `visit` returns false.
    fn for_each_key(
        &self,
        row: &Row,
        range: &KeyRange,
        mut visit: impl FnMut(Key, Size) -> bool,
    ) -> Result<(), MachineError> {
        for slot_range in row.slot_ranges_in(range) {
            let (start, end) = layout::family(slot_range.slot, Family::Newest, &slot_range.range);
            for pair in self.engine().scan(&start, &end, false) {
                let (engine_key, record) = pair?;
                let header = Header::of(&record)?;
                if header.is_tombstone() {
                    continue;
                }
                let key = Key::from(KeyParts::of(&engine_key)?.key);
                let size = Size::of(&key, header.value_bytes(&record)?);
                if !visit(key, size) {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
