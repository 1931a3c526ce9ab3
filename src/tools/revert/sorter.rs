//! Sorts records by key in a temporary file, and keeps the last one of each key.
//!
//! Records are sorted in memory in runs. The merge holds one batch of each run.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;
use std::path::PathBuf;
use std::{io, mem, vec};

use quorate_base::types::request::KeyVersion;
use quorate_base::types::{Key, Timestamp, Ttl, Value};

use crate::revert::spool::Spool;

/// Memory of the records after which a run ends.
const RUN_BYTES: usize = 48 * 1024 * 1024;
/// A run has about so many batches.
const RUN_BATCHES: usize = 512;

type Row = (Key, Value, Option<Ttl>);

pub struct Sorter {
    spool: Spool<Row>,
    run_bytes_max: usize,
    run: Vec<Row>,
    run_bytes: usize,
    /// The numbers of the batches of each finished run.
    runs: Vec<Range<usize>>,
}

impl Sorter {
    /// Its file would be in `directory`.
    pub fn new(directory: PathBuf) -> Sorter {
        Sorter {
            spool: Spool::new(directory),
            run_bytes_max: RUN_BYTES,
            run: Vec::new(),
            run_bytes: 0,
            runs: Vec::new(),
        }
    }

    pub fn add(&mut self, key: Key, value: Value, ttl: Option<Ttl>) -> io::Result<()> {
        let row = (key, value, ttl);
        self.run_bytes += memory_of(&row);
        self.run.push(row);
        if self.run_bytes >= self.run_bytes_max { self.end_run() } else { Ok(()) }
    }

    pub fn into_sorted(mut self) -> io::Result<SortedRecords> {
        self.end_run()?;
        let runs =
            self.runs.into_iter().map(|batches| Run { batches, rows: Vec::new().into_iter() }).collect();

        let mut sorted = SortedRecords { spool: self.spool, runs, next_keys: BinaryHeap::new() };
        (0..sorted.runs.len()).try_for_each(|number| sorted.queue(number))?;
        Ok(sorted)
    }

    fn end_run(&mut self) -> io::Result<()> {
        // The sort is stable, so the records of a key keep their order.
        self.run.sort_by(|one, other| one.0.cmp(&other.0));
        self.run_bytes = 0;

        let first = self.spool.batch_count();
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for row in self.run.drain(..) {
            batch_bytes += memory_of(&row);
            batch.push(row);
            if batch_bytes >= self.run_bytes_max / RUN_BATCHES {
                self.spool.push(mem::take(&mut batch))?;
                batch_bytes = 0;
            }
        }
        if !batch.is_empty() {
            self.spool.push(batch)?;
        }

        self.runs.push(first..self.spool.batch_count());
        Ok(())
    }
}

/// The sort needs a second place for each row.
fn memory_of((key, value, _): &Row) -> usize {
    key.len() + value.len() + 2 * size_of::<Row>()
}

/// Yields the last record of each key, in key order. Its version is `MAX`, so that its time to live begins when it is stored.
pub struct SortedRecords {
    spool: Spool<Row>,
    runs: Vec<Run>,
    /// The next key of each run that has one, and the number of the run.
    next_keys: BinaryHeap<Reverse<(Key, usize)>>,
}

struct Run {
    /// Those that are not read yet.
    batches: Range<usize>,
    rows: vec::IntoIter<Row>,
}

impl SortedRecords {
    fn take_next(&mut self) -> io::Result<Option<KeyVersion>> {
        while let Some(Reverse((_, number))) = self.next_keys.pop() {
            let (key, value, ttl) = self.runs[number].rows.next().expect("a queued run has a row");
            self.queue(number)?;

            if self.next_keys.peek().is_none_or(|Reverse((next, _))| *next != key) {
                return Ok(Some(KeyVersion { key, value: Some(value), version: Timestamp::MAX, ttl }));
            }
        }
        Ok(None)
    }

    fn queue(&mut self, number: usize) -> io::Result<()> {
        let run = &mut self.runs[number];
        if run.rows.as_slice().is_empty()
            && let Some(batch) = run.batches.next()
        {
            run.rows = self.spool.read(batch)?.into_iter();
        }

        self.next_keys.extend(run.rows.as_slice().first().map(|(key, ..)| Reverse((key.clone(), number))));
        Ok(())
    }
}

impl Iterator for SortedRecords {
    type Item = io::Result<KeyVersion>;

    fn next(&mut self) -> Option<Self::Item> {
        self.take_next().transpose()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_last_record_of_each_key_is_kept(keys in prop::collection::vec(0..20_u8, 0..60), run_bytes_max in 1..3_000_usize) {
            let mut sorter = Sorter { run_bytes_max, ..Sorter::new(PathBuf::new()) };
            let mut expected = BTreeMap::new();
            for (index, key) in keys.into_iter().enumerate() {
                let (key, value) = (Key::from(vec![key]), Value::from(index.to_string()));
                sorter.add(key.clone(), value.clone(), None).unwrap();
                expected.insert(key, Some(value));
            }

            let sorted = sorter.into_sorted().unwrap().map(|record| record.map(|it| (it.key, it.value)).unwrap());
            prop_assert_eq!(sorted.collect::<Vec<_>>(), Vec::from_iter(expected));
        }
    }
}
