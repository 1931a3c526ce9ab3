//! The stored form of a version. Pure.
//!
//! It consists of a format byte, flags, the timestamp of the version, the timestamp of the command if it
//! differs, the request id, and the time to live if there is one. Then follows the value, or the number of its chunks and its length, or
//! nothing. Timestamps of commands rise along the log. Timestamps of versions rise only per key, because a
//! transaction chooses its timestamp later.

use bytes::{Buf, Bytes};

use quorate_base::types::ttl::{TTL_BYTES, TTL_WITH_ORIGIN_BYTES};
use quorate_base::types::{RequestId, Timestamp, Ttl, Value};

use crate::machine::MachineError;

/// Older programs report another format as damage. A new format therefore needs a new format of the node's
/// directory, which older programs refuse to open.
const FORMAT: u8 = 1;

const VALUE: u8 = 1;
const TOMBSTONE: u8 = 1 << 1;
const CHUNKED: u8 = 1 << 2;
const COMMAND_TIMESTAMP: u8 = 1 << 3;
const TTL: u8 = 1 << 4;
/// With [`TTL`]: the time to live has an origin.
const TTL_ORIGIN: u8 = 1 << 5;
const KNOWN_FLAGS: u8 = VALUE | TOMBSTONE | CHUNKED | COMMAND_TIMESTAMP | TTL | TTL_ORIGIN;

/// Longest encoded version without its value and its time to live, in bytes.
pub(crate) const HEADER_BYTES_MAX: usize = 1 + 1 + 8 + 8 + 16;

/// The write that created a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Author {
    /// Timestamp of the version.
    pub timestamp: Timestamp,
    /// Timestamp of the command. Equal to `timestamp` outside of transactions.
    pub command: Timestamp,
    pub request: RequestId,
}

/// The content of a version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Content {
    Value(Value),
    /// A long value, which is stored in chunks.
    Chunked {
        chunks: u32,
        /// Length of the value in bytes.
        bytes: u32,
    },
    /// The key was deleted.
    Tombstone,
}

/// One version of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Version {
    /// The write that created it.
    pub author: Author,
    pub content: Content,
    pub ttl: Option<Ttl>,
}

impl Version {
    /// The stored form.
    pub fn encode(&self) -> Vec<u8> {
        let (flag, tail): (u8, &[u8]) = match &self.content {
            Content::Value(value) => (VALUE, value),
            Content::Chunked { .. } => (VALUE | CHUNKED, &[]),
            Content::Tombstone => (TOMBSTONE, &[]),
        };
        let own_command = self.author.command != self.author.timestamp;
        let ttl_flags = self.ttl.map_or(0, |ttl| TTL | ttl.origin().map_or(0, |_| TTL_ORIGIN));
        let mut out = Vec::with_capacity(HEADER_BYTES_MAX + 8 + tail.len());
        out.push(FORMAT);
        out.push(flag | if own_command { COMMAND_TIMESTAMP } else { 0 } | ttl_flags);
        out.extend_from_slice(&self.author.timestamp.0.to_be_bytes());
        if own_command {
            out.extend_from_slice(&self.author.command.0.to_be_bytes());
        }
        out.extend_from_slice(&self.author.request.0);
        if let Some(ttl) = self.ttl {
            out.extend(ttl.to_bytes());
        }
        if let Content::Chunked { chunks, bytes } = &self.content {
            out.extend_from_slice(&chunks.to_be_bytes());
            out.extend_from_slice(&bytes.to_be_bytes());
        }
        out.extend_from_slice(tail);
        out
    }

    /// Decodes the stored form. The value shares the record's memory.
    pub fn decode(record: Bytes) -> Result<Version, MachineError> {
        let header = Header::of(&record)?;
        let mut tail = record;
        tail.advance(header.bytes);
        let content = if header.is_tombstone() {
            Content::Tombstone
        } else if header.is_chunked() {
            let (chunks, bytes) = header.chunks_and_bytes(&tail)?;
            Content::Chunked { chunks, bytes }
        } else {
            Content::Value(tail)
        };
        Ok(Version { author: header.author, content, ttl: header.ttl })
    }
}

/// The metadata of a version, which can be read without its value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The write that created the version.
    pub author: Author,
    pub ttl: Option<Ttl>,
    flags: u8,
    bytes: usize,
}

impl Header {
    /// Decodes the start of a stored version.
    pub fn of(record: &[u8]) -> Result<Header, MachineError> {
        let short = || MachineError::Failed("a stored version is incomplete".to_owned());
        let (&[format, flags], mut rest) = record.split_first_chunk::<2>().ok_or_else(short)?;
        if format != FORMAT || flags & !KNOWN_FLAGS != 0 {
            return Err(MachineError::Failed(format!(
                "a stored version has format {format} and flags {flags:#04x}; this program supports format \
                 {FORMAT} with flags {KNOWN_FLAGS:#04x}"
            )));
        }
        let mut timestamp = || {
            let (timestamp, after) = rest.split_first_chunk::<8>().ok_or_else(short)?;
            rest = after;
            Ok::<_, MachineError>(Timestamp(u64::from_be_bytes(*timestamp)))
        };
        let own = timestamp()?;
        let command = if flags & COMMAND_TIMESTAMP != 0 { timestamp()? } else { own };
        let (request, mut rest) = rest.split_first_chunk::<16>().ok_or_else(short)?;
        let mut ttl = None;
        if flags & TTL != 0 {
            let length = if flags & TTL_ORIGIN != 0 { TTL_WITH_ORIGIN_BYTES } else { TTL_BYTES };
            let stored = rest.split_off(..length).ok_or_else(short)?;
            let invalid = || MachineError::Failed("a stored version has an invalid time to live".to_owned());
            ttl = Some(Ttl::from_bytes(stored).ok_or_else(invalid)?);
        }
        Ok(Header {
            author: Author { timestamp: own, command, request: RequestId(*request) },
            ttl,
            flags,
            bytes: record.len() - rest.len(),
        })
    }

    /// Whether the version is a deletion.
    pub fn is_tombstone(&self) -> bool {
        self.flags & TOMBSTONE != 0
    }

    /// Whether the value is stored in chunks.
    pub fn is_chunked(&self) -> bool {
        self.flags & CHUNKED != 0
    }

    /// Number of chunks of the value of `record`; 0 if it is not chunked.
    pub fn chunks(&self, record: &[u8]) -> Result<u32, MachineError> {
        if !self.is_chunked() {
            return Ok(0);
        }
        Ok(self.chunks_and_bytes(&record[self.bytes..])?.0)
    }

    /// Length of the value of `record` in bytes; 0 if it has none.
    pub fn value_bytes(&self, record: &[u8]) -> Result<u64, MachineError> {
        let tail = &record[self.bytes..];
        match self.is_chunked() {
            true => Ok(u64::from(self.chunks_and_bytes(tail)?.1)),
            false => Ok(tail.len() as u64),
        }
    }

    fn chunks_and_bytes(&self, tail: &[u8]) -> Result<(u32, u32), MachineError> {
        let numbers: &[u8; 8] = tail
            .try_into()
            .map_err(|_| MachineError::Failed("the record of a long value has a wrong length".to_owned()))?;
        let both = u64::from_be_bytes(*numbers);
        Ok(((both >> 32) as u32, both as u32))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn content() -> impl Strategy<Value = Content> {
        prop_oneof![
            prop::collection::vec(any::<u8>(), 0..20).prop_map(|value| Content::Value(value.into())),
            any::<(u32, u32)>().prop_map(|(chunks, bytes)| Content::Chunked { chunks, bytes }),
            Just(Content::Tombstone),
        ]
    }

    proptest! {
        #[test]
        fn a_version_is_read_back(
            content in content(), timestamp in any::<u64>(), command in any::<u64>(), same in any::<bool>(),
            id in any::<[u8; 16]>(),
        ) {
            let author = Author {
                timestamp: Timestamp(timestamp),
                command: Timestamp(if same { timestamp } else { command }),
                request: RequestId(id),
            };
            let version = Version { author, content, ttl: None };
            prop_assert_eq!(Version::decode(version.encode().into()).unwrap(), version);
        }

        #[test]
        fn arbitrary_bytes_cause_no_panic(bytes in prop::collection::vec(0..4u8, 0..50)) {
            let _ = Version::decode(bytes.into());
        }
    }

    #[test]
    fn a_cut_record_or_an_unknown_format_or_flag_returns_an_error() {
        let author = Author { timestamp: Timestamp(2), command: Timestamp(1), request: RequestId([9; 16]) };
        let content = Content::Chunked { chunks: 2, bytes: 100_000 };
        let ttl = Ttl::from_seconds(5).map(|ttl| ttl.copied(Timestamp::from_wall(7_000)));
        let version = Version { author, content, ttl };
        let whole = version.encode();
        assert_eq!(Version::decode(whole.clone().into()).unwrap(), version);

        let cut = (0..whole.len()).map(|length| whole[..length].to_vec());
        let unknown = [[FORMAT + 1, whole[1]], [FORMAT, whole[1] | !KNOWN_FLAGS]];
        for damaged in cut.chain(unknown.map(|start| [&start, &whole[2..]].concat())) {
            assert!(Version::decode(damaged.clone().into()).is_err(), "{damaged:?}");
        }
    }

    #[test]
    fn the_format_has_not_changed() {
        let old = [&[1, 1][..], &0x0102_0304_0506_0708u64.to_be_bytes(), &[9; 16], b"value"].concat();
        let version = Version::decode(old.clone().into()).unwrap();
        assert_eq!(version.content, Content::Value(Bytes::from_static(b"value")));
        assert_eq!(version.author.timestamp, Timestamp(0x0102_0304_0506_0708));
        assert_eq!(version.encode(), old);
    }
}
