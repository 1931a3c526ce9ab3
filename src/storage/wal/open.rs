//! Opens a log: reads the existing segments, discards an incomplete last write, and begins a new segment.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use quorate_base::env::files::{File, Files};

use crate::wal::recovery::{Damaged, End, Recovered};
use crate::wal::segment::{
    END_BYTES, HEADER_BYTES, Header, HeaderError, Spares, segment_path, segment_sequence, spare_number,
};
use crate::wal::{Options, WalError};

/// A log that is ready for writing.
pub(super) struct Opened {
    pub(super) recovered: Recovered,
    /// All segments in use. The last one is empty and will be written next.
    pub(super) segments: BTreeMap<u64, Arc<dyn File>>,
    pub(super) spares: Spares,
}

/// Whether there is a log in `dir`. Creates the directory if it is missing.
pub(super) fn exists(files: &dyn Files, dir: &Path) -> Result<bool, WalError> {
    let made = files.create_dir_all(dir);
    made.map_err(|error| WalError::io("make", dir, error))?;
    Ok(!Found::in_dir(files, dir)?.segments.is_empty())
}

/// Begins to read the log in `dir` into memory. If that fails, opening the log reports the error.
pub(super) fn read_ahead(files: &dyn Files, dir: &Path) {
    let segments = Found::in_dir(files, dir).map(|found| found.segments);
    for sequence in segments.unwrap_or_default() {
        let _ = files.open(&segment_path(dir, sequence)).and_then(|file| file.read_ahead());
    }
}

/// Opens the log in `dir` or creates one. No other process may use the directory.
pub(super) fn open(files: Arc<dyn Files>, dir: &Path, options: &Options) -> Result<Opened, WalError> {
    let made = files.create_dir_all(dir);
    made.map_err(|error| WalError::io("make", dir, error))?;
    // The previous process may have been killed between a rename and its sync.
    let synced = files.sync_dir(dir);
    synced.map_err(|error| WalError::io("sync", dir, error))?;
    let found = Found::in_dir(&*files, dir)?;
    let mut spares =
        Spares::new(files.clone(), dir.to_path_buf(), options.segment_bytes, options.spare_segments);
    for (number, name) in &found.spares {
        spares.adopt(name, *number)?;
    }
    let mut opening = Opening {
        files,
        dir: dir.to_path_buf(),
        segments: BTreeMap::new(),
        recovered: Recovered::default(),
        memory: Vec::new(),
        progress: &mut |_| {},
    };
    let (last, previous_end) = match found.segments.last() {
        Some(last) => {
            let (bytes, end) = opening.read(&found.segments, *last)?;
            opening.make_durable(*last, &bytes, end)?;
            (*last, end.offset)
        }
        None => (0, 0),
    };
    let sequence = last + 1;
    let oldest = opening.recovered.live.oldest().unwrap_or(sequence);
    let header = Header { sequence, oldest, previous_end };
    let file = spares.start_segment(&header)?;
    opening.segments.insert(sequence, file);
    for obsolete in found.segments.into_iter().filter(|found| *found < oldest) {
        opening.segments.remove(&obsolete);
        spares.recycle(obsolete)?;
    }
    Ok(Opened { recovered: opening.recovered, segments: opening.segments, spares })
}

/// Reads the log in `dir` like [`open`], but changes nothing. `progress` receives the number of bytes read.
pub(super) fn inspect(
    files: Arc<dyn Files>,
    dir: &Path,
    progress: &mut dyn FnMut(u64),
) -> Result<Inspected, WalError> {
    let found = Found::in_dir(&*files, dir)?;
    let mut opening = Opening {
        files,
        dir: dir.to_path_buf(),
        segments: BTreeMap::new(),
        recovered: Recovered::default(),
        memory: Vec::new(),
        progress,
    };
    let incomplete = match found.segments.last() {
        Some(last) => opening.read(&found.segments, *last)?.1.incomplete,
        None => false,
    };
    Ok(Inspected { segments: opening.segments.len(), incomplete, recovered: opening.recovered })
}

/// The content of a log that was not opened for writing.
pub(super) struct Inspected {
    pub(super) segments: usize,
    pub(super) incomplete: bool,
    pub(super) recovered: Recovered,
}

/// The files in the directory of a log, in order.
struct Found {
    segments: Vec<u64>,
    spares: BTreeMap<u64, String>,
}

impl Found {
    fn in_dir(files: &dyn Files, dir: &Path) -> Result<Found, WalError> {
        let listed = files.list(dir);
        let names = listed.map_err(|error| WalError::io("list", dir, error))?;
        let mut segments: Vec<u64> = names.iter().filter_map(|n| segment_sequence(n)).collect();
        segments.sort_unstable();
        let spares = names.into_iter().filter_map(|name| Some((spare_number(&name)?, name))).collect();
        Ok(Found { segments, spares })
    }
}

struct Opening<'p> {
    files: Arc<dyn Files>,
    dir: PathBuf,
    segments: BTreeMap<u64, Arc<dyn File>>,
    recovered: Recovered,
    /// Memory for the content of a segment, used for one after another.
    memory: Vec<u8>,
    progress: &'p mut dyn FnMut(u64),
}

impl Opening<'_> {
    /// Reads all segments in use. Returns the content of the last one and the end of its records.
    fn read(&mut self, found: &[u64], last: u64) -> Result<(Bytes, End), WalError> {
        let header = self.header(last)?;
        let missing = (header.oldest..last).find(|needed| found.binary_search(needed).is_err());
        if let Some(missing) = missing {
            let path = segment_path(&self.dir, missing);
            return Err(WalError::damaged(&path, 0, "the file is missing"));
        }
        for sequence in header.oldest..last {
            self.header(sequence)?;
            let end = self.header(sequence + 1)?.previous_end;
            let bytes = self.content(sequence)?;
            let read = self.recovered.read_ended(sequence, &bytes, end);
            read.map_err(|damaged| self.damaged(sequence, damaged))?;
            // Not copied: nothing else refers to these bytes.
            self.memory = bytes.into();
        }
        let bytes = self.content(last)?;
        let read = self.recovered.read_last(last, &bytes);
        let end = read.map_err(|damaged| self.damaged(last, damaged))?;
        let checked = self.recovered.check();
        let path = segment_path(&self.dir, last);
        checked.map_err(|reason| WalError::damaged(&path, end.offset, &reason))?;
        Ok((bytes, end))
    }

    /// Makes the end of the last segment durable. The previous process may have been killed before its sync,
    /// or the sync may have failed and left pages that are wrongly marked as clean. Therefore write the data
    /// again.
    fn make_durable(&self, last: u64, bytes: &Bytes, end: End) -> Result<(), WalError> {
        let path = segment_path(&self.dir, last);
        if end.incomplete {
            let file = path.display();
            tracing::warn!(%file, offset = end.offset, "discarded an incomplete last write");
        }
        let inside = |offset: u64| usize::try_from(offset).expect("it is inside the file");
        let mut tail = bytes[inside(end.synced)..inside(end.offset)].to_vec();
        let zeros = END_BYTES.min(bytes.len() - inside(end.offset));
        tail.resize(tail.len() + zeros, 0);
        let file = &self.segments[&last];
        let written = file.write_at(&tail, end.synced);
        written.map_err(|error| WalError::io("write", &path, error))?;
        let synced = file.sync_data();
        synced.map_err(|error| WalError::io("sync", &path, error))
    }

    fn header(&mut self, sequence: u64) -> Result<Header, WalError> {
        let path = segment_path(&self.dir, sequence);
        if !self.segments.contains_key(&sequence) {
            let opened = self.files.open(&path);
            let file = opened.map_err(|error| WalError::io("open", &path, error))?;
            self.segments.insert(sequence, file);
        }
        let file = &self.segments[&sequence];
        let mut bytes = vec![0; HEADER_BYTES as usize];
        match file.read_at(&mut bytes, 0) {
            Ok(()) => {}
            Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
                return Err(WalError::damaged(&path, 0, "the file is shorter than its header"));
            }
            Err(error) => return Err(WalError::io("read", &path, error)),
        }
        Header::decode(&bytes, sequence).map_err(|error| match error {
            HeaderError::Damaged(reason) => WalError::damaged(&path, 0, reason),
            HeaderError::Version(version) => WalError::version(&path, version),
        })
    }

    fn content(&mut self, sequence: u64) -> Result<Bytes, WalError> {
        let path = segment_path(&self.dir, sequence);
        let file = &self.segments[&sequence];
        let length = file.len();
        let length = length.map_err(|error| WalError::io("measure", &path, error))?;
        let needed = usize::try_from(length).expect("a segment fits in memory");
        let mut bytes = std::mem::take(&mut self.memory);
        if bytes.len() < needed {
            bytes = vec![0; needed];
        }
        bytes.truncate(needed);
        let read = file.read_at(&mut bytes, 0);
        read.map_err(|error| WalError::io("read", &path, error))?;
        (self.progress)(length);
        Ok(bytes.into())
    }

    fn damaged(&self, sequence: u64, damaged: Damaged) -> WalError {
        let path = segment_path(&self.dir, sequence);
        match damaged.version {
            Some(version) => WalError::version(&path, version),
            None => WalError::damaged(&path, damaged.offset, &damaged.reason),
        }
    }
}
