//! Puts under constant load. Short turns do not show what a store puts off: merging files, collecting old versions,
//! splitting shards.
//!
//! Each store runs alone. etcd is measured before and after Quorate, since the speed of the machine can change in between.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::Failed;
use crate::client::Way;
use crate::measure::load;
use crate::measure::requests::{Data, Load, Operation, Target};
use crate::stores::cluster::Setup;
use crate::stores::usage::disk_bytes;
use crate::stores::{Contestant, Store};

const CLIENTS: usize = 64;
/// One line of the table. etcd's speed hardly changes, so it gets only one line each time.
const LINE: Duration = Duration::from_secs(60);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The etcd program; without it, etcd is left out
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Send the requests to Quorate through its etcd API
    #[arg(long)]
    etcd_api: bool,
    /// How the puts reach Quorate
    #[arg(long, value_enum, default_value = "calls", conflicts_with = "etcd_api")]
    way: Way,
    /// How long Quorate is measured
    #[arg(long, default_value = "12m", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Number of keys
    #[arg(long, default_value_t = Data::SMALL.keys, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Size of each value in bytes
    #[arg(long, default_value_t = Data::SMALL.value_bytes)]
    value_bytes: usize,
}

/// Prints a line for each minute of each store.
pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    println!(
        "| store | minute | puts/s | CPU ms per put | MiB of memory per node | MiB of disk space, all nodes |"
    );
    println!("|---|---|---|---|---|---|");
    let setup = Setup { has_etcd_api: args.etcd_api, ..Setup::default() };
    let measure_etcd =
        async || match Store::maybe_start_etcd(args.etcd.as_deref(), directory, setup.nodes).await? {
            Some(etcd) => sustain(&etcd, args, args.duration.min(LINE)).await,
            None => Ok(()),
        };
    measure_etcd().await?;
    let mut quorate = Store::start_quorate("Quorate", directory, &setup).await?;
    sustain(&quorate, args, args.duration).await?;
    let started = quorate.cluster_mut()?.restart().await?;
    drop(quorate);
    measure_etcd().await?;
    println!("\nAll nodes of Quorate were killed, and ready {started:.1?} after their start");
    Ok(())
}

async fn sustain(store: &Store, args: &Args, duration: Duration) -> Result<(), Failed> {
    let data = Data { keys: args.keys, value_bytes: args.value_bytes };
    data.fill(&store.routes().await?, 0..data.keys).await?;
    let puts = Load { operation: Operation::Put, target: Target::Leader, clients: CLIENTS, data };
    let contestant = Contestant::new(store, args.way);
    for minute in 1..=duration.as_secs().div_ceil(LINE.as_secs()) {
        let (routes, cpu_before) = (contestant.routes().await?, store.cpu_seconds()?);
        let done = puts.run(&routes, minute, Duration::ZERO, load::after(duration.min(LINE))).await?;
        let (done, memory) = (done.without_errors()?, store.memory_bytes()?);
        println!(
            "| {} | {minute} | {:.0} | {:.3} | {} | {} |",
            contestant.name(),
            done.per_second,
            (store.cpu_seconds()? - cpu_before) * 1_000.0 / done.requests as f64,
            (memory.iter().sum::<u64>() >> 20) / memory.len() as u64,
            disk_bytes(&store.directory)? >> 20,
        );
    }
    Ok(())
}
