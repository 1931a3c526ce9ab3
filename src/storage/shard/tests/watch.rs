//! Reads of the next versions after a timestamp whose history is gone.

use super::*;
use crate::shard::ReadError;
use crate::shard::catch_up::CatchUps;

#[test]
fn only_an_unchanged_key_is_followed_from_below_the_history() {
    let engine = memory();
    let (mut machine, mut leader) = (seeded(engine.clone()), Leader::new());
    let mut put = |numbers: &[u8]| {
        leader.wall_ms += 2 * HISTORY_MS;
        let operations = numbers.iter().map(|number| Mutation::Put { key: key(*number), value: counted(0) });
        let write =
            leader.create_write(WriteKind::Keys { conditions: Vec::new(), operations: operations.collect() });
        let (entry, written) = leader.command(vec![write]);
        machine.apply(&[entry]).unwrap();
        written[0].1
    };
    let (first, _, last) = (put(&[1, 2, 3]), put(&[3]), put(&[2, 3]));
    // A restart loses the list of recent changes.
    let reader = reopened(engine).reader();
    let versions = |range: KeyRange| {
        let next = CatchUps::default().step(&reader, &range, first, 1 << 20)?.unwrap();
        Ok::<_, ReadError>(next.versions.iter().map(|one| one.version).collect::<Vec<_>>())
    };
    assert_eq!(versions(KeyRange::of_key(&key(1))).unwrap(), []);
    assert_eq!(versions(KeyRange::of_key(&key(2))).unwrap(), [last]);
    assert!(matches!(versions(KeyRange::of_key(&key(3))), Err(ReadError::TooOld { .. })));
    assert!(matches!(versions(KeyRange::ALL), Err(ReadError::TooOld { .. })));
}
