//! The file of one layer: its changes in key order, in blocks with checksums.
//!
//! ```text
//! header    "quorbuf", format, number of the file
//! block     length, checksum, changes
//! change    length of the key, length of the value or `ff ff ff ff` for a removal, key, value
//! ```
//!
//! Numbers are big-endian. The checksum of a block covers the whole file up to the end of the block, except
//! for earlier checksums. The manifest contains the length and the last checksum of the file, and so detects
//! damaged, incomplete and wrong files.

use std::io;
use std::path::Path;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use quorate_base::codec::layout;
use quorate_base::env::files::{File, Files};
use quorate_base::types::Timestamp;

use crate::engine::Batch;
use crate::engine::buffer::layer::Map;

const MAGIC: &[u8; 7] = b"quorbuf";
const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 16;
const BLOCK_HEADER_BYTES: usize = 8;
/// A block ends after the change that fills it. A read of one ended version reads a whole block.
const BLOCK_BYTES: usize = 16 * 1024;
const REMOVED: u32 = u32::MAX;

/// The manifest's record of a complete file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Written {
    /// The number of the file. Later files have higher numbers.
    pub(super) number: u64,
    pub(super) bytes: u64,
    pub(super) checksum: u32,
    /// How many of the bytes are ended versions.
    pub(super) ended_bytes: u64,
    /// The highest end of these versions.
    pub(super) ended_up_to: Timestamp,
}

/// The name of a file in the buffer's directory.
pub(super) fn name(number: u64) -> String {
    format!("{number:016x}.changes")
}

fn header(number: u64) -> Vec<u8> {
    [&MAGIC[..], &[FORMAT], &number.to_be_bytes()].concat()
}

/// Writes and syncs the content of a file. The file may be longer: the rest is ignored. It is synced each time that
/// `sync_bytes` were written, so that a sync of the log does not have to wait for the whole file.
pub(super) fn write(
    file: &dyn File,
    number: u64,
    map: &Map,
    sync_bytes: usize,
) -> io::Result<(Written, EndedBlocks)> {
    let block_bytes = BLOCK_BYTES.min(sync_bytes);
    let mut out = header(number);
    let mut written = Written { number, checksum: crc32c::crc32c(&out), ..Written::default() };
    let mut begin = out.len();
    out.extend([0; BLOCK_HEADER_BYTES]);
    let mut ended_blocks = Vec::new();
    let mut first_ended = None;

    let mut changes = map.iter().peekable();
    while let Some((key, stored)) = changes.next() {
        put_change(&mut out, key, stored.value.as_deref());
        if let (Some(end), Some(value)) = (layout::end_of(key), &stored.value) {
            written.ended_bytes += (key.len() + value.len()) as u64;
            written.ended_up_to = written.ended_up_to.max(end);
            first_ended.get_or_insert(key);
        }
        let is_last = changes.peek().is_none();
        if out.len() - begin < block_bytes && !is_last {
            continue;
        }

        let block = Block { offset: written.bytes + begin as u64, before: written.checksum };
        ended_blocks.extend(first_ended.take().map(|key| (key.to_vec(), block)));
        written.checksum = seal(&mut out[begin..], written.checksum);
        if out.len() >= sync_bytes || is_last {
            file.write_at(&out, written.bytes)?;
            file.sync_data()?;
            written.bytes += out.len() as u64;
            out.clear();
        }
        begin = out.len();
        out.extend([0; BLOCK_HEADER_BYTES]);
    }
    Ok((written, ended_blocks.into()))
}

/// Fills in the header of a block and returns its checksum. `before` is the checksum of the previous block.
fn seal(block: &mut [u8], before: u32) -> u32 {
    let (header, changes) = block.split_at_mut(BLOCK_HEADER_BYTES);
    let length = length(changes.len()).to_be_bytes();
    let checksum = crc32c::crc32c_append(crc32c::crc32c_append(before, &length), changes);
    header[..4].copy_from_slice(&length);
    header[4..].copy_from_slice(&checksum.to_be_bytes());
    checksum
}

fn length(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("the limit for requests is far below 4 GiB")
}

fn put_change(out: &mut Vec<u8>, key: &[u8], value: Option<&[u8]>) {
    out.extend(length(key.len()).to_be_bytes());
    out.extend(value.map_or(REMOVED, |value| length(value.len())).to_be_bytes());
    out.extend(key);
    out.extend(value.unwrap_or_default());
}

/// Why a file cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum ReadError {
    /// The file is damaged or missing.
    #[error("{0}")]
    Damaged(String),
    /// The disk reports an error.
    #[error(transparent)]
    Io(#[from] io::Error),
}

fn damaged(what: &str, offset: u64) -> ReadError {
    ReadError::Damaged(format!("at offset {offset}: {what} is damaged"))
}

/// The offset of a block in its file, and the checksum of the block before it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Block {
    offset: u64,
    before: u32,
}

/// The blocks of a file that have ended versions, each with the key of the first one.
pub(super) type EndedBlocks = Arc<[(Vec<u8>, Block)]>;

/// The changes of a block. They are borrowed, because most readers skip most of them.
#[derive(Default)]
pub(super) struct BlockChanges {
    bytes: Vec<u8>,
    read_bytes: usize,
}

impl BlockChanges {
    /// `None` if the last change is incomplete.
    fn new(bytes: Vec<u8>) -> Option<BlockChanges> {
        let mut changes = BlockChanges { bytes, read_bytes: 0 };
        while changes.next_change().is_some() {}
        let is_complete = changes.read_bytes == changes.bytes.len();
        is_complete.then_some(BlockChanges { read_bytes: 0, ..changes })
    }

    /// The next key, with its value unless it was removed.
    pub(super) fn next_change(&mut self) -> Option<(&[u8], Option<&[u8]>)> {
        let (lengths, rest) = self.bytes[self.read_bytes..].split_at_checked(8)?;
        let (key, rest) = rest.split_at_checked(number(&lengths[..4]) as usize)?;
        let value = match number(&lengths[4..]) {
            REMOVED => None,
            bytes => Some(rest.get(..bytes as usize)?),
        };
        self.read_bytes += lengths.len() + key.len() + value.map_or(0, <[u8]>::len);
        Some((key, value))
    }

    pub(super) fn into_batch(mut self) -> Batch {
        let mut batch = Batch::default();
        while let Some((key, value)) = self.next_change() {
            batch.changes.push((key.to_vec(), value.map(<[u8]>::to_vec)));
        }
        batch
    }
}

/// Opens a file.
pub(super) fn open(
    files: &dyn Files,
    directory: &Path,
    written: &Written,
) -> Result<Arc<dyn File>, ReadError> {
    match files.open(&directory.join(name(written.number))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            Err(ReadError::Damaged("the file is missing".to_owned()))
        }
        opened => Ok(opened?),
    }
}

/// Reads a whole file and passes the changes of each block to `take`.
pub(super) fn read(
    file: &dyn File,
    written: &Written,
    mut take: impl FnMut(Block, BlockChanges),
) -> Result<(), ReadError> {
    let mut found = [0; HEADER_BYTES];
    read_at(file, written, &mut found, 0)?;
    if found[..] != header(written.number) {
        return Err(damaged("the header", 0));
    }
    let mut block = Block { offset: HEADER_BYTES as u64, before: crc32c::crc32c(&found) };
    while block.offset < written.bytes {
        let (changes, next) = read_block(file, written, block)?;
        take(block, changes);
        block = next;
    }
    match block.before == written.checksum {
        true => Ok(()),
        false => Err(damaged("the last checksum", block.offset)),
    }
}

/// Reads the changes of a block, and returns the offset of the next one.
pub(super) fn read_block(
    file: &dyn File,
    written: &Written,
    Block { offset, before }: Block,
) -> Result<(BlockChanges, Block), ReadError> {
    let mut header = [0; BLOCK_HEADER_BYTES];
    read_at(file, written, &mut header, offset)?;
    let (length, stored) = (number(&header[..4]), number(&header[4..]));
    if u64::from(length) > written.bytes {
        return Err(damaged("the length of a block", offset));
    }
    let length = length as usize;
    let mut changes = vec![0; length];
    read_at(file, written, &mut changes, offset + BLOCK_HEADER_BYTES as u64)?;
    let checksum = crc32c::crc32c_append(crc32c::crc32c_append(before, &header[..4]), &changes);
    if checksum != stored {
        return Err(damaged("a block", offset));
    }
    let changes = BlockChanges::new(changes).ok_or_else(|| damaged("a change", offset))?;
    Ok((changes, Block { offset: offset + (BLOCK_HEADER_BYTES + length) as u64, before: checksum }))
}

fn read_at(file: &dyn File, written: &Written, bytes: &mut [u8], offset: u64) -> Result<(), ReadError> {
    if offset + bytes.len() as u64 > written.bytes {
        return Err(damaged("the length of a block", offset));
    }
    file.read_at(bytes, offset).map_err(|error| match error.kind() {
        io::ErrorKind::UnexpectedEof => ReadError::Damaged("the file is too short".to_owned()),
        _ => error.into(),
    })
}

fn number(bytes: &[u8]) -> u32 {
    bytes.iter().fold(0, |number, byte| number << 8 | u32::from(*byte))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::engine::Change;
    use crate::engine::buffer::layer::LastChange;
    use quorate_base::env::files::DiskFiles;

    fn map_of(changes: impl IntoIterator<Item = Change>, file: u64) -> Map {
        changes.into_iter().map(|(key, value)| (key.into(), LastChange { value, file })).collect()
    }

    fn read_all(directory: &Path, written: &Written) -> Result<Map, ReadError> {
        let mut changes = Vec::new();
        let file = open(&DiskFiles, directory, written)?;
        read(&*file, written, |_, block| changes.extend(block.into_batch().changes))?;
        Ok(map_of(changes, written.number))
    }

    #[test]
    fn a_file_returns_its_changes_and_every_damaged_byte_is_detected() {
        let change = |number: u8| {
            let value = (!number.is_multiple_of(3)).then(|| vec![number; usize::from(number)]);
            (vec![b'k', number], value)
        };
        let map = map_of((0..20).map(change), 7);
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let file = DiskFiles.create_zeroed(&directory.join(name(7)), 0).unwrap();
        let (written, _) = write(&*file, 7, &map, 100).unwrap();
        assert_eq!(read_all(directory, &written).unwrap(), map);
        let path = directory.join(name(7));
        let whole = fs::read(&path).unwrap();
        assert_eq!(whole.len() as u64, written.bytes);
        for at in 0..whole.len() {
            let mut flipped = whole.clone();
            flipped[at] ^= 0x10;
            fs::write(&path, flipped).unwrap();
            assert!(matches!(read_all(directory, &written), Err(ReadError::Damaged(_))), "byte {at}");
            fs::write(&path, &whole[..at]).unwrap();
            assert!(matches!(read_all(directory, &written), Err(ReadError::Damaged(_))), "{at} bytes");
        }
    }

    /// Existing data directories contain such files. If the format changes, it needs a new number.
    #[test]
    fn the_first_format_is_still_read_and_written() {
        let directory = tempfile::tempdir().unwrap();
        let map = map_of([(b"a".to_vec(), Some(b"1".to_vec())), (b"b".to_vec(), None)], 2);
        let file = DiskFiles.create_zeroed(&directory.path().join(name(2)), 0).unwrap();
        let (written, _) = write(&*file, 2, &map, 1_000).unwrap();
        let content = fs::read(directory.path().join("0000000000000002.changes")).unwrap();
        let (head, changes) = content.split_at(HEADER_BYTES + BLOCK_HEADER_BYTES);
        assert_eq!(head[..20], *b"quorbuf\x01\0\0\0\0\0\0\0\x02\0\0\0\x13");
        assert_eq!(changes, b"\0\0\0\x01\0\0\0\x01a1\0\0\0\x01\xff\xff\xff\xffb");
        assert_eq!(read_all(directory.path(), &written).unwrap(), map);
    }
}
