//! Checks whether ranges have changed, with the list of recent changes and without it.

use quorate_base::types::read::ReadRange;

use super::*;

#[test]
fn a_key_that_was_added_and_deleted_again_is_a_change() {
    let engine = memory();
    let mut machine = seeded(engine.clone());
    let mut leader = Leader::new();
    let listing = machine.reader();
    let mut apply = |pause_ms, operation| {
        leader.wall_ms += pause_ms;
        let write =
            leader.create_write(WriteKind::Keys { conditions: Vec::new(), operations: vec![operation] });
        let (entry, written) = leader.command(vec![write]);
        machine.apply(&[entry]).unwrap();
        written[0].1
    };
    let put = |number| Mutation::Put { key: key(number), value: counted(0) };
    let changed = |reader: &ShardReader, as_of| {
        let read =
            |start, end| ReadRange { range: KeyRange { start: key(start), end: Some(key(end)) }, as_of };
        reader.find_changed(&[read(1, 3), read(3, 5)]).unwrap()
    };

    let first = apply(1, put(1));
    apply(1, put(4));
    let deleted = apply(1, Mutation::Delete { key: key(4) });
    apply(1, put(5));
    // A restart loses the list of recent changes.
    for reader in [&listing, &reopened(engine.clone()).reader()] {
        assert_eq!([first, deleted].map(|as_of| changed(reader, as_of)), [Some(1), None]);
    }

    // The history of the read has ended, so only the list can tell.
    apply(2 * HISTORY_MS, put(5));
    assert_eq!(changed(&listing, deleted), None);
    assert_eq!(changed(&reopened(engine).reader(), deleted), Some(0));
}
