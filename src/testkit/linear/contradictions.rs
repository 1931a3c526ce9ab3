//! Finds answers that are wrong in any order of the requests. Pure.
//!
//! These checks are fast and give specific messages. They also check what the search ignores: that versions
//! of a key rise.

use std::collections::{BTreeMap, HashMap};

use quorate_base::types::request::{
    Condition, KeyValue, Mutation, ReadKind, Versioned, Write, WriteAnswer, WriteKind,
};
use quorate_base::types::{Key, KeyRange, RequestId, Timestamp, Value};

use crate::linear::compile::{Effective, effective, last_of_each_key};
use crate::linear::show;
use crate::observed::{Answer, Asked, Moment, Observed, condition_at, value_left};

/// Merges requests with the same request id, which are attempts of the same write. The first final answer
/// counts. Records contradicting answers.
pub(super) fn one_per_id(history: &[Observed], contradictions: &mut Vec<String>) -> Vec<Observed> {
    let mut indexes: HashMap<RequestId, usize> = HashMap::new();
    let mut merged: Vec<Observed> = Vec::with_capacity(history.len());
    for observed in history {
        let Asked::Write(write) = &observed.asked else {
            merged.push(observed.clone());
            continue;
        };
        let Some(index) = indexes.get(&write.id) else {
            indexes.insert(write.id, merged.len());
            merged.push(observed.clone());
            continue;
        };
        let first = &mut merged[*index];
        if first.asked != observed.asked {
            contradictions
                .push(format!("two different writes with the same request id: {}", both(first, observed)));
        }
        match (outcome_of(first), outcome_of(observed)) {
            (Some(one), Some(other)) if one != other => {
                contradictions
                    .push(format!("two outcomes for the same request id: {}", both(first, observed)));
            }
            (Some(_), Some(_)) => first.ended = first.ended.min(observed.ended),
            (None, Some(_)) => {
                first.answer = observed.answer.clone();
                first.ended = observed.ended;
            }
            (Some(_) | None, None) => {}
        }
        first.began = first.began.min(observed.began);
    }
    merged
}

fn outcome_of(observed: &Observed) -> Option<&WriteAnswer> {
    match &observed.answer {
        Answer::Wrote(outcome, _) => Some(outcome),
        Answer::Found(..) | Answer::Scanned { .. } | Answer::Unknown | Answer::Refused => None,
    }
}

fn both(first: &Observed, second: &Observed) -> String {
    format!("{} / {}", show::line(first), show::line(second))
}

/// Records all contradictions between requests and answers.
pub(super) fn check(history: &[Observed], contradictions: &mut Vec<String>) {
    for observed in history {
        let message = alone(observed);
        contradictions.extend(message.map(|message| format!("{message}: {}", show::line(observed))));
    }
    check_unique_versions(history, contradictions);
    check_read_values(history, contradictions);
    check_rising_versions(history, contradictions);
}

/// Checks a request on its own.
pub(super) fn alone(observed: &Observed) -> Option<&'static str> {
    if observed.ended < observed.began {
        return Some("ended before it began");
    }
    match (&observed.asked, &observed.answer) {
        (_, Answer::Unknown | Answer::Refused) => None,
        (Asked::Get { .. }, Answer::Found(..)) => None,
        (Asked::Scan { range, limit, reverse, .. }, Answer::Scanned { entries, covered, .. }) => {
            scan(range, *limit, *reverse, entries, covered)
        }
        (Asked::Write(write), Answer::Wrote(outcome, _)) => wrote(write, outcome),
        (Asked::Get { .. } | Asked::Scan { .. } | Asked::Write(_), _) => {
            Some("the answer does not match the request")
        }
    }
}

fn scan(
    range: &KeyRange,
    limit: u32,
    reverse: bool,
    entries: &[KeyValue],
    covered: &KeyRange,
) -> Option<&'static str> {
    let begins = if reverse {
        covered.end == range.end || covered.is_empty()
    } else {
        covered.start == range.start || covered.is_empty()
    };
    let in_order = entries.windows(2).all(|pair| match reverse {
        true => pair[0].key > pair[1].key,
        false => pair[0].key < pair[1].key,
    });
    if entries.len() > limit as usize {
        Some("more entries than requested")
    } else if !range.covers(covered) || !begins {
        Some("covers keys that were not requested")
    } else if !entries.iter().all(|entry| covered.contains(&entry.key)) {
        Some("an entry outside of the covered range")
    } else if !in_order {
        Some("entries out of order")
    } else {
        None
    }
}

fn wrote(write: &Write, outcome: &WriteAnswer) -> Option<&'static str> {
    match (&write.kind, outcome) {
        (
            WriteKind::Keys { .. } | WriteKind::WithRanges { .. },
            WriteAnswer::Done { version, deleted, .. },
        ) => {
            let last = last_of_each_key(write.operations());
            let deletes = last.values().filter(|last| matches!(last, Mutation::Delete { .. }));
            let deletes = deletes.count();
            let changed = deletes < last.len() || *deleted > 0;
            if *deleted as usize > deletes {
                Some("more keys deleted than the request names")
            } else if changed != (*version != Timestamp::ZERO) {
                Some("the version does not match the effect")
            } else {
                None
            }
        }
        (WriteKind::Range { range, limit }, WriteAnswer::Done { version, deleted, .. }) => {
            if deleted > limit || (*deleted > 0 && range.is_empty()) {
                Some("more keys deleted than requested")
            } else if (*deleted > 0) != (*version != Timestamp::ZERO) {
                Some("the version does not match the effect")
            } else {
                None
            }
        }
        (
            WriteKind::Keys { .. } | WriteKind::WithRanges { .. },
            WriteAnswer::ConditionFailed { condition, actual },
        ) => match condition_at(write, *condition) {
            None if write.ranges().any(|(number, _)| number == *condition) => {
                (*actual == Timestamp::ZERO).then_some("a range failed without the version of a key")
            }
            None => Some("the reported condition does not exist"),
            Some(failed) => held(failed, *actual),
        },
        (WriteKind::Range { .. }, WriteAnswer::ConditionFailed { .. }) => {
            Some("a range delete has no condition that could fail")
        }
    }
}

/// Whether a condition held although the answer says that it failed.
fn held(condition: &Condition, actual: Timestamp) -> Option<&'static str> {
    let held = match condition {
        Condition::Version { version, .. } => actual == *version,
        Condition::Exists { .. } => actual != Timestamp::ZERO,
        Condition::Value { .. } => false,
    };
    held.then_some("the condition held, but was reported as failed")
}

/// The keys and values that a write puts.
pub(super) fn puts(observed: &Observed) -> impl Iterator<Item = (&Key, &Value)> {
    let operations = match &observed.asked {
        Asked::Write(write) => write.operations(),
        Asked::Get { .. } | Asked::Scan { .. } => &[],
    };
    let last = last_of_each_key(operations).into_values();
    last.filter_map(|operation| Some((operation.key(), value_left(operation)?)))
}

/// Finds versions that two writes of the same key reported as their own.
fn check_unique_versions(history: &[Observed], contradictions: &mut Vec<String>) {
    let mut made: HashMap<(&Key, Timestamp), &Observed> = HashMap::new();
    for observed in history {
        let Some(version) = made_version(observed) else {
            continue;
        };
        let Asked::Write(write) = &observed.asked else {
            continue;
        };
        for key in write.operations().iter().map(Mutation::key) {
            let before = made.insert((key, version), observed);
            if let Some(before) = before.filter(|before| !std::ptr::eq(*before, observed)) {
                contradictions
                    .push(format!("two writes reported the same version: {}", both(before, observed)));
                break;
            }
        }
    }
}

pub(super) fn made_version(observed: &Observed) -> Option<Timestamp> {
    match effective(&observed.answer) {
        Effective::Done { version, .. } => Some(version).filter(|version| *version != Timestamp::ZERO),
        Effective::Failed { .. } | Effective::Nothing | Effective::Unknown => None,
    }
}

/// The keys and versions that a read with this consistency returned.
pub(super) fn seen(observed: &Observed, kind: ReadKind) -> Vec<(&Key, &Versioned)> {
    match (&observed.asked, &observed.answer) {
        (Asked::Get { key, read }, Answer::Found(Some(found), _)) if *read == kind => {
            vec![(key, found)]
        }
        (Asked::Scan { read, .. }, Answer::Scanned { entries, .. }) if *read == kind => {
            let entries = entries.iter();
            entries.map(|entry| (&entry.key, &entry.versioned)).collect()
        }
        (Asked::Get { .. } | Asked::Scan { .. } | Asked::Write(_), _) => Vec::new(),
    }
}

/// All writes of each key and value.
pub(super) struct Writers<'h>(HashMap<(&'h Key, &'h Value), Vec<&'h Observed>>);

impl<'h> Writers<'h> {
    pub(super) fn of(history: &'h [Observed]) -> Writers<'h> {
        let mut writers: HashMap<_, Vec<&Observed>> = HashMap::new();
        for observed in history {
            for put in puts(observed) {
                writers.entry(put).or_default().push(observed);
            }
        }
        Writers(writers)
    }

    /// Checks a version that a read with this end time returned.
    pub(super) fn contradiction(&self, key: &Key, read: &Versioned, ended: Moment) -> Option<&'static str> {
        let Some(writers) = self.0.get(&(key, &read.value)) else {
            return Some("a value that was never written");
        };
        let happened = |observed: &&&Observed| match effective(&observed.answer) {
            Effective::Done { .. } | Effective::Unknown => true,
            Effective::Failed { .. } | Effective::Nothing => false,
        };
        let mut writers = writers.iter().filter(happened).peekable();
        if writers.peek().is_none() {
            return Some("the value of a write that did not take effect");
        }
        let mut writers = writers.filter(|observed| observed.began <= ended).peekable();
        if writers.peek().is_none() {
            return Some("a value that was written only later");
        }
        let may_have_made = |observed: &&Observed| match effective(&observed.answer) {
            Effective::Done { version, .. } => version == read.version,
            Effective::Unknown => true,
            Effective::Failed { .. } | Effective::Nothing => false,
        };
        let is_explained = writers.any(may_have_made);
        (!is_explained).then_some("a version that differs from the one reported for the write")
    }
}

fn check_read_values(history: &[Observed], contradictions: &mut Vec<String>) {
    let writers = Writers::of(history);
    for observed in history {
        for (key, read) in seen(observed, ReadKind::Linearizable) {
            let contradiction = writers.contradiction(key, read, observed.ended);
            contradictions
                .extend(contradiction.map(|message| format!("{message}: {}", show::line(observed))));
        }
    }
}

/// A version of a key that a request read or created.
struct ObservedVersion<'h> {
    version: Timestamp,
    made: bool,
    observed: &'h Observed,
}

/// Finds versions of a key that fall over time.
fn check_rising_versions(history: &[Observed], contradictions: &mut Vec<String>) {
    let mut keys: BTreeMap<&Key, Vec<ObservedVersion<'_>>> = BTreeMap::new();
    for observed in history {
        for (key, version, made) in observed_versions(observed) {
            let observed_version = ObservedVersion { version, made, observed };
            keys.entry(key).or_default().push(observed_version);
        }
    }
    for observed_versions in keys.values_mut() {
        observed_versions.sort_by_key(|observed_version| observed_version.observed.began);
        let mut ends: Vec<usize> = (0..observed_versions.len()).collect();
        ends.sort_by_key(|at| observed_versions[*at].observed.ended);
        let mut ends = ends.into_iter().peekable();
        let mut highest: Option<&ObservedVersion<'_>> = None;
        for observed_version in observed_versions.iter() {
            while let Some(at) =
                ends.next_if(|at| observed_versions[*at].observed.ended < observed_version.observed.began)
            {
                if highest.is_none_or(|highest| observed_versions[at].version > highest.version) {
                    highest = Some(&observed_versions[at]);
                }
            }
            let Some(before) = highest else {
                continue;
            };
            let falls = observed_version.version < before.version;
            if falls || (observed_version.made && observed_version.version == before.version) {
                let requests = both(before.observed, observed_version.observed);
                contradictions.push(format!("versions of a key do not rise over time: {requests}"));
                break;
            }
        }
    }
}

fn observed_versions(observed: &Observed) -> Vec<(&Key, Timestamp, bool)> {
    let read = seen(observed, ReadKind::Linearizable).into_iter();
    let mut found: Vec<_> = read.map(|(key, read)| (key, read.version, false)).collect();
    let Asked::Write(write) = &observed.asked else {
        return found;
    };
    match effective(&observed.answer) {
        Effective::Done { version, .. } if version != Timestamp::ZERO => {
            let puts = puts(observed).map(|(key, _)| (key, version, true));
            found.extend(puts);
            if let [Mutation::Delete { key }] = write.operations() {
                found.push((key, version, true));
            }
        }
        Effective::Failed { condition, actual } if actual != Timestamp::ZERO => {
            let failed = condition_at(write, condition);
            found.extend(failed.map(|failed| (failed.key(), actual, false)));
        }
        Effective::Done { .. } | Effective::Failed { .. } | Effective::Nothing | Effective::Unknown => {}
    }
    found
}
