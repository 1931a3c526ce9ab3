//! Merges of shards, in random runs against the model, after crashes, and step by step.

use quorate_base::types::shard::{MergeAttempt, MergeResult, RollingHash};

use crate::machine::Prerequisite;
use crate::shard::merge_command::{Absorb, MergeOutcome, MergeStep, Prepare, Unfreeze};
use crate::shard::read::ReadError;
use crate::shard::row::{Frozen, MergeRole};
use crate::shard::tests::split::{Node, Run, put, replayed_after_crash, stored_in};
use crate::shard::{destroy, empty, merge, quarantine};

use super::*;

fn merge_outcome(answer: &[u8]) -> MergeOutcome {
    match Answer::decode(answer).unwrap() {
        Answer::Merge(outcome) => outcome,
        other => panic!("unexpected answer to a merge step: {other:?}"),
    }
}

impl Run {
    fn merge_step(&mut self, replica: ReplicaId, step: MergeStep) -> MergeOutcome {
        let header = self.header();
        merge_outcome(&self.node.apply(replica, header, Body::Merge(step)))
    }

    fn header(&mut self) -> Header {
        let timestamp = self.leader.timestamp(1);
        Header { timestamp, ceiling: timestamp, ..Header::default() }
    }

    pub(super) fn writes(&mut self, replica: ReplicaId, write: Write) -> (Bytes, Timestamp) {
        let header = self.header();
        let answer = self.node.apply(replica, header, Body::Writes(vec![write]));
        (answer, header.timestamp)
    }

    /// The replica of the shard with this key, and the replica of the shard to its right.
    pub(super) fn neighbours(&self, of: &Key) -> Option<(ReplicaId, ReplicaId)> {
        let left = self.node.replica_of(of);
        let end = self.node.row(left).descriptor.range.end.clone()?;
        Some((left, self.node.replica_of(&end)))
    }

    pub(super) fn prepare(&mut self, left: ReplicaId, right: ReplicaId) -> MergeAttempt {
        let right = self.node.row(right).descriptor.clone();
        let removable = Vec::new();
        match self.merge_step(left, MergeStep::Prepare(Prepare { right, removable })) {
            MergeOutcome::Prepared { attempt } => attempt,
            other => panic!("not prepared: {other:?}"),
        }
    }

    /// The ceiling is above the last timestamp, so that a merge must respect both.
    pub(super) fn freeze(&mut self, right: ReplicaId, attempt: MergeAttempt) -> Absorb {
        let header = Header { ceiling: self.leader.last.plus(9), ..self.header() };
        let body = Body::Merge(MergeStep::Freeze(attempt));
        let MergeOutcome::Frozen { right, position, above } =
            merge_outcome(&self.node.apply(right, header, body))
        else {
            panic!("the shard must accept the freeze")
        };
        self.leader.last = self.leader.last.max(above);
        Absorb { attempt, right, frozen: position, above }
    }

    pub(super) fn absorb(&mut self, left: ReplicaId, absorb: Absorb) -> MergeOutcome {
        self.merge_step(left, MergeStep::Absorb(absorb))
    }

    pub(super) fn give_up(&mut self, left: ReplicaId, right: ReplicaId, attempt: MergeAttempt) {
        let cancelled = self.merge_step(left, MergeStep::Cancel(attempt));
        assert_eq!(cancelled, MergeOutcome::Cancelled);
        let settled = self.node.row(left).applied.position.unwrap();
        let unfreeze = MergeStep::Unfreeze(Unfreeze { attempt, settled });
        let frozen = self.node.row(right).frozen().is_some();
        let expected = match frozen {
            true => MergeOutcome::Unfrozen,
            false => MergeOutcome::Settled,
        };
        assert_eq!(self.merge_step(right, unfreeze), expected);
    }

    /// Merges the shard of a key with its right neighbour, or cancels an attempt, with writes in between.
    fn merge(&mut self, step: RandomStep) -> Result<(), TestCaseError> {
        let (kind, first, second, number) = step;
        let Some((left, right)) = self.neighbours(&key(first)) else {
            return Ok(());
        };
        let (left_row, right_row) = (self.node.row(left), self.node.row(right));
        let attempt = self.prepare(left, right);
        let right_id = right_row.descriptor.id;
        let fate = |run: &Run| merge::attempt_result(&run.node.row(left), &attempt, right_id);
        prop_assert_eq!(fate(self), MergeResult::Open);
        if number % 5 == 0 {
            self.give_up(left, right, attempt);
            prop_assert_eq!(fate(self), MergeResult::Cancelled);
            return Ok(());
        }
        // The left shard accepts writes while the merge is prepared.
        let write = self.leader.write((kind, first, second, number), &self.model);
        if self.node.replica_of(write.first_key()) == left {
            let (answer, timestamp) = self.writes(left, write.clone());
            let row = self.node.row(left);
            check_answers(&mut self.model, &answer, &[(write, timestamp)], &row)?;
        }
        let absorb = self.freeze(right, attempt);
        self.check_frozen(right, number)?;
        if number % 5 == 1 {
            self.give_up(left, right, attempt);
            prop_assert_eq!(fate(self), MergeResult::Cancelled);
            prop_assert_eq!(self.absorb(left, absorb), MergeOutcome::Settled);
            return Ok(());
        }
        let MergeOutcome::Absorbed { left: merged } = self.absorb(left, absorb) else {
            panic!("the absorb must succeed")
        };
        prop_assert_eq!(fate(self), MergeResult::Absorbed);
        let row = self.node.row(left);
        prop_assert_eq!(&merged, &row.descriptor);
        prop_assert_eq!(&merged.range.start, &left_row.descriptor.range.start);
        prop_assert_eq!(&merged.range.end, &right_row.descriptor.range.end);
        prop_assert!(left_row.descriptor.epoch.is_before(merged.epoch));
        prop_assert!(merged.epoch.bounds > right_row.descriptor.epoch.bounds);
        prop_assert!(!self.node.machines.contains_key(&right));
        prop_assert_eq!(row.frozen(), None);
        Ok(())
    }

    /// A frozen shard rejects writes and current reads, and its state does not change.
    fn check_frozen(&mut self, right: ReplicaId, number: u16) -> Result<(), TestCaseError> {
        let before = self.node.row(right);
        let start = before.descriptor.range.start.clone();
        let write = self.leader.create_write(put(start.clone(), b"never here"));
        for _ in 0..number % 3 {
            let (answer, _) = self.writes(right, write.clone());
            prop_assert_eq!(outcomes(&answer), [WriteOutcome::Frozen]);
        }
        let reader = self.node.machines[&right].reader();
        prop_assert!(matches!(reader.get(&start, None), Err(ReadError::Frozen)));
        prop_assert!(reader.get(&start, Some(before.last_timestamp)).is_ok());
        let after = self.node.row(right);
        let unchanged =
            Row { applied: before.applied.clone(), rolling_hash: before.rolling_hash, ..(*after).clone() };
        prop_assert_eq!(&unchanged, &*before);
        Ok(())
    }

    fn merge_or_step(&mut self, step: RandomStep) -> Result<(), TestCaseError> {
        match step.0 % 7 {
            1 | 2 => {
                self.leader.wall_ms += u64::from(step.3 % 23);
                self.merge(step)
            }
            _ => self.step(step),
        }
    }
}

fn merges_against_the_model(
    engine: Arc<dyn Engine>,
    random_steps: &[RandomStep],
) -> Result<(), TestCaseError> {
    let mut run = Run::new(engine);
    for step in random_steps {
        run.merge_or_step(*step)?;
        run.collect_some(step.3 % 5);
        run.check_reads()?;
    }
    prop_assert_eq!(audited(&run.node), Vec::<String>::new());
    // Destroy all replicas: nothing may be left.
    let slot_ranges: Vec<SlotRange> = run
        .node
        .machines
        .values()
        .fold(Vec::new(), |all, machine| [all, machine.reader().row().slot_ranges.clone()].concat());
    for replica in std::mem::take(&mut run.node.machines).into_keys() {
        destroy(&run.node.engine, &run.node.slots, replica).unwrap();
    }
    while run.node.slots.clear().unwrap() {}
    prop_assert_eq!(stored_in(&*run.node.engine, &slot_ranges), 0);
    let (start, end) = layout::slots();
    prop_assert_eq!(run.node.engine.scan(&start, &end, false).count(), 0);
    prop_assert_eq!(crate::shard::replicas(&*run.node.engine).unwrap(), []);
    Ok(())
}

pub(super) fn audited(node: &Node) -> Vec<String> {
    let clear_list = node.slots.clear_list().unwrap();
    let audit = crate::shard::audit::audit(&*node.engine, &clear_list, &mut |_| {}).unwrap();
    assert_eq!(audit.stray, 0);
    audit.problems
}

/// Everything that must be equal on equal replicas.
fn comparable_state(node: &Node) -> BTreeMap<ReplicaId, (u64, RollingHash, Row)> {
    let hashes = node.hashes().into_iter();
    let rows = hashes.map(|(id, hash)| {
        let row = node.row(id);
        (id, (hash, row.rolling_hash, row.without_local_fields()))
    });
    rows.collect()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    #[test]
    fn merged_shards_match_the_model_together(random_steps in random_steps(60)) {
        merges_against_the_model(memory(), &random_steps)?;
    }

    #[test]
    fn merges_lost_in_a_crash_are_replayed(
        random_steps in random_steps(60), begin in any::<u8>(), flush in any::<u8>(), kept in 0..60usize
    ) {
        let run = replayed_after_crash(&random_steps, (begin, flush, kept), Run::merge_or_step, comparable_state)?;
        prop_assert_eq!(audited(&run.node), Vec::<String>::new());
    }

    /// Another node applies the same logs in another order. There the right replica is exactly at its freeze
    /// when it is absorbed; here it has applied more entries.
    #[test]
    fn merged_replicas_are_equal_whatever_the_position_of_the_right_replica(random_steps in random_steps(60)) {
        let mut run = Run::new(memory());
        for step in &random_steps {
            run.merge_or_step(*step)?;
            run.collect_some(step.3 % 6);
        }
        let other = memory();
        drop(seeded(other.clone()));
        let other = Node::recover(other, run.node.logs.clone());
        prop_assert_eq!(comparable_state(&other), comparable_state(&run.node));
    }

    /// Another node is behind and receives snapshots of some shards instead of log entries.
    #[test]
    fn a_snapshot_replaces_the_replicas_of_absorbed_shards(
        random_steps in random_steps(60), behind in any::<u8>(), logs in any::<u8>()
    ) {
        let mut run = Run::new(memory());
        for step in &random_steps {
            run.merge_or_step(*step)?;
        }
        let engine = memory();
        drop(seeded(engine.clone()));
        let mut other = Node::reopened(engine, run.node.logs.clone());
        let entries = run.node.logs[&REPLICA].len() as u64;
        other.catch_up(REPLICA, Some(1 + entries * u64::from(behind) / 256));
        // Create missing replicas where no other replica has their range, as a node does for the first
        // message of a group.
        let living: Vec<ReplicaId> = run.node.machines.keys().copied().collect();
        for _ in 0..living.len() {
            destroy_orphans(&mut other, &run.node);
            for replica in &living {
                let descriptor = run.node.row(*replica).descriptor.clone();
                let holder = crate::shard::holder(&*other.engine, &descriptor.range).unwrap();
                if !other.machines.contains_key(replica) && holder.is_none() {
                    empty(&other.engine, &other.slots, *replica, descriptor).unwrap();
                    let machine = open_in(&other.engine, &other.slots, *replica);
                    other.machines.insert(*replica, machine);
                }
                let Some(machine) = other.machines.get(replica) else {
                    continue;
                };
                let has_begun = machine.applied().position.is_some();
                if has_begun && logs >> (replica.0 / 10 % 8) & 1 == 1 {
                    other.catch_up(*replica, None);
                } else {
                    let source = &mut *run.node.machines[replica].snapshot().unwrap();
                    install(source, &mut other, *replica);
                }
            }
        }
        prop_assert_eq!(comparable_state(&other), comparable_state(&run.node));
        while other.slots.clear().unwrap() {}
        prop_assert_eq!(audited(&other), Vec::<String>::new());
    }
}

/// Destroys replicas of absorbed shards if the absorbing shard confirms it.
fn destroy_orphans(node: &mut Node, knows: &Node) {
    let shards = |node: &Node| -> Vec<ShardDescriptor> {
        let rows = node.machines.keys().map(|id| node.row(*id));
        rows.map(|row| row.descriptor.clone()).collect()
    };
    for absorber in knows.machines.keys() {
        let row = knows.row(*absorber);
        let absorbed = &row.merge.absorbed;
        if !merge::may_destroy_absorbed(&row.descriptor, absorbed, &shards(node)) {
            continue;
        }
        let is_absorbed = |id: &ReplicaId| absorbed.contains(&node.row(*id).descriptor.id);
        let orphans = node.machines.keys().copied().filter(is_absorbed);
        for orphan in orphans.collect::<Vec<_>>() {
            node.machines.remove(&orphan);
            destroy(&node.engine, &node.slots, orphan).unwrap();
        }
    }
}

/// Stops the displaced replicas before the installation.
fn install(source: &mut dyn SnapshotSource, node: &mut Node, replica: ReplicaId) {
    let mut sink = node.machines[&replica].receiver().begin().unwrap();
    while let Some(chunk) = source.next().unwrap() {
        sink.chunk(chunk).unwrap();
    }
    let received = sink.finish().unwrap();
    let displaced = node.machines[&replica].replicas_replaced_by(&received).unwrap();
    for displaced in &displaced {
        assert!(node.machines.remove(displaced).is_some());
    }
    let machine = node.machines.get_mut(&replica).unwrap();
    machine.install(source.applied(), received).unwrap();
    assert_eq!(machine.take_removed(), displaced);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn merged_shards_match_the_model_on_disk(random_steps in random_steps(50)) {
        let directory = tempfile::tempdir().unwrap();
        merges_against_the_model(sled_in(&directory), &random_steps)?;
    }
}

/// Two shards with one key each, `k\x01` and `k\x03`. The right shard begins at `k\x03`.
fn two_shards(engine: Arc<dyn Engine>) -> (Run, ReplicaId) {
    let mut run = Run::new(engine);
    for number in [1, 3] {
        let write = run.leader.create_write(put(key(number), b"1"));
        run.leader.wall_ms += 1;
        run.writes(REPLICA, write);
    }
    run.node.split(&mut run.leader, REPLICA, key(3));
    let right = run.node.replica_of(&key(3));
    (run, right)
}

#[test]
fn an_absorb_names_the_replica_that_it_waits_for() {
    let engine = memory();
    let (mut run, right) = two_shards(engine.clone());
    engine.flush().unwrap();
    let attempt = run.prepare(REPLICA, right);
    let absorb = run.freeze(right, attempt);
    let (frozen, right_id) = (absorb.frozen, absorb.right.id);
    run.absorb(REPLICA, absorb);
    let logs = run.node.logs.clone();
    let after = comparable_state(&run.node);
    drop(run);
    engine.crash(0);
    let mut node = Node::reopened(engine, logs.clone());
    let applied = node.row(REPLICA).applied.position.unwrap().index;
    let missing = logs[&REPLICA].iter();
    let missing = missing.filter(|entry| entry.position.index > applied);
    let missing: Vec<LogEntry> = missing.cloned().collect();
    let machine = node.machines.get_mut(&REPLICA).unwrap();
    let need = Prerequisite { shard: right_id, replica: Some(right), position: frozen };
    // The entries before the absorb are applied. A second call changes nothing.
    for answers in [1, 0] {
        let applied = machine.applied().position.unwrap().index;
        let behind = missing.iter().filter(|it| it.position.index > applied);
        let behind: Vec<LogEntry> = behind.cloned().collect();
        assert_eq!(machine.apply(&behind).unwrap().len(), answers);
        assert_eq!(machine.take_prerequisite(), Some(need));
        assert_eq!(machine.take_prerequisite(), None);
        assert_eq!(machine.take_removed(), []);
    }
    node.catch_up(REPLICA, None);
    assert_eq!(comparable_state(&node), after);
}

/// Otherwise the right replica would be stopped although it is not absorbed.
#[test]
fn a_rejected_absorb_has_no_prerequisite() {
    let (mut run, right) = two_shards(memory());
    let attempt = run.prepare(REPLICA, right);
    let right_row = run.node.row(right);
    // The right shard was never frozen, and the left one has cancelled the attempt.
    let absorb = Absorb {
        attempt,
        right: right_row.descriptor.clone(),
        frozen: Position { term: 1, index: 9 },
        above: Timestamp::ZERO,
    };
    run.give_up(REPLICA, right, attempt);
    assert_eq!(run.absorb(REPLICA, absorb), MergeOutcome::Settled);
}

#[test]
fn an_absorb_without_a_local_right_replica_is_not_applied() {
    let (mut run, right) = two_shards(memory());
    let attempt = run.prepare(REPLICA, right);
    let mut absorb = run.freeze(right, attempt);
    absorb.right.replicas.retain(|replica| replica.id != right);
    let (shard, position) = (absorb.right.id, absorb.frozen);
    let command = Command { header: run.header(), body: Body::Merge(MergeStep::Absorb(absorb)) };
    let last = run.node.row(REPLICA).applied.position.unwrap();
    let entry = LogEntry {
        position: Position { index: last.index + 1, ..last },
        payload: Payload::Command(command.encode()),
    };
    let machine = run.node.machines.get_mut(&REPLICA).unwrap();
    assert_eq!(machine.apply(&[entry]).unwrap().len(), 0);
    let need = Prerequisite { shard, replica: None, position };
    assert_eq!(machine.take_prerequisite(), Some(need));
}

#[test]
fn absorbing_a_quarantined_replica_quarantines_the_left_one() {
    let engine = memory();
    let (mut run, right) = two_shards(engine.clone());
    let quarantined = quarantine::Quarantined { replica: right, shard: run.node.row(right).descriptor.id };
    quarantine::mark(&*engine, quarantined).unwrap();
    let attempt = run.prepare(REPLICA, right);
    let absorb = run.freeze(right, attempt);
    run.absorb(REPLICA, absorb);
    assert!(run.node.machines[&REPLICA].reader().is_quarantined());
    let marked = quarantine::marked(&*engine).unwrap();
    let here = quarantine::Quarantined { replica: REPLICA, shard: ShardId(1) };
    assert_eq!(marked, [here]);
}

#[test]
fn a_snapshot_removes_the_quarantine_mark_of_an_absorbed_replica() {
    let (mut run, right) = two_shards(memory());
    let engine = memory();
    drop(seeded(engine.clone()));
    let mut behind = Node::reopened(engine.clone(), run.node.logs.clone());
    behind.catch_up(REPLICA, None);
    let quarantined = quarantine::Quarantined { replica: right, shard: run.node.row(right).descriptor.id };
    quarantine::mark(&*engine, quarantined).unwrap();
    let attempt = run.prepare(REPLICA, right);
    let absorb = run.freeze(right, attempt);
    run.absorb(REPLICA, absorb);
    let source = &mut *run.node.machines[&REPLICA].snapshot().unwrap();
    install(source, &mut behind, REPLICA);
    assert!(!behind.machines.contains_key(&right));
    assert!(!behind.machines[&REPLICA].reader().is_quarantined());
    assert_eq!(quarantine::marked(&*engine).unwrap(), []);
}

#[test]
fn an_absorbed_replica_is_marked_as_ended() {
    let engine = memory();
    let (mut run, right) = two_shards(engine.clone());
    let reader = run.node.machines[&right].reader();
    let attempt = run.prepare(REPLICA, right);
    let absorb = run.freeze(right, attempt);
    run.absorb(REPLICA, absorb);
    let timestamp = Some(reader.last_timestamp());
    assert!(matches!(reader.get(&key(3), timestamp), Err(ReadError::Ended)));
    assert_eq!(crate::shard::destroyed(&*engine).unwrap(), [right]);
    assert_eq!(run.node.slots.clear_list().unwrap(), []);
    // The two ranges of the same slot are joined.
    assert_eq!(run.node.row(REPLICA).slot_ranges.len(), 1);
}

#[test]
fn a_merge_restarts_collection_for_the_absorbed_keys() {
    let (mut run, right) = two_shards(memory());
    for round in 0..2_500 {
        run.leader.wall_ms += u64::from(round == 1_250) * 10 * HISTORY_MS;
        for (replica, number) in [(REPLICA, 1), (right, 3)] {
            let write = run.leader.create_write(put(key(number), b"value"));
            run.writes(replica, write);
        }
    }
    let history = |run: &Run, number| {
        let row = run.node.row(run.node.replica_of(&key(number)));
        let only = KeyRange { start: key(number), end: Some(key(number + 1)) };
        let slot_range = &row.slot_ranges_in(&only)[0];
        let (start, end) = layout::family(slot_range.slot, Family::Ended, &slot_range.range);
        run.node.engine.scan(&start, &end, false).count()
    };
    let before = [1, 3].map(|number| history(&run, number));
    let left = run.node.machines.get_mut(&REPLICA).unwrap();
    assert!(left.collect().unwrap() && left.has_pass());
    let attempt = run.prepare(REPLICA, right);
    let absorb = run.freeze(right, attempt);
    run.absorb(REPLICA, absorb);
    let left = run.node.machines.get_mut(&REPLICA).unwrap();
    assert!(!left.has_pass());
    while left.collect().unwrap() {}
    let after = [1, 3].map(|number| history(&run, number));
    assert!(after[0] < before[0] && after[1] < before[1], "{after:?}");
}

#[test]
fn a_replica_rejects_snapshots_older_than_its_descriptor() {
    let (mut run, right) = two_shards(memory());
    let mut early = run.node.machines[&REPLICA].snapshot().unwrap();
    let attempt = run.prepare(REPLICA, right);
    let absorb = run.freeze(right, attempt);
    run.absorb(REPLICA, absorb);
    let other: Arc<dyn Engine> = memory();
    let slots = Slots::open(other.clone()).unwrap();
    let descriptor = run.node.row(REPLICA).descriptor.clone();
    empty(&other, &slots, REPLICA, descriptor).unwrap();
    let mut target = open_in(&other, &slots, REPLICA);
    let rejected = drain(&mut *early, &mut target).unwrap_err().to_string();
    assert!(rejected.contains("older than this replica"), "{rejected}");
    let mut later = run.node.machines[&REPLICA].snapshot().unwrap();
    drain(&mut *later, &mut target).unwrap();
}

fn row_of(run: &Run, replica: ReplicaId) -> Row {
    (*run.node.row(replica)).clone()
}

#[test]
fn a_merged_row_combines_the_limits_of_both_halves() {
    let (run, right) = two_shards(memory());
    let timestamp = Timestamp::from_wall;
    let floors = |history, outcomes| Floors { history: timestamp(history), outcomes: timestamp(outcomes) };
    let left = Row {
        last_timestamp: timestamp(50),
        ceiling: timestamp(60),
        ceiling_term: 3,
        last_outcome: timestamp(10),
        floors: floors(5, 7),
        history_retention_ms: 40,
        retry_window_ms: 20,
        size: Size { keys: 1, bytes: 10 },
        ..row_of(&run, REPLICA)
    };
    let mut right = Row {
        last_timestamp: timestamp(70),
        ceiling: timestamp(40),
        ceiling_term: 9,
        last_outcome: timestamp(12),
        floors: floors(6, 4),
        history_retention_ms: 30,
        retry_window_ms: 30,
        size: Size { keys: 2, bytes: 20 },
        ..row_of(&run, right)
    };
    right.descriptor.epoch.bounds = 17;
    right.merge.absorbed = vec![ShardId(90), ShardId(91)];
    let frozen = Frozen {
        attempt: MergeAttempt::default(),
        position: Position::default(),
        rolling_hash: RollingHash(5),
    };
    let merged = merge::merged(&left, &right, &frozen);
    assert_eq!((merged.last_timestamp, merged.ceiling), (timestamp(70), timestamp(60)));
    assert_eq!((merged.ceiling_term, merged.last_outcome), (3, timestamp(12)));
    assert_eq!(merged.floors, floors(6, 7));
    assert_eq!((merged.history_retention_ms, merged.retry_window_ms), (40, 30));
    assert_eq!(merged.size, Size { keys: 3, bytes: 30 });
    assert_eq!(merged.descriptor.epoch, Epoch { conf: 1, bounds: 18 });
    let right_id = right.descriptor.id;
    assert_eq!(merged.merge.absorbed, [ShardId(90), ShardId(91), right_id]);
}

/// Replicas of a shard that is missing in the list would continue.
#[test]
fn a_shard_with_a_full_list_of_absorbed_shards_rejects_merges() {
    let (mut run, right) = two_shards(memory());
    let step = |run: &mut Run, removable: &[u64]| {
        let right = run.node.row(right).descriptor.clone();
        let removable = removable.iter().copied().map(ShardId).collect();
        run.merge_step(REPLICA, MergeStep::Prepare(Prepare { right, removable }))
    };
    let mut row = row_of(&run, REPLICA);
    row.merge.absorbed = (100..).map(ShardId).take(merge::ABSORBED_MAX).collect();
    let mut batch = Batch::default();
    batch.put(layout::row(REPLICA), row.encode());
    run.node.engine.write(batch).unwrap();
    let machine = open_in(&run.node.engine, &run.node.slots, REPLICA);
    run.node.machines.insert(REPLICA, machine);
    for removable in [&[][..], &[1, 99]] {
        let outcome = step(&mut run, removable);
        assert!(matches!(outcome, MergeOutcome::Refused { .. }), "{outcome:?}");
    }
    let MergeOutcome::Prepared { attempt } = step(&mut run, &[100, 102]) else {
        panic!("the merge must be prepared")
    };
    let absorb = run.freeze(right, attempt);
    run.absorb(REPLICA, absorb);
    let absorbed = row_of(&run, REPLICA).merge.absorbed;
    assert_eq!(absorbed.len(), merge::ABSORBED_MAX - 1);
    assert_eq!(absorbed[..2], [ShardId(101), ShardId(103)]);
}

#[test]
fn the_left_shard_or_its_absorber_reports_the_result_of_an_attempt() {
    let (mut run, right) = two_shards(memory());
    let early = row_of(&run, REPLICA);
    let attempt = run.prepare(REPLICA, right);
    let right_id = run.node.row(right).descriptor.id;
    let fate = |row: &Row| merge::attempt_result(row, &attempt, right_id);
    assert_eq!(fate(&early), MergeResult::Unknown);
    assert_eq!(fate(&row_of(&run, REPLICA)), MergeResult::Open);
    assert_eq!(fate(&row_of(&run, right)), MergeResult::Unknown);
    run.give_up(REPLICA, right, attempt);
    let mut row = row_of(&run, REPLICA);
    assert_eq!(fate(&row), MergeResult::Cancelled);
    row.merge.absorbed = vec![right_id];
    assert_eq!(fate(&row), MergeResult::Absorbed);
    // Another shard has absorbed the left one and taken over its list.
    row.descriptor.id = ShardId(99);
    assert_eq!(fate(&row), MergeResult::Absorbed);
    row.merge.absorbed = vec![ShardId(1)];
    assert_eq!(fate(&row), MergeResult::Cancelled);
    row.merge.absorbed = Vec::new();
    assert_eq!(fate(&row), MergeResult::Unknown);
    // A later attempt proves that the earlier one was cancelled.
    let later = run.prepare(REPLICA, right);
    assert!(later > attempt);
    assert_eq!(fate(&row_of(&run, REPLICA)), MergeResult::Cancelled);
    assert!(matches!(run.node.row(REPLICA).merge.role, MergeRole::Left(_)));
}
