//! Sorts records in a temporary file: keys rise, and the versions of a key fall. Of equal ones, the last is kept.
//!
//! Records are sorted in memory in runs. The merge holds one batch of each run.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::Range;
use std::path::PathBuf;
use std::{io, iter, mem, vec};

use serde::{Deserialize, Serialize};

use quorate_base::types::job::{JobTag, TaggedVersion};
use quorate_base::types::request::KeyVersion;
use quorate_base::types::{Key, Timestamp, Ttl, Value};

use crate::revert::spool::Spool;

/// Memory of the records after which a run ends.
const RUN_BYTES: usize = 48 * 1024 * 1024;
/// A run has about so many batches.
const RUN_BATCHES: usize = 512;

/// The place of a record in the order.
type Position = (Key, Reverse<Timestamp>);

#[derive(Serialize, Deserialize)]
struct Row {
    position: Position,
    value: Option<Value>,
    ttl: Option<Ttl>,
    tag: Option<JobTag>,
}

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

    /// Adds a record of an import. Its version is `MAX`, so that its time to live begins when it is stored.
    pub fn add(&mut self, key: Key, value: Value, ttl: Option<Ttl>) -> io::Result<()> {
        self.push(Row { position: (key, Reverse(Timestamp::MAX)), value: Some(value), ttl, tag: None })
    }

    pub fn add_change(&mut self, TaggedVersion { version, tag }: TaggedVersion) -> io::Result<()> {
        // Copies, because a key or a value keeps the whole page in memory that it was read with.
        let position = (Key::copy_from_slice(&version.key), Reverse(version.version));
        self.push(Row {
            position,
            value: version.value.as_deref().map(Value::copy_from_slice),
            ttl: version.ttl,
            tag,
        })
    }

    fn push(&mut self, row: Row) -> io::Result<()> {
        self.run_bytes += memory_of(&row);
        self.run.push(row);
        if self.run_bytes >= self.run_bytes_max { self.end_run() } else { Ok(()) }
    }

    pub fn into_sorted(self) -> io::Result<impl Iterator<Item = io::Result<KeyVersion>>> {
        Ok(self.into_changes()?.map(|change| Ok(change?.version)))
    }

    pub fn into_changes(mut self) -> io::Result<impl Iterator<Item = io::Result<TaggedVersion>>> {
        self.end_run()?;
        let runs =
            self.runs.into_iter().map(|batches| Run { batches, rows: Vec::new().into_iter() }).collect();

        let mut sorted = SortedRecords { spool: self.spool, runs, next_rows: BinaryHeap::new() };
        (0..sorted.runs.len()).try_for_each(|number| sorted.queue(number))?;
        Ok(iter::from_fn(move || sorted.take_next().transpose()))
    }

    fn end_run(&mut self) -> io::Result<()> {
        // The sort is stable, so the records of a key keep their order.
        self.run.sort_by(|one, other| one.position.cmp(&other.position));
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
fn memory_of(row: &Row) -> usize {
    row.position.0.len() + row.value.as_ref().map_or(0, Value::len) + 2 * size_of::<Row>()
}

/// Merges the runs.
struct SortedRecords {
    spool: Spool<Row>,
    runs: Vec<Run>,
    /// The next position of each run that has one, and the number of the run.
    next_rows: BinaryHeap<Reverse<(Position, usize)>>,
}

struct Run {
    /// Those that are not read yet.
    batches: Range<usize>,
    rows: vec::IntoIter<Row>,
}

impl SortedRecords {
    fn take_next(&mut self) -> io::Result<Option<TaggedVersion>> {
        while let Some(Reverse((_, number))) = self.next_rows.pop() {
            let Row { position, value, ttl, tag } =
                self.runs[number].rows.next().expect("a queued run has a row");
            self.queue(number)?;

            if self.next_rows.peek().is_none_or(|Reverse((next, _))| *next != position) {
                let (key, Reverse(version)) = position;
                return Ok(Some(TaggedVersion { version: KeyVersion { key, value, version, ttl }, tag }));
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

        self.next_rows.extend(run.rows.as_slice().first().map(|row| Reverse((row.position.clone(), number))));
        Ok(())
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
