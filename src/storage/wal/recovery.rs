//! Recovery: builds the index from the segments and detects damage. Pure: `wal/open.rs` reads the files.
//!
//! After a power cut, the last write can be incomplete. It was never acknowledged, so it is discarded. Any
//! other unreadable data was acknowledged, so the log is damaged. Synced data can be recognized: in a segment
//! with a successor, everything up to the end that the successor's header names; in the last segment,
//! everything before the last write start.

use std::collections::BTreeMap;

use bytes::Bytes;

use quorate_base::codec::record;
use quorate_base::codec::record::FrameLocation;
use quorate_base::types::ReplicaId;

use crate::wal::index::{Index, Live, Location};
use crate::wal::record::{Record, Unreadable, find_write_start};
use crate::wal::segment::HEADER_BYTES;

/// The content of the segments read so far.
#[derive(Debug, Default)]
pub(super) struct Recovered {
    pub(super) replicas: BTreeMap<ReplicaId, Index>,
    pub(super) live: Live,
}

/// End of the records in the last segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct End {
    /// Offset after the last complete record.
    pub(super) offset: u64,
    /// Offset of the last write, which may not be synced.
    pub(super) synced: u64,
    /// Whether an incomplete record was found and discarded.
    pub(super) incomplete: bool,
}

/// Synced data that cannot be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Damaged {
    pub(super) offset: u64,
    pub(super) reason: String,
    /// Whether the bytes are intact, but of an unsupported format.
    pub(super) whole: bool,
    /// The format, if that is the reason.
    pub(super) version: Option<u32>,
}

impl Damaged {
    fn new(offset: u64, reason: impl ToString) -> Damaged {
        Damaged { offset, reason: reason.to_string(), whole: false, version: None }
    }

    fn unreadable(offset: u64, error: Unreadable) -> Damaged {
        let version = match error {
            Unreadable::Version(version) => Some(u32::from(version)),
            Unreadable::Kind(_) | Unreadable::Body(_) => None,
        };
        Damaged { whole: true, version, ..Damaged::new(offset, error) }
    }
}

impl Recovered {
    /// Reads a segment that has a successor, whose header names its `end`.
    pub(super) fn read_ended(&mut self, sequence: u64, bytes: &Bytes, end: u64) -> Result<(), Damaged> {
        let length = usize::try_from(end).ok();
        let inside = length.filter(|length| (HEADER_BYTES as usize..=bytes.len()).contains(length));
        let Some(length) = inside else {
            let reason =
                format!("the next segment says that the records end at {end}, which is outside the file");
            return Err(Damaged::new(bytes.len() as u64, reason));
        };
        let mut reader = Reader::new(sequence, bytes.slice(..length));
        while let Some((record, replica, location)) = reader.next()? {
            self.take(&record, replica, location);
        }
        if reader.offset != end {
            let reason = format!("the records end here, but were written up to {end}");
            return Err(Damaged::new(reader.offset, reason));
        }
        Ok(())
    }

    /// Reads the last segment, which can end with an incomplete write.
    pub(super) fn read_last(&mut self, sequence: u64, bytes: &Bytes) -> Result<End, Damaged> {
        let mut reader = Reader::new(sequence, bytes.clone());
        let mut synced = HEADER_BYTES;
        let damage = loop {
            match reader.next() {
                Ok(None) => break None,
                Err(damage) if damage.whole => return Err(damage),
                Err(damage) => break Some(damage),
                Ok(Some((Record::WriteStart { .. }, _, at))) => synced = u64::from(at.offset),
                Ok(Some((record, replica, location))) => self.take(&record, replica, location),
            }
        };
        let offset = reader.offset;
        // The next write begins only after everything before it was synced.
        if let Some(next_write) = find_write_start(&reader.rest(), reader.location()) {
            let reason = damage.map_or("no record".to_string(), |damage| damage.reason);
            let reason =
                format!("{reason}; the data was synced, because a later write begins at {next_write}");
            return Err(Damaged::new(offset, reason));
        }
        Ok(End { offset, synced, incomplete: damage.is_some() })
    }

    /// Checks the indexes after all segments were read.
    pub(super) fn check(&self) -> Result<(), String> {
        for (replica, index) in &self.replicas {
            let checked = index.check();
            checked.map_err(|reason| format!("replica {replica}: {reason}"))?;
        }
        Ok(())
    }

    fn take(&mut self, record: &Record, replica: ReplicaId, location: Location) {
        if matches!(record, Record::WriteStart { .. }) {
            return;
        }
        let index = self.replicas.entry(replica).or_default();
        index.apply(record, location, &mut self.live);
    }
}

/// Reads the records of one segment.
struct Reader {
    sequence: u64,
    bytes: Bytes,
    offset: u64,
}

impl Reader {
    fn new(sequence: u64, bytes: Bytes) -> Reader {
        Reader { sequence, bytes, offset: HEADER_BYTES }
    }

    fn location(&self) -> FrameLocation {
        FrameLocation { file: self.sequence, offset: self.offset }
    }

    fn rest(&self) -> Bytes {
        let offset = usize::try_from(self.offset).unwrap_or(usize::MAX);
        self.bytes.slice(offset.min(self.bytes.len())..)
    }

    fn next(&mut self) -> Result<Option<(Record, ReplicaId, Location)>, Damaged> {
        let decoded = record::decode(&self.rest(), self.location());
        let frame = match decoded {
            Ok(Some(frame)) => frame,
            Ok(None) => return Ok(None),
            Err(damage) => return Err(Damaged::new(self.offset, damage)),
        };
        let read = Record::decode(&frame);
        let record = read.map_err(|error| Damaged::unreadable(self.offset, error))?;
        let location = Location {
            segment: self.sequence,
            offset: u32::try_from(self.offset).expect("a segment is below 4 GiB"),
            bytes: u32::try_from(frame.bytes()).expect("a segment is below 4 GiB"),
        };
        self.offset += u64::from(location.bytes);
        Ok(Some((record, ReplicaId(frame.owner), location)))
    }
}
