//! Generates linearizable histories of an imaginary store, to test the checker. Pure: the seed determines
//! everything.
//!
//! Each client sends one request at a time. A request takes effect between its start and its end. A request
//! without an answer takes effect at any time after its start, possibly long after its client continued, or
//! never.

use std::collections::BTreeMap;

use bytes::Bytes;

use quorate_base::env::rng::Seeded;
use quorate_base::types::request::{
    Answered, KeyCondition, KeyValue, Mutation, ReadKind, Requirement, Versioned, Write, WriteAnswer,
    WriteKind,
};
use quorate_base::types::{Key, KeyRange, ReplicaId, RequestId, ShardId, Timestamp, Value};

use crate::observed::{Answer, Asked, Moment, Observed, range_against, value_left};

/// The composition of a history. The shares are per thousand requests. The rest are gets, puts, deletes and
/// conditional writes of one key.
#[derive(Debug, Clone)]
pub struct Shape {
    pub requests: usize,
    /// Concurrent clients.
    pub clients: u32,
    pub keys: usize,
    /// Number of different values. 0: all writes have different values.
    pub values: u64,
    /// Share of requests without an answer.
    pub unknown: u64,
    /// Share of writes of two or three keys. With few keys, some of them require that a range has no other keys.
    pub wide: u64,
    /// Share of scans.
    pub scans: u64,
    /// Share of range deletes.
    pub range_deletes: u64,
}

/// Generates a linearizable history.
pub fn sample(shape: &Shape, seed: u64) -> Vec<Observed> {
    let mut sampler = Sampler {
        shape,
        randomness: Seeded::new(seed),
        held: BTreeMap::new(),
        timestamp: 0,
        written: 0,
        events: BTreeMap::new(),
        history: Vec::new(),
    };
    for client in 0..shape.clients {
        sampler.at(0, Event::Begin(client));
    }
    while let Some(((now, _), event)) = sampler.events.pop_first() {
        match event {
            Event::Begin(client) => sampler.begin(client, now),
            Event::Effect(number) => sampler.effect(number, now),
        }
    }
    sampler.history
}

pub fn key(number: usize) -> Key {
    Bytes::from(format!("k{number:04}"))
}

enum Event {
    Begin(u32),
    Effect(usize),
}

struct Sampler<'s> {
    shape: &'s Shape,
    randomness: Seeded,
    held: BTreeMap<Key, Versioned>,
    timestamp: u64,
    written: u64,
    /// By time and a random number.
    events: BTreeMap<(u64, u64), Event>,
    history: Vec<Observed>,
}

/// Maximum time from the start of a request to its effect, and from there to its end, in microseconds.
const DELAY_MAX: u64 = 1_000;
/// With more keys, writes get no ranges, because almost none would hold.
const FEW_KEYS_MAX: usize = 8;

impl Sampler<'_> {
    fn at(&mut self, now: u64, event: Event) {
        let order = self.randomness.number();
        self.events.insert((now, order), event);
    }

    fn one_in(&mut self, count: u64) -> bool {
        self.randomness.below(count) == 0
    }

    fn begin(&mut self, client: u32, now: u64) {
        if self.history.len() >= self.shape.requests {
            return;
        }
        let asked = self.asked();
        let is_unknown = self.randomness.below(1_000) < self.shape.unknown;
        let ended = now + 1 + self.randomness.below(2 * DELAY_MAX);
        let number = self.history.len();
        self.history.push(Observed {
            client,
            asked,
            began: Moment(now),
            ended: Moment(ended),
            answer: Answer::Unknown,
        });
        let delay = 1 + self.randomness.below(DELAY_MAX);
        if !is_unknown {
            self.at(now + delay, Event::Effect(number));
            return;
        }
        if !self.one_in(3) {
            let late = if self.one_in(2) { 20 } else { 1 };
            self.at(now + delay * late, Event::Effect(number));
        }
        self.at(ended + 1, Event::Begin(client));
    }

    fn effect(&mut self, number: usize, now: u64) {
        let asked = self.history[number].asked.clone();
        let answer = self.answer(&asked);
        // A client that has continued does not receive the answer.
        let client = self.history[number].client;
        let is_last = self.history[number + 1..].iter().all(|later| later.client != client);
        let waits = self.events.values().all(|event| !matches!(event, Event::Begin(c) if *c == client));
        if is_last && waits {
            let ended = now + self.randomness.below(DELAY_MAX);
            self.history[number].ended = Moment(ended);
            self.history[number].answer = answer;
            let pause = self.randomness.below(50);
            self.at(ended + pause, Event::Begin(client));
        }
    }

    fn asked(&mut self) -> Asked {
        let shape = self.shape;
        let kind = self.randomness.below(1_000);
        if kind < shape.scans {
            return Asked::Scan {
                range: self.range(),
                limit: if self.one_in(4) { 2 } else { 1_000 },
                reverse: self.one_in(3),
                read: ReadKind::Linearizable,
            };
        }
        if kind < shape.scans + shape.range_deletes {
            let limit = if self.one_in(3) { 1 } else { 1_000 };
            let range = self.range();
            return self.write(WriteKind::Range { range, limit });
        }
        let is_wide = kind < shape.scans + shape.range_deletes + shape.wide;
        if !is_wide && self.one_in(2) {
            return Asked::Get { key: self.key(), read: ReadKind::Linearizable };
        }
        let count = if is_wide { 2 + self.randomness.below(2) } else { 1 };
        let operations: Vec<Mutation> = (0..count).map(|_| self.operation()).collect();
        let mut conditions = Vec::new();
        while self.one_in(3) {
            let key = match is_wide {
                true => self.key(),
                false => operations[0].key().clone(),
            };
            conditions.push(self.condition(key));
        }
        let mut requirements: Vec<Requirement> = conditions.into_iter().map(Requirement::Key).collect();
        if is_wide && shape.keys <= FEW_KEYS_MAX && self.one_in(3) {
            let index = self.randomness.below(requirements.len() as u64 + 1) as usize;
            requirements.insert(index, Requirement::NoOtherKeys(self.range()));
        }
        self.write(WriteKind::of(requirements, operations))
    }

    fn write(&mut self, kind: WriteKind) -> Asked {
        self.written += 1;
        let mut random = [0; 10];
        self.randomness.fill(&mut random);
        Asked::Write(Write { id: RequestId::new(self.written, random), kind })
    }

    fn key(&mut self) -> Key {
        key(self.randomness.below(self.shape.keys as u64) as usize)
    }

    fn range(&mut self) -> KeyRange {
        if self.one_in(2) {
            return KeyRange::ALL;
        }
        let (one, other) = (self.key(), self.key());
        KeyRange { start: one.clone().min(other.clone()), end: Some(one.max(other)) }
    }

    fn operation(&mut self) -> Mutation {
        let key = self.key();
        match self.one_in(6) {
            true => Mutation::Delete { key },
            false => Mutation::Put { key, value: self.value() },
        }
    }

    fn value(&mut self) -> Value {
        let number = match self.shape.values {
            0 => self.written,
            values => self.randomness.below(values),
        };
        Bytes::from(format!("v{number}"))
    }

    /// Creates a condition, which holds in about half of the cases.
    fn condition(&mut self, key: Key) -> KeyCondition {
        let held = self.held.get(&key).cloned();
        let holds = self.one_in(2);
        match (self.randomness.below(3), held) {
            (0, _) => KeyCondition::Exists { key },
            (1, Some(held)) if holds => KeyCondition::Value { key, value: held.value },
            (1, _) => KeyCondition::Value { key, value: self.value() },
            (_, held) if holds => {
                KeyCondition::Version { key, version: held.map_or(Timestamp::ZERO, |held| held.version) }
            }
            (_, _) => {
                KeyCondition::Version { key, version: Timestamp(self.randomness.below(self.timestamp + 1)) }
            }
        }
    }

    fn answer(&mut self, asked: &Asked) -> Answer {
        match asked {
            Asked::Get { key, .. } => Answer::Found(self.held.get(key).cloned(), self.answered()),
            Asked::Scan { range, limit, reverse, .. } => self.scan(range, *limit as usize, *reverse),
            Asked::Write(write) => {
                self.timestamp += 1;
                let outcome = match &write.kind {
                    WriteKind::Keys { .. } | WriteKind::WithRanges { .. } => self.write_keys(write),
                    WriteKind::Range { range, limit } => self.delete_range(range, *limit as usize),
                };
                Answer::Wrote(outcome, self.answered())
            }
        }
    }

    fn answered(&self) -> Answered {
        Answered {
            shard: ShardId(1),
            replica: ReplicaId(1),
            leader: true,
            timestamp: Timestamp(self.timestamp),
            as_of: Timestamp(self.timestamp),
        }
    }

    fn in_range(&self, range: &KeyRange) -> Vec<KeyValue> {
        let held = self.held.iter().filter(|(key, _)| range.contains(key));
        held.map(|(key, versioned)| KeyValue { key: key.clone(), versioned: versioned.clone() }).collect()
    }

    fn scan(&self, range: &KeyRange, limit: usize, reverse: bool) -> Answer {
        let mut entries = self.in_range(range);
        if reverse {
            entries.reverse();
        }
        let mut covered = range.clone();
        if entries.len() > limit {
            entries.truncate(limit);
            let last = &entries[limit - 1].key;
            match reverse {
                true => covered.start = last.clone(),
                false => covered.end = KeyRange::of_key(last).end,
            }
        }
        Answer::Scanned { entries, covered, answered: self.answered() }
    }

    fn write_keys(&mut self, write: &Write) -> WriteAnswer {
        for (key, held) in &self.held {
            if let Some(condition) = range_against(write, key) {
                return WriteAnswer::ConditionFailed { condition, actual: held.version };
            }
        }
        for (number, condition) in write.conditions() {
            let held = self.held.get(condition.key());
            let actual = held.map_or(Timestamp::ZERO, |held| held.version);
            if !condition.holds(actual, held.map(|held| &held.value[..])) {
                return WriteAnswer::ConditionFailed { condition: number, actual };
            }
        }
        let last: BTreeMap<&Key, &Mutation> = write.operations().iter().map(|o| (o.key(), o)).collect();
        let version = Timestamp(self.timestamp);
        let (mut deleted, mut changed) = (0, false);
        for operation in last.into_values() {
            let key = operation.key();
            match value_left(operation).cloned() {
                Some(value) => {
                    self.held.insert(key.clone(), Versioned { value, version });
                    changed = true;
                }
                None => deleted += u32::from(self.held.remove(key).is_some()),
            }
        }
        let changed = changed || deleted > 0;
        WriteAnswer::done(if changed { version } else { Timestamp::ZERO }, deleted, None)
    }

    fn delete_range(&mut self, range: &KeyRange, limit: usize) -> WriteAnswer {
        let there = self.in_range(range);
        let deleted = there.len().min(limit);
        for entry in &there[..deleted] {
            self.held.remove(&entry.key);
        }
        let version = if deleted == 0 { Timestamp::ZERO } else { Timestamp(self.timestamp) };
        WriteAnswer::done(version, deleted as u32, there.get(limit).map(|entry| entry.key.clone()))
    }
}
