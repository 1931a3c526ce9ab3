//! New shards that take over the keys of a replica without a majority.

use super::*;
use crate::shard::ReadError;
use crate::shard::catch_up::CatchUps;
use crate::shard::command::Split;
use crate::shard::takeover::{NewShard, apply_within_range, take_over};

const NEW: ReplicaId = ReplicaId(50);
const NOW: Timestamp = Timestamp::from_wall(2_000);

fn put(leader: &mut Leader, number: u8) -> LogEntry {
    let operations = vec![Mutation::Put { key: key(number), value: "1".into() }];
    let write = leader.create_write(WriteKind::Keys { conditions: Vec::new(), operations });
    leader.command(vec![write]).0
}

fn split(leader: &mut Leader, conf: u64) -> LogEntry {
    leader.last = leader.last.plus(1);
    let header = Header { timestamp: leader.last, epoch: Epoch { conf, bounds: 1 }, ..Header::default() };
    let split = Split { at: key(2), child: ShardId(2), left: Size::default(), replicas: replicas(10) };
    leader.entry(Payload::Command(Command { header, body: Body::Split(split) }.encode()))
}

fn has(reader: &ShardReader, number: u8) -> bool {
    reader.get(&key(number), None).unwrap().value.into_option().is_some()
}

#[test]
fn the_log_is_applied_up_to_a_split_that_would_succeed() {
    let (mut machine, leader) = (seeded(memory()), &mut Leader::new());
    let entries = [put(leader, 1), split(leader, 0), put(leader, 2), split(leader, 1), put(leader, 0)];
    assert!(!apply_within_range(&mut machine, &entries).unwrap());
    assert_eq!([0, 1, 2].map(|number| has(&machine.reader(), number)), [false, true, true]);
    assert_eq!(machine.reader().descriptor().range, KeyRange::ALL);
}

#[test]
fn a_new_shard_has_its_part_of_the_keys_and_no_history() {
    let (engine, leader): (Arc<dyn Engine>, _) = (memory(), &mut Leader::new());
    let mut old = seeded(engine.clone());
    old.apply(&[put(leader, 1), put(leader, 3)]).unwrap();
    let (slots, row) = (old.reader().slots().clone(), old.reader().row());
    let (kept, given_up) = KeyRange::ALL.split_at(key(3)).unwrap();
    let replicas = vec![Replica { id: NEW, node: NODE }];
    let descriptor = ShardDescriptor { id: ShardId(9), range: kept, epoch: Epoch::default(), replicas };
    let shard = NewShard { descriptor, puts: vec![(key(2), "1".into())] };
    take_over(&*engine, &slots, (REPLICA, &row), &[shard], NOW).unwrap();

    assert_eq!(crate::shard::replicas(&*engine).unwrap(), [NEW]);
    assert_eq!(slots.clear_list().unwrap(), row.slot_ranges_in(&given_up));
    let reader = open_in(&engine, &slots, NEW).reader();
    assert!(has(&reader, 1) && has(&reader, 2));
    // This watcher may have received a version that only the lost replicas had.
    let watched =
        CatchUps::default().step(&reader, &KeyRange::of_key(&key(1)), leader.last.plus(1), usize::MAX);
    assert!(matches!(watched, Err(ReadError::TooOld { .. })), "{watched:?}");
    let compared = reader.next_range(&Key::new(), u64::MAX).unwrap().unwrap();
    reader.hash_range(&compared.requested).expect("replicas can be compared before the first write");
}
