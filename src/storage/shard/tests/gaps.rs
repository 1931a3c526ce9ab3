//! Scans that skip the deleted keys which range deletions and earlier scans have found.

use std::collections::BTreeSet;

use quorate_base::types::transaction::{Attempt, Finish, Part, Prepare, Step};

use super::*;
use crate::shard::tests::model::scan_all;
use crate::shard::tests::split::{Run, put};

struct Queue {
    machine: ShardMachine,
    leader: Leader,
    /// The entries of the next batch.
    entries: Vec<LogEntry>,
}

impl Queue {
    fn new() -> Queue {
        Queue { machine: seeded(memory()), leader: Leader::new(), entries: Vec::new() }
    }

    fn write(&mut self, numbers: impl Iterator<Item = u8>, is_put: bool) -> Timestamp {
        let operations = numbers.map(|number| match is_put {
            true => Mutation::Put { key: key(number), value: Value::new() },
            false => Mutation::Delete { key: key(number) },
        });
        self.append(WriteKind::Keys { conditions: Vec::new(), operations: operations.collect() })
    }

    fn append(&mut self, kind: WriteKind) -> Timestamp {
        let write = self.leader.create_write(kind);
        let (entry, written) = self.leader.command(vec![write]);
        self.entries.push(entry);
        written[0].1
    }

    /// Applies the appended entries in one batch.
    fn applied(&mut self) -> ShardReader {
        self.machine.apply(&std::mem::take(&mut self.entries)).unwrap();
        self.machine.reader()
    }
}

pub(super) fn scan_at(range: KeyRange, as_of: Timestamp, keys_max: u32, reverse: bool) -> Scan {
    let (read, snapshot) = (ReadKind::Follower, Some(ConsistentSnapshot::at(as_of)));
    Scan {
        range,
        keys_max,
        bytes_max: u32::MAX,
        reverse,
        keys_only: true,
        read,
        snapshot,
        moment: ScanMoment::PerShard,
        skips_etcd: false,
    }
}

#[test]
fn the_next_job_of_a_queue_is_found_at_once_however_many_are_done() {
    for reverse in [false, true] {
        let mut queue = Queue::new();
        let mut last = queue.write(0..=u8::MAX, true);
        for job in (0..=u8::MAX).map(|done| if reverse { u8::MAX - done } else { done }) {
            let page = queue.applied().try_scan(&scan_at(KeyRange::ALL, last, 1, reverse)).unwrap();
            assert_eq!(page.unwrap().value.items.first().map(|item| &item.key), Some(&key(job)));
            last = queue.write(job..=job, false);
        }
    }
}

/// Applies one step of a write to several shards, and returns its timestamp.
fn apply_step(run: &mut Run, step: Step) -> Timestamp {
    let timestamp = run.leader.timestamp(1);
    run.node.apply(REPLICA, Header { timestamp, ..Header::default() }, Body::Steps(vec![step]));
    timestamp
}

fn delete_all(run: &mut Run) {
    let write = run.leader.create_write(WriteKind::Range { range: KeyRange::ALL, limit: 10 });
    run.writes(REPLICA, write);
}

fn scanned_keys(run: &Run) -> Vec<Key> {
    let reader = run.node.machines[&REPLICA].reader();
    scan_all(&reader, reader.last_timestamp(), false).into_iter().map(|(key, ..)| key).collect()
}

#[test]
fn a_deletion_hides_neither_an_undecided_write_nor_the_keys_behind_it() {
    let mut run = Run::new(memory());
    delete_all(&mut run);
    let write = run.leader.create_write(put(key(3), b"behind"));
    let (attempt, request) = (Attempt { shard: ShardId(2), term: 1, number: 1 }, write.id);
    run.writes(REPLICA, write);
    let operations = vec![Mutation::Put { key: key(2), value: Value::new() }];
    let part = Part { conditions: Vec::new(), operations };
    let prepared = apply_step(&mut run, Step::Prepare(Prepare { attempt, first_key: key(9), request, part }));
    delete_all(&mut run);
    let committed = Some(prepared.plus(1));
    apply_step(&mut run, Step::Finish(Finish { attempt, range: KeyRange::ALL, committed }));
    assert_eq!(scanned_keys(&run), [key(2), key(3)]);
}

#[test]
fn gaps_from_before_a_cancelled_merge_hide_no_key() {
    let mut run = Run::new(memory());
    delete_all(&mut run);
    run.node.split(&mut run.leader, REPLICA, key(3));
    let (left, right) = run.neighbours(&key(0)).unwrap();
    let attempt = run.prepare(left, right);
    run.freeze(right, attempt);
    run.give_up(left, right, attempt);
    let write = run.leader.create_write(put(key(4), b"new"));
    run.writes(right, write);
    // The replica is opened again while the gaps of its freeze are still kept.
    run.node.machines.insert(right, open_in(&run.node.engine, &run.node.slots, right));
    let attempt = run.prepare(left, right);
    let absorb = run.freeze(right, attempt);
    run.absorb(left, absorb);
    assert_eq!(scanned_keys(&run), [key(4)]);
}

proptest! {
    #[test]
    fn scans_find_the_keys_of_their_timestamp_whatever_was_skipped_before(
        steps in prop::collection::vec((0..9u8, 0..60u8, 0..40u8, any::<u16>()), 1..60),
    ) {
        let (mut queue, mut keys) = (Queue::new(), BTreeSet::from_iter(0..100));
        let mut states = vec![(queue.write(0..100, true), keys.clone())];
        for (kind, first, length, number) in steps {
            if kind > 6 {
                let (end, limit) = (first + length + 1, number % 30 + 1);
                let deleted: Vec<u8> = keys.range(first..end).take(limit.into()).copied().collect();
                keys.retain(|known| !deleted.contains(known));
                let range = KeyRange { start: key(first), end: Some(key(end)) };
                states.push((queue.append(WriteKind::Range { range, limit: limit.into() }), keys.clone()));
                continue;
            }
            if kind < 3 {
                let (is_put, numbers) = if kind < 2 { (true, first..=first) } else { (false, first..=first + length) };
                keys.retain(|known| !numbers.contains(known));
                keys.extend(numbers.clone().filter(|_| is_put));
                states.push((queue.write(numbers, is_put), keys.clone()));
                continue;
            }
            let (as_of, state) = &states[if kind == 3 { usize::from(number) % states.len() } else { states.len() - 1 }];
            let range = KeyRange { start: key(first), end: (length > 9).then(|| key(first + length)) };
            let mut expected: Vec<Key> = state.iter().map(|number| key(*number)).filter(|key| range.contains(key)).collect();
            let (mut found, mut rest, reverse) = (Vec::new(), Some(range), number % 2 == 0);
            while let Some(range) = rest {
                let page = queue.applied().scan(&scan_at(range, *as_of, 3, reverse)).unwrap().value;
                found.extend(page.items.into_iter().map(|item| item.key));
                rest = page.rest;
            }
            if reverse {
                expected.reverse();
            }
            prop_assert_eq!(found, expected);
        }
    }
}
