//! What a leader knows about a shard without reading all its keys.

use crate::shard::command::SizeCorrection;
use crate::shard::tests::counted_disk::CountedDisk;
use crate::shard::tests::split::{Run, put};

use super::*;

/// One shard with 100 keys of equal size.
fn filled(engine: Arc<dyn Engine>) -> Run {
    let mut run = Run::new(engine);
    for number in 0..100 {
        let write = run.leader.create_write(put(key(number), b"value"));
        run.writes(REPLICA, write);
    }
    run
}

fn apply(run: &mut Run, replica: ReplicaId, body: Body) {
    let header = Header { timestamp: run.leader.timestamp(1), ..Header::default() };
    run.node.apply(replica, header, body);
}

#[test]
fn a_confirmed_size_outlasts_a_restart_and_a_snapshot_but_not_a_correction() {
    let mut run = filled(memory());
    apply(&mut run, REPLICA, Body::ConfirmSize);
    assert!(reopened(run.node.engine.clone()).reader().row().is_size_confirmed);

    let mut target = seeded(memory());
    let mut source = run.node.machines[&REPLICA].snapshot().unwrap();
    drain(&mut *source, &mut target).unwrap();
    assert!(target.reader().row().is_size_confirmed);
    assert_eq!(hash(&target), hash(&run.node.machines[&REPLICA]));

    let correction = SizeCorrection { recorded: Size::default(), measured: Size { keys: 1, bytes: 1 } };
    apply(&mut run, REPLICA, Body::CorrectSize(correction));
    assert!(!run.node.row(REPLICA).is_size_confirmed);
}

#[test]
fn a_split_ends_the_confirmation_of_a_size_and_a_merge_needs_that_of_both_shards() {
    let mut run = filled(memory());
    for confirmed_halves in [2, 1, 0] {
        run.node.split(&mut run.leader, REPLICA, key(50));
        let right = run.node.replica_of(&key(50));
        assert!(!run.node.row(REPLICA).is_size_confirmed && !run.node.row(right).is_size_confirmed);

        for half in [REPLICA, right].into_iter().take(confirmed_halves) {
            apply(&mut run, half, Body::ConfirmSize);
        }
        let attempt = run.prepare(REPLICA, right);
        let absorb = run.freeze(right, attempt);
        run.absorb(REPLICA, absorb);
        assert_eq!(run.node.row(REPLICA).is_size_confirmed, confirmed_halves == 2);
    }
}

#[test]
fn a_confirmation_from_before_a_split_is_ignored() {
    let mut run = filled(memory());
    let epoch = run.node.row(REPLICA).descriptor.epoch;
    run.node.split(&mut run.leader, REPLICA, key(50));

    let header = Header { timestamp: run.leader.timestamp(1), epoch, ..Header::default() };
    run.leader.index = run.node.row(REPLICA).applied.position.unwrap().index;
    let entry = run.leader.entry(Payload::Command(Command { header, body: Body::ConfirmSize }.encode()));
    run.node.machines.get_mut(&REPLICA).unwrap().apply(&[entry]).unwrap();
    assert!(!run.node.row(REPLICA).is_size_confirmed);
}

#[test]
fn the_search_for_expiring_keys_reads_no_other_keys() {
    let disk = Arc::new(CountedDisk::default());
    let run = filled(disk.clone());
    let reader = run.node.machines[&REPLICA].reader();

    disk.counts.engine_reads.store(0, Ordering::Relaxed);
    assert!(reader.expiring().unwrap().is_empty());
    assert_eq!(disk.counts.engine_reads.load(Ordering::Relaxed), 1, "one scan without a record");
}

#[test]
fn old_versions_need_no_measurement_when_the_history_before_a_split_has_ended() {
    let mut run = filled(memory());
    let reader = run.node.machines[&REPLICA].reader();
    run.node.split(&mut run.leader, REPLICA, key(50));
    assert!(!reader.knows_old_versions());

    run.leader.wall_ms += 2 * HISTORY_MS;
    apply(&mut run, REPLICA, Body::Writes(Vec::new()));
    assert!(reader.knows_old_versions());
}

#[test]
fn an_estimate_reads_few_keys_and_is_exact_if_one_side_is_small() {
    let disk = Arc::new(CountedDisk::default());
    let run = filled(disk.clone());
    let reader = run.node.machines[&REPLICA].reader();

    for (at, keys) in [(10, 10), (11, 50), (89, 50), (90, 90)] {
        disk.counts.engine_reads.store(0, Ordering::Relaxed);
        assert_eq!(reader.estimate_size_below(&key(at), 10).unwrap(), Size { keys, bytes: keys * 7 });
        assert!(disk.counts.engine_reads.load(Ordering::Relaxed) <= 24);
    }
}
