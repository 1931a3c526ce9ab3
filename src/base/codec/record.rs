//! The frame of records in the write-ahead log: length and checksum. Pure.
//!
//! ```text
//! length u32 | checksum u32 | version u8 | kind u8 | owner u64 | body
//! ```
//!
//! Integers are little-endian, and `length` counts the whole frame. The checksum is a CRC-32C of all other
//! bytes, seeded with the location of the frame. A frame at another location therefore never passes the
//! check, for example one that remains from an earlier use of the file. A length of 0 ends the sequence.

use bytes::Bytes;

/// Bytes of a frame with an empty body.
pub const FRAME_BYTES: usize = 18;

/// Location of a frame. No two frames ever have the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameLocation {
    /// Number of the file, which is never used twice.
    pub file: u64,
    /// Offset of the frame in the file.
    pub offset: u64,
}

impl FrameLocation {
    fn seed(self) -> u32 {
        let mut bytes = [0; 16];
        bytes[..8].copy_from_slice(&self.file.to_le_bytes());
        bytes[8..].copy_from_slice(&self.offset.to_le_bytes());
        crc32c::crc32c(&bytes)
    }
}

/// A frame with a valid checksum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Frame {
    /// Version of the body's format.
    pub version: u8,
    /// Kind of the body.
    pub kind: u8,
    /// Owner of the record: a replica's id.
    pub owner: u64,
    /// The body. It shares memory with the decoded bytes.
    pub body: Bytes,
}

impl Frame {
    /// Length of the frame.
    pub fn bytes(&self) -> usize {
        FRAME_BYTES + self.body.len()
    }
}

/// Bytes that are not a valid frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Damage {
    /// The length is impossible.
    #[error("a record of {length} bytes, but only {available} bytes are left")]
    Length {
        /// The stored length.
        length: u32,
        /// Number of available bytes.
        available: usize,
    },
    /// The checksum does not match the bytes and their location.
    #[error("checksum {actual:08x}, not {expected:08x}")]
    Checksum {
        /// The stored checksum.
        expected: u32,
        /// The calculated checksum.
        actual: u32,
    },
}

/// Appends a frame. `body` appends the body.
pub fn encode(
    buffer: &mut Vec<u8>,
    location: FrameLocation,
    version: u8,
    kind: u8,
    owner: u64,
    body: impl FnOnce(&mut Vec<u8>),
) {
    let start = buffer.len();
    buffer.extend_from_slice(&[0; 8]);
    buffer.push(version);
    buffer.push(kind);
    buffer.extend_from_slice(&owner.to_le_bytes());
    body(buffer);
    let frame = &mut buffer[start..];
    let length = u32::try_from(frame.len()).expect("a record is far below 4 GiB");
    frame[..4].copy_from_slice(&length.to_le_bytes());
    let checksum = checksum(frame, location);
    frame[4..8].copy_from_slice(&checksum.to_le_bytes());
}

/// The frame at the start of `bytes`, which are stored at `location`; `None` at the end of the sequence.
pub fn decode(bytes: &Bytes, location: FrameLocation) -> Result<Option<Frame>, Damage> {
    let Some(length) = number(bytes, 0).filter(|length| *length != 0) else {
        return Ok(None);
    };
    let available = bytes.len();
    let whole = usize::try_from(length).unwrap_or(usize::MAX);
    if whole < FRAME_BYTES || whole > available {
        return Err(Damage::Length { length, available });
    }
    let frame = bytes.slice(..whole);
    let expected = number(&frame, 4).expect("a frame has its head");
    let actual = checksum(&frame, location);
    if expected != actual {
        return Err(Damage::Checksum { expected, actual });
    }
    let mut owner = [0; 8];
    owner.copy_from_slice(&frame[10..FRAME_BYTES]);
    Ok(Some(Frame {
        version: frame[8],
        kind: frame[9],
        owner: u64::from_le_bytes(owner),
        body: frame.slice(FRAME_BYTES..),
    }))
}

fn number(bytes: &[u8], at: usize) -> Option<u32> {
    let four = bytes.get(at..at + 4)?;
    Some(u32::from_le_bytes(four.try_into().ok()?))
}

fn checksum(frame: &[u8], location: FrameLocation) -> u32 {
    let length = crc32c::crc32c_append(location.seed(), &frame[..4]);
    crc32c::crc32c_append(length, &frame[8..])
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCATION: FrameLocation = FrameLocation { file: 7, offset: 512 };

    fn encoded() -> Bytes {
        let mut buffer = Vec::new();
        encode(&mut buffer, LOCATION, 1, 3, 42, |body| {
            body.extend_from_slice(b"hello");
        });
        buffer.into()
    }

    #[test]
    fn a_frame_is_valid_at_its_own_location_only() {
        let frame = decode(&encoded(), LOCATION).unwrap().unwrap();
        assert_eq!((frame.version, frame.kind, frame.owner), (1, 3, 42));
        assert_eq!(&frame.body[..], b"hello");
        for location in [FrameLocation { file: 8, ..LOCATION }, FrameLocation { offset: 513, ..LOCATION }] {
            assert!(matches!(decode(&encoded(), location), Err(Damage::Checksum { .. })));
        }
    }

    #[test]
    fn flipped_and_missing_bytes_are_detected() {
        for at in 0..encoded().len() {
            let mut flipped = encoded().to_vec();
            flipped[at] ^= 0x10;
            assert!(decode(&flipped.into(), LOCATION).is_err(), "byte {at}");
            if at >= 4 {
                assert!(decode(&encoded().slice(..at), LOCATION).is_err(), "cut {at}");
            }
        }
        assert_eq!(decode(&Bytes::from_static(&[0; 64]), LOCATION), Ok(None));
        assert_eq!(decode(&Bytes::new(), LOCATION), Ok(None));
    }
}
