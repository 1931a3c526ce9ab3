//! Records of the log, stored in the frames of `codec/record.rs`. Pure.
//!
//! | kind | body |
//! |---|---|
//! | 1 write start | end of the synced data before this write, u64 |
//! | 2 entries | first index u64, count u32, then for each entry: term u64, kind u8, length u32, payload |
//! | 3 vote | term u64, replica u64, committed u8 |
//! | 4 truncate | last position that is kept |
//! | 5 purge | last position that is removed |
//! | 6 created | description of the replica |
//! | 7 removed | |
//! | 8 copied entries | like entries |
//! | 9 copied state | purge position, vote, description |
//! | 10 lost | position that the log must reach again |
//!
//! An optional position is a u8 (0 or 1), followed by term u64 and index u64 if it is 1. An optional vote has
//! the same form.

use bytes::{Buf as _, Bytes};

use quorate_base::codec::record;
use quorate_base::codec::record::{FRAME_BYTES, Frame, FrameLocation};
use quorate_base::types::log::{LogEntry, Payload, Vote};
use quorate_base::types::{Position, ReplicaId};

/// Format of all records and segment headers.
pub(super) const FORMAT: u8 = 1;
/// Length of a write start.
pub(super) const WRITE_START_BYTES: usize = FRAME_BYTES + 8;
/// Length of a record of entries without the entries.
pub(super) const ENTRIES_BYTES: usize = FRAME_BYTES + 12;
/// Length of an entry in a record without its payload.
pub(super) const ENTRY_BYTES: usize = 13;

/// A change of a replica's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Record {
    /// The first record of every write. Everything before it is synced.
    WriteStart { synced: u64 },
    /// Appends entries. Replaces all entries from the first index on.
    Entries(Vec<LogEntry>),
    /// Replaces the vote.
    Vote(Vote),
    /// Removes all entries after this position.
    Truncate(Option<Position>),
    /// Removes all entries up to this position.
    Purge(Position),
    /// Creates the replica's log. Contains its description.
    Created(Bytes),
    /// Removes the replica's log permanently.
    Removed,
    /// Entries that were copied from an older segment. Removes nothing.
    CopiedEntries(Vec<LogEntry>),
    /// State that was copied from an older segment. Removes nothing.
    CopiedState { purged: Option<Position>, vote: Option<Vote>, about: Bytes },
    /// The replica has lost acknowledged entries. Holds until its log reaches this position.
    Lost(Position),
}

const WRITE_START: u8 = 1;

impl Record {
    fn kind(&self) -> u8 {
        match self {
            Record::WriteStart { .. } => WRITE_START,
            Record::Entries(_) => 2,
            Record::Vote(_) => 3,
            Record::Truncate(_) => 4,
            Record::Purge(_) => 5,
            Record::Created(_) => 6,
            Record::Removed => 7,
            Record::CopiedEntries(_) => 8,
            Record::CopiedState { .. } => 9,
            Record::Lost(_) => 10,
        }
    }

    /// Length of the encoded record.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Record::WriteStart { .. } => WRITE_START_BYTES,
            Record::Entries(entries) | Record::CopiedEntries(entries) => {
                ENTRIES_BYTES + entries.iter().map(entry_bytes).sum::<usize>()
            }
            Record::Vote(_) => FRAME_BYTES + 17,
            Record::Truncate(last) => FRAME_BYTES + option_bytes(last.is_some(), 16),
            Record::Purge(_) | Record::Lost(_) => FRAME_BYTES + 16,
            Record::Created(about) => FRAME_BYTES + about.len(),
            Record::Removed => FRAME_BYTES,
            Record::CopiedState { purged, vote, about } => {
                let fixed = option_bytes(purged.is_some(), 16) + option_bytes(vote.is_some(), 17);
                FRAME_BYTES + fixed + about.len()
            }
        }
    }

    pub(super) fn encode(&self, buffer: &mut Vec<u8>, location: FrameLocation, replica: ReplicaId) {
        record::encode(buffer, location, FORMAT, self.kind(), replica.0, |body| {
            self.encode_body(body);
        });
    }

    fn encode_body(&self, body: &mut Vec<u8>) {
        match self {
            Record::WriteStart { synced } => body.extend_from_slice(&synced.to_le_bytes()),
            Record::Entries(entries) | Record::CopiedEntries(entries) => put_entries(body, entries),
            Record::Vote(vote) => put_vote(body, vote),
            Record::Truncate(last) => put_option(body, last.as_ref(), put_position),
            Record::Purge(upto) | Record::Lost(upto) => put_position(body, upto),
            Record::Created(about) => body.extend_from_slice(about),
            Record::Removed => {}
            Record::CopiedState { purged, vote, about } => {
                put_option(body, purged.as_ref(), put_position);
                put_option(body, vote.as_ref(), put_vote);
                body.extend_from_slice(about);
            }
        }
    }

    /// Decodes a frame with a valid checksum. Fails for a record of a newer program version.
    pub(super) fn decode(frame: &Frame) -> Result<Record, Unreadable> {
        if frame.version != FORMAT {
            return Err(Unreadable::Version(frame.version));
        }
        let mut body = frame.body.clone();
        let record = match frame.kind {
            WRITE_START => take_u64(&mut body).map(|synced| Record::WriteStart { synced }),
            2 => take_entries(&mut body).map(Record::Entries),
            3 => take_vote(&mut body).map(Record::Vote),
            4 => take_option(&mut body, take_position).map(Record::Truncate),
            5 => take_position(&mut body).map(Record::Purge),
            6 => Some(Record::Created(take_rest(&mut body))),
            7 => Some(Record::Removed),
            8 => take_entries(&mut body).map(Record::CopiedEntries),
            9 => take_state(&mut body),
            10 => take_position(&mut body).map(Record::Lost),
            kind => return Err(Unreadable::Kind(kind)),
        };
        record.filter(|_| body.is_empty()).ok_or(Unreadable::Body(frame.kind))
    }
}

/// A valid frame whose content is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unreadable {
    #[error("a record of format {0}; this program supports format {FORMAT}")]
    Version(u8),
    #[error("a record of unknown kind {0}")]
    Kind(u8),
    #[error("a record of kind {0} with an invalid body")]
    Body(u8),
}

/// Length of an entry in a record.
pub(super) fn entry_bytes(entry: &LogEntry) -> usize {
    ENTRY_BYTES + entry.payload.bytes().len()
}

/// The offset of the first write start in `bytes`, which are stored at `from`. Everything before it was
/// synced.
pub(super) fn find_write_start(bytes: &Bytes, from: FrameLocation) -> Option<u64> {
    let mut start = 0;
    while start + WRITE_START_BYTES <= bytes.len() {
        // Most of an unfilled segment is zeros. Comparing whole blocks is fast.
        if bytes[start..].starts_with(ZEROS) {
            start += ZEROS.len();
            continue;
        }
        let block = start..(start + ZEROS.len()).min(bytes.len() - WRITE_START_BYTES + 1);
        start = block.end;
        for at in block {
            if is_write_start(bytes, at, from) {
                return Some(from.offset + at as u64);
            }
        }
    }
    None
}

fn is_write_start(bytes: &Bytes, at: usize, from: FrameLocation) -> bool {
    if bytes[at] != WRITE_START_LENGTH.to_le_bytes()[0] || bytes[at + 9] != WRITE_START {
        return false;
    }
    let location = FrameLocation { offset: from.offset + at as u64, ..from };
    let window = bytes.slice(at..at + WRITE_START_BYTES);
    matches!(record::decode(&window, location), Ok(Some(frame)) if frame.kind == WRITE_START)
}

/// A write start neither begins with so many zeros nor ends with them, so no write start is skipped.
const ZEROS: &[u8] = &[0; 4096];
const WRITE_START_LENGTH: u32 = 26;
const _: () = assert!(WRITE_START_BYTES == 26);

fn option_bytes(present: bool, bytes: usize) -> usize {
    1 + if present { bytes } else { 0 }
}

fn put_option<T>(body: &mut Vec<u8>, value: Option<&T>, put: fn(&mut Vec<u8>, &T)) {
    body.push(u8::from(value.is_some()));
    if let Some(value) = value {
        put(body, value);
    }
}

fn put_position(body: &mut Vec<u8>, position: &Position) {
    body.extend_from_slice(&position.term.to_le_bytes());
    body.extend_from_slice(&position.index.to_le_bytes());
}

fn put_vote(body: &mut Vec<u8>, vote: &Vote) {
    body.extend_from_slice(&vote.term.to_le_bytes());
    body.extend_from_slice(&vote.replica.0.to_le_bytes());
    body.push(u8::from(vote.committed));
}

fn put_entries(body: &mut Vec<u8>, entries: &[LogEntry]) {
    let first = entries.first().map_or(0, |entry| entry.position.index);
    let count = u32::try_from(entries.len()).expect("a record's entries are few");
    body.extend_from_slice(&first.to_le_bytes());
    body.extend_from_slice(&count.to_le_bytes());
    for entry in entries {
        let (kind, payload) = match &entry.payload {
            Payload::Blank => (0, &[][..]),
            Payload::Command(bytes) => (1, &bytes[..]),
            Payload::Membership(bytes) => (2, &bytes[..]),
        };
        let length = u32::try_from(payload.len()).expect("an entry fits in a segment");
        body.extend_from_slice(&entry.position.term.to_le_bytes());
        body.push(kind);
        body.extend_from_slice(&length.to_le_bytes());
        body.extend_from_slice(payload);
    }
}

fn take_u64(body: &mut Bytes) -> Option<u64> {
    body.try_get_u64_le().ok()
}

fn take_rest(body: &mut Bytes) -> Bytes {
    body.split_to(body.len())
}

fn take_option<T>(body: &mut Bytes, take: fn(&mut Bytes) -> Option<T>) -> Option<Option<T>> {
    match body.try_get_u8().ok()? {
        0 => Some(None),
        1 => take(body).map(Some),
        _ => None,
    }
}

fn take_position(body: &mut Bytes) -> Option<Position> {
    let term = take_u64(body)?;
    let index = take_u64(body)?;
    Some(Position { term, index })
}

fn take_vote(body: &mut Bytes) -> Option<Vote> {
    let term = take_u64(body)?;
    let replica = ReplicaId(take_u64(body)?);
    let committed = match body.try_get_u8().ok()? {
        0 => false,
        1 => true,
        _ => return None,
    };
    Some(Vote { term, replica, committed })
}

fn take_state(body: &mut Bytes) -> Option<Record> {
    Some(Record::CopiedState {
        purged: take_option(body, take_position)?,
        vote: take_option(body, take_vote)?,
        about: take_rest(body),
    })
}

fn take_entries(body: &mut Bytes) -> Option<Vec<LogEntry>> {
    let first = take_u64(body)?;
    let count = body.try_get_u32_le().ok()?;
    let mut entries = Vec::new();
    for nth in 0..u64::from(count) {
        let index = first.checked_add(nth)?;
        entries.push(take_entry(body, index)?);
    }
    Some(entries)
}

fn take_entry(body: &mut Bytes, index: u64) -> Option<LogEntry> {
    let term = take_u64(body)?;
    let kind = body.try_get_u8().ok()?;
    let length = usize::try_from(body.try_get_u32_le().ok()?).ok()?;
    if length > body.len() {
        return None;
    }
    let bytes = body.split_to(length);
    let payload = match kind {
        0 if bytes.is_empty() => Payload::Blank,
        1 => Payload::Command(bytes),
        2 => Payload::Membership(bytes),
        _ => return None,
    };
    let position = Position { term, index };
    Some(LogEntry { position, payload })
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCATION: FrameLocation = FrameLocation { file: 3, offset: 512 };

    fn position(term: u64, index: u64) -> Position {
        Position { term, index }
    }

    fn one_of_each() -> Vec<Record> {
        let vote = Vote { term: 4, replica: ReplicaId(9), committed: true };
        let entries = vec![
            LogEntry { position: position(3, 10), payload: Payload::Blank },
            LogEntry { position: position(4, 11), payload: Payload::Command(Bytes::from_static(b"put")) },
            LogEntry { position: position(4, 12), payload: Payload::Membership(Bytes::from_static(b"")) },
        ];
        vec![
            Record::WriteStart { synced: 512 },
            Record::Entries(entries.clone()),
            Record::Vote(vote),
            Record::Truncate(None),
            Record::Truncate(Some(position(1, 2))),
            Record::Purge(position(3, 4)),
            Record::Created(Bytes::from_static(b"by split")),
            Record::Removed,
            Record::CopiedEntries(entries),
            Record::CopiedState { purged: Some(position(5, 6)), vote: Some(vote), about: Bytes::new() },
            Record::Lost(position(7, 8)),
        ]
    }

    #[test]
    fn every_kind_of_record_is_read_back() {
        for record in one_of_each() {
            let mut buffer = Vec::new();
            record.encode(&mut buffer, LOCATION, ReplicaId(7));
            assert_eq!(buffer.len(), record.bytes(), "{record:?}");
            let frame = record::decode(&buffer.into(), LOCATION).unwrap().unwrap();
            assert_eq!(frame.owner, 7);
            assert_eq!(Record::decode(&frame), Ok(record));
        }
    }

    /// An example of the first version. Existing logs must stay readable.
    #[test]
    fn the_stored_format_has_not_changed() {
        let mut buffer = Vec::new();
        one_of_each()[1].encode(&mut buffer, LOCATION, ReplicaId(7));
        let hex: String = buffer.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, FIRST_VERSION);
    }

    const FIRST_VERSION: &str = "48000000c2a1e975010207000000000000000a00000000000000\
        03000000030000000000000000000000000400000000000000010300000070757404000000000000000200000000";

    #[test]
    fn invalid_bodies_and_unknown_kinds_are_rejected() {
        let frame = |version, kind, body: &'static [u8]| Frame {
            version,
            kind,
            owner: 1,
            body: Bytes::from_static(body),
        };
        assert_eq!(Record::decode(&frame(2, 7, b"")), Err(Unreadable::Version(2)));
        assert_eq!(Record::decode(&frame(1, 99, b"")), Err(Unreadable::Kind(99)));
        assert_eq!(Record::decode(&frame(1, 7, b"x")), Err(Unreadable::Body(7)));
        assert_eq!(Record::decode(&frame(1, 1, b"x")), Err(Unreadable::Body(1)));
        let many = b"\0\0\0\0\0\0\0\0\xff\xff\xff\xff";
        assert_eq!(Record::decode(&frame(1, 2, many)), Err(Unreadable::Body(2)));
    }

    #[test]
    fn a_write_start_is_found_only_at_its_own_location() {
        let mut buffer = vec![7; 30];
        let location = FrameLocation { offset: LOCATION.offset + 30, ..LOCATION };
        Record::WriteStart { synced: 1 }.encode(&mut buffer, location, ReplicaId(0));
        let bytes = Bytes::from(buffer);
        assert_eq!(find_write_start(&bytes, LOCATION), Some(location.offset));
        let shifted = FrameLocation { offset: 0, ..LOCATION };
        assert_eq!(find_write_start(&bytes, shifted), None);
    }
}
