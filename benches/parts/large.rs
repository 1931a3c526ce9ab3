//! Nodes with much data: both engines and etcd.
//!
//! The stores take turns while they are filled and while they answer requests. The other figures are of events that change
//! a store, such as a deletion. Each is measured once, while the other stores are idle, and has no ratio.
//!
//! Ten million keys need about 30 GB below `TMPDIR`, and 20 GiB of memory for etcd.

use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ValueEnum;
use futures::future::try_join_all;
use quorate::client::Admin;
use tokio::time::{Instant, sleep};

use crate::Failed;
use crate::client::Way;
use crate::measure::load;
use crate::measure::requests::{Data, Load, Operation, Target};
use crate::measure::speed::Comparison;
use crate::measure::turns::Turns;
use crate::stores::cluster::{CHANGE_MAX, Setup, timed};
use crate::stores::usage::disk_bytes;
use crate::stores::{Contestant, Routes, Store};

/// They send requests to all nodes, as clients do that do not know the leaders.
const CLIENTS: usize = 64;
/// The load just before the nodes are killed.
const LAST_PUTS: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Puts and gets of random keys
    Requests,
    /// The start after all nodes were killed under load
    Restart,
    /// A new replica of the largest shard on another node
    Replica,
    /// A backup, and its restore into a new cluster
    Restore,
    /// The deletion of a tenth of the keys, and scans behind them
    Deletion,
    /// Disk space after half of the keys were deleted; waits for --history
    Space,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of keys
    #[arg(long, default_value_t = 5_000_000, value_parser = clap::value_parser!(u64).range(1_000..))]
    keys: u64,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 256)]
    value_bytes: usize,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: u8,
    /// Engines of Quorate
    #[arg(long, value_delimiter = ',', num_args = 0.., default_value = "sled,fjall")]
    engines: Vec<String>,
    /// The etcd program; without it, etcd is left out
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// What to measure after the keys are stored
    #[arg(long, value_enum, value_delimiter = ',', num_args = 0.., default_value = "requests,restart,replica,restore,deletion,space")]
    parts: Vec<Part>,
    /// How the measured puts and gets reach Quorate
    #[arg(long, value_enum, default_value = "calls")]
    way: Way,
    /// Measured time of one turn of puts or gets
    #[arg(long, default_value = "10s", value_parser = humantime::parse_duration)]
    turn: Duration,
    #[command(flatten)]
    turns: Turns,
    /// For space: the time after which deleted keys are gone
    #[arg(long, default_value = "20m", value_parser = humantime::parse_duration)]
    history: Duration,
}

impl Args {
    fn has(&self, part: Part) -> bool {
        self.parts.contains(&part)
    }

    fn data(&self) -> Data {
        Data { keys: self.keys, value_bytes: self.value_bytes }
    }

    fn load(&self, operation: Operation) -> Load {
        Load { operation, target: Target::Any, clients: CLIENTS, data: self.data() }
    }

    async fn start(&self, engine: &str, directory: &Path) -> Result<Store, Failed> {
        let arguments = vec![format!("--engine={engine}")];
        Store::start_quorate(
            engine,
            directory,
            &Setup { nodes: self.nodes.into(), arguments, ..Setup::default() },
        )
        .await
    }
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    if args.way == Way::Library {
        return Err("--way library is not possible: the requests go to all nodes in turn".into());
    }
    let mut stores = Vec::new();
    for engine in &args.engines {
        stores.push(args.start(engine, directory).await?);
    }
    stores.extend(Store::maybe_start_etcd(args.etcd.as_deref(), directory, args.nodes.into()).await?);
    let figures = compare(&stores.iter().collect::<Vec<_>>(), args).await?;
    println!("\n| store | figure | value |\n|---|---|---|\n{}", figures.join("\n"));
    // The last one first: etcd needs most of the memory.
    while let Some(mut store) = stores.pop() {
        if args.has(Part::Restart) {
            restart(&mut store, args).await?;
        }
        if !store.is_etcd() {
            measure_events(store, args, directory).await?;
        }
    }
    Ok(())
}

/// Fills the stores and sends requests, in turns. Returns rows with the memory and the disk space that they use.
async fn compare(stores: &[&Store], args: &Args) -> Result<Vec<String>, Failed> {
    Comparison::print_header(&["request"]);
    let first_of = |turn| turn * args.keys / args.turns.count;
    let fill =
        async |routes: &Routes, turn| args.data().fill(routes, first_of(turn)..first_of(turn + 1)).await;
    let with = |way| stores.iter().map(|store| Contestant::new(store, way)).collect::<Vec<_>>();
    Comparison::of(&with(Way::Calls), args.turns, fill).await?.print("keys stored");
    let mut figures =
        stores.iter().map(|store| memory(store, "after the load")).collect::<Result<Vec<_>, _>>()?;
    try_join_all(stores.iter().map(|store| store.wait_at_rest())).await?;
    for store in stores {
        figures.push(disk(store, args, "at rest")?);
        if let Ok(cluster) = store.cluster() {
            figures.push(row(store, "shards", cluster.overview().await?.shards.len()));
        }
    }
    if args.has(Part::Requests) {
        for (name, operation) in [("gets", Operation::Get), ("puts", Operation::Put)] {
            let load = args.load(operation);
            Comparison::of_load(&with(args.way), load, args.turns, args.turn).await?.print(name);
        }
        for store in stores {
            figures.push(memory(store, "after the requests")?);
        }
    }
    Ok(figures)
}

async fn restart(store: &mut Store, args: &Args) -> Result<(), Failed> {
    let routes = store.routes().await?;
    args.load(Operation::Put).run(&routes, args.turns.count, Duration::ZERO, load::after(LAST_PUTS)).await?;
    let time = store.restart(&Data::key(0)).await?;
    print_time(store, "all nodes ready after kill -9", time);
    println!("{}", memory(store, "after that start")?);
    Ok(())
}

/// The figures that only Quorate has.
async fn measure_events(mut store: Store, args: &Args, directory: &Path) -> Result<(), Failed> {
    let (engine, backup) = (store.name.clone(), tempfile::tempdir_in(directory)?);
    let backup = backup.path().join("backup").display().to_string();
    if args.has(Part::Restore) {
        print_time(&store, "backup", command(&store, &["backup", "create", &backup]).await?);
    }
    if args.has(Part::Replica) {
        new_replica(&mut store).await?;
    }
    if args.has(Part::Deletion) {
        deletion(&store, args.keys / 10).await?;
    }
    if args.has(Part::Space) {
        returned_space(&mut store, args).await?;
    }
    store.remove()?;
    if args.has(Part::Restore) {
        let restored = args.start(&engine, directory).await?;
        let time = command(&restored, &["restore", &backup]).await?;
        println!(
            "{}",
            row(&restored, "keys restored per second", (args.keys as f64 / time.as_secs_f64()).round())
        );
        restored.remove()?;
    }
    Ok(())
}

/// Placement stays paused, so that the new node gets nothing else.
async fn new_replica(store: &mut Store) -> Result<(), Failed> {
    store.wait_at_rest().await?;
    command(store, &["placement", "pause"]).await?;
    let cluster = store.cluster_mut()?;
    let shards = cluster.overview().await?.shards;
    let sizes = shards.iter().filter_map(|shard| Some((shard.report.as_ref()?.size.bytes, shard.shard.id)));
    let (bytes, shard) = sizes.max().ok_or("no shard has reported its size")?;
    cluster.join(1).await?;
    let node = cluster.ready_status(cluster.processes.count() - 1).await?.member.id;
    let began = Instant::now();
    Admin::new(cluster.sender()).add_replica(shard, node, Some(CHANGE_MAX)).await?;
    let speed = bytes as f64 / 1e6 / began.elapsed().as_secs_f64();
    println!("{}", row(store, "a new replica", format!("{speed:.0} MB/s, {} MiB", bytes >> 20)));
    Ok(())
}

async fn deletion(store: &Store, keys: u64) -> Result<(), Failed> {
    print_time(store, &format!("deletion of {keys} keys"), delete_below(store, keys).await?);
    let scan = ["scan", "--prefix", "bench/", "--limit", "1", "--keys-only", "--timeout", "60s"];
    for which in ["first", "second"] {
        print_time(store, &format!("{which} `scan --limit 1` behind them"), command(store, &scan).await?);
    }
    Ok(())
}

/// Only sled needs a rewrite.
async fn returned_space(store: &mut Store, args: &Args) -> Result<(), Failed> {
    delete_below(store, args.keys / 2).await?;
    sleep(args.history).await;
    println!("{}", disk(store, args, "after half of the keys were deleted")?);
    if store.name == "sled" {
        store.cluster_mut()?.processes.set_arguments(0, &["--rewrite-engine"]);
        let time = store.cluster_mut()?.restart().await?;
        print_time(store, "start with --rewrite-engine", time);
        println!("{}", disk(store, args, "after that")?);
    }
    Ok(())
}

async fn delete_below(store: &Store, end: u64) -> Result<Duration, Failed> {
    command(store, &["delete", "--start", "bench/", "--end", str::from_utf8(&Data::key(end))?]).await
}

async fn command(store: &Store, arguments: &[&str]) -> Result<Duration, Failed> {
    timed(store.cluster()?.command(arguments)).await
}

fn print_time(store: &Store, figure: &str, time: Duration) {
    println!("{}", row(store, figure, format!("{time:.2?}")));
}

/// The node that uses most.
fn memory(store: &Store, when: &str) -> Result<String, Failed> {
    let most = store.memory_bytes()?.into_iter().max().unwrap_or(0);
    Ok(row(store, &format!("memory of a node {when}"), format!("{} MiB", most >> 20)))
}

/// The first node.
fn disk(store: &Store, args: &Args, when: &str) -> Result<String, Failed> {
    let bytes = disk_bytes(&store.directory.join("n1"))?;
    let times = bytes as f64 / (args.keys * (Data::key(0).len() + args.value_bytes) as u64) as f64;
    let value = format!("{} MiB, {times:.2} times the data", bytes >> 20);
    Ok(row(store, &format!("disk space of a node {when}"), value))
}

fn row(store: &Store, figure: &str, value: impl Display) -> String {
    format!("| {} | {figure} | {value} |", store.name)
}
