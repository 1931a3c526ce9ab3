//! Data files of a backup: the records of one part of the key space.
//!
//! A *full* file has all keys at one timestamp. A file with *changes* has all versions that were made in a span of time,
//! deletions too, and the newest version of a key comes first.
//!
//! A file is a sequence of frames with checksums ([`quorate_base::codec::frame`]): a head, batches of records that are
//! compressed with LZ4, and the number of records. The manifest has the SHA-256 of the whole file, after its
//! encryption.
//!
//! `extra` of a record is empty, or has its time to live. With the flag `TAGGED`, the tag of its write follows. A reader refuses anything else and unknown flags, so new kinds of
//! records also need a word in [`crate::backup::manifest::Manifest::needs`].

use bytes::{Buf, Bytes};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};

use quorate_base::codec::frame::{FRAME_BYTES, FrameKind, FrameReader, FrameWriter};
use quorate_base::codec::value;
use quorate_base::types::job::{JobTag, TaggedVersion};
use quorate_base::types::key::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use quorate_base::types::request::KeyVersion;
use quorate_base::types::{Key, KeyRange, Timestamp, Ttl, Value};

use crate::backup::keys::BackupKey;

/// Format of the head and of a batch.
const FORMAT: u8 = 1;
/// Flag of a record: the key was deleted. Only in files with changes.
const DELETED: u8 = 1;
/// Flag of a record: `extra` ends with the tag of its write. Only in files with changes.
const TAGGED: u8 = 2;
/// Size of the records after which a batch ends.
pub(super) const BATCH_BYTES: usize = 1024 * 1024;
/// Counted for each record besides key and value. More than the encoding needs.
pub(super) const RECORD_BYTES: usize = 32;
/// Size of the compressed batches after which a full file ends. Several files are in memory at once.
const FULL_FILE_BYTES: usize = 16 * 1024 * 1024;
/// The same for a file with changes, which a restore may have to read several times.
const CHANGES_FILE_BYTES: usize = 4 * 1024 * 1024;
/// Longest batch: full but for one byte, then the longest value of a client. A record of the etcd API may be longer and
/// then has a batch of its own.
const BATCH_BYTES_MAX: usize = BATCH_BYTES + KEY_BYTES_MAX + VALUE_BYTES_MAX + RECORD_BYTES;

/// What a file contains, at its start.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Head {
    /// The first key of the part.
    start: Key,
    /// The timestamp of the records.
    at: Timestamp,
}

#[derive(Debug, Serialize, Deserialize)]
struct Record {
    /// 0 for the value of a key.
    flags: u8,
    key: Key,
    value: Value,
    version: Timestamp,
    /// See [`Ttl::to_bytes`]; empty without one.
    extra: Bytes,
}

impl Record {
    fn with_tag(mut self, tag: Option<JobTag>) -> Record {
        if let Some(JobTag(tag)) = tag {
            self.flags |= TAGGED;
            self.extra = [&self.extra[..], &tag].concat().into();
        }
        self
    }

    fn take_tag(&mut self) -> Option<JobTag> {
        let tag = *self.extra.last_chunk().filter(|_| self.flags & TAGGED != 0)?;
        self.flags &= !TAGGED;
        self.extra.truncate(self.extra.len() - JobTag::BYTES);
        Some(JobTag(tag))
    }
}

/// A complete file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DataFile {
    /// The content.
    pub bytes: Bytes,
    pub records: u64,
    /// Length of the longest key.
    pub longest_key: usize,
}

impl DataFile {
    /// The SHA-256 of the content in hexadecimal digits.
    pub fn sha256(&self) -> String {
        sha256(&self.bytes)
    }
}

/// The SHA-256 of some bytes in hexadecimal digits.
pub fn sha256(bytes: &[u8]) -> String {
    // Unlike `sha2`, this library is also fast on processors without instructions for SHA-256.
    digest(&SHA256, bytes).as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Collects the records of a file.
pub struct FileWriter {
    frames: FrameWriter,
    out: Vec<u8>,
    file_bytes: usize,
    batch: Vec<Record>,
    batch_bytes: usize,
    records: u64,
    longest_key: usize,
}

impl FileWriter {
    /// Begins a file for the keys from `start` on. `has_changes` is false for a full file.
    pub fn new(start: Key, at: Timestamp, has_changes: bool) -> FileWriter {
        let mut frames = FrameWriter::default();
        let head = frames.frame(FrameKind::Head, &value::encode(FORMAT, &Head { start, at }));
        FileWriter {
            frames,
            out: head.to_vec(),
            file_bytes: if has_changes { CHANGES_FILE_BYTES } else { FULL_FILE_BYTES },
            batch: Vec::new(),
            batch_bytes: 0,
            records: 0,
            longest_key: 0,
        }
    }

    /// Adds a record. Keys must rise, and versions of the same key must fall.
    pub fn add(&mut self, item: impl Into<TaggedVersion>) {
        let TaggedVersion { version: item, tag } = item.into();
        let KeyVersion { key, value, version, ttl } = item;
        let flags = if value.is_some() { 0 } else { DELETED };
        let (value, extra) =
            (value.unwrap_or_default(), ttl.map(|ttl| ttl.to_bytes().collect()).unwrap_or_default());
        self.records += 1;
        self.longest_key = self.longest_key.max(key.len());
        let bytes = key.len() + value.len() + RECORD_BYTES + tag.map_or(0, |_| JobTag::BYTES);
        if self.batch_bytes + bytes > BATCH_BYTES_MAX {
            self.end_batch();
        }
        self.batch_bytes += bytes;
        self.batch.push(Record { flags, key, value, version, extra }.with_tag(tag));
        if self.batch_bytes >= BATCH_BYTES {
            // A buffer that grows step by step would need twice the memory.
            self.out.reserve_exact((self.file_bytes + 2 * BATCH_BYTES_MAX).saturating_sub(self.out.len()));
            self.end_batch();
        }
    }

    /// Whether the next record should be in another file.
    pub fn is_full(&self) -> bool {
        self.out.len() >= self.file_bytes
    }

    fn end_batch(&mut self) {
        let records = value::encode(FORMAT, &std::mem::take(&mut self.batch));
        let packed = lz4_flex::block::compress_prepend_size(&records);
        self.out.extend_from_slice(&self.frames.frame(FrameKind::Pairs, &packed));
        self.batch_bytes = 0;
    }

    /// Ends the file, and encrypts it if there is a key.
    pub fn finish(mut self, key: Option<&BackupKey>) -> DataFile {
        if !self.batch.is_empty() {
            self.end_batch();
        }
        self.out.extend_from_slice(&self.frames.frame(FrameKind::End, &self.records.to_be_bytes()));
        let bytes = match key {
            Some(key) => key.seal(self.out, b""),
            None => self.out,
        };
        DataFile { bytes: bytes.into(), records: self.records, longest_key: self.longest_key }
    }
}

/// Reads a file batch by batch and checks that its records are in `range` and in order. Errors are sentences.
#[derive(Clone)]
pub struct FileReader {
    frames: FrameReader,
    bytes: Bytes,
    range: KeyRange,
    has_changes: bool,
    /// The last key and its version.
    last: Option<(Key, Timestamp)>,
    records: u64,
    is_complete: bool,
}

impl FileReader {
    /// Reads the head. `has_changes` is false for a full file.
    pub fn open(
        bytes: Bytes,
        range: KeyRange,
        at: Timestamp,
        has_changes: bool,
    ) -> Result<FileReader, String> {
        let frames = FrameReader::default();
        let mut reader =
            FileReader { frames, bytes, range, has_changes, last: None, records: 0, is_complete: false };
        let (kind, payload) = reader.frame()?;
        let head: Head = value::decode("the head", FORMAT, &payload).map_err(|error| error.to_string())?;
        let is_expected = kind == FrameKind::Head && head == Head { start: reader.range.start.clone(), at };
        is_expected.then_some(reader).ok_or_else(|| "it is the file of another part or timestamp".to_owned())
    }

    /// The number of bytes that were not read yet.
    pub fn bytes_left(&self) -> usize {
        self.bytes.len()
    }

    /// Whether the end of the file was read.
    pub fn is_complete(&self) -> bool {
        self.is_complete
    }

    fn frame(&mut self) -> Result<(FrameKind, Bytes), String> {
        let length = self.bytes.get(6..10).map(|length| length.try_into().expect("four bytes were sliced"));
        let length = FRAME_BYTES + length.map_or(0, u32::from_be_bytes) as usize;
        if self.bytes.len() < length {
            return Err("it is incomplete".to_owned());
        }
        self.frames.open(self.bytes.split_to(length)).map_err(|error| error.reason)
    }

    /// The next records; `None` at the end.
    pub fn batch(&mut self) -> Result<Option<Vec<KeyVersion>>, String> {
        Ok(self.tagged_batch()?.map(|batch| batch.into_iter().map(|it| it.version).collect()))
    }

    /// The same with the tags of their writes.
    pub(super) fn tagged_batch(&mut self) -> Result<Option<Vec<TaggedVersion>>, String> {
        if self.is_complete {
            return Ok(None);
        }
        let (kind, mut payload) = self.frame()?;
        match kind {
            FrameKind::Pairs => self.records_of(&payload).map(Some),
            FrameKind::End if payload.len() == 8 && payload.get_u64() == self.records => {
                self.is_complete = true;
                match self.bytes.is_empty() {
                    true => Ok(None),
                    false => Err("it has surplus bytes".to_owned()),
                }
            }
            FrameKind::End => Err("the number of records is wrong".to_owned()),
            FrameKind::Head => Err("it has two heads".to_owned()),
        }
    }

    fn records_of(&mut self, packed: &[u8]) -> Result<Vec<TaggedVersion>, String> {
        let damaged = |error: &dyn ToString| format!("a batch of records is damaged: {}", error.to_string());
        let (length, packed) = lz4_flex::block::uncompressed_size(packed).map_err(|error| damaged(&error))?;
        if length > BATCH_BYTES_MAX {
            return Err(damaged(&"it is too long"));
        }
        let plain = lz4_flex::block::decompress(packed, length).map_err(|error| damaged(&error))?;
        let records: Vec<Record> =
            value::decode("a batch", FORMAT, &plain).map_err(|error| damaged(&error))?;
        let tagged = |mut record: Record| {
            let tag = record.take_tag();
            Ok(TaggedVersion { version: self.check(record)?, tag })
        };
        records.into_iter().map(tagged).collect()
    }

    fn check(&mut self, record: Record) -> Result<KeyVersion, String> {
        let Record { flags, key, value, version, extra } = record;
        let value = match flags {
            0 => Some(value),
            DELETED if self.has_changes => None,
            _ => return Err("it has records of a later version".to_owned()),
        };
        let ttl = Ttl::from_bytes(&extra);
        if !extra.is_empty() && ttl.is_none() {
            return Err("it has records of a later version".to_owned());
        }
        let is_next = self.last.as_ref().is_none_or(|(last, newer)| match key == *last {
            true => self.has_changes && version < *newer,
            false => key > *last,
        });
        if !is_next || !self.range.contains(&key) {
            return Err("its keys are not in order".to_owned());
        }
        self.last = Some((key.clone(), version));
        self.records += 1;
        Ok(KeyVersion { key, value, version, ttl })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: Timestamp = Timestamp(9);

    fn record(key: &str, value_bytes: usize) -> KeyVersion {
        let value = Some(Value::from(vec![b'v'; value_bytes]));
        KeyVersion { ttl: None, key: Key::copy_from_slice(key.as_bytes()), value, version: Timestamp(3) }
    }

    fn version(key: &str, version: u64, value: Option<Value>) -> KeyVersion {
        KeyVersion { value, version: Timestamp(version), ..record(key, 0) }
    }

    fn file(records: &[KeyVersion]) -> DataFile {
        let mut writer = FileWriter::new(Key::from_static(b"a"), AT, false);
        records.iter().cloned().for_each(|record| writer.add(record));
        writer.finish(None)
    }

    fn read_with(bytes: Bytes, has_changes: bool) -> Result<Vec<KeyVersion>, String> {
        let range = KeyRange { start: Key::from_static(b"a"), end: Some(Key::from_static(b"x")) };
        let mut reader = FileReader::open(bytes, range, AT, has_changes)?;
        let mut records = Vec::new();
        while let Some(batch) = reader.batch()? {
            records.extend(batch);
        }
        Ok(records)
    }

    fn read(bytes: Bytes) -> Result<Vec<KeyVersion>, String> {
        read_with(bytes, false)
    }

    #[test]
    fn records_round_trip_in_several_batches() {
        for count in [0, 1, 5, 40] {
            let records: Vec<KeyVersion> =
                (0..count).map(|number| record(&format!("k{number:02}"), 100_000 * (number % 11))).collect();
            let file = file(&records);
            assert_eq!((file.records, file.longest_key), (count as u64, if count > 0 { 3 } else { 0 }));
            assert_eq!(read(file.bytes).unwrap(), records);
        }
        let with_long_value = [record("a", BATCH_BYTES - 100), record("b", 3 * BATCH_BYTES / 2)];
        assert_eq!(read(file(&with_long_value).bytes).unwrap(), with_long_value);
        let short: Vec<KeyVersion> = (0..100_000).map(|number| record(&format!("k{number:06}"), 0)).collect();
        assert_eq!(read(file(&short).bytes).unwrap().len(), short.len());
    }

    #[test]
    fn only_files_with_changes_have_deletions_and_several_versions() {
        let changes = [version("a", 7, None), version("a", 5, Some(Value::new())), version("b", 8, None)];
        assert_eq!(read_with(file(&changes).bytes, true).unwrap(), changes);
        assert!(read(file(&changes[..1]).bytes).is_err());
        assert!(read(file(&[record("a", 1), version("a", 2, Some(Value::new()))]).bytes).is_err());
        let rising = [version("a", 5, None), version("a", 7, None)];
        assert!(read_with(file(&rising).bytes, true).is_err());
    }

    #[test]
    fn every_flipped_or_missing_byte_is_detected() {
        let bytes = file(&[record("a", 3), record("b", 0)]).bytes;
        for at in 0..bytes.len() {
            let mut flipped = bytes.to_vec();
            flipped[at] ^= 0x10;
            assert!(read(flipped.into()).is_err(), "byte {at}");
            assert!(read(bytes.slice(..at)).is_err(), "{at} bytes");
        }
    }

    #[test]
    fn keys_outside_the_range_or_out_of_order_are_refused() {
        assert!(read(file(&[record("b", 1), record("a", 1)]).bytes).is_err());
        assert!(read(file(&[record("b", 1), record("b", 1)]).bytes).is_err());
        assert!(read(file(&[record("x", 1)]).bytes).is_err());
    }
}
