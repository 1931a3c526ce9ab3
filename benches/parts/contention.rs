//! Clients that are in each other's way: they compete for the first job of a queue, or fill two shards with large writes.
//!
//! Each turn has a new cluster with two shards, which different nodes lead. Each client has its own connections.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::ValueEnum;
use futures::future::join_all;
use quorate::client::kv::{ScanOptions, WriteOptions};
use quorate::client::transaction::{FunctionError, TransactionError};
use quorate::client::{Kv, Transaction};
use quorate::env::rng::Randomness;
use quorate::error::{Effect, Error};
use quorate::types::request::Operation;
use quorate::types::{Key, KeyRange, NodeId, Value};
use tokio::time::{Instant, sleep};

use crate::Failed;
use crate::measure::turns::{Spread, Turns};
use crate::stores::Store;
use crate::stores::cluster::{Cluster, Setup};

const QUEUE: &str = "job/todo/";
/// The second shard begins here, between the queue and the jobs that are taken.
const SPLIT: &str = "k";
/// More than the clients take in a second.
const JOBS_PER_SECOND: u64 = 1_000;
const WRITERS: usize = 48;
/// A large write has two such values.
const VALUE_BYTES: usize = 500_000;
const PACKAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/python");

#[derive(clap::Args)]
pub(crate) struct Args {
    /// What to measure
    #[arg(long, value_enum, value_delimiter = ',', default_value = "queue,large")]
    loads: Vec<Load>,
    /// A Python that has the dependencies of the package
    #[arg(long, value_name = "PATH", default_value = "python3")]
    python: PathBuf,
    /// Length of a turn; a client can only starve in one above its time limit of 10 s
    #[arg(long, default_value = "15s", value_parser = humantime::parse_duration)]
    turn: Duration,
    /// Delay of each sync during the large writes, in milliseconds
    #[arg(long, default_value_t = 100)]
    sync_delay_ms: u64,
    #[command(flatten)]
    turns: Turns,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Load {
    /// 1, 8 and 64 clients of the Rust library take the first job of a queue
    Queue,
    /// The same with the Python package
    PythonQueue,
    /// 1 and 8 workers of the Python example jobs.py
    PythonExample,
    /// 48 clients write 1 MB to one shard, and to two
    Large,
}

impl Load {
    /// What differs between the rows, and its numbers. The first one is the base of the ratios.
    fn rows(self) -> (&'static str, Vec<usize>) {
        match self {
            Load::Queue | Load::PythonQueue => ("clients", vec![1, 8, 64]),
            Load::PythonExample => ("workers", vec![1, 8]),
            Load::Large => ("shards", vec![1, 2]),
        }
    }
}

/// What the clients of a turn have done. `done` and `runs` count only until its end.
#[derive(Default)]
struct Counts {
    done: Cell<u64>,
    /// Runs of the functions of transactions.
    runs: Cell<u64>,
    failed: Cell<u64>,
    /// The failures with an unknown outcome.
    unknown: Cell<u64>,
    slowest: Cell<Duration>,
}

impl Counts {
    /// Sends one request after the other until `end`.
    async fn repeat(&self, end: Instant, request: impl AsyncFn() -> Result<(), Error>) {
        while Instant::now() < end {
            let began = Instant::now();
            match request().await {
                Ok(()) => count(&self.done, Instant::now() < end),
                Err(error) => {
                    count(&self.failed, true);
                    count(&self.unknown, error.effect() == Effect::Unknown);
                }
            }
            self.slowest.set(self.slowest.get().max(began.elapsed()));
        }
    }
}

fn count(counter: &Cell<u64>, counts: bool) {
    counter.set(counter.get() + u64::from(counts));
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    for &load in &args.loads {
        let (what, mut rows) = load.rows();
        let results = args
            .turns
            .take(&mut rows, async |number, _| take_turn(args, load, *number, directory).await)
            .await?;
        let rates = |turns: &[Counts]| -> Vec<f64> {
            turns.iter().map(|turn| turn.done.get() as f64 / args.turn.as_secs_f64()).collect()
        };
        println!(
            "\n{load:?}\n\n| {what} | per second | ratio | runs for each | failed | unknown | slowest, s |"
        );
        println!("|---|---|---|---|---|---|---|");
        for (number, turns) in rows.iter().zip(&results) {
            let sum = |of: fn(&Counts) -> &Cell<u64>| turns.iter().map(|turn| of(turn).get()).sum::<u64>();
            println!(
                "| {number} | {:.0} | {} | {:.2} | {} | {} | {:.1} |",
                Spread::of(rates(turns)).median,
                Spread::of_ratios(&rates(turns), &rates(&results[0])),
                sum(|turn| &turn.runs) as f64 / sum(|turn| &turn.done) as f64,
                sum(|turn| &turn.failed),
                sum(|turn| &turn.unknown),
                turns.iter().map(|turn| turn.slowest.get()).max().unwrap_or_default().as_secs_f64(),
            );
        }
    }
    Ok(())
}

async fn take_turn(args: &Args, load: Load, number: usize, directory: &Path) -> Result<Counts, Failed> {
    let setup = Setup { has_faults_files: load == Load::Large, ..Setup::default() };
    let store = Store::start_quorate("Quorate", directory, &setup).await?;
    let cluster = store.cluster()?;
    split(cluster).await?;
    if load != Load::Large {
        fill_queue(cluster, JOBS_PER_SECOND * (args.turn.as_secs() + 1)).await?;
        store.wait_idle().await?;
    }
    let counts = match load {
        Load::Queue => take_jobs(cluster, number, args.turn).await,
        Load::PythonQueue => run_python(cluster, args, "queue", number).await?,
        Load::PythonExample => run_python(cluster, args, "example", number).await?,
        Load::Large => write_large(cluster, args, number).await?,
    };
    store.remove()?;
    Ok(counts)
}

async fn split(cluster: &Cluster) -> Result<(), Failed> {
    cluster.set_paused(true).await?;
    cluster.split(["", SPLIT].into_iter().map(Key::from)).await?;
    while cluster.leaders().await?.len() < 2 {
        sleep(Duration::from_millis(100)).await;
    }
    let wanted = cluster.leaders().await?.into_keys().zip([NodeId(1), NodeId(2)]).collect();
    cluster.move_leaders(&wanted).await
}

async fn fill_queue(cluster: &Cluster, jobs: u64) -> Result<(), Failed> {
    let kv = Kv::new(cluster.sender());
    let put = |job| Operation::Put { key: format!("{QUEUE}{job:08}").into(), value: "text".into() };
    for puts in (0..jobs).map(put).collect::<Vec<_>>().chunks(1_000) {
        kv.write(Vec::new(), puts.to_vec(), WriteOptions::default()).await?;
    }
    Ok(())
}

async fn take_jobs(cluster: &Cluster, clients: usize, turn: Duration) -> Counts {
    let (counts, end) = (Counts::default(), Instant::now() + turn);
    let client = async |kv: Kv| {
        let take = async || {
            let taken = kv.transact(|txn| {
                count(&counts.runs, Instant::now() < end);
                take_first(txn)
            });
            taken.await.map(drop).map_err(|error| match error {
                TransactionError::Request(error) => error,
                TransactionError::Function(error) => Error::invalid("queue", error.to_string()),
            })
        };
        counts.repeat(end, take).await;
    };
    join_all((0..clients).map(|_| client(Kv::new(cluster.sender())))).await;
    counts
}

async fn take_first(txn: Transaction) -> Result<(), FunctionError> {
    let first = ScanOptions { limit: Some(1), ..ScanOptions::of(KeyRange::of_prefix(QUEUE.as_bytes())) };
    let (key, text) = txn.scan(first).await?.pop().ok_or("it is empty")?;
    txn.put([b"taken/", &key[..]].concat(), text);
    txn.delete(key);
    Ok(())
}

async fn run_python(cluster: &Cluster, args: &Args, load: &str, clients: usize) -> Result<Counts, Failed> {
    let mut command = tokio::process::Command::new(&args.python);
    command.arg(format!("{PACKAGE}/benchmarks/contention.py"));
    command.args([load.to_owned(), clients.to_string(), args.turn.as_secs_f64().to_string()]);
    command
        .env("PYTHONPATH", format!("{PACKAGE}/src"))
        .env("QUORATE_ENDPOINTS", cluster.addresses().join(","));
    let output = command.output().await?;
    let printed = String::from_utf8(output.stdout)?;
    let [done, runs, failed, slowest] = printed.split_whitespace().collect::<Vec<_>>()[..] else {
        return Err(format!("Python has failed: {}", String::from_utf8_lossy(&output.stderr)).into());
    };
    Ok(Counts {
        done: Cell::new(done.parse()?),
        runs: Cell::new(runs.parse()?),
        failed: Cell::new(failed.parse()?),
        unknown: Cell::new(0),
        slowest: Cell::new(Duration::from_secs_f64(slowest.parse()?)),
    })
}

async fn write_large(cluster: &Cluster, args: &Args, shards: usize) -> Result<Counts, Failed> {
    for node in 0..cluster.processes.count() {
        let faults = format!("{{\"sync_delay_ms\": {}}}", args.sync_delay_ms);
        std::fs::write(cluster.processes.faults_file(node), faults)?;
    }
    let value: Value = (0..VALUE_BYTES).map(|_| Randomness.below(256) as u8).collect();
    let prefixes = if shards == 1 { ["a", "b"] } else { ["a", "z"] };
    let (counts, end) = (Counts::default(), Instant::now() + args.turn);
    let client = async |number: usize| {
        let kv = Kv::new(cluster.sender());
        let put = |prefix| Operation::Put { key: format!("{prefix}{number}").into(), value: value.clone() };
        let puts = prefixes.map(put);
        let write = async || kv.write(Vec::new(), puts.to_vec(), WriteOptions::default()).await.map(drop);
        counts.repeat(end, write).await;
    };
    join_all((0..WRITERS).map(client)).await;
    Ok(counts)
}
