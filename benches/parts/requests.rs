//! Requests per second of Quorate and etcd, with the same client code.
//!
//! Quorate has one cluster for each build and number of shards. All ways of sending requests take their turns on the same
//! cluster. Short turns leave out most of the work that a store puts off; `sustained` includes it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::try_join_all;

use crate::Failed;
use crate::client::{Api, Way};
use crate::measure::chart::{Chart, Series};
use crate::measure::requests::{Data, Load, Operation, TRANSACTION_KEYS, Target};
use crate::measure::speed::Comparison;
use crate::measure::turns::Turns;
use crate::stores::cluster::Setup;
use crate::stores::{Contestant, Store};

/// The number of clients that the chart shows.
const CHART_CLIENTS: usize = 64;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The etcd program; without it, etcd is left out
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Numbers of shards
    #[arg(long, value_delimiter = ',', default_value = "1", value_parser = clap::value_parser!(u64).range(1..))]
    shards: Vec<u64>,
    /// Also measure another build of Quorate
    #[arg(long, value_name = "PATH")]
    other_build: Option<PathBuf>,
    /// Also measure clusters that use TLS on all ports
    #[arg(long)]
    tls: bool,
    /// Send the requests to Quorate through its etcd API
    #[arg(long, conflicts_with_all = ["tls", "shards"])]
    etcd_api: bool,
    /// How the requests reach Quorate; the library only with the target leader. The etcd API gets calls
    #[arg(long, value_enum, value_delimiter = ',', default_value = "calls,library")]
    ways: Vec<Way>,
    /// Numbers of clients, each with one request at a time
    #[arg(long, value_delimiter = ',', default_value = "1,64,256", value_parser = clap::value_parser!(u16).range(1..))]
    clients: Vec<u16>,
    /// Kinds of requests
    #[arg(
        long,
        value_enum,
        value_delimiter = ',',
        default_value = "put,get,follower-get,compare-and-set,transfer,scan"
    )]
    operations: Vec<Operation>,
    /// The nodes that receive the requests
    #[arg(long, value_enum, value_delimiter = ',', default_value = "leader,any")]
    targets: Vec<Target>,
    /// Number of keys
    #[arg(long, default_value_t = Data::SMALL.keys, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Size of each value in bytes
    #[arg(long, default_value_t = Data::SMALL.value_bytes)]
    value_bytes: usize,
    /// Measured time of one turn
    #[arg(long, default_value = "1s", value_parser = humantime::parse_duration)]
    turn: Duration,
    #[command(flatten)]
    turns: Turns,
    /// Write the chart of puts and gets over the number of shards to this directory
    #[arg(long, value_name = "DIR", requires = "etcd")]
    charts: Option<PathBuf>,
}

impl Args {
    fn data(&self) -> Data {
        Data { keys: self.keys, value_bytes: self.value_bytes }
    }

    fn loads(&self) -> Vec<Load> {
        let mut loads = Vec::new();
        for (&operation, &target) in
            self.operations.iter().flat_map(|it| [it].into_iter().cycle().zip(&self.targets))
        {
            let load =
                |clients: &u16| Load { operation, target, clients: (*clients).into(), data: self.data() };
            loads.extend(self.clients.iter().map(load));
        }
        loads.retain(|load| !self.ways_of(*load).is_empty());
        loads
    }

    /// The ways in which this build gets a load, each once.
    fn ways_of(&self, load: Load) -> BTreeSet<Way> {
        let used = |way: &Way| match way {
            _ if load.operation.is_transaction() => (load.target == Target::Leader).then_some(Way::Library),
            Way::Library if self.etcd_api => Some(Way::Calls),
            Way::Library if load.target == Target::Any => None,
            Way::Calls | Way::Library => Some(*way),
        };
        self.ways.iter().filter_map(used).collect()
    }

    fn check(&self) -> Result<(), Failed> {
        if self.operations.contains(&Operation::WatchedUpdate) && !self.etcd_api {
            return Err("watched-update needs --etcd-api".into());
        }
        let has_transactions = self.operations.iter().any(|operation| operation.is_transaction());
        if has_transactions && (self.etcd_api || !self.targets.contains(&Target::Leader)) {
            return Err(
                "transactions use the client library: they need the target leader, and no --etcd-api".into(),
            );
        }
        let per_client = if has_transactions { 2 * TRANSACTION_KEYS } else { 2 };
        let most = self
            .clients
            .iter()
            .map(|clients| per_client * u64::from(*clients))
            .chain(self.shards.clone())
            .max();
        match most.filter(|most| *most > self.keys) {
            Some(most) => Err(format!("--keys must be at least {most} for these clients and shards").into()),
            None => Ok(()),
        }
    }

    /// The kinds of Quorate's clusters, with their names.
    fn setups(&self) -> Vec<(&'static str, Setup)> {
        let plain = || Setup { has_etcd_api: self.etcd_api, ..Setup::default() };
        let other = |program| ("the other build", Setup { program, ..plain() });
        let other = self.other_build.clone().map(other);
        let tls = self.tls.then(|| ("Quorate with TLS", Setup { has_tls: true, ..plain() }));
        [Some(("Quorate", plain())), other, tls].into_iter().flatten().collect()
    }
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    args.check()?;
    let stores = start(args, directory).await?;
    Comparison::print_header(&["request", "sent to", "clients"]);
    let mut series: Vec<(Way, Series)> = Vec::new();
    for load in args.loads() {
        let ways = args.ways_of(load);
        let able = stores.iter().filter(|store| store.has_library() || !load.operation.is_transaction());
        let contestants = contestants_of(able, &ways);
        let comparison = Comparison::of_load(&contestants, load, args.turns, args.turn).await?;
        let operation =
            clap::ValueEnum::to_possible_value(&load.operation).ok_or("the operation has no name")?;
        comparison.print(
            &format!("{} | {:?} | {}", operation.get_name(), load.target, load.clients).to_lowercase(),
        );
        comparison.check()?;
        for way in ways {
            let indexes = (0..contestants.len()).filter(|index| contestants[*index].way == way);
            let shown = maybe_series(load, way, &comparison, indexes.take(args.shards.len()));
            series.extend(shown.map(|shown| (way, shown)));
        }
    }
    println!();
    for store in &stores {
        let memory = store.memory_bytes()?;
        println!(
            "{}: {} MiB of memory per node",
            store.name,
            (memory.iter().sum::<u64>() >> 20) / memory.len() as u64
        );
    }
    let title = format!("Speed with {CHART_CLIENTS} clients, as a multiple of etcd's");
    series.sort_by_key(|(way, _)| *way);
    let series = series.into_iter().map(|(_, series)| series).collect();
    let chart = Chart { title, unit: "shards", steps: args.shards.clone(), series };
    args.charts.as_ref().map_or(Ok(()), |directory| chart.write(&directory.join("shards.svg")))
}

/// Starts and fills all stores. The first ones are those of this build, in the order of `--shards`.
async fn start(args: &Args, directory: &Path) -> Result<Vec<Store>, Failed> {
    let (mut stores, data) = (Vec::new(), args.data());
    for (kind, setup) in args.setups() {
        for shards in &args.shards {
            let name = if *shards == 1 { kind.to_owned() } else { format!("{kind}, {shards} shards") };
            let store = Store::start_quorate(&name, directory, &setup).await?;
            // The keyspace of etcd clients stays in one shard.
            if store.api() == Api::Quorate {
                store.cluster()?.split(data.first_keys(*shards)).await?;
            }
            stores.push(store);
        }
    }
    try_join_all(stores.iter().map(async |store| store.cluster()?.balance_quickly().await)).await?;
    stores.extend(Store::maybe_start_etcd(args.etcd.as_deref(), directory, Setup::default().nodes).await?);
    for store in &stores {
        data.fill(&store.routes().await?, 0..data.keys).await?;
    }
    try_join_all(stores.iter().map(Store::wait_at_rest)).await?;
    Ok(stores)
}

/// Each store with each of these ways, or only with calls if it has no library.
fn contestants_of<'a>(stores: impl Iterator<Item = &'a Store>, ways: &BTreeSet<Way>) -> Vec<Contestant<'a>> {
    let mut contestants = Vec::new();
    for store in stores {
        if store.has_library() {
            contestants.extend(ways.iter().map(|way| Contestant::new(store, *way)));
        } else {
            contestants.push(Contestant::new(store, Way::Calls));
        }
    }
    contestants
}

/// The ratios of the contestants at these indexes, if the chart shows this load and this way.
fn maybe_series(
    load: Load,
    way: Way,
    comparison: &Comparison,
    indexes: impl Iterator<Item = usize>,
) -> Option<Series> {
    let name = match (load.operation, way, load.target, load.clients) {
        (Operation::Put, Way::Library, Target::Leader, CHART_CLIENTS) => "puts, library",
        (Operation::Get, Way::Library, Target::Leader, CHART_CLIENTS) => "gets, library",
        (Operation::Put, Way::Calls, Target::Leader, CHART_CLIENTS) => "puts, calls",
        (Operation::Get, Way::Calls, Target::Leader, CHART_CLIENTS) => "gets, calls",
        _ => return None,
    };
    let values = indexes.map(|index| Some(comparison.ratio_to_etcd(index)?.median));
    Some(Series { name, values: values.collect::<Option<_>>()? })
}
