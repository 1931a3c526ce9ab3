//! A simple model of a shard, which stores every version and every answer, and checks of a replica against it.

use quorate_base::types::number;
use quorate_base::types::number::NoSum;

use super::*;

/// Every version and every answer of a shard.
#[derive(Default)]
pub(super) struct Model {
    pub(super) versions: BTreeMap<Key, Vec<(Timestamp, Option<Value>)>>,
    pub(super) answers: BTreeMap<RequestId, WriteOutcome>,
}

impl Model {
    pub(super) fn at(&self, key: &Key, as_of: Timestamp) -> Option<(Timestamp, Value)> {
        let versions = self.versions.get(key)?;
        let (timestamp, value) = versions.iter().rev().find(|(timestamp, _)| *timestamp <= as_of)?;
        value.clone().map(|value| (*timestamp, value))
    }

    pub(super) fn timestamp(&self, key: &Key) -> Timestamp {
        let found = self.at(key, Timestamp::MAX);
        found.map_or(Timestamp::ZERO, |(timestamp, _)| timestamp)
    }

    pub(super) fn add(&mut self, key: &Key, timestamp: Timestamp, value: Option<Value>) {
        let versions = self.versions.entry(key.clone()).or_default();
        versions.push((timestamp, value));
    }

    pub(super) fn remove(&mut self, key: &Key, timestamp: Timestamp) -> u32 {
        let is_there = self.timestamp(key) != Timestamp::ZERO;
        if is_there {
            self.add(key, timestamp, None);
        }
        u32::from(is_there)
    }

    fn sum(&self, key: &Key, amount: i64) -> Result<i64, NoSum> {
        let stored = self.at(key, Timestamp::MAX);
        number::add(stored.as_ref().map(|(_, value)| &value[..]), amount)
    }

    /// Applies a new write to a shard with the range `here` and returns the expected outcome.
    pub(super) fn apply(&mut self, write: &Write, timestamp: Timestamp, here: &KeyRange) -> WriteOutcome {
        let (deleted, changed, resume) = match &write.kind {
            WriteKind::Keys { conditions, operations } => {
                let keys = operations.iter().map(Mutation::key);
                let mut keys = keys.chain(conditions.iter().map(KeyCondition::key));
                if let Some(key) = keys.find(|key| !here.contains(key)) {
                    let key = key.clone();
                    return WriteOutcome::Spanning { key };
                }
                for (number, condition) in (0..).zip(conditions) {
                    let actual = self.timestamp(condition.key());
                    let stored = self.at(condition.key(), Timestamp::MAX).map(|(_, value)| value);
                    if !condition.holds(actual, stored.as_deref()) {
                        let condition = number;
                        return WriteOutcome::ConditionFailed { condition, actual };
                    }
                }
                for operation in operations {
                    if let Mutation::Add { key, amount } = operation
                        && let Err(reason) = self.sum(key, *amount)
                    {
                        return WriteOutcome::NoSum { key: key.clone(), reason };
                    }
                }
                let mut deleted = 0;
                let mut changed = false;
                for operation in operations {
                    match operation {
                        Mutation::Put { key, value } | Mutation::PutWithTtl { key, value, .. } => {
                            self.add(key, timestamp, Some(value.clone()));
                            changed = true;
                        }
                        Mutation::Delete { key } => deleted += self.remove(key, timestamp),
                        Mutation::AddWithTtl { .. } => unreachable!("the model has no times to live"),
                        Mutation::Add { key, amount } => {
                            let sum = self.sum(key, *amount).unwrap().to_string();
                            self.add(key, timestamp, Some(sum.into()));
                            changed = true;
                        }
                    }
                }
                (deleted, changed || deleted > 0, None)
            }
            WriteKind::Range { range, limit } => {
                let range_here = range.intersect(here);
                let there = |key: &&Key| range_here.contains(key) && self.timestamp(key) != Timestamp::ZERO;
                let keys: Vec<Key> = self.versions.keys().filter(there).cloned().collect();
                let (now, later) = keys.split_at(keys.len().min(*limit as usize));
                let deleted = now.iter().map(|key| self.remove(key, timestamp)).sum();
                let beyond = if here.covers(range) { &None } else { &here.end };
                (deleted, deleted > 0, later.first().or(beyond.as_ref()).cloned())
            }
            WriteKind::WithRanges { .. } => unreachable!("a write with ranges never reaches a log"),
        };
        WriteOutcome::Done { version: if changed { timestamp } else { Timestamp::ZERO }, deleted, resume }
    }
}

pub(super) fn check_answers(
    model: &mut Model,
    answer: &Bytes,
    writes_with_timestamps: &[(Write, Timestamp)],
    row: &Row,
) -> Result<(), TestCaseError> {
    if writes_with_timestamps.is_empty() {
        prop_assert!(answer.is_empty());
        return Ok(());
    }
    let outcomes = outcomes(answer);
    prop_assert_eq!(outcomes.len(), writes_with_timestamps.len());
    for (outcome, (write, timestamp)) in outcomes.into_iter().zip(writes_with_timestamps) {
        let is_late = Timestamp::from_wall(write.id.wall_ms()) < row.horizon();
        if matches!(outcome, WriteOutcome::TooLateToKnow { .. }) {
            prop_assert!(is_late);
            continue;
        }
        let expected = match model.answers.get(&write.id) {
            Some(first) => first.clone(),
            None => {
                prop_assert!(!is_late, "a write older than the retry window was applied");
                model.apply(write, *timestamp, &row.descriptor.range)
            }
        };
        prop_assert_eq!(&outcome, &expected);
        model.answers.insert(write.id, outcome);
    }
    Ok(())
}

pub(super) fn check_reads(model: &Model, reader: &ShardReader) -> Result<(), TestCaseError> {
    let row = reader.row();
    let all = model.versions.values().flatten();
    let mut timestamps: Vec<Timestamp> = all.map(|(timestamp, _)| *timestamp).collect();
    timestamps.extend([row.floors.history, row.last_timestamp]);
    timestamps.retain(|timestamp| (row.floors.history..=row.last_timestamp).contains(timestamp));
    timestamps.sort();
    timestamps.dedup();
    // Check the first timestamp, the last one and some between them.
    let some = timestamps.len() / 6 + 1;
    for as_of in timestamps.iter().copied().step_by(some).chain([row.last_timestamp]) {
        let mut expected = Vec::new();
        let here = |key: &Key| row.descriptor.range.contains(key);
        for key in (0..7).map(key).filter(here) {
            let found = reader.get(&key, Some(as_of)).unwrap().value.into_option();
            let found = found.map(|found| (found.version, found.value));
            let modelled = model.at(&key, as_of);
            prop_assert_eq!(&found, &modelled, "{:?} at {}", key, as_of);
            expected.extend(modelled.map(|(timestamp, value)| (key, timestamp, value)));
        }
        for reverse in [false, true] {
            prop_assert_eq!(&scan_all(reader, as_of, reverse), &expected);
            expected.reverse();
        }
    }
    let below = Timestamp(row.floors.history.0.saturating_sub(1));
    if below != row.floors.history {
        prop_assert!(reader.get(&key(1), Some(below)).is_err());
    }
    check_size(model, reader)
}

/// The sizes are exact, because no write happened between measuring and splitting.
pub(super) fn check_size(model: &Model, reader: &ShardReader) -> Result<(), TestCaseError> {
    let row = reader.row();
    let here = |key: &Key| row.descriptor.range.contains(key);
    let sizes = (0..7).map(key).filter(here).filter_map(|key| {
        let (_, value) = model.at(&key, row.last_timestamp)?;
        let size = Size::of(&key, value.len() as u64);
        Some((key, size))
    });
    let sizes: Vec<(Key, Size)> = sizes.collect();
    let all = sizes.iter().fold(Size::default(), |all, (_, size)| all.with(*size));
    prop_assert_eq!(row.size, all);
    prop_assert_eq!(reader.measured_size().unwrap(), all);
    let middle = reader.middle().unwrap();
    prop_assert_eq!(middle.is_some(), sizes.len() > 1);
    let Some((middle, below)) = middle else {
        return Ok(());
    };
    prop_assert_eq!(reader.size_below(&middle).unwrap(), below);
    let index = sizes.partition_point(|(key, _)| *key < middle);
    prop_assert!(0 < index && index < sizes.len() && below.keys == index as u64);
    // The first key with half of the bytes below it, or else the last key.
    prop_assert!(below.bytes >= all.bytes / 2 || index == sizes.len() - 1);
    let before = below.bytes - sizes[index - 1].1.bytes;
    prop_assert!(index == 1 || before < all.bytes / 2);
    Ok(())
}

pub(super) fn scan_all(
    reader: &ShardReader,
    as_of: Timestamp,
    reverse: bool,
) -> Vec<(Key, Timestamp, Value)> {
    let mut scan = Scan {
        range: reader.descriptor().range,
        keys_max: 2,
        bytes_max: 9_000,
        reverse,
        keys_only: false,
        read: ReadKind::Follower,
        snapshot: Some(ConsistentSnapshot::at(as_of)),
        moment: ScanMoment::PerShard,
        skips_etcd: false,
    };
    let mut all = Vec::new();
    loop {
        let batch_size = reader.scan(&scan).unwrap().value;
        let items = batch_size.items.into_iter();
        all.extend(items.map(|item| (item.key, item.versioned.version, item.versioned.value)));
        match batch_size.rest {
            Some(rest) => scan.range = rest,
            None => return all,
        }
    }
}
