//! Speed of a backup, and the latencies of clients before and during it: `quorate backup create` to a directory, and
//! `etcdctl snapshot save` with the same data.

use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::try_join_all;
use tokio::process::Command;
use tokio::sync::oneshot;

use crate::Failed;
use crate::measure::load::{self, Done};
use crate::measure::requests::{Data, Load, Operation, Target};
use crate::measure::turns::{Spread, Turns};
use crate::stores::cluster::{Setup, timed};
use crate::stores::etcd::etcdctl;
use crate::stores::{Routes, Store};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The etcd program, with etcdctl in its directory; without it, etcd is left out
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// MiB of values
    #[arg(long, default_value_t = 200)]
    mib: u64,
    /// Size of each value in bytes
    #[arg(long, default_value_t = 1_024, value_parser = clap::value_parser!(u64).range(1..))]
    value_bytes: u64,
    /// Number of clients that store values, and of clients that read them
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..))]
    clients: u16,
    /// How long latencies are measured before each backup
    #[arg(long, default_value = "5s", value_parser = humantime::parse_duration)]
    window: Duration,
    /// Maximum rate of reading from each node of Quorate, per second
    #[arg(long, default_value = "64MiB")]
    rate: String,
    #[command(flatten)]
    turns: Turns,
}

impl Args {
    fn data(&self) -> Data {
        Data { keys: ((self.mib << 20) / self.value_bytes).max(1), value_bytes: self.value_bytes as usize }
    }
}

/// One backup.
struct Turn {
    seconds: f64,
    /// The 99th percentile of puts before and during the backup, then that of gets.
    p99_ms: [f64; 4],
    /// Processor time of all nodes during the backup, for each request of the clients.
    cpu_ms: f64,
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    let (setup, data) = (Setup::default(), args.data());
    let mut stores = vec![Store::start_quorate("Quorate", directory, &setup).await?];
    stores.extend(Store::maybe_start_etcd(args.etcd.as_deref(), directory, setup.nodes).await?);
    for store in &stores {
        data.fill(&store.routes().await?, 0..data.keys).await?;
    }
    try_join_all(stores.iter().map(Store::wait_at_rest)).await?;
    let results =
        args.turns.take(&mut stores, async |store, turn| take_turn(store, turn, args).await).await?;
    println!(
        "| store | seconds | ratio to etcd | MB/s | put p99, ms: before | during | get p99, ms: before | during | \
         CPU ms per request, during |"
    );
    println!("|{}", "---|".repeat(9));
    let seconds = |turns: &[Turn]| turns.iter().map(|turn| turn.seconds).collect::<Vec<_>>();
    for (store, turns) in stores.iter().zip(&results) {
        let median = |figure: &dyn Fn(&Turn) -> f64| Spread::of(turns.iter().map(figure).collect()).median;
        let of_etcd = results.get(1).filter(|_| !store.is_etcd());
        println!(
            "| {} | {:.1} | {} | {:.1} | {} | {:.2} |",
            store.name,
            median(&|turn| turn.seconds),
            of_etcd
                .map_or(String::new(), |etcd| Spread::of_ratios(&seconds(turns), &seconds(etcd)).to_string()),
            (data.keys * args.value_bytes) as f64 / 1e6 / median(&|turn| turn.seconds),
            [0, 1, 2, 3].map(|index| format!("{:.2}", median(&|turn| turn.p99_ms[index]))).join(" | "),
            median(&|turn| turn.cpu_ms),
        );
    }
    Ok(())
}

async fn take_turn(store: &Store, turn: u64, args: &Args) -> Result<Turn, Failed> {
    let (routes, place) = (store.routes().await?, tempfile::tempdir()?);
    let command = backup_command(store, &routes, &place.path().join("copy"), args)?;
    let before = put_and_get(&routes, 2 * turn, args, load::after(args.window)).await?;
    let (cpu_before, mut took) = (store.cpu_seconds()?, Duration::ZERO);
    let copy = async { timed(command).await.map(|time| took = time) };
    let during = put_and_get(&routes, 2 * turn + 1, args, copy).await?;
    let cpu_seconds = store.cpu_seconds()? - cpu_before;
    store.wait_idle().await?;
    Ok(Turn {
        seconds: took.as_secs_f64(),
        p99_ms: [&before.0, &during.0, &before.1, &during.1].map(|done| done.latencies.percentile_ms(99)),
        cpu_ms: cpu_seconds * 1_000.0 / (during.0.requests + during.1.requests) as f64,
    })
}

fn backup_command(store: &Store, routes: &Routes, to: &Path, args: &Args) -> Result<Command, Failed> {
    let mut command = match args.etcd.as_ref().filter(|_| store.is_etcd()) {
        None => store.cluster()?.command(&["backup", "create", "--rate", &args.rate]),
        Some(program) => {
            let mut command = etcdctl(program)?;
            command.args(["snapshot", "save", "--endpoints", &routes.addresses[routes.leader_of(b"")]]);
            command
        }
    };
    command.arg(to);
    Ok(command)
}

/// Lets clients store and read until `end`. Returns the puts and the gets.
async fn put_and_get(
    routes: &Routes,
    turn: u64,
    args: &Args,
    end: impl Future<Output = Result<(), Failed>>,
) -> Result<(Done, Done), Failed> {
    let load =
        |operation| Load { operation, target: Target::Any, clients: args.clients.into(), data: args.data() };
    let (ended, has_ended) = oneshot::channel();
    let (puts, gets) = tokio::try_join!(
        load(Operation::Put)
            .run(routes, turn, Duration::ZERO, async { end.await.map(|()| _ = ended.send(())) }),
        load(Operation::Get).run(routes, turn, Duration::ZERO, async { Ok(has_ended.await?) }),
    )?;
    Ok((puts.without_errors()?, gets.without_errors()?))
}
