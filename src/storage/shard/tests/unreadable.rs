//! Records that cannot be decoded.

use super::*;

/// Overwrites a record with invalid bytes.
fn overwrite_with_invalid_bytes(reader: &ShardReader, engine_key: Vec<u8>) {
    let mut batch = Batch::default();
    batch.put(engine_key, vec![0xff; 9]);
    reader.engine().write(batch).unwrap();
}

#[test]
fn an_unreadable_record_quarantines_the_replica() {
    let mut writer = Writer::new();
    writer.run(10);
    let reader = writer.machine.reader();
    let engine = reader.engine();
    let slot = reader.row().slot_ranges[0].slot;
    let (start, end) = layout::family(slot, Family::History, &KeyRange::ALL);
    let (engine_key, _) = engine.scan(&start, &end, false).next().unwrap().unwrap();
    overwrite_with_invalid_bytes(&reader, engine_key.to_vec());
    writer.leader.wall_ms += 10 * HISTORY_MS;
    writer.run(10);
    while writer.machine.collect().unwrap() {}
    assert!(reader.is_quarantined());
    assert!(crate::shard::quarantine::is_marked(engine.as_ref(), REPLICA).unwrap());
    assert!(!writer.machine.collect().unwrap(), "a quarantined replica must not be collected");
}

/// With other replicas, from which it can be rebuilt, and without.
#[test]
fn a_write_that_reads_an_unreadable_record_is_skipped_completely() {
    for count in [3, 1] {
        let mut writer = Writer::new();
        let membership = Membership::of(&replicas(REPLICA.0)[..count]).encode();
        let entry = writer.leader.entry(Payload::Membership(membership));
        writer.machine.apply(&[entry]).unwrap();
        writer.run(10);
        let reader = writer.machine.reader();
        let value = |number| reader.get(&key(number), None).unwrap().value;
        let before = value(1);
        let slot = reader.row().slot_ranges[0].slot;
        overwrite_with_invalid_bytes(&reader, layout::newest(slot, &key(2)));

        let put = |number| Mutation::Put { key: key(number), value: counted(99) };
        let writes = [vec![put(1), put(2)], vec![put(3)]].map(|operations| {
            writer.leader.create_write(WriteKind::Keys { conditions: Vec::new(), operations })
        });
        let (entry, _) = writer.leader.command(writes.to_vec());
        let answers = writer.machine.apply(&[entry]).unwrap();
        let outcomes = outcomes(&answers[0]);
        assert_eq!(outcomes[0], WriteOutcome::Unreadable);
        assert!(matches!(outcomes[1], WriteOutcome::Done { .. }));

        let is_quarantined = count > 1;
        assert_eq!(reader.is_quarantined(), is_quarantined);
        if !is_quarantined {
            assert_eq!(value(1), before, "half of the write was applied");
            assert_ne!(value(3), before);
        }
    }
}
