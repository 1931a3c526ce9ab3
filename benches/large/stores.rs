//! Takes the figures of one store, and prints each as a row of a table.

use std::fmt::Display;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{fs, io};

use quorate::client::Admin;
use quorate::types::overview::Overview;
use quorate::wire::request::OverviewQuery;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use crate::client::Api;
use crate::cluster::{CHANGE_MAX, Cluster, Failed, PROGRAM, memory_bytes};
use crate::etcd::Etcd;
use crate::load::{Clients, Operation, key};
use crate::{Args, Part};

/// A store is at rest this long after the last request or operator: two checkpoints have shortened the log.
const REST: Duration = Duration::from_secs(12);
/// The load just before the nodes are killed.
const LAST_PUTS: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(100);

/// What is common to all stores.
struct Figures<'a> {
    args: &'a Args,
    store: &'a str,
    /// The data directory of the first node.
    data: PathBuf,
}

impl Figures<'_> {
    fn print(&self, figure: &str, value: impl Display) {
        println!("| {} | {figure} | {value} |", self.store);
    }

    fn seconds(&self, figure: &str, time: Duration) {
        self.print(figure, format!("{:.2} s", time.as_secs_f64()));
    }

    fn disk(&self, when: &str) -> Result<(), Failed> {
        let data_bytes = self.args.keys * (key(0).len() + self.args.value_bytes) as u64;
        let bytes = bytes_below(&self.data)?;
        let times = bytes as f64 / data_bytes as f64;
        self.print(
            &format!("disk space of a node {when}"),
            format!("{} MiB, {times:.2} times the data", bytes >> 20),
        );
        Ok(())
    }

    fn memory(&self, when: &str, pids: &[u32]) -> Result<(), Failed> {
        let bytes = pids.iter().map(|pid| memory_bytes(*pid)).collect::<Result<Vec<_>, _>>()?;
        let most = bytes.into_iter().max().unwrap_or(0);
        self.print(&format!("memory of a node {when}"), format!("{} MiB", most >> 20));
        Ok(())
    }

    async fn fill(&self, clients: &Clients<'_>, pids: &[u32]) -> Result<(), Failed> {
        self.print("keys stored per second", clients.fill().await?.round());
        self.memory("after that", pids)
    }

    async fn requests(&self, clients: &Clients<'_>, pids: &[u32]) -> Result<(), Failed> {
        for (name, operation) in [("gets", Operation::Get), ("puts", Operation::Put)] {
            clients.run(operation, self.args.window / 4).await?;
            let (per_second, failed) = clients.run(operation, self.args.window).await?;
            self.print(&format!("{name} per second"), format!("{per_second:.0}, {failed} failed"));
        }
        self.memory("after these", pids)
    }
}

pub(crate) async fn measure_etcd(args: &Args, program: &Path, directory: &Path) -> Result<(), Failed> {
    let mut etcd = Etcd::start(program, directory, args.nodes).await?;
    let figures = Figures { args, store: "etcd", data: directory.join("n0") };
    let addresses = etcd.addresses();
    let connect = || Clients::connect(args, Api::Etcd, &addresses);
    let clients = connect().await?;
    figures.fill(&clients, &etcd.pids()).await?;
    sleep(REST).await;
    figures.disk("at rest")?;
    if args.has(Part::Requests) {
        figures.requests(&clients, &etcd.pids()).await?;
    }
    if args.has(Part::Restart) {
        clients.run(Operation::Put, LAST_PUTS).await?;
        etcd.kill_and_start()?;
        let began = Instant::now();
        while let Err(error) = async { connect().await?.get_everywhere().await }.await {
            if began.elapsed() > CHANGE_MAX {
                return Err(error);
            }
            sleep(POLL).await;
        }
        figures.seconds("all nodes ready after kill -9", began.elapsed());
    }
    Ok(())
}

pub(crate) async fn measure_quorate(args: &Args, engine: &str, directory: &Path) -> Result<(), Failed> {
    let start =
        |name| Cluster::start_with(directory.join(name), args.nodes, vec![format!("--engine={engine}")]);
    let mut cluster = start("filled").await?;
    let figures = Figures { args, store: engine, data: cluster.processes.data(0).to_owned() };
    let clients = Clients::connect(args, Api::Quorate, &addresses(&cluster)).await?;
    figures.fill(&clients, &cluster.pids()).await?;
    figures.print("shards", at_rest(&cluster).await?.shards.len());
    figures.disk("at rest")?;
    if args.has(Part::Requests) {
        figures.requests(&clients, &cluster.pids()).await?;
    }
    if args.has(Part::Restart) {
        clients.run(Operation::Put, LAST_PUTS).await?;
        figures.seconds("all nodes ready after kill -9", cluster.restart().await?);
        figures.memory("after that start", &cluster.pids())?;
    }
    let backup = directory.join("backup").display().to_string();
    if args.has(Part::Restore) {
        figures.seconds("backup", run(&cluster, &["backup", "create", &backup]).await?);
    }
    if args.has(Part::Replica) {
        new_replica(&figures, &mut cluster).await?;
    }
    if args.has(Part::Deletion) {
        deletion(&figures, &cluster).await?;
    }
    if args.has(Part::Space) {
        returned_space(&figures, &mut cluster).await?;
    }
    drop(cluster);
    if args.has(Part::Restore) {
        fs::remove_dir_all(directory.join("filled"))?;
        let time = run(&start("restored").await?, &["restore", &backup]).await?;
        figures.print("keys restored per second", (args.keys as f64 / time.as_secs_f64()).round());
    }
    Ok(())
}

/// Placement stays paused, so that the new node gets nothing else.
async fn new_replica(figures: &Figures<'_>, cluster: &mut Cluster) -> Result<(), Failed> {
    let shards = at_rest(cluster).await?.shards;
    let sizes = shards.iter().filter_map(|shard| Some((shard.report.as_ref()?.size.bytes, shard.shard.id)));
    let (bytes, shard) = sizes.max().ok_or("no shard has reported its size")?;
    run(cluster, &["placement", "pause"]).await?;
    cluster.join(1).await?;
    let (admin, node) =
        (Admin::new(cluster.sender()), cluster.ready_status(figures.args.nodes).await?.member.id);
    let began = Instant::now();
    admin.add_replica(shard, node, Some(CHANGE_MAX)).await?;
    let speed = bytes as f64 / 1e6 / began.elapsed().as_secs_f64();
    figures.print("a new replica", format!("{speed:.0} MB/s, {} MiB", bytes >> 20));
    Ok(())
}

async fn deletion(figures: &Figures<'_>, cluster: &Cluster) -> Result<(), Failed> {
    let keys = figures.args.keys / 10;
    figures.seconds(&format!("deletion of {keys} keys"), delete_below(cluster, keys).await?);
    let scan = ["scan", "--prefix", "bench/", "--limit", "1", "--keys-only", "--timeout", "60s"];
    for which in ["first", "second"] {
        let time = run(cluster, &scan).await?;
        figures.print(&format!("{which} `scan --limit 1` behind them"), format!("{} ms", time.as_millis()));
    }
    Ok(())
}

/// Only sled needs a rewrite.
async fn returned_space(figures: &Figures<'_>, cluster: &mut Cluster) -> Result<(), Failed> {
    delete_below(cluster, figures.args.keys / 2).await?;
    sleep(figures.args.history).await;
    figures.disk("after half of the keys were deleted")?;
    if figures.store == "sled" {
        cluster.processes.set_arguments(0, &["--rewrite-engine"]);
        figures.seconds("start with --rewrite-engine", cluster.restart().await?);
        figures.disk("after that")?;
    }
    Ok(())
}

async fn delete_below(cluster: &Cluster, end: u64) -> Result<Duration, Failed> {
    run(cluster, &["delete", "--start", "bench/", "--end", str::from_utf8(&key(end))?]).await
}

/// Waits until placement has had no operator for a while.
async fn at_rest(cluster: &Cluster) -> Result<Overview, Failed> {
    let (admin, mut changed) = (Admin::new(cluster.sender()), Instant::now());
    loop {
        let overview = admin.overview(OverviewQuery { shards: true }, Some(CHANGE_MAX)).await?;
        if !overview.operators.is_empty() {
            changed = Instant::now();
        } else if changed.elapsed() >= REST {
            return Ok(overview);
        }
        sleep(POLL * 5).await;
    }
}

fn addresses(cluster: &Cluster) -> Vec<String> {
    (0..cluster.processes.count()).map(|node| cluster.processes.client_address(node)).collect()
}

/// Runs a command of the program, and returns its duration.
async fn run(cluster: &Cluster, arguments: &[&str]) -> Result<Duration, Failed> {
    let began = Instant::now();
    let output = Command::new(PROGRAM)
        .args(arguments)
        .args(["--endpoints", &addresses(cluster).join(",")])
        .output()
        .await?;
    match output.status.success() {
        true => Ok(began.elapsed()),
        false => Err(format!("{arguments:?}: {}", String::from_utf8_lossy(&output.stderr)).into()),
    }
}

/// The allocated bytes of all files. Files that vanish meanwhile do not count.
fn bytes_below(directory: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        bytes += match entry.metadata() {
            Ok(found) if found.is_dir() => bytes_below(&entry.path())?,
            found => found.map_or(0, |found| found.blocks() * 512),
        };
    }
    Ok(bytes)
}
