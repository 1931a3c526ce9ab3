//! Scans that skip the deleted keys which earlier scans have found.

use std::collections::BTreeSet;

use super::*;

struct Queue {
    machine: ShardMachine,
    leader: Leader,
}

impl Queue {
    fn new() -> Queue {
        Queue { machine: seeded(memory()), leader: Leader::new() }
    }

    fn write(&mut self, numbers: impl Iterator<Item = u8>, is_put: bool) -> Timestamp {
        let operations = numbers.map(|number| match is_put {
            true => Mutation::Put { key: key(number), value: Value::new() },
            false => Mutation::Delete { key: key(number) },
        });
        let kind = WriteKind::Keys { conditions: Vec::new(), operations: operations.collect() };
        let write = self.leader.create_write(kind);
        let (entry, written) = self.leader.command(vec![write]);
        self.machine.apply(&[entry]).unwrap();
        written[0].1
    }
}

fn scan_at(range: KeyRange, as_of: Timestamp, keys_max: u32, reverse: bool) -> Scan {
    let (read, snapshot) = (ReadKind::Follower, Some(ConsistentSnapshot::at(as_of)));
    Scan { range, keys_max, bytes_max: u32::MAX, reverse, keys_only: true, read, snapshot }
}

#[test]
fn the_next_job_of_a_queue_is_found_at_once_however_many_are_done() {
    for reverse in [false, true] {
        let mut queue = Queue::new();
        let mut last = queue.write(0..=u8::MAX, true);
        for job in (0..=u8::MAX).map(|done| if reverse { u8::MAX - done } else { done }) {
            let page = queue.machine.reader().scan_briefly(&scan_at(KeyRange::ALL, last, 1, reverse));
            assert_eq!(page.unwrap().value.items.first().map(|item| &item.key), Some(&key(job)));
            last = queue.write(job..=job, false);
        }
    }
}

proptest! {
    #[test]
    fn scans_find_the_keys_of_their_timestamp_whatever_was_skipped_before(
        steps in prop::collection::vec((0..6u8, 0..60u8, 0..40u8, any::<u16>()), 1..60),
    ) {
        let (mut queue, mut keys) = (Queue::new(), BTreeSet::from_iter(0..100));
        let mut states = vec![(queue.write(0..100, true), keys.clone())];
        for (kind, first, length, number) in steps {
            if kind < 3 {
                let (is_put, numbers) = if kind == 0 { (true, first..=first) } else { (false, first..=first + length) };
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
                let page = queue.machine.reader().scan(&scan_at(range, *as_of, 3, reverse)).unwrap().value;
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
