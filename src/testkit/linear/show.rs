//! Formats requests and the reasons of violations as text. Pure.

use quorate_base::types::Timestamp;
use quorate_base::types::request::{
    KeyCondition, Mutation, ReadKind, Requirement, Versioned, WriteAnswer, WriteKind,
};

use crate::linear::call::{Call, Need};
use crate::linear::configuration::{Blocked, KeyState};
use crate::linear::part::Part;
use crate::linear::search::{DeadEnd, Obstacle};
use crate::observed::{Answer, Asked, Moment, Observed, show};

/// Maximum number of entries or operations shown per request.
const SHOWN_MAX: usize = 6;

/// Formats a request as one line: `client 3  12.403–12.417 ms  put a=x  → version 0.17`.
pub(super) fn line(observed: &Observed) -> String {
    let answer = answer(&observed.answer, |_| true);
    format!("{}  → {answer}", asked_line(observed))
}

/// Formats a request of an unordered part. Scans show only relevant keys.
pub(super) fn line_of(observed: &Observed, call: &Call, part: &Part) -> String {
    let matters = |key: &bytes::Bytes| {
        let at = part.names.keys.binary_search(key);
        at.is_ok_and(|at| call.needs.iter().any(|(needed, _)| *needed == at))
    };

    let mut text = answer(&observed.answer, matters);
    if let Answer::Scanned { .. } = observed.answer {
        let absent = call.needs.iter().filter(|(_, need)| *need == Need::Absent);
        for (key, _) in absent.take(SHOWN_MAX) {
            text.push_str(&format!(", {} absent", show(&part.names.keys[*key])));
        }
    }
    format!("{}  → {text}", asked_line(observed))
}

fn asked_line(observed: &Observed) -> String {
    let Observed { client, began, ended, .. } = observed;
    let until = match observed.answer {
        Answer::Unknown => "…".to_owned(),
        Answer::Found(..) | Answer::Scanned { .. } | Answer::Wrote(..) | Answer::Refused => {
            format!("–{}", milliseconds(*ended))
        }
    };
    let asked = asked(&observed.asked);
    format!("client {client}  {}{until} ms  {asked}", milliseconds(*began))
}

fn milliseconds(moment: Moment) -> String {
    format!("{}.{:03}", moment.0 / 1_000, moment.0 % 1_000)
}

/// Formats a request without its answer: `get a`, `put a=x, delete b`.
pub(super) fn asked(asked: &Asked) -> String {
    let from = |read: &ReadKind| match read {
        ReadKind::Linearizable => "",
        ReadKind::Follower => " from a follower",
        ReadKind::MaxStaleness(_) | ReadKind::After(_) | ReadKind::At(_) => " with a bound",
    };

    match asked {
        Asked::Get { key, read } => format!("get {}{}", show(key), from(read)),
        Asked::Scan { range, limit, reverse, read } => {
            let direction = if *reverse { " backwards" } else { "" };
            format!("scan {range}{direction} up to {limit}{}", from(read))
        }
        Asked::Write(write) => match &write.kind {
            WriteKind::Range { range, limit } => format!("delete {range} up to {limit}"),
            WriteKind::Keys { conditions, operations } => {
                let operations = list(operations.iter().map(operation));
                if conditions.is_empty() {
                    operations
                } else {
                    format!("{operations} if {}", list(conditions.iter().map(condition)))
                }
            }
            WriteKind::WithRanges { requirements, operations } => {
                let operations = list(operations.iter().map(operation));
                format!("{operations} if {}", list(requirements.iter().map(requirement)))
            }
        },
    }
}

fn operation(operation: &Mutation) -> String {
    match operation {
        Mutation::Put { key, value } | Mutation::PutWithTtl { key, value, .. } => {
            format!("put {}={}", show(key), show(value))
        }
        Mutation::Delete { key } => format!("delete {}", show(key)),
        Mutation::Add { key, amount } | Mutation::AddWithTtl { key, amount, .. } => {
            format!("add {amount} to {}", show(key))
        }
    }
}

fn requirement(requirement: &Requirement) -> String {
    match requirement {
        Requirement::Key(of_key) => condition(of_key),
        Requirement::NoOtherKeys(range) => format!("{range} has no other keys"),
    }
}

fn condition(condition: &KeyCondition) -> String {
    match condition {
        KeyCondition::Version { key, version: Timestamp::ZERO } => format!("{} is absent", show(key)),
        KeyCondition::Version { key, version } => format!("{} is at {version}", show(key)),
        KeyCondition::Value { key, value } => format!("{} is {}", show(key), show(value)),
        KeyCondition::Exists { key } => format!("{} exists", show(key)),
        KeyCondition::AtLeast { key, bound } => format!("{} is at least {bound}", show(key)),
        KeyCondition::AtMost { key, bound } => format!("{} is at most {bound}", show(key)),
    }
}

fn answer(answer: &Answer, matters: impl Fn(&bytes::Bytes) -> bool) -> String {
    match answer {
        Answer::Found(None, _) => "absent".to_owned(),
        Answer::Found(Some(found), _) => versioned(found),
        Answer::Scanned { entries, covered, .. } => {
            let shown = entries.iter().filter(|entry| matters(&entry.key));
            let shown = shown.map(|entry| format!("{}={}", show(&entry.key), versioned(&entry.versioned)));
            format!("of {} in {covered}: {}", entries.len(), list(shown))
        }
        Answer::Wrote(outcome, _) => wrote(outcome),
        Answer::Unknown => "unknown".to_owned(),
        Answer::Refused => "rejected".to_owned(),
    }
}

fn wrote(outcome: &WriteAnswer) -> String {
    match outcome {
        WriteAnswer::Done { version: Timestamp::ZERO, .. } => "done, nothing changed".to_owned(),
        WriteAnswer::Done { version, deleted: 0, .. } => format!("version {version}"),
        WriteAnswer::Done { version, deleted, resume, .. } => {
            let resume = resume.iter().map(|key| format!(", continues at {}", show(key)));
            format!("version {version}, {deleted} deleted{}", resume.collect::<String>())
        }
        WriteAnswer::ConditionFailed { condition, actual: Timestamp::ZERO } => {
            format!("condition {condition} failed: absent")
        }
        WriteAnswer::ConditionFailed { condition, actual } => {
            format!("condition {condition} failed: at {actual}")
        }
    }
}

fn versioned(versioned: &Versioned) -> String {
    format!("{} at {}", show(&versioned.value), versioned.version)
}

fn list(items: impl Iterator<Item = String>) -> String {
    let items: Vec<String> = items.collect();
    let more = items.len().saturating_sub(SHOWN_MAX);
    let shown = items[..items.len() - more].join(", ");
    match more {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// Explains why an order could not continue.
pub(super) fn dead_end(dead_end: &DeadEnd, part: &Part, history: &[Observed]) -> String {
    let order = if dead_end.order.is_empty() {
        "At the start".to_owned()
    } else {
        let placed = dead_end.order.iter().map(|number| call_name(*number, part, history));
        format!("After {}", list(placed))
    };

    let reasons: Vec<String> =
        dead_end.blocked.iter().map(|blocked| obstacle(blocked, part, history)).collect();
    format!("{order}: {}.", reasons.join("; "))
}

/// Explains why one call could not be placed.
fn obstacle(obstacle: &Obstacle, part: &Part, history: &[Observed]) -> String {
    let request = call_name(obstacle.number, part, history);

    match obstacle.blocked {
        Blocked::Unmet { key, need, state } => {
            let key = show(&part.names.keys[key]);
            let required = required_state(need, part);
            let state = key_state(state, part);
            format!("{request} observed {key} {required}, but it is {state}")
        }
        Blocked::Miscounted { counted, existing } => {
            format!("{request} counted {counted} keys, but {existing} exist")
        }
        Blocked::Overwrites { key, state } => {
            let key = show(&part.names.keys[key]);
            let readers = list(obstacle.readers.iter().map(|number| call_name(*number, part, history)));
            let state = key_state(state, part);
            format!("{request} would change {key}, but {readers} must still read it {state}")
        }
    }
}

/// Names a call in a sentence: `client 3's get a`.
fn call_name(number: usize, part: &Part, history: &[Observed]) -> String {
    let observed = &history[part.calls[number].source];
    format!("client {}'s {}", observed.client, asked(&observed.asked))
}

fn required_state(need: Need, part: &Part) -> String {
    match (need, need.slot().map(|slot| part.names.slots[slot as usize])) {
        (Need::Absent, _) => "absent".to_owned(),
        (_, Some(version)) => format!("at {version}"),
        (_, None) => "with another value".to_owned(),
    }
}

fn key_state(state: KeyState, part: &Part) -> String {
    match state {
        KeyState::Absent => "absent".to_owned(),
        KeyState::Known { slot, .. } => match part.names.slots.get(slot as usize) {
            Some(version) => format!("at {version}"),
            None => "at a version that no request returned".to_owned(),
        },
        KeyState::Undetermined { .. } => "at a version that no request has returned yet".to_owned(),
    }
}
