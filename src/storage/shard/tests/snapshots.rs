//! Snapshots under concurrent writes, damaged snapshots, and their installation.

use super::*;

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
