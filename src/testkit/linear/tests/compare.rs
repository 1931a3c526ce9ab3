//! The checker and a simple checker that tries every order must agree on small histories. Some of the
//! histories are modified at random. Pure.

use quorate_base::env::rng::Seeded;
use quorate_base::types::Timestamp;
use quorate_base::types::request::{ReadKind, Versioned, WriteAnswer};

use crate::linear::contradictions::{check_request, created_version, puts, versions_read};
use crate::linear::sample::{Shape, sample};
use crate::linear::tests::brute_force;
use crate::linear::{CheckResult, Options, check};
use crate::observed::{Answer, Moment, Observed};

const HISTORIES: u64 = 6_000;

#[test]
fn the_checker_agrees_with_a_brute_force_checker() {
    let (mut linearizable, mut violated) = (0, 0);
    for seed in 0..HISTORIES {
        let mut randomness = Seeded::new(seed);
        let mut history = sample(&shape(&mut randomness), seed);
        let tampered = randomness.below(4) * (1 + randomness.below(2));
        for _ in 0..tampered {
            tamper(&mut history, &mut randomness);
        }
        if history.iter().any(|observed| check_request(observed).is_some()) {
            continue;
        }
        let expected = brute_force::is_linearizable(&history);
        assert!(
            expected || tampered > 0,
            "seed {seed}: the generated history is not linearizable\n{history:#?}"
        );
        match check(&history, &Options::default()) {
            CheckResult::Linearizable(_) => {
                assert!(expected, "seed {seed}: the checker missed a violation\n{history:#?}")
            }
            CheckResult::Inconclusive { .. } => {
                panic!("seed {seed}: the checker reached its limit\n{history:#?}")
            }
            CheckResult::Violated(violation) => {
                let ordered = violation.unordered_parts == 0;
                assert_eq!(ordered, expected, "seed {seed}\n{violation}\n{history:#?}");
                for unordered in &violation.unordered {
                    let part = &unordered.requests;
                    assert!(!brute_force::is_linearizable(part), "seed {seed}\n{violation}\n{history:#?}");
                }
            }
        }
        if expected { linearizable += 1 } else { violated += 1 }
    }
    assert!(
        linearizable > 2_000 && violated > 1_200,
        "{linearizable} linearizable and {violated} other histories"
    );
}

fn shape(randomness: &mut Seeded) -> Shape {
    let keys = 1 + (randomness.below(3) * randomness.below(2)) as usize;
    let mut some = |most: u64| randomness.below(2) * randomness.below(most);
    let mut shape = Shape {
        requests: 0,
        clients: 0,
        keys,
        values: some(3),
        unknown: some(600),
        wide: some(400),
        scans: some(300),
        range_deletes: some(200),
    };
    shape.requests = 3 + randomness.below(5) as usize;
    shape.clients = 1 + randomness.below(4) as u32;
    shape
}

/// Changes one request or its answer.
fn tamper(history: &mut [Observed], randomness: &mut Seeded) {
    let found = versions(history);
    let other = |randomness: &mut Seeded| {
        let at = randomness.below(found.len() as u64 + 1) as usize;
        found.get(at).cloned()
    };
    let is_read = |observed: &Observed| match observed.answer {
        Answer::Found(..) | Answer::Scanned { .. } => true,
        Answer::Wrote(..) | Answer::Unknown | Answer::Refused => false,
    };
    let mut number = randomness.below(history.len() as u64) as usize;
    let reads: Vec<usize> = (0..history.len()).filter(|n| is_read(&history[*n])).collect();
    if !reads.is_empty() && randomness.below(6) > 0 {
        number = reads[randomness.below(reads.len() as u64) as usize];
    }
    let observed = &mut history[number];
    match randomness.below(20) {
        0 => {
            let later = randomness.below(3_000);
            observed.began.0 += later;
            observed.ended.0 += later;
            return;
        }
        1 => {
            observed.ended = Moment(observed.ended.0.max(observed.began.0 + 1) - 1);
            return;
        }
        2 => {
            observed.began = Moment(observed.began.0.saturating_sub(1_000));
            return;
        }
        3 => {
            observed.answer = match randomness.below(2) {
                0 => Answer::Refused,
                _ => Answer::Unknown,
            };
            return;
        }
        _ => {}
    }
    match &mut observed.answer {
        Answer::Found(found, _) => {
            let before = found.clone();
            *found = other(randomness);
            if *found == before {
                *found = other(randomness);
            }
        }
        Answer::Scanned { entries, .. } => {
            let at = randomness.below(entries.len() as u64 + 1) as usize;
            match (entries.get_mut(at), other(randomness)) {
                (Some(entry), Some(other)) => entry.versioned = other,
                (Some(_), None) => drop(entries.remove(at)),
                (None, _) => {}
            }
        }
        Answer::Wrote(WriteAnswer::Done { version, deleted, .. }, _) => match randomness.below(4) {
            0 if *deleted > 1 => *deleted -= 1,
            1 if *deleted > 0 => *deleted += 1,
            _ if *version != Timestamp::ZERO => *version = Timestamp(1 + randomness.below(9)),
            _ => {}
        },
        Answer::Wrote(WriteAnswer::ConditionFailed { actual, .. }, _) => {
            *actual = Timestamp(randomness.below(9));
        }
        _ => {}
    }
}

/// All values and versions that were read or written.
fn versions(history: &[Observed]) -> Vec<Versioned> {
    let mut found = Vec::new();
    for observed in history {
        let read = versions_read(observed, ReadKind::Linearizable).into_iter();
        found.extend(read.map(|(_, versioned)| versioned.clone()));
        let Some(version) = created_version(observed) else {
            continue;
        };
        let written = puts(observed).map(|(_, value)| Versioned { value: value.clone(), version });
        found.extend(written);
    }
    found
}
