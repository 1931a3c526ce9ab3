//! Random runs. A shard must match the model, and replicas must be equal however they reached a position.

use super::*;

fn against_the_model(mut machine: ShardMachine, random_steps: &[RandomStep]) -> Result<(), TestCaseError> {
    let (mut leader, mut model) = (Leader::new(), Model::default());
    for step in random_steps {
        let (entry, writes_with_timestamps) = leader.step(*step, &model);
        let answers = machine.apply(&[entry]).unwrap();
        let row = machine.reader().row();
        check_answers(&mut model, &answers[0], &writes_with_timestamps, &row)?;
        collect_some(&mut machine, step.3 % 5);
        check_reads(&model, &machine.reader())?;
    }
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn answers_and_reads_match_the_model(random_steps in random_steps(60)) {
        against_the_model(seeded(memory()), &random_steps)?;
    }

    #[test]
    fn answers_and_reads_match_the_model_with_keys_in_two_slots(random_steps in random_steps(40)) {
        against_the_model(seeded_in_two_slots(memory()), &random_steps)?;
    }

    #[test]
    fn replicas_are_equal_after_batches_crashes_and_snapshots(
        random_steps in random_steps(60), hashes_per_range in prop::collection::vec(1..5usize, 60), begin in any::<u8>(), kept in 0..4usize
    ) {
        let (mut leader, model) = (Leader::new(), Model::default());
        let entries: Vec<LogEntry> = random_steps.iter().map(|step| leader.step(*step, &model).0).collect();

        // The first replica applies entry by entry and runs collection. A snapshot begins on the way.
        let mut first = seeded(memory());
        let mut answers = Vec::new();
        let begin = begin as usize % entries.len();
        let mut begun = None;
        for (number, entry) in entries.iter().enumerate() {
            if number == begin {
                begun = Some((first.snapshot().unwrap(), hash(&first)));
            }
            answers.extend(first.apply(std::slice::from_ref(entry)).unwrap());
            collect_some(&mut first, random_steps[number].3 % 6);
        }

        // The second replica applies batches, never collects, has its keys in two slots, and crashes.
        let engine = memory();
        let mut second = seeded_in_two_slots(engine.clone());
        engine.flush().unwrap();
        let mut answers_of_second = Vec::new();
        let mut rest = &entries[..];
        for batch_size in &hashes_per_range {
            let (now, later) = rest.split_at((*batch_size).min(rest.len()));
            answers_of_second.extend(second.apply(now).unwrap());
            rest = later;
        }
        answers_of_second.extend(second.apply(rest).unwrap());
        prop_assert_eq!(&answers, &answers_of_second);
        prop_assert_eq!(hash(&first), hash(&second));
        engine.crash(kept);
        let mut second = reopened(engine);
        let applied = second.applied().position.unwrap().index as usize - 1;
        second.apply(&entries[applied..]).unwrap();
        prop_assert_eq!(hash(&first), hash(&second));

        // The third replica starts from the snapshot, which is read long after it began.
        let (mut source, hash_then) = begun.unwrap();
        let mut third = seeded(memory());
        drain(&mut *source, &mut third).unwrap();
        prop_assert_eq!(hash(&third), hash_then);
        third.apply(&entries[begin..]).unwrap();
        prop_assert_eq!(hash(&third), hash(&first));
        while third.collect().unwrap() {}
        prop_assert_eq!(hash(&third), hash(&first));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn answers_and_reads_match_the_model_on_disk(random_steps in random_steps(50)) {
        let directory = tempfile::tempdir().unwrap();
        against_the_model(seeded(sled_in(&directory)), &random_steps)?;
    }
}
