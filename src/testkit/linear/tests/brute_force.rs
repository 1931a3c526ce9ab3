//! A simple checker that tries every order. Pure.

use std::collections::BTreeMap;

use quorate_base::types::request::{KeyCondition, Mutation, Requirement, Write, WriteAnswer, WriteKind};
use quorate_base::types::{Key, Timestamp, Value};

use crate::observed::{Answer, Asked, Observed, value_left};

/// A version: reported by an answer, or the version of the unknown write with this index.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Version {
    Reported(Timestamp),
    OfUnknownWrite(usize),
}

type Map = BTreeMap<Key, (Value, Version)>;

/// Whether an order of the requests explains all answers.
pub(super) fn is_linearizable(history: &[Observed]) -> bool {
    extends(history, &mut vec![false; history.len()], &Map::new())
}

fn is_unknown(observed: &Observed) -> bool {
    observed.answer == Answer::Unknown
}

fn extends(history: &[Observed], done: &mut Vec<bool>, map: &Map) -> bool {
    let must = (0..history.len()).filter(|n| !done[*n] && !is_unknown(&history[*n]));
    let must: Vec<usize> = must.filter(|n| history[*n].answer != Answer::Refused).collect();
    let Some(first_end) = must.iter().map(|n| history[*n].ended).min() else {
        return true;
    };
    for number in 0..history.len() {
        let observed = &history[number];
        if done[number] || observed.began > first_end || observed.answer == Answer::Refused {
            continue;
        }
        done[number] = true;
        let follow = after(history, number, map);
        if follow.iter().any(|map| extends(history, done, map)) {
            return true;
        }
        done[number] = false;
    }
    false
}

/// The possible maps after a request. Empty if the request cannot be next.
fn after(history: &[Observed], number: usize, map: &Map) -> Vec<Map> {
    let observed = &history[number];
    let mut map = map.clone();
    let is_right = match (&observed.asked, &observed.answer) {
        (_, Answer::Unknown) => return after_unknown(history, number, &map),
        (Asked::Get { key, .. }, Answer::Found(None, _)) => !map.contains_key(key),
        (Asked::Get { key, .. }, Answer::Found(Some(found), _)) => {
            holds_value(&map, key, &found.value) && is_at(history, &mut map, key, found.version)
        }
        (Asked::Scan { .. }, Answer::Scanned { entries, covered, .. }) => {
            map.keys().filter(|key| covered.contains(key)).count() == entries.len()
                && entries.iter().all(|entry| {
                    holds_value(&map, &entry.key, &entry.versioned.value)
                        && is_at(history, &mut map, &entry.key, entry.versioned.version)
                })
        }
        (Asked::Write(write), Answer::Wrote(outcome, _)) => match (&write.kind, outcome) {
            (
                WriteKind::Keys { .. } | WriteKind::WithRanges { .. },
                WriteAnswer::Done { version, deleted, .. },
            ) => {
                all_hold(history, &mut map, write)
                    && operate(&mut map, write.operations(), Version::Reported(*version)) == *deleted
            }
            (WriteKind::Keys { conditions, .. }, WriteAnswer::ConditionFailed { condition, actual }) => {
                let number = *condition as usize;
                let before = &conditions[..number];
                let failed = &conditions[number];
                before.iter().all(|c| condition_holds(history, &mut map, c))
                    && is_at(history, &mut map, failed.key(), *actual)
                    && !condition_holds(history, &mut map, failed)
            }
            (
                WriteKind::WithRanges { requirements, .. },
                WriteAnswer::ConditionFailed { condition, actual },
            ) => match &requirements[*condition as usize] {
                Requirement::Key(failed) => {
                    is_at(history, &mut map, failed.key(), *actual)
                        && !condition_holds(history, &mut map, failed)
                }
                Requirement::NoOtherKeys(_) => true,
            },
            (WriteKind::Range { range, .. }, WriteAnswer::Done { deleted, resume, .. }) => {
                let before = map.len();
                map.retain(|key, _| {
                    !range.contains(key) || resume.as_ref().is_some_and(|resume| key >= resume)
                });
                before - map.len() == *deleted as usize
            }
            other => panic!("not supported: {other:?}"),
        },
        other => panic!("not supported: {other:?}"),
    };
    if is_right { vec![map] } else { Vec::new() }
}

fn after_unknown(history: &[Observed], number: usize, map: &Map) -> Vec<Map> {
    let Asked::Write(write) = &history[number].asked else {
        return Vec::new();
    };
    let mut map = map.clone();
    match &write.kind {
        WriteKind::Keys { operations, .. } | WriteKind::WithRanges { operations, .. } => {
            if !all_hold(history, &mut map, write) {
                return Vec::new();
            }
            operate(&mut map, operations, Version::OfUnknownWrite(number));
            vec![map]
        }
        WriteKind::Range { range, limit } => {
            let there: Vec<Key> = map.keys().filter(|key| range.contains(key)).cloned().collect();
            let mut maps = Vec::new();
            for key in there.iter().take(*limit as usize) {
                map.remove(key);
                maps.push(map.clone());
            }
            maps
        }
    }
}

fn holds_value(map: &Map, key: &Key, value: &Value) -> bool {
    map.get(key).is_some_and(|(held, _)| held == value)
}

/// Whether a key has a version; `ZERO` means absent. This determines the version of an unknown write.
fn is_at(history: &[Observed], map: &mut Map, key: &Key, version: Timestamp) -> bool {
    match map.get(key).map(|(_, timestamp)| *timestamp) {
        None => version == Timestamp::ZERO,
        Some(Version::Reported(reported)) => reported == version,
        Some(Version::OfUnknownWrite(_)) if version == Timestamp::ZERO => false,
        Some(Version::OfUnknownWrite(writer)) => {
            let mut free = true;
            for (key, (_, timestamp)) in
                map.iter_mut().filter(|(_, (_, timestamp))| *timestamp == Version::OfUnknownWrite(writer))
            {
                free &= !was_told(history, key, version);
                *timestamp = Version::Reported(version);
            }
            free
        }
    }
}

/// Whether a write of the key reported this version as its own.
fn was_told(history: &[Observed], key: &Key, version: Timestamp) -> bool {
    history.iter().any(|observed| match (&observed.asked, &observed.answer) {
        (Asked::Write(write), Answer::Wrote(WriteAnswer::Done { version: reported, .. }, _)) => {
            let last = write.operations().iter().rfind(|operation| operation.key() == key);
            *reported == version && matches!(last, Some(Mutation::Put { .. }))
        }
        _ => false,
    })
}

fn all_hold(history: &[Observed], map: &mut Map, write: &Write) -> bool {
    let is_named = |key: &Key| write.conditions().any(|(_, condition)| condition.key() == key);
    write.ranges().all(|(_, range)| map.keys().all(|key| !range.contains(key) || is_named(key)))
        && write.conditions().all(|(_, condition)| condition_holds(history, map, condition))
}

fn condition_holds(history: &[Observed], map: &mut Map, condition: &KeyCondition) -> bool {
    match condition {
        KeyCondition::Version { key, version } => is_at(history, map, key, *version),
        KeyCondition::Value { key, value } => holds_value(map, key, value),
        KeyCondition::Exists { key } => map.contains_key(key),
        KeyCondition::AtLeast { .. } | KeyCondition::AtMost { .. } => unreachable!("no sample has numbers"),
    }
}

/// Applies operations. Returns the number of deleted keys.
fn operate(map: &mut Map, operations: &[Mutation], version: Version) -> u32 {
    let last: BTreeMap<&Key, &Mutation> = operations.iter().map(|o| (o.key(), o)).collect();
    let mut deleted = 0;
    for (key, operation) in last {
        match value_left(operation) {
            Some(value) => {
                map.insert(key.clone(), (value.clone(), version));
            }
            None => deleted += u32::from(map.remove(key).is_some()),
        }
    }
    deleted
}
