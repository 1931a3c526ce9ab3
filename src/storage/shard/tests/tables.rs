//! Copies that arrive as tables of fjall, and replicas whose tables are dropped. Dropping a node without a flush is a power cut,
//! since the buffer and fjall keep all unflushed changes in memory.

use std::fs;
use std::thread;
use std::time::Duration;

use quorate_base::env::files::DiskFiles;
use quorate_base::types::read::ReadChanges;
use tempfile::TempDir;

use super::*;
use crate::engine::fjall::{self, FjallEngine};
use crate::engine::{Backlog, BufferedEngine, KeySpan, RunSizes, TableDrop, Tables, buffer};
use crate::shard::clearing::spans_of;
use crate::shard::machine::{HISTORY_RETENTION_MS, destroy};
use crate::shard::slots::put_on_clear_list;

const KEYS: usize = 3_000;
const BUFFER: buffer::Options =
    buffer::Options { bytes: 1024 * 1024, merged_bytes: 1024 * 1024, kept_files: 100 };

/// A node whose tables have about 64 KiB.
struct Node {
    engine: Arc<dyn Engine>,
    slots: Arc<Slots>,
    fjall: Arc<FjallEngine>,
    directory: TempDir,
}

impl Node {
    /// With an empty replica.
    fn new() -> Node {
        let node = Node::open(tempfile::tempdir().unwrap());
        drop(seeded(node.engine.clone()));
        node.engine.flush().unwrap();
        node.cut_power()
    }

    /// With a copy of a replica, which is durable.
    fn with_copy(source: &ShardMachine) -> Node {
        let node = Node::new();
        drain(&mut *source.snapshot().unwrap(), &mut node.machine()).unwrap();
        node.engine.flush().unwrap();
        node
    }

    fn open(directory: TempDir) -> Node {
        let model = fjall::Model { divisor: 256, free_bytes_max: u64::MAX };
        let fjall = FjallEngine::open_model(&directory.path().join("engine"), &Options::default(), model);
        let fjall = Arc::new(fjall.unwrap());
        let engine = buffered(fjall.clone(), &directory);
        Node { slots: Slots::open(engine.clone()).unwrap(), engine, fjall, directory }
    }

    fn cut_power(self) -> Node {
        let Node { engine, slots, fjall, directory } = self;
        drop((slots, engine));
        drop(Arc::into_inner(fjall).expect("no replica is open"));
        Node::open(directory)
    }

    fn machine(&self) -> ShardMachine {
        open_in(&self.engine, &self.slots, REPLICA)
    }

    /// Stops after so many batches. Returns whether nothing is left.
    #[allow(clippy::disallowed_methods, reason = "the thread of fjall drops the tables")]
    fn clear(&self, mut batches: usize) -> bool {
        while !self.slots.clear_list().unwrap().is_empty() {
            if batches == 0 {
                return false;
            }
            if self.slots.clear().unwrap() {
                batches -= 1;
            } else {
                thread::sleep(Duration::from_millis(1));
            }
        }
        true
    }

    fn table_bytes(&self) -> u64 {
        let tables = fs::read_dir(self.directory.path().join("engine/db/tables")).unwrap();
        tables.filter_map(|table| table.ok()?.metadata().ok()).map(|table| table.len()).sum()
    }
}

fn buffered(below: Arc<dyn Engine>, directory: &TempDir) -> Arc<dyn Engine> {
    Arc::new(
        BufferedEngine::open(below, Arc::new(DiskFiles), &directory.path().join("buffer"), &BUFFER).unwrap(),
    )
}

fn numbered(number: usize) -> Key {
    format!("{number:06}").into()
}

/// Some values are so long that they have chunks.
fn put(machine: &mut ShardMachine, leader: &mut Leader, numbers: impl Iterator<Item = usize>) {
    let value = |number: usize| {
        Value::from(vec![number as u8; if number.is_multiple_of(100) { 10_000 } else { 100 }])
    };
    for numbers in numbers.collect::<Vec<_>>().chunks(100) {
        let puts =
            numbers.iter().map(|number| Mutation::Put { key: numbered(*number), value: value(*number) });
        let write =
            leader.create_write(WriteKind::Keys { conditions: Vec::new(), operations: puts.collect() });
        machine.apply(&[leader.command(vec![write]).0]).unwrap();
    }
}

fn source() -> ShardMachine {
    let engine: Arc<dyn Engine> = memory();
    let row = Row {
        history_retention_ms: HISTORY_RETENTION_MS,
        ..(*seeded(engine.clone()).reader().row()).clone()
    };
    engine.write(Batch { changes: vec![(layout::row(REPLICA), Some(row.encode()))] }).unwrap();

    let (mut machine, mut leader) = (reopened(engine), Leader::new());
    put(&mut machine, &mut leader, (0..KEYS).chain(0..KEYS / 10));
    machine
}

fn records_in(engine: &dyn Engine, spans: &[KeySpan]) -> usize {
    spans.iter().map(|(start, end)| engine.scan(start, end, false).count()).sum()
}

/// The records outside of the slot ranges of the replica, or all if it is gone.
fn strays(engine: &dyn Engine) -> usize {
    let row = engine.get(&layout::row(REPLICA)).unwrap().map(|row| Row::decode(&row).unwrap());
    let own: Vec<KeySpan> = row.iter().flat_map(|row| &row.slot_ranges).flat_map(spans_of).collect();
    records_in(engine, &[layout::slots()]) - records_in(engine, &own)
}

#[test]
fn a_power_cut_during_a_copy_leaves_the_earlier_replica_and_no_other_key() {
    let source = source();
    let mut node = Node::with_copy(&source);
    for cut_after in 1.. {
        let mut snapshot = source.snapshot().unwrap();
        let mut sink = node.machine().receiver().begin().unwrap();
        let chunks = std::iter::from_fn(|| snapshot.next().unwrap()).take(cut_after);
        let is_complete = chunks.map(|chunk| sink.chunk(chunk).unwrap()).count() < cut_after;
        if is_complete {
            node.machine().install(snapshot.applied(), sink.finish().unwrap()).unwrap();
        } else {
            drop(sink);
        }

        node = node.cut_power();
        node.clear(usize::MAX);
        assert_eq!(strays(&*node.engine), 0, "keys without an owner after {cut_after} chunks");
        assert_eq!(hash(&node.machine()), hash(&source));
        if is_complete {
            break;
        }
    }
}

#[test]
fn a_copy_bypasses_the_buffer_and_later_writes_win_after_a_restart() {
    let mut source = source();
    let node = Node::with_copy(&source);
    let newest =
        layout::family(node.machine().reader().row().slot_ranges[0].slot, Family::Newest, &KeyRange::ALL);
    assert!(records_in(&*node.fjall, &[newest]) > KEYS * 9 / 10);

    let node = node.cut_power();
    for machine in [&mut source, &mut node.machine()] {
        let last = machine.reader().last_timestamp();
        let index = machine.applied().position.unwrap().index;
        put(machine, &mut Leader { wall_ms: 2_000, last, index, writes: Vec::new() }, 0..KEYS);
    }
    while node.engine.work_off().unwrap() != Backlog::Nothing {}
    assert_eq!(hash(&node.machine()), hash(&source));
}

#[test]
fn a_reader_of_changes_gets_the_copied_keys() {
    let source = source();
    let node = Node::with_copy(&source);
    let versions = |machine: &ShardMachine| {
        let (after, up_to) = (Timestamp::from_wall(1_000), source.reader().last_timestamp());
        let wanted = ReadChanges { range: KeyRange::ALL, after, up_to, below: None };
        machine.reader().changes(&wanted).unwrap().versions
    };
    assert!(versions(&node.machine()) == versions(&source), "versions are missing");
}

#[test]
fn a_large_write_of_mostly_new_keys_finds_the_one_that_exists() {
    let node = Node::new();
    let mut machines = [node.machine(), seeded(memory())];
    let mut leaders = [Leader::new(), Leader::new()];
    let mut put_on_both = |numbers: std::ops::Range<usize>| {
        for (machine, leader) in machines.iter_mut().zip(&mut leaders) {
            put(machine, leader, numbers.clone());
        }
        assert_eq!(machines[0].reader().row().size, machines[1].reader().row().size, "after {numbers:?}");
    };

    // The key is the last one of the write, and in the buffer.
    put_on_both(99..100);
    put_on_both(0..100);

    // A load empties the buffer, so the key is in fjall.
    put_on_both(150..151);
    put_on_both(1_000..20_000);
    node.engine.flush().unwrap();
    while node.engine.work_off().unwrap() != Backlog::Nothing {}
    put_on_both(100..200);
}

#[test]
fn records_out_of_order_end_the_copy() {
    let node = Node::new();
    let slot = node.slots.fresh().unwrap().slot();
    let mut runs =
        crate::shard::runs::Runs::new(node.engine.clone(), node.slots.clone(), slot, Timestamp::ZERO);
    let mut add =
        |key: &[u8]| runs.add(Family::Newest, (layout::newest(slot, key), Vec::new()), &mut Batch::default());
    assert_eq!([b"b", b"b", b"a", b"c"].map(|key| add(key).is_ok()), [true, false, false, true]);
}

#[test]
fn a_power_cut_during_a_removal_leaves_the_whole_replica_or_nothing() {
    let source = source();
    for batches in 1.. {
        let node = Node::with_copy(&source);
        let full_bytes = node.table_bytes();
        node.clear(usize::MAX);
        destroy(&node.engine, &node.slots, REPLICA).unwrap();
        let is_complete = node.clear(batches);
        if is_complete {
            assert!(node.table_bytes() < full_bytes / 3, "{} of {full_bytes} bytes", node.table_bytes());
            node.engine.flush().unwrap();
        }

        let node = node.cut_power();
        if let Some(machine) =
            ShardMachine::open(node.engine.clone(), node.slots.clone(), REPLICA, nothing_gone()).unwrap()
        {
            assert!(
                machine.reader().state_hash().is_ok_and(|it| it.hash == hash(&source)),
                "a row without its keys"
            );
        }
        node.clear(usize::MAX);
        assert_eq!(strays(&*node.engine), 0, "after {batches} batches");
        if is_complete {
            break;
        }
    }
}

#[test]
fn the_other_half_of_a_split_keeps_its_tables() {
    let node = Node::with_copy(&source());
    let slot = node.machine().reader().row().slot_ranges[0].slot;
    let (left, right) = KeyRange::ALL.split_at(numbered(KEYS / 2)).unwrap();
    let [kept, unused] = [left, right].map(|range| SlotRange { range, slot });
    let records = |slot_range: &SlotRange| {
        records_in(
            &*node.engine,
            &Family::CLEARED.map(|family| layout::family(slot, family, &slot_range.range)),
        )
    };
    let (before, full_bytes) = (records(&kept), node.table_bytes());

    let mut batch = Batch::default();
    put_on_clear_list(&mut batch, &unused);
    node.engine.write(batch).unwrap();
    node.clear(usize::MAX);
    assert_eq!([records(&kept), records(&unused)], [before, 0], "the other half has lost keys");
    assert!(node.table_bytes() < full_bytes * 4 / 5);
}

#[test]
fn a_start_does_not_insert_dropped_records_again() {
    let (below, directory) = (Arc::new(MemoryEngine::with_tables()), tempfile::tempdir().unwrap());
    let engine = buffered(below.clone(), &directory);
    let (mut machine, mut leader) = (seeded(engine.clone()), Leader::new());

    // The chunks reach the engine below, and their files stay for the newest versions.
    for number in 0..4 {
        put(&mut machine, &mut leader, [100 * number].into_iter());
        engine.flush().unwrap();
    }
    while engine.work_off().unwrap() != Backlog::Nothing {}

    let slots = machine.reader().slots().clone();
    destroy(&engine, &slots, REPLICA).unwrap();
    while slots.clear().unwrap() {}
    engine.flush().unwrap();

    drop((machine, slots, engine));
    below.crash(0);
    assert_eq!(strays(&*buffered(below, &directory)), 0, "dropped records have returned");
}

/// An engine whose drops end when the test says so.
#[derive(Default)]
struct SlowDrops {
    engine: MemoryEngine,
    request: TableDrop,
}

impl Engine for SlowDrops {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        self.engine.get(key)
    }

    fn scan<'a>(
        &'a self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + Send + 'a> {
        self.engine.scan(start, end, reverse)
    }

    fn write(&self, batch: Batch) -> Result<(), EngineError> {
        self.engine.write(batch)
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.engine.flush()
    }

    fn tables(&self) -> Option<&dyn Tables> {
        Some(self)
    }
}

impl Tables for SlowDrops {
    fn run_sizes(&self) -> RunSizes {
        self.engine.run_sizes()
    }

    fn write_run(&self, pairs: Vec<Pair>) -> Result<(), EngineError> {
        self.engine.write_run(pairs)
    }

    fn is_unused(&self, span: &KeySpan) -> Result<bool, EngineError> {
        self.engine.is_unused(span)
    }

    fn has_table_in(&self, spans: &[KeySpan]) -> bool {
        self.engine.has_table_in(spans)
    }

    fn begin_drop(&self, _: Vec<KeySpan>) -> TableDrop {
        self.request.clone()
    }
}

#[test]
fn clearing_waits_for_the_drop_while_other_ranges_continue() {
    let engine = Arc::new(SlowDrops::default());
    let mut machine = seeded(engine.clone());
    put(&mut machine, &mut Leader::new(), 1..10);
    engine.flush().unwrap();

    let slots = machine.reader().slots().clone();
    destroy(&(engine.clone() as Arc<dyn Engine>), &slots, REPLICA).unwrap();
    drop(slots.fresh().unwrap());
    while slots.clear().unwrap() {}
    assert_eq!((strays(&*engine), slots.clear_list().unwrap().len()), (9, 1), "cleared before the drop");

    engine.request.end();
    while slots.clear().unwrap() {}
    assert_eq!((strays(&*engine), slots.clear_list().unwrap().len()), (0, 0));
}
