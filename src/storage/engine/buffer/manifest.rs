//! The manifest: the list of files that belong to the buffer.
//!
//! It is a short file with two identical copies of the list, each with a checksum. A change overwrites and
//! syncs one copy after the other. So a change needs no free space, and an incomplete write or damage to one
//! copy leaves the other one intact.
//!
//! The first format had space for fewer files, which had no ended versions. The first start replaces such a manifest.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use quorate_base::codec::value;
use quorate_base::env::files::{File, Files};

use crate::engine::buffer::file::Written;
use crate::engine::buffer::reserve::remove;

/// The name of the file in the buffer's directory.
pub(super) const NAME: &str = "manifest";

const FORMAT: u8 = 2;
/// Space for one copy, for some 2,000 files.
const COPY_BYTES: usize = 64 * 1024;
const FIRST_FORMAT: u8 = 1;
const FIRST_COPY_BYTES: usize = 4096;
const HEADER_BYTES: usize = 8;

/// The content of the manifest.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(super) struct Content {
    pub(super) change: u64,
    /// The highest file number used so far. Numbers are never reused.
    pub(super) last: u64,
    /// The last file up to which files were removed, except those that are kept for ended versions.
    pub(super) removed: u64,
    /// Complete files, oldest first: those whose changes the engine below may not have yet, and those that are kept.
    pub(super) files: Vec<Written>,
}

#[derive(Serialize, Deserialize)]
struct FirstContent {
    change: u64,
    last: u64,
    /// Number, length and checksum.
    files: Vec<(u64, u64, u32)>,
}

impl From<FirstContent> for Content {
    fn from(FirstContent { change, last, files }: FirstContent) -> Content {
        let removed = files.first().map_or(last, |(first, ..)| first - 1);
        let files = files.into_iter().map(|(number, bytes, checksum)| Written {
            number,
            bytes,
            checksum,
            ..Written::default()
        });
        Content { change, last, removed, files: files.collect() }
    }
}

impl Content {
    /// Whether the manifest was only created. The engine below may not have a number yet.
    pub(super) fn is_new(&self) -> bool {
        self.change == 1
    }
}

/// The open manifest.
pub(super) struct Manifest {
    file: Arc<dyn File>,
    content: Content,
    /// Where the next change begins. After a failure, this is the copy that can be incomplete.
    next_copy: usize,
}

/// The result of opening the manifest of a directory.
pub(super) enum Found {
    /// No manifest, or one whose creation was not completed.
    Nothing,
    /// At least one copy is intact.
    Manifest(Manifest),
    /// Both copies are damaged.
    Damaged,
}

impl Manifest {
    /// Creates the manifest of an empty buffer, durably. Replaces an existing file.
    pub(super) fn create(files: &dyn Files, directory: &Path) -> io::Result<Manifest> {
        let path = path(directory);
        remove(files, &path)?;
        let file = files.create_zeroed(&path, 2 * COPY_BYTES as u64)?;
        let mut manifest = Manifest { file, content: Content::default(), next_copy: 0 };
        manifest.change(|_| {})?;
        files.sync_dir(directory)?;
        Ok(manifest)
    }

    /// Reads the manifest of a directory, and repairs a copy that is damaged or older.
    pub(super) fn open(files: &dyn Files, directory: &Path) -> io::Result<Found> {
        let file = match files.open(&path(directory)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Found::Nothing),
            opened => opened?,
        };
        let is_first_format = file.len()? == 2 * FIRST_COPY_BYTES as u64;
        let copy_bytes = if is_first_format { FIRST_COPY_BYTES } else { COPY_BYTES };
        let mut bytes = vec![0; 2 * copy_bytes];
        match file.read_at(&mut bytes, 0) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(Found::Damaged),
            read => read?,
        }
        if bytes.iter().all(|byte| *byte == 0) {
            return Ok(Found::Nothing);
        }
        let copies: Vec<Option<Content>> = bytes.chunks(copy_bytes).map(decode).collect();
        let Some(newest) = copies.iter().flatten().max_by_key(|content| content.change).cloned() else {
            return Ok(Found::Damaged);
        };
        if is_first_format {
            let mut copy = encode(&newest);
            copy.resize(COPY_BYTES, 0);
            files.write_atomically(&path(directory), &copy.repeat(2))?;
            let file = files.open(&path(directory))?;
            return Ok(Found::Manifest(Manifest { file, content: newest, next_copy: 0 }));
        }
        // The next change may leave one copy incomplete, so the other one must be current and durable before
        // that.
        for (copy, at) in copies.iter().zip([0, COPY_BYTES as u64]) {
            if copy.as_ref() != Some(&newest) {
                file.write_at(&encode(&newest), at)?;
            }
        }
        file.sync_data()?;
        files.sync_dir(directory)?;
        Ok(Found::Manifest(Manifest { file, content: newest, next_copy: 0 }))
    }

    /// The current content.
    pub(super) fn content(&self) -> &Content {
        &self.content
    }

    /// Changes the manifest, durably. After an error the change can be durable or not, and the next one includes it.
    pub(super) fn change(&mut self, change: impl FnOnce(&mut Content)) -> io::Result<()> {
        change(&mut self.content);
        self.content.change += 1;
        let copy = encode(&self.content);
        for _ in 0..2 {
            self.file.write_at(&copy, self.next_copy as u64)?;
            self.file.sync_data()?;
            self.next_copy = COPY_BYTES - self.next_copy;
        }
        Ok(())
    }
}

fn path(directory: &Path) -> PathBuf {
    directory.join(NAME)
}

fn encode(content: &Content) -> Vec<u8> {
    let body = value::encode(FORMAT, content);
    assert!(HEADER_BYTES + body.len() <= COPY_BYTES, "the buffer has a limited number of files");
    let length = (body.len() as u32).to_be_bytes();
    let checksum = crc32c::crc32c_append(crc32c::crc32c(&length), &body).to_be_bytes();
    [&length[..], &checksum, &body].concat()
}

/// Decodes a copy; `None` if it is damaged.
fn decode(copy: &[u8]) -> Option<Content> {
    let (length, rest) = copy.split_at_checked(4)?;
    let (checksum, rest) = rest.split_at_checked(4)?;
    let body = rest.get(..u32::from_be_bytes(length.try_into().ok()?) as usize)?;
    let found = crc32c::crc32c_append(crc32c::crc32c(length), body);
    if found.to_be_bytes() != *checksum {
        return None;
    }
    match body.first() {
        Some(&FIRST_FORMAT) => {
            let content = value::decode::<FirstContent>("the buffer's manifest", FIRST_FORMAT, body);
            content.ok().map(Content::from)
        }
        _ => value::decode("the buffer's manifest", FORMAT, body).ok(),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::sync::Mutex;

    use super::*;
    use quorate_base::env::files::DiskFiles;

    fn found(directory: &Path) -> Option<Content> {
        match Manifest::open(&DiskFiles, directory).unwrap() {
            Found::Manifest(manifest) => Some(manifest.content),
            Found::Nothing => panic!("there is a manifest"),
            Found::Damaged => None,
        }
    }

    #[test]
    fn damage_to_one_copy_is_repaired_and_damage_to_both_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        let mut manifest = Manifest::create(&DiskFiles, directory).unwrap();
        manifest.change(|content| content.last = 300).unwrap();
        let whole = fs::read(path(directory)).unwrap();
        for at in 0..encode(manifest.content()).len() {
            let mut flipped = whole.clone();
            flipped[at] ^= 0x10;
            fs::write(path(directory), &flipped).unwrap();
            assert_eq!(found(directory).as_ref(), Some(manifest.content()), "byte {at}");
            flipped[COPY_BYTES + at] ^= 0x10;
            fs::write(path(directory), &flipped).unwrap();
            assert_eq!(found(directory), None, "byte {at}");
        }
    }

    /// A file on a disk that is full during one write.
    #[derive(Default)]
    struct FullOnce {
        written_at: Mutex<Vec<u64>>,
        fails_at: usize,
    }

    impl File for FullOnce {
        fn read_at(&self, _bytes: &mut [u8], _offset: u64) -> io::Result<()> {
            unreachable!("a change reads nothing")
        }

        fn write_at(&self, _bytes: &[u8], offset: u64) -> io::Result<()> {
            let mut written_at = self.written_at.lock().unwrap();
            written_at.push(offset);
            if written_at.len() == self.fails_at { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
        }

        fn sync_data(&self) -> io::Result<()> {
            Ok(())
        }

        fn len(&self) -> io::Result<u64> {
            Ok(2 * COPY_BYTES as u64)
        }
    }

    #[test]
    fn after_a_failure_the_incomplete_copy_is_written_first() {
        let (one, other) = (0, COPY_BYTES as u64);
        for (fails_at, expected) in [(1, vec![one, one, other]), (2, vec![one, other, other, one])] {
            let file = Arc::new(FullOnce { fails_at, ..FullOnce::default() });
            let mut manifest = Manifest { file: file.clone(), content: Content::default(), next_copy: 0 };
            manifest.change(|_| {}).unwrap_err();
            manifest.change(|_| {}).unwrap();
            assert_eq!(*file.written_at.lock().unwrap(), expected);
        }
    }

    /// Existing data directories contain a manifest. If the format changes, it needs a new number.
    #[test]
    fn both_formats_are_read_and_the_first_one_is_replaced() {
        let content = Content { change: 3, last: 2, removed: 2, files: Vec::new() };
        let copy = [0, 0, 0, 5, 0, 0, 0, 0, 2, 3, 2, 2, 0];
        assert_eq!(encode(&content)[8..], copy[8..]);
        let mut first = vec![0, 0, 0, 4, 0x7c, 0x43, 0x56, 0x1f, 1, 3, 2, 0];
        assert_eq!(decode(&first), Some(content.clone()));
        first.resize(FIRST_COPY_BYTES, 0);
        let directory = tempfile::tempdir().unwrap();
        let directory = directory.path();
        fs::write(path(directory), first.repeat(2)).unwrap();
        for _ in 0..2 {
            assert_eq!(found(directory).as_ref(), Some(&content));
            assert_eq!(fs::metadata(path(directory)).unwrap().len(), 2 * COPY_BYTES as u64);
        }
    }
}
