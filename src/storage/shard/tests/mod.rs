//! Tests of shards. This file contains the helpers: replicas on a memory or disk engine, a leader that creates
//! entries, and a writer for tests with several threads.

mod watch;
mod counted_disk;
mod gaps;
mod late_readers;
mod limits;
mod merge;
mod model;
mod random_runs;
mod range_check;
mod ranges;
mod readers;
mod rolling_hash;
mod scanned;
mod sizes;
mod slots;
mod snapshots;
mod split;
mod tables;
mod takeover;
mod transactions;
mod unreadable;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use proptest::prelude::*;

use model::{Model, check_answers, check_reads};

use quorate_base::codec::layout;
use quorate_base::codec::layout::Family;
use quorate_base::types::log::{LogEntry, Payload};
use quorate_base::types::read::{ConsistentSnapshot, Scan, ScanMoment};
use quorate_base::types::request::{KeyCondition, Mutation, ReadKind, Write, WriteKind, WriteOutcome};
use quorate_base::types::shard::{Epoch, Replica, ShardDescriptor, Size};
use quorate_base::types::{Key, KeyRange, NodeId, Position, ReplicaId, RequestId, ShardId, Timestamp, Value};

use crate::engine::disk::Options;
use crate::engine::{Batch, Engine, EngineError, MemoryEngine, Pair, SledEngine};
use crate::machine::{Applied, Membership, SnapshotSource, StateMachine};
use crate::mvcc::Floors;
use crate::shard::command::{Answer, Body, Header};
use crate::shard::row::{Row, SlotRange};
use crate::shard::{Command, OtherReplicas, Seed, ShardMachine, ShardReader, Slots, seed};

const HISTORY_MS: u64 = 400;
const WINDOW_MS: u64 = 200;
const REPLICA: ReplicaId = ReplicaId(1);

const NODE: NodeId = NodeId(1);

/// Three replicas with consecutive ids on three nodes. The first one is on this node.
fn replicas(first: u64) -> Vec<Replica> {
    let replica = |number| Replica { id: ReplicaId(first + number), node: NodeId(NODE.0 + number) };
    (0..3).map(replica).collect()
}

fn nothing_gone() -> Arc<dyn OtherReplicas> {
    Arc::new(|_| false)
}

fn open_in(engine: &Arc<dyn Engine>, slots: &Arc<Slots>, replica: ReplicaId) -> ShardMachine {
    ShardMachine::open(engine.clone(), slots.clone(), replica, nothing_gone()).unwrap().unwrap()
}

/// Opens the engine as after a restart.
fn reopened(engine: Arc<dyn Engine>) -> ShardMachine {
    let slots = Slots::open(engine.clone()).unwrap();
    open_in(&engine, &slots, REPLICA)
}

fn outcomes(answer: &[u8]) -> Vec<WriteOutcome> {
    match Answer::decode(answer).unwrap() {
        Answer::Writes(outcomes) => outcomes,
        other => panic!("unexpected answer to writes: {other:?}"),
    }
}

fn seeded(engine: Arc<dyn Engine>) -> ShardMachine {
    seeded_as(engine, REPLICA)
}

/// Creates the first shard with this replica id.
fn seeded_as(engine: Arc<dyn Engine>, replica: ReplicaId) -> ShardMachine {
    let slots = Slots::open(engine.clone()).unwrap();
    let descriptor = ShardDescriptor {
        id: ShardId(1),
        range: KeyRange::ALL,
        epoch: Epoch { conf: 1, bounds: 1 },
        replicas: replicas(REPLICA.0),
    };
    let begins = Some(Position { term: 1, index: 1 });
    let applied = Applied {
        position: begins,
        membership_position: begins,
        membership: Membership::of(&descriptor.replicas).encode(),
    };
    let first = Seed {
        history_retention_ms: HISTORY_MS,
        retry_window_ms: WINDOW_MS,
        ..Seed::new(descriptor, applied)
    };
    seed(&engine, &slots, replica, first).unwrap();
    open_in(&engine, &slots, replica)
}

/// A replica with its keys in two slots, as after a merge.
fn seeded_in_two_slots(engine: Arc<dyn Engine>) -> ShardMachine {
    let slots = {
        drop(seeded(engine.clone()));
        Slots::open(engine.clone()).unwrap()
    };
    let engine_key = layout::row(REPLICA);
    let mut row = Row::decode(&engine.get(&engine_key).unwrap().unwrap()).unwrap();
    let (left, right) = KeyRange::ALL.split_at(key(3)).unwrap();
    let other = slots.fresh().unwrap().slot();
    row.slot_ranges = vec![
        SlotRange { range: left, slot: row.slot_ranges[0].slot },
        SlotRange { range: right, slot: other },
    ];
    let mut batch = Batch::default();
    batch.put(engine_key, row.encode());
    crate::shard::slots::take_off_clear_list(&mut batch, &crate::shard::slots::whole(other));
    engine.write(batch).unwrap();
    open_in(&engine, &slots, REPLICA)
}

fn memory() -> Arc<MemoryEngine> {
    Arc::new(MemoryEngine::new())
}

fn sled_in(directory: &tempfile::TempDir) -> Arc<dyn Engine> {
    let options = Options { cache_bytes: 1024 * 1024 };
    Arc::new(SledEngine::open(directory.path(), &options).unwrap())
}

fn key(number: u8) -> Key {
    Key::from(vec![b'k', number])
}

fn id(number: u64, wall_ms: u64) -> RequestId {
    let mut random = [0; 10];
    random[2..].copy_from_slice(&number.to_be_bytes());
    RequestId::new(wall_ms, random)
}

/// A step of a random run: the kind, two keys, and a number with a meaning that depends on the kind.
type RandomStep = (u8, u8, u8, u16);

fn random_steps(count: usize) -> impl Strategy<Value = Vec<RandomStep>> {
    prop::collection::vec((any::<u8>(), 0..7u8, 0..7u8, any::<u16>()), 1..count)
}

/// Creates log entries from random steps.
struct Leader {
    wall_ms: u64,
    last: Timestamp,
    index: u64,
    writes: Vec<Write>,
}

impl Leader {
    fn new() -> Leader {
        Leader { wall_ms: 1_000, last: Timestamp::ZERO, index: 1, writes: Vec::new() }
    }

    fn entry(&mut self, payload: Payload) -> LogEntry {
        self.index += 1;
        LogEntry { position: Position { term: 1, index: self.index }, payload }
    }

    /// Creates a command with one or two writes, or an entry of another kind.
    fn step(&mut self, step: RandomStep, model: &Model) -> (LogEntry, Vec<(Write, Timestamp)>) {
        let (kind, _, _, number) = step;
        self.wall_ms += u64::from(number % 23);
        match kind % 16 {
            0 => (self.entry(Payload::Blank), Vec::new()),
            1 => {
                let mut replicas = replicas(REPLICA.0);
                replicas[2].id.0 += u64::from(number);
                let membership = Membership::of(&replicas).encode();
                (self.entry(Payload::Membership(membership)), Vec::new())
            }
            _ => {
                let mut writes = vec![self.write(step, model)];
                if kind % 3 == 0 {
                    let (kind, first, second, number) = step;
                    let other = (kind.wrapping_add(5), second, first, number.rotate_left(5));
                    writes.push(self.write(other, model));
                }
                self.command(writes)
            }
        }
    }

    fn write(&mut self, (kind, first, second, number): RandomStep, model: &Model) -> Write {
        if kind % 5 == 0 && !self.writes.is_empty() {
            return self.writes[number as usize % self.writes.len()].clone();
        }
        let (first, second) = (key(first), key(second));
        let put = |key: &Key| Mutation::Put {
            key: key.clone(),
            value: match number % 7 {
                0 => vec![number as u8; 7_000 + usize::from(number % 6_000)].into(),
                1..=3 => number.to_string().into(),
                _ => number.to_be_bytes().to_vec().into(),
            },
        };
        let delete = |key: &Key| Mutation::Delete { key: key.clone() };
        let add = |key: &Key| Mutation::Add { key: key.clone(), amount: i64::from(number) - 30_000 };
        let of_key = |operation| (Vec::new(), vec![operation]);
        let (conditions, operations) = match kind % 11 {
            0 | 1 => of_key(put(&first)),
            2 => of_key(add(&first)),
            3 if first != second => (Vec::new(), vec![put(&second), add(&first)]),
            4 | 5 => of_key(delete(&first)),
            6 => {
                let version = model.timestamp(&second).plus(u64::from(number % 2));
                let key = second.clone();
                (vec![KeyCondition::Version { key, version }], vec![put(&first)])
            }
            7 => {
                let conditions = vec![KeyCondition::Exists { key: second.clone() }];
                (conditions, vec![delete(&first)])
            }
            8 if first != second => (Vec::new(), vec![delete(&first), put(&second)]),
            9 if first != second => (Vec::new(), vec![put(&first), delete(&second)]),
            _ => {
                return self.create_write(WriteKind::Range {
                    range: KeyRange { start: first, end: number.is_multiple_of(2).then_some(second) },
                    limit: u32::from(number % 4) + 1,
                });
            }
        };
        self.create_write(WriteKind::Keys { conditions, operations })
    }

    fn create_write(&mut self, kind: WriteKind) -> Write {
        let id = id(self.writes.len() as u64, self.wall_ms - 1);
        let write = Write { id, kind };
        self.writes.push(write.clone());
        write
    }

    fn command(&mut self, writes: Vec<Write>) -> (LogEntry, Vec<(Write, Timestamp)>) {
        let timestamp = self.last.plus(1).max(Timestamp::from_wall(self.wall_ms));
        self.last = timestamp.plus(writes.len() as u64 - 1);
        let header = Header { timestamp, ceiling: Timestamp::ZERO, epoch: Epoch { conf: 1, bounds: 1 } };
        let writes_with_timestamps = (0..)
            .zip(writes.iter().cloned())
            .map(|(number, write)| (write, timestamp.plus(number)))
            .collect();
        let body = Body::Writes(writes);
        let bytes = Command { header, body }.encode();
        (self.entry(Payload::Command(bytes)), writes_with_timestamps)
    }
}

fn collect_some(machine: &mut ShardMachine, hashes_per_range: u16) {
    for _ in 0..hashes_per_range {
        machine.collect().unwrap();
    }
}

fn drain(
    source: &mut dyn SnapshotSource,
    target: &mut ShardMachine,
) -> Result<(), crate::machine::MachineError> {
    let mut sink = target.receiver().begin()?;
    while let Some(chunk) = source.next()? {
        assert!(chunk.len() <= crate::machine::SNAPSHOT_CHUNK_BYTES_MAX);
        sink.chunk(chunk)?;
    }
    let received = sink.finish()?;
    target.install(source.applied(), received)
}

fn hash(machine: &ShardMachine) -> u64 {
    machine.reader().state_hash().unwrap().hash
}

/// A value whose length depends on the counter, with the counter at both ends.
fn counted(counter: u64) -> Value {
    let mut value = counter.to_be_bytes().to_vec();
    value.resize(8 + (counter as usize * 977) % 14_000, counter as u8);
    value.extend_from_slice(&counter.to_be_bytes());
    value.into()
}

fn counter_of(value: &[u8]) -> u64 {
    let counter = u64::from_be_bytes(value[..8].try_into().unwrap());
    assert_eq!(*value, *counted(counter), "the value is inconsistent");
    counter
}

/// Puts and deletes keys, and runs collection in between.
struct Writer {
    machine: ShardMachine,
    leader: Leader,
    counter: u64,
}

const KEYS: u8 = 5;

impl Writer {
    fn new() -> Writer {
        Writer { machine: seeded(memory()), leader: Leader::new(), counter: 0 }
    }

    fn run(&mut self, rounds: u64) {
        for _ in 0..rounds {
            self.counter += 1;
            self.leader.wall_ms += 3;
            let key = key((self.counter % u64::from(KEYS)) as u8);
            let put = Mutation::Put { key: key.clone(), value: counted(self.counter) };
            let mut operations = vec![put];
            if self.counter > u64::from(KEYS) && self.counter.is_multiple_of(3) {
                operations.insert(0, Mutation::Delete { key });
            }
            let writes = operations.into_iter().map(|operation| {
                self.leader
                    .create_write(WriteKind::Keys { conditions: Vec::new(), operations: vec![operation] })
            });
            let writes = writes.collect();
            let (entry, _) = self.leader.command(writes);
            self.machine.apply(&[entry]).unwrap();
            collect_some(&mut self.machine, 2);
        }
    }
}

/// Scans all keys at the last timestamp. `None` if the versions may have been collected meanwhile.
fn scan_at_last_timestamp(reader: &ShardReader) -> Option<Vec<u64>> {
    let mut scan = Scan {
        range: KeyRange::ALL,
        keys_max: 2,
        bytes_max: u32::MAX,
        reverse: false,
        keys_only: false,
        read: ReadKind::Follower,
        snapshot: Some(ConsistentSnapshot::at(reader.last_timestamp())),
        moment: ScanMoment::PerShard,
        skips_etcd: false,
    };
    let mut counters = Vec::new();
    loop {
        let batch_size = reader.scan(&scan).ok()?.value;
        let values = batch_size.items.iter().map(|item| &item.versioned.value);
        counters.extend(values.map(|value| counter_of(value)));
        match batch_size.rest {
            Some(rest) => scan.range = rest,
            None => return Some(counters),
        }
    }
}

/// Records a reader's position before each batch. Optionally clears unused slots after each batch and checks
/// that reads still succeed.
#[derive(Default)]
struct ObservedEngine {
    inner: MemoryEngine,
    reader: OnceLock<ShardReader>,
    seen: Mutex<Vec<u64>>,
    clears: AtomicBool,
}

impl Engine for ObservedEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Vec<u8>>, EngineError> {
        Engine::get(&self.inner, key)
    }

    fn scan<'a>(
        &'a self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
    ) -> Box<dyn Iterator<Item = Result<Pair, EngineError>> + Send + 'a> {
        Engine::scan(&self.inner, start, end, reverse)
    }

    fn write(&self, batch: Batch) -> Result<(), EngineError> {
        if let Some(reader) = self.reader.get() {
            let position = reader.applied().position.unwrap();
            self.seen.lock().unwrap().push(position.index);
        }
        self.inner.write(batch)?;
        if let Some(reader) = self.reader.get()
            && self.clears.load(Ordering::Relaxed)
        {
            while reader.slots().clear().unwrap() {}
            let found = reader.get(&key(1), None).unwrap().value;
            assert!(found.into_option().is_some(), "a key was cleared before the new row was published");
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), EngineError> {
        self.inner.flush()
    }
}
