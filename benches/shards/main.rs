//! Speed over the number of shards, beside etcd, and over the number of nodes.
//!
//! ```text
//! cargo bench --bench shards -- --etcd PATH --charts docs/images
//! ```
//!
//! Each part measures when placement has had no operator for ten seconds and the leaders are balanced. Like Quorate's client
//! libraries, the clients send each request to the leader of its key. `nodes` needs root, for its control groups.

mod chart;
#[allow(dead_code)]
#[path = "../side-by-side/client.rs"]
mod client;
#[path = "../cluster/mod.rs"]
mod cluster;
#[path = "../side-by-side/connection.rs"]
mod connection;
#[allow(dead_code)]
#[path = "../side-by-side/echo.rs"]
mod echo;
#[allow(dead_code)]
#[path = "../side-by-side/etcd.rs"]
mod etcd;
mod idle;
mod limit;
mod load;
mod nodes;
mod requests;
mod sharded;

use std::path::PathBuf;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use cluster::{Failed, PROGRAM};
use load::Operation;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// Puts, gets and transfers over the number of shards
    Requests,
    /// The cost of shards without requests and with rare writes, and their failover
    Idle,
    /// Puts and gets over the number of nodes, each with the same share of a processor
    Nodes,
}

#[derive(Debug, Parser)]
#[command(about = "Measures speed over the number of shards and nodes")]
struct Args {
    /// What to measure
    #[arg(long, value_enum, value_delimiter = ',', default_value = "requests,idle,nodes")]
    parts: Vec<Part>,
    /// The etcd program; without it, etcd is left out
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Builds of Quorate. Only requests compares several; the charts and the other parts take the first one
    #[arg(long, value_name = "PATHS", value_delimiter = ',', default_value = PROGRAM)]
    builds: Vec<PathBuf>,
    /// Write the charts to this directory
    #[arg(long, value_name = "DIR")]
    charts: Option<PathBuf>,
    /// For requests: numbers of shards
    #[arg(long, value_delimiter = ',', default_values_t = [1, 2, 4, 16, 64])]
    shards: Vec<u64>,
    /// For requests: numbers of clients, each with one request at a time
    #[arg(long, value_delimiter = ',', default_values_t = [1, 64, 256])]
    clients: Vec<u64>,
    /// For requests: their kinds
    #[arg(long, value_enum, value_delimiter = ',', default_value = "put,get,get-anywhere,transfer")]
    operations: Vec<Operation>,
    /// For requests: measured time of one turn
    #[arg(long, default_value = "1s", value_parser = humantime::parse_duration)]
    turn: Duration,
    /// For requests: turns of each store for each kind; the median counts
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// For idle: number of shards
    #[arg(long, default_value_t = 1_000)]
    idle_shards: u64,
    /// For nodes: the numbers of nodes to which a cluster of three grows
    #[arg(long, value_delimiter = ',', default_values_t = [6, 9])]
    nodes: Vec<usize>,
    /// For idle and nodes: measured time of each figure
    #[arg(long, default_value = "10s", value_parser = humantime::parse_duration)]
    window: Duration,
    /// Passed by cargo
    #[arg(long, hide = true)]
    bench: bool,
}

// One thread for all clients: they wake each other without the system.
#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Failed> {
    let args = Args::parse();
    for part in &args.parts {
        let directory = tempfile::tempdir()?;
        match part {
            Part::Requests => requests::compare(&args, directory.path()).await?,
            Part::Idle => idle::measure(&args, directory.path()).await?,
            Part::Nodes => nodes::compare(&args, directory.path()).await?,
        }
    }
    Ok(())
}
