//! Finds answers that are wrong in any order of the requests. Pure.
//!
//! These checks are fast and give specific messages. They also check what the search ignores: that versions
//! of a key rise.

use std::collections::{BTreeMap, HashMap};

use quorate_base::types::request::{KeyValue, Mutation, ReadKind, Versioned, Write, WriteAnswer, WriteKind};
use quorate_base::types::{Key, KeyRange, RequestId, Timestamp, Value};

use crate::linear::compile::{WriteResult, last_of_each_key, write_result};
use crate::linear::show;
use crate::observed::{Answer, Asked, Moment, Observed, condition_at, value_left};

/// Merges requests with the same request id, which are attempts of the same write. The first final answer
/// counts. Records contradicting answers.
pub(super) fn merge_attempts(history: &[Observed], contradictions: &mut Vec<String>) -> Vec<Observed> {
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
            contradictions.push(format!(
                "two different writes with the same request id: {}",
                show_both(first, observed)
            ));
        }
        match (outcome_of(first), outcome_of(observed)) {
            (Some(one), Some(other)) if one != other => {
                contradictions
                    .push(format!("two outcomes for the same request id: {}", show_both(first, observed)));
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

fn show_both(first: &Observed, second: &Observed) -> String {
    format!("{} / {}", show::line(first), show::line(second))
}

/// Records all contradictions between requests and answers.
pub(super) fn check(history: &[Observed], contradictions: &mut Vec<String>) {
    for observed in history {
        if let Some(message) = check_request(observed) {
            contradictions.push(format!("{message}: {}", show::line(observed)));
        }
    }

    check_unique_versions(history, contradictions);
    check_read_values(history, contradictions);
    check_rising_versions(history, contradictions);
}

/// Checks a request on its own. Returns what is wrong with its answer, if anything.
pub(super) fn check_request(observed: &Observed) -> Option<&'static str> {
    if observed.ended < observed.began {
        return Some("ended before it began");
    }
    match (&observed.asked, &observed.answer) {
        (_, Answer::Unknown | Answer::Refused) => None,
        (Asked::Get { .. }, Answer::Found(..)) => None,
        (Asked::Scan { range, limit, reverse, .. }, Answer::Scanned { entries, covered, .. }) => {
            check_scan(range, *limit, *reverse, entries, covered)
        }
        (Asked::Write(write), Answer::Wrote(outcome, _)) => check_write(write, outcome),
        (Asked::Get { .. } | Asked::Scan { .. } | Asked::Write(_), _) => {
            Some("the answer does not match the request")
        }
    }
}

fn check_scan(
    range: &KeyRange,
    limit: u32,
    reverse: bool,
    entries: &[KeyValue],
    covered: &KeyRange,
) -> Option<&'static str> {
    let starts_as_requested = if reverse {
        covered.end == range.end || covered.is_empty()
    } else {
        covered.start == range.start || covered.is_empty()
    };
    let in_order = entries
        .windows(2)
        .all(|pair| if reverse { pair[0].key > pair[1].key } else { pair[0].key < pair[1].key });

    if entries.len() > limit as usize {
        Some("more entries than requested")
    } else if !range.covers(covered) || !starts_as_requested {
        Some("covers keys that were not requested")
    } else if !entries.iter().all(|entry| covered.contains(&entry.key)) {
        Some("an entry outside of the covered range")
    } else if !in_order {
        Some("entries out of order")
    } else {
        None
    }
}

fn check_write(write: &Write, outcome: &WriteAnswer) -> Option<&'static str> {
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
        ) => check_failed_condition(write, *condition, *actual),
        (WriteKind::Range { .. }, WriteAnswer::ConditionFailed { .. }) => {
            Some("a range delete has no condition that could fail")
        }
    }
}

/// Checks an answer that says that the requirement with this number failed at the version `actual`.
fn check_failed_condition(write: &Write, number: u32, actual: Timestamp) -> Option<&'static str> {
    let Some(condition) = condition_at(write, number) else {
        let is_range = write.ranges().any(|(range_number, _)| range_number == number);
        if !is_range {
            return Some("the reported condition does not exist");
        }
        if actual == Timestamp::ZERO {
            return Some("a range failed without the version of a key");
        }
        return None;
    };

    if !condition.needs_value() && condition.holds(actual, None) {
        return Some("the condition held, but was reported as failed");
    }
    None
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
    let mut creators: HashMap<(&Key, Timestamp), &Observed> = HashMap::new();
    for observed in history {
        let Some(version) = created_version(observed) else {
            continue;
        };
        let Asked::Write(write) = &observed.asked else {
            continue;
        };

        for key in write.operations().iter().map(Mutation::key) {
            let before = creators.insert((key, version), observed);
            // One write may name a key twice.
            if let Some(before) = before
                && !std::ptr::eq(before, observed)
            {
                contradictions
                    .push(format!("two writes reported the same version: {}", show_both(before, observed)));
                break;
            }
        }
    }
}

pub(super) fn created_version(observed: &Observed) -> Option<Timestamp> {
    match write_result(&observed.answer) {
        WriteResult::Done { version, .. } => Some(version).filter(|version| *version != Timestamp::ZERO),
        WriteResult::Failed { .. } | WriteResult::Nothing | WriteResult::Unknown => None,
    }
}

/// The keys and versions that a read with this consistency returned.
pub(super) fn versions_read(observed: &Observed, kind: ReadKind) -> Vec<(&Key, &Versioned)> {
    match (&observed.asked, &observed.answer) {
        (Asked::Get { key, read }, Answer::Found(Some(found), _)) if *read == kind => {
            vec![(key, found)]
        }
        (Asked::Scan { read, .. }, Answer::Scanned { entries, .. }) if *read == kind => {
            entries.iter().map(|entry| (&entry.key, &entry.versioned)).collect()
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

        let may_have_happened = |observed: &&&Observed| match write_result(&observed.answer) {
            WriteResult::Done { .. } | WriteResult::Unknown => true,
            WriteResult::Failed { .. } | WriteResult::Nothing => false,
        };
        let mut writers = writers.iter().filter(may_have_happened).peekable();
        if writers.peek().is_none() {
            return Some("the value of a write that did not take effect");
        }

        let mut writers = writers.filter(|observed| observed.began <= ended).peekable();
        if writers.peek().is_none() {
            return Some("a value that was written only later");
        }

        let may_have_created = |observed: &&Observed| match write_result(&observed.answer) {
            WriteResult::Done { version, .. } => version == read.version,
            WriteResult::Unknown => true,
            WriteResult::Failed { .. } | WriteResult::Nothing => false,
        };
        if !writers.any(may_have_created) {
            return Some("a version that differs from the one reported for the write");
        }
        None
    }
}

/// Finds values and versions that linearizable reads returned, but that no write can explain.
fn check_read_values(history: &[Observed], contradictions: &mut Vec<String>) {
    let writers = Writers::of(history);
    for observed in history {
        for (key, read) in versions_read(observed, ReadKind::Linearizable) {
            if let Some(message) = writers.contradiction(key, read, observed.ended) {
                contradictions.push(format!("{message}: {}", show::line(observed)));
            }
        }
    }
}

/// A version of a key that a request read or created.
struct ObservedVersion<'h> {
    key: &'h Key,
    version: Timestamp,
    is_created: bool,
    observed: &'h Observed,
}

/// Finds versions of a key that fall over time.
fn check_rising_versions(history: &[Observed], contradictions: &mut Vec<String>) {
    let mut by_key: BTreeMap<&Key, Vec<ObservedVersion<'_>>> = BTreeMap::new();
    for version in history.iter().flat_map(observed_versions) {
        by_key.entry(version.key).or_default().push(version);
    }

    for versions in by_key.values_mut() {
        versions.sort_by_key(|version| version.observed.began);
        check_versions_of_key(versions, contradictions);
    }
}

/// Compares each version of one key with the highest version among the requests that ended before its request
/// began. Concurrent requests may have versions in any order. Records only the first contradiction.
fn check_versions_of_key(by_start: &[ObservedVersion<'_>], contradictions: &mut Vec<String>) {
    let mut by_end: Vec<&ObservedVersion<'_>> = by_start.iter().collect();
    by_end.sort_by_key(|version| version.observed.ended);
    let mut by_end = by_end.into_iter().peekable();

    let mut highest: Option<&ObservedVersion<'_>> = None;
    for current in by_start {
        while let Some(earlier) = by_end.next_if(|other| other.observed.ended < current.observed.began) {
            if highest.is_none_or(|highest| earlier.version > highest.version) {
                highest = Some(earlier);
            }
        }
        let Some(before) = highest else {
            continue;
        };

        // A read may return the same version again, but a write must create a higher one.
        let falls = current.version < before.version;
        if falls || (current.is_created && current.version == before.version) {
            let requests = show_both(before.observed, current.observed);
            contradictions.push(format!("versions of a key do not rise over time: {requests}"));
            return;
        }
    }
}

fn observed_versions(observed: &Observed) -> Vec<ObservedVersion<'_>> {
    let mut found = Vec::new();
    for (key, read) in versions_read(observed, ReadKind::Linearizable) {
        found.push(ObservedVersion { key, version: read.version, is_created: false, observed });
    }
    let Asked::Write(write) = &observed.asked else {
        return found;
    };

    match write_result(&observed.answer) {
        WriteResult::Done { version, .. } if version != Timestamp::ZERO => {
            for (key, _) in puts(observed) {
                found.push(ObservedVersion { key, version, is_created: true, observed });
            }
            if let [Mutation::Delete { key }] = write.operations() {
                found.push(ObservedVersion { key, version, is_created: true, observed });
            }
        }
        WriteResult::Failed { condition, actual } if actual != Timestamp::ZERO => {
            if let Some(failed) = condition_at(write, condition) {
                found.push(ObservedVersion {
                    key: failed.key(),
                    version: actual,
                    is_created: false,
                    observed,
                });
            }
        }
        WriteResult::Done { .. }
        | WriteResult::Failed { .. }
        | WriteResult::Nothing
        | WriteResult::Unknown => {}
    }
    found
}
