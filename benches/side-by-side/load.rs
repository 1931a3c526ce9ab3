//! The clients: each sends one request, waits for the response and sends the next one.

use std::time::Duration;

use clap::ValueEnum;
use quorate::commands::measure::load::{Sequence, key};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::Data;
use crate::client::Client;
use crate::cluster::{Failed, cpu_seconds};
use crate::report::Run;
use crate::store::{Kind, Store};
use crate::watches::PrefixWatch;

/// Clients that share a connection.
const CLIENTS_PER_CONNECTION: usize = 32;
/// Clients that store the keys before the comparison.
const FILL_CLIENTS: usize = 16;
/// Keys and bytes that one of their requests stores. etcd accepts 128 keys and 1.5 MiB.
const FILL_KEYS: usize = 100;
const FILL_BYTES: usize = 256 * 1024;
/// The first key of the second shard, behind all others.
pub(crate) const SECOND_SHARD: &str = "second/";
/// Keys that one scan reads.
const SCAN_KEYS: u64 = 100;
/// The size of a typical object of Kubernetes.
const OBJECT_BYTES: usize = 2 * 1024;
/// The warm-up takes this part of the measured time.
const WARM_UP_DIVISOR: u32 = 5;

/// One kind of request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Operation {
    /// Stores a value
    Put,
    /// Reads a key, linearizable
    Get,
    /// Reads a key from the answering node, possibly out of date
    FollowerGet,
    /// Stores and reads in turn
    Half,
    /// Compares a version and stores a value
    CompareAndSet,
    /// The same with 2 KiB and a watch that receives the previous values, as in Kubernetes; needs --etcd-api
    WatchedUpdate,
    /// Compares the versions of two keys and stores both
    Transfer,
    /// The same with keys in two shards
    TransferAcross,
    /// Reads 100 keys
    Scan,
}

/// The nodes that receive the requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(crate) enum Target {
    /// The leader
    Leader,
    /// All nodes in turn
    Any,
}

/// One row of the report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Case {
    pub(crate) operation: Operation,
    pub(crate) target: Target,
    pub(crate) clients: usize,
}

/// One turn of a store.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Turn {
    /// Selects the keys: others in each round, and the same ones for all stores.
    pub(crate) round: u64,
    /// Time before the measurement.
    pub(crate) warm_up: Duration,
    pub(crate) measured: Duration,
}

impl Turn {
    /// The store that had the last turn finishes its work in the first part, which does not count.
    pub(crate) fn after_another_store(round: u32, measured: Duration) -> Turn {
        Turn { round: round.into(), warm_up: measured / WARM_UP_DIVISOR, measured }
    }
}

/// When the measurement of a turn begins and ends.
#[derive(Debug, Clone, Copy)]
struct Measured {
    begin: Instant,
    end: Instant,
}

/// What a client has done in a turn.
struct Done {
    /// All requests, also before the measurement.
    requests: u64,
    per_second: f64,
}

/// Stores every key once.
pub(crate) async fn fill(store: &Store, data: Data) -> Result<(), Failed> {
    if store.kind == Kind::Echo {
        return Ok(());
    }
    let mut running = JoinSet::new();
    let at_once = (FILL_BYTES / data.value_size.max(1)).clamp(1, FILL_KEYS);
    for (client, mut nodes) in (0..).zip(connect(store, &[store.leader().await?], FILL_CLIENTS).await?) {
        let value = Sequence::new(client).value(data.value_size);
        running.spawn(async move {
            for first in (client * at_once as u64..data.keys).step_by(FILL_CLIENTS * at_once) {
                // The version of a key that does not exist is 0.
                let keys = (first..data.keys).take(at_once).map(|number| (key("bench/", number), 0));
                nodes[0].compare_and_set(&keys.collect::<Vec<_>>(), &value).await?;
            }
            Ok::<(), Failed>(())
        });
    }
    while let Some(filled) = running.join_next().await {
        filled??;
    }
    Ok(())
}

/// The nodes of each client, the first one first. Clients share the connections.
async fn connect(store: &Store, addresses: &[String], clients: usize) -> Result<Vec<Vec<Client>>, Failed> {
    let to_each = clients.div_ceil(CLIENTS_PER_CONNECTION * addresses.len());
    let mut connections = Vec::new();
    for address in addresses.iter().cycle().take(to_each * addresses.len()) {
        connections.push(store.connect(address).await?);
    }
    let nodes_of = |client: usize| {
        let shared = client / addresses.len() % to_each;
        let mut nodes = connections[shared * addresses.len()..][..addresses.len()].to_vec();
        nodes.rotate_left(client % addresses.len());
        nodes
    };
    Ok((0..clients).map(nodes_of).collect())
}

/// Sends the requests of one turn.
pub(crate) async fn measure(store: &Store, case: Case, data: Data, turn: Turn) -> Result<Run, Failed> {
    let leader = store.leader().await?;
    let addresses = match case.target {
        Target::Leader => vec![leader.clone()],
        Target::Any => store.addresses(),
    };
    let clients = connect(store, &addresses, case.clients).await?;
    let watch = match case.operation {
        Operation::WatchedUpdate => Some(PrefixWatch::open(&leader, "own/").await?),
        _ => None,
    };
    let cpu_before = (store.cpu_seconds()?, cpu_seconds(std::process::id())?);
    let begin = Instant::now() + turn.warm_up;
    let measured = Measured { begin, end: begin + turn.measured };
    let mut running = JoinSet::new();
    for (number, nodes) in (0..).zip(clients) {
        let random = Sequence::new(turn.round << 32 | number);
        running.spawn(drive(nodes, case.operation, (number, random), data, measured));
    }
    let (mut requests, mut per_second) = (0, 0.0);
    while let Some(done) = running.join_next().await {
        let done = done??;
        requests += done.requests;
        per_second += done.per_second;
    }
    if let Some(watch) = watch {
        // A store must not gain time by sending events later.
        let (written, began) = (begin.elapsed(), Instant::now());
        watch.wait_for(requests + case.clients as u64).await?;
        per_second *= written.as_secs_f64() / (written + began.elapsed()).as_secs_f64();
    }
    Ok(Run {
        requests,
        per_second,
        cpu_seconds: store.cpu_seconds()? - cpu_before.0,
        client_cpu_seconds: cpu_seconds(std::process::id())? - cpu_before.1,
        leader_moved: leader != store.leader().await?,
    })
}

/// One client: one request after the other. Its speed is measured from one response to a later one, so that slow
/// requests count correctly in a short turn.
async fn drive(
    mut nodes: Vec<Client>,
    operation: Operation,
    (number, mut random): (u64, Sequence),
    data: Data,
    measured: Measured,
) -> Result<Done, Failed> {
    let value =
        random.value(if operation == Operation::WatchedUpdate { OBJECT_BYTES } else { data.value_size });
    let own_keys = match operation {
        Operation::CompareAndSet | Operation::WatchedUpdate => 1,
        Operation::Transfer | Operation::TransferAcross => 2,
        _ => 0,
    };
    let mut own = Vec::new();
    for account in 0..own_keys {
        let prefix =
            if (operation, account) == (Operation::TransferAcross, 1) { SECOND_SHARD } else { "own/" };
        let key = key(prefix, 2 * number + account);
        own.push((key.clone(), nodes[0].put(key, value.clone()).await?));
    }
    let count = nodes.len();
    let mut first = None;
    for request in 0.. {
        let node = &mut nodes[request % count];
        let any = key("bench/", random.below(data.keys));
        match operation {
            Operation::Put => _ = node.put(any, value.clone()).await?,
            Operation::Get => node.get(any, false).await?,
            Operation::FollowerGet => node.get(any, true).await?,
            Operation::Half if request % 2 == 0 => _ = node.put(any, value.clone()).await?,
            Operation::Half => node.get(any, false).await?,
            Operation::CompareAndSet
            | Operation::WatchedUpdate
            | Operation::Transfer
            | Operation::TransferAcross => {
                let version = node.compare_and_set(&own, &value).await?;
                own.iter_mut().for_each(|(_, current)| *current = version);
            }
            Operation::Scan => {
                let first = random.below(data.keys.saturating_sub(SCAN_KEYS).max(1));
                node.scan(key("bench/", first), SCAN_KEYS).await?;
            }
        }
        let now = Instant::now();
        match first {
            None if now >= measured.begin => first = Some((request, now)),
            Some((before, since)) if now >= measured.end => {
                let per_second = (request - before) as f64 / (now - since).as_secs_f64();
                return Ok(Done { requests: request as u64 + 1, per_second });
            }
            None | Some(_) => {}
        }
    }
    unreachable!("the loop has no other end")
}
