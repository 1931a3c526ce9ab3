//! Reads the older versions of keys. Pure.
//!
//! They are in two families. Ended versions are the older versions that puts have replaced: nearly all of them. The
//! engine keeps these in files, and removes them without looking for them. Everything else is in `Family::History`, where
//! collection finds it: what a deletion has replaced, tombstones, and long values. Earlier releases store all older
//! versions there.

use std::iter::Peekable;

use quorate_base::codec::layout;
use quorate_base::codec::layout::Slot;
use quorate_base::types::{Key, Timestamp};

use crate::engine::overlay::View;
use crate::engine::{EndedRange, EngineError, Pair};

/// Fewer keys are looked up one by one. A lookup skips most files by their filters, while a scan reads a block of each.
const SHARING_KEYS_MIN: usize = 8;
/// A lookup takes about as long as passing so many versions in a scan.
const VERSIONS_PER_LOOKUP: usize = 64;
/// The same for beginning a new scan, if there are hundreds of files.
const VERSIONS_PER_SCAN: usize = 2_048;

type Scan<'a> = Peekable<Box<dyn Iterator<Item = Result<Record, EngineError>> + 'a>>;

/// The time that is read.
#[derive(Debug, Clone, Copy)]
pub(super) struct Span {
    /// Versions that ended at or before this timestamp are left out.
    pub(super) after: Timestamp,
    /// Versions with a higher timestamp may be missing.
    pub(super) up_to: Timestamp,
}

/// An older version.
struct Record {
    /// Its key in `Family::History`.
    location: Vec<u8>,
    /// `None`: it ended before the time that is read.
    content: Option<Vec<u8>>,
}

/// The records of both families in order.
struct Records<'a> {
    ended: Scan<'a>,
    others: Scan<'a>,
}

/// Reads the versions between two keys of `Family::History`, without those that ended at or before `after`. Keys rise, and the
/// versions of a key fall. All have keys of `Family::History`. If `is_one_key`, both keys belong to the same user's key.
pub fn between<'a, V: View + ?Sized>(
    view: &'a V,
    (start, end): (&[u8], &[u8]),
    after: Timestamp,
    is_one_key: bool,
) -> impl Iterator<Item = Result<Pair, EngineError>> + use<'a, V> {
    let records = Records::between(view, (start, end), Span { after, up_to: Timestamp::MAX }, is_one_key);
    records.filter_map(|record| record.map(|record| Some((record.location, record.content?))).transpose())
}

impl<'a> Records<'a> {
    fn between<V: View + ?Sized>(
        view: &'a V,
        (start, end): (&[u8], &[u8]),
        Span { after, up_to }: Span,
        is_one_key: bool,
    ) -> Records<'a> {
        let range = EndedRange {
            start: layout::among_ended(start),
            end: layout::among_ended(end),
            after,
            up_to,
            is_one_key,
        };
        let ended: Box<dyn Iterator<Item = _> + 'a> = Box::new(view.scan_ended(&range).map(move |pair| {
            let (key, content) = pair?;
            let is_wanted = layout::end_of(&key).is_none_or(|end| end > after);
            Ok(Record { location: layout::in_history(key), content: is_wanted.then_some(content) })
        }));

        let others: Box<dyn Iterator<Item = _> + 'a> = Box::new(view.scan(start, end, false).map(|pair| {
            let (location, content) = pair?;
            Ok(Record { location, content: Some(content) })
        }));
        Records { ended: ended.peekable(), others: others.peekable() }
    }
}

impl Iterator for Records<'_> {
    type Item = Result<Record, EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        let is_ended_next = match (self.ended.peek(), self.others.peek()) {
            (Some(Ok(ended)), Some(Ok(other))) => ended.location <= other.location,
            // An error comes first, since the reader may stop before the end.
            (None, _) | (_, Some(Err(_))) => false,
            (Some(_), _) => true,
        };
        let found = if is_ended_next { self.ended.next() } else { self.others.next() };

        // After a crash of the node, the engine can have a version twice.
        if let Some(Ok(Record { location, content: Some(_) })) = &found {
            let is_same = |other: &Self::Item| other.as_ref().is_ok_and(|other| other.location == *location);
            while self.ended.next_if(is_same).is_some() || self.others.next_if(is_same).is_some() {}
        }
        found
    }
}

/// Reads the older versions of a group of keys, in the order of the keys and usually with one scan.
///
/// **The newest versions of all keys must have been read before.** A scan need not see later changes. So it could miss a version
/// that a put moves to the history, just before the newest version of that key is read.
pub(super) struct GroupHistory<'a, V: View + ?Sized> {
    view: &'a V,
    slot: Slot,
    span: Span,
    /// The end of the history of the last key.
    end: Vec<u8>,
    /// How many versions of keys outside of the group the scan may still pass. At zero, each key is looked up by itself.
    passes_left: usize,
    records: Option<Peekable<Records<'a>>>,
    /// The end of the history of the current key.
    key_end: Vec<u8>,
}

impl<'a, V: View + ?Sized> GroupHistory<'a, V> {
    /// `keys` must rise.
    pub(super) fn of<'k>(
        view: &'a V,
        slot: Slot,
        keys: impl ExactSizeIterator<Item = &'k Key>,
        span: Span,
    ) -> GroupHistory<'a, V> {
        let passes_left = if keys.len() < SHARING_KEYS_MIN { 0 } else { keys.len() * VERSIONS_PER_LOOKUP };
        let end =
            keys.last().map(|last| layout::history_from(slot, last, Timestamp::MAX).1).unwrap_or_default();
        GroupHistory { view, slot, span, end, passes_left, records: None, key_end: Vec::new() }
    }

    /// Continues with the versions of the next key, from a timestamp downwards. That must not be above the span.
    pub(super) fn seek(&mut self, key: &[u8], from: Timestamp) -> Result<(), EngineError> {
        let (start, key_end) = layout::history_from(self.slot, key, from);
        if !self.try_advance_to(&start)? {
            let is_lookup = self.passes_left == 0;
            let end = if is_lookup { &key_end } else { &self.end };
            self.records = Some(Records::between(self.view, (&start, end), self.span, is_lookup).peekable());
        }

        self.key_end = key_end;
        Ok(())
    }

    /// The next older version of the current key.
    pub(super) fn next_version(&mut self) -> Result<Option<Vec<u8>>, EngineError> {
        let Some(records) = &mut self.records else { return Ok(None) };
        while let Some(record) = next_before(records, &self.key_end)? {
            if record.content.is_some() {
                return Ok(record.content);
            }
        }
        Ok(None)
    }

    /// Returns false if there is no scan, or if it would pass too many versions.
    fn try_advance_to(&mut self, start: &[u8]) -> Result<bool, EngineError> {
        let Some(records) = &mut self.records else { return Ok(false) };
        let key_start = layout::without_timestamp(start);

        for _ in 0..VERSIONS_PER_SCAN {
            if self.passes_left == 0 {
                break;
            }
            let Some(passed) = next_before(records, start)? else { return Ok(true) };
            let is_of_other_key = passed.location >= self.key_end && *passed.location < *key_start;
            self.passes_left -= usize::from(is_of_other_key);
        }
        Ok(false)
    }
}

fn next_before(records: &mut Peekable<Records<'_>>, end: &[u8]) -> Result<Option<Record>, EngineError> {
    records.next_if(|record| !record.as_ref().is_ok_and(|record| *record.location >= *end)).transpose()
}
