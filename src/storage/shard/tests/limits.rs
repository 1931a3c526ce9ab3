//! Large entries and large deletes.

use super::*;

#[test]
fn many_large_entries_are_written_in_several_batches() {
    let engine = memory();
    let mut machine = seeded(engine.clone());
    let mut leader = Leader::new();
    let entries: Vec<LogEntry> = (0..20u8)
        .map(|number| {
            let put = Mutation::Put { key: key(number), value: vec![number; 1024 * 1024].into() };
            let write =
                leader.create_write(WriteKind::Keys { conditions: Vec::new(), operations: vec![put] });
            leader.command(vec![write]).0
        })
        .collect();
    let before = engine.unflushed();
    machine.apply(&entries).unwrap();
    // Every entry ends a batch, unless it is exactly at the limit.
    assert!((10..=20).contains(&(engine.unflushed() - before)));
    assert_eq!(machine.applied().position.unwrap().index, 21);
}

#[test]
fn deleting_many_large_values_takes_several_entries() {
    let mut machine = seeded(memory());
    let mut leader = Leader::new();
    for number in 0..250u64 {
        let operations = (0..10u64).map(|more| Mutation::Put {
            key: format!("{:04}", number * 10 + more).into(),
            value: vec![0; 5_000].into(),
        });
        let write =
            leader.create_write(WriteKind::Keys { conditions: Vec::new(), operations: operations.collect() });
        let (entry, _) = leader.command(vec![write]);
        machine.apply(&[entry]).unwrap();
    }
    let mut range = KeyRange::ALL;
    let (mut entries, mut removed) = (0, 0);
    loop {
        let limit = u32::MAX;
        let write = leader.create_write(WriteKind::Range { range: range.clone(), limit });
        let (entry, _) = leader.command(vec![write]);
        let answers = machine.apply(&[entry]).unwrap();
        let [WriteOutcome::Done { deleted, resume, .. }] = &outcomes(&answers[0])[..] else {
            panic!("the delete must succeed")
        };
        entries += 1;
        removed += deleted;
        match resume {
            Some(resume) => range.start = resume.clone(),
            None => break,
        }
    }
    assert_eq!(removed, 2_500);
    assert!(entries > 3, "{entries}");
}
