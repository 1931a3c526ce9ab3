//! Whether further nodes help a program in Go with default settings, by the keys that it writes together.
//!
//! One cluster keeps three nodes and one shard. In the other, nodes join under load, and placement does what it wants. Then both
//! take turns. Each node has a fixed share of a processor, as if it had its own machine.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use quorate::types::Key;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::Instant;

use crate::Failed;
use crate::measure::turns::{Spread, Turns};
use crate::stores::Store;
use crate::stores::cluster::{Setup, timed};

const FIRST_NODES: usize = 3;
const TASKS: &str = "512";
/// The time of load before nodes join.
const WARM_UP: Duration = Duration::from_secs(10);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The keys of each write: one key, two of a tenant, a record and its index entry, or a stock, a balance and an order
    #[arg(long, value_parser = ["one", "tenant", "index", "shop"])]
    keys: String,
    /// Number of nodes in the second cluster
    #[arg(long, default_value_t = 9, value_parser = clap::value_parser!(u8).range(3..))]
    nodes: u8,
    /// Split its shard at these keys, in their order, and turn off automatic splits and merges
    #[arg(long, value_delimiter = ',', value_name = "KEY")]
    split: Vec<String>,
    /// The share of a core for each node, in percent. With the default, nine nodes and the program fit on two cores
    #[arg(long, default_value_t = 12)]
    percent: u64,
    /// How long the load continues after further nodes have joined
    #[arg(long, default_value = "2m", value_parser = humantime::parse_duration)]
    placing: Duration,
    /// Time of one turn
    #[arg(long, default_value = "3s", value_parser = humantime::parse_duration)]
    turn: Duration,
    #[command(flatten)]
    turns: Turns,
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    let program = directory.join("application");
    let mut build = Command::new("go");
    build.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/clients/go"));
    build.args(["build", "-buildvcs=false", "-o"]).arg(&program).arg("./testdata/application");
    timed(build).await.map_err(|error| format!("build the program with go: {error}"))?;

    let setup = Setup { nodes: FIRST_NODES, processor_percent: Some(args.percent), ..Setup::default() };
    let small = Store::start_quorate("small", directory, &setup).await?;
    small.cluster()?.set_paused(true).await?;
    let mut on_small = Application::start(&program, &small, &args.keys)?;
    on_small.write_for(WARM_UP).await?;

    let mut grown = Store::start_quorate("grown", directory, &setup).await?;
    let mut on_grown = Application::start(&program, &grown, &args.keys)?;
    grow(&mut grown, &mut on_grown, args).await?;

    let mut applications = [on_small, on_grown];
    let turn = async |application: &mut Application, _| application.write_for(args.turn).await;
    let speeds = args.turns.take(&mut applications, turn).await?;

    println!("| keys | nodes | shards | writes/s on 3 nodes | writes/s | times | failed writes |");
    println!("|---|---|---|---|---|---|---|");
    println!(
        "| {} | {} | {} | {:.0} | {:.0} | {} | {} |",
        args.keys,
        args.nodes,
        grown.cluster()?.overview().await?.shards.len(),
        Spread::of(speeds[0].clone()).median,
        Spread::of(speeds[1].clone()).median,
        Spread::of_ratios(&speeds[1], &speeds[0]),
        applications.iter().map(|application| application.failed).sum::<u64>(),
    );
    Ok(())
}

/// Adds nodes under load. Then it pauses placement, which would merge the shards during the turns of the other cluster.
async fn grow(store: &mut Store, application: &mut Application, args: &Args) -> Result<(), Failed> {
    let cluster = store.cluster_mut()?;
    application.write_for(WARM_UP).await?;

    let change = async {
        cluster.join(usize::from(args.nodes) - FIRST_NODES).await?;
        if !args.split.is_empty() {
            let borders = args.split.iter().map(|key| Key::from(key.clone()));
            cluster.split([Key::new()].into_iter().chain(borders)).await?;
        }
        Ok(())
    };
    tokio::try_join!(application.write_for(args.placing), change)?;
    cluster.set_paused(true).await
}

/// The running program, which is idle between its turns.
struct Application {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
    failed: u64,
}

impl Application {
    fn start(program: &Path, store: &Store, keys: &str) -> Result<Application, Failed> {
        let mut command = Command::new(program);
        command.args([&store.cluster()?.addresses().join(","), keys, TASKS]);
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let output = BufReader::new(process.stdout.take().expect("it is piped")).lines();
        Ok(Application { process, output, failed: 0 })
    }

    /// Returns the writes per second.
    async fn write_for(&mut self, time: Duration) -> Result<f64, Failed> {
        let began = Instant::now();
        let input = self.process.stdin.as_mut().expect("it is piped");
        input.write_all(format!("{}ms\n", time.as_millis()).as_bytes()).await?;

        let line = self.output.next_line().await?.ok_or("the program has ended")?;
        let (succeeded, failed) = line.split_once(' ').ok_or("the program has printed no counts")?;
        self.failed += failed.parse::<u64>()?;
        Ok(succeeded.parse::<f64>()? / began.elapsed().as_secs_f64())
    }
}
