//! Watches, backups and scans that are behind: what they return, and how much they read from the engine and from files.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use quorate_base::types::read::ReadChanges;
use quorate_base::types::request::KeyVersion;

use super::counted_disk::{CountedDisk, is_scratch};
use super::gaps::scan_at;
use super::*;
use crate::engine::{Backlog, BufferedEngine, EndedRange, buffer, overlay};
use crate::mvcc::changes::{ChangedVersions, PageLimits};
use crate::shard::catch_up::CatchUps;
use crate::shard::machine::HISTORY_RETENTION_MS;
use crate::shard::{ChangeLimits, NeededHistory};

/// A layer has some 600 puts, and their values soon reach the engine below.
const BUFFER: buffer::Options = buffer::Options { bytes: 1024 * 1024, merged_bytes: 0, kept_files: 1_000 };
const PAGE: PageLimits = PageLimits { versions: 1_000, bytes: 1024 * 1024 };
const LIMITS: ChangeLimits = ChangeLimits {
    list_bytes: 0,
    page: PAGE,
    step: PAGE,
    run_bytes: 256 * 1024,
    catch_up_bytes: usize::MAX,
    steps_max: 1,
};

/// One shard with numbered keys, and its changes since they were created.
struct Busy {
    machine: ShardMachine,
    leader: Leader,
    disk: Arc<CountedDisk>,
    directory: tempfile::TempDir,
    after: Timestamp,
    /// In the order of a watch.
    changes: Vec<KeyVersion>,
}

#[derive(Debug)]
struct Reads {
    engine: usize,
    files: usize,
}

fn open_buffer(disk: &Arc<CountedDisk>, directory: &tempfile::TempDir) -> Arc<dyn Engine> {
    Arc::new(BufferedEngine::open(disk.clone(), disk.clone(), directory.path(), &BUFFER).unwrap())
}

fn open_machine(engine: &Arc<dyn Engine>, limits: ChangeLimits) -> ShardMachine {
    open_in(engine, &Slots::open_with(engine.clone(), limits).unwrap(), REPLICA)
}

impl Busy {
    /// The changes are spread evenly over the keys.
    fn new(keys: usize, changes: usize) -> Busy {
        Busy::within(LIMITS, keys, changes)
    }

    fn within(limits: ChangeLimits, keys: usize, changes: usize) -> Busy {
        let disk = Arc::default();
        let directory = tempfile::tempdir().unwrap();
        let engine = open_buffer(&disk, &directory);
        let row = Row {
            history_retention_ms: HISTORY_RETENTION_MS,
            ..(*seeded(engine.clone()).reader().row()).clone()
        };
        engine.write(Batch { changes: vec![(layout::row(REPLICA), Some(row.encode()))] }).unwrap();
        let machine = open_machine(&engine, limits);
        let mut busy = Busy {
            machine,
            leader: Leader::new(),
            disk,
            directory,
            after: Timestamp::ZERO,
            changes: Vec::new(),
        };

        busy.put(0..keys);
        busy.after = busy.leader.last;
        busy.changes.clear();
        busy.put((0..changes).map(|number| number * 7_919 % keys));
        busy
    }

    /// Makes writes of up to seven keys.
    fn put(&mut self, numbers: impl Iterator<Item = usize>) {
        for numbers in numbers.collect::<Vec<_>>().chunks_mut(7) {
            self.leader.wall_ms += 2;
            numbers.sort_unstable();
            let keys = numbers.iter().map(|number| Key::from(format!("{number:06}")));
            let value = Value::from(self.leader.index.to_string());
            let operations = keys.clone().map(|key| Mutation::Put { key, value: value.clone() }).collect();
            let write = self.leader.create_write(WriteKind::Keys { conditions: Vec::new(), operations });
            self.machine.apply(&[self.leader.command(vec![write]).0]).unwrap();

            let version = self.leader.last;
            self.changes.extend(keys.map(|key| KeyVersion {
                key,
                value: Some(value.clone()),
                version,
                ttl: None,
            }));
            while self.machine.reader().engine().work_off().unwrap() != Backlog::Nothing {}
        }
    }

    fn restart(self) -> Busy {
        self.machine.reader().engine().flush().unwrap();
        // As in a crash, nothing removes the scratch files.
        std::mem::forget(self.machine);
        Busy { machine: open_machine(&open_buffer(&self.disk, &self.directory), LIMITS), ..self }
    }

    fn reads_of(&self, read: impl FnOnce(&Busy)) -> Reads {
        let counters = [&self.disk.counts.engine_reads, &self.disk.counts.file_reads];
        counters.iter().for_each(|counter| counter.store(0, Ordering::Relaxed));
        read(self);
        let [engine, files] = counters.map(|counter| counter.load(Ordering::Relaxed));
        Reads { engine, files }
    }

    fn scratch_files(&self) -> Vec<PathBuf> {
        let paths = fs::read_dir(self.directory.path()).unwrap().map(|entry| entry.unwrap().path());
        paths.filter(|path| is_scratch(path)).collect()
    }

    fn watch(&self) {
        self.watch_with(&mut CatchUps::default(), self.after, || {});
    }

    /// Checks all changes after a timestamp, and calls `meanwhile` after each step.
    fn watch_with(&self, catch_ups: &mut CatchUps, mut after: Timestamp, meanwhile: impl Fn()) {
        let expected = &self.changes[self.changes.partition_point(|change| change.version <= after)..];
        let mut found = Vec::new();
        while after < self.changes.last().unwrap().version {
            if let Some(page) =
                catch_ups.step(&self.machine.reader(), &KeyRange::ALL, after, 1 << 20).unwrap()
            {
                found.extend(page.versions);
                after = page.up_to;
            }
            meanwhile();
        }
        assert!(found == expected, "versions are missing or wrong: {} of {}", found.len(), expected.len());
    }

    fn wanted(&self) -> ReadChanges {
        ReadChanges { range: KeyRange::ALL, after: self.after, up_to: self.leader.last, below: None }
    }

    fn changes_by_key(&self) -> Vec<KeyVersion> {
        let mut changes = self.changes.clone();
        changes.sort_by_key(|change| (change.key.clone(), Reverse(change.version)));
        changes
    }

    fn back_up(&self) {
        let mut found = Vec::new();
        let mut next = Some(self.wanted());
        while let Some(wanted) = next {
            let page = self.machine.reader().changes(&wanted).unwrap();
            found.extend(page.versions);
            next = page.rest.map(|range| ReadChanges { range, below: page.rest_below, ..wanted });
        }
        assert!(found == self.changes_by_key(), "versions are missing or wrong: {}", found.len());
    }

    fn scan_past(&self, keys: usize, reverse: bool) {
        let page = self.machine.reader().scan(&scan_at(KeyRange::ALL, self.after, 10_000, reverse)).unwrap();
        let mut versions: Vec<Timestamp> =
            page.value.items.iter().map(|item| item.versioned.version).collect();
        if reverse {
            versions.reverse();
        }

        // The keys were created in their order.
        assert!(versions.is_sorted());
        assert_eq!((versions.len(), versions.last()), (keys, Some(&self.after)));
    }
}

#[test]
fn late_readers_pass_over_the_history_once() {
    let busy = Busy::new(2_000, 8_000);
    assert_eq!(busy.disk.counts.file_reads.load(Ordering::Relaxed), 0, "puts read no file");

    let readers: [fn(&Busy); 4] =
        [Busy::watch, Busy::back_up, |busy| busy.scan_past(2_000, false), |busy| busy.scan_past(2_000, true)];
    for read in readers {
        // A lookup for each key would read files 16,000 times.
        let reads = busy.reads_of(read);
        assert!(reads.engine < 5_000 && reads.files < 1_000, "{reads:?}");
    }
    assert_eq!(busy.disk.counts.scratch_syncs.load(Ordering::Relaxed), 0);
}

#[test]
fn few_changes_in_much_data_need_a_pass_over_it_only_after_a_restart() {
    let busy = Busy::new(40_000, 1_500);
    for read in [Busy::watch, Busy::back_up] {
        let reads = busy.reads_of(read);
        assert!(reads.engine < 5_000, "{reads:?}");
    }

    let busy = busy.restart();
    assert_eq!(busy.scratch_files().len(), 0);
    let reads = busy.reads_of(Busy::watch);
    assert!((40_000..45_000).contains(&reads.engine), "{reads:?}");
}

#[test]
fn a_scan_of_the_past_does_not_pass_all_versions_of_a_hot_key() {
    let mut busy = Busy::new(100, 100);
    (0..10_000).for_each(|_| busy.put(50..51));
    // In the engine below, each version counts.
    busy.machine.reader().engine().forget_ended(Timestamp::MAX, &|_| true).unwrap();

    let reads = busy.reads_of(|busy| busy.scan_past(100, false));
    assert!(reads.engine < 3_000, "{reads:?}");
    busy.watch();
}

#[test]
fn watches_share_a_catch_up_which_is_removed_after_them() {
    let busy = Busy::new(1_000, 4_000);
    let key_lists = busy.scratch_files().len();
    let mut catch_ups = CatchUps::default();
    busy.watch_with(&mut catch_ups, busy.changes[2_000].version, || {});
    busy.watch_with(&mut catch_ups, busy.after, || {});
    assert!(busy.scratch_files().len() > key_lists);

    let third = busy.reads_of(|busy| busy.watch_with(&mut catch_ups, busy.changes[500].version, || {}));
    assert_eq!(third.engine, 0);

    catch_ups.expire(Duration::from_secs(2));
    assert_eq!(busy.scratch_files().len(), key_lists);
    assert_eq!(busy.machine.reader().slots().change_memory().catch_up_bytes.load(Ordering::Relaxed), 0);
}

#[test]
fn a_watch_misses_nothing_if_scratch_files_are_damaged_or_the_disk_fills() {
    let busy = Busy::new(1_000, 3_000);
    busy.watch_with(&mut CatchUps::default(), busy.after, || {
        for path in busy.scratch_files() {
            let mut content = fs::read(&path).unwrap();
            content.iter_mut().step_by(1_000).for_each(|byte| *byte = 0xee);
            fs::write(path, content).unwrap();
        }
    });

    let busy = Busy::new(1_000, 3_000);
    busy.watch_with(&mut CatchUps::default(), busy.after, || {
        busy.disk.is_full.store(true, Ordering::Relaxed);
        busy.machine.reader().engine().set_aside(1);
        assert_eq!(busy.scratch_files().len(), 0);
        let memory = busy.machine.reader().slots().change_memory().catch_up_bytes.load(Ordering::Relaxed);
        // That includes the catch-ups that are finished.
        assert!(memory <= 3 * LIMITS.run_bytes / 2, "{memory}");
    });
}

#[test]
fn a_catch_up_keeps_its_history_while_the_floor_passes() {
    let mut busy = Busy::new(1_000, 3_000);
    let reader = busy.machine.reader();
    let mut catch_ups = CatchUps::default();
    assert_eq!(catch_ups.step(&reader, &KeyRange::ALL, busy.after, 1 << 20).unwrap(), None);

    busy.leader.wall_ms += 10 * HISTORY_RETENTION_MS;
    busy.put(0..1);
    busy.changes.pop();
    let needed = NeededHistory::read(&**reader.engine(), reader.slots()).unwrap();
    reader.engine().forget_ended(needed.forget_up_to, &|span| needed.has_any(span)).unwrap();
    while busy.machine.collect().unwrap() {}

    assert_eq!(busy.scratch_files().len(), 0, "the key lists end with the history");
    busy.watch_with(&mut catch_ups, busy.after, || {});
}

/// Replaces half of the values before each scan of the history, and the others afterwards. The scan does not see those.
struct PutsBetween {
    engine: Arc<dyn Engine>,
    busy: RefCell<Busy>,
}

type Pairs<'a> = Box<dyn Iterator<Item = Result<Pair, EngineError>> + 'a>;

impl overlay::View for PutsBetween {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        Engine::get(&*self.engine, key)
    }

    fn scan<'a>(&'a self, start: &[u8], end: &[u8], reverse: bool) -> Pairs<'a> {
        Engine::scan(&*self.engine, start, end, reverse)
    }

    fn scan_ended<'a>(&'a self, range: &EndedRange) -> Pairs<'a> {
        self.busy.borrow_mut().put((0..100).step_by(2));
        let ended: Vec<_> = Engine::scan_ended(&*self.engine, range).collect();
        self.busy.borrow_mut().put((1..100).step_by(2));
        Box::new(ended.into_iter())
    }
}

#[test]
fn puts_between_the_reads_of_a_group_lose_and_repeat_no_version() {
    let puts_between =
        |busy: Busy| PutsBetween { engine: busy.machine.reader().engine().clone(), busy: busy.into() };

    let busy = Busy::new(100, 150);
    let wanted = busy.wanted();
    let expected = busy.changes_by_key();
    let slot = busy.machine.reader().row().slot_ranges[0].slot;
    let mut page = ChangedVersions::new(PAGE);
    page.read(&puts_between(busy), slot, &wanted, None).unwrap();
    assert_eq!(page.versions, expected);

    let busy = Busy::new(100, 30);
    let reader = busy.machine.reader();
    let scan = scan_at(KeyRange::ALL, busy.after, 100, false);
    let expected = reader.scan(&scan).unwrap();
    assert_eq!(reader.scan_with(&puts_between(busy), &scan, usize::MAX).unwrap(), expected);
}

#[test]
fn a_catch_up_keeps_its_versions_in_files_while_the_memory_of_the_node_is_full() {
    let busy =
        Busy::within(ChangeLimits { run_bytes: usize::MAX, catch_up_bytes: 1, ..LIMITS }, 3_000, 3_000);
    let used_bytes = || busy.machine.reader().catch_up_budget().used_bytes;
    busy.watch_with(&mut CatchUps::default(), busy.after, || {
        assert!(used_bytes() <= 32 * 1024, "{}", used_bytes())
    });
}

#[test]
fn a_watch_with_few_changes_finds_them_among_many_others_without_a_catch_up() {
    let busy = Busy::within(ChangeLimits { list_bytes: usize::MAX, ..LIMITS }, 1_000, 6_000);
    let reader = busy.machine.reader();
    let key = KeyRange::of_key(b"000007");
    assert_eq!(reader.next_versions(&key, busy.after, 1 << 20).unwrap(), None);

    let found = reader.few_next_versions(&key, busy.after, 1 << 20).unwrap().unwrap();
    let expected: Vec<_> = busy.changes.iter().filter(|change| key.contains(&change.key)).cloned().collect();
    assert_eq!((found.versions, found.up_to), (expected, busy.leader.last));
    assert_eq!(reader.few_next_versions(&KeyRange::ALL, busy.after, 1 << 20).unwrap(), None);
}
