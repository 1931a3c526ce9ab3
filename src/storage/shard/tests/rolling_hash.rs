//! Rolling hashes, range hashes and quarantine.

use quorate_base::types::shard::HashAtPosition;

use crate::shard::{Quarantined, ReadError, quarantine};

use super::*;

fn puts(leader: &mut Leader, count: u64) -> Vec<LogEntry> {
    let entries = (0..count).map(|number| {
        leader.wall_ms += 1;
        let operation = Mutation::Put { key: key((number % 7) as u8), value: counted(number) };
        let write =
            leader.create_write(WriteKind::Keys { conditions: Vec::new(), operations: vec![operation] });
        leader.command(vec![write]).0
    });
    entries.collect()
}

fn rolling_hash(machine: &ShardMachine) -> HashAtPosition {
    machine.reader().rolling_hash().unwrap()
}

#[test]
fn rolling_hashes_differ_forever_after_a_different_effect() {
    let mut leader = Leader::new();
    let (engine, other_engine) = (memory(), memory());
    let (mut one, mut other) = (seeded(engine), seeded(other_engine.clone()));
    for entry in puts(&mut leader, 20) {
        one.apply(std::slice::from_ref(&entry)).unwrap();
        other.apply(&[entry]).unwrap();
    }
    assert_eq!(rolling_hash(&one), rolling_hash(&other));
    // Delete a key directly in the engine of the second replica.
    let slot = other.reader().row().slot_of(&key(3)).unwrap();
    let mut loss = Batch::default();
    loss.delete(layout::newest(slot, &key(3)));
    other_engine.write(loss).unwrap();
    leader.wall_ms += 1;
    let delete = leader.create_write(WriteKind::Keys {
        conditions: Vec::new(),
        operations: vec![Mutation::Delete { key: key(3) }],
    });
    let (entry, _) = leader.command(vec![delete]);
    one.apply(std::slice::from_ref(&entry)).unwrap();
    other.apply(&[entry]).unwrap();
    assert_ne!(rolling_hash(&one), rolling_hash(&other));
    for entry in puts(&mut leader, 50) {
        one.apply(std::slice::from_ref(&entry)).unwrap();
        other.apply(&[entry]).unwrap();
    }
    assert_eq!(rolling_hash(&one).position, rolling_hash(&other).position);
    assert_ne!(rolling_hash(&one).rolling_hash, rolling_hash(&other).rolling_hash);
}

#[test]
fn rolling_hashes_differ_after_a_bit_flip_in_a_command() {
    let mut leader = Leader::new();
    let (mut one, mut other) = (seeded(memory()), seeded(memory()));
    let entry = puts(&mut leader, 1).remove(0);
    let Payload::Command(bytes) = &entry.payload else {
        panic!("a put is a command");
    };
    // Flip a bit in the last byte of the value, as a memory error of the leader would.
    let mut bytes = bytes.to_vec();
    *bytes.last_mut().unwrap() ^= 1;
    let flipped = LogEntry { payload: Payload::Command(bytes.into()), ..entry.clone() };
    let (answer, same) = (one.apply(&[entry]).unwrap(), other.apply(&[flipped]).unwrap());
    assert_eq!(answer, same);
    assert_ne!(rolling_hash(&one), rolling_hash(&other));
}

#[test]
fn collection_does_not_change_the_rolling_hash() {
    let mut leader = Leader::new();
    let (mut one, mut other) = (seeded(memory()), seeded(memory()));
    let mut apply = |entry: LogEntry, one: &mut ShardMachine| {
        one.apply(std::slice::from_ref(&entry)).unwrap();
        other.apply(&[entry]).unwrap();
        assert_eq!(one.reader().rolling_hash(), other.reader().rolling_hash());
    };
    for entry in puts(&mut leader, 7) {
        apply(entry, &mut one);
    }
    let delete = leader.create_write(WriteKind::Keys {
        conditions: Vec::new(),
        operations: vec![Mutation::Delete { key: key(3) }],
    });
    apply(leader.command(vec![delete]).0, &mut one);
    leader.wall_ms += 10 * HISTORY_MS;
    let put = puts(&mut leader, 1).remove(0);
    apply(put, &mut one);
    while one.collect().unwrap() {}
    // The tombstone was collected on one replica and moved to the history on the other.
    let slot = one.reader().row().slot_of(&key(3)).unwrap();
    let tombstone = one.reader().engine().get(&layout::newest(slot, &key(3)));
    assert_eq!(tombstone.unwrap(), None);
    for entry in puts(&mut leader, 7) {
        apply(entry, &mut one);
    }
}

#[test]
fn replicas_at_different_positions_have_hashes_at_common_positions() {
    let mut leader = Leader::new();
    let entries = puts(&mut leader, 700);
    let (mut ahead, mut behind) = (seeded(memory()), seeded(memory()));
    ahead.apply(&entries).unwrap();
    for entry in &entries[..600] {
        behind.apply(std::slice::from_ref(entry)).unwrap();
    }
    let common: Vec<HashAtPosition> = ahead.reader().rolling_hashes();
    let common = common.into_iter().filter(|hash| behind.reader().rolling_hashes().contains(hash));
    let positions: Vec<u64> = common.map(|hash| hash.position.index).collect();
    assert_eq!(positions, [256, 512]);
    assert_eq!(ahead.reader().rolling_hashes().last().copied(), ahead.reader().rolling_hash());
}

#[test]
fn a_snapshot_replaces_the_rolling_hashes() {
    let mut leader = Leader::new();
    let entries = puts(&mut leader, 300);
    let (mut full, mut late) = (seeded(memory()), seeded(memory()));
    full.apply(&entries).unwrap();
    late.apply(&entries[..280]).unwrap();
    drain(&mut *full.snapshot().unwrap(), &mut late).unwrap();
    assert_eq!(late.reader().rolling_hashes(), [rolling_hash(&full)]);
}

/// The hashes of all ranges of `asked`, computed by `asked` and by the other replicas.
fn hashes_per_range(asked: &ShardMachine, other_replicas: &[&ShardMachine]) -> Vec<Vec<Result<u64, String>>> {
    let mut from = Key::new();
    let mut found = Vec::new();
    while let Some(next) = asked.reader().next_range(&from, 2_000).unwrap() {
        let requested = next.requested.clone();
        assert_eq!(next.hash().ok(), asked.reader().hash_range(&requested).ok());
        let machines = [&[asked], other_replicas].concat();
        let hashes = machines.iter().map(|machine| {
            let hashed = machine.reader().hash_range(&requested);
            hashed.map(|hashed| hashed.hash).map_err(|error| error.to_string())
        });
        found.push(hashes.collect());
        match requested.range.end {
            Some(end) => from = end,
            None => break,
        }
    }
    found
}

#[test]
fn range_hashes_are_equal_at_different_positions() {
    let mut leader = Leader::new();
    let (mut asked, mut ahead, mut late) =
        (seeded(memory()), seeded_in_two_slots(memory()), seeded(memory()));
    for round in 0..30 {
        let entries = puts(&mut leader, 9 + round);
        asked.apply(&entries).unwrap();
        late.apply(&entries).unwrap();
        for entry in &entries {
            ahead.apply(std::slice::from_ref(entry)).unwrap();
        }
        collect_some(&mut late, 3);
        let more = puts(&mut leader, 5);
        ahead.apply(&more).unwrap();
        for hashes in hashes_per_range(&asked, &[&ahead, &late]) {
            assert!(hashes.iter().all(|hash| hash.is_ok() && *hash == hashes[0]), "{hashes:?}");
        }
        asked.apply(&more).unwrap();
        late.apply(&more).unwrap();
        // The late replica has not applied this write, so it cannot hash the range.
        let lead = puts(&mut leader, 1);
        asked.apply(&lead).unwrap();
        let hashes = hashes_per_range(&asked, &[&late]);
        assert!(hashes.iter().all(|hashes| hashes[1].is_err()), "{hashes:?}");
        ahead.apply(&lead).unwrap();
        late.apply(&lead).unwrap();
    }
}

#[test]
fn a_bit_flip_on_disk_changes_one_range_hash() {
    let mut leader = Leader::new();
    let engine = memory();
    let (mut whole, mut rotten) = (seeded(memory()), seeded(engine.clone()));
    let entries = puts(&mut leader, 200);
    whole.apply(&entries).unwrap();
    rotten.apply(&entries).unwrap();
    let slot = rotten.reader().row().slot_of(&key(3)).unwrap();
    let engine_key = layout::newest(slot, &key(3));
    let mut record = engine.get(&engine_key).unwrap().unwrap();
    *record.last_mut().unwrap() ^= 1;
    let mut flip = Batch::default();
    flip.put(engine_key, record);
    engine.write(flip).unwrap();
    let hashes = hashes_per_range(&whole, &[&rotten]);
    let differing = hashes.iter().filter(|hashes| hashes[0] != hashes[1]);
    assert_eq!(differing.count(), 1, "{hashes:?}");
    // Both replicas have applied the same entries, so the rolling hash does not detect the damage.
    assert_eq!(rolling_hash(&whole), rolling_hash(&rotten));
}

#[test]
fn a_quarantined_replica_rejects_reads_after_a_restart_too() {
    let mut leader = Leader::new();
    let engine = memory();
    let mut machine = seeded(engine.clone());
    machine.apply(&puts(&mut leader, 20)).unwrap();
    let reader = machine.reader();
    assert!(reader.get(&key(3), None).is_ok());
    let quarantined = Quarantined { replica: REPLICA, shard: ShardId(1) };
    let mut begun = machine.snapshot().unwrap();
    assert!(begun.next().unwrap().is_some());
    reader.quarantine();
    quarantine::mark(&*engine, quarantined).unwrap();
    // A quarantined replica does not send snapshots either, even if they had begun before.
    begun.next().unwrap_err();
    machine.snapshot().unwrap().next().unwrap_err();
    let rejected = |reader: &ShardReader| {
        let get = reader.get(&key(3), None).map(drop);
        let many = reader.get_many(&[key(3)], None, usize::MAX).map(drop);
        let scan = scan_at_last_timestamp(reader).map(drop);
        assert!(matches!(get, Err(ReadError::Quarantined)), "{get:?}");
        assert!(matches!(many, Err(ReadError::Quarantined)), "{many:?}");
        assert!(scan.is_none());
    };
    rejected(&reader);
    // The replica stays a member of its group and applies entries.
    machine.apply(&puts(&mut leader, 5)).unwrap();
    engine.flush().unwrap();
    rejected(&reopened(engine.clone()).reader());
    assert_eq!(quarantine::marked(&*engine).unwrap(), [quarantined]);
    quarantine::unmark(&*engine, REPLICA).unwrap();
    assert_eq!(quarantine::marked(&*engine).unwrap(), []);
}
