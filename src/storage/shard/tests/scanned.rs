//! Work that must not grow faster than the data, measured by the records that scans pass.

use std::ops::Bound;
use std::sync::atomic::AtomicUsize;

use super::*;
use crate::shard::destroy;
use crate::shard::tests::split::{Run, stored_in};

/// Keeps each removal as a record, as the buffer and fjall do for some time, and counts the records that scans pass.
#[derive(Default)]
struct CountingEngine {
    records: Mutex<BTreeMap<Vec<u8>, Option<Vec<u8>>>>,
    passed: AtomicUsize,
}

impl CountingEngine {
    fn take_passed(&self) -> usize {
        self.passed.swap(0, Ordering::Relaxed)
    }
}

impl Engine for CountingEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        Ok(self.records.lock().unwrap().get(key).cloned().flatten())
    }

    fn scan<'a>(
        &'a self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + Send + 'a> {
        assert!(!reverse, "these tests scan forward");
        let (mut from, end) = (Bound::Included(start.to_vec()), end.to_vec());
        Box::new(std::iter::from_fn(move || {
            let records = self.records.lock().unwrap();
            for (key, value) in records.range((from.clone(), Bound::Unbounded)) {
                if *key >= end {
                    break;
                }
                self.passed.fetch_add(1, Ordering::Relaxed);
                if let Some(value) = value {
                    from = Bound::Excluded(key.clone());
                    return Some(Ok((key.clone(), value.clone())));
                }
            }
            None
        }))
    }

    fn write(&self, batch: Batch) -> Result<(), EngineError> {
        self.records.lock().unwrap().extend(batch.changes);
        Ok(())
    }

    fn flush(&self) -> Result<(), EngineError> {
        Ok(())
    }
}

fn numbered(number: usize) -> Key {
    format!("{number:05}").into()
}

/// A shard with so many keys.
fn filled(keys: usize) -> (Arc<CountingEngine>, Run) {
    let engine = Arc::new(CountingEngine::default());
    let mut run = Run::new(engine.clone());
    for first in (0..keys).step_by(100) {
        let put = |number| Mutation::Put { key: numbered(number), value: Value::new() };
        let operations = (first..first + 100).map(put).collect();
        let write = run.leader.create_write(WriteKind::Keys { conditions: Vec::new(), operations });
        run.writes(REPLICA, write);
    }
    engine.take_passed();
    (engine, run)
}

#[test]
fn removing_a_replica_takes_linear_work_in_short_steps() {
    let [few, many] = [2_000, 20_000].map(|keys| {
        let (engine, run) = filled(keys);
        let row = run.node.row(REPLICA);
        destroy(&run.node.engine, &run.node.slots, REPLICA).unwrap();
        let mut steps = Vec::new();
        while run.node.slots.clear().unwrap() {
            steps.push(engine.take_passed());
        }
        assert_eq!(stored_in(&*engine, &row.slot_ranges), 0);
        assert!(steps.iter().all(|passed| *passed < 5_000), "{steps:?}");
        steps.iter().sum::<usize>()
    });
    assert!(many <= 12 * few, "{few} and {many}");
}

#[test]
fn a_record_that_is_stored_behind_the_clearing_is_removed_too() {
    let (engine, run) = filled(5_000);
    let slot_ranges = run.node.row(REPLICA).slot_ranges.clone();
    destroy(&run.node.engine, &run.node.slots, REPLICA).unwrap();
    for _ in 0..18 {
        assert!(run.node.slots.clear().unwrap());
    }
    let mut batch = Batch::default();
    for number in [0, 4_096] {
        batch.put(layout::newest(slot_ranges[0].slot, &numbered(number)), Vec::new());
    }
    engine.write(batch).unwrap();
    while run.node.slots.clear().unwrap() {}
    assert_eq!(stored_in(&*engine, &slot_ranges), 0);
}
