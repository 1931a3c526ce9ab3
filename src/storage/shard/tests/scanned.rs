//! Work that must not grow faster than the data, measured by the records that scans pass.

use std::ops::Bound;
use std::sync::atomic::AtomicUsize;

use super::*;
use crate::shard::destroy;
use crate::shard::tests::gaps::scan_at;
use crate::shard::tests::split::{Run, put, stored_in};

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
        let empty = |number| Mutation::Put { key: numbered(number), value: Value::new() };
        let operations = (first..first + 100).map(empty).collect();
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

/// Deletes the keys below a number in steps, as a client does.
fn delete_below(run: &mut Run, end: usize) {
    let mut next = Some(Key::new());
    while let Some(start) = next.take() {
        let replica = run.node.replica_of(&start);
        let range = KeyRange { start, end: Some(numbered(end)) };
        let write = run.leader.create_write(WriteKind::Range { range, limit: 100 });
        match outcomes(&run.writes(replica, write).0).remove(0) {
            WriteOutcome::Done { resume, .. } => next = resume,
            other => panic!("not deleted: {other:?}"),
        }
    }
}

/// Checks that a scan of a shard finds its first key without passing deleted ones.
fn check_first_key(engine: &CountingEngine, run: &Run, first: usize) {
    let reader = run.node.machines[&run.node.replica_of(&numbered(first))].reader();
    engine.take_passed();
    let page = reader.scan(&scan_at(reader.descriptor().range, reader.last_timestamp(), 1, false)).unwrap();
    assert_eq!(page.value.items[0].key, numbered(first));
    let passed = engine.take_passed();
    assert!(passed < 10, "{passed}");
}

#[test]
fn a_deletion_takes_linear_work_and_the_first_scan_skips_its_keys() {
    let [few, many] = [500, 5_000].map(|keys| {
        let (engine, mut run) = filled(keys + 100);
        delete_below(&mut run, keys);
        let passed = engine.take_passed();
        check_first_key(&engine, &run, keys);
        passed
    });
    assert!(many <= 12 * few, "{few} and {many}");
}

#[test]
fn scans_skip_deleted_keys_after_a_split_a_merge_and_collection() {
    let (engine, mut run) = filled(2_100);
    delete_below(&mut run, 2_000);
    run.node.split(&mut run.leader, REPLICA, numbered(1_000));
    check_first_key(&engine, &run, 2_000);

    let (left, right) = run.neighbours(&numbered(0)).unwrap();
    let attempt = run.prepare(left, right);
    let absorb = run.freeze(right, attempt);
    run.absorb(left, absorb);
    assert_eq!(run.node.machines.len(), 1);
    check_first_key(&engine, &run, 2_000);

    run.leader.wall_ms += 10 * HISTORY_MS;
    let write = run.leader.create_write(put(numbered(2_001), b"later"));
    run.writes(left, write);
    while run.node.machines.get_mut(&left).unwrap().collect().unwrap() {}
    check_first_key(&engine, &run, 2_000);
}
