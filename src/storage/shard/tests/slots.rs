//! Clearing of unused slot ranges, and what delays it.

use super::*;
use crate::shard::slots::{put_on_clear_list, take_off_clear_list};

#[test]
fn clearing_removes_keys_in_small_batches() {
    let hashes_per_range = |keys: u16, bytes: usize| {
        let engine = memory();
        let slots = Slots::open(engine.clone()).unwrap();
        let slot = slots.fresh().unwrap().slot();
        let mut batch = Batch::default();
        for number in 0..keys {
            let engine_key = layout::newest(slot, &number.to_be_bytes());
            batch.put(engine_key, vec![1; bytes]);
        }
        engine.write(batch).unwrap();
        let (start, end) = layout::family(slot, Family::Newest, &KeyRange::ALL);
        let mut hashes_per_range = Vec::new();
        let mut left = usize::from(keys);
        while slots.clear().unwrap() {
            let now = Engine::scan(&*engine, &start, &end, false).count();
            hashes_per_range.push(left - now);
            left = now;
        }
        assert_eq!(slots.clear_list().unwrap(), []);
        hashes_per_range
    };
    assert_eq!(hashes_per_range(300, 1), [256, 44, 0]);
    assert_eq!(hashes_per_range(5, 100 * 1024), [3, 2, 0]);
}

#[test]
fn slot_ranges_in_one_slot_are_held_and_cleared_separately() {
    let engine = memory();
    let slots = Slots::open(engine.clone()).unwrap();
    let slot = slots.fresh().unwrap().slot();
    let (left, right) = KeyRange::ALL.split_at(key(3)).unwrap();
    let [left, right] = [left, right].map(|range| SlotRange { range, slot });
    let put = |engine: &MemoryEngine| {
        let mut batch = Batch::default();
        for number in 0..6 {
            batch.put(layout::newest(slot, &key(number)), vec![1]);
        }
        engine.write(batch).unwrap();
    };
    let left_over = |slot_range: &SlotRange| {
        let (start, end) = layout::family(slot, Family::Newest, &slot_range.range);
        Engine::scan(&*engine, &start, &end, false).count()
    };
    let list = |slot_ranges: &[&SlotRange]| {
        let mut batch = Batch::default();
        for slot_range in slot_ranges {
            put_on_clear_list(&mut batch, slot_range);
        }
        engine.write(batch).unwrap();
    };
    while slots.clear().unwrap() {}
    put(&engine);
    list(&[&left, &right]);
    let once = slots.hold(std::slice::from_ref(&left));
    let twice = slots.hold(std::slice::from_ref(&left));
    while slots.clear().unwrap() {}
    assert_eq!((left_over(&left), left_over(&right)), (3, 0));
    drop(once);
    while slots.clear().unwrap() {}
    assert_eq!(left_over(&left), 3, "the second hold must prevent clearing");
    drop(twice);
    while slots.clear().unwrap() {}
    assert_eq!(left_over(&left), 0);

    // Entries with the same start are independent, and clearing respects their ends.
    put(&engine);
    let shorter = SlotRange { range: left.range.split_at(key(1)).unwrap().0, slot };
    list(&[&shorter, &left]);
    assert_eq!(slots.clear_list().unwrap().len(), 2);
    let mut batch = Batch::default();
    take_off_clear_list(&mut batch, &left);
    engine.write(batch).unwrap();
    while slots.clear().unwrap() {}
    assert_eq!((left_over(&left), left_over(&right)), (2, 3));
}

#[test]
fn a_pin_prevents_collection_and_clearing() {
    let mut writer = Writer::new();
    writer.run(10);
    let reader = writer.machine.reader();
    let source = writer.machine.snapshot().unwrap();
    writer.leader.wall_ms += 10 * HISTORY_MS;
    writer.run(10);
    let history = || {
        let slot = reader.row().slot_ranges[0].slot;
        let (start, end) = layout::family(slot, Family::History, &KeyRange::ALL);
        Engine::scan(&**reader.engine(), &start, &end, false).count()
    };
    let before = history();
    while writer.machine.collect().unwrap() {}
    assert_eq!(history(), before);
    drop(source);
    while writer.machine.collect().unwrap() {}
    assert!(history() < before);

    let slots = reader.slots();
    let unused = slots.fresh().unwrap();
    let slot_range = crate::shard::slots::whole(unused.slot());
    let pin = slots.pin(vec![slot_range], Floors::default());
    drop(unused);
    assert!(!slots.clear().unwrap());
    drop(pin);
    while slots.clear().unwrap() {}
    assert_eq!(slots.clear_list().unwrap(), []);
}
