//! Splits of shards, in random runs against the model, after crashes, and step by step.

use quorate_base::types::shard::{Size, SplitOrigin};

use crate::shard::command::{Split, SplitOutcome};
use crate::shard::{destroy, empty};

use super::*;

/// One replica of each shard on a node, and their logs.
pub(super) struct Node {
    pub(super) engine: Arc<dyn Engine>,
    pub(super) slots: Arc<Slots>,
    pub(super) machines: BTreeMap<ReplicaId, ShardMachine>,
    pub(super) logs: BTreeMap<ReplicaId, Vec<LogEntry>>,
    last_id: u64,
}

impl Node {
    pub(super) fn new(engine: Arc<dyn Engine>) -> Node {
        let machine = seeded(engine.clone());
        Node {
            engine,
            slots: machine.reader().slots().clone(),
            machines: [(REPLICA, machine)].into(),
            logs: [(REPLICA, Vec::new())].into(),
            last_id: 1_000,
        }
    }

    /// The replica whose shard contains a key. There must be exactly one.
    pub(super) fn replica_of(&self, key: &Key) -> ReplicaId {
        let has_it = |machine: &ShardMachine| {
            let row = machine.reader().row();
            row.slot_of(key).is_some()
        };
        let mut replicas = self.machines.iter().filter(|(_, machine)| has_it(machine));
        let (replica, _) = replicas.next().expect("each key has a shard");
        assert!(replicas.next().is_none(), "two shards have {key:?}");
        *replica
    }

    pub(super) fn row(&self, replica: ReplicaId) -> Arc<Row> {
        self.machines[&replica].reader().row()
    }

    pub(super) fn apply(&mut self, replica: ReplicaId, header: Header, body: Body) -> Bytes {
        let row = self.row(replica);
        let last = row.applied.position.unwrap();
        let header = Header { epoch: row.descriptor.epoch, ..header };
        let entry = LogEntry {
            position: Position { term: last.term, index: last.index + 1 },
            payload: Payload::Command(Command { header, body }.encode()),
        };
        self.logs.get_mut(&replica).unwrap().push(entry.clone());
        let answers = self.machines.get_mut(&replica).unwrap().apply(&[entry]);
        self.open_seeded(replica);
        self.drop_ended(replica);
        answers.unwrap().remove(0)
    }

    /// Opens the replicas that a split has created.
    fn open_seeded(&mut self, parent: ReplicaId) {
        for child in self.machines.get_mut(&parent).unwrap().take_created() {
            let machine = open_in(&self.engine, &self.slots, child);
            assert!(self.machines.insert(child, machine).is_none());
            self.logs.entry(child).or_default();
        }
    }

    /// Drops the machines of replicas that a merge has ended.
    fn drop_ended(&mut self, replica: ReplicaId) {
        for ended in self.machines.get_mut(&replica).unwrap().take_removed() {
            self.machines.remove(&ended);
        }
    }

    pub(super) fn split(&mut self, leader: &mut Leader, replica: ReplicaId, at: Key) -> SplitOutcome {
        self.last_id += 10;
        let before = self.row(replica);
        let left = self.machines[&replica].reader().size_below(&at).unwrap();
        let timestamp = leader.timestamp(1);
        let header = Header { timestamp, ceiling: timestamp, ..Header::default() };
        let body =
            Body::Split(Split { at, child: ShardId(self.last_id), left, replicas: replicas(self.last_id) });
        let answer = self.apply(replica, header, body);
        let Ok(Answer::Split(outcome)) = Answer::decode(&answer) else {
            panic!("unexpected answer to a split")
        };
        if let SplitOutcome::Done { left, right } = &outcome {
            self.check_birth(&before, replica, left, right);
        }
        outcome
    }

    fn check_birth(&self, before: &Row, parent: ReplicaId, left: &ShardDescriptor, right: &ShardDescriptor) {
        let range = &before.descriptor.range;
        assert_eq!((&left.range.start, &right.range.end), (&range.start, &range.end));
        assert_eq!(left.range.end.as_ref(), Some(&right.range.start));
        let (left_row, right_row) = (self.row(parent), self.row(ReplicaId(self.last_id)));
        assert_eq!((&left_row.descriptor, &right_row.descriptor), (left, right));
        assert_eq!(left_row.last_timestamp, right_row.last_timestamp);
        let split_origin =
            SplitOrigin { parent: left.id, replica: parent, position: left_row.applied.position.unwrap() };
        assert_eq!(right_row.split_origin, Some(split_origin));
        assert_eq!(right_row.applied.position, Some(Position { term: 1, index: 1 }));
    }

    pub(super) fn hashes(&self) -> BTreeMap<ReplicaId, u64> {
        let hashes = self.machines.iter().map(|(id, machine)| (*id, hash(machine)));
        hashes.collect()
    }

    /// Opens a node after a crash and applies the entries that the engine has lost.
    pub(super) fn recover(engine: Arc<dyn Engine>, logs: BTreeMap<ReplicaId, Vec<LogEntry>>) -> Node {
        let mut node = Node::reopened(engine, logs);
        // A child's id is above its parent's, so the parent has repeated the split by then.
        for replica in node.logs.keys().copied().collect::<Vec<_>>() {
            node.catch_up(replica, None);
        }
        node
    }

    pub(super) fn reopened(engine: Arc<dyn Engine>, logs: BTreeMap<ReplicaId, Vec<LogEntry>>) -> Node {
        let slots = Slots::open(engine.clone()).unwrap();
        let opened = crate::shard::replicas(&*engine).unwrap();
        let opened = opened.iter().map(|id| (*id, open_in(&engine, &slots, *id)));
        Node { machines: opened.collect(), engine, slots, logs, last_id: 0 }
    }

    /// Applies the missing entries of a log up to an index. Applies prerequisites first. Does nothing if the
    /// replica has ended.
    pub(super) fn catch_up(&mut self, replica: ReplicaId, upto: Option<u64>) {
        loop {
            let Some(machine) = self.machines.get_mut(&replica) else {
                return;
            };
            let applied = machine.applied().position.unwrap();
            let log = self.logs.get(&replica).into_iter().flatten();
            let missing = log.filter(|entry| {
                let index = entry.position.index;
                index > applied.index && upto.is_none_or(|upto| index <= upto)
            });
            let missing: Vec<LogEntry> = missing.cloned().collect();
            let answers = machine.apply(&missing).unwrap();
            let need = machine.take_prerequisite();
            assert_eq!(need.is_some(), answers.len() < missing.len());
            self.open_seeded(replica);
            self.drop_ended(replica);
            let Some(need) = need else { return };
            let needed = need.replica.expect("every replica in this test is on the same node");
            self.catch_up(needed, Some(need.position.index));
            let reached = self.row(needed).applied.position.unwrap();
            assert_eq!(reached, need.position);
        }
    }
}

impl Leader {
    pub(super) fn timestamp(&mut self, count: u64) -> Timestamp {
        let timestamp = self.last.plus(1).max(Timestamp::from_wall(self.wall_ms));
        self.last = timestamp.plus(count - 1);
        timestamp
    }
}

/// A random run with one leader for all shards, so that timestamps rise in each of them.
pub(super) struct Run {
    pub(super) node: Node,
    pub(super) leader: Leader,
    pub(super) model: Model,
}

impl Run {
    pub(super) fn new(engine: Arc<dyn Engine>) -> Run {
        Run { node: Node::new(engine), leader: Leader::new(), model: Model::default() }
    }

    pub(super) fn step(&mut self, step: RandomStep) -> Result<(), TestCaseError> {
        let (kind, first, second, number) = step;
        self.leader.wall_ms += u64::from(number % 23);
        if kind % 7 == 0 {
            let replica = self.node.replica_of(&key(first));
            let outcome = self.node.split(&mut self.leader, replica, key(second));
            let range = &self.node.row(replica).descriptor.range;
            if let SplitOutcome::Refused { .. } = outcome {
                prop_assert!(range.split_at(key(second)).is_none());
            } else {
                prop_assert_eq!(range.end.as_ref(), Some(&key(second)));
            }
            return Ok(());
        }
        let write = self.leader.write(step, &self.model);
        let timestamp = self.leader.timestamp(1);
        let header = Header { timestamp, ceiling: timestamp, ..Header::default() };
        let replica = self.node.replica_of(write.first_key());
        let answer = self.node.apply(replica, header, Body::Writes(vec![write.clone()]));
        let row = self.node.row(replica);
        check_answers(&mut self.model, &answer, &[(write, timestamp)], &row)
    }

    pub(super) fn collect_some(&mut self, hashes_per_range: u16) {
        for machine in self.node.machines.values_mut() {
            collect_some(machine, hashes_per_range);
        }
    }

    pub(super) fn check_reads(&self) -> Result<(), TestCaseError> {
        let mut machines = self.node.machines.values();
        machines.try_for_each(|machine| check_reads(&self.model, &machine.reader()))
    }
}

fn splits_against_the_model(
    engine: Arc<dyn Engine>,
    random_steps: &[RandomStep],
) -> Result<(), TestCaseError> {
    let mut run = Run::new(engine);
    for step in random_steps {
        run.step(*step)?;
        run.collect_some(step.3 % 5);
        run.check_reads()?;
    }
    // Destroy every second shard: nothing of it may be left, and the others must not change.
    let replicas: Vec<ReplicaId> = run.node.machines.keys().copied().collect();
    for replica in replicas.into_iter().skip(1).step_by(2) {
        let row = run.node.row(replica);
        run.node.machines.remove(&replica);
        destroy(&run.node.engine, &run.node.slots, replica).unwrap();
        while run.node.slots.clear().unwrap() {}
        prop_assert_eq!(stored_in(&*run.node.engine, &row.slot_ranges), 0);
    }
    prop_assert_eq!(run.node.slots.clear_list().unwrap(), []);
    run.check_reads()
}

pub(super) fn stored_in(engine: &dyn Engine, slot_ranges: &[SlotRange]) -> usize {
    let families = slot_ranges.iter().flat_map(|slot_range| {
        let family = |family| layout::family(slot_range.slot, family, &slot_range.range);
        Family::CLEARED.map(family)
    });
    let stored = families.map(|(start, end)| engine.scan(&start, &end, false).count());
    stored.sum()
}

/// A crash loses the batches after the last flush, and snapshots contain the state at which they began.
pub(super) fn replayed_after_crash<T: PartialEq + std::fmt::Debug>(
    steps: &[RandomStep],
    (begin, flush, kept): (u8, u8, usize),
    apply: fn(&mut Run, RandomStep) -> Result<(), TestCaseError>,
    state: fn(&Node) -> T,
) -> Result<Run, TestCaseError> {
    let engine = memory();
    let mut run = Run::new(engine.clone());
    engine.flush().unwrap();
    let (begin, flush) = (begin as usize % steps.len(), flush as usize % steps.len());
    let mut begun = Vec::new();
    for (number, step) in steps.iter().enumerate() {
        if number == begin {
            let machines = run.node.machines.values();
            begun.extend(machines.map(|machine| (machine.snapshot().unwrap(), hash(machine))));
        }
        if number == flush {
            engine.flush().unwrap();
        }
        apply(&mut run, *step)?;
        run.collect_some(step.3 % 6);
    }
    // Read the snapshots long after they began, each into an empty replica.
    for (mut source, then) in begun {
        let other: Arc<dyn Engine> = memory();
        let slots = Slots::open(other.clone()).unwrap();
        let descriptor =
            ShardDescriptor { epoch: Epoch::default(), ..run.node.row(REPLICA).descriptor.clone() };
        prop_assert!(empty(&other, &slots, REPLICA, descriptor).unwrap());
        let mut target = open_in(&other, &slots, REPLICA);
        prop_assert_eq!(target.applied(), Applied::default());
        drain(&mut *source, &mut target).unwrap();
        prop_assert_eq!(hash(&target), then);
    }
    let before = state(&run.node);
    let logs = std::mem::take(&mut run.node.logs);
    drop(run.node);
    engine.crash(kept);
    run.node = Node::recover(engine, logs);
    prop_assert_eq!(state(&run.node), before);
    run.check_reads()?;
    Ok(run)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn split_shards_match_the_model_together(random_steps in random_steps(60)) {
        splits_against_the_model(memory(), &random_steps)?;
    }

    #[test]
    fn splits_lost_in_a_crash_are_replayed(
        random_steps in random_steps(60), begin in any::<u8>(), flush in any::<u8>(), kept in 0..40usize
    ) {
        replayed_after_crash(&random_steps, (begin, flush, kept), Run::step, Node::hashes)?;
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn split_shards_match_the_model_on_disk(random_steps in random_steps(50)) {
        let directory = tempfile::tempdir().unwrap();
        splits_against_the_model(sled_in(&directory), &random_steps)?;
    }
}

pub(super) fn put(key: Key, value: &'static [u8]) -> WriteKind {
    let value = Value::from_static(value);
    WriteKind::Keys { conditions: Vec::new(), operations: vec![Mutation::Put { key, value }] }
}

#[test]
fn a_split_ends_its_batch() {
    let engine = memory();
    let mut node = Node::new(engine.clone());
    let mut leader = Leader::new();
    let mut machine = node.machines.remove(&REPLICA).unwrap();
    let write = |leader: &mut Leader, bounds, kind| {
        let write = leader.create_write(kind);
        let header =
            Header { timestamp: leader.timestamp(1), epoch: Epoch { conf: 1, bounds }, ..Header::default() };
        let body = Body::Writes(vec![write]);
        leader.entry(Payload::Command(Command { header, body }.encode()))
    };
    let split = |leader: &mut Leader| {
        let header = Header {
            timestamp: leader.timestamp(1),
            epoch: Epoch { conf: 1, bounds: 1 },
            ..Header::default()
        };
        let body = Body::Split(Split {
            at: key(3),
            child: ShardId(7),
            left: Size::default(),
            replicas: replicas(11),
        });
        leader.entry(Payload::Command(Command { header, body }.encode()))
    };
    let entries = [
        write(&mut leader, 1, put(key(1), b"1")),
        split(&mut leader),
        // Proposed before the split was applied. The second split is planned for the old epoch.
        write(&mut leader, 1, put(key(1), b"2")),
        split(&mut leader),
        write(&mut leader, 2, put(key(1), b"3")),
    ];
    let before = engine.unflushed();
    let answers = machine.apply(&entries).unwrap();
    assert_eq!(engine.unflushed() - before, 2);
    assert_eq!(machine.take_created(), [ReplicaId(11)]);
    assert_eq!(machine.take_created(), []);
    assert_eq!(outcomes(&answers[2]), [WriteOutcome::StaleEpoch]);
    let Ok(Answer::Split(SplitOutcome::Stale { current })) = Answer::decode(&answers[3]) else {
        panic!("a split with an old epoch must be rejected as stale")
    };
    assert_eq!(current, machine.reader().descriptor());
    let found = machine.reader().get(&key(1), None).unwrap().value;
    assert_eq!(found.into_option().unwrap().value, "3");

    // The child exists only if the batch of the split was written, and then it is at its first position.
    for (kept, rows) in [(before, 1), (before + 1, 2), (before + 2, 2)] {
        let engine = memory();
        let mut machine = seeded(engine.clone());
        machine.apply(&entries).unwrap();
        engine.crash(kept);
        assert_eq!(crate::shard::replicas(&*engine).unwrap().len(), rows);
        let mut machine = reopened(engine.clone());
        let applied = machine.applied().position.unwrap().index as usize - 1;
        machine.apply(&entries[applied..]).unwrap();
        let seeded = machine.take_created().len();
        assert_eq!(seeded, 2 - rows, "an existing child must not be created again");
        let child = open_in(&(engine as Arc<dyn Engine>), machine.reader().slots(), ReplicaId(11));
        assert_eq!(child.applied().position.unwrap().index, 1);
        assert_eq!(machine.reader().slots().clear_list().unwrap(), []);
    }
}

#[test]
fn a_split_ends_the_collection_pass() {
    let mut node = Node::new(memory());
    let mut leader = Leader::new();
    for round in 0..2_500 {
        leader.wall_ms += u64::from(round == 1_250) * 10 * HISTORY_MS;
        let kind = put(key(round as u8 % 7), b"value");
        let write = leader.create_write(kind);
        let header = Header { timestamp: leader.timestamp(1), ..Header::default() };
        node.apply(REPLICA, header, Body::Writes(vec![write]));
    }
    let parent = node.machines.get_mut(&REPLICA).unwrap();
    assert!(parent.collect().unwrap(), "collection must continue");
    assert!(parent.has_pass());
    let before = hash(parent);
    leader.wall_ms += 1;
    let outcome = node.split(&mut leader, REPLICA, key(1));
    assert!(matches!(outcome, SplitOutcome::Done { .. }));
    let parent = &node.machines[&REPLICA];
    assert!(!parent.has_pass());
    assert_ne!(hash(parent), before);
}

#[test]
fn an_unused_child_is_not_cleared_before_the_new_row_is_published() {
    let engine = Arc::new(ObservedEngine::default());
    let shared: Arc<dyn Engine> = engine.clone();
    let slots = seeded(shared.clone()).reader().slots().clone();
    let gone: Arc<dyn OtherReplicas> = Arc::new(|replica| replica == ReplicaId(11));
    let opened = ShardMachine::open(shared, slots.clone(), REPLICA, gone);
    let mut machine = opened.unwrap().unwrap();
    let mut leader = Leader::new();
    let header = |leader: &mut Leader| Header {
        timestamp: leader.timestamp(1),
        epoch: Epoch { conf: 1, bounds: 1 },
        ..Header::default()
    };
    let write = leader.create_write(put(key(1), b"1"));
    let command = Command { header: header(&mut leader), body: Body::Writes(vec![write]) };
    let entry = leader.entry(Payload::Command(command.encode()));
    machine.apply(&[entry]).unwrap();
    assert!(engine.reader.set(machine.reader()).is_ok());
    engine.clears.store(true, Ordering::Relaxed);
    let command = Command {
        header: header(&mut leader),
        body: Body::Split(Split {
            at: key(1),
            child: ShardId(7),
            left: Size::default(),
            replicas: replicas(11),
        }),
    };
    let entry = leader.entry(Payload::Command(command.encode()));
    machine.apply(&[entry]).unwrap();
    engine.clears.store(false, Ordering::Relaxed);
    assert_eq!(machine.take_created(), []);
    assert_eq!(slots.clear_list().unwrap().len(), 1);
    while slots.clear().unwrap() {}
    assert_eq!(slots.clear_list().unwrap(), []);
}
