//! The row: everything that a replica stores besides its keys. Pure.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use quorate_base::codec::layout::Slot;
use quorate_base::codec::value;
use quorate_base::types::shard::{Epoch, MergeAttempt, RollingHash, ShardDescriptor, Size, SplitOrigin};
use quorate_base::types::{KeyRange, Position, ReplicaId, ShardId, Timestamp};

use crate::machine::{Applied, MachineError};
use crate::mvcc::Floors;
use crate::shard::holds::Holds;
use crate::shard::undecided::Undecided;

const FORMAT: u8 = 3;
/// The same fields, followed by the holds. Earlier releases share a cluster with this one only while no row has holds.
const FORMAT_WITH_HOLDS: u8 = 4;
/// Like [`FORMAT_WITH_HOLDS`], for a row whose size is confirmed. No row has it while a node of 0.11.0 is in the cluster.
const FORMAT_WITH_CONFIRMED_SIZE: u8 = 5;

/// The row of a replica. Changes in the same batch as the keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Row {
    /// The applied position and the membership.
    #[serde(with = "AppliedFields")]
    pub applied: Applied,
    /// The timestamp of the last write.
    pub last_timestamp: Timestamp,
    pub descriptor: ShardDescriptor,
    /// Where the keys are stored, in key order. Covers the shard's range without gaps or overlaps.
    #[serde(with = "stored_slot_ranges")]
    pub slot_ranges: Vec<SlotRange>,
    /// Versions and outcomes below these timestamps may have been collected.
    pub floors: Floors,
    /// When the shard's history began: with the cluster, or at the last restore, promotion or recovery (`takeover.rs`). Clients
    /// can have seen versions up to it that the shard lacks, so all later versions are above it. `ZERO`: not known.
    pub ceiling: Timestamp,
    /// The term of the last leader that wrote. A later leader writes above the ceiling.
    pub ceiling_term: u64,
    /// The timestamp of the last command that stored an outcome. Requests created after it have no stored
    /// outcome.
    pub last_outcome: Timestamp,
    /// How long replaced versions are kept, in milliseconds. At least `retry_window_ms`.
    pub history_retention_ms: u64,
    /// How long outcomes are kept, in milliseconds.
    pub retry_window_ms: u64,
    /// The shard's size. After a split it is an estimate, until the leader corrects it.
    pub size: Size,
    /// Whether a leader has found `size` to be exact. Writes keep it so. Stored as the format: see [`Row::encode`].
    #[serde(skip)]
    pub is_size_confirmed: bool,
    /// The split that created the shard. `None` for the first shard, and until a replica has applied
    /// something.
    pub split_origin: Option<SplitOrigin>,
    /// The hash of everything applied.
    pub rolling_hash: RollingHash,
    /// The shard's role in merges.
    pub merge: Merge,
    /// The intents and commit records among the keys. Not stored: see [`Undecided::load`].
    #[serde(skip)]
    pub undecided: Undecided,
    /// The history that is kept beyond `history_retention_ms`. See [`Row::encode`].
    #[serde(skip)]
    pub holds: Holds,
}

/// The state of a shard's merges.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Merge {
    /// The role in the current merge.
    pub role: MergeRole,
    /// The last attempt that froze the shard. Earlier attempts cannot freeze it any more.
    pub last_attempt: Option<MergeAttempt>,
    /// Shards that this shard has absorbed, the latest last. Remaining replicas of them ask this shard
    /// whether they may be destroyed.
    pub absorbed: Vec<ShardId>,
}

/// The role of a shard in a merge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum MergeRole {
    /// Not part of a merge.
    #[default]
    Idle,
    /// Prepared to absorb the right neighbour.
    Left(Prepared),
    /// Frozen: the left neighbour may absorb it.
    Right(Frozen),
}

/// A prepared merge, in the left shard's row.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prepared {
    pub attempt: MergeAttempt,
    /// The right neighbour.
    pub right: ShardId,
    /// The right neighbour's epoch when the merge was planned.
    pub epoch: Epoch,
}

/// A freeze, in the right shard's row. Entries after the freeze change only the position, the membership and
/// the rolling hash, so the left shard absorbs the same state from every replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Frozen {
    pub attempt: MergeAttempt,
    /// The position of the freeze in the shard's log.
    pub position: Position,
    /// The rolling hash at that position.
    pub rolling_hash: RollingHash,
}

/// A part of a shard's key range, and the slot in which its keys are stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotRange {
    pub range: KeyRange,
    pub slot: Slot,
}

impl SlotRange {
    /// Whether an engine key can belong to both.
    pub fn overlaps(&self, other: &SlotRange) -> bool {
        self.slot == other.slot && self.range.overlaps(&other.range)
    }
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Applied")]
struct AppliedFields {
    position: Option<Position>,
    membership_position: Option<Position>,
    membership: Bytes,
}

impl Row {
    /// Encodes the row. It gets the earliest format that can express it.
    pub fn encode(&self) -> Vec<u8> {
        if self.is_size_confirmed {
            value::encode(FORMAT_WITH_CONFIRMED_SIZE, &(self, &self.holds))
        } else if self.holds.is_empty() {
            value::encode(FORMAT, self)
        } else {
            value::encode(FORMAT_WITH_HOLDS, &(self, &self.holds))
        }
    }

    pub fn decode(bytes: &[u8]) -> Result<Row, MachineError> {
        const WHAT: &str = "the row of a replica";
        let mut row: Row = match bytes.first() {
            Some(&format @ (FORMAT_WITH_HOLDS | FORMAT_WITH_CONFIRMED_SIZE)) => {
                let (row, holds): (Row, Holds) = value::decode(WHAT, format, bytes)?;
                Row { holds, is_size_confirmed: format == FORMAT_WITH_CONFIRMED_SIZE, ..row }
            }
            _ => value::decode(WHAT, FORMAT, bytes)?,
        };
        if let Some(first) = row.slot_ranges.first_mut() {
            first.range.start = row.descriptor.range.start.clone();
        }
        if let Some(last) = row.slot_ranges.last_mut() {
            last.range.end = row.descriptor.range.end.clone();
        }
        Ok(row)
    }

    /// The current freeze, if the shard is frozen.
    pub fn frozen(&self) -> Option<&Frozen> {
        match &self.merge.role {
            MergeRole::Right(frozen) => Some(frozen),
            MergeRole::Idle | MergeRole::Left(_) => None,
        }
    }

    /// The slot of a key. `None`: the key is outside the shard's range.
    pub fn slot_of(&self, key: &[u8]) -> Option<Slot> {
        self.descriptor
            .range
            .contains(key)
            .then(|| self.slot_ranges.iter().find(|slot_range| slot_range.range.contains(key)))
            .flatten()
            .map(|slot_range| slot_range.slot)
    }

    /// The parts of `range` with their slots, in key order.
    pub fn slot_ranges_in(&self, range: &KeyRange) -> Vec<SlotRange> {
        self.slot_ranges
            .iter()
            .map(|slot_range| SlotRange { range: slot_range.range.intersect(range), slot: slot_range.slot })
            .filter(|slot_range| !slot_range.range.is_empty())
            .collect()
    }

    /// Whether some of the replica's keys are in these slot ranges.
    pub fn shares_slot_with(&self, slot_ranges: &[SlotRange]) -> bool {
        let mine = |slot_range: &SlotRange| self.slot_ranges.iter().any(|own| own.overlaps(slot_range));
        slot_ranges.iter().any(mine)
    }

    /// Outcomes at or below this timestamp are unknown. It decides both which outcomes are collected and
    /// which repeats are rejected as too late.
    pub fn horizon(&self) -> Timestamp {
        self.floors.outcomes.max(self.floors.history)
    }

    /// Positions and request ids below this timestamp can belong to another cluster, or to writes that were lost.
    pub fn beginning(&self) -> Timestamp {
        self.ceiling.min(self.last_timestamp)
    }

    /// The same for reads. A reader that held the history before the beginning is one of this cluster, and may finish.
    pub fn beginning_of_reads(&self) -> Timestamp {
        self.beginning().min(self.holds.oldest(self.last_timestamp))
    }

    /// Raises the floors to the retention limits of a command with this timestamp, but not to an undecided change, and not
    /// above a hold.
    pub fn raise_floors(&mut self, timestamp: Timestamp) {
        self.holds.remove_ended(timestamp);
        let needed = self.undecided.history_needed();
        let before = |ms: u64| Timestamp::from_wall(timestamp.wall_ms().saturating_sub(ms)).min(needed);
        let history = before(self.history_retention_ms).min(self.holds.oldest(timestamp));
        self.floors.history = self.floors.history.max(history);
        self.floors.outcomes = self.floors.outcomes.max(before(self.retry_window_ms));
    }

    /// How long a hold lasts after its command, in milliseconds.
    pub fn hold_ms(&self) -> u64 {
        self.history_retention_ms / 2
    }

    /// The row without the fields that differ between equal replicas: where the keys are stored, and which
    /// local replica applied the split.
    pub fn without_local_fields(&self) -> Row {
        Row { slot_ranges: Vec::new(), split_origin: self.split_origin_without_replica(), ..self.clone() }
    }

    /// The numbers that the rolling hash covers.
    pub(crate) fn hashed_numbers(&self) -> [u8; 80] {
        let mut out = [0; 80];
        let hashed_numbers = [
            self.last_timestamp.0,
            self.ceiling.0,
            self.ceiling_term,
            self.last_outcome.0,
            self.floors.history.0,
            self.floors.outcomes.0,
            self.descriptor.epoch.conf,
            self.descriptor.epoch.bounds,
            self.size.keys,
            self.size.bytes,
        ];
        for (field, number) in out.as_chunks_mut().0.iter_mut().zip(hashed_numbers) {
            *field = number.to_be_bytes();
        }
        out
    }

    /// The split origin as stored by replicas that were added later: without the replica that applied the
    /// split.
    pub fn split_origin_without_replica(&self) -> Option<SplitOrigin> {
        self.split_origin.map(|split_origin| SplitOrigin { replica: ReplicaId::default(), ..split_origin })
    }
}

/// Stores the slots and the keys between them. The outer bounds are in the descriptor already. Rows must stay
/// small even with the longest keys, because the engine writes large tree nodes to a file that it never syncs.
mod stored_slot_ranges {
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::SlotRange;
    use quorate_base::codec::layout::Slot;
    use quorate_base::types::{Key, KeyRange};

    pub(super) fn serialize<S: Serializer>(
        slot_ranges: &[SlotRange],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let slots: Vec<Slot> = slot_ranges.iter().map(|slot_range| slot_range.slot).collect();
        let borders: Vec<&Key> = slot_ranges.iter().skip(1).map(|it| &it.range.start).collect();
        (slots, borders).serialize(serializer)
    }

    /// Sets the outer bounds to the whole key space. [`Row::decode`] replaces them.
    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Vec<SlotRange>, D::Error> {
        let (slots, borders) = <(Vec<Slot>, Vec<Key>)>::deserialize(deserializer)?;
        if borders.len() != slots.len().saturating_sub(1) {
            return Err(D::Error::custom("the number of keys does not match the number of slots"));
        }
        let starts = std::iter::once(Key::new()).chain(borders.clone());
        let ends = borders.into_iter().map(Some).chain([None]);
        let ranges = starts.zip(ends);
        let ranges = ranges.map(|(start, end)| KeyRange { start, end });
        let slot_ranges = slots.into_iter().zip(ranges);
        Ok(slot_ranges.map(|(slot, range)| SlotRange { range, slot }).collect())
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::types::ShardId;
    use quorate_base::types::key::KEY_BYTES_MAX;
    use quorate_base::types::shard::Epoch;

    use super::*;

    fn key(byte: u8) -> Bytes {
        vec![byte; KEY_BYTES_MAX].into()
    }

    fn row(cuts: &[u8]) -> Row {
        let ends = cuts.iter().zip(&cuts[1..]).zip(1..);
        let slot_ranges: Vec<SlotRange> = ends
            .map(|((start, end), slot)| SlotRange {
                range: KeyRange { start: key(*start), end: Some(key(*end)) },
                slot: Slot(slot),
            })
            .collect();
        let whole = KeyRange { start: key(cuts[0]), end: cuts.last().map(|last| key(*last)) };
        Row {
            applied: Applied::default(),
            last_timestamp: Timestamp(1),
            descriptor: ShardDescriptor {
                id: ShardId(1),
                range: whole,
                epoch: Epoch::default(),
                replicas: Vec::new(),
            },
            slot_ranges,
            floors: Floors::default(),
            ceiling: Timestamp(2),
            ceiling_term: 3,
            last_outcome: Timestamp(4),
            history_retention_ms: 5,
            retry_window_ms: 6,
            size: Size { keys: 8, bytes: 9 },
            is_size_confirmed: false,
            split_origin: None,
            rolling_hash: RollingHash(7),
            merge: Merge::default(),
            undecided: Undecided::default(),
            holds: Holds::default(),
        }
    }

    fn attempt() -> MergeAttempt {
        MergeAttempt { bounds: 4, prepared: Position { term: 5, index: 6 }, left: ShardId(1) }
    }

    #[test]
    fn merge_state_keeps_its_stored_format() {
        let prepared =
            Prepared { attempt: attempt(), right: ShardId(2), epoch: Epoch { conf: 7, bounds: 8 } };
        let frozen = Frozen {
            attempt: attempt(),
            position: Position { term: 3, index: 10 },
            rolling_hash: RollingHash(11),
        };
        let table = [
            (MergeRole::Idle, &[0][..]),
            (MergeRole::Left(prepared), &[1, 4, 5, 6, 1, 2, 7, 8]),
            (MergeRole::Right(frozen), &[2, 4, 5, 6, 1, 3, 10, 11]),
        ];
        for (part, stored) in table {
            let merge =
                Merge { role: part, last_attempt: Some(attempt()), absorbed: vec![ShardId(12), ShardId(13)] };
            let mut bytes = Vec::new();
            value::append(&mut bytes, &merge);
            assert_eq!(bytes, [stored, &[1, 4, 5, 6, 1, 2, 12, 13]].concat());
            assert_eq!(value::decode_fields("a part", &bytes), Ok(merge));
        }
    }

    #[test]
    fn a_row_round_trips_and_stores_each_key_once() {
        for cuts in [&[1, 9][..], &[1, 5, 9], &[1, 4, 6, 9]] {
            let row = row(cuts);
            let stored = row.encode();
            assert_eq!(Row::decode(&stored).unwrap(), row);
            assert!(stored.len() < cuts.len() * (KEY_BYTES_MAX + 3) + 64);
            assert_eq!(Row::decode(&row.without_local_fields().encode()).unwrap().slot_ranges, []);
        }
    }
}
