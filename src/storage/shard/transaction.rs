//! Decisions about writes to several shards, for the node that coordinates them. Pure.
//!
//! [`quorate_base::types::transaction`] explains the steps, and `server/keys/transactions` sends them.

use std::collections::BTreeMap;

use quorate_base::types::request::Write;
use quorate_base::types::transaction::{Elsewhere, Part, StepOutcome};
use quorate_base::types::{Key, KeyRange, Timestamp};

/// A write, divided by shard.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Divided {
    pub first: Part,
    /// The parts of the other shards.
    pub others: Vec<Part>,
}

impl Divided {
    /// Divides a write. `first` is the range of the first shard. `range_of` returns the range of another shard with a
    /// key, as far as it is known; a wrong range makes a prepare fail.
    pub fn of(write: &Write, first: &KeyRange, range_of: impl Fn(&Key) -> KeyRange) -> Divided {
        let (mut first_part, mut others) = (Part::default(), BTreeMap::new());
        let mut add = |key: &Key, add_to: &dyn Fn(&mut Part)| match first.contains(key) {
            true => add_to(&mut first_part),
            false => add_to(others.entry(range_of(key).start).or_default()),
        };
        for operation in write.operations() {
            add(operation.key(), &|part| part.operations.push(operation.clone()));
        }
        for (number, condition) in write.conditions() {
            add(condition.key(), &|part| part.conditions.push((number, condition.clone())));
        }
        Divided { first: first_part, others: others.into_values().collect() }
    }

    /// What the first shard learns after all other shards have answered. `None`: another write is in the way, so this
    /// attempt must end. `protected` is the highest timestamp of the attempt's range intents.
    pub fn elsewhere(&self, answers: &[StepOutcome], protected: Timestamp) -> Option<Elsewhere> {
        let refused = answers.iter().find_map(|answer| match answer {
            StepOutcome::Refused(outcome) => Some(Elsewhere::Refused(outcome.clone())),
            _ => None,
        });
        if refused.is_some() {
            return refused;
        }
        let (mut above, mut deleted, mut changed) = (protected, 0, Vec::new());
        for (part, answer) in self.others.iter().zip(answers) {
            let StepOutcome::Prepared { timestamp, deleted: more, changes } = answer else {
                return None;
            };
            above = above.max(*timestamp);
            deleted += more;
            changed.extend(changes.then(|| range_of(part)));
        }
        Some(Elsewhere::Prepared { above, deleted, changed })
    }
}

/// The smallest range with all keys of a part.
pub fn range_of(part: &Part) -> KeyRange {
    let (first, last) = (part.keys().min(), part.keys().max());
    let end = last.and_then(|last| KeyRange::of_key(last).end);
    KeyRange { start: first.cloned().unwrap_or_default(), end }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::RequestId;
    use quorate_base::types::request::{KeyCondition, Mutation, WriteKind, WriteOutcome};

    fn put(key: &'static str) -> Mutation {
        Mutation::Put { key: key.into(), value: "1".into() }
    }

    fn shard_of(key: &Key) -> KeyRange {
        let (left, right) = KeyRange::ALL.split_at("m".into()).unwrap();
        if left.contains(key) { left } else { right }
    }

    #[test]
    fn a_write_is_divided_by_shard_and_conditions_keep_their_numbers() {
        let conditions = ["b", "x"].map(|key| KeyCondition::Exists { key: key.into() });
        let operations = [put("z"), put("a"), put("y")];
        let kind = WriteKind::Keys { conditions: conditions.to_vec(), operations: operations.to_vec() };
        let divided =
            Divided::of(&Write { id: RequestId::default(), kind }, &shard_of(&"z".into()), shard_of);
        assert_eq!(divided.first.operations, [put("z"), put("y")]);
        assert_eq!(divided.first.conditions, [(1, conditions[1].clone())]);
        assert_eq!(divided.others.len(), 1);
        assert_eq!(divided.others[0].conditions, [(0, conditions[0].clone())]);
        let range = range_of(&divided.others[0]);
        assert!(range.contains(b"a") && range.contains(b"b") && !range.contains(b"b\0"));
    }

    #[test]
    fn a_failed_condition_is_the_result_but_a_blocked_key_is_not() {
        let divided = Divided { others: vec![Part::default(), Part::default()], ..Divided::default() };
        let prepared = |at, changes| StepOutcome::Prepared { timestamp: Timestamp(at), deleted: 1, changes };
        let failed = WriteOutcome::ConditionFailed { condition: 3, actual: Timestamp(4) };
        assert_eq!(divided.elsewhere(&[prepared(1, true), StepOutcome::Blocked], Timestamp::ZERO), None);
        let answers = [StepOutcome::Blocked, StepOutcome::Refused(failed.clone())];
        assert_eq!(divided.elsewhere(&answers, Timestamp::ZERO), Some(Elsewhere::Refused(failed)));
        let Some(Elsewhere::Prepared { above, deleted, changed }) =
            divided.elsewhere(&[prepared(7, true), prepared(5, false)], Timestamp(6))
        else {
            panic!("both are prepared")
        };
        assert_eq!((above, deleted, changed.len()), (Timestamp(7), 2, 1));
    }
}
