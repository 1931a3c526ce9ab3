//! Converts requests and answers into requirements and effects on keys. Pure.
//!
//! `call` defines the result. `groups` then splits the calls into parts.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use quorate_base::types::request::{
    KeyCondition, KeyValue, Mutation, ReadKind, Versioned, Write, WriteAnswer, WriteKind,
};
use quorate_base::types::{Key, KeyRange, Timestamp, Value};

use crate::linear::call::{Call, Count, Effect, NEVER, Names, Need, RangeDelete};
use crate::linear::groups::split;
use crate::linear::part::Part;
use crate::observed::{Answer, Asked, NO_NUMBERS, Observed, condition_at, range_against, value_left};

/// Splits the history into parts without common keys.
pub(super) fn parts(history: &[Observed]) -> Vec<Part> {
    let mut compiler = Compiler::new(history);
    let calls: Vec<Call> = history
        .iter()
        .enumerate()
        .filter_map(|(source, observed)| compiler.compile_request(source, observed))
        .collect();
    split(&compiler.names, calls)
}

/// What the answer of a write implies for its effect.
pub(super) enum WriteResult<'o> {
    /// The write took effect.
    Done { version: Timestamp, deleted: u32, resume: Option<&'o Key> },
    /// The write did not take effect, because a condition failed.
    Failed { condition: u32, actual: Timestamp },
    /// The write did not take effect. This implies nothing for the keys.
    Nothing,
    /// The write may have taken effect.
    Unknown,
}

/// Interprets the answer of a write.
pub(super) fn write_result(answer: &Answer) -> WriteResult<'_> {
    match answer {
        Answer::Wrote(WriteAnswer::Done { version, deleted, resume, .. }, _) => {
            WriteResult::Done { version: *version, deleted: *deleted, resume: resume.as_ref() }
        }
        Answer::Wrote(WriteAnswer::ConditionFailed { condition, actual }, _) => {
            WriteResult::Failed { condition: *condition, actual: *actual }
        }
        Answer::Refused => WriteResult::Nothing,
        Answer::Found(..) | Answer::Scanned { .. } | Answer::Unknown => WriteResult::Unknown,
    }
}

/// The effective operation for each key. If a write names a key twice, the last operation counts.
pub(super) fn last_of_each_key(operations: &[Mutation]) -> BTreeMap<&Key, &Mutation> {
    operations.iter().map(|operation| (operation.key(), operation)).collect()
}

/// Converts requests into calls, and assigns numbers to their keys, versions and values.
struct Compiler {
    names: Names,
    slots: HashMap<(usize, Timestamp), u32>,
    values: HashMap<Value, u32>,
}

impl Compiler {
    fn new(history: &[Observed]) -> Compiler {
        let keys: BTreeSet<&Key> = history.iter().flat_map(named_keys).collect();
        Compiler {
            names: Names { keys: keys.into_iter().cloned().collect(), slots: Vec::new() },
            slots: HashMap::new(),
            values: HashMap::new(),
        }
    }

    /// Returns `None` if the request is not part of the order.
    fn compile_request(&mut self, source: usize, observed: &Observed) -> Option<Call> {
        let mut call = Call {
            source,
            began: observed.began,
            ended: observed.ended,
            is_optional: false,
            needs: Vec::new(),
            count: None,
            effects: Vec::new(),
            range_delete: None,
            hint: Timestamp::ZERO,
        };

        match (&observed.asked, &observed.answer) {
            (Asked::Get { key, read: ReadKind::Linearizable }, Answer::Found(found, answered)) => {
                call.hint = answered.as_of;
                let key = self.key(key);
                let need = self.read_need(key, found.as_ref());
                call.needs.push((key, need));
            }
            (
                Asked::Scan { read: ReadKind::Linearizable, .. },
                Answer::Scanned { entries, covered, answered },
            ) => {
                call.hint = answered.as_of;
                call.needs = self.scan_needs(entries, covered);
            }
            (Asked::Write(write), answer) => return self.compile_write(call, write, answer),
            // `follower` checks follower reads. A read without an answer implies nothing.
            (Asked::Get { .. } | Asked::Scan { .. }, _) => return None,
        }
        Some(call)
    }

    fn read_need(&mut self, key: usize, found: Option<&Versioned>) -> Need {
        match found {
            None => Need::Absent,
            Some(versioned) => {
                Need::Exactly { value: self.value(&versioned.value), slot: self.slot(key, versioned.version) }
            }
        }
    }

    /// A scan reads every key of the range that it covered. The keys that it did not return were absent.
    fn scan_needs(&mut self, entries: &[KeyValue], covered: &KeyRange) -> Vec<(usize, Need)> {
        let entries: BTreeMap<&Key, &Versioned> =
            entries.iter().map(|entry| (&entry.key, &entry.versioned)).collect();
        let returned = entries.keys().map(|key| self.key(key));
        let keys: BTreeSet<usize> = self.keys_in(covered).chain(returned).collect();

        keys.into_iter()
            .map(|key| {
                let found = entries.get(&self.names.keys[key]).copied();
                (key, self.read_need(key, found))
            })
            .collect()
    }

    /// Completes the call of a write. Returns `None` if the answer implies nothing.
    fn compile_write(&mut self, mut call: Call, write: &Write, answer: &Answer) -> Option<Call> {
        match write_result(answer) {
            WriteResult::Nothing => return None,
            WriteResult::Unknown => self.add_unknown_write(&mut call, write),
            WriteResult::Done { version, deleted, resume } => {
                call.hint = version;
                self.add_done_write(&mut call, write, version, resume);
                self.require_deleted(&mut call, deleted);
            }
            WriteResult::Failed { condition, actual } => {
                return self.compile_failed_write(call, write, condition, actual);
            }
        }
        Some(call)
    }

    fn add_unknown_write(&mut self, call: &mut Call, write: &Write) {
        call.is_optional = true;
        call.ended = NEVER;
        call.hint = Timestamp::MAX;

        match &write.kind {
            WriteKind::Keys { .. } | WriteKind::WithRanges { .. } => {
                self.require_all(call, write);
                self.add_effects(call, write.operations(), None);
            }
            WriteKind::Range { range, limit } => {
                call.range_delete = Some(RangeDelete { keys: self.keys_in(range).collect(), limit: *limit });
            }
        }
    }

    fn add_done_write(&mut self, call: &mut Call, write: &Write, version: Timestamp, resume: Option<&Key>) {
        match &write.kind {
            WriteKind::Keys { .. } | WriteKind::WithRanges { .. } => {
                self.require_all(call, write);
                self.add_effects(call, write.operations(), Some(version));
            }
            WriteKind::Range { range, .. } => {
                // A range delete that stopped early covers only the keys before `resume`.
                let end = resume.or(range.end.as_ref()).cloned();
                let covered = KeyRange { start: range.start.clone(), end };
                call.effects = self.keys_in(&covered).map(|key| (key, Effect::Delete)).collect();
            }
        }
    }

    /// A write whose condition failed is a read. Returns `None` unless `condition` is the number of a condition on
    /// a key: the answer for a failed range does not say which key existed.
    fn compile_failed_write(
        &mut self,
        mut call: Call,
        write: &Write,
        condition: u32,
        actual: Timestamp,
    ) -> Option<Call> {
        call.hint = actual;

        match &write.kind {
            WriteKind::Keys { conditions, .. } => {
                let index = condition as usize;
                let failed = conditions.get(index)?;
                self.require_conditions(&mut call, &conditions[..index]);
                self.require_failure(&mut call, failed, actual);
                call.needs.sort_by_key(|(key, _)| *key);
            }
            WriteKind::WithRanges { .. } => {
                // With ranges, the conditions before the failed one need not hold.
                let failed = condition_at(write, condition)?;
                self.require_failure(&mut call, failed, actual);
            }
            WriteKind::Range { .. } => return None,
        }
        Some(call)
    }

    /// Requires that all conditions of a write hold, and that its ranges have no other keys.
    fn require_all(&mut self, call: &mut Call, write: &Write) {
        let inside: BTreeSet<usize> = write.ranges().flat_map(|(_, range)| self.keys_in(range)).collect();
        let others = inside.into_iter().filter(|key| range_against(write, &self.names.keys[*key]).is_some());
        call.needs.extend(others.map(|key| (key, Need::Absent)));
        self.require_conditions(call, write.conditions().map(|(_, condition)| condition));
    }

    fn require_conditions<'c>(
        &mut self,
        call: &mut Call,
        conditions: impl IntoIterator<Item = &'c KeyCondition>,
    ) {
        for condition in conditions {
            let key = self.key(condition.key());
            let need = match condition {
                KeyCondition::Version { version: Timestamp::ZERO, .. } => Need::Absent,
                KeyCondition::Version { version, .. } => Need::Version { slot: self.slot(key, *version) },
                KeyCondition::Value { value, .. } => Need::Value { value: self.value(value) },
                KeyCondition::Exists { .. } => Need::Present,
                KeyCondition::AtLeast { .. } | KeyCondition::AtMost { .. } => unreachable!("{NO_NUMBERS}"),
            };
            call.needs.push((key, need));
        }
        call.needs.sort_by_key(|(key, _)| *key);
    }

    /// Requires the state that a failed condition reported. `actual` is zero if the key was absent.
    fn require_failure(&mut self, call: &mut Call, condition: &KeyCondition, actual: Timestamp) {
        let key = self.key(condition.key());
        let need = if actual == Timestamp::ZERO {
            Need::Absent
        } else {
            let slot = self.slot(key, actual);
            match condition {
                KeyCondition::Version { .. } | KeyCondition::Exists { .. } => Need::Version { slot },
                KeyCondition::Value { value, .. } => Need::NotValue { value: self.value(value), slot },
                KeyCondition::AtLeast { .. } | KeyCondition::AtMost { .. } => unreachable!("{NO_NUMBERS}"),
            }
        };
        call.needs.push((key, need));
    }

    fn add_effects(&mut self, call: &mut Call, operations: &[Mutation], version: Option<Timestamp>) {
        // Every put has a version. `contradictions` reports answers without one.
        let version = version.filter(|version| *version != Timestamp::ZERO);
        for (key, operation) in last_of_each_key(operations) {
            let key = self.key(key);
            let effect = match value_left(operation) {
                Some(value) => Effect::Put {
                    value: self.value(value),
                    slot: version.map(|version| self.slot(key, version)),
                },
                None => Effect::Delete,
            };
            call.effects.push((key, effect));
        }
    }

    /// Adds what the number of deleted keys implies.
    fn require_deleted(&mut self, call: &mut Call, deleted: u32) {
        let deletes = call.effects.iter().filter(|(_, effect)| *effect == Effect::Delete);
        let keys: Vec<usize> = deletes.map(|(key, _)| *key).collect();

        // Only a count of none or all shows which keys existed.
        match deleted as usize {
            0 => {
                call.needs.extend(keys.iter().map(|key| (*key, Need::Absent)));
                call.effects.retain(|(_, effect)| *effect != Effect::Delete);
            }
            count if count == keys.len() => {
                call.needs.extend(keys.iter().map(|key| (*key, Need::Present)));
            }
            _ => call.count = Some(Count { keys, count: deleted }),
        }
        call.needs.sort_by_key(|(key, _)| *key);
    }

    fn key(&self, key: &Key) -> usize {
        let found = self.names.keys.binary_search(key);
        found.expect("every key that a history names was collected")
    }

    fn keys_in(&self, range: &KeyRange) -> impl Iterator<Item = usize> + use<> {
        let keys = &self.names.keys;
        let first = keys.partition_point(|key| *key < range.start);
        let end = match &range.end {
            Some(end) => keys.partition_point(|key| key < end),
            None => keys.len(),
        };
        first..end.max(first)
    }

    fn slot(&mut self, key: usize, version: Timestamp) -> u32 {
        let slots = &mut self.names.slots;
        *self.slots.entry((key, version)).or_insert_with(|| {
            slots.push(version);
            to_u32(slots.len() - 1)
        })
    }

    fn value(&mut self, value: &Value) -> u32 {
        let next = to_u32(self.values.len());
        *self.values.entry(value.clone()).or_insert(next)
    }
}

fn to_u32(count: usize) -> u32 {
    u32::try_from(count).expect("a history fits into memory")
}

/// All keys that a request and its answer name individually.
fn named_keys(observed: &Observed) -> Vec<&Key> {
    let mut keys: Vec<&Key> = match &observed.asked {
        Asked::Get { key, .. } => vec![key],
        Asked::Scan { .. } => Vec::new(),
        Asked::Write(write) => match &write.kind {
            WriteKind::Keys { .. } | WriteKind::WithRanges { .. } => write.keys().collect(),
            WriteKind::Range { range, .. } => vec![&range.start],
        },
    };
    if let Answer::Scanned { entries, .. } = &observed.answer {
        keys.extend(entries.iter().map(|entry| &entry.key));
    }
    keys
}
