//! Tests of the tree on a real disk.

use std::collections::BTreeMap;
use std::fs;

use lsm_tree::Config;
use lsm_tree::config::PartitioningPolicy;
use xxhash_rust::xxh3::xxh3_64;

use super::*;
use crate::engine::rewrite;

fn open(directory: &Path) -> Result<FjallEngine, OpenError> {
    FjallEngine::open(directory, &Options::default())
}

fn random(seed: u32) -> u64 {
    xxh3_64(&seed.to_be_bytes())
}

fn all(engine: &FjallEngine) -> Result<BTreeMap<Vec<u8>, Vec<u8>>, EngineError> {
    engine.scan(&[], &[0xff], false).collect()
}

fn compact(engine: &FjallEngine) {
    while engine.shared.compact_once().unwrap() {}
}

#[test]
fn the_newest_flushed_values_survive_merges_and_restarts() {
    let home = tempfile::tempdir().unwrap();
    let (mut engine, mut model) = (open(home.path()).unwrap(), BTreeMap::new());
    for round in 0..120 {
        let mut batch = Batch::default();
        for step in round * 50..(round + 1) * 50 {
            let key = ((random(step) % 400) as u32).to_be_bytes().to_vec();
            let value = (step % 3 != 0).then(|| step.to_be_bytes().to_vec());
            match value.clone() {
                Some(value) => model.insert(key.clone(), value),
                None => model.remove(&key),
            };
            batch.changes.push((key, value));
        }
        engine.write(batch).unwrap();
        engine.flush().unwrap();
        if round % 25 == 24 {
            engine.write(Batch { changes: vec![(vec![1], Some(b"not flushed".to_vec()))] }).unwrap();
            drop(engine);
            engine = open(home.path()).unwrap();
        }
        assert_eq!(all(&engine).unwrap(), model, "round {round}");
        for key in (0..400_u32).map(u32::to_be_bytes) {
            assert_eq!(engine.get(&key).unwrap().as_ref(), model.get(&key[..]), "round {round}");
        }
    }
    compact(&engine);
    assert!(engine.shared.shape().runs < 12);
}

#[test]
fn a_span_is_used_wherever_its_record_is() {
    let home = tempfile::tempdir().unwrap();
    let engine = open(home.path()).unwrap();
    let spans = [(vec![1, 0], vec![5]), (vec![5], vec![5, 0]), (vec![5, 0], vec![9])];
    let unused = || spans.each_ref().map(|span| engine.is_unused(span).unwrap());

    engine.write(Batch { changes: [1, 5, 9].map(|key| (vec![key], Some(vec![key]))).into() }).unwrap();
    assert_eq!(unused(), [true, false, true], "in the memtable");

    let mut reserve = engine.shared.reserve.locked();
    let sealed_bytes = engine.shared.seal(&engine.shared.numbers.locked(), &reserve).unwrap();
    assert_eq!(unused(), [false; 3], "during a flush");

    engine.shared.flush_sealed(sealed_bytes, &mut reserve).unwrap();
    drop(reserve);
    assert_eq!(unused(), [true, false, true], "in a table");

    engine.write(Batch { changes: vec![(vec![3], None)] }).unwrap();
    assert_eq!(unused(), [false, false, true], "a removal is not skipped");
}

#[test]
fn the_reserved_space_is_reported_during_a_flush() {
    const RESERVED: u64 = 1024 * 1024;
    let home = tempfile::tempdir().unwrap();
    let engine = Arc::new(open(home.path()).unwrap());
    let mut flush = engine.shared.reserve.locked();
    assert_eq!(flush.resize(RESERVED), RESERVED);

    let (checked, (sender, receiver)) = (Arc::clone(&engine), std::sync::mpsc::channel());
    thread::spawn(move || sender.send(checked.set_aside(2 * RESERVED)));
    assert_eq!(receiver.recv_timeout(std::time::Duration::from_secs(30)), Ok(RESERVED));
}

#[test]
fn the_space_of_deleted_keys_is_returned() {
    let home = tempfile::tempdir().unwrap();
    let engine = open(home.path()).unwrap();
    let key = |number: u32| number.to_be_bytes().to_vec();
    let value = |number: u32| (0..8).flat_map(|part| random(number * 8 + part).to_be_bytes()).collect();
    let mut sizes = Vec::new();
    let puts = (0..120_000).map(|number| (key(number), Some(value(number))));
    let deletions = (0..120_000).step_by(2).map(|number| (key(number), None));
    // With a key behind all others, the library finds no compaction for the table.
    let deletions = deletions.chain([(key(200_000), Some(value(0)))]);
    for changes in [puts.collect(), deletions.collect()] {
        engine.write(Batch { changes }).unwrap();
        engine.flush().unwrap();
        compact(&engine);
        let tables = fs::read_dir(engine.shared.path.join(TABLES)).unwrap();
        sizes.push(tables.map(|table| table.unwrap().metadata().unwrap().len()).sum::<u64>());
    }
    assert!(sizes[1] * 10 < sizes[0] * 6, "{sizes:?}");
    assert_eq!(all(&engine).unwrap().len(), 60_001);
}

/// A tree of 128 GiB, at a 4,096th of its size: its tables have 64 KiB, or 8 KiB on a nearly full disk.
fn open_large(directory: &Path, free_gib: u64) -> FjallEngine {
    let model = Model { divisor: 4_096, free_bytes_max: free_gib << 30 };
    FjallEngine::open_model(directory, &Options::default(), model).unwrap()
}

/// Writes values of 1 KiB that do not compress, in one flush.
fn put_all(engine: &FjallEngine, keys: impl Iterator<Item = u32>, noise: &[u8]) {
    let value = |key: u32| noise[(key as usize % 32) << 10..][..1_024].to_vec();
    let changes = keys.map(|key| (key.to_be_bytes().to_vec(), Some(value(key)))).collect();
    engine.write(Batch { changes }).unwrap();
    engine.flush().unwrap();
}

fn noise() -> Vec<u8> {
    (0..4_096).flat_map(|part| random(part).to_be_bytes()).collect()
}

#[test]
fn a_large_tree_merges_ascending_flushes_and_still_compacts_on_a_nearly_full_disk() {
    const KEYS: u32 = 32 * 1_024;
    let home = tempfile::tempdir().unwrap();
    let noise = noise();
    let engine = open_large(home.path(), 1_000);
    put_all(&engine, 0..KEYS, &noise);
    compact(&engine);

    for first in (KEYS..).step_by(8).take(60) {
        put_all(&engine, first..first + 8, &noise);
        compact(&engine);
    }
    assert!(engine.shared.tree.table_count() < 20, "{:?}", engine.table_counts());
    drop(engine);

    let engine = open_large(home.path(), 4);
    for round in 0..60 {
        put_all(&engine, (0..8).map(|step| KEYS + (random(round * 8 + step) % 480) as u32), &noise);
        compact(&engine);
    }
    let first_level_bytes = engine.shared.tree.current_version().l0().size();
    assert!(first_level_bytes < 100 * 1_024, "{:?}", engine.table_counts());
    assert_eq!(all(&engine).unwrap().len() as u32, KEYS + 480);
}

#[test]
fn a_stop_ends_a_compaction_and_leaves_the_tree_as_it_was() {
    let home = tempfile::tempdir().unwrap();
    let engine = open(home.path()).unwrap();
    for _ in 0..2 {
        put_all(&engine, 0..100, &noise());
    }
    let expected = all(&engine).unwrap();

    engine.shared.hooks.close();
    assert!(!engine.shared.compact_everything().unwrap());
    assert_eq!(fs::read_dir(engine.shared.path.join(TABLES)).unwrap().count(), 2);
    drop(engine);
    assert_eq!(all(&open(home.path()).unwrap()).unwrap(), expected);
}

/// Earlier releases flushed tables without compression, and with a filter of one block.
#[test]
fn a_rewrite_compresses_earlier_tables_and_partitions_their_filters() {
    let home = tempfile::tempdir().unwrap();
    let directory = home.path().join("engine");
    let pairs = || (0..5_000_u32).map(|number| (number.to_be_bytes().to_vec(), vec![number as u8; 300]));
    let numbers = SequenceNumberCounter::default();
    let config = Config::new(directory.join(DATABASE), numbers.clone(), SequenceNumberCounter::default());
    let earlier = config.index_block_partitioning_policy(PartitioningPolicy::all(true)).open().unwrap();
    for (key, value) in pairs() {
        earlier.insert(key, value, numbers.next());
    }
    earlier.rotate_memtable().unwrap();
    earlier.flush(&earlier.get_flush_lock(), NEWEST).unwrap();
    drop(earlier);
    let start = |is_rewritten| {
        rewrite::prepare(&directory, rewrite::Wanted { kind: None, is_rewritten }, &Options::default())
            .unwrap();
        let engine = open(&directory).unwrap();
        for (key, value) in pairs() {
            assert_eq!(engine.get(&key).unwrap(), Some(value));
        }
        // The library pins only a filter of one block.
        (engine.shared.tree.disk_space(), engine.shared.tree.pinned_filter_size() > 0)
    };
    let (earlier_bytes, had_whole_filter) = start(false);
    let (bytes, has_whole_filter) = start(true);
    assert!(bytes * 4 < earlier_bytes, "{bytes} of {earlier_bytes} bytes");
    assert_eq!((had_whole_filter, has_whole_filter), (true, false));
}

/// Flips bits all over each file, and removes each file.
#[test]
fn damage_is_reported_or_harmless() {
    let home = tempfile::tempdir().unwrap();
    let engine = open(home.path()).unwrap();
    for round in 0..2_u32 {
        let pair = |key: u32| (key.to_be_bytes().to_vec(), Some(random(key + round).to_be_bytes().to_vec()));
        engine.write(Batch { changes: (0..100).map(pair).collect() }).unwrap();
        engine.flush().unwrap();
    }
    let (expected, path) = (all(&engine).unwrap(), engine.shared.path.clone());
    drop(engine);
    let entries = [path.join(TABLES), path].map(|directory| fs::read_dir(directory).unwrap());
    let files = entries.into_iter().flatten().map(|file| file.unwrap().path()).filter(|file| file.is_file());
    let files: Vec<_> = files.map(|file| (fs::read(&file).unwrap(), file)).collect();
    let check = |what: String| {
        let read = open(home.path()).map_err(|error| error.to_string()).and_then(|engine| {
            let values = expected.keys().map(|key| Ok((key.clone(), engine.get(key)?.unwrap_or_default())));
            let got = values.collect::<Result<BTreeMap<_, _>, EngineError>>();
            got.and_then(|got| Ok([got, all(&engine)?])).map_err(|error| error.to_string())
        });
        match read {
            Ok(read) => assert!(read.iter().all(|read| *read == expected), "{what}: wrong values"),
            Err(error) => assert!(error.contains("damaged"), "{what}: {error}"),
        }
    };
    for (bytes, file) in &files {
        for offset in (0..bytes.len()).step_by(if bytes.len() < 500 { 1 } else { 13 }) {
            let mut flipped = bytes.clone();
            flipped[offset] ^= 1 << (offset % 8);
            fs::write(file, flipped).unwrap();
            check(format!("{} at {offset}", file.display()));
        }
        fs::remove_file(file).unwrap();
        check(format!("{} removed", file.display()));
        fs::write(file, bytes).unwrap();
    }
}
