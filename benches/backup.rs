//! Speed of a backup, and the latencies of clients before and during it: `quorate backup create` to a directory, and
//! `etcdctl snapshot save` with the same data. Both clusters have three nodes on this machine, one after the other.
//!
//! ```text
//! cargo bench --bench backup -- --etcd PATH      etcdctl must be in the directory of etcd
//! ```

#[path = "cluster/mod.rs"]
mod cluster;
// The clients need only a part of these files.
#[path = "side-by-side/client.rs"]
#[allow(dead_code)]
mod client;
#[path = "side-by-side/connection.rs"]
#[allow(dead_code)]
mod connection;
#[path = "side-by-side/echo.rs"]
#[allow(dead_code)]
mod echo;
#[path = "side-by-side/etcd.rs"]
#[allow(dead_code)]
mod etcd;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Parser;
use client::{Api, Client};
use cluster::{Cluster, Failed};
use etcd::Etcd;
use futures::future::try_join_all;
use quorate::commands::measure::load::{Action, Sequence, Tally, key};
use tokio::process::Command;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

const NODES: usize = 3;
/// Clients that store the data.
const FILLING: usize = 64;

#[derive(Debug, Parser)]
#[command(about = "Measure the speed of a backup and its effect on clients")]
struct Args {
    /// The etcd program; without it, etcd is left out
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// MiB of values
    #[arg(long, default_value_t = 200)]
    mib: usize,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 1_024)]
    value_size: usize,
    /// Number of clients that store values, and of clients that read them
    #[arg(long, default_value_t = 4)]
    clients: usize,
    /// How long latencies are measured before the backup
    #[arg(long, default_value = "10s", value_parser = humantime::parse_duration)]
    window: Duration,
    /// Maximum rate of reading from each node of Quorate, per second
    #[arg(long, default_value = "64MiB")]
    rate: String,
    /// Passed by cargo
    #[arg(long, hide = true)]
    bench: bool,
}

impl Args {
    fn keys(&self) -> usize {
        ((self.mib << 20) / self.value_size).max(1)
    }
}

/// A store with its data, and the command that copies it.
struct Store {
    name: &'static str,
    /// One connection to each node.
    connections: Vec<Client>,
    /// Nodes from which the command reads.
    nodes_read: usize,
    command: Command,
}

#[tokio::main]
async fn main() -> Result<(), Failed> {
    let args = Args::parse();
    let directory = tempfile::tempdir()?;
    println!(
        "| store | seconds | MB/s per node read | put p99, ms: before | during | get p99, ms: before | during |"
    );
    println!("|---|---|---|---|---|---|---|");
    {
        let cluster = Cluster::start(directory.path().join("quorate"), NODES).await?;
        let addresses: Vec<String> = (0..NODES).map(|node| cluster.processes.client_address(node)).collect();
        let mut command = Command::new(env!("CARGO_BIN_EXE_quorate"));
        command.args(["backup", "create", "--rate", &args.rate, "--endpoints", &addresses.join(",")]);
        command.arg(directory.path().join("backups"));
        let connections = connect(Api::Quorate, &addresses).await?;
        measure(Store { name: "Quorate", connections, nodes_read: NODES, command }, &args).await?;
    }
    if let Some(program) = &args.etcd {
        let etcd = Etcd::start(program, &directory.path().join("etcd"), NODES).await?;
        // The given path can be a link.
        let mut command = Command::new(program.canonicalize()?.with_file_name("etcdctl"));
        command.args(["snapshot", "save", "--endpoints", &etcd.leader().await?]);
        command.arg(directory.path().join("snapshot.db"));
        let connections = connect(Api::Etcd, &etcd.addresses()).await?;
        measure(Store { name: "etcd", connections, nodes_read: 1, command }, &args).await?;
    }
    Ok(())
}

async fn connect(api: Api, addresses: &[String]) -> Result<Vec<Client>, Failed> {
    try_join_all(addresses.iter().map(|address| Client::open(api, address, None))).await
}

/// Stores the data, copies it under load, and prints a row of the table.
async fn measure(store: Store, args: &Args) -> Result<(), Failed> {
    let Store { name, connections, nodes_read, mut command } = store;
    fill(&connections, args).await?;
    let (_, before) = load(&connections, args, sleep(args.window)).await?;
    let began = Instant::now();
    let copy = async { (command.output().await, began.elapsed()) };
    let ((output, took), during) = load(&connections, args, copy).await?;
    let output = output?;
    if !output.status.success() {
        return Err(format!("{name}: {}", String::from_utf8_lossy(&output.stderr)).into());
    }
    let (seconds, bytes) = (took.as_secs_f64(), (args.keys() * args.value_size) as f64);
    println!(
        "| {name} | {seconds:.1} | {:.1} | {} | {} | {} | {} |",
        bytes / 1e6 / seconds / nodes_read as f64,
        p99_ms(&before, Action::Put),
        p99_ms(&during, Action::Put),
        p99_ms(&before, Action::Get),
        p99_ms(&during, Action::Get),
    );
    Ok(())
}

fn p99_ms(tally: &Tally, action: Action) -> String {
    let report = tally.to_json(Duration::from_secs(1));
    let us = report[action.name()]["p99_us"].as_f64();
    us.map_or_else(|| "none".to_owned(), |us| format!("{:.2}", us / 1_000.0))
}

/// Stores every key once.
async fn fill(connections: &[Client], args: &Args) -> Result<(), Failed> {
    let mut clients = JoinSet::new();
    for first in 0..FILLING {
        let mut client = connections[first % connections.len()].clone();
        let (keys, value_size, mut random) = (args.keys(), args.value_size, Sequence::new(first as u64));
        clients.spawn(async move {
            for number in (first..keys).step_by(FILLING) {
                client.put(key("bench/", number as u64), random.value(value_size)).await?;
            }
            Ok::<(), Failed>(())
        });
    }
    while let Some(filled) = clients.join_next().await {
        filled??;
    }
    Ok(())
}

/// Lets clients store and read until `end`. Returns its result and their latencies.
async fn load<T>(
    connections: &[Client],
    args: &Args,
    end: impl Future<Output = T>,
) -> Result<(T, Tally), Failed> {
    let has_ended = Arc::new(AtomicBool::new(false));
    let mut clients = JoinSet::new();
    for number in 0..2 * args.clients {
        let client = connections[number % connections.len()].clone();
        let action = if number < args.clients { Action::Put } else { Action::Get };
        let random = Sequence::new(number as u64);
        clients.spawn(drive(client, action, random, (args.keys(), args.value_size), Arc::clone(&has_ended)));
    }
    let ended = end.await;
    has_ended.store(true, Ordering::Relaxed);
    let mut all = Tally::default();
    while let Some(tally) = clients.join_next().await {
        all.add(tally??);
    }
    Ok((ended, all))
}

/// One client: one request after the other.
async fn drive(
    mut client: Client,
    action: Action,
    mut random: Sequence,
    (keys, value_size): (usize, usize),
    has_ended: Arc<AtomicBool>,
) -> Result<Tally, Failed> {
    let mut tally = Tally::default();
    while !has_ended.load(Ordering::Relaxed) {
        let key = key("bench/", random.below(keys as u64));
        let value = random.value(value_size);
        let began = Instant::now();
        match action {
            Action::Put => _ = client.put(key, value).await?,
            Action::Get | Action::Scan => client.get(key, false).await?,
        }
        tally.done(action, began.elapsed());
    }
    Ok(tally)
}
