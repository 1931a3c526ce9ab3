//! The location of all live data in the log. Pure.
//!
//! The index of a replica is the result of its records in log order. The writer and recovery use the same
//! function. If old segments have been released, an index can have gaps while recovery reads the log, because
//! entries that were copied forward come after their successors. At the end of the log, a gap means damage.

use std::collections::BTreeMap;

use bytes::Bytes;

use quorate_base::types::Position;
use quorate_base::types::log::{LogEntry, Vote};

use crate::wal::LogSize;
use crate::wal::record::{Record, entry_bytes};

/// Location of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) segment: u64,
    pub(super) offset: u32,
    /// Length of the record.
    pub(super) bytes: u32,
}

/// Location of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Slot {
    /// The record that contains the entry, possibly with others.
    pub(super) location: Location,
    pub(super) term: u64,
    /// Length of the entry in the record.
    pub(super) bytes: u32,
}

/// Amount of live data in each segment.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Live {
    segments: BTreeMap<u64, Count>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Count {
    items: u64,
    bytes: u64,
}

impl Live {
    /// The oldest segment that contains live data.
    pub(super) fn oldest(&self) -> Option<u64> {
        self.segments.keys().next().copied()
    }

    /// Live bytes in all segments.
    pub(super) fn bytes(&self) -> u64 {
        self.segments.values().map(|count| count.bytes).sum()
    }

    fn add(&mut self, segment: u64, bytes: u32) {
        let count = self.segments.entry(segment).or_default();
        count.items += 1;
        count.bytes += u64::from(bytes);
    }

    fn take(&mut self, segment: u64, bytes: u32) {
        let count = self.segments.get_mut(&segment);
        let count = count.expect("live data is counted when it is written");
        count.items -= 1;
        count.bytes -= u64::from(bytes);
        if count.items == 0 {
            assert!(count.bytes == 0, "segment {segment} has live bytes but no live items");
            self.segments.remove(&segment);
        }
    }
}

/// The log of one replica.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Index {
    created: Option<(Bytes, Location)>,
    removed: Option<Location>,
    vote: Option<(Vote, Location)>,
    purged: Option<(Position, Location)>,
    /// Always after the last entry.
    lost: Option<(Position, Location)>,
    entries: BTreeMap<u64, Slot>,
    /// The sum of their lengths.
    bytes: u64,
}

impl Index {
    /// The description of the replica; `None` before its creation.
    pub(super) fn about(&self) -> Option<&Bytes> {
        self.created.as_ref().map(|(about, _)| about)
    }

    pub(super) fn is_removed(&self) -> bool {
        self.removed.is_some()
    }

    pub(super) fn vote(&self) -> Option<Vote> {
        self.vote.map(|(vote, _)| vote)
    }

    pub(super) fn purged(&self) -> Option<Position> {
        self.purged.map(|(purged, _)| purged)
    }

    pub(super) fn lost(&self) -> Option<Position> {
        self.lost.map(|(lost, _)| lost)
    }

    /// Position of the last entry, or the purge position if there is none.
    pub(super) fn last(&self) -> Option<Position> {
        let last =
            self.entries.last_key_value().map(|(index, slot)| Position { term: slot.term, index: *index });
        last.or(self.purged())
    }

    /// Index of the first entry.
    pub(super) fn first(&self) -> Option<u64> {
        self.entries.keys().next().copied()
    }

    pub(super) fn size(&self) -> LogSize {
        LogSize { entries: self.entries.len() as u64, bytes: self.bytes }
    }

    pub(super) fn slot(&self, index: u64) -> Option<Slot> {
        self.entries.get(&index).copied()
    }

    /// The first entry in `segment` with an index of at least `from`.
    pub(super) fn entry_in(&self, segment: u64, from: u64) -> Option<u64> {
        let later = self.entries.range(from..);
        let mut found = later.filter(|(_, slot)| slot.location.segment == segment);
        found.next().map(|(index, _)| *index)
    }

    /// The last entry that can be purged if the newest entries are kept, up to these limits; 0 if there is
    /// none.
    pub(super) fn purgeable(&self, entries_kept: u64, bytes_kept: u64) -> u64 {
        // The log of an absent follower is long, and appends wait while it is counted.
        let size = self.size();
        if size.entries <= entries_kept && size.bytes <= bytes_kept {
            return 0;
        }

        let (mut entries, mut bytes) = (0, 0);
        let surplus = self.entries.iter().rev().find(|(_, slot)| {
            entries += 1;
            bytes += u64::from(slot.bytes);
            entries > entries_kept || bytes > bytes_kept
        });
        surplus.map_or(0, |(index, _)| *index)
    }

    /// State in `segment`, other than entries, that must be copied before the segment can be released.
    pub(super) fn state_in(&self, segment: u64) -> Vec<Record> {
        let found = |location: &Location| location.segment == segment;
        if let Some(removed) = &self.removed {
            return if found(removed) { vec![Record::Removed] } else { Vec::new() };
        }

        let mut records = Vec::new();
        let created = self.created.as_ref().is_some_and(|(_, at)| found(at));
        let vote = self.vote.as_ref().is_some_and(|(_, at)| found(at));
        let purged = self.purged.as_ref().is_some_and(|(_, at)| found(at));
        if created || vote || purged {
            records.push(Record::CopiedState {
                purged: self.purged(),
                vote: self.vote(),
                about: self.about().cloned().unwrap_or_default(),
            });
        }
        records.extend(self.lost.filter(|(_, at)| found(at)).map(|(needed, _)| Record::Lost(needed)));
        records
    }

    /// Applies the next record of the log.
    pub(super) fn apply(&mut self, record: &Record, location: Location, live: &mut Live) {
        if self.is_removed() && *record != Record::Removed {
            return;
        }
        match record {
            Record::WriteStart { .. } => {}
            Record::Entries(entries) => {
                self.remove_replaced_by(entries, live);
                self.add_entries(entries, location, live);
            }
            Record::CopiedEntries(entries) => {
                self.add_entries(entries, location, live);
            }
            Record::Vote(vote) => self.set_vote(*vote, location, live),
            Record::Truncate(None) => self.remove_from(0, live),
            Record::Truncate(Some(last)) => self.remove_from(last.index.saturating_add(1), live),
            Record::Purge(upto) => self.set_purged(*upto, location, live),
            Record::Created(about) => self.set_created(about.clone(), location, live),
            Record::Removed => self.set_removed(location, live),
            Record::CopiedState { purged, vote, about } => {
                self.set_created(about.clone(), location, live);
                if let Some(vote) = vote {
                    self.set_vote(*vote, location, live);
                }
                if let Some(purged) = purged {
                    self.set_purged(*purged, location, live);
                }
            }
            Record::Lost(needed) => self.set_lost(*needed, location, live),
        }

        if self.lost.is_some_and(|(needed, _)| self.last() >= Some(needed)) {
            self.clear_lost(live);
        }
    }

    /// Checks the index after the whole log was read.
    pub(super) fn check(&self) -> Result<(), String> {
        if self.is_removed() {
            return Ok(());
        }
        if self.created.is_none() {
            return Err("the replica has records but was never created".to_string());
        }
        let mut last = self.purged().map(|purged| purged.index);
        for index in self.entries.keys() {
            // The highest index has no successor.
            let expected = last.and_then(|last| last.checked_add(1));
            if let Some(expected) = expected.filter(|expected| expected != index) {
                return Err(format!("entry {expected} is missing before entry {index}"));
            }
            last = Some(*index);
        }
        Ok(())
    }

    fn add_entries(&mut self, entries: &[LogEntry], location: Location, live: &mut Live) {
        let purged = self.purged().map(|purged| purged.index);
        for entry in entries {
            let index = entry.position.index;
            if purged.is_some_and(|purged| index <= purged) {
                continue;
            }
            let bytes = u32::try_from(entry_bytes(entry)).expect("an entry fits in a segment");
            let slot = Slot { location, term: entry.position.term, bytes };
            live.add(location.segment, bytes);
            self.bytes += u64::from(bytes);
            if let Some(old) = self.entries.insert(index, slot) {
                self.uncount(old, live);
            }
        }
    }

    fn uncount(&mut self, slot: Slot, live: &mut Live) {
        live.take(slot.location.segment, slot.bytes);
        self.bytes -= u64::from(slot.bytes);
    }

    /// Removes the entries that these entries replace, and all later ones.
    fn remove_replaced_by(&mut self, entries: &[LogEntry], live: &mut Live) {
        if let Some(first) = entries.first() {
            self.remove_from(first.position.index, live);
        }
    }

    fn remove_from(&mut self, first: u64, live: &mut Live) {
        for slot in self.entries.split_off(&first).into_values() {
            self.uncount(slot, live);
        }
    }

    fn set_vote(&mut self, vote: Vote, location: Location, live: &mut Live) {
        live.add(location.segment, STATE_BYTES);
        if let Some((_, old)) = self.vote.replace((vote, location)) {
            live.take(old.segment, STATE_BYTES);
        }
    }

    fn set_purged(&mut self, upto: Position, location: Location, live: &mut Live) {
        live.add(location.segment, STATE_BYTES);
        if let Some((_, old)) = self.purged.replace((upto, location)) {
            live.take(old.segment, STATE_BYTES);
        }
        let kept = self.entries.split_off(&upto.index.saturating_add(1));
        for slot in std::mem::replace(&mut self.entries, kept).into_values() {
            self.uncount(slot, live);
        }
    }

    fn set_lost(&mut self, needed: Position, location: Location, live: &mut Live) {
        let needed = needed.max(self.lost().unwrap_or_default());
        self.clear_lost(live);
        live.add(location.segment, STATE_BYTES);
        self.lost = Some((needed, location));
    }

    fn clear_lost(&mut self, live: &mut Live) {
        if let Some((_, old)) = self.lost.take() {
            live.take(old.segment, STATE_BYTES);
        }
    }

    fn set_created(&mut self, about: Bytes, location: Location, live: &mut Live) {
        live.add(location.segment, STATE_BYTES);
        // A slice from recovery would keep the whole segment in memory.
        let about = Bytes::copy_from_slice(&about);
        if let Some((_, old)) = self.created.replace((about, location)) {
            live.take(old.segment, STATE_BYTES);
        }
    }

    fn set_removed(&mut self, location: Location, live: &mut Live) {
        live.add(location.segment, STATE_BYTES);
        let replaced = [
            self.removed.replace(location),
            self.created.take().map(|(_, old)| old),
            self.vote.take().map(|(_, old)| old),
            self.purged.take().map(|(_, old)| old),
            self.lost.take().map(|(_, old)| old),
        ];
        for old in replaced.into_iter().flatten() {
            live.take(old.segment, STATE_BYTES);
        }
        self.remove_from(0, live);
    }
}

/// Assumed length of a vote, a purge position or a description, for counting live bytes.
const STATE_BYTES: u32 = 64;
