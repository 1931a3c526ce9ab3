//! The options, and the clusters and loads that they describe.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use clap::ValueEnum;

use crate::Failed;
use crate::client::Way;
use crate::measure::load::{self, Done};
use crate::measure::requests::{Data, Load, Operation, Target};
use crate::measure::speed::WARM_UP_DIVISOR;
use crate::measure::turns::Turns;
use crate::stores::cluster::{PROGRAM, Setup};
use crate::stores::{Routes, Store};

const CLIENTS: usize = 64;

/// Each turn has other keys. Otherwise it would find those of the turn before in the cache of the same cluster.
static NEXT_SEED: AtomicU64 = AtomicU64::new(0);

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Part {
    /// Gets of random keys: with the library, and with calls to all nodes
    Gets,
    /// Such puts, after each store had them for the time of 15 turns
    Puts,
    /// The start after all nodes were killed under load
    Restart,
    /// A new replica of the largest shard on another node, or a new member of etcd
    Replica,
    /// That new replica, and then its removal, until the node has ended its compactions
    Removal,
    /// The deletion of a million keys, or of a fifth if that is less, and a scan behind them on each node
    Deletion,
    /// Disk space after half of the keys were deleted; waits for --history
    Space,
    /// A backup, and its restore into a new cluster
    Restore,
}

#[derive(clap::Args)]
#[command(after_help = "\
First, 16 clients fill the stores in turns. A write has 1,000 keys for Quorate and \
128 for etcd. Writes that are refused as OVERLOADED, or that meet a split or a new leader, are counted and repeated. Any other \
failure, or no answer within 10 seconds, makes the run fail. After a failure, the other parts are still measured.")]
pub(crate) struct Args {
    /// Number of keys
    #[arg(long, default_value_t = 3_000_000, value_parser = clap::value_parser!(u64).range(1_000..))]
    pub(super) keys: u64,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 256)]
    pub(super) value_bytes: usize,
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    pub(super) nodes: u8,
    /// Engines of Quorate
    #[arg(long, value_delimiter = ',', num_args = 0.., default_value = "sled,fjall")]
    pub(super) engines: Vec<String>,
    /// The etcd program; without it, etcd is left out
    #[arg(long, value_name = "PATH")]
    pub(super) etcd: Option<PathBuf>,
    /// Measure another build of Quorate instead of this one
    #[arg(long, value_name = "PATH")]
    build: Option<PathBuf>,
    /// What to measure after the keys are stored
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        num_args = 0..,
        default_value = "gets,puts,restart,replica,deletion,restore"
    )]
    parts: Vec<Part>,
    /// Measured time of one turn of puts or gets
    #[arg(long, default_value = "4s", value_parser = humantime::parse_duration)]
    pub(super) turn: Duration,
    #[command(flatten)]
    pub(super) turns: Turns,
    /// For space: the time after which deleted keys are gone
    #[arg(long, default_value = "20m", value_parser = humantime::parse_duration)]
    pub(super) history: Duration,
}

impl Args {
    pub(super) fn has(&self, part: Part) -> bool {
        self.parts.contains(&part)
    }

    pub(super) fn data(&self) -> Data {
        Data { keys: self.keys, value_bytes: self.value_bytes }
    }

    /// The nodes do not compare their stored data: with so many keys, the first round would last through most parts.
    pub(super) async fn start(&self, engine: &str, directory: &Path) -> Result<Store, Failed> {
        let setup = Setup {
            program: self.build.clone().unwrap_or_else(|| PROGRAM.into()),
            nodes: self.nodes.into(),
            arguments: vec![format!("--engine={engine}")],
            compares_replicas: false,
            ..Setup::default()
        };
        Store::start_quorate(engine, directory, &setup).await
    }

    /// Calls go to all nodes, as with the library of etcd.
    pub(super) async fn send_for(
        &self,
        time: Duration,
        operation: Operation,
        routes: &Routes,
    ) -> Result<Done, Failed> {
        let target = if routes.way == Way::Calls { Target::Any } else { Target::Leader };
        let requests = Load { operation, target, clients: CLIENTS, data: self.data() };
        let seed = NEXT_SEED.fetch_add(1, Ordering::Relaxed);
        requests.run(routes, seed, time / WARM_UP_DIVISOR, load::after(time)).await
    }
}
