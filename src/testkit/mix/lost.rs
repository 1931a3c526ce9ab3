//! Counts acknowledged writes that are missing after a run, without the linearizability checker. Pure.
//!
//! Versions of a key rise in the order of its writes. A register must therefore hold the acknowledged write
//! with the highest version, unless a write with an unknown outcome followed it. A counter must be at least
//! the number of acknowledged increments, and a list or set must contain every acknowledged element. Keys for
//! which this cannot be decided are counted separately.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::types::request::{Mutation, Versioned, WriteAnswer, WriteKind};
use quorate_base::types::{Key, KeyRange, Timestamp, Value};

use crate::mix::layout::{Kind, Layout, elements, number_in};
use crate::observed::{Answer, Asked, Observed, show, value_left};

/// Comparison of the final reads with the acknowledged writes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Lost {
    /// Keys that could be checked.
    pub checked: usize,
    /// Keys that could not be checked: a write with an unknown outcome explains their value, or the final
    /// read failed.
    pub undecided: usize,
    /// Missing writes, and also values and increments that no client requested.
    pub writes: u64,
    /// One message for each key with missing writes.
    pub details: Vec<String>,
}

/// Compares the final reads with the acknowledged writes.
pub fn lost(history: &[Observed], finals: &[Observed], layout: &Layout) -> Lost {
    let writes = Writes::of(history);
    let mut lost = Lost::default();
    for read in finals {
        let Asked::Get { key, .. } = &read.asked else {
            continue;
        };
        let Answer::Found(found, _) = &read.answer else {
            lost.undecided += 1;
            continue;
        };
        let kind = layout.kind_of(key).unwrap_or(Kind::Register);
        match writes.check(kind, key, found.as_ref()) {
            KeyResult::Kept => lost.checked += 1,
            KeyResult::Undecided => lost.undecided += 1,
            KeyResult::Missing { writes, detail } => {
                lost.checked += 1;
                lost.writes += writes;
                lost.details.push(format!("{}: {detail}", show(key)));
            }
        }
    }
    lost
}

enum KeyResult {
    Kept,
    Undecided,
    Missing { writes: u64, detail: String },
}

fn missing(writes: u64, detail: String) -> KeyResult {
    KeyResult::Missing { writes, detail }
}

/// The writes of one key, according to their answers.
#[derive(Default)]
struct KeyWrites {
    /// The acknowledged write with the highest version and its value. `None`: a delete.
    last: Option<(Timestamp, Option<Value>)>,
    /// The values of writes with an unknown outcome. `None`: a delete.
    unknown: Vec<Option<Value>>,
    acknowledged: Vec<Value>,
}

#[derive(Default)]
struct Writes {
    keys: BTreeMap<Key, KeyWrites>,
    /// Deleted ranges with the timestamps of their deletion.
    removed: Vec<(Timestamp, KeyRange)>,
    /// Ranges whose deletion has an unknown outcome.
    maybe_removed: Vec<KeyRange>,
}

impl Writes {
    fn of(history: &[Observed]) -> Writes {
        let mut writes = Writes::default();
        for observed in history {
            let Asked::Write(write) = &observed.asked else {
                continue;
            };
            match &write.kind {
                WriteKind::Keys { operations, .. } | WriteKind::WithRanges { operations, .. } => {
                    writes.take_keys(operations, &observed.answer)
                }
                WriteKind::Range { range, .. } => writes.take_range(range, &observed.answer),
            }
        }
        writes
    }

    fn take_keys(&mut self, operations: &[Mutation], answer: &Answer) {
        for operation in operations {
            let (key, leaves) = (operation.key(), value_left(operation).cloned());
            let key_writes = self.keys.entry(key.clone()).or_default();
            match answer {
                Answer::Wrote(WriteAnswer::Done { version, .. }, _) => {
                    key_writes.acknowledged.extend(leaves.clone());
                    let newer = key_writes.last.as_ref().is_none_or(|(last, _)| last < version);
                    // A delete of an absent key changes nothing and has no version.
                    if newer && *version > Timestamp::ZERO {
                        key_writes.last = Some((*version, leaves));
                    }
                }
                Answer::Unknown => key_writes.unknown.push(leaves),
                Answer::Wrote(..) | Answer::Refused | Answer::Found(..) | Answer::Scanned { .. } => {}
            }
        }
    }

    fn take_range(&mut self, range: &KeyRange, answer: &Answer) {
        match answer {
            Answer::Wrote(WriteAnswer::Done { version, resume, .. }, _) => {
                let mut removed = range.clone();
                removed.end = resume.clone().or(removed.end);
                self.removed.push((*version, removed));
            }
            Answer::Unknown => self.maybe_removed.push(range.clone()),
            Answer::Wrote(..) | Answer::Refused | Answer::Found(..) | Answer::Scanned { .. } => {}
        }
    }

    fn check(&self, kind: Kind, key: &Key, found: Option<&Versioned>) -> KeyResult {
        let nothing = KeyWrites::default();
        let key_writes = self.keys.get(key).unwrap_or(&nothing);
        match kind {
            Kind::Register | Kind::Pair | Kind::Span => self.check_register(key, key_writes, found),
            Kind::Counter => check_counter(key_writes, found),
            Kind::List | Kind::Set => check_elements(key_writes, found),
        }
    }

    fn check_register(&self, key: &Key, key_writes: &KeyWrites, found: Option<&Versioned>) -> KeyResult {
        let removed = self.removed.iter();
        let removed = removed.filter(|(_, range)| range.contains(key));
        let removed = removed.map(|(version, _)| (*version, None)).max();
        let last = key_writes.last.clone().max(removed);
        let Some((timestamp, left)) = last else {
            return match found {
                None => KeyResult::Kept,
                Some(_) if key_writes.unknown.is_empty() => {
                    missing(1, "exists, but no client wrote it".to_owned())
                }
                Some(_) => KeyResult::Undecided,
            };
        };
        match found {
            Some(found) if found.version > timestamp => {
                if key_writes.unknown.contains(&Some(found.value.clone())) {
                    return KeyResult::Undecided;
                }
                let value = show(&found.value);
                missing(1, format!("holds {value}, which no client wrote at or after {timestamp}"))
            }
            Some(found) if Some(&found.value) == left.as_ref() && found.version == timestamp => {
                KeyResult::Kept
            }
            Some(found) => {
                let (value, version) = (show(&found.value), found.version);
                let left = left.map_or("nothing".to_owned(), |left| show(&left));
                missing(1, format!("holds {value} of {version}; {left} was acknowledged at {timestamp}"))
            }
            None if left.is_none() => KeyResult::Kept,
            None if self.may_be_removed(key, key_writes) => KeyResult::Undecided,
            None => {
                let left = left.map_or("nothing".to_owned(), |left| show(&left));
                missing(1, format!("is absent; {left} was acknowledged at {timestamp}"))
            }
        }
    }

    fn may_be_removed(&self, key: &Key, key_writes: &KeyWrites) -> bool {
        let mut ranges = self.maybe_removed.iter();
        key_writes.unknown.contains(&None) || ranges.any(|range| range.contains(key))
    }
}

fn check_counter(key_writes: &KeyWrites, found: Option<&Versioned>) -> KeyResult {
    let acknowledged = key_writes.acknowledged.len() as u64;
    let most = acknowledged + key_writes.unknown.len() as u64;
    match number_in(found.map(|found| &found.value)) {
        None => missing(acknowledged.max(1), "holds no number".to_owned()),
        Some(number) if number < acknowledged => missing(
            acknowledged - number,
            format!("is {number}, but {acknowledged} increments were acknowledged"),
        ),
        Some(number) if number > most => {
            missing(number - most, format!("is {number}, but only {most} increments were requested"))
        }
        Some(_) => KeyResult::Kept,
    }
}

fn check_elements(key_writes: &KeyWrites, found: Option<&Versioned>) -> KeyResult {
    let there: BTreeSet<&[u8]> = elements(found.map(|found| &found.value)).into_iter().collect();
    let acknowledged = key_writes.acknowledged.iter();
    let acknowledged = acknowledged.flat_map(|value| elements(Some(value)));
    let missed: BTreeSet<&[u8]> = acknowledged.filter(|element| !there.contains(element)).collect();
    let Some(first) = missed.first() else {
        return KeyResult::Kept;
    };
    let detail =
        format!("{} acknowledged elements are missing, for example {}", missed.len(), first.escape_ascii());
    missing(missed.len() as u64, detail)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::mix::model::ANSWERED;
    use crate::observed::Moment;
    use quorate_base::types::RequestId;
    use quorate_base::types::request::{ReadKind, Write};

    fn bytes(text: &str) -> Bytes {
        Bytes::copy_from_slice(text.as_bytes())
    }

    fn observed(asked: Asked, answer: Answer) -> Observed {
        Observed { client: 0, asked, began: Moment(0), ended: Moment(1), answer }
    }

    /// Parses a write: `k=v@7` was acknowledged at 7, `k=v?` has an unknown outcome, `k@7` and `k?` are
    /// deletes.
    fn write(text: &str) -> Observed {
        let unknown = text.strip_suffix('?');
        let (what, version) = match unknown {
            Some(what) => (what, 0),
            None => {
                let (what, version) = text.rsplit_once('@').unwrap();
                (what, version.parse().unwrap())
            }
        };
        let operation = match what.split_once('=') {
            Some((key, value)) => Mutation::Put { key: bytes(key), value: bytes(value) },
            None => Mutation::Delete { key: bytes(what) },
        };
        let kind = WriteKind::Keys { conditions: Vec::new(), operations: vec![operation] };
        let answer = match unknown {
            Some(_) => Answer::Unknown,
            None => done(version, None),
        };
        let id = RequestId::new(1, [0; 10]);
        observed(Asked::Write(Write { id, kind }), answer)
    }

    fn done(version: u64, resume: Option<&str>) -> Answer {
        let outcome = WriteAnswer::done(Timestamp(version), 0, resume.map(bytes));
        Answer::Wrote(outcome, ANSWERED)
    }

    /// Parses a final read: `k=v@7`, or `k` if the key is absent.
    fn read(text: &str) -> Observed {
        let (key, found) = match text.split_once('=') {
            None => (text, None),
            Some((key, rest)) => {
                let (value, version) = rest.rsplit_once('@').unwrap();
                let version = Timestamp(version.parse().unwrap());
                let value = bytes(value);
                (key, Some(Versioned { value, version }))
            }
        };
        let asked = Asked::Get { key: bytes(key), read: ReadKind::Linearizable };
        observed(asked, Answer::Found(found, ANSWERED))
    }

    #[track_caller]
    fn check(writes: &str, found: &str, expected: &str) {
        let history: Vec<Observed> = writes.split_whitespace().map(write).collect();
        let lost = lost(&history, &[read(found)], &Layout::new(""));
        let result = match (lost.writes, lost.undecided) {
            (0, 0) => "kept".to_owned(),
            (0, _) => "undecided".to_owned(),
            (writes, _) => format!("{writes} missing: {}", lost.details[0]),
        };
        assert_eq!(result, expected);
    }

    #[test]
    fn a_register_holds_the_last_acknowledged_write() {
        check("reg/1=a@5 reg/1=b@7", "reg/1=b@7", "kept");
        check("reg/1=b@7 reg/1=a@5", "reg/1=b@7", "kept");
        check(
            "reg/1=a@5 reg/1=b@7",
            "reg/1=a@5",
            "1 missing: reg/1: holds a of 0.5; b was acknowledged at 0.7",
        );
        check("reg/1=a@5", "reg/1", "1 missing: reg/1: is absent; a was acknowledged at 0.5");
        check("reg/1=a@5 reg/1@7", "reg/1", "kept");
        check("reg/1=a@5 reg/1@0", "reg/1=a@5", "kept");
        check(
            "reg/1=a@5 reg/1@7",
            "reg/1=a@5",
            "1 missing: reg/1: holds a of 0.5; nothing was acknowledged at 0.7",
        );
    }

    #[test]
    fn a_write_with_unknown_outcome_explains_only_its_own_value() {
        check("reg/1=a@5 reg/1=b?", "reg/1=b@9", "undecided");
        check("reg/1=a@5 reg/1=b?", "reg/1=a@5", "kept");
        check("reg/1=a@5 reg/1?", "reg/1", "undecided");
        check(
            "reg/1=a@5 reg/1=b?",
            "reg/1=c@9",
            "1 missing: reg/1: holds c, which no client wrote at or after 0.5",
        );
        check("reg/1=a@5 reg/1=b?", "reg/1", "1 missing: reg/1: is absent; a was acknowledged at 0.5");
        check("", "reg/1=a@5", "1 missing: reg/1: exists, but no client wrote it");
    }

    #[test]
    fn a_range_delete_covers_only_the_reported_part() {
        let range = KeyRange { start: bytes("span/0"), end: Some(bytes("span/9")) };
        let remove = |answer| {
            let id = RequestId::new(1, [0; 10]);
            let range = range.clone();
            let kind = WriteKind::Range { range, limit: 2 };
            observed(Asked::Write(Write { id, kind }), answer)
        };
        let check = |answer: Answer, found: &str| {
            let history = [write("span/3=a@5"), write("span/7=a@5"), remove(answer)];
            lost(&history, &[read(found)], &Layout::new("")).writes
        };
        assert_eq!(check(done(9, Some("span/4")), "span/3"), 0);
        assert_eq!(check(done(9, Some("span/4")), "span/3=a@5"), 1);
        assert_eq!(check(done(9, Some("span/4")), "span/7=a@5"), 0);
        assert_eq!(check(done(9, Some("span/4")), "span/7"), 1);
        assert_eq!(check(done(9, None), "span/7"), 0);
        assert_eq!(check(Answer::Unknown, "span/7"), 0);
        assert_eq!(check(Answer::Refused, "span/7"), 1);
    }

    #[test]
    fn a_counter_lies_between_acknowledged_and_requested_increments() {
        check("count/1=1@5 count/1=2@7", "count/1=2@7", "kept");
        check("count/1=1@5 count/1=2?", "count/1=2@7", "kept");
        check(
            "count/1=1@5 count/1=2@7 count/1=3@8",
            "count/1=1@5",
            "2 missing: count/1: is 1, but 3 increments were acknowledged",
        );
        check(
            "count/1=1@5 count/1=2?",
            "count/1=3@9",
            "1 missing: count/1: is 3, but only 2 increments were requested",
        );
    }

    #[test]
    fn a_list_contains_every_acknowledged_element() {
        let value = |text: &str| bytes(&text.replace('+', " "));
        let history = ["list/1/0=a@5", "list/1/0=a+b@6"].map(|text| {
            let mut write = write(text);
            if let Asked::Write(write) = &mut write.asked
                && let WriteKind::Keys { operations, .. } = &mut write.kind
                && let Mutation::Put { value: put, .. } = &mut operations[0]
            {
                *put = value(str::from_utf8(put).unwrap());
            }
            write
        });
        let check = |found: &str| {
            let mut read = read("list/1/0=x@9");
            if let Answer::Found(Some(versioned), _) = &mut read.answer {
                versioned.value = value(found);
            }
            lost(&history, &[read], &Layout::new("")).writes
        };
        assert_eq!((check("a+b"), check("a+b+c"), check("a"), check("c")), (0, 0, 1, 2));
    }

    #[test]
    fn a_key_that_could_not_be_read_is_undecided() {
        let asked = Asked::Get { key: bytes("reg/1"), read: ReadKind::Linearizable };
        let reads = [observed(asked, Answer::Unknown)];
        assert_eq!(lost(&[write("reg/1=a@5")], &reads, &Layout::new("")).undecided, 1);
    }
}
