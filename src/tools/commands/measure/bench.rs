//! `quorate bench`: measures throughput and latency with many clients. Each sends one request at a time.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use clap::{Args, ValueEnum};
use comfy_table::{Table, presets};
use futures::StreamExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use quorate_api::error::Result;
use quorate_base::env::sync::Locked;
use quorate_base::types::KeyRange;
use quorate_base::types::key::VALUE_BYTES_MAX;
use quorate_base::types::request::ReadKind;
use quorate_client::Kv;
use quorate_client::kv::{ReadOptions, ScanOptions, WriteOptions};

use crate::commands::common::context::{Context, until_interrupted};
use crate::commands::common::failure::Failure;
use crate::commands::common::global::parse_time;
use crate::commands::common::render::counted;
use crate::commands::common::text;
use crate::commands::measure::load;
use crate::commands::measure::load::{Action, Kind, Sequence, Tally};

/// A connection handles this many clients without becoming the bottleneck.
const CLIENTS_PER_CONNECTION: usize = 32;
/// First seed for storing the keys. The clients of the measurement use smaller seeds.
const FILL_SEED: u64 = 1 << 32;

/// Consistency of reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Freshness {
    /// Reads see every acknowledged write
    Linearizable,
    /// Reads return what the answering node has, which may be old
    Follower,
}

#[derive(Debug, Clone, Args)]
#[command(after_help = "\
Stores keys with --prefix and does not delete them. Latencies include retries; failed requests are
counted as errors. After Ctrl-C, the result so far is printed.

Example:
  quorate bench put --clients 64 --duration 10s
  quorate bench mixed --read-percent 90 -o json
  quorate bench get --read follower --endpoints 127.0.0.1:7400,127.0.0.1:7410")]
pub struct BenchArgs {
    /// Kind of requests to measure
    #[arg(value_enum)]
    kind: Kind,
    /// Number of concurrent clients; each sends one request at a time
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=100_000))]
    clients: u64,
    /// Number of connections that the clients share [default: one for 32 clients, and at least one for each
    /// endpoint]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..=10_000))]
    connections: Option<u64>,
    /// Duration of the measurement
    #[arg(long, value_name = "TIME", default_value = "10s", value_parser = parse_time)]
    duration: Duration,
    /// Size of each value in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 256, value_parser = clap::value_parser!(u64).range(0..=VALUE_BYTES_MAX as u64))]
    value_size: u64,
    /// Number of different keys
    #[arg(long, value_name = "N", default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// Prefix of the keys
    #[arg(long, value_name = "TEXT", default_value = "bench/")]
    prefix: String,
    /// Consistency of reads
    #[arg(long, value_enum, default_value = "linearizable")]
    read: Freshness,
    /// Percentage of reads for `mixed`
    #[arg(long, value_name = "PERCENT", default_value_t = 50, value_parser = clap::value_parser!(u64).range(0..=100))]
    read_percent: u64,
    /// Number of keys in one scan
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    scan_keys: u64,
    /// Do not store the keys first, because they exist from an earlier run
    #[arg(long)]
    no_fill: bool,
}

/// Runs the measurement and prints the report.
pub async fn run(args: BenchArgs, context: &Context) -> Result<(), Failure> {
    let connections = connections(&args, context)?;
    announce_keys(&args, context);
    if cfg!(debug_assertions) {
        context.note(
            "warning: this program is not fully optimized; measure with a release build, also of the nodes",
        );
    }

    let fills = args.kind != Kind::Put && !args.no_fill;
    if fills {
        until_interrupted(fill(&args, &connections, context)).await?;
    }
    let (tally, elapsed) = load(&args, &connections, context).await?;
    let failure = tally.first_error.clone();
    let failure = failure.map(|error| Failure::from(error).of_several_requests());
    if tally.count() == 0 {
        let nothing = || Failure::error("no request succeeded");
        return Err(failure.unwrap_or_else(nothing));
    }
    print_report(&args, connections.len(), &tally, elapsed, context)
}

fn connections(args: &BenchArgs, context: &Context) -> Result<Vec<Kv>, Failure> {
    let clients = usize::try_from(args.clients).unwrap_or(usize::MAX);
    let endpoints = context.endpoints().len();
    let usual = clients.div_ceil(CLIENTS_PER_CONNECTION).max(endpoints);
    let wanted = args.connections.map(|count| usize::try_from(count).unwrap_or(usize::MAX));
    let count = wanted.unwrap_or(usual).min(clients);
    let connections = (0..count).map(|first| context.separate_kv(first, context.timeout()));
    connections.collect()
}

/// Says what the measurement leaves in the cluster, and how to delete it.
fn announce_keys(args: &BenchArgs, context: &Context) {
    let (keys, prefix) = (counted(args.keys, "key"), text::shown(args.prefix.as_bytes()));
    let delete = context.command("delete", &[("prefix", args.prefix.clone())]);
    context
        .environment
        .notify(format!("up to {keys} below {prefix} stay in the cluster; to delete them: {delete}"));
}

async fn fill(args: &BenchArgs, connections: &[Kv], context: &Context) -> Result<(), Failure> {
    let keys = args.keys;
    context.environment.notify(format!("storing {}", counted(keys, "key")));
    let next = Arc::new(AtomicU64::new(0));
    let mut clients = JoinSet::new();
    for client in 0..args.clients.min(keys) {
        let kv = connections[client as usize % connections.len()].clone();
        let args = args.clone();
        let next = next.clone();
        clients.spawn(async move {
            let mut sequence = Sequence::new(FILL_SEED + client);
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= args.keys {
                    return Ok(());
                }
                put(&kv, &args, number, &mut sequence).await?;
            }
        });
    }
    while let Some(ended) = clients.join_next().await {
        let result: Result<()> = ended.map_err(|error| Failure::error(error.to_string()))?;
        result
            .map_err(|error| Failure::from(error).of_several_requests().with_context("storing the keys"))?;
    }
    Ok(())
}

async fn load(args: &BenchArgs, connections: &[Kv], context: &Context) -> Result<(Tally, Duration), Failure> {
    let started = Instant::now();
    let end = started + args.duration;
    let tally = Arc::new(Mutex::new(Tally::default()));
    let mut clients = JoinSet::new();
    let (stop, stopped) = watch::channel(false);
    for client in 0..args.clients {
        let kv = connections[client as usize % connections.len()].clone();
        clients.spawn(drive(kv, args.clone(), client, (end, stopped.clone()), tally.clone()));
    }
    let mut interrupt = Box::pin(tokio::signal::ctrl_c());
    let mut second = tokio::time::interval_at(started + Duration::from_secs(1), Duration::from_secs(1));
    let mut seen = 0;
    loop {
        // Cancel-safe: all branches complete in one step.
        tokio::select! {
            biased;
            Ok(()) = &mut interrupt, if !*stop.borrow() => {
                stop.send_replace(true);
            }
            ended = clients.join_next() => match ended {
                Some(ended) => ended.map_err(|error| Failure::error(error.to_string()))?,
                None => return Ok((tally.locked().clone(), started.elapsed())),
            },
            _ = second.tick() => {
                let done = tally.locked().count();
                let failed = tally.locked().error_count();
                let passed = started.elapsed().as_secs();
                let rate = done - seen;
                context.environment.notify(format!("{passed:>4} s {rate:>9} ops/s {failed:>6} errors"));
                seen = done;
            }
        }
    }
}

/// Runs one client until `end`, or until the measurement is stopped.
async fn drive(
    kv: Kv,
    args: BenchArgs,
    client: u64,
    (end, mut stopped): (Instant, watch::Receiver<bool>),
    tally: Arc<Mutex<Tally>>,
) {
    let mut sequence = Sequence::new(client);
    while Instant::now() < end {
        let action = sequence.action(args.kind, args.read_percent);
        let number = sequence.below(args.keys);
        let sent = Instant::now();
        let result = tokio::select! {
            biased;
            result = act(&kv, &args, action, number, &mut sequence) => result,
            // A request without an answer is not counted.
            _ = stopped.changed() => return,
        };
        match result {
            Ok(()) => tally.locked().done(action, sent.elapsed()),
            Err(error) => tally.locked().failed(error),
        }
    }
}

async fn act(kv: &Kv, args: &BenchArgs, action: Action, number: u64, sequence: &mut Sequence) -> Result<()> {
    let options = ReadOptions {
        read: match args.read {
            Freshness::Linearizable => ReadKind::Linearizable,
            Freshness::Follower => ReadKind::Follower,
        },
        deadline: None,
    };
    match action {
        Action::Put => put(kv, args, number, sequence).await,
        Action::Get => {
            kv.get(load::key(&args.prefix, number), options).await?;
            Ok(())
        }
        Action::Scan => {
            let mut scan = ScanOptions::of(KeyRange {
                start: load::key(&args.prefix, number),
                end: KeyRange::of_prefix(args.prefix.as_bytes()).end,
            });
            scan.limit = Some(args.scan_keys);
            scan.options = options;
            let mut pages = kv.scan(scan);
            while let Some(page) = pages.next().await {
                page?;
            }
            Ok(())
        }
    }
}

async fn put(kv: &Kv, args: &BenchArgs, number: u64, sequence: &mut Sequence) -> Result<()> {
    let key = load::key(&args.prefix, number);
    let length = usize::try_from(args.value_size).unwrap_or(VALUE_BYTES_MAX);
    let value = sequence.value(length);
    kv.put(key, value, WriteOptions::default()).await?;
    Ok(())
}

fn print_report(
    args: &BenchArgs,
    connections: usize,
    tally: &Tally,
    elapsed: Duration,
    context: &Context,
) -> Result<(), Failure> {
    if context.is_json() {
        let mut report = tally.to_json(elapsed);
        report["clients"] = args.clients.into();
        report["connections"] = connections.into();
        report["value_bytes"] = args.value_size.into();
        report["keys"] = args.keys.into();
        return context.print_json(report);
    }
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_header(["REQUEST", "COUNT", "OPS/S", "P50 MS", "P95 MS", "P99 MS", "MAX MS"]);
    table.add_rows(tally.rows(elapsed));
    context.environment.print(format!("{table}\n"))?;
    if let Some(errors) = tally.errors_line() {
        context.environment.print(format!("{errors}\n"))?;
    }
    if let Some(error) = &tally.first_error {
        context.environment.notify(format!("first error: {error}"));
    }
    Ok(())
}
