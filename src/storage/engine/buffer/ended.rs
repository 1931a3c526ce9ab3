//! The files of emptied layers, which are kept for the ended versions in them.
//!
//! The engine below does not get these versions, because inserting and removing each of them would take more time than
//! everything else that a put needs. A file is removed after some ten minutes, when most readers cannot request its versions
//! any more. The versions that a reader can still request go into the engine below then. Usually
//! there are none, and the file is removed without being read.
//!
//! The first key of each block stays in memory, so that a snapshot reads only the blocks of its shard. The first search for one
//! key reads a whole file, and keeps a filter of its keys. So does any first read of a file from before the start.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::{iter, mem};

use quorate_base::codec::layout::Slot;
use quorate_base::codec::{layout, ordered};
use quorate_base::env::files::{File, Files};
use quorate_base::types::Timestamp;

use crate::engine::buffer::file;
use crate::engine::buffer::file::{BlockChanges, EndedBlocks, ReadError, Written};
use crate::engine::buffer::filter::{Filter, KeyHash};
use crate::engine::buffer::layer::Layer;
use crate::engine::{EndedRange, EndedSpan, EngineError, IsNeeded, Pair};

type Scan<'a> = Box<dyn Iterator<Item = Result<Pair, EngineError>> + Send + 'a>;

/// A file with ended versions.
pub(super) struct KeptFile {
    pub(super) written: Written,
    file: Arc<dyn File>,
    /// All ended versions are in these. `None`: the file is from before the start.
    spans: Option<Vec<EndedSpan>>,
    /// No ended version has a lower timestamp.
    oldest: Timestamp,
    blocks: OnceLock<EndedBlocks>,
    keys: OnceLock<Filter>,
}

impl KeptFile {
    pub(super) fn open(
        files: &dyn Files,
        directory: &Path,
        written: Written,
        layer: Option<&Layer>,
    ) -> Result<KeptFile, ReadError> {
        let file = file::open(files, directory, &written)?;
        if file.len()? < written.bytes {
            return Err(ReadError::Damaged("the file is too short".to_owned()));
        }

        let blocks = layer.map(|layer| layer.ended_blocks.clone()).unwrap_or_default();
        let oldest = layer.and_then(oldest_of).unwrap_or(Timestamp::ZERO);
        Ok(KeptFile { written, file, spans: layer.map(spans_of), oldest, blocks, keys: OnceLock::new() })
    }

    /// The versions that a reader may request.
    pub(super) fn needed(&self, is_needed: IsNeeded<'_>) -> Result<Vec<Pair>, ReadError> {
        let mut needed = Vec::new();
        if self.spans.as_ref().is_none_or(|spans| spans.iter().any(is_needed)) {
            file::read(&*self.file, &self.written, |_, mut changes| {
                let is_wanted = |key: &[u8]| span_of(key).is_some_and(|span| is_needed(&span));
                needed.extend(iter::from_fn(|| next_pair(&mut changes, is_wanted)));
            })?;
        }
        Ok(needed)
    }

    /// Whether seven of eight blocks begin in unused slots. The other versions are then worth moving into the engine below. False
    /// for a file from before the start that no reader has searched yet.
    pub(super) fn is_nearly_unused(&self, is_used: &dyn Fn(Slot) -> bool) -> bool {
        let Some(blocks) = self.blocks.get() else { return false };
        let mut used = blocks.iter().filter(|(key, _)| layout::slot_of(key).map_or(true, is_used));
        used.nth(blocks.len() / 8).is_none()
    }

    fn blocks(&self) -> Result<&EndedBlocks, EngineError> {
        self.blocks.get().map_or_else(|| Ok(self.read_index()?.0), Ok)
    }

    fn keys(&self) -> Result<&Filter, EngineError> {
        self.keys.get().map_or_else(|| Ok(self.read_index()?.1), Ok)
    }

    fn read_index(&self) -> Result<(&EndedBlocks, &Filter), EngineError> {
        let mut blocks = Vec::new();
        let mut keys = Vec::new();
        let read = file::read(&*self.file, &self.written, |block, mut changes| {
            let mut unlisted = Some(block);
            while let Some((key, value)) = changes.next_change() {
                if value.is_some() && layout::end_of(key).is_some() {
                    blocks.extend(unlisted.take().map(|block| (key.to_vec(), block)));
                    keys.push(KeyHash::of(layout::ended_prefix(key)));
                }
            }
        });
        read.map_err(|error| self.failed(error))?;

        let filter = || Filter::of(keys.iter().copied(), keys.len());
        Ok((self.blocks.get_or_init(|| blocks.into()), self.keys.get_or_init(filter)))
    }

    fn failed(&self, error: ReadError) -> EngineError {
        EngineError::Failed(format!("read {}: {error}", file::name(self.written.number)))
    }

    /// The versions in a range.
    fn scan(self: Arc<Self>, range: Arc<EndedRange>) -> Result<Scan<'static>, EngineError> {
        if range.is_one_key && !self.keys()?.has(KeyHash::of(layout::without_timestamp(&range.start))) {
            return Ok(Box::new(iter::empty()));
        }
        let next = self.blocks()?.partition_point(|(first, _)| *first <= range.start).saturating_sub(1);
        Ok(Box::new(FileScan { kept: self, next, range, changes: BlockChanges::default() }))
    }
}

/// The ended versions of a layer, for each slot.
fn spans_of(layer: &Layer) -> Vec<EndedSpan> {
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

/// The lowest timestamp of the ended versions in a layer.
fn oldest_of(layer: &Layer) -> Option<Timestamp> {
    let timestamp_of = |key: &[u8]| {
        layout::end_of(key)?;
        let timestamp = ordered::take_timestamp_newest_first(&key[layout::ended_prefix(key).len()..]);
        Some(timestamp.map_or(Timestamp::ZERO, |(timestamp, _)| timestamp))
    };
    layer.map().keys().filter_map(|key| timestamp_of(key)).min()
}

/// The span of one ended version.
fn span_of(key: &[u8]) -> Option<EndedSpan> {
    Some(EndedSpan { first: key.to_vec(), last: key.to_vec(), up_to: layout::end_of(key)? })
}

fn next_pair(changes: &mut BlockChanges, is_wanted: impl Fn(&[u8]) -> bool) -> Option<Pair> {
    loop {
        if let (key, Some(value)) = changes.next_change()?
            && is_wanted(key)
        {
            return Some((key.to_vec(), value.to_vec()));
        }
    }
}

struct FileScan {
    kept: Arc<KeptFile>,
    /// The number of the next block in the index.
    next: usize,
    range: Arc<EndedRange>,
    changes: BlockChanges,
}

impl FileScan {
    /// Reads the next block. Returns false at the end of the range.
    fn read_block(&mut self) -> Result<bool, EngineError> {
        let kept = &self.kept;
        let Some((first, block)) = kept.blocks()?.get(self.next) else {
            return Ok(false);
        };
        if *first >= self.range.end {
            return Ok(false);
        }
        (self.changes, _) =
            file::read_block(&*kept.file, &kept.written, *block).map_err(|error| kept.failed(error))?;
        self.next += 1;
        Ok(true)
    }
}

impl Iterator for FileScan {
    type Item = Result<Pair, EngineError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let range = &self.range.start[..]..&self.range.end[..];
            let is_wanted = |key: &[u8]| range.contains(&key) && layout::end_of(key).is_some();
            if let Some(pair) = next_pair(&mut self.changes, is_wanted) {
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
        for kept in
            kept.iter().filter(|kept| kept.written.ended_up_to > range.after && kept.oldest <= range.up_to)
        {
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

        let mut first = self.heads.peek_mut()?;
        match first.rest.next() {
            Some(Ok(next)) => return Some(Ok(mem::replace(&mut first.pair, next))),
            Some(Err(error)) => self.failure = Some(error),
            None => {}
        }
        Some(Ok(PeekMut::pop(first).pair))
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
