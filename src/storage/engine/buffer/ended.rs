//! The files of emptied layers, which are kept for the ended versions in them.
//!
//! The engine below does not get these versions, because inserting and removing each of them would take more time than
//! everything else that a put needs. A file is removed after some ten minutes, when most readers cannot request its versions
//! any more. The versions that a reader can still request go into the engine below then. Usually
//! there are none, and the file is removed without being read.
//!
//! The first read of a file reads all of it, and keeps the first key of each block and a filter of the keys.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::{iter, vec};

use quorate_base::codec::layout;
use quorate_base::env::files::{File, Files};
use quorate_base::types::Timestamp;

use crate::engine::buffer::file;
use crate::engine::buffer::file::{Block, ReadError, Written};
use crate::engine::buffer::filter::{Filter, KeyHash};
use crate::engine::buffer::layer::Layer;
use crate::engine::{Batch, EndedRange, EndedSpan, EngineError, IsNeeded, Pair, long_reads};

type Scan<'a> = Box<dyn Iterator<Item = Result<Pair, EngineError>> + Send + 'a>;

/// A file with ended versions.
pub(super) struct KeptFile {
    pub(super) written: Written,
    file: Arc<dyn File>,
    /// All ended versions are in these. `None`: the file is from before the start.
    spans: Option<Vec<EndedSpan>>,
    index: OnceLock<Index>,
}

/// Where the ended versions are.
struct Index {
    /// The blocks that have some, each with the first one.
    blocks: Vec<(Vec<u8>, Block)>,
    keys: Filter,
}

impl KeptFile {
    pub(super) fn open(
        files: &dyn Files,
        directory: &Path,
        written: Written,
        spans: Option<Vec<EndedSpan>>,
    ) -> Result<KeptFile, ReadError> {
        let file = file::open(files, directory, &written)?;
        match file.len()? < written.bytes {
            true => Err(ReadError::Damaged("the file is too short".to_owned())),
            false => Ok(KeptFile { written, file, spans, index: OnceLock::new() }),
        }
    }

    /// The versions that a reader may request.
    pub(super) fn needed(&self, is_needed: IsNeeded<'_>) -> Result<Vec<Pair>, ReadError> {
        let mut needed = Vec::new();
        if self.spans.as_ref().is_none_or(|spans| spans.iter().any(is_needed)) {
            let is_wanted = |(key, _): &Pair| span_of(key).is_some_and(|span| is_needed(&span));
            self.read(|_, pairs| needed.extend(pairs.into_iter().filter(is_wanted)))?;
        }
        Ok(needed)
    }

    /// Reads all ended versions, and passes those of each block to `take`.
    fn read(&self, mut take: impl FnMut(Block, Vec<Pair>)) -> Result<(), ReadError> {
        file::read(&*self.file, &self.written, |block, batch| take(block, ended_of(batch).collect()))
    }

    fn index(&self) -> Result<&Index, EngineError> {
        if let Some(index) = self.index.get() {
            return Ok(index);
        }
        let (mut blocks, mut keys) = (Vec::new(), Vec::new());
        let read = self.read(|block, pairs| {
            long_reads::count_records(pairs.len());
            blocks.extend(pairs.first().map(|(first, _)| (first.clone(), block)));
            keys.extend(pairs.iter().map(|(key, _)| KeyHash::of(layout::ended_prefix(key))));
        });
        read.map_err(|error| self.failed(error))?;
        Ok(self.index.get_or_init(|| Index { blocks, keys: Filter::of(keys.iter().copied(), keys.len()) }))
    }

    fn failed(&self, error: ReadError) -> EngineError {
        EngineError::Failed(format!("read {}: {error}", file::name(self.written.number)))
    }

    /// The versions in a range.
    fn scan(self: Arc<Self>, range: Arc<EndedRange>) -> Result<Scan<'static>, EngineError> {
        let index = self.index()?;
        if range.is_one_key && !index.keys.has(KeyHash::of(layout::without_timestamp(&range.start))) {
            return Ok(Box::new(iter::empty()));
        }
        let next = index.blocks.partition_point(|(first, _)| *first <= range.start).saturating_sub(1);
        Ok(Box::new(FileScan { kept: self, next, range, pairs: Vec::new().into_iter() }))
    }
}

/// The ended versions of a layer, for each slot.
pub(super) fn spans_of(layer: &Layer) -> Vec<EndedSpan> {
    let map = layer.map();
    let ended: Vec<(&[u8], Timestamp)> =
        map.keys().filter_map(|key| Some((&**key, layout::end_of(key)?))).collect();
    let slots =
        ended.chunk_by(|(one, _), (other, _)| layout::slot_of(one).ok() == layout::slot_of(other).ok());
    let span = |versions: &[(&[u8], Timestamp)]| {
        let ((first, _), (last, _)) = (versions.first()?, versions.last()?);
        let up_to = versions.iter().map(|(_, end)| *end).max()?;
        Some(EndedSpan { first: first.to_vec(), last: last.to_vec(), up_to })
    };
    slots.filter_map(span).collect()
}

/// The span of one ended version.
fn span_of(key: &[u8]) -> Option<EndedSpan> {
    Some(EndedSpan { first: key.to_vec(), last: key.to_vec(), up_to: layout::end_of(key)? })
}

fn ended_of(batch: Batch) -> impl Iterator<Item = Pair> {
    let changes = batch.changes.into_iter().filter(|(key, _)| layout::end_of(key).is_some());
    changes.filter_map(|(key, value)| Some((key, value?)))
}

struct FileScan {
    kept: Arc<KeptFile>,
    /// The number of the next block in the index.
    next: usize,
    range: Arc<EndedRange>,
    pairs: vec::IntoIter<Pair>,
}

impl FileScan {
    /// Reads the next block. Returns false at the end of the range.
    fn read_block(&mut self) -> Result<bool, EngineError> {
        let kept = &self.kept;
        let Some((first, block)) = kept.index()?.blocks.get(self.next) else {
            return Ok(false);
        };
        if *first >= self.range.end {
            return Ok(false);
        }
        let (batch, _) =
            file::read_block(&*kept.file, &kept.written, *block).map_err(|error| kept.failed(error))?;
        long_reads::count_records(batch.changes.len());

        let range = &self.range;
        let is_wanted = |key: &Vec<u8>| *key >= range.start && *key < range.end;
        let pairs: Vec<Pair> = ended_of(batch).filter(|(key, _)| is_wanted(key)).collect();
        self.pairs = pairs.into_iter();
        self.next += 1;
        Ok(true)
    }
}

impl Iterator for FileScan {
    type Item = Result<Pair, EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some(pair) = self.pairs.next() {
                return Some(Ok(pair));
            }
            match self.read_block() {
                Ok(true) => {}
                Ok(false) => return None,
                Err(error) => return Some(Err(error)),
            }
        }
    }
}

/// The ended versions of some files and of the engine below, in order.
pub(super) struct EndedVersions<'a> {
    heads: BinaryHeap<Head<'a>>,
    failure: Option<EngineError>,
}

/// The next pair of a scan.
struct Head<'a> {
    pair: Pair,
    rest: Scan<'a>,
}

impl<'a> EndedVersions<'a> {
    pub(super) fn of(kept: &[Arc<KeptFile>], below: Scan<'a>, range: &EndedRange) -> EndedVersions<'a> {
        let mut merged = EndedVersions { heads: BinaryHeap::new(), failure: None };
        merged.add(below);
        let range = Arc::new(range.clone());
        for kept in kept.iter().filter(|kept| kept.written.ended_up_to > range.after) {
            match Arc::clone(kept).scan(Arc::clone(&range)) {
                Ok(scan) => merged.add(scan),
                Err(error) => merged.failure = Some(error),
            }
        }
        merged
    }

    fn add(&mut self, mut rest: Scan<'a>) {
        match rest.next() {
            Some(Ok(pair)) => self.heads.push(Head { pair, rest }),
            Some(Err(error)) => self.failure = Some(error),
            None => {}
        }
    }
}

impl Iterator for EndedVersions<'_> {
    type Item = Result<Pair, EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        if let Some(error) = self.failure.take() {
            return Some(Err(error));
        }
        let Head { pair, rest } = self.heads.pop()?;
        self.add(rest);
        Some(Ok(pair))
    }
}

impl Ord for Head<'_> {
    /// The first key is the greatest, because the heap returns the greatest head.
    fn cmp(&self, other: &Self) -> Ordering {
        other.pair.0.cmp(&self.pair.0)
    }
}

impl PartialOrd for Head<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Head<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Head<'_> {}
