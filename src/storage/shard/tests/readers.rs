//! Reads by other threads while entries are applied.

use super::*;

/// Reads all counters repeatedly. No key may be missing, and no counter may decrease.
fn watch(is_over: &AtomicBool, read: impl Fn() -> Option<Vec<u64>>) {
    let mut last = vec![0; KEYS as usize];
    let mut reads = 0u64;
    while !is_over.load(Ordering::Relaxed) {
        let Some(counters) = read() else { continue };
        assert_eq!(counters.len(), last.len(), "a key is missing: {counters:?}");
        assert!(counters.iter().zip(&last).all(|(now, last)| now >= last));
        last = counters;
        reads += 1;
    }
    assert!(reads > 10, "{reads} reads are not enough");
}

fn get_all(reader: &ShardReader) -> Option<Vec<u64>> {
    let get = |number| {
        let found = reader.get(&key(number), None).unwrap().value.into_option();
        found.map(|found| counter_of(&found.value))
    };
    Some((0..KEYS).filter_map(get).collect())
}

fn read_together(reader: &ShardReader) -> Option<Vec<u64>> {
    let keys: Vec<Key> = (0..KEYS).map(key).collect();
    let found = reader.get_many(&keys, None, usize::MAX).unwrap();
    assert!(found.as_of >= found.value.iter().flatten().map(|found| found.version).max()?);
    let found = found.value.into_iter().flatten();
    Some(found.map(|found| counter_of(&found.value)).collect())
}

fn check_concurrent_readers(engine: Arc<dyn Engine>, rounds: u64) {
    let mut writer = Writer { machine: seeded(engine), leader: Leader::new(), counter: 0 };
    writer.run(u64::from(KEYS));
    let reader = writer.machine.reader();
    let is_over = AtomicBool::new(false);
    std::thread::scope(|threads| {
        for read in [get_all, read_together, scan_at_last_timestamp] {
            let (reader, is_over) = (&reader, &is_over);
            threads.spawn(move || watch(is_over, || read(reader)));
        }
        writer.run(rounds);
        is_over.store(true, Ordering::Relaxed);
    });
}

#[test]
fn concurrent_readers_find_every_key_in_memory() {
    check_concurrent_readers(memory(), 4_000);
}

#[test]
fn concurrent_readers_find_every_key_on_disk() {
    let directory = tempfile::tempdir().unwrap();
    check_concurrent_readers(sled_in(&directory), 1_500);
}

#[test]
fn a_position_is_published_after_its_batch_is_written() {
    let engine = Arc::new(ObservedEngine::default());
    let mut machine = seeded(engine.clone());
    assert!(engine.reader.set(machine.reader()).is_ok());
    let mut leader = Leader::new();
    for _ in 0..3 {
        let entry = leader.entry(Payload::Blank);
        machine.apply(&[entry]).unwrap();
    }
    assert_eq!(*engine.seen.lock().unwrap(), [1, 2, 3]);
}
