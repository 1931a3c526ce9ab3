//! Records writes with their answers and checks that the replicas contain them.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::join_all;
use quorate::env::rng::Randomness;
use quorate::node::replicas::replica::Replica;
use quorate::shard::ShardReader;
use quorate::testkit::observed::value_left;
use quorate::types::request::{KeyCondition, Mutation, ReadKind, Write, WriteAnswer, WriteKind};
use quorate::types::{Key, KeyRange, RequestId, Timestamp, Value};
use quorate::wire::request::{Get, KeyRequest, KeyResponse, Request, Response};

use super::cluster::TestCluster;
use crate::simulation::cluster::EPOCH_MS;

/// Long enough to be stored in several chunks.
const LONG_BYTES: usize = 100 * 1024;

/// The versions of a key, oldest first. `None`: deleted.
type Versions = Vec<(Timestamp, Option<Value>)>;

/// The writes that were answered.
#[derive(Default)]
pub struct WriteHistory {
    answered: Vec<(Write, WriteAnswer)>,
}

impl WriteHistory {
    /// Sends all writes concurrently until they are answered. Repeated writes must get their first answer
    /// again.
    pub async fn write(&mut self, cluster: &TestCluster, writes: &[Write]) {
        let asked = writes.iter().map(|write| cluster.ask(Request::Keys(KeyRequest::Write(write.clone()))));
        let answers = join_all(asked).await;
        for (write, answer) in writes.iter().zip(answers) {
            let Response::Keys(KeyResponse::Write(outcome, _)) = answer else {
                unreachable!("a write returns a write response");
            };
            self.record(write, outcome);
        }
    }

    /// Sends all writes again. Each must get its first answer and have no further effect.
    pub async fn repeat(&mut self, cluster: &TestCluster) {
        let writes: Vec<_> = self.answered.iter().map(|(write, _)| write.clone()).collect();
        self.write(cluster, &writes).await;
    }

    fn record(&mut self, write: &Write, outcome: WriteAnswer) {
        match self.answered.iter().find(|(known, _)| known.id == write.id) {
            Some((_, known)) => assert_eq!(*known, outcome, "repeated {write:?}"),
            None => self.answered.push((write.clone(), outcome)),
        }
    }

    /// Compares the newest and the old versions in a replica with the answers.
    pub fn check(&self, reader: &ShardReader) -> Result<(), String> {
        let range = reader.descriptor().range;
        for (key, versions) in self.versions() {
            if range.contains(&key) {
                check_key(reader, &key, &versions)?;
            }
        }
        Ok(())
    }

    /// Checks that a linearizable read on a node returns the newest value of a key.
    pub async fn read(
        &self,
        cluster: &TestCluster,
        node: usize,
        replica: Replica,
        key: Key,
    ) -> Result<(), String> {
        let get = Get { key: key.clone(), read: ReadKind::Linearizable };
        let read = cluster.on(node, async move { replica.get(get).await });
        let read = read.await.ok_or("the node has ended")?;
        let (found, _) = read.map_err(|error| error.to_string())?;
        let found = found.map(|found| found.value);
        assert_eq!(found, self.newest(&key), "{key:?} on n{}", node + 1);
        Ok(())
    }

    /// The newest value of a key.
    fn newest(&self, key: &[u8]) -> Option<Value> {
        let versions = self.versions().remove(key)?;
        versions.last().and_then(|(_, value)| value.clone())
    }

    fn versions(&self) -> BTreeMap<Key, Versions> {
        let mut all: BTreeMap<Key, Versions> = BTreeMap::new();
        for (write, outcome) in &self.answered {
            // A failed condition or the delete of an absent key creates no version.
            let version = match outcome {
                WriteAnswer::Done { version, .. } if *version != Timestamp::ZERO => *version,
                _ => continue,
            };
            match &write.kind {
                WriteKind::Keys { operations, .. } | WriteKind::WithRanges { operations, .. } => {
                    for operation in operations {
                        let versions = all.entry(operation.key().clone()).or_default();
                        versions.push((version, value_of(operation)));
                    }
                }
                WriteKind::Range { range, .. } => {
                    let inside = all.iter_mut().filter(|(key, _)| range.contains(key));
                    inside.for_each(|(_, versions)| versions.push((version, None)));
                }
            }
        }
        all
    }
}

fn value_of(operation: &Mutation) -> Option<Value> {
    value_left(operation).cloned()
}

fn check_key(reader: &ShardReader, key: &Key, versions: &Versions) -> Result<(), String> {
    let mut before = None;
    for (version, value) in versions {
        expect(reader, key, Timestamp(version.0 - 1), &before)?;
        expect(reader, key, *version, value)?;
        before = value.clone();
    }
    expect(reader, key, reader.last_timestamp(), &before)
}

fn expect(reader: &ShardReader, key: &Key, at: Timestamp, expected: &Option<Value>) -> Result<(), String> {
    let read = reader.get(key, Some(at));
    let read = read.map_err(|error| format!("read {key:?} at {at}: {error}"))?;
    let found = read.value.into_option().map(|found| found.value);
    match found == *expected {
        true => Ok(()),
        false => Err(format!(
            "{key:?} at {at} has {:?} bytes, not {:?}",
            found.map(|value| value.len()),
            expected.as_ref().map(Bytes::len)
        )),
    }
}

fn write(kind: WriteKind) -> Write {
    let id = RequestId::new(EPOCH_MS, Randomness.bytes());
    Write { id, kind }
}

fn put(key: &str, value: impl Into<Value>) -> Mutation {
    Mutation::Put { key: Key::copy_from_slice(key.as_bytes()), value: value.into() }
}

fn delete(key: &str) -> Mutation {
    Mutation::Delete { key: Key::copy_from_slice(key.as_bytes()) }
}

fn keys(operations: Vec<Mutation>) -> Write {
    write(WriteKind::Keys { conditions: Vec::new(), operations })
}

/// Writes the first values of keys with the prefix `half`.
pub fn first_writes(half: &str) -> Vec<Write> {
    let key = |name: &str| format!("{half}/{name}");
    vec![
        keys(vec![put(&key("value"), "1"), put(&key("both"), "1")]),
        keys(vec![put(&key("long"), vec![b'a'; LONG_BYTES])]),
        keys(vec![put(&key("gone"), "1")]),
        keys(vec![put(&key("range/1"), "1"), put(&key("range/2"), "1")]),
    ]
}

/// Writes of all kinds to the same keys: replaced and deleted values, a failed condition, and the delete of
/// an absent key.
pub fn second_writes(half: &str) -> Vec<Write> {
    let key = |name: &str| format!("{half}/{name}");
    let refused = WriteKind::Keys {
        conditions: vec![KeyCondition::Exists { key: Key::from(key("nowhere")) }],
        operations: vec![put(&key("refused"), "never")],
    };
    let range = WriteKind::Range { range: KeyRange::of_prefix(key("range").as_bytes()), limit: 10 };
    vec![
        keys(vec![put(&key("value"), "2")]),
        keys(vec![put(&key("long"), vec![b'b'; LONG_BYTES / 2])]),
        keys(vec![delete(&key("gone")), put(&key("both"), "2")]),
        keys(vec![delete(&key("absent"))]),
        write(refused),
        write(range),
    ]
}

/// Another write to a half.
pub fn late_write(half: &str) -> Write {
    keys(vec![put(&format!("{half}/late"), "late"), put(&format!("{half}/value"), "3")])
}
