//! Compares the buffer in front of the engine with a plain map, on a simulated disk. The node can end at every
//! step of a checkpoint, and everything up to the last flush must exist afterwards.

#![allow(clippy::unwrap_used)]

use std::any::Any;
use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use quorate::codec::layout;
use quorate::codec::layout::{Family, KeyParts, Slot};
use quorate::engine::buffer::Options;
use quorate::engine::{Backlog, Batch, BufferedEngine, EndedSpan, Engine, EngineError, MemoryEngine};
use quorate::env::files::{File, Files};
use quorate::env::rng::Seeded;
use quorate::mvcc::history;
use quorate::testkit::disk::CrashDisk;
use quorate::types::{KeyRange, Timestamp};

use crate::steps::{SteppedEngine, SteppedFiles, Steps};

type Map = BTreeMap<Vec<u8>, Vec<u8>>;

const DIRECTORY: &str = "node/buffer";
/// A layer is full after some ten changes. The merged layer has space for two thirds of the changing keys.
const OPTIONS: Options = Options { bytes: 8 * 1024, merged_bytes: 1_300, kept_files: 1_000 };
const KEYS: u64 = 24;

/// What a node leaves behind.
struct Disks {
    files: CrashDisk,
    engine: Arc<MemoryEngine>,
}

impl Disks {
    fn new() -> Disks {
        Disks { files: CrashDisk::new(), engine: Arc::new(MemoryEngine::new()) }
    }

    fn open(&self, steps: &Arc<Steps>) -> Result<BufferedEngine, String> {
        let below = SteppedEngine { engine: self.engine.clone(), steps: steps.clone(), flush_ms: 0 };
        let files = SteppedFiles { disk: self.files.clone(), steps: steps.clone() };
        let opened = BufferedEngine::open(Arc::new(below), Arc::new(files), Path::new(DIRECTORY), &OPTIONS);
        opened.map_err(|error| error.to_string())
    }

    fn crash(&self, randomness: &mut Seeded) {
        match randomness.below(4) {
            0 => self.files.kill(),
            _ => self.files.crash(randomness.number()),
        }
        let kept = [0, randomness.below(8), u64::MAX][randomness.below(3) as usize];
        self.engine.crash(usize::try_from(kept).unwrap_or(usize::MAX));
    }
}

/// What was written, and how much of it must survive.
#[derive(Default)]
struct Model {
    /// After each batch.
    states: Vec<Map>,
    flushed: usize,
}

impl Model {
    fn now(&self) -> Map {
        self.states.last().cloned().unwrap_or_default()
    }

    fn write(&mut self, batch: &Batch) {
        let mut state = self.now();
        for (key, value) in batch.changes.clone() {
            match value {
                Some(value) => state.insert(key, value),
                None => state.remove(&key),
            };
        }
        self.states.push(state);
    }

    /// The state after the first so many batches.
    fn after(&self, batches: usize) -> Map {
        batches.checked_sub(1).map_or_else(Map::new, |last| self.states[last].clone())
    }

    /// Goes on with what was found after a crash, which must be the state after some batch behind the last flush.
    fn go_on_with(&mut self, found: &Map) {
        let kept = (self.flushed..=self.states.len()).rev().find(|batches| self.after(*batches) == *found);
        assert!(
            kept.is_some(),
            "no state behind the last flush: {found:?}, flushed {:?}",
            self.after(self.flushed)
        );
        self.states.truncate(kept.unwrap());
        self.flushed = self.states.len();
    }
}

/// Even numbers are changing keys: parts of placement's state.
fn key(number: u64) -> Vec<u8> {
    vec![if number.is_multiple_of(2) { 0x04 } else { 0x20 }, number as u8]
}

fn random_batch(randomness: &mut Seeded) -> Batch {
    let mut batch = Batch::default();
    for _ in 0..=randomness.below(5) {
        let key = key(randomness.below(KEYS));
        match randomness.below(3) {
            0 => batch.delete(key),
            _ => batch.put(key, vec![randomness.number() as u8; randomness.below(60) as usize]),
        }
    }
    batch
}

fn all(engine: &dyn Engine, reverse: bool) -> Map {
    let pairs: Vec<_> = engine.scan(&key(0), &key(255), reverse).map(Result::unwrap).collect();
    let is_in_order = |pair: &[(Vec<u8>, Vec<u8>)]| (pair[0].0 < pair[1].0) != reverse;
    assert!(pairs.windows(2).all(is_in_order));
    pairs.into_iter().filter(|(key, _)| layout::end_of(key).is_none()).collect()
}

fn check(engine: &dyn Engine, model: &Model) {
    let expected = model.now();
    assert_eq!(all(engine, false), expected);
    assert_eq!(all(engine, true), expected);
    for number in 0..KEYS {
        assert_eq!(engine.get(&key(number)).unwrap().as_ref(), expected.get(&key(number)));
    }
}

/// Does something; an error is the end of the node.
fn act(engine: &BufferedEngine, model: &mut Model, randomness: &mut Seeded) -> Result<(), String> {
    let done = match randomness.below(12) {
        0 => engine.flush().map(|()| model.flushed = model.states.len()),
        1..=4 => engine.work_off().map(drop),
        _ => {
            let mut batch = random_batch(randomness);
            // Before an error the batch may have been taken or not.
            model.write(&batch);
            // Layers without ended versions are a load, which leaves out the merged layer.
            if randomness.below(3) == 0 {
                let end = Timestamp(model.states.len() as u64 + 1);
                batch.put(layout::ended(SLOT, b"key", Timestamp(1), end), vec![0; 200]);
            }
            engine.write(batch)
        }
    };
    done.map_err(|error| error.to_string())
}

#[test]
fn it_reads_as_a_plain_map_does() {
    for seed in 0..20 {
        let (mut randomness, mut model, disks) = (Seeded::new(seed), Model::default(), Disks::new());
        let engine = disks.open(&Arc::default()).unwrap();
        for _ in 0..400 {
            act(&engine, &mut model, &mut randomness).unwrap();
            check(&engine, &model);
        }
        assert!(!disks.engine.scan(&key(0), &key(255), false).next().unwrap().unwrap().0.is_empty());
    }
}

/// Runs until step `last`, crashes there, and again during the first start after it. With an odd seed, the disk
/// is full as soon as the buffer has its reserve.
fn crashes_at(seed: u64, last: u64) -> bool {
    let (mut randomness, mut model, disks) = (Seeded::new(seed), Model::default(), Disks::new());
    let steps = Arc::new(Steps::default());
    steps.count_until(Some(last));
    let run = |engine: BufferedEngine| {
        engine.set_aside(0);
        disks.files.set_full(seed % 2 == 1);
        (0..60).any(|_| act(&engine, &mut model, &mut randomness).is_err())
    };
    let ended = disks.open(&steps).map_or(true, run);
    let mut choices = Seeded::new(seed ^ last << 32);
    disks.crash(&mut choices);
    let steps = Arc::new(Steps::default());
    steps.count_until(Some(choices.below(40)));
    if disks.open(&steps).is_err() {
        disks.crash(&mut choices);
    }
    drop(steps);
    disks.files.set_full(false);
    let engine =
        disks.open(&Arc::default()).unwrap_or_else(|error| panic!("seed {seed}, step {last}: {error}"));
    model.go_on_with(&all(&engine, false));
    for _ in 0..30 {
        act(&engine, &mut model, &mut randomness).unwrap();
    }
    check(&engine, &model);
    ended
}

#[test]
fn a_crash_at_any_step_keeps_everything_up_to_the_last_flush() {
    for seed in 0..16 {
        let mut last = 0;
        while crashes_at(seed, last) {
            last += 1;
        }
        assert!(last > 50, "{last} steps");
    }
}

/// A layer leaves the buffer while a scan is under way, and the engine below was asked before.
#[test]
fn a_scan_finds_every_key_that_stays_while_layers_are_inserted() {
    for reverse in [false, true] {
        let disks = Disks::new();
        let engine = disks.open(&Arc::default()).unwrap();
        let write = |numbers: &mut dyn Iterator<Item = u64>| {
            for number in numbers {
                let mut batch = Batch::default();
                batch.put(key(number), vec![7; 40]);
                engine.write(batch).unwrap();
            }
        };
        let insert = || {
            for _ in 0..4 {
                write(&mut [201].into_iter());
                engine.flush().unwrap();
            }
            insert_all(&engine);
        };
        write(&mut [0, 100].into_iter());
        insert();
        write(&mut (1..30));
        let mut scan = engine.scan(&key(0), &key(101), reverse);
        let first = scan.next().unwrap().unwrap();
        insert();
        let mut found: Vec<_> = std::iter::once(first).chain(scan.map(Result::unwrap)).collect();
        found.sort();
        assert_eq!(found.len(), 31);
    }
}

#[test]
fn a_key_that_changes_all_the_time_stays_in_memory() {
    let disks = Disks::new();
    let engine = disks.open(&Arc::default()).unwrap();
    for value in 0..200 {
        let mut batch = Batch::default();
        batch.put(key(2), vec![value]);
        batch.put(key(3), vec![value]);
        engine.write(batch).unwrap();
        engine.flush().unwrap();
        insert_all(&engine);
    }
    assert_eq!(disks.engine.get(&key(2)).unwrap(), None);
    assert!(disks.engine.get(&key(3)).unwrap().is_some());
    let files = disks.files.list(Path::new(DIRECTORY)).unwrap();
    assert!(files.len() < 10, "{files:?}");
    drop(engine);
    assert_eq!(disks.open(&Arc::default()).unwrap().get(&key(2)).unwrap(), Some(vec![199]));
}

#[test]
fn a_load_leaves_no_files_and_replaces_the_values_in_memory() {
    let disks = Disks::new();
    let engine = disks.open(&Arc::default()).unwrap();
    let write_four_layers = |value: &[u8]| {
        for _ in 0..4 {
            engine.write(Batch { changes: vec![(key(2), Some(value.to_vec()))] }).unwrap();
            engine.flush().unwrap();
        }
        insert_all(&engine);
    };
    write_four_layers(&[1]);
    assert_eq!(disks.engine.get(&key(2)).unwrap(), None);
    write_four_layers(&[2; 600]);
    assert_eq!(engine.get(&key(2)).unwrap(), Some(vec![2; 600]));
    assert_eq!(disks.engine.get(&key(2)).unwrap(), Some(vec![2; 600]));
    let files = disks.files.list(Path::new(DIRECTORY)).unwrap();
    assert!(!files.iter().any(|name| name.ends_with(".changes")), "{files:?}");
}

const SLOT: Slot = Slot(3);

/// Puts two keys again and again. No reader needs old versions of the second one.
#[derive(Default)]
struct Puts {
    /// Key and timestamp.
    made: Vec<(u8, u64)>,
    /// Older versions of the second key that ended by then are forgotten.
    floor: u64,
}

impl Puts {
    fn put(&mut self, engine: &BufferedEngine, key: u8) -> Result<(), EngineError> {
        let at = self.made.len() as u64 + 1;
        let mut batch = Batch::default();
        if let Some((_, before)) = self.made.iter().rev().find(|(put, _)| *put == key) {
            let ended = layout::ended(SLOT, &[key], Timestamp(*before), Timestamp(at));
            batch.put(ended, vec![*before as u8; 40]);
        }
        batch.put(layout::newest(SLOT, &[key]), vec![at as u8; 40]);
        self.made.push((key, at));
        engine.write(batch)
    }

    fn forget(&mut self, engine: &BufferedEngine) -> Result<(), EngineError> {
        let floor = self.made.len() as u64 / 2;
        engine.flush()?;
        self.floor = floor;
        let is_needed =
            |span: &EndedSpan| KeyParts::of(&span.first).unwrap().key == [0] || span.up_to.0 > floor;
        engine.forget_ended(Timestamp(floor), &is_needed)
    }

    /// Compares the older versions of both keys, up to the last put that the engine has.
    fn check(&self, engine: &BufferedEngine) {
        for (key, floor) in [(0, 0), (1, self.floor)] {
            let newest = engine.get(&layout::newest(SLOT, &[key])).unwrap().map_or(0, |value| value[0]);
            let made = self.made.iter().filter(|(put, at)| *put == key && *at <= u64::from(newest));
            let made: Vec<u64> = made.map(|(_, at)| *at).collect();
            let mut expected: Vec<u64> =
                made.windows(2).filter(|versions| versions[1] > floor).map(|versions| versions[0]).collect();
            expected.reverse();
            let (start, end) = layout::history_from(SLOT, &[key], Timestamp::MAX);
            let found = history::between(engine, (&start, &end), Timestamp(floor), true);
            let found: Vec<u64> = found.map(|pair| u64::from(pair.unwrap().1[0])).collect();
            assert_eq!(found, expected, "key {key}");
        }
    }
}

fn puts_crash_at(seed: u64, last: u64) -> bool {
    let (mut randomness, mut puts, disks) = (Seeded::new(seed), Puts::default(), Disks::new());
    let steps = Arc::new(Steps::default());
    steps.count_until(Some(last));
    let mut act = |engine: &BufferedEngine| match randomness.below(12) {
        0 => puts.forget(engine),
        1..=4 => engine.work_off().map(drop),
        _ => puts.put(engine, randomness.below(2) as u8),
    };
    let run = |engine: BufferedEngine| (0..200).any(|_| act(&engine).is_err());
    let ended = disks.open(&steps).map_or(true, run);
    disks.crash(&mut Seeded::new(seed ^ last << 32));
    puts.check(&disks.open(&Arc::default()).unwrap());
    ended
}

#[test]
fn ended_versions_are_found_while_readers_can_request_them() {
    for seed in 0..8 {
        let mut last = 0;
        while puts_crash_at(seed, last) {
            last += 1;
        }
        assert!(last > 50, "{last} steps");
    }
    let (mut puts, disks) = (Puts::default(), Disks::new());
    let engine = disks.open(&Arc::default()).unwrap();
    for number in 0..250 {
        puts.put(&engine, number % 2).unwrap();
        engine.work_off().unwrap();
    }
    engine.flush().unwrap();
    insert_all(&engine);
    puts.check(&engine);
    let of_slot = |family| layout::family(SLOT, family, &KeyRange::ALL);
    let inserted = || {
        let (start, end) = of_slot(Family::Ended);
        disks.engine.scan(&start, &end, false).count()
    };
    assert_eq!(inserted(), 0, "they stay in the files");
    puts.forget(&engine).unwrap();
    puts.check(&engine);
    assert!((50..100).contains(&inserted()), "{}: those that are still needed", inserted());
    let count_files = || disks.files.list(Path::new(DIRECTORY)).unwrap().len();
    let (before, questions) = (count_files(), Mutex::new(0));
    let is_needed = |_: &EndedSpan| {
        *questions.lock().unwrap() += 1;
        false
    };
    engine.forget_ended(Timestamp::MAX, &is_needed).unwrap();
    assert!(count_files() < before);
    assert!(*questions.lock().unwrap() <= before, "a file without needed versions is not read");
}

/// A file is removed unread if its spans are not needed, so they must cover the versions of each slot.
#[test]
fn a_needed_version_is_kept_among_the_unneeded_ones_of_several_slots() {
    let ended = |slot, key: u8, end| layout::ended(Slot(slot), &[key], Timestamp(1), Timestamp(end));
    let needed = ended(4, 5, 9);
    let disks = Disks::new();
    let engine = disks.open(&Arc::default()).unwrap();
    let first = vec![ended(3, 7, 2), ended(4, 1, 2), needed.clone(), ended(4, 8, 2), ended(5, 0, 2)];
    for keys in [first, vec![ended(3, 1, 3)], vec![ended(3, 2, 3)], vec![ended(3, 3, 3)]] {
        engine.write(Batch { changes: keys.into_iter().map(|key| (key, Some(vec![1]))).collect() }).unwrap();
        engine.flush().unwrap();
    }
    insert_all(&engine);
    let (start, end) = layout::slots();
    let inserted = || disks.engine.scan(&start, &end, false).map(|pair| pair.unwrap().0).collect::<Vec<_>>();
    assert!(inserted().is_empty(), "they stay in the files");
    let is_needed = |span: &EndedSpan| {
        let is_in_slot = layout::slot_of(&span.first).unwrap() == Slot(4);
        is_in_slot && (&span.first..=&span.last).contains(&&needed) && span.up_to > Timestamp(8)
    };
    engine.forget_ended(Timestamp::MAX, &is_needed).unwrap();
    assert_eq!(inserted(), [needed]);
}

#[test]
fn the_files_of_an_aborted_copy_are_removed_early() {
    let ended = |slot, key: u8| layout::ended(Slot(slot), &[key], Timestamp(1), Timestamp(2));
    let disks = Disks::new();
    let engine = disks.open(&Arc::default()).unwrap();
    for keys in [vec![ended(4, 0)], vec![ended(3, 1), ended(4, 1)], vec![ended(3, 2)], vec![ended(3, 3)]] {
        engine.write(Batch { changes: keys.into_iter().map(|key| (key, Some(vec![1]))).collect() }).unwrap();
        engine.flush().unwrap();
    }
    insert_all(&engine);

    let versions_in = |slot| {
        let (start, end) = layout::family(Slot(slot), Family::History, &KeyRange::ALL);
        history::between(&engine, (&start, &end), Timestamp::ZERO, false).count()
    };
    assert_eq!([3, 4].map(versions_in), [3, 2]);
    let is_used = |slot| slot == Slot(4);
    engine.forget_unused_slots(&is_used, &|span| is_used(layout::slot_of(&span.first).unwrap())).unwrap();
    assert_eq!([3, 4].map(versions_in), [0, 2]);
}

/// The clearing of a slot removes only what a scan finds.
#[test]
fn versions_in_kept_files_do_not_return_to_scans_after_a_restart() {
    let (mut puts, disks) = (Puts::default(), Disks::new());
    let engine = disks.open(&Arc::default()).unwrap();
    for _ in 0..4 {
        (0..3).for_each(|_| puts.put(&engine, 0).unwrap());
        engine.flush().unwrap();
    }
    insert_all(&engine);
    let (start, end) = layout::family(SLOT, Family::Ended, &KeyRange::ALL);
    assert_eq!(engine.scan(&start, &end, false).count(), 0, "they stay in the files");
    drop(engine);
    disks.engine.crash(0);
    let engine = disks.open(&Arc::default()).unwrap();
    assert_eq!(engine.scan(&start, &end, false).count(), 0, "ended versions have returned");
    puts.check(&engine);
}

/// Inserts all layers into the engine below. There must be at least four.
fn insert_all(engine: &BufferedEngine) {
    while engine.work_off().unwrap() != Backlog::Nothing {}
}

fn damaged(disks: &Disks) -> String {
    match disks.open(&Arc::default()) {
        Ok(_) => panic!("it opened"),
        Err(error) => error,
    }
}

#[test]
fn files_that_are_missing_or_older_than_the_engine_are_found() {
    let disks = Disks::new();
    let write = |value: u8| {
        let engine = disks.open(&Arc::default()).unwrap();
        let mut batch = Batch::default();
        batch.put(key(1), vec![value]);
        engine.write(batch).unwrap();
        engine.flush().unwrap();
    };
    write(1);
    let older = disks.files.copy();
    write(2);
    let path = |name: &str| Path::new(DIRECTORY).join(name);
    let (manifest, file) = (path("manifest"), path("0000000000000002.changes"));
    let (whole, changes) = (disks.files.content(&manifest).unwrap(), disks.files.content(&file).unwrap());

    let mut flipped = changes.clone();
    flipped[20] ^= 1;
    disks.files.put(&file, flipped);
    assert!(damaged(&disks).contains("0000000000000002.changes: at offset 16"));
    let files = Disks { files: disks.files.copy(), engine: disks.engine.clone() };
    files.files.remove(&file).unwrap();
    assert!(damaged(&files).contains("is missing"));
    disks.files.put(&file, changes);

    // All of the buffer, and all of the engine.
    let lost = Disks { files: CrashDisk::new(), engine: disks.engine.clone() };
    assert!(damaged(&lost).contains("the manifest is missing"));
    let lost = Disks { files: disks.files.copy(), engine: Arc::default() };
    assert!(damaged(&lost).contains("an engine that was lost"));

    write(3);
    write(4);
    insert_all(&disks.open(&Arc::default()).unwrap());
    let old = Disks { files: older, engine: disks.engine.clone() };
    assert!(damaged(&old).contains("the manifest is older and ends with file 1"));
    disks.files.put(&manifest, vec![1; whole.len()]);
    assert!(damaged(&disks).contains("both copies in the manifest are damaged"));
}

/// A disk with space for so many bytes.
struct SmallDisk {
    disk: CrashDisk,
    bytes: AtomicU64,
    /// Whether overwriting needs free space, as on btrfs and ZFS.
    copies: bool,
}

impl SmallDisk {
    fn new(copies: bool) -> Arc<SmallDisk> {
        Arc::new(SmallDisk { disk: CrashDisk::new(), bytes: AtomicU64::new(1 << 20), copies })
    }

    /// Changes the size, so that this much space is free.
    fn set_free(&self, bytes: u64) {
        let free = self.free_bytes(Path::new(DIRECTORY)).unwrap();
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
        self.bytes.fetch_sub(free, Ordering::Relaxed);
    }

    fn grow(&self, by: u64) -> io::Result<()> {
        match self.free_bytes(Path::new(DIRECTORY))? {
            free if free < by => Err(io::ErrorKind::StorageFull.into()),
            _ => Ok(()),
        }
    }
}

/// An open file on a small disk.
struct SmallFile(Arc<SmallDisk>, Arc<dyn File>);

impl File for SmallFile {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        self.1.read_at(bytes, offset)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let more = (offset + bytes.len() as u64).saturating_sub(self.len()?);
        self.0.grow(if self.0.copies { bytes.len() as u64 } else { more })?;
        self.1.write_at(bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.1.sync_data()
    }

    fn len(&self) -> io::Result<u64> {
        self.1.len()
    }
}

/// So that open files know their disk.
struct Small(Arc<SmallDisk>);

impl Files for Small {
    fn create_zeroed(&self, path: &Path, bytes: u64) -> io::Result<Arc<dyn File>> {
        self.0.grow(bytes)?;
        let file = self.0.disk.create_zeroed(path, bytes)?;
        Ok(Arc::new(SmallFile(self.0.clone(), file)))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn File>> {
        Ok(Arc::new(SmallFile(self.0.clone(), self.0.disk.open(path)?)))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.disk.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.0.disk.remove(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        self.0.disk.list(dir)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.0.disk.sync_dir(dir)
    }

    fn create_dir_all(&self, dir: &Path) -> io::Result<()> {
        self.0.disk.create_dir_all(dir)
    }

    fn read(&self, path: &Path) -> io::Result<Option<Vec<u8>>> {
        self.0.disk.read(path)
    }

    fn write_atomically(&self, path: &Path, content: &[u8]) -> io::Result<()> {
        self.0.disk.write_atomically(path, content)
    }

    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        self.0.free_bytes(dir)
    }

    fn capacity_bytes(&self, _dir: &Path) -> io::Result<u64> {
        Ok(self.0.bytes.load(Ordering::Relaxed))
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn Any + Send + Sync>> {
        self.0.disk.lock(path)
    }
}

impl SmallDisk {
    fn free_bytes(&self, dir: &Path) -> io::Result<u64> {
        let names = self.disk.list(dir)?.into_iter();
        let used: usize =
            names.map(|name| self.disk.content(&dir.join(name)).map_or(0, |file| file.len())).sum();
        Ok(self.bytes.load(Ordering::Relaxed).saturating_sub(used as u64))
    }
}

/// Other programs can take all free space. The engine below has set its own aside. The node is restarted while
/// a file uses the reserve.
#[test]
fn on_a_disk_without_free_space_it_goes_on_in_its_reserve() {
    let disk = SmallDisk::new(false);
    let below = Arc::new(MemoryEngine::new());
    let files = Arc::new(Small(disk.clone()));
    let open = || BufferedEngine::open(below.clone(), files.clone(), Path::new(DIRECTORY), &OPTIONS).unwrap();
    let mut engine = open();
    engine.set_aside(0);
    disk.set_free(0);
    let (mut model, mut randomness) = (Model::default(), Seeded::new(5));
    for _ in 0..4 {
        for _ in 0..500 {
            act(&engine, &mut model, &mut randomness).unwrap();
            engine.set_aside(0);
        }
        engine.flush().unwrap();
        drop(engine);
        engine = open();
        check(&engine, &model);
    }
    // When its changes are inserted, the file is the reserve again.
    insert_all(&engine);
    assert!(disk.disk.content(&Path::new(DIRECTORY).join("reserve")).is_some());
}

/// A flush empties the layers itself when there are 16.
#[test]
fn the_reserve_is_not_kept_for_its_ended_versions() {
    let disk = SmallDisk::new(false);
    let (below, files) = (Arc::new(MemoryEngine::new()), Arc::new(Small(disk.clone())));
    let engine = BufferedEngine::open(below, files, Path::new(DIRECTORY), &OPTIONS).unwrap();
    engine.set_aside(0);
    let mut puts = Puts::default();
    for layer in 1..=18 {
        if layer >= 16 {
            disk.set_free(0);
        }
        puts.put(&engine, 0).unwrap();
        engine.flush().unwrap();
    }
    puts.check(&engine);
}

/// A flush needs the reserve while another thread inserts the changes that use it.
#[test]
fn without_free_space_a_flush_waits_for_an_insertion_by_another_thread() {
    let disk = SmallDisk::new(false);
    let files = Arc::new(Small(disk.clone()));
    let below = Arc::new(MemoryEngine::new());
    let engine = BufferedEngine::open(below, files, Path::new(DIRECTORY), &OPTIONS).unwrap();
    engine.set_aside(0);
    disk.set_free(0);
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                engine.work_off().unwrap();
            }
        });
        let mut randomness = Seeded::new(1);
        let flush = |_| engine.write(random_batch(&mut randomness)).and_then(|()| engine.flush());
        let flushed = (0..5_000).try_for_each(flush);
        is_done.store(true, Ordering::Relaxed);
        flushed.unwrap();
    });
}

/// The disk was full before the buffer could reserve space.
#[test]
fn without_disk_space_a_flush_fails_and_a_later_one_succeeds() {
    let (disks, mut model, mut randomness) = (Disks::new(), Model::default(), Seeded::new(1));
    let engine = disks.open(&Arc::default()).unwrap();
    disks.files.set_full(true);
    for _ in 0..200 {
        // This is more than the buffer's limit.
        let batch = random_batch(&mut randomness);
        model.write(&batch);
        engine.write(batch).unwrap();
        engine.work_off().unwrap();
        assert!(matches!(engine.flush(), Err(EngineError::NoSpace)));
        check(&engine, &model);
    }
    disks.files.set_full(false);
    engine.flush().unwrap();
    drop(engine);
    disks.files.kill();
    assert_eq!(all(&disks.open(&Arc::default()).unwrap(), false), model.now());
}

/// The list of the buffer's files can find no space after the file itself did.
#[test]
fn a_flush_can_be_repeated_whatever_found_no_space() {
    let mut failures = 0;
    for (free, is_restarted) in (0..400).flat_map(|free| [(free, false), (free, true)]) {
        let disk = SmallDisk::new(true);
        let files = Arc::new(Small(disk.clone()));
        let below = Arc::new(MemoryEngine::new());
        let open =
            || BufferedEngine::open(below.clone(), files.clone(), Path::new(DIRECTORY), &OPTIONS).unwrap();
        let mut engine = open();
        let mut batch = Batch::default();
        batch.put(key(1), vec![7; 40]);
        engine.write(batch.clone()).unwrap();
        disk.set_free(free);
        match engine.flush() {
            Err(EngineError::NoSpace) => failures += 1,
            flushed => flushed.unwrap(),
        }
        disk.set_free(1 << 20);
        if is_restarted {
            drop(engine);
            disk.disk.crash(free);
            engine = open();
            engine.write(batch).unwrap();
        }
        engine.flush().unwrap();
        drop(engine);
        disk.disk.crash(free);
        assert_eq!(all(&open(), false), Map::from([(key(1), vec![7; 40])]), "{free} bytes");
    }
    assert!((100..700).contains(&failures), "{failures}");
}
