//! Requests over the number of nodes, beside three nodes of etcd. Each node of both stores has the same share of a processor, as
//! if it had its own machine. Placement chooses the shards under a load of puts, with its default settings.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::Failed;
use crate::client::Way;
use crate::measure::chart::{Chart, Series};
use crate::measure::requests::{Data, Load, Operation, Target};
use crate::measure::speed::Comparison;
use crate::measure::turns::Turns;
use crate::stores::cluster::{Cluster, Setup};
use crate::stores::limit::Limit;
use crate::stores::{Contestant, Store};

const FIRST_NODES: usize = 3;
const POLL: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The etcd program; without it, etcd is left out
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Numbers of Quorate's nodes
    #[arg(long, value_delimiter = ',', default_value = "3,6,9", value_parser = clap::value_parser!(u64).range(3..))]
    nodes: Vec<u64>,
    /// The share of a core for each node, in percent. With the default, nine nodes and the clients fit on two cores
    #[arg(long, default_value_t = 15)]
    percent: u64,
    /// Number of clients of each store. Those of Quorate use the library
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..=5_000))]
    clients: u16,
    /// How long placement splits and moves the shards of each cluster before the turns
    #[arg(long, default_value = "2m", value_parser = humantime::parse_duration)]
    placing: Duration,
    /// Measured time of one turn
    #[arg(long, default_value = "3s", value_parser = humantime::parse_duration)]
    turn: Duration,
    #[command(flatten)]
    turns: Turns,
    /// Write the chart to this directory
    #[arg(long, value_name = "DIR", requires = "etcd")]
    charts: Option<PathBuf>,
}

impl Args {
    fn load(&self, operation: Operation) -> Load {
        Load { operation, target: Target::Leader, clients: self.clients.into(), data: Data::SMALL }
    }
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    // Declared first: the nodes must end before their control groups are removed.
    let mut limits = Vec::new();
    let mut stores = Vec::new();
    for nodes in &args.nodes {
        stores.push(start(*nodes as usize, args, directory).await?);
    }
    if let Some(etcd) = Store::maybe_start_etcd(args.etcd.as_deref(), directory, FIRST_NODES).await? {
        Data::SMALL.fill(&etcd.routes().await?, 0..Data::SMALL.keys).await?;
        for pid in etcd.pids() {
            limits.push(Limit::new(pid, args.percent)?);
        }
        stores.push(etcd);
    }
    let contestants: Vec<_> = stores.iter().map(|store| Contestant::new(store, Way::Library)).collect();
    let mut series = Vec::new();
    Comparison::print_header(&["request"]);
    for (operation, name) in
        [(Operation::Put, "puts"), (Operation::Get, "gets"), (Operation::Transfer, "transfers")]
    {
        let comparison =
            Comparison::of_load(&contestants, args.load(operation), args.turns, args.turn).await?;
        comparison.print(name);
        let ratios = (0..args.nodes.len()).filter_map(|index| comparison.ratio_to_etcd(index));
        series.push(Series { name, values: ratios.map(|ratio| ratio.median).collect() });
    }
    let title = "Speed as a multiple of that of three nodes of etcd".to_owned();
    let chart = Chart { title, unit: "nodes", steps: args.nodes.clone(), series };
    args.charts.as_ref().map_or(Ok(()), |directory| chart.write(&directory.join("nodes.svg")))
}

async fn start(nodes: usize, args: &Args, directory: &Path) -> Result<Store, Failed> {
    let setup = Setup { nodes: FIRST_NODES, processor_percent: Some(args.percent), ..Setup::default() };
    let mut store = Store::start_quorate(&format!("{nodes} nodes"), directory, &setup).await?;
    store.cluster_mut()?.join(nodes - FIRST_NODES).await?;
    Data::SMALL.fill(&store.routes().await?, 0..Data::SMALL.keys).await?;
    let (cluster, routes) = (store.cluster()?, Contestant::new(&store, Way::Library).routes().await?);
    let done =
        args.load(Operation::Put).run(&routes, 0, Duration::ZERO, place(cluster, args.placing)).await?;
    let overview = cluster.overview().await?;
    let (shards, used) =
        (overview.shards.len(), overview.shares().values().filter(|share| share.bytes > 0).count());
    println!(
        "{nodes} nodes: {shards} shards on {used} of them; {} requests failed meanwhile",
        done.errors.len()
    );
    Ok(store)
}

/// Lets placement work, and then pauses it. Otherwise it would merge the shards while the other stores have their turns.
async fn place(cluster: &Cluster, time: Duration) -> Result<(), Failed> {
    sleep(time).await;
    let until = Instant::now() + time;
    while !cluster.overview().await?.operators.is_empty() && Instant::now() < until {
        sleep(POLL).await;
    }
    cluster.set_paused(true).await
}
