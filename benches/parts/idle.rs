//! The memory and processor time that many shards use without requests and with rare writes, and how soon other nodes lead
//! them after `kill -9`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::try_join_all;
use quorate::commands::measure::load::Sequence;
use quorate::types::{Key, NodeId};
use quorate::wire::request::NodeStatus;
use tokio::time::{Instant, sleep, sleep_until};

use crate::Failed;
use crate::measure::load;
use crate::measure::requests::{Connections, Data};
use crate::stores::cluster::{Cluster, PROGRAM, Setup};
use crate::stores::usage::{cpu_seconds, memory_bytes};

/// Between two rare writes of a shard.
const WRITE_INTERVAL: Duration = Duration::from_secs(2);
/// Between two looks at the leaders.
const POLL: Duration = Duration::from_millis(100);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of shards
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=Data::SMALL.keys))]
    shards: u64,
    /// Measured time of each figure
    #[arg(long, default_value = "10s", value_parser = humantime::parse_duration)]
    window: Duration,
    /// Measure another build of Quorate instead of this one
    #[arg(long, value_name = "PATH")]
    build: Option<PathBuf>,
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    let program = args.build.clone().unwrap_or_else(|| PROGRAM.into());
    let cluster = Cluster::start(directory, &Setup { program, ..Setup::default() }).await?;
    cluster.split(Data::SMALL.first_keys(args.shards)).await?;
    cluster.balance_quickly().await?;
    let connections = Connections::open(&cluster.routes().await?).await?;
    println!("{} idle shards: {}", args.shards, used(&cluster, load::after(args.window)).await?);
    let rare = used(&cluster, write_rarely(&connections, args.shards, args.window)).await?;
    println!("with a write each in {WRITE_INTERVAL:?}: {rare}");
    sleep(args.window).await;
    lose_node(cluster).await
}

/// The share of a core that each node uses during `work`, and the largest memory of a node afterwards.
async fn used(cluster: &Cluster, work: impl Future<Output = Result<(), Failed>>) -> Result<String, Failed> {
    let totals = || cluster.pids().into_iter().map(cpu_seconds).collect::<Result<Vec<f64>, Failed>>();
    let (before, began) = (totals()?, Instant::now());
    work.await?;
    let percent = |(after, before): (f64, f64)| {
        format!("{:.1} %", (after - before) * 100.0 / began.elapsed().as_secs_f64())
    };
    let shares: Vec<String> = totals()?.into_iter().zip(before).map(percent).collect();
    let memory = cluster.pids().into_iter().map(memory_bytes).collect::<Result<Vec<u64>, Failed>>()?;
    let memory_mib = memory.into_iter().max().unwrap_or(0) >> 20;
    Ok(format!("{} of a core, at most {memory_mib} MiB of memory", shares.join(", ")))
}

/// The writes are spread evenly over the time.
async fn write_rarely(connections: &Connections, shards: u64, time: Duration) -> Result<(), Failed> {
    let began = Instant::now();
    let write = async |(shard, key): (u64, Key)| {
        let (mut connections, mut random) = (connections.clone(), Sequence::new(shard));
        let mut due = began + WRITE_INTERVAL.mul_f64(shard as f64 / shards as f64);
        while due < began + time {
            sleep_until(due).await;
            connections.leader_of(&key).put(key.clone(), random.value(Data::SMALL.value_bytes)).await?;
            due += WRITE_INTERVAL;
        }
        Ok::<(), Failed>(())
    };
    try_join_all((0..).zip(Data::SMALL.first_keys(shards)).map(write)).await.map(drop)
}

/// Kills the node that leads most shards, and prints how long these have no leader.
async fn lose_node(mut cluster: Cluster) -> Result<(), Failed> {
    let led_by = |status: &NodeStatus, lost| {
        status.groups.iter().filter(|group| group.leader == Some(NodeId(lost as u64 + 1))).count()
    };
    let (before, nodes) = (cluster.ready_status(0).await?, 0..cluster.processes.count());
    let lost = nodes.clone().max_by_key(|node| led_by(&before, *node)).unwrap_or_default();
    cluster.processes.kill(lost)?;
    let began = Instant::now();
    for node in nodes.filter(|node| *node != lost) {
        // Without a leader for every group, a node is not ready.
        while !cluster.ready_status(node).await.is_ok_and(|status| led_by(&status, lost) == 0) {
            sleep(POLL).await;
        }
    }
    let (led, elapsed) = (led_by(&before, lost), began.elapsed());
    println!("{led} shards of a killed node have a new leader after {elapsed:.2?}");
    Ok(())
}
