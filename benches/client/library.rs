//! The requests of the benchmarks, sent with the client library for Rust.

use std::sync::Arc;

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::try_join_all;
use quorate::client::kv::{Outcome, ReadOptions, ScanOptions, WriteOptions, Written};
use quorate::client::transaction::FunctionError;
use quorate::client::{Kv, RequestIds, Sender, Transaction, sender};
use quorate::env::clock::Clock;
use quorate::env::rng::Randomness;
use quorate::types::node::Member;
use quorate::types::request::{Condition, Operation, ReadKind};
use quorate::types::{KeyRange, NodeId, Timestamp};
use quorate::wire::channel::GrpcChannel;
use quorate::wire::request::{Channel, Service};
use quorate::wire::tls::directory::ClientTls;

use crate::Failed;

/// The connections of a client, without TLS if `tls` is `None`.
pub(crate) fn channel(tls: Option<ClientTls>) -> GrpcChannel {
    tls.map_or_else(GrpcChannel::of_client, GrpcChannel::of_client_with_tls)
}

/// A client with default options. There must be at least one address.
pub(crate) fn sender_of(channel: impl Channel, addresses: Vec<String>) -> Arc<Sender> {
    let ids = Arc::new(RequestIds::new(|| Clock::system().wall_ms(), || Randomness.bytes()));
    let sender = Sender::new(Arc::new(channel), addresses, ids, sender::Options::default());
    Arc::new(sender.expect("the addresses are those of nodes"))
}

/// A client that reaches only this node. Otherwise it would learn the other addresses, and change to one after an error.
pub(crate) fn connect_to_one(address: &str) -> Kv {
    let only = OneNode { channel: channel(None), address: address.to_owned() };
    Kv::new(sender_of(only, vec![address.to_owned()]))
}

/// Leads all addresses to one node.
struct OneNode {
    channel: GrpcChannel,
    address: String,
}

impl Channel for OneNode {
    fn node(&self, _: NodeId) -> Arc<dyn Service> {
        self.channel.address(&self.address)
    }

    fn address(&self, _: &str) -> Arc<dyn Service> {
        self.channel.address(&self.address)
    }

    fn learn(&self, _: Member) {}
}

/// Returns the new version.
pub(super) async fn put(kv: &Kv, key: Bytes, value: Bytes) -> Result<u64, Failed> {
    version_of(kv.put(key, value, WriteOptions::default()).await?)
}

pub(super) async fn put_together(kv: &Kv, pairs: Vec<(Bytes, Bytes)>) -> Result<(), Failed> {
    let puts = pairs.into_iter().map(|(key, value)| Operation::Put { key, value }).collect();
    version_of(kv.write(Vec::new(), puts, WriteOptions::default()).await?).map(drop)
}

/// Returns whether the key exists.
pub(super) async fn get(kv: &Kv, key: Bytes, from_follower: bool) -> Result<bool, Failed> {
    let read = if from_follower { ReadKind::Follower } else { ReadKind::Linearizable };
    Ok(kv.get(key, ReadOptions { read, deadline: None }).await?.found.is_some())
}

/// Returns the new version.
pub(super) async fn compare_and_set(kv: &Kv, keys: &[(Bytes, u64)], value: &Bytes) -> Result<u64, Failed> {
    let (mut conditions, mut puts) = (Vec::new(), Vec::new());
    for (key, version) in keys {
        conditions.push(Condition::Version { key: key.clone(), version: Timestamp(*version) });
        puts.push(Operation::Put { key: key.clone(), value: value.clone() });
    }
    version_of(kv.write(conditions, puts, WriteOptions::default()).await?)
}

/// Returns the number of keys that were found.
pub(super) async fn scan(kv: &Kv, range: KeyRange, limit: u64) -> Result<usize, Failed> {
    let (mut pages, mut found) = (kv.scan(ScanOptions { limit: Some(limit), ..ScanOptions::of(range) }), 0);
    while let Some(page) = pages.try_next().await? {
        found += page.items.len();
    }
    Ok(found)
}

/// What a transaction reads before it changes the first of its keys.
#[derive(Clone, Default)]
pub(crate) struct Reads {
    pub(crate) keys: Vec<Bytes>,
    /// The ranges that contain exactly these keys. Without any, the keys are read with one batch get.
    pub(crate) ranges: Vec<KeyRange>,
}

pub(super) async fn transact(kv: &Kv, reads: &Reads, value: &Bytes) -> Result<(), Failed> {
    kv.transact(|txn| read_and_put(txn, reads, value)).await?;
    Ok(())
}

async fn read_and_put(txn: Transaction, reads: &Reads, value: &Bytes) -> Result<(), FunctionError> {
    let found: usize = if reads.ranges.is_empty() {
        txn.get_many(reads.keys.clone()).await?.iter().flatten().count()
    } else {
        let scans: Vec<_> =
            reads.ranges.iter().map(|range| txn.scan(ScanOptions::of(range.clone()))).collect();
        try_join_all(scans).await?.iter().map(Vec::len).sum()
    };
    if found != reads.keys.len() {
        return Err(format!("a transaction found {found} of {} keys", reads.keys.len()).into());
    }
    txn.put(&reads.keys[0], value.clone());
    Ok(())
}

fn version_of(written: Written) -> Result<u64, Failed> {
    match written.outcome {
        Outcome::Done { version, .. } => Ok(version.0),
        Outcome::ConditionFailed { .. } => Err("compare-and-set: the version was another one".into()),
    }
}
