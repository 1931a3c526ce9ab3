//! A model of a node with a terabyte: the engine fjall alone, with all its sizes divided by 1,024.
//!
//! The model has as many tables and levels as the real tree. So it shows the costs that depend on those numbers, but not the
//! time of a disk. It syncs a thousand times as often for each byte, so `TMPDIR` should be in memory.

use std::path::Path;
use std::thread;
use std::time::Duration;

use quorate::engine::disk::{DiskEngine as _, Options};
use quorate::engine::fjall::{FjallEngine, Model};
use quorate::engine::{Batch, Engine as _, EngineError};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::Instant;

use crate::Failed;

const DIVISOR: u32 = 1_024;
const VALUE_BYTES: usize = 1_016;
const PAIR_BYTES: u64 = VALUE_BYTES as u64 + 8;
const GET_PAUSE: Duration = Duration::from_millis(1);
/// With so little free disk space, the tables keep their smallest size.
const NEARLY_FULL_BYTES: u64 = 4 << 30;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The keys and values that the model stands for, in GiB
    #[arg(long, default_value_t = 1_024, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    gibibytes: u64,
    /// Time of the overwrites in each row
    #[arg(long, default_value = "2m", value_parser = humantime::parse_duration)]
    time: Duration,
}

/// What some writes have led to.
#[derive(Default)]
struct Written {
    keys: u64,
    most_file_bytes: u64,
    most_first_tables: usize,
}

pub(crate) fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    let keys = (args.gibibytes << 30) / u64::from(DIVISOR) / PAIR_BYTES;
    let open = |free_bytes_max| {
        FjallEngine::open_model(directory, &Options::default(), Model { divisor: DIVISOR, free_bytes_max })
    };
    println!(
        "| writes | part of the data | slowest get | most files for the data | most tables in the first level | tables |"
    );
    println!("|---|---|---|---|---|---|");

    let engine = open(u64::MAX)?;
    measure("ascending load", &engine, keys, 0..keys)?;
    measure("random overwrites", &engine, keys, random_keys(keys, args.time))?;
    drop(engine);

    let engine = open(NEARLY_FULL_BYTES)?;
    measure("the same with 4 GiB free", &engine, keys, random_keys(keys, args.time / 4))?;
    engine.rewrite_some(0)?;
    fill_upper_levels(&engine, keys)?;
    measure("the same with only tables of 32 MiB", &engine, keys, random_keys(keys, args.time / 2))
}

/// Overwrites keys until compactions reach the last level. In ascending order, that takes a fraction of the time.
fn fill_upper_levels(engine: &FjallEngine, keys: u64) -> Result<(), EngineError> {
    let mut most_tables = 0;
    let has_only_grown = |_: &u64| {
        let before_last = engine.table_counts().into_iter().nth_back(1).unwrap_or(0);
        most_tables = most_tables.max(before_last);
        before_last == most_tables || engine.file_bytes() < keys * PAIR_BYTES / 10 * 11
    };
    write(engine, (0..keys).step_by(7).take_while(has_only_grown)).map(drop)
}

fn random_keys(keys: u64, time: Duration) -> impl Iterator<Item = u64> {
    let until = Instant::now() + time;
    let mut random = SmallRng::seed_from_u64(time.as_secs());
    std::iter::from_fn(move || (Instant::now() < until).then(|| random.random_range(0..keys)))
}

/// Writes as fast as the engine allows, with gets beside it, and prints a row.
fn measure(
    name: &str,
    engine: &FjallEngine,
    keys: u64,
    changed: impl Iterator<Item = u64> + Send,
) -> Result<(), Failed> {
    let mut slowest = Duration::ZERO;
    let mut random = SmallRng::seed_from_u64(0);
    let written = thread::scope(|scope| {
        let writer = scope.spawn(|| write(engine, changed));
        while !writer.is_finished() {
            let began = Instant::now();
            engine.get(&random.random_range(0..keys).to_be_bytes())?;
            slowest = slowest.max(began.elapsed());
            thread::park_timeout(GET_PAUSE);
        }
        writer.join().expect("the writer returns its errors")
    })?;

    let tables = engine.table_counts();
    println!(
        "| {name} | {:.2} | {} ms | {:.2} | {} | {}: {tables:?} |",
        written.keys as f64 / keys as f64,
        slowest.as_millis(),
        written.most_file_bytes as f64 / (keys * PAIR_BYTES) as f64,
        written.most_first_tables,
        tables.iter().sum::<usize>()
    );
    Ok(())
}

fn write(engine: &FjallEngine, keys: impl Iterator<Item = u64>) -> Result<Written, EngineError> {
    let mut written = Written::default();
    let mut random = SmallRng::seed_from_u64(1);
    for key in keys {
        let mut value = vec![0; VALUE_BYTES];
        random.fill(&mut value[..]);
        engine.write(Batch { changes: vec![(key.to_be_bytes().to_vec(), Some(value))] })?;

        if written.keys.is_multiple_of(128) {
            written.most_file_bytes = written.most_file_bytes.max(engine.file_bytes());
            written.most_first_tables = written.most_first_tables.max(engine.table_counts()[0]);
        }
        written.keys += 1;
    }
    engine.flush().map(|()| written)
}
