//! The times of small requests beside large work, for each engine and for etcd.
//!
//! Each turn starts a new store and runs all jobs, since a job changes the store.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::try_join_all;
use quorate::commands::measure::load::Sequence;
use serde_json::json;

use crate::Failed;
use crate::client::Way;
use crate::measure::load;
use crate::measure::probe::{self, Probed};
use crate::measure::requests::{Connections, Data};
use crate::measure::turns::Turns;
use crate::stores::cluster::{PROGRAM, Setup, timed};
use crate::stores::{Contestant, Routes, Store};

const NODES: usize = 3;
const CALM_TIME: Duration = Duration::from_secs(3);
const VALUE_BYTES: usize = 100;
const LARGE_VALUE_BYTES: usize = 1_000_000;
const LARGE_VALUE_CLIENTS: u64 = 4;
const LARGE_VALUES_OF_A_CLIENT: u64 = 100;

#[derive(clap::Args)]
#[command(after_help = "\
One client sends 100 gets and 50 puts per second at fixed times, for keys that the job does not touch. Quorate's jobs use its \
commands and its library. etcd is loaded with transactions of 128 keys. Any failed request makes the run fail.")]
pub(crate) struct Args {
    /// Number of keys that are imported and deleted
    #[arg(long, default_value_t = 500_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Engines of Quorate
    #[arg(long, value_delimiter = ',', num_args = 0.., default_value = "sled,fjall")]
    engines: Vec<String>,
    /// The etcd program; without it, etcd is left out
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Measure another build of Quorate instead of this one
    #[arg(long, value_name = "PATH")]
    build: Option<PathBuf>,
    #[command(flatten)]
    turns: Turns,
}

enum Subject<'a> {
    Engine(&'a str),
    Etcd(&'a Path),
}

#[derive(Clone, Copy)]
enum Job {
    Calm,
    Import,
    LargeValues,
    Deletion,
}

const JOBS: [(Job, &str); 4] = [
    (Job::Calm, "nothing"),
    (Job::Import, "an import"),
    (Job::LargeValues, "four clients with values of 1 MB"),
    (Job::Deletion, "the deletion of the imported keys"),
];

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    let records = directory.join("records.jsonl");
    write_records(&records, args.keys)?;

    let engines = args.engines.iter().map(|engine| Subject::Engine(engine));
    let mut subjects: Vec<_> = engines.chain(args.etcd.as_deref().map(Subject::Etcd)).collect();
    let turn = async |subject: &mut Subject<'_>, _: u64| {
        let store = subject.start(args, directory).await?;
        run_jobs(store, args.keys, &records).await
    };
    let results = args.turns.take(&mut subjects, turn).await?;

    println!("| beside | store | gets in ms: median; 99 % | puts in ms: median; 99 % | time of the job |");
    println!("|---|---|---|---|---|");
    for (index, (_, job)) in JOBS.iter().enumerate() {
        for (subject, turns) in subjects.iter().zip(&results) {
            print_row(job, subject.name(), turns.iter().map(|turn| &turn[index]).collect());
        }
    }
    Ok(())
}

impl Subject<'_> {
    fn name(&self) -> &str {
        match self {
            Subject::Engine(engine) => engine,
            Subject::Etcd(_) => "etcd",
        }
    }

    async fn start(&self, args: &Args, directory: &Path) -> Result<Store, Failed> {
        match self {
            Subject::Engine(engine) => {
                let setup = Setup {
                    program: args.build.clone().unwrap_or_else(|| PROGRAM.into()),
                    nodes: NODES,
                    arguments: vec![format!("--engine={engine}")],
                    ..Setup::default()
                };
                Store::start_quorate(engine, directory, &setup).await
            }
            Subject::Etcd(program) => Store::start_etcd(program, directory, NODES, None).await,
        }
    }
}

/// The values are random, as those of etcd.
fn write_records(path: &Path, keys: u64) -> Result<(), Failed> {
    let mut file = BufWriter::new(File::create(path)?);
    let mut random = Sequence::new(0);
    for number in 0..keys {
        let value: String = (0..VALUE_BYTES).map(|_| char::from(b'0' + random.below(64) as u8)).collect();
        writeln!(file, "{}", json!({ "key": str::from_utf8(&Data::key(number))?, "value": value }))?;
    }
    Ok(file.into_inner()?.sync_all()?)
}

/// Returns the results in the order of [`JOBS`], and removes the store.
async fn run_jobs(mut store: Store, keys: u64, records: &Path) -> Result<Vec<Probed>, Failed> {
    let mut results = Vec::new();
    for (job, name) in JOBS {
        store.wait_at_rest().await?;
        let routes = Contestant::new(&store, Way::Library).routes().await?;
        let probed = probe::beside(&routes, run_job(job, &mut store, &routes, keys, records)).await;
        results.push(probed.map_err(|error| format!("{} beside {name}: {error}", store.name))?);
    }

    store.remove()?;
    Ok(results)
}

async fn run_job(
    job: Job,
    store: &mut Store,
    routes: &Routes,
    keys: u64,
    records: &Path,
) -> Result<(), Failed> {
    let command = match (job, store.etcd_mut()) {
        (Job::Calm, _) => return load::after(CALM_TIME).await,
        (Job::LargeValues, _) => return put_large_values(routes).await,
        (Job::Import, Some(_)) => return Data { keys, value_bytes: VALUE_BYTES }.fill(routes, 0..keys).await,
        (Job::Import, None) => store.cluster()?.command(&["import", &records.to_string_lossy()]),
        (Job::Deletion, Some(etcd)) => {
            etcd.command(&["del", "--prefix", Data::PREFIX, "--command-timeout=10m"])?
        }
        (Job::Deletion, None) => store.cluster()?.command(&["delete", "--prefix", Data::PREFIX]),
    };
    timed(command).await.map(drop)
}

async fn put_large_values(routes: &Routes) -> Result<(), Failed> {
    let put_all = async |number: u64| {
        let mut connections = Connections::open(routes).await?;
        let value = Sequence::new(number).value(LARGE_VALUE_BYTES);
        for index in 0..LARGE_VALUES_OF_A_CLIENT {
            let key = format!("large/{number}/{index}");
            connections.leader_of(key.as_bytes()).put(key.into(), value.clone()).await?;
        }
        Ok::<_, Failed>(())
    };
    try_join_all((0..LARGE_VALUE_CLIENTS).map(put_all)).await.map(drop)
}

/// The percentiles are of the requests of all turns, and the time is their mean.
fn print_row(job: &str, store: &str, turns: Vec<&Probed>) {
    let mut all = Probed::default();
    for turn in &turns {
        all.job_time += turn.job_time;
        all.gets.0.extend(&turn.gets.0);
        all.puts.0.extend(&turn.puts.0);
    }

    let [gets, puts] =
        [all.gets, all.puts].map(|it| format!("{:.1}; {:.1}", it.percentile_ms(50), it.percentile_ms(99)));
    let seconds = all.job_time.as_secs_f64() / turns.len() as f64;
    println!("| {job} | {store} | {gets} | {puts} | {seconds:.1} s |");
}
