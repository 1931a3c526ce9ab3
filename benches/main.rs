//! The benchmarks. `cargo bench -- --help` lists them, and `benches/all` runs those of `docs/performance.md`.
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
    application, backup, beside, catch_up, failover, full_etcd, idle, large, neighbors, nodes, read_replicas,
    requests, restore, shop, sustained, terabyte, watches, wide,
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
    /// Compare the speed of a watch that begins in the past with etcd
    CatchUp(catch_up::Args),
    /// Compare the time without writes after the loss of the leader with etcd
    Failover(failover::Args),
    /// Compare both engines and etcd with millions of keys
    Large(large::Args),
    /// Compare the times of gets and puts beside an import, large values and a range deletion with etcd
    Beside(beside::Args),
    /// Measure fjall in a model of a terabyte, at a thousandth of its size
    Terabyte(terabyte::Args),
    /// Compare lists, updates and compactions of etcd clients with gigabytes of data
    FullEtcd(full_etcd::Args),
    /// Add nodes to three overloaded ones, each node with the same share of a processor; needs root
    Nodes(nodes::Args),
    /// Compare a program in Go on three such nodes and on more; needs root and Go
    Application(application::Args),
    /// Compare the work of placement for 100 nodes and 20,000 shards with that for a tenth of them
    Wide(wide::Args),
    /// Compare a restore into three nodes with one into more nodes; needs root
    Restore(restore::Args),
    /// Compare three voters alone and with read replicas; needs root
    ReadReplicas(read_replicas::Args),
    /// Measure the cost and the failover of many idle shards
    Idle(idle::Args),
    /// Compare the speed of a backup and its effect on clients with etcd
    Backup(backup::Args),
    /// Compare the speed of one user alone and beside a user that floods the cluster
    Neighbors(neighbors::Args),
    /// Compare sales of one product to many buyers with etcd, and check them through faults
    Shop(shop::Args),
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
        Part::CatchUp(args) => catch_up::run(&args, directory).await?,
        Part::Failover(args) => failover::run(&args, directory).await?,
        Part::Large(args) => large::run(&args, directory).await?,
        Part::Beside(args) => beside::run(&args, directory).await?,
        Part::Terabyte(args) => terabyte::run(&args, directory)?,
        Part::FullEtcd(args) => full_etcd::run(&args, directory).await?,
        Part::Nodes(args) => nodes::run(&args, directory).await?,
        Part::Application(args) => application::run(&args, directory).await?,
        Part::Wide(args) => wide::run(&args),
        Part::Restore(args) => restore::run(&args, directory).await?,
        Part::ReadReplicas(args) => read_replicas::run(&args, directory).await?,
        Part::Idle(args) => idle::run(&args, directory).await?,
        Part::Backup(args) => backup::run(&args, directory).await?,
        Part::Neighbors(args) => neighbors::run(&args, directory).await?,
        Part::Shop(args) => shop::run(&args, directory).await?,
    }
    Ok(())
}
