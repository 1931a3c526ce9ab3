//! The benchmarks. `cargo bench -- --help` lists them.
//!
//! All nodes and clients run on this machine, so only ratios mean something for other machines. [`measure::turns`] has the
//! method of all comparisons, and [`measure::load`] the loop of all clients. The data of the nodes is below `TMPDIR`.

mod client;
mod stores;
mod measure;
mod parts;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use parts::{
    backup, contention, encryption, growth, idle, large, linear, neighbors, nodes, plan, read_replicas,
    requests, sustained, watches,
};

type Failed = Box<dyn std::error::Error + Send + Sync>;

/// Measures Quorate, alone and beside etcd
#[derive(Parser)]
#[command(bin_name = "cargo bench --")]
struct Arguments {
    #[command(subcommand)]
    part: Part,
    /// Passed by cargo
    #[arg(long, hide = true, global = true)]
    bench: bool,
}

#[derive(Subcommand)]
enum Part {
    /// Compare the requests per second of etcd, of numbers of shards, of TLS and of other builds
    Requests(requests::Args),
    /// Measure puts under constant load, minute by minute
    Sustained(sustained::Args),
    /// Compare the delay and the cost of many watches with etcd
    Watches(watches::Args),
    /// Compare both engines and etcd with millions of keys
    Large(large::Args),
    /// Compare three nodes with more nodes; needs root
    Nodes(nodes::Args),
    /// Compare three voters alone and with read replicas; needs root
    ReadReplicas(read_replicas::Args),
    /// Measure the cost and the failover of many idle shards
    Idle(idle::Args),
    /// Compare the speed of a backup and its effect on clients with etcd
    Backup(backup::Args),
    /// Compare backups and restores with and without encryption
    Encryption(encryption::Args),
    /// Compare the speed of one user alone and beside a user that floods the cluster
    Neighbors(neighbors::Args),
    /// Measure clients that compete for the first job of a queue, and large writes to two shards
    Contention(contention::Args),
    /// Measure write latencies while a cluster grows
    Growth(growth::Args),
    /// Measure one decision of placement for 1,000 and 10,000 shards
    Plan,
    /// Measure the linearizability checker on long histories
    Linear(linear::Args),
}

// One thread for all clients: they wake each other without the system, and responses that arrive together are
// handled together.
#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    match run(Arguments::parse().part).await {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

async fn run(part: Part) -> Result<(), Failed> {
    let directory = tempfile::tempdir()?;
    let directory = directory.path();
    match part {
        Part::Requests(args) => requests::run(&args, directory).await?,
        Part::Sustained(args) => sustained::run(&args, directory).await?,
        Part::Watches(args) => watches::run(&args, directory).await?,
        Part::Large(args) => large::run(&args, directory).await?,
        Part::Nodes(args) => nodes::run(&args, directory).await?,
        Part::ReadReplicas(args) => read_replicas::run(&args, directory).await?,
        Part::Idle(args) => idle::run(&args, directory).await?,
        Part::Backup(args) => backup::run(&args, directory).await?,
        Part::Encryption(args) => encryption::run(&args, directory).await?,
        Part::Neighbors(args) => neighbors::run(&args, directory).await?,
        Part::Contention(args) => contention::run(&args, directory).await?,
        Part::Growth(args) => growth::run(&args, directory).await?,
        Part::Plan => plan::run(),
        Part::Linear(args) => linear::run(&args)?,
    }
    Ok(())
}
