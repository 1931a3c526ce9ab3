//! Snapshots under concurrent writes, damaged snapshots, and their installation.

use super::*;
use crate::engine::EndedSpan;
use crate::shard::NeededHistory;

#[test]
fn a_snapshot_excludes_writes_made_after_it_began() {
    let mut writer = Writer::new();
    writer.run(200);
    for _ in 0..20 {
        let (mut source, then) = (writer.machine.snapshot().unwrap(), hash(&writer.machine));
        std::thread::scope(|threads| {
            threads.spawn(|| {
                let mut target = seeded(memory());
                drain(&mut *source, &mut target).unwrap();
                assert_eq!(hash(&target), then);
            });
            writer.run(100);
        });
    }
}

#[test]
fn received_versions_are_stored_as_ended_and_kept_until_the_snapshot_is_installed() {
    let mut machine = seeded(memory());
    let mut leader = Leader::new();
    for value in [Some("1"), Some("2"), Some("3"), None, Some("4"), Some("5")] {
        let change =
            value.map_or(Mutation::Delete { key: key(1) }, |value| Mutation::put(key(1), value.into(), None));
        let write = leader.create_write(WriteKind::Keys { conditions: Vec::new(), operations: vec![change] });
        machine.apply(&[leader.command(vec![write]).0]).unwrap();
    }

    let target = seeded(memory());
    let needed = || NeededHistory::read(&**target.reader().engine(), target.reader().slots()).unwrap();
    let before_the_snapshot = needed();
    let mut source = machine.snapshot().unwrap();
    let mut sink = target.receiver().begin().unwrap();
    while let Some(chunk) = source.next().unwrap() {
        sink.chunk(chunk).unwrap();
    }

    let [sent, received] = [&machine, &target].map(ended_versions);
    let ends = |spans: &[EndedSpan]| spans.iter().map(|span| span.up_to).collect::<Vec<_>>();
    assert_eq!((ends(&received), received.len()), (ends(&sent), 3));
    assert!(received.iter().all(|span| needed().has_any(span) && before_the_snapshot.has_any(span)));
    let slot = layout::slot_of(&received[0].first).unwrap();
    assert!(needed().has_slot(slot) && before_the_snapshot.has_slot(slot));
    drop(sink);
    assert!(!needed().has_any(&received[0]) && !needed().has_slot(slot), "the snapshot was given up");
}

#[test]
fn a_replaced_slot_is_not_cleared_while_a_checkpoint_may_move_versions_into_it() {
    let mut writer = Writer::new();
    writer.run(10);
    let mut target = seeded(memory());
    let slots = Arc::clone(target.reader().slots());
    let is_cleared = || {
        while slots.clear().unwrap() {}
        slots.clear_list().unwrap().is_empty()
    };

    let needed = NeededHistory::read(&**target.reader().engine(), &slots).unwrap();
    drain(&mut *writer.machine.snapshot().unwrap(), &mut target).unwrap();
    assert!(!is_cleared());
    drop(needed);
    assert!(is_cleared());
}

#[test]
fn old_versions_are_counted_as_they_are_measured() {
    let mut machine = seeded(memory());
    let mut leader = Leader::new();
    let put = |bytes: usize| Mutation::put(key(1), vec![7; bytes].into(), None);
    for change in [put(1_000), put(20_000), put(3_000), Mutation::Delete { key: key(1) }, put(500)] {
        let write = leader.create_write(WriteKind::Keys { conditions: Vec::new(), operations: vec![change] });
        machine.apply(&[leader.command(vec![write]).0]).unwrap();
    }

    let counted = machine.reader().old_version_bytes();
    assert!((24_000..24_400).contains(&counted) && machine.reader().knows_old_versions(), "{counted}");

    let reader = reopened(machine.reader().engine().clone()).reader();
    assert!(!reader.knows_old_versions());
    reader.measure_old_versions().unwrap();
    assert_eq!((reader.old_version_bytes(), reader.knows_old_versions()), (counted, true));
}

#[test]
fn the_progress_of_a_snapshot_includes_old_versions() {
    let mut machine = seeded(memory());
    let mut leader = Leader::new();
    for bytes in [1_000, 20_000, 3_000, 500] {
        let operations = vec![Mutation::put(key(1), vec![7; bytes].into(), None)];
        let write = leader.create_write(WriteKind::Keys { conditions: Vec::new(), operations });
        machine.apply(&[leader.command(vec![write]).0]).unwrap();
    }

    let mut source = machine.snapshot().unwrap();
    let share = source.share();
    while source.next().unwrap().is_some() {}

    let read_bytes = share.read_bytes.load(Ordering::Relaxed);
    assert!((24_500..25_000).contains(&share.total_bytes), "{share:?}");
    assert!(read_bytes.abs_diff(share.total_bytes) < 50, "{share:?}");
}

#[test]
fn a_snapshot_keeps_the_files_of_its_versions_for_twice_the_history() {
    let mut writer = Writer::new();
    let reader = writer.machine.reader();
    let floor_ms = || reader.row().floors.history.wall_ms();
    let forgotten_ms =
        || NeededHistory::read(&**reader.engine(), reader.slots()).unwrap().forget_up_to.wall_ms();
    writer.run(100);

    let source = writer.machine.snapshot().unwrap();
    let pinned_ms = floor_ms();
    writer.run(100);
    assert_eq!((forgotten_ms(), floor_ms()), (pinned_ms, pinned_ms + 300));

    writer.run(100);
    assert_eq!(forgotten_ms(), floor_ms() - HISTORY_MS);
    drop(source);
    assert_eq!(forgotten_ms(), floor_ms());
}

fn ended_versions(machine: &ShardMachine) -> Vec<EndedSpan> {
    let reader = machine.reader();
    let keys = reader.engine().scan(&[], &[u8::MAX], false).map(|pair| pair.unwrap().0);
    keys.filter_map(|key| Some(EndedSpan { up_to: layout::end_of(&key)?, first: key.clone(), last: key }))
        .collect()
}

#[test]
fn a_damaged_or_incomplete_snapshot_is_rejected_without_changes() {
    let mut writer = Writer::new();
    writer.run(100);
    let chunks = || {
        let mut source = writer.machine.snapshot().unwrap();
        std::iter::from_fn(move || source.next().unwrap()).collect::<Vec<Bytes>>()
    };
    let target = seeded(memory());
    let before = hash(&target);
    let send = |chunks: &[Bytes]| {
        let mut sink = target.receiver().begin().unwrap();
        for chunk in chunks {
            sink.chunk(chunk.clone())?;
        }
        sink.finish()
    };
    let good = chunks();
    assert!(good.len() > 3);
    let received = send(&good).unwrap();
    assert!(send(&good[..good.len() - 1]).is_err());
    assert!(send(&good[1..]).is_err());
    for number in 0..good.len() {
        let mut bad = good.clone();
        let mut bytes = bad[number].to_vec();
        let last = bytes.len() - 1;
        bytes[last] ^= 1;
        bad[number] = bytes.into();
        assert!(send(&bad).is_err(), "chunk {number}");
    }
    assert_eq!(hash(&target), before);
    let slots = target.reader().slots().clone();
    while slots.clear().unwrap() {}
    // The complete snapshot holds its slot until it is dropped.
    assert_eq!(slots.clear_list().unwrap().len(), 1);
    drop(received);
    while slots.clear().unwrap() {}
    assert!(slots.clear_list().unwrap().is_empty());
}

#[test]
fn the_old_slot_is_not_cleared_before_the_new_row_is_published() {
    let mut writer = Writer::new();
    writer.run(20);
    let engine = Arc::new(ObservedEngine::default());
    let mut target = seeded(engine.clone());
    assert!(engine.reader.set(target.reader()).is_ok());
    drain(&mut *writer.machine.snapshot().unwrap(), &mut target).unwrap();
    writer.run(20);
    let mut source = writer.machine.snapshot().unwrap();
    let mut sink = target.receiver().begin().unwrap();
    while let Some(chunk) = source.next().unwrap() {
        sink.chunk(chunk).unwrap();
    }
    let received = sink.finish().unwrap();
    engine.clears.store(true, Ordering::Relaxed);
    target.install(source.applied(), received).unwrap();
    engine.clears.store(false, Ordering::Relaxed);
    let slots = target.reader().slots().clone();
    while slots.clear().unwrap() {}
    assert_eq!(slots.clear_list().unwrap(), []);
}
