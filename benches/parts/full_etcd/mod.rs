//! The requests of a Kubernetes API server, when one keyspace has gigabytes: Quorate with fjall, and etcd.

mod lists;
mod writes;

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ValueEnum;

use crate::Failed;
use crate::client::Way;
use crate::measure::fill::Filling;
use crate::measure::requests::Data;
use crate::measure::speed::Comparison;
use crate::measure::turns::Turns;
use crate::parts::large::report::{begin_figures, begin_speeds, print, print_memory};
use crate::stores::cluster::{PROGRAM, Setup};
use crate::stores::usage::disk_bytes;
use crate::stores::{Contestant, Routes, Store};

const NODES: usize = 3;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    /// The first count of all keys, later counts, first pages, and lists in pages of 10,000 and 500 keys
    Lists,
    /// Puts of random keys, and updates that compare a random key while a watch gets the previous values
    Writes,
    /// Puts of 8 clients, before and during a compaction
    Compaction,
}

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of keys
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1_000..))]
    keys: u64,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 2_048)]
    value_bytes: usize,
    /// The etcd program; without it, etcd is left out
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Measure another build of Quorate instead of this one
    #[arg(long, value_name = "PATH")]
    build: Option<PathBuf>,
    /// What to measure after the keys are stored
    #[arg(long, value_enum, value_delimiter = ',', num_args = 0.., default_value = "lists,writes,compaction")]
    parts: Vec<Part>,
    /// For compaction: the number of revisions that it removes
    #[arg(long, default_value_t = 500_000)]
    revisions: u64,
    /// Measured time of one turn
    #[arg(long, default_value = "2s", value_parser = humantime::parse_duration)]
    turn: Duration,
    #[command(flatten)]
    turns: Turns,
}

impl Args {
    fn data(&self) -> Data {
        Data { keys: self.keys, value_bytes: self.value_bytes }
    }
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    let setup = Setup {
        program: args.build.clone().unwrap_or_else(|| PROGRAM.into()),
        arguments: vec!["--engine=fjall".to_owned()],
        has_etcd_api: true,
        compares_replicas: false,
        ..Setup::default()
    };
    let quorate = Store::start_quorate("Quorate", directory, &setup).await?;
    let etcd = Store::maybe_start_etcd(args.etcd.as_deref(), directory, NODES).await?;
    let stores = [&quorate].into_iter().chain(&etcd);
    compare(&stores.map(|store| Contestant::new(store, Way::Calls)).collect::<Vec<_>>(), args).await?;
    etcd.map_or(Ok(()), Store::remove)?;
    if args.parts.contains(&Part::Compaction) {
        writes::during_compaction(&quorate, args).await?;
    }
    Ok(())
}

/// The writes come after the lists, so that Quorate keeps its counts current meanwhile, as it does for Kubernetes.
async fn compare(contestants: &[Contestant<'_>], args: &Args) -> Result<(), Failed> {
    let fill = async |routes: &Routes, round: u64| {
        let [first, end] = [round, round + 1].map(|round| round * args.keys / args.turns.count);
        Filling::new(args.data()).store(routes, first..end).await
    };
    begin_speeds();
    Comparison::of(contestants, args.turns, fill).await?.print("keys stored");
    if args.parts.contains(&Part::Lists) {
        lists::compare(contestants, args).await?;
    }
    if args.parts.contains(&Part::Writes) {
        writes::compare(contestants, args).await?;
    }
    begin_figures();
    for Contestant { store, .. } in contestants {
        print_memory(store, "after these requests")?;
        print(
            store,
            "disk space of a node",
            format!("{} MiB", disk_bytes(&store.directory.join("n1"))? >> 20),
        );
    }
    Ok(())
}
