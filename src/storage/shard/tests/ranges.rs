//! Range intents: what they block, and that they last until their attempt is decided.

use quorate_base::types::transaction::{
    Attempt, Commit, Elsewhere, Finish, Part, Prepare, Protect, Step, StepOutcome,
};

use crate::shard::merge_command::MergeOutcome;
use crate::shard::tests::merge::audited;
use crate::shard::tests::split::{Node, Run, put};

use super::*;

fn range(start: u8, end: u8) -> KeyRange {
    KeyRange { start: key(start), end: Some(key(end)) }
}

fn attempt(number: u64) -> Attempt {
    Attempt { shard: ShardId(1), term: 1, number }
}

/// The id of the write of an attempt. No write of [`Leader`] has it.
fn request(attempt: u64) -> RequestId {
    id(1_000 + attempt, 999)
}

fn changing(number: u8) -> Part {
    Part { conditions: Vec::new(), operations: vec![Mutation::Put { key: key(number), value: "1".into() }] }
}

fn checking(number: u8) -> Part {
    let absent = KeyCondition::Version { key: key(number), version: Timestamp::ZERO };
    Part { conditions: vec![(0, absent)], operations: Vec::new() }
}

/// Applies a step in the shard with a key.
fn apply(run: &mut Run, key: &Key, step: Step) -> StepOutcome {
    let header = Header { timestamp: run.leader.timestamp(1), ..Header::default() };
    let replica = run.node.replica_of(key);
    match Answer::decode(&run.node.apply(replica, header, Body::Steps(vec![step]))).unwrap() {
        Answer::Steps(mut outcomes) => outcomes.remove(0),
        other => panic!("unexpected answer to a step: {other:?}"),
    }
}

fn protect(run: &mut Run, number: u64, range: KeyRange) -> StepOutcome {
    let start = range.start.clone();
    let protect = Protect { attempt: attempt(number), first_key: key(0), request: request(number), range };
    apply(run, &start, Step::Protect(protect))
}

fn prepare(run: &mut Run, number: u64, part: Part) -> StepOutcome {
    let first = part.keys().next().unwrap().clone();
    let prepare = Prepare { attempt: attempt(number), first_key: key(0), request: request(number), part };
    apply(run, &first, Step::PrepareKeepingHistory(prepare))
}

/// Commits in the shard that was never split.
fn commit(run: &mut Run, number: u64, part: Part) -> StepOutcome {
    let elsewhere = Elsewhere::Prepared { above: Timestamp::ZERO, deleted: 0, changed: Vec::new() };
    let commit = Commit { attempt: attempt(number), bounds: 1, request: request(number), part, elsewhere };
    apply(run, &key(0), Step::Commit(commit))
}

fn finish(run: &mut Run, number: u64, range: KeyRange) -> StepOutcome {
    let start = range.start.clone();
    apply(run, &start, Step::Finish(Finish { attempt: attempt(number), range, committed: None }))
}

fn write(run: &mut Run, kind: WriteKind) -> WriteOutcome {
    let write = run.leader.create_write(kind);
    let replica = run.node.replica_of(write.first_key());
    outcomes(&run.writes(replica, write).0).remove(0)
}

/// Tries to put the keys 1 to 6. Returns those that are blocked.
fn blocked(run: &mut Run) -> Vec<u8> {
    let is_blocked = |number: &u8| match write(run, put(key(*number), b"1")) {
        WriteOutcome::Blocked => true,
        WriteOutcome::Done { .. } => false,
        other => panic!("unexpected outcome of a put: {other:?}"),
    };
    (1..=6).filter(is_blocked).collect()
}

/// The protected ranges of the shard with a key.
fn protected(run: &Run, number: u8) -> Vec<KeyRange> {
    let row = run.node.row(run.node.replica_of(&key(number)));
    row.undecided.ranges().map(|(range, _)| range.clone()).collect()
}

fn restart(run: &mut Run) {
    run.node = Node::reopened(run.node.engine.clone(), run.node.logs.clone());
    assert_eq!(audited(&run.node), Vec::<String>::new());
}

/// One shard, in which attempt 1 protects the keys 2 to 5.
fn protecting() -> Run {
    let mut run = Run::new(memory());
    assert!(matches!(protect(&mut run, 1, range(2, 6)), StepOutcome::Protected { rest: None, .. }));
    run
}

#[test]
fn a_range_intent_blocks_only_changes_of_other_writes_inside_it() {
    let run = &mut protecting();
    assert_eq!(blocked(run), [2, 3, 4, 5]);
    assert_eq!(prepare(run, 2, changing(2)), StepOutcome::Blocked);
    assert_eq!(commit(run, 3, changing(5)), StepOutcome::Blocked);
    assert!(matches!(prepare(run, 4, changing(6)), StepOutcome::Prepared { .. }));
    assert!(matches!(commit(run, 5, changing(1)), StepOutcome::Decided { committed: true, .. }));
    assert_eq!(protected(run, 2), [range(2, 6)], "the commit of another attempt leaves it");

    let reader = run.node.machines[&REPLICA].reader();
    assert!(reader.get(&key(3), None).unwrap().value.into_option().is_none());
    assert!(matches!(prepare(run, 6, checking(3)), StepOutcome::Prepared { .. }));
    assert!(matches!(protect(run, 7, range(2, 4)), StepOutcome::Protected { .. }));
    assert!(matches!(prepare(run, 1, changing(5)), StepOutcome::Prepared { .. }));
    assert_eq!(prepare(run, 1, changing(2)), StepOutcome::Blocked, "attempt 7 protects this key too");
}

#[test]
fn an_undecided_change_inside_blocks_a_range_intent() {
    let run = &mut Run::new(memory());
    assert!(matches!(prepare(run, 1, changing(3)), StepOutcome::Prepared { .. }));
    assert_eq!(protect(run, 2, range(2, 6)), StepOutcome::Blocked);
    assert!(protected(run, 2).is_empty());
    assert!(matches!(protect(run, 3, range(1, 3)), StepOutcome::Protected { .. }));
    finish(run, 1, range(3, 4));
    assert!(matches!(protect(run, 2, range(2, 6)), StepOutcome::Protected { .. }));
}

#[test]
fn a_range_deletion_ends_before_a_range_intent() {
    let run = &mut Run::new(memory());
    assert!(blocked(run).is_empty());
    protect(run, 1, range(3, 5));
    let delete_from = |start| WriteKind::Range { range: range(start, 7), limit: 10 };
    let outcome = write(run, delete_from(1));
    let WriteOutcome::Done { deleted, resume, .. } = outcome else { panic!("{outcome:?}") };
    assert_eq!((deleted, resume), (2, Some(key(3))));
    for inside in [3, 4] {
        assert_eq!(write(run, delete_from(inside)), WriteOutcome::Blocked);
    }
    assert!(matches!(write(run, delete_from(5)), WriteOutcome::Done { deleted: 2, resume: None, .. }));
}

#[test]
fn a_repeated_protection_changes_nothing() {
    let run = &mut Run::new(memory());
    let first = protect(run, 1, range(2, 6));
    let before = run.node.row(REPLICA).undecided.clone();
    assert_eq!(protect(run, 1, range(2, 6)), first);
    assert_eq!(run.node.row(REPLICA).undecided, before);
    restart(run);
    assert_eq!(run.node.row(REPLICA).undecided, before);
}

#[test]
fn the_commit_removes_the_range_intents_of_its_attempt() {
    let run = &mut protecting();
    assert!(matches!(commit(run, 1, changing(3)), StepOutcome::Decided { committed: true, .. }));
    assert!(blocked(run).is_empty());
    restart(run);
    assert!(run.node.row(REPLICA).undecided.is_empty());
}

#[test]
fn both_halves_of_a_split_keep_their_parts_of_a_range_intent_after_a_restart() {
    let run = &mut protecting();
    run.node.split(&mut run.leader, REPLICA, key(4));
    for when in ["before the restart", "after the restart"] {
        assert_eq!([protected(run, 2), protected(run, 4)], [[range(2, 4)], [range(4, 6)]], "{when}");
        assert_eq!(blocked(run), [2, 3, 4, 5], "{when}");
        restart(run);
    }
    // A coordinator that does not know the split yet is told where the range continues.
    let repeated = protect(run, 1, range(2, 6));
    assert!(matches!(repeated, StepOutcome::Protected { rest: Some(rest), .. } if rest == key(4)));
    assert_eq!(finish(run, 1, range(2, 6)), StepOutcome::Finished { rest: Some(key(4)) });
    assert_eq!(blocked(run), [4, 5]);
    assert_eq!(finish(run, 1, range(4, 6)), StepOutcome::Finished { rest: None });
    restart(run);
    assert!(blocked(run).is_empty());
}

#[test]
fn a_merge_keeps_the_range_intents_of_both_shards() {
    let run = &mut protecting();
    run.node.split(&mut run.leader, REPLICA, key(4));
    let right = run.node.replica_of(&key(4));
    let merge = run.prepare(REPLICA, right);
    let absorb = run.freeze(right, merge);
    assert!(matches!(run.absorb(REPLICA, absorb), MergeOutcome::Absorbed { .. }));
    assert_eq!(blocked(run), [2, 3, 4, 5]);
    restart(run);
    assert_eq!(blocked(run), [2, 3, 4, 5]);
    assert_eq!(finish(run, 1, range(2, 6)), StepOutcome::Finished { rest: None });
    assert!(blocked(run).is_empty());
}

#[test]
fn a_snapshot_contains_range_intents() {
    let (source, mut target) = (protecting(), Run::new(memory()));
    let mut snapshot = source.node.machines[&REPLICA].snapshot().unwrap();
    drain(&mut *snapshot, target.node.machines.get_mut(&REPLICA).unwrap()).unwrap();
    assert_eq!(protected(&target, 2), [range(2, 6)]);
    while target.node.slots.clear().unwrap() {}
    restart(&mut target);
    assert_eq!(target.node.row(REPLICA).undecided, source.node.row(REPLICA).undecided);
}
