//! The requests that all stores get, and the clients that send them.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::ValueEnum;
use futures::future::try_join_all;
use quorate::client::Kv;
use quorate::commands::measure::load::{Sequence, key};
use quorate::types::{Key, KeyRange};
use tokio::time::Instant;

use super::load::{self, Done, Worker};
use crate::Failed;
use crate::client::library::Reads;
use crate::client::watch::PrefixWatch;
use crate::client::{Client, Way, library};
use crate::stores::Routes;

/// Clients with calls that share a connection.
const CLIENTS_PER_CONNECTION: usize = 32;
/// Clients that share an instance of the library, as in one application. An instance limits its requests in progress.
const CLIENTS_PER_LIBRARY: usize = 512;
/// Keys that one scan reads.
const SCAN_KEYS: u64 = 100;
/// Keys that one transaction reads.
pub(crate) const TRANSACTION_KEYS: u64 = 10;
/// The size of a typical object of Kubernetes.
const OBJECT_BYTES: usize = 2 * 1024;
/// The prefix of keys that only one client changes.
const OWN: &str = "own/";
/// The prefix of the entries of an index.
const INDEX: &str = "index/";

/// One kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Operation {
    /// Stores a value
    Put,
    /// Reads a key, linearizable
    Get,
    /// Reads a key from the answering node, possibly out of date
    FollowerGet,
    /// Compares a version and stores a value
    CompareAndSet,
    /// The same with 2 KiB and a watch that receives the previous values, as in Kubernetes; needs --etcd-api
    WatchedUpdate,
    /// Compares the versions of two keys that are half of all keys apart, and stores both
    Transfer,
    /// Reads 100 keys
    Scan,
    /// A transaction that scans 10 adjacent keys and changes one of them; always with the library, and not for etcd
    TransactionScan,
    /// The same with two ranges of 5 keys that are half of all keys apart, so in two shards with --shards 2
    TransactionScanTwo,
    /// Like transaction-scan, with a batch get instead of the scan
    TransactionGet,
    /// Like transaction-scan-two, with a batch get instead of the scans
    TransactionGetTwo,
    /// Stores two adjacent keys in one write, as for the records of one customer
    Neighbors,
    /// Stores a record and its entry in an index, whose keys are far apart, in one write
    Indexed,
}

impl Operation {
    pub(crate) fn is_transaction(self) -> bool {
        matches!(
            self,
            Operation::TransactionScan
                | Operation::TransactionScanTwo
                | Operation::TransactionGet
                | Operation::TransactionGetTwo
        )
    }
}

/// The nodes that receive the requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Target {
    /// The leader of the key
    Leader,
    /// All nodes in turn
    Any,
}

/// The stored data. Values hardly compress.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Data {
    pub(crate) keys: u64,
    pub(crate) value_bytes: usize,
}

impl Data {
    pub(crate) const PREFIX: &str = "bench/";
    pub(crate) const SMALL: Data = Data { keys: 10_000, value_bytes: 256 };

    pub(crate) fn key(number: u64) -> Key {
        key(Data::PREFIX, number)
    }

    /// The first keys of this many shards of the same size.
    pub(crate) fn first_keys(self, shards: u64) -> impl Iterator<Item = Key> {
        (0..shards).map(move |shard| Data::key((shard * self.keys).div_ceil(shards)))
    }
}

/// Some clients with one kind of request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    pub(crate) operation: Operation,
    pub(crate) target: Target,
    pub(crate) clients: usize,
    pub(crate) data: Data,
}

impl Load {
    /// Sends requests as [`load::run`] describes. The turn selects the keys, which are the same for all stores.
    pub(crate) async fn run(
        self,
        routes: &Routes,
        turn: u64,
        warm_up: Duration,
        end: impl Future<Output = Result<(), Failed>>,
    ) -> Result<Done, Failed> {
        let mut senders = self.connect(routes, turn).await?;
        if self.operation != Operation::WatchedUpdate {
            return load::run(&mut senders, warm_up, end).await;
        }
        let watch = PrefixWatch::open(&routes.addresses[routes.leader_of(OWN.as_bytes())], OWN).await?;
        let began = Instant::now();
        load::run(&mut senders, warm_up, end).await?.with_events(watch, began).await
    }

    pub(crate) async fn connect(self, routes: &Routes, turn: u64) -> Result<Vec<Sender>, Failed> {
        let used_nodes = match self.target {
            Target::Leader => routes.leaders.len().min(routes.addresses.len()),
            Target::Any => routes.addresses.len(),
        };
        let sets = match routes.way {
            Way::Calls => self.clients.div_ceil(CLIENTS_PER_CONNECTION * used_nodes),
            Way::Library => self.clients.div_ceil(CLIENTS_PER_LIBRARY),
        };
        let shared = try_join_all((0..sets).map(|_| Connections::open(routes))).await?;
        let senders = (0..self.clients as u64).zip(shared.iter().cycle()).map(|(number, connections)| {
            let random = Sequence::new(turn << 40 | (self.operation as u64) << 32 | number);
            Sender::new(self, connections.clone(), number, random)
        });
        try_join_all(senders).await
    }

    /// The keys whose versions a client compares.
    fn own_keys(self, client: u64) -> Vec<Key> {
        let half = self.data.keys / 2;
        match self.operation {
            Operation::CompareAndSet | Operation::WatchedUpdate => vec![key(OWN, client)],
            Operation::Transfer => {
                let first = client * half / self.clients as u64;
                vec![Data::key(first), Data::key(first + half)]
            }
            Operation::Put
            | Operation::Get
            | Operation::FollowerGet
            | Operation::Scan
            | Operation::TransactionScan
            | Operation::TransactionScanTwo
            | Operation::TransactionGet
            | Operation::TransactionGetTwo
            | Operation::Neighbors
            | Operation::Indexed => Vec::new(),
        }
    }

    /// What the transactions of a client read. No other client uses these keys, so there are no conflicts.
    fn reads(self, client: u64) -> Reads {
        let mut reads = Reads::default();
        if !self.operation.is_transaction() {
            return reads;
        }
        let scans = matches!(self.operation, Operation::TransactionScan | Operation::TransactionScanTwo);
        let has_two = matches!(self.operation, Operation::TransactionScanTwo | Operation::TransactionGetTwo);
        let (parts, half) = (1 + u64::from(has_two), self.data.keys / 2);
        for part in 0..parts {
            let start = client * half / self.clients as u64 + part * self.data.keys.div_ceil(2);
            let end = start + TRANSACTION_KEYS / parts;
            reads.keys.extend((start..end).map(Data::key));
            if scans {
                reads.ranges.push(KeyRange { start: Data::key(start), end: Some(Data::key(end)) });
            }
        }
        reads
    }
}

/// A connection to each node. Clones share them.
#[derive(Clone)]
pub(crate) struct Connections {
    pub(crate) clients: Vec<Client>,
    routes: Arc<Routes>,
}

impl Connections {
    pub(crate) async fn open(routes: &Routes) -> Result<Connections, Failed> {
        let open = |address: &String| {
            let address = address.clone();
            async move { Client::open(routes.api, &address, routes.tls.clone()).await }
        };
        let mut clients = try_join_all(routes.addresses.iter().map(open)).await?;
        if routes.way == Way::Library {
            let channel = library::channel(routes.tls.clone());
            let kv = Kv::new(library::sender_of(channel, routes.addresses.clone()));
            clients.iter_mut().for_each(|client| client.use_library(kv.clone()));
        }
        Ok(Connections { clients, routes: Arc::new(routes.clone()) })
    }

    pub(crate) fn leader_of(&mut self, key: &[u8]) -> &mut Client {
        &mut self.clients[self.routes.leader_of(key)]
    }
}

/// One client of a [`Load`].
pub(crate) struct Sender {
    load: Load,
    connections: Connections,
    random: Sequence,
    /// Begins with the number of the client, and rises with each request.
    count: u64,
    /// The keys whose versions it compares, with these versions.
    own: Vec<(Key, u64)>,
    reads: Reads,
}

impl Sender {
    async fn new(
        load: Load,
        connections: Connections,
        number: u64,
        random: Sequence,
    ) -> Result<Sender, Failed> {
        let mut sender =
            Sender { load, connections, random, count: number, own: Vec::new(), reads: load.reads(number) };
        for key in load.own_keys(number) {
            let value = sender.value();
            let version = sender.connections.leader_of(&key).put(key.clone(), value).await?;
            sender.own.push((key, version));
        }
        Ok(sender)
    }

    fn value(&mut self) -> Bytes {
        let is_object = self.load.operation == Operation::WatchedUpdate;
        self.random.value(if is_object { OBJECT_BYTES } else { self.load.data.value_bytes })
    }

    /// The key that is written together with the first one.
    fn second_key(&mut self, first: &Key) -> Key {
        if self.load.operation == Operation::Indexed {
            key(INDEX, self.random.below(self.load.data.keys))
        } else {
            [first, &b"/total"[..]].concat().into()
        }
    }

    /// The first key of the next request.
    fn key(&mut self) -> Key {
        let following = if self.load.operation == Operation::Scan { SCAN_KEYS } else { 0 };
        match self.own.first() {
            Some((key, _)) => key.clone(),
            None => Data::key(self.random.below(self.load.data.keys.saturating_sub(following).max(1))),
        }
    }
}

impl Worker for Sender {
    async fn request(&mut self) -> Result<(), Failed> {
        let key = self.key();
        self.count += 1;
        let node = match self.load.target {
            Target::Leader => self.connections.routes.leader_of(&key),
            Target::Any => self.count as usize % self.connections.clients.len(),
        };
        match self.load.operation {
            Operation::Get => self.connections.clients[node].get(key, false).await,
            Operation::FollowerGet => self.connections.clients[node].get(key, true).await,
            Operation::Scan => self.connections.clients[node].scan(key, SCAN_KEYS).await,
            Operation::Put => {
                let value = self.value();
                self.connections.clients[node].put(key, value).await.map(drop)
            }
            Operation::Neighbors | Operation::Indexed => {
                let second = self.second_key(&key);
                let pairs = vec![(key, self.value()), (second, self.value())];
                self.connections.clients[node].put_together(pairs).await
            }
            Operation::CompareAndSet | Operation::WatchedUpdate | Operation::Transfer => {
                let value = self.value();
                let version = self.connections.clients[node].compare_and_set(&self.own, &value).await?;
                self.own.iter_mut().for_each(|(_, current)| *current = version);
                Ok(())
            }
            Operation::TransactionScan
            | Operation::TransactionScanTwo
            | Operation::TransactionGet
            | Operation::TransactionGetTwo => {
                let value = self.value();
                self.connections.clients[node].transact(&self.reads, &value).await
            }
        }
    }
}
