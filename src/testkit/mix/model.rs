//! An in-memory store for tests of the workloads. It loses answers and can have one deliberate fault.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream;
use futures::stream::BoxStream;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{
    AdminRequest, AppendRequest, AppendResponse, Call, Channel, ConsistentSnapshot, KeyRequest, KeyResponse,
    Page, Request, Response, Route, RoutingRequest, Scan, Service, SnapshotHeader,
};
use quorate_base::env::clock::Clock;
use quorate_base::env::rng::Seeded;
use quorate_base::env::sync::Locked;
use quorate_base::types::log::Vote;
use quorate_base::types::node::Member;
use quorate_base::types::request::{Answered, KeyValue, ReadKind, Versioned, Write, WriteAnswer, WriteKind};
use quorate_base::types::{Key, NodeId, ReplicaId, RequestId, ShardId, Timestamp, Value};

use crate::mix::Target;
use crate::observed::{range_against, value_left};

/// The replica named in all answers.
pub const ANSWERED: Answered = Answered {
    shard: ShardId(1),
    replica: ReplicaId(1),
    leader: true,
    timestamp: Timestamp::MAX,
    as_of: Timestamp::MAX,
};

/// The deliberate fault of the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StoreFault {
    None,
    /// Executes a resent write again.
    ForgetsIds,
    /// Acknowledges one write in twenty without storing it.
    LosesWrites,
    /// Returns the previous value in one read in twenty.
    ReadsStale,
}

/// A cluster with a single map. It serves every address.
#[derive(Clone)]
pub struct Model {
    store_fault: StoreFault,
    state: Arc<Mutex<State>>,
}

struct State {
    keys: BTreeMap<Key, Vec<(Timestamp, Option<Value>)>>,
    outcomes: BTreeMap<RequestId, WriteAnswer>,
    clock: u64,
    randomness: Seeded,
}

impl Model {
    pub fn new(store_fault: StoreFault, seed: u64) -> Model {
        let state = State {
            keys: BTreeMap::new(),
            outcomes: BTreeMap::new(),
            clock: 0,
            randomness: Seeded::new(seed),
        };
        Model { store_fault, state: Arc::new(Mutex::new(state)) }
    }

    /// A target for the mixed workload, with tokio's clock.
    pub fn target(&self) -> Target {
        Target {
            channel: Arc::new(self.clone()),
            addresses: vec!["n1:1".to_owned(), "n2:1".to_owned()],
            wall: Clock::manual(1_000_000),
            started: tokio::time::Instant::now(),
        }
    }

    fn answer(&self, request: Request) -> Result<Response> {
        let mut state = self.state.locked();
        let is_faulty = self.store_fault != StoreFault::None && state.randomness.below(20) == 0;
        match request {
            Request::Keys(KeyRequest::Write(write)) => {
                state.answer_write(&write, self.store_fault, is_faulty)
            }
            Request::Keys(KeyRequest::Get(get)) => {
                let is_faulty =
                    is_faulty && self.store_fault == StoreFault::ReadsStale && get.read != ReadKind::Follower;
                let before = usize::from(is_faulty);
                let found = state.newest(&get.key, Timestamp::MAX, before);
                Ok(Response::Keys(KeyResponse::Get(found.map(Into::into), ANSWERED)))
            }
            Request::Keys(KeyRequest::BatchGet(get)) => {
                let keys = get.keys.iter();
                let found = keys.map(|key| state.newest(key, Timestamp::MAX, 0).map(Into::into));
                Ok(Response::Keys(KeyResponse::BatchGet(found.collect(), vec![ANSWERED])))
            }
            Request::Keys(KeyRequest::Scan(scan)) => Ok(Response::Keys(KeyResponse::Scan(state.page(&scan)))),
            // A new client would wait for an unavailable status.
            Request::Admin(AdminRequest::Status(_)) => Err(Error::invalid("status", "the model has none")),
            Request::Routing(RoutingRequest::Locate(_)) => {
                Err(Error::unavailable("model", "does not support this request"))
            }
            other => panic!("unexpected request {other:?}"),
        }
    }
}

impl State {
    fn newest(&self, key: &Key, as_of: Timestamp, before: usize) -> Option<Versioned> {
        let versions = self.keys.get(key)?.iter().rev();
        let mut seen = versions.filter(|(timestamp, _)| *timestamp <= as_of).skip(before);
        let (version, value) = seen.next()?;
        let (value, version) = (value.clone()?, *version);
        Some(Versioned { value, version })
    }

    fn answer_write(&mut self, write: &Write, store_fault: StoreFault, is_faulty: bool) -> Result<Response> {
        match self.randomness.below(12) {
            0 => Err(Error::unavailable("model", "no leader")),
            1 => Err(self.unknown(write)),
            2 => {
                self.write(write, store_fault, is_faulty);
                Err(self.unknown(write))
            }
            _ => Ok(Response::Keys(KeyResponse::Write(self.write(write, store_fault, is_faulty), ANSWERED))),
        }
    }

    fn unknown(&self, write: &Write) -> Error {
        Error::Unknown { request: write.id, reason: "the answer was lost".to_owned() }
    }

    fn write(&mut self, write: &Write, store_fault: StoreFault, is_faulty: bool) -> WriteAnswer {
        if let Some(first) = self.outcomes.get(&write.id)
            && store_fault != StoreFault::ForgetsIds
        {
            return first.clone();
        }
        self.clock += 1;
        let version = Timestamp(self.clock);
        let outcome = match &write.kind {
            WriteKind::Keys { .. } | WriteKind::WithRanges { .. } => {
                self.write_keys(version, write, is_faulty && store_fault == StoreFault::LosesWrites)
            }
            WriteKind::Range { range, limit } => {
                let inside = self.keys.keys().filter(|key| range.contains(key));
                let there = inside.filter(|key| self.newest(key, Timestamp::MAX, 0).is_some());
                let there: Vec<Key> = there.cloned().collect();
                let (now, later) = there.split_at(there.len().min(*limit as usize));
                for key in now {
                    self.keys.entry(key.clone()).or_default().push((version, None));
                }
                let version = if now.is_empty() { Timestamp::ZERO } else { version };
                WriteAnswer::done(version, now.len() as u32, later.first().cloned())
            }
        };
        self.outcomes.insert(write.id, outcome.clone());
        outcome
    }

    fn write_keys(&mut self, version: Timestamp, write: &Write, loses: bool) -> WriteAnswer {
        let other = self.keys.keys().find_map(|key| {
            let condition = range_against(write, key)?;
            Some(WriteAnswer::ConditionFailed {
                condition,
                actual: self.newest(key, Timestamp::MAX, 0)?.version,
            })
        });
        if let Some(failed) = other {
            return failed;
        }
        for (number, condition) in write.conditions() {
            let found = self.newest(condition.key(), Timestamp::MAX, 0);
            let actual = found.as_ref().map_or(Timestamp::ZERO, |found| found.version);
            if !condition.holds(actual, found.as_ref().map(|found| &found.value[..])) {
                return WriteAnswer::ConditionFailed { condition: number, actual };
            }
        }
        let mut changed = false;
        let mut deleted = 0;
        for operation in write.operations() {
            let key = operation.key().clone();
            let there = self.newest(&key, Timestamp::MAX, 0).is_some();
            let value = value_left(operation).cloned();
            if value.is_none() && !there {
                continue;
            }
            deleted += u32::from(value.is_none());
            changed = true;
            if !loses {
                self.keys.entry(key).or_default().push((version, value));
            }
        }
        WriteAnswer::done(if changed { version } else { Timestamp::ZERO }, deleted, None)
    }

    fn page(&self, scan: &Scan) -> Page {
        let as_of = scan.snapshot.as_ref().map_or(Timestamp(self.clock), |snapshot| snapshot.as_of);
        let inside = self.keys.keys().filter(|key| scan.range.contains(key));
        let mut items: Vec<KeyValue> = inside
            .filter_map(|key| {
                let versioned = self.newest(key, as_of, 0)?;
                let key = key.clone();
                Some(KeyValue { key, versioned })
            })
            .collect();
        if scan.reverse {
            items.reverse();
        }
        let more = items.len() > scan.keys_max as usize;
        items.truncate(scan.keys_max as usize);
        let rest = items.last().filter(|_| more).map(|last| {
            let mut rest = scan.range.clone();
            if scan.reverse {
                rest.end = Some(last.key.clone());
            } else {
                rest.start = Bytes::from([&last.key[..], &[0]].concat());
            }
            rest
        });
        Page {
            ttls: Default::default(),
            items,
            rest_snapshot: rest.as_ref().map(|_| ConsistentSnapshot::at(as_of)),
            rest,
            as_of,
            answered: ANSWERED,
            unordered: None,
        }
    }
}

impl Service for Model {
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
        let model = self.clone();
        let waits = model.state.locked().randomness.below(5_000);
        Box::pin(async move {
            tokio::time::sleep(Duration::from_micros(waits / 2)).await;
            let answer = model.answer(call.request);
            tokio::time::sleep(Duration::from_micros(waits / 2)).await;
            answer
        })
    }

    fn append(
        &self,
        _: Route,
        _: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        Box::pin(stream::empty())
    }

    fn snapshot(
        &self,
        _: SnapshotHeader,
        _: BoxStream<'static, Result<Bytes>>,
    ) -> BoxFuture<'static, Result<Vote>> {
        Box::pin(async { Err(Error::unavailable("model", "does not accept snapshots")) })
    }
}

impl Channel for Model {
    fn node(&self, _: NodeId) -> Arc<dyn Service> {
        Arc::new(self.clone())
    }

    fn address(&self, _: &str) -> Arc<dyn Service> {
        Arc::new(self.clone())
    }

    fn learn(&self, _: Member) {}
}
