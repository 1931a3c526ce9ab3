//! Requests over the number of nodes. Each node has the same share of a processor. A cluster of three nodes is overloaded
//! while further nodes join, and then takes turns with a cluster that has kept its three nodes.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;

use tokio::time::Instant;

use crate::Failed;
use crate::client::Way;
use crate::measure::chart::{Chart, Series};
use crate::measure::load;
use crate::measure::requests::{Data, Load, Operation, Target};
use crate::measure::speed::Comparison;
use crate::measure::turns::Turns;
use crate::stores::cluster::{Cluster, Setup};
use crate::stores::limit::Limit;
use crate::stores::{Contestant, Routes, Store};

const FIRST_NODES: usize = 3;
const SHARDS: u64 = 18;
/// Nine nodes and the clients fit on two cores.
const PERCENT: u64 = 15;
const CLIENTS_PER_NODE: usize = 32;
/// The clients learn the leaders so often.
const ROUTES_AGE_MAX: Duration = Duration::from_secs(3);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The numbers of nodes to which a cluster of three grows
    #[arg(long, value_delimiter = ',', default_value = "6,9", value_parser = clap::value_parser!(u64).range(4..))]
    nodes: Vec<u64>,
    /// Measured time of one turn
    #[arg(long, default_value = "3s", value_parser = humantime::parse_duration)]
    turn: Duration,
    #[command(flatten)]
    turns: Turns,
    /// Write the chart to this directory
    #[arg(long, value_name = "DIR")]
    charts: Option<PathBuf>,
}

/// A cluster whose nodes have equal shares of a processor.
struct Limited {
    store: Store,
    // Declared after `store`: the nodes must end before their control groups are removed.
    limits: Vec<Limit>,
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    let three = Limited::start(FIRST_NODES, directory).await?;
    let mut series = [(Operation::Put, "puts"), (Operation::Get, "gets")]
        .map(|(operation, name)| (operation, Series { name, values: vec![1.0] }));
    let mut remarks = Vec::new();
    Comparison::print_header(&["request"]);
    for nodes in &args.nodes {
        let mut grown = Limited::start(*nodes as usize, directory).await?;
        remarks.push(grown.grow(*nodes as usize).await?);
        for (operation, series) in &mut series {
            let work = async |routes: &Routes, turn| {
                let load = load_of(*operation, routes.addresses.len());
                load.run(routes, turn, args.turn / 5, load::after(args.turn)).await
            };
            let both = [&three.store, &grown.store].map(|store| Contestant::new(store, Way::Calls));
            let comparison = Comparison::of(&both, args.turns, work).await?;
            comparison.print(series.name);
            series.values.push(comparison.ratio_to_first(1).median);
        }
    }
    println!("\n{}", remarks.join("\n"));
    let chart = Chart {
        title: format!("Speed with {SHARDS} shards, as a multiple of that of three nodes"),
        unit: "nodes",
        steps: [&[FIRST_NODES as u64], &args.nodes[..]].concat(),
        series: series.map(|(_, series)| series).into(),
    };
    args.charts.as_ref().map_or(Ok(()), |directory| chart.write(&directory.join("nodes.svg")))
}

impl Limited {
    /// Starts and fills three nodes. The store is named after the number of nodes that it will have.
    async fn start(nodes: usize, directory: &Path) -> Result<Limited, Failed> {
        let setup = Setup { nodes: FIRST_NODES, ..Setup::default() };
        let store = Store::start_quorate(&format!("{nodes} nodes"), directory, &setup).await?;
        store.cluster()?.split(Data::SMALL.first_keys(SHARDS)).await?;
        Data::SMALL.fill(&store.routes().await?, 0..Data::SMALL.keys).await?;
        store.cluster()?.balance_quickly().await?;
        let mut limited = Limited { store, limits: Vec::new() };
        limited.limit_new_nodes()?;
        Ok(limited)
    }

    /// Adds nodes under load. Returns a line about the time until the cluster is balanced.
    async fn grow(&mut self, nodes: usize) -> Result<String, Failed> {
        let began = Instant::now();
        self.store.cluster_mut()?.join(nodes - FIRST_NODES).await?;
        self.limit_new_nodes()?;
        let (cluster, joined, mut errors) = (self.store.cluster()?, began.elapsed(), 0);
        let balanced = tokio::select! {
            balanced = cluster.wait_balanced() => joined + balanced?,
            Err(error) = keep_busy(cluster, &mut errors) => return Err(error),
        };
        self.store.wait_idle().await?;
        Ok(format!("{nodes} nodes were balanced after {balanced:.0?}; {errors} requests failed meanwhile"))
    }

    fn limit_new_nodes(&mut self) -> Result<(), Failed> {
        for pid in self.store.pids().into_iter().skip(self.limits.len()) {
            self.limits.push(Limit::new(pid, PERCENT)?);
        }
        Ok(())
    }
}

async fn keep_busy(cluster: &Cluster, errors: &mut usize) -> Result<Infallible, Failed> {
    let (puts, mut turn) = (load_of(Operation::Put, FIRST_NODES), 0);
    loop {
        let done =
            puts.run(&cluster.routes().await?, turn, Duration::ZERO, load::after(ROUTES_AGE_MAX)).await?;
        *errors += done.errors.len();
        turn += 1;
    }
}

fn load_of(operation: Operation, nodes: usize) -> Load {
    Load { operation, target: Target::Leader, clients: CLIENTS_PER_NODE * nodes, data: Data::SMALL }
}
