//! Parses histories from text, one request per line: `3 10-20 put a=x → 5`. Pure.
//!
//! ```text
//! CLIENT BEGIN-END REQUEST → ANSWER
//!
//! get a                 → x@5 | none | ?
//! follower get a        → x@5 | none | ?
//! scan a..d             → a=x@5 b=y@6 | nothing | ?        prefixes: `limit 2`, `reverse`, `follower`
//!                         suffix `to c`: the scan covers the range only up to there
//! put a=x delete b if a@5 b=y c a..d
//!                       → 5 | 5 deleted 1 | failed 0 at 7 | ? | refused
//! clear a..d limit 2    → 5 deleted 2 resume c | ?
//! ```
//! The condition `a@0` means that `a` is absent, `c` that it exists, and `a..d` that the range has no other
//! keys. `#7` after the times sets the request id.

use bytes::Bytes;

use quorate_base::types::request::{
    Answered, Condition, KeyValue, Mutation, ReadKind, Requirement, Versioned, Write, WriteAnswer, WriteKind,
};
use quorate_base::types::{KeyRange, ReplicaId, RequestId, ShardId, Timestamp};

use crate::observed::{Answer, Asked, Moment, Observed};

pub(super) fn history(text: &str) -> Vec<Observed> {
    let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
    (0..).zip(lines).map(|(number, line)| observed(line, number)).collect()
}

fn observed(line: &str, number: u64) -> Observed {
    let (request, answer) = line.split_once("→").unwrap_or_else(|| panic!("no answer: {line}"));
    let mut text_format: Vec<&str> = request.split_whitespace().collect();
    let client = text_format.remove(0).parse().expect("a client");
    let (began, ended) = text_format.remove(0).split_once('-').expect("times");
    let number = match text_format[0].strip_prefix('#') {
        None => number + 1_000,
        Some(id) => {
            text_format.remove(0);
            id.parse().expect("an id")
        }
    };
    let asked = asked(&text_format, number);
    let answer = answer_of(&asked, &answer.split_whitespace().collect::<Vec<_>>());
    Observed {
        client,
        asked,
        began: Moment(began.parse().expect("a begin")),
        ended: Moment(ended.parse().expect("an end")),
        answer,
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::from(text.to_owned())
}

fn version(text: &str) -> Timestamp {
    Timestamp(text.parse().unwrap_or_else(|_| panic!("no version: {text}")))
}

fn versioned(text: &str) -> Versioned {
    let (value, at) = text.split_once('@').expect("a value and its version");
    Versioned { value: bytes(value), version: version(at) }
}

fn range(text: &str) -> KeyRange {
    let (start, end) = text.split_once("..").expect("a range");
    KeyRange { start: bytes(start), end: (!end.is_empty()).then(|| bytes(end)) }
}

/// The word that follows `word`.
fn after<'w>(text_format: &[&'w str], word: &str) -> Option<&'w str> {
    let at = text_format.iter().position(|w| *w == word)?;
    text_format.get(at + 1).copied()
}

fn asked(text_format: &[&str], number: u64) -> Asked {
    let read = match text_format.contains(&"follower") {
        true => ReadKind::Follower,
        false => ReadKind::Linearizable,
    };
    let limit = after(text_format, "limit").map_or(1_000, |limit| limit.parse().expect("a limit"));
    let id = RequestId::new(number, [0; 10]);
    if let Some(key) = after(text_format, "get") {
        return Asked::Get { key: bytes(key), read };
    }
    if let Some(keys) = after(text_format, "scan") {
        return Asked::Scan { range: range(keys), limit, reverse: text_format.contains(&"reverse"), read };
    }
    let kind = match after(text_format, "clear") {
        Some(keys) => WriteKind::Range { range: range(keys), limit },
        None => keys_written(text_format),
    };
    Asked::Write(Write { id, kind })
}

fn keys_written(text_format: &[&str]) -> WriteKind {
    let mut groups = text_format.split(|word| *word == "if");
    let written = groups.next().expect("what is written");
    let conditions = groups.next().unwrap_or_default();
    let mut operations = Vec::new();
    let mut deletes = false;
    for word in written {
        match (*word, word.split_once('=')) {
            ("put", _) => deletes = false,
            ("delete", _) => deletes = true,
            (_, Some((key, value))) => {
                operations.push(Mutation::Put { key: bytes(key), value: bytes(value) })
            }
            (key, None) if deletes => operations.push(Mutation::Delete { key: bytes(key) }),
            (word, None) => panic!("what is {word}?"),
        }
    }
    WriteKind::of(conditions.iter().map(|word| requirement(word)).collect(), operations)
}

fn requirement(word: &str) -> Requirement {
    match word.contains("..") {
        true => Requirement::NoOtherKeys(range(word)),
        false => Requirement::Key(condition(word)),
    }
}

fn condition(word: &str) -> Condition {
    if let Some((key, at)) = word.split_once('@') {
        return Condition::Version { key: bytes(key), version: version(at) };
    }
    match word.split_once('=') {
        Some((key, value)) => Condition::Value { key: bytes(key), value: bytes(value) },
        None => Condition::Exists { key: bytes(word) },
    }
}

const ANSWERED: Answered = Answered {
    shard: ShardId(1),
    replica: ReplicaId(1),
    leader: true,
    timestamp: Timestamp::ZERO,
    as_of: Timestamp::ZERO,
};

fn answer_of(asked: &Asked, text_format: &[&str]) -> Answer {
    match text_format {
        ["?"] => return Answer::Unknown,
        ["refused"] => return Answer::Refused,
        _ => {}
    }
    match asked {
        Asked::Get { .. } => {
            let found = (text_format != ["none"]).then(|| versioned(text_format[0]));
            Answer::Found(found, ANSWERED)
        }
        Asked::Scan { range, .. } => scanned(range, text_format),
        Asked::Write(_) => Answer::Wrote(outcome(text_format), ANSWERED),
    }
}

fn scanned(range: &KeyRange, text_format: &[&str]) -> Answer {
    let shown = text_format.iter().filter_map(|word| word.split_once('='));
    let entries = shown.map(|(key, found)| KeyValue { key: bytes(key), versioned: versioned(found) });
    let end = after(text_format, "to").map(bytes);
    Answer::Scanned {
        entries: entries.collect(),
        covered: KeyRange { start: range.start.clone(), end: end.or(range.end.clone()) },
        answered: ANSWERED,
    }
}

fn outcome(text_format: &[&str]) -> WriteAnswer {
    if let ["failed", condition, "at", actual] = text_format {
        return WriteAnswer::ConditionFailed {
            condition: condition.parse().expect("a condition's number"),
            actual: version(actual),
        };
    }
    let deleted = after(text_format, "deleted").map_or(0, |count| count.parse().expect("a count"));
    WriteAnswer::done(version(text_format[0]), deleted, after(text_format, "resume").map(bytes))
}
