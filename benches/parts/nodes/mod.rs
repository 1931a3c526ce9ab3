//! Requests over the number of nodes. Each node has a fixed share of a processor, as if it had its own machine.
//!
//! Each cluster begins with three overloaded nodes. Then further nodes join, and the clients grow in proportion. Placement has
//! its default settings. At the end, the clusters are compared in turns.

mod timeline;

use std::path::{Path, PathBuf};
use std::time::Duration;

use self::timeline::Timeline;
use crate::Failed;
use crate::client::Way;
use crate::measure::load;
use crate::measure::requests::{Data, Load, Operation, Sender, Target};
use crate::measure::speed::{Comparison, OpenTurn, WARM_UP_DIVISOR};
use crate::measure::turns::Turns;
use crate::stores::cluster::Setup;
use crate::stores::limit::Limit;
use crate::stores::{Contestant, Store};

const FIRST_NODES: usize = 3;
/// The time for new clients to find the leaders.
const WARM_UP: Duration = Duration::from_secs(3);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The etcd program; without it, etcd is left out
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Numbers of Quorate's nodes
    #[arg(long, value_delimiter = ',', default_value = "3,6,9", value_parser = clap::value_parser!(u64).range(3..))]
    nodes: Vec<u64>,
    /// Kinds of requests; each gets new clusters. Those for puts are also measured with transfers
    #[arg(long, value_enum, value_delimiter = ',', default_value = "put,get,neighbors,indexed")]
    operations: Vec<Operation>,
    /// The share of a core for each node, in percent. With the default, nine nodes and the clients fit on two cores
    #[arg(long, default_value_t = 15)]
    percent: u64,
    /// Number of clients for every three nodes. Those of Quorate use the library
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u16).range(1..=1_000))]
    clients: u16,
    /// How long three nodes have the load alone
    #[arg(long, default_value = "1m", value_parser = humantime::parse_duration)]
    overload: Duration,
    /// How long the load continues after further nodes have joined
    #[arg(long, default_value = "3m", value_parser = humantime::parse_duration)]
    placing: Duration,
    /// Measured time of one turn
    #[arg(long, default_value = "3s", value_parser = humantime::parse_duration)]
    turn: Duration,
    #[command(flatten)]
    turns: Turns,
}

impl Args {
    /// The load for so many nodes.
    fn load(&self, operation: Operation, nodes: usize) -> Load {
        let clients = usize::from(self.clients) * nodes / FIRST_NODES;
        Load { operation, target: Target::Leader, clients, data: Data::SMALL }
    }
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    for operation in &args.operations {
        // Declared first: the nodes must end before their control groups are removed.
        let mut limits = Vec::new();
        let mut stores = prepare_clusters(args, *operation, directory).await?;
        if let Some(etcd) = Store::maybe_start_etcd(args.etcd.as_deref(), directory, FIRST_NODES).await? {
            Data::SMALL.fill(&etcd.routes().await?, 0..Data::SMALL.keys).await?;
            for pid in etcd.pids() {
                limits.push(Limit::new(pid, args.percent)?);
            }
            stores.push(etcd);
        }

        if stores.len() > 1 {
            compare(&stores, *operation, args).await?;
        }
        stores.into_iter().try_for_each(Store::remove)?;
    }
    Ok(())
}

async fn prepare_clusters(args: &Args, operation: Operation, directory: &Path) -> Result<Vec<Store>, Failed> {
    let setup = Setup { nodes: FIRST_NODES, processor_percent: Some(args.percent), ..Setup::default() };
    let mut stores = Vec::new();
    for nodes in &args.nodes {
        let store = Store::start_quorate(&format!("{nodes} nodes"), directory, &setup).await?;
        stores.push(grow(store, *nodes as usize, operation, args).await?);
    }
    Ok(stores)
}

/// Adds nodes under load. Then it pauses placement, which would merge the shards while the other stores have their turns.
async fn grow(mut store: Store, nodes: usize, operation: Operation, args: &Args) -> Result<Store, Failed> {
    println!("\n{}, {operation:?}", store.name);
    Data::SMALL.fill(&store.routes().await?, 0..Data::SMALL.keys).await?;
    let mut timeline = Timeline::begin(&store, args.load(operation, FIRST_NODES)).await?;
    timeline.run(store.cluster()?, args.overload).await?;

    if nodes > FIRST_NODES {
        timeline.join(store.cluster_mut()?, nodes - FIRST_NODES).await?;
        timeline.replace_clients(&store, args.load(operation, nodes)).await?;
        timeline.run(store.cluster()?, args.placing).await?;
    }

    store.cluster()?.set_paused(true).await?;
    timeline.print_summary(store.cluster()?).await?;
    Ok(store)
}

async fn compare(stores: &[Store], operation: Operation, args: &Args) -> Result<(), Failed> {
    let contestants: Vec<_> = stores.iter().map(|store| Contestant::new(store, Way::Library)).collect();
    println!();
    Comparison::print_header(&["request", "clients"]);

    let transfer = if operation == Operation::Put { Some(Operation::Transfer) } else { None };
    for operation in [operation].into_iter().chain(transfer) {
        let comparison = take_turns(&contestants, |nodes| args.load(operation, nodes), args).await?;
        comparison.print(&format!("{operation:?} | in proportion"));
    }

    if operation == Operation::Put {
        let comparison = take_turns(&contestants, |_| args.load(operation, FIRST_NODES), args).await?;
        comparison.print(&format!("{operation:?} | {}", args.clients));
    }
    Ok(())
}

/// The clients stay for all turns. New ones would spend much of a turn on finding the leaders.
async fn take_turns(
    contestants: &[Contestant<'_>],
    load_for: impl Fn(usize) -> Load,
    args: &Args,
) -> Result<Comparison, Failed> {
    let mut connected = Vec::new();
    for contestant in contestants {
        let routes = contestant.routes().await?;
        let mut clients = load_for(routes.addresses.len()).connect(&routes, 0).await?;
        load::run(&mut clients, Duration::ZERO, load::after(WARM_UP)).await?;
        connected.push((*contestant, clients));
    }

    let turn = async |(contestant, clients): &mut (Contestant<'_>, Vec<Sender>), _| {
        let turn = OpenTurn::begin(*contestant).await?;
        let done = load::run(clients, args.turn / WARM_UP_DIVISOR, load::after(args.turn)).await?;
        turn.end_when_idle(done).await
    };
    Ok(Comparison::of_turns(contestants, args.turns.take(&mut connected, turn).await?))
}
