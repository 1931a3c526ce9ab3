//! The clients. Each sends one request at a time, to one of the nodes, as clients do that do not know the leaders.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use quorate::commands::measure::load::{self, Sequence};
use tokio::time::{Instant, sleep};

use crate::Args;
use crate::client::{Api, Client};
use crate::cluster::Failed;

const CLIENTS: usize = 64;
/// Clients that store all keys, and the keys in each of their requests. etcd accepts no more.
const FILLING_CLIENTS: usize = 16;
const KEYS_PER_REQUEST: u64 = 128;
/// A request that stores keys for the first time is repeated so often, since shards are split meanwhile.
const ATTEMPTS_MAX: u32 = 100;
const RETRY_PAUSE: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, Copy)]
pub(crate) enum Operation {
    Put,
    Get,
}

pub(crate) fn key(number: u64) -> Bytes {
    load::key("bench/", number)
}

/// A connection to each node.
pub(crate) struct Clients<'a> {
    args: &'a Args,
    connections: Vec<Client>,
}

impl<'a> Clients<'a> {
    pub(crate) async fn connect(
        args: &'a Args,
        api: Api,
        addresses: &[String],
    ) -> Result<Clients<'a>, Failed> {
        let connections = addresses.iter().map(|address| Client::open(api, address, None));
        Ok(Clients { args, connections: try_join_all(connections).await? })
    }

    fn take(&self, count: usize) -> impl Iterator<Item = Client> {
        self.connections.iter().cycle().take(count).cloned()
    }

    /// Stores all keys in ascending order. Returns the keys per second.
    pub(crate) async fn fill(&self) -> Result<f64, Failed> {
        let (began, next) = (Instant::now(), Cell::new(0));
        let fill = async |mut client: Client| {
            while next.get() < self.args.keys {
                let first = next.replace(next.get() + KEYS_PER_REQUEST);
                let mut random = Sequence::new(first);
                let numbers = first..next.get().min(self.args.keys);
                let pairs: Vec<_> =
                    numbers.map(|number| (key(number), random.value(self.args.value_bytes))).collect();
                let mut attempts = 1;
                while let Err(error) = client.put_all(pairs.clone()).await {
                    if attempts == ATTEMPTS_MAX {
                        return Err(error);
                    }
                    attempts += 1;
                    sleep(RETRY_PAUSE).await;
                }
            }
            Ok(())
        };
        try_join_all(self.take(FILLING_CLIENTS).map(fill)).await?;
        Ok(self.args.keys as f64 / began.elapsed().as_secs_f64())
    }

    /// Sends requests for random keys. Returns those that succeeded per second, and the number of the others.
    pub(crate) async fn run(&self, operation: Operation, time: Duration) -> Result<(f64, u64), Failed> {
        let (began, done, failed) = (Instant::now(), Cell::new(0), Cell::new(0));
        let send = async |mut client: Client| {
            let mut random = Sequence::new(rand::random());
            while began.elapsed() < time {
                let key = key(random.below(self.args.keys));
                let answer = match operation {
                    Operation::Put => client.put(key, random.value(self.args.value_bytes)).await.map(drop),
                    Operation::Get => client.get(key, false).await,
                };
                let count = if answer.is_ok() { &done } else { &failed };
                count.set(count.get() + 1);
            }
            Ok::<(), Failed>(())
        };
        try_join_all(self.take(CLIENTS).map(send)).await?;
        Ok((done.get() as f64 / began.elapsed().as_secs_f64(), failed.get()))
    }

    /// Reads a key at each node.
    pub(crate) async fn get_everywhere(&self) -> Result<(), Failed> {
        let get = async |mut client: Client| client.get(key(0), false).await;
        try_join_all(self.take(self.connections.len()).map(get)).await.map(drop)
    }
}
