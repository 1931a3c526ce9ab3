//! Requests over the number of nodes. Each node has the same share of a processor, and the first three are overloaded while
//! the others join.

use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

use tokio::time::Instant;

use crate::Args;
use crate::chart::{Chart, Series};
use crate::cluster::Failed;
use crate::limit::Limit;
use crate::load::{self, Operation};
use crate::sharded::Sharded;

const FIRST_NODES: usize = 3;
const SHARDS: u64 = 18;
/// Nine nodes and the clients fit on two cores.
const PERCENT: u64 = 15;
const CLIENTS_PER_NODE: u64 = 32;
/// The clients learn the leaders so often.
const ROUTES_AGE_MAX: Duration = Duration::from_secs(3);

/// Puts and gets per second.
type Speeds = [f64; 2];

pub(crate) async fn compare(args: &Args, directory: &Path) -> Result<(), Failed> {
    println!(
        "| nodes | puts/s | gets/s | balanced after | failed requests meanwhile | leaders of each node |"
    );
    println!("|{}", "---|".repeat(6));
    let mut ratios = vec![[1.0; 2]];
    for nodes in &args.nodes {
        // Declared first, so that the nodes end before their groups are removed.
        let mut limits = Vec::new();
        let mut sharded = Sharded::start(&args.builds[0], directory.join(nodes.to_string()), SHARDS).await?;
        ratios.push(grow(&mut sharded, &mut limits, *nodes, args.window).await?);
    }
    let series =
        |name, place: usize| Series { name, values: ratios.iter().map(|ratios| ratios[place]).collect() };
    let chart = Chart {
        title: format!("Speed with {SHARDS} shards, as a multiple of that of three nodes"),
        unit: "nodes",
        steps: [FIRST_NODES].iter().chain(&args.nodes).map(|nodes| *nodes as u64).collect(),
        series: vec![series("puts", 0), series("gets", 1)],
    };
    args.charts.as_ref().map_or(Ok(()), |directory| chart.write(&directory.join("nodes.svg")))
}

/// Returns the speeds with this many nodes as multiples of those before.
async fn grow(
    sharded: &mut Sharded,
    limits: &mut Vec<Limit>,
    nodes: usize,
    window: Duration,
) -> Result<Speeds, Failed> {
    load::fill(&sharded.routes().await?).await?;
    sharded.balance_quickly().await?;
    limit(sharded, limits)?;
    let before = speeds(sharded, window).await?;
    println!("| {FIRST_NODES} | {:.0} | {:.0} | | | {:?} |", before[0], before[1], leaders(sharded).await?);
    let began = Instant::now();
    sharded.cluster.join(nodes - FIRST_NODES).await?;
    limit(sharded, limits)?;
    let (joined, mut errors) = (began.elapsed(), 0);
    let balanced = tokio::select! {
        balanced = sharded.wait_balanced() => joined + balanced?,
        Err(error) = keep_busy(sharded, &mut errors) => return Err(error),
    };
    let after = speeds(sharded, window).await?;
    let ratios = [0, 1].map(|place| after[place] / before[place]);
    let [puts, gets] = [0, 1].map(|place| format!("{:.0} ({:.2})", after[place], ratios[place]));
    println!("| {nodes} | {puts} | {gets} | {balanced:.0?} | {errors} | {:?} |", leaders(sharded).await?);
    Ok(ratios)
}

/// Limits the nodes that have no limit yet.
fn limit(sharded: &Sharded, limits: &mut Vec<Limit>) -> Result<(), Failed> {
    for pid in sharded.cluster.pids().into_iter().skip(limits.len()) {
        limits.push(Limit::new(pid, PERCENT)?);
    }
    Ok(())
}

async fn keep_busy(sharded: &Sharded, errors: &mut usize) -> Result<Infallible, Failed> {
    let case = (Operation::Put, CLIENTS_PER_NODE * FIRST_NODES as u64);
    loop {
        *errors += load::run(&sharded.routes().await?, case, ROUTES_AGE_MAX).await?.errors.len();
    }
}

async fn speeds(sharded: &Sharded, window: Duration) -> Result<Speeds, Failed> {
    let speed = async |operation| {
        let routes = sharded.routes().await?;
        let case = (operation, CLIENTS_PER_NODE * routes.addresses.len() as u64);
        Ok::<f64, Failed>(load::run(&routes, case, window).await?.per_second)
    };
    Ok([speed(Operation::Put).await?, speed(Operation::Get).await?])
}

async fn leaders(sharded: &Sharded) -> Result<Vec<usize>, Failed> {
    let routes = sharded.routes().await?;
    let led_by = |node| routes.leaders.iter().filter(|leader| **leader == node).count();
    Ok((0..routes.addresses.len()).map(led_by).collect())
}
