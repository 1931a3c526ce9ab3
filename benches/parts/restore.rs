//! A restore into three nodes and into more. Each node has the same share of a processor.

use std::path::Path;

use crate::Failed;
use crate::measure::requests::Data;
use crate::measure::turns::{Spread, Turns};
use crate::stores::Store;
use crate::stores::cluster::{Setup, timed};
use crate::stores::limit::Limit;

const FIRST_NODES: usize = 3;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The nodes of the larger cluster
    #[arg(long, default_value_t = 6)]
    nodes: usize,
    /// The share of a core for each node, in percent
    #[arg(long, default_value_t = 25)]
    percent: u64,
    /// Number of keys
    #[arg(long, default_value_t = 200_000)]
    keys: u64,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 2_048)]
    value_bytes: usize,
    #[command(flatten)]
    turns: Turns,
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    let backup = directory.join("backup").display().to_string();
    let source = start(1, directory).await?;
    Data { keys: args.keys, value_bytes: args.value_bytes }
        .fill(&source.routes().await?, 0..args.keys)
        .await?;
    timed(source.cluster()?.command(&["backup", "create", &backup])).await?;
    source.remove()?;
    let restore = async |nodes: &mut usize, _| {
        let store = start(*nodes, directory).await?;
        let limits = store.pids().into_iter().map(|pid| Limit::new(pid, args.percent));
        let limits = limits.collect::<Result<Vec<_>, _>>()?;
        let time = timed(store.cluster()?.command(&["restore", &backup])).await;
        store.remove()?;
        drop(limits);
        let speed = args.keys as f64 / time?.as_secs_f64();
        println!("{nodes} nodes: {speed:.0} keys per second");
        Ok::<_, Failed>(speed)
    };
    let speeds = args.turns.take(&mut [FIRST_NODES, args.nodes], restore).await?;
    println!("{} nodes are {} times as fast", args.nodes, Spread::of_ratios(&speeds[1], &speeds[0]));
    Ok(())
}

async fn start(nodes: usize, directory: &Path) -> Result<Store, Failed> {
    let arguments = vec!["--engine=fjall".to_owned()];
    let setup =
        Setup { nodes: nodes.min(FIRST_NODES), arguments, compares_replicas: false, ..Setup::default() };
    let mut store = Store::start_quorate("Quorate", directory, &setup).await?;
    store.cluster_mut()?.join(nodes - setup.nodes).await?;
    Ok(store)
}
