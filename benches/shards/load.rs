//! The clients: each sends one request, waits for the response and sends the next one.

use std::time::Duration;

use bytes::Bytes;
use clap::ValueEnum;
use futures::future::try_join_all;
use quorate::commands::measure::load::{self, Sequence};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::client::{Api, Client};
use crate::cluster::Failed;

pub(crate) const KEYS: u64 = 10_000;
const VALUE_BYTES: usize = 256;
const CLIENTS_PER_CONNECTION: u64 = 32;
/// Clients that store the keys before the measurement.
const FILL_CLIENTS: u64 = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Operation {
    /// Stores a value
    Put,
    /// Reads a key, linearizable
    Get,
    /// The same at all nodes in turn, as a client does that does not know the leaders
    GetAnywhere,
    /// Compares the versions of two keys that are half of all keys apart, and stores both
    Transfer,
}

/// Where the requests go.
#[derive(Clone)]
pub(crate) struct Routes {
    pub(crate) api: Api,
    pub(crate) addresses: Vec<String>,
    /// For each shard, the place of its leader among the addresses.
    pub(crate) leaders: Vec<usize>,
}

/// The connections of a client to all nodes. Clones share them.
#[derive(Clone)]
pub(crate) struct Nodes {
    clients: Vec<Client>,
    leaders: Vec<usize>,
}

/// What all clients have done in a turn.
#[derive(Default)]
pub(crate) struct Done {
    /// All requests that succeeded, also before the measurement.
    pub(crate) requests: u64,
    pub(crate) per_second: f64,
    pub(crate) errors: Vec<Failed>,
}

pub(crate) fn key(number: u64) -> Bytes {
    load::key("bench/", number)
}

impl Nodes {
    pub(crate) async fn connect(routes: &Routes) -> Result<Nodes, Failed> {
        let clients = routes.addresses.iter().map(|address| Client::open(routes.api, address, None));
        Ok(Nodes { clients: try_join_all(clients).await?, leaders: routes.leaders.clone() })
    }

    fn leader(&mut self, key: u64) -> &mut Client {
        let shard = key * self.leaders.len() as u64 / KEYS;
        &mut self.clients[self.leaders[shard as usize]]
    }

    pub(crate) async fn put(&mut self, number: u64) -> Result<u64, Failed> {
        let value = Sequence::new(number).value(VALUE_BYTES);
        self.leader(number).put(key(number), value).await
    }
}

/// Stores every key once.
pub(crate) async fn fill(routes: &Routes) -> Result<(), Failed> {
    let nodes = Nodes::connect(routes).await?;
    let fill = async |first| {
        let mut nodes = nodes.clone();
        for number in (first..KEYS).take((KEYS / FILL_CLIENTS) as usize) {
            nodes.put(number).await?;
        }
        Ok::<(), Failed>(())
    };
    try_join_all((0..KEYS).step_by((KEYS / FILL_CLIENTS) as usize).map(fill)).await.map(drop)
}

/// Sends requests for a while. The first fifth of the time warms up, and is not measured.
pub(crate) async fn run(
    routes: &Routes,
    (operation, clients): (Operation, u64),
    time: Duration,
) -> Result<Done, Failed> {
    let mut shared = Vec::new();
    for _ in 0..clients.div_ceil(CLIENTS_PER_CONNECTION * routes.addresses.len() as u64) {
        shared.push(Nodes::connect(routes).await?);
    }
    let begin = Instant::now() + time / 5;
    let mut running = JoinSet::new();
    for (number, nodes) in (0..clients).zip(shared.into_iter().cycle()) {
        let worker = Worker::new(nodes, operation, number * (KEYS / 2) / clients);
        running.spawn(worker.run(begin, begin + time));
    }
    let mut all = Done::default();
    while let Some(done) = running.join_next().await {
        let done = done??;
        all.requests += done.requests;
        all.per_second += done.per_second;
        all.errors.extend(done.errors);
    }
    Ok(all)
}

/// One client.
struct Worker {
    nodes: Nodes,
    operation: Operation,
    random: Sequence,
    value: Bytes,
    /// The first key of its transfers, and both keys with their versions.
    own: u64,
    accounts: Vec<(Bytes, u64)>,
}

impl Worker {
    fn new(nodes: Nodes, operation: Operation, own: u64) -> Worker {
        let mut random = Sequence::new(rand::random());
        Worker { nodes, operation, value: random.value(VALUE_BYTES), random, own, accounts: Vec::new() }
    }

    /// The speed is measured from one response to a later one, so that slow requests count correctly in a short turn.
    async fn run(mut self, begin: Instant, end: Instant) -> Result<Done, Failed> {
        if self.operation == Operation::Transfer {
            for number in [self.own, self.own + KEYS / 2] {
                self.accounts.push((key(number), self.nodes.put(number).await?));
            }
        }
        let (mut done, mut first) = (Done::default(), None);
        loop {
            match self.request().await {
                Ok(()) => done.requests += 1,
                Err(error) => done.errors.push(error),
            }
            let now = Instant::now();
            match first {
                None if now >= begin => first = Some((done.requests, now)),
                Some((before, since)) if now >= end => {
                    done.per_second = (done.requests - before) as f64 / (now - since).as_secs_f64();
                    return Ok(done);
                }
                None | Some(_) => {}
            }
        }
    }

    async fn request(&mut self) -> Result<(), Failed> {
        let any = self.random.below(KEYS);
        match self.operation {
            Operation::Put => self.nodes.leader(any).put(key(any), self.value.clone()).await.map(drop),
            Operation::Get => self.nodes.leader(any).get(key(any), false).await,
            Operation::GetAnywhere => {
                let node = self.random.below(self.nodes.clients.len() as u64);
                self.nodes.clients[node as usize].get(key(any), false).await
            }
            Operation::Transfer => {
                let version =
                    self.nodes.leader(self.own).compare_and_set(&self.accounts, &self.value).await?;
                self.accounts.iter_mut().for_each(|(_, current)| *current = version);
                Ok(())
            }
        }
    }
}
