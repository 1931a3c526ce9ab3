//! Sorted runs: pairs in the order of their keys, in memory or in a scratch file. Several runs are read as one. Pure.
//!
//! A pair consists of two lengths, its key and its value. The pairs form blocks, whose first keys and checksums stay in memory.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, BufMut};

use crate::engine::scratch::{Scratch, ScratchFile};

/// A merge reads at least one block of each run.
const BLOCK_BYTES: usize = 8 * 1024;
/// A block has at least so many times the length of its first key, so that long keys do not make the index large.
const BLOCK_BYTES_PER_KEY_BYTE: usize = 64;
const LENGTHS_BYTES: usize = 8;

/// A run that is being written.
#[derive(Default)]
pub(crate) struct RunWriter {
    content: Vec<u8>,
    blocks: Vec<Block>,
    last_key: Range<usize>,
}

/// A complete run.
pub(crate) struct SortedRun {
    content: Content,
    blocks: Box<[Block]>,
    last_key: Box<[u8]>,
    index_bytes: usize,
}

enum Content {
    Memory(Box<[u8]>),
    File(ScratchFile),
}

struct Block {
    first_key: Box<[u8]>,
    place: Range<usize>,
    checksum: u32,
}

impl Block {
    fn has_room(&self) -> bool {
        self.place.len() < BLOCK_BYTES.max(self.first_key.len() * BLOCK_BYTES_PER_KEY_BYTE)
    }
}

impl RunWriter {
    /// Adds a pair whose value consists of these parts. The key must not be below the last one.
    pub(crate) fn add(&mut self, key: &[u8], value: &[&[u8]]) {
        assert!(self.content[self.last_key.clone()] <= *key, "the keys of a run must not fall");

        let start = self.content.len();
        self.content.put_u32(key.len() as u32);
        self.content.put_u32(value.iter().map(|part| part.len() as u32).sum());
        self.content.put_slice(key);
        self.last_key = start + LENGTHS_BYTES..self.content.len();
        value.iter().for_each(|part| self.content.put_slice(part));

        let end = self.content.len();
        match self.blocks.last_mut().filter(|block| block.has_room()) {
            Some(block) => block.place.end = end,
            None => self.blocks.push(Block { first_key: key.into(), place: start..end, checksum: 0 }),
        }
    }

    /// The run, in memory.
    pub(crate) fn finish(self) -> SortedRun {
        let last_key: Box<[u8]> = self.content[self.last_key].into();
        let block_bytes = self.blocks.iter().map(|block| size_of::<Block>() + block.first_key.len());
        let index_bytes = last_key.len() + block_bytes.sum::<usize>();

        SortedRun {
            content: Content::Memory(self.content.into()),
            blocks: self.blocks.into(),
            last_key,
            index_bytes,
        }
    }
}

impl SortedRun {
    pub(crate) fn memory_bytes(&self) -> usize {
        match &self.content {
            Content::Memory(content) => self.index_bytes + content.len(),
            Content::File(_) => self.index_bytes,
        }
    }

    /// Moves the pairs to a file. Returns false if they stay in memory.
    pub(crate) fn move_to(&mut self, scratch: &Arc<Scratch>) -> bool {
        let Content::Memory(content) = &self.content else { return true };
        let Some(file) = scratch.write(content) else { return false };

        for block in &mut self.blocks {
            block.checksum = crc32fast::hash(&content[block.place.clone()]);
        }
        self.content = Content::File(file);
        true
    }

    fn read(&self, block: &Block, bytes: &mut Vec<u8>) -> io::Result<()> {
        bytes.resize(block.place.len(), 0);
        match &self.content {
            Content::Memory(content) => bytes.copy_from_slice(&content[block.place.clone()]),
            Content::File(file) => {
                file.read_at(bytes, block.place.start as u64)?;
                if crc32fast::hash(bytes) != block.checksum {
                    return Err(io::Error::other("a block of a scratch file is damaged"));
                }
            }
        }
        Ok(())
    }
}

/// The pairs of several runs in the order of their keys. Equal keys have the order of their runs.
pub(crate) struct MergedRuns<'a> {
    /// Boxed, because the heap moves them for each pair.
    cursors: BinaryHeap<Box<Cursor<'a>>>,
}

impl<'a> MergedRuns<'a> {
    /// Begins at the first key that is not below `start`.
    pub(crate) fn starting_at(
        start: &[u8],
        runs: impl Iterator<Item = &'a SortedRun>,
    ) -> io::Result<MergedRuns<'a>> {
        let mut cursors = BinaryHeap::new();
        for (number, run) in runs.filter(|run| *run.last_key >= *start).enumerate() {
            let next_block = run.blocks.partition_point(|block| *block.first_key < *start).saturating_sub(1);
            let mut cursor = Cursor { run, number, next_block, block: Vec::new(), key: 0..0, value: 0..0 };
            while cursor.advance()? {
                if cursor.key() >= start {
                    cursors.push(Box::new(cursor));
                    break;
                }
            }
        }
        Ok(MergedRuns { cursors })
    }

    /// The current key and its value. `None` at the end.
    pub(crate) fn pair(&self) -> Option<(&[u8], &[u8])> {
        self.cursors.peek().map(|cursor| (cursor.key(), &cursor.block[cursor.value.clone()]))
    }

    pub(crate) fn advance(&mut self) -> io::Result<()> {
        let Some(mut first) = self.cursors.peek_mut() else { return Ok(()) };
        match first.advance() {
            Ok(true) => Ok(()),
            ended => {
                PeekMut::pop(first);
                ended.map(drop)
            }
        }
    }
}

/// A pair in one run.
struct Cursor<'a> {
    run: &'a SortedRun,
    /// The place of the run among the merged ones.
    number: usize,
    next_block: usize,
    block: Vec<u8>,
    key: Range<usize>,
    value: Range<usize>,
}

impl Cursor<'_> {
    fn key(&self) -> &[u8] {
        &self.block[self.key.clone()]
    }

    /// Returns false at the end of the run.
    fn advance(&mut self) -> io::Result<bool> {
        let mut start = self.value.end;
        if start == self.block.len() {
            let Some(block) = self.run.blocks.get(self.next_block) else { return Ok(false) };
            self.run.read(block, &mut self.block)?;
            self.next_block += 1;
            start = 0;
        }

        let mut lengths = &self.block[start..];
        let key_start = start + LENGTHS_BYTES;
        self.key = key_start..key_start + lengths.get_u32() as usize;
        self.value = self.key.end..self.key.end + lengths.get_u32() as usize;
        Ok(true)
    }
}

impl Ord for Cursor<'_> {
    /// The first key is the greatest, because the heap returns the greatest cursor.
    fn cmp(&self, other: &Self) -> Ordering {
        other.key().cmp(self.key()).then(other.number.cmp(&self.number))
    }
}

impl PartialOrd for Cursor<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Cursor<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for Cursor<'_> {}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn merged_runs_are_a_stable_sort_of_their_pairs(
            mut lists in prop::collection::vec(prop::collection::vec((0..8u8, 0..6_000usize), 0..12), 0..5),
            start in 0..9u8,
        ) {
            let mut runs = Vec::new();
            for list in &mut lists {
                list.sort_unstable();
                let mut writer = RunWriter::default();
                list.iter().for_each(|(key, bytes)| writer.add(&[*key], &[&vec![0; *bytes]]));
                runs.push(writer.finish());
            }

            let mut merged = MergedRuns::starting_at(&[start], runs.iter()).unwrap();
            let mut found = Vec::new();
            while let Some((key, value)) = merged.pair() {
                found.push((key[0], value.len()));
                merged.advance().unwrap();
            }

            let mut expected = lists.concat();
            expected.retain(|(key, _)| *key >= start);
            expected.sort_by_key(|(key, _)| *key);
            prop_assert_eq!(found, expected);
        }
    }
}
