//! Measures what clients observe while a cluster grows.
//!
//! Writers fill three nodes until the shards have split. Then two nodes join, and the writers continue during
//! the rebalancing. Prints the data on each node, and the latencies before, during and after the rebalancing.
//! Fails if a write failed or an acknowledged write is missing.

use std::collections::BTreeMap;
use std::future::pending;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use futures::StreamExt as _;
use quorate::client::Kv;
use quorate::client::kv::{ScanOptions, WriteOptions};
use quorate::commands::measure::load::{Sequence, key};
use quorate::env::clock::Clock;
use quorate::types::overview::Overview;
use quorate::types::{KeyRange, Value};
use tokio::time::{Instant, sleep};

use crate::Failed;
use crate::measure::load::{self, Done, Worker};
use crate::stores::cluster::{CHANGE_MAX, Cluster, Setup};

const WRITERS: u64 = 4;
const JOINING: usize = 2;
/// Smaller than the default, so that little data gives each node several shards.
const SPLIT_BYTES: u64 = 64 << 20;
const PAUSE: Duration = Duration::from_millis(500);
/// Slower writes are printed with their time, so that they can be found in the nodes' logs.
const SLOW_WRITE: Duration = Duration::from_secs(1);
/// Percentage by which a node's bytes may differ from the mean. The same holds for its leaders, where a
/// difference of one is always allowed.
const DIFFERENCE_PERCENT_MAX: u64 = 15;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// MiB that the writers store before the cluster grows
    #[arg(long, default_value_t = 256)]
    mib: u64,
    /// Size of a value in bytes
    #[arg(long, default_value_t = 16_384)]
    value_size: usize,
    /// How long latencies are measured before and after the rebalancing
    #[arg(long, default_value = "30s", value_parser = humantime::parse_duration)]
    window: Duration,
    /// Value of placement's setting snapshot_bytes_per_second [default: placement's default]
    #[arg(long, value_name = "BYTES")]
    pace: Option<u64>,
}

/// The acknowledged writes of one writer: how often each of its keys was written.
type Written = BTreeMap<u64, u64>;

/// A writer with its keys.
struct Writer {
    number: u64,
    kv: Kv,
    value_size: usize,
    sequence: Sequence,
    written: Written,
    /// The writer adds keys until it has this many. With `None`, it writes its keys again.
    fill_to: Option<u64>,
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    let setup = Setup::default();
    let mut cluster = Cluster::start(directory, &setup).await?;
    cluster.set("split_bytes", Some(&SPLIT_BYTES.to_string())).await?;
    if let Some(pace) = args.pace {
        cluster.set("snapshot_bytes_per_second", Some(&pace.to_string())).await?;
    }
    let writers = (0..WRITERS).map(|number| Writer {
        number,
        kv: Kv::new(cluster.sender()),
        value_size: args.value_size,
        sequence: Sequence::new(number),
        written: Written::new(),
        fill_to: Some(((args.mib << 20) / args.value_size as u64 / WRITERS).max(1)),
    });
    let mut writers: Vec<Writer> = writers.collect();
    let filled = write("fill", &mut writers, pending()).await?;
    writers.iter_mut().for_each(|writer| writer.fill_to = None);
    println!("{} shards on {} nodes", wait_balanced(&cluster).await?.shards.len(), setup.nodes);

    let before = write("before", &mut writers, load::after(args.window)).await?;
    let began = Instant::now();
    cluster.join(JOINING).await?;
    let balanced = async { wait_balanced(&cluster).await.map(|even| show_shares(&even)) };
    let moving = write("during rebalancing", &mut writers, balanced).await?;
    println!("balanced after {:.0?}", began.elapsed());
    let after = write("after", &mut writers, load::after(args.window)).await?;
    let ratio = moving.latencies.percentile_ms(99) / before.latencies.percentile_ms(99);
    println!("p99 of a put during rebalancing: {ratio:.2} times the value before");

    let failed: usize = [filled, before, moving, after].iter().map(|done| done.errors.len()).sum();
    let missing = missing(&writers).await?;
    println!("{failed} writes failed, {missing} acknowledged values not found");
    match (failed, missing) {
        (0, 0) => Ok(()),
        _ => Err("acknowledged writes are missing or writes failed".into()),
    }
}

/// Runs all writers until `end`, and prints their latencies.
async fn write(
    what: &str,
    writers: &mut Vec<Writer>,
    end: impl Future<Output = Result<(), Failed>>,
) -> Result<Done, Failed> {
    let done = load::run(writers, Duration::ZERO, end).await?;
    let [p50, p95, p99, most] = [50, 95, 99, 100].map(|percent| done.latencies.percentile_ms(percent));
    println!(
        "{what:<18} {:>8} puts, {:>6.0}/s; p50 {p50:.1} ms, p95 {p95:.1} ms, p99 {p99:.1} ms, at most {most:.1} ms",
        done.requests, done.per_second
    );
    if let Some(first) = done.errors.first() {
        println!("{what:<18} {} errors, such as: {first}", done.errors.len());
    }
    Ok(done)
}

impl Worker for Writer {
    fn has_ended(&self) -> bool {
        self.fill_to == Some(self.written.len() as u64)
    }

    async fn request(&mut self) -> Result<(), Failed> {
        let keys = self.written.len() as u64;
        let number = if self.fill_to.is_some() { keys } else { self.sequence.below(keys) };
        let times = self.written.entry(number).or_default();
        *times += 1;
        let value = value(self.number, number, *times, self.value_size);
        let (sent, key) = (Instant::now(), key(&self.prefix(), number));
        let written = self.kv.put(key.clone(), value, WriteOptions::default()).await;
        if sent.elapsed() > SLOW_WRITE {
            let at = UNIX_EPOCH + Duration::from_millis(Clock::system().wall_ms());
            println!("{}: {key:?} took {:.1?}", humantime::format_rfc3339_millis(at), sent.elapsed());
        }
        Ok(written.map(drop)?)
    }
}

impl Writer {
    fn prefix(&self) -> String {
        format!("writer{}/", self.number)
    }
}

/// The value of a key after `times` writes.
fn value(writer: u64, number: u64, times: u64, size: usize) -> Value {
    Sequence::new(writer << 56 | number << 24 | times).value(size)
}

/// The number of keys that do not have their last acknowledged value.
async fn missing(writers: &[Writer]) -> Result<u64, Failed> {
    let mut missing = 0;
    for writer in writers {
        let mut expected = writer.written.iter();
        let mut pages = writer.kv.scan(ScanOptions::of(KeyRange::of_prefix(writer.prefix().as_bytes())));
        while let Some(page) = pages.next().await {
            for item in page?.items {
                let Some((number, times)) = expected.next() else {
                    return Err("found a key that was never written".into());
                };
                let is_there = item.key == key(&writer.prefix(), *number)
                    && item.versioned.value == value(writer.number, *number, *times, writer.value_size);
                missing += u64::from(!is_there);
            }
        }
        missing += expected.count() as u64;
    }
    Ok(missing)
}

/// Waits until all nodes have their share, all shards are smaller than the size for a split, and no
/// operator is running.
async fn wait_balanced(cluster: &Cluster) -> Result<Overview, Failed> {
    let end = Instant::now() + CHANGE_MAX;
    loop {
        let overview = cluster.overview().await?;
        match check_balanced(&overview, cluster.processes.count()) {
            Ok(()) => return Ok(overview),
            Err(why) if Instant::now() > end => return Err(why.into()),
            Err(_) => sleep(PAUSE).await,
        }
    }
}

fn check_balanced(overview: &Overview, nodes: usize) -> Result<(), String> {
    if let Some(operator) = overview.operators.first() {
        return Err(format!("{} is still running", operator.action));
    }
    for shard in &overview.shards {
        let report = shard.report.as_ref();
        let bytes = report.map_or(u64::MAX, |report| report.size.bytes);
        if bytes >= SPLIT_BYTES {
            return Err(format!("{} has {bytes} bytes", shard.shard.id));
        }
    }
    let shares = overview.shares();
    let bytes = shares.values().map(|share| share.bytes);
    let leaders = shares.values().map(|share| share.leaders as u64);
    match shares.len() == nodes && is_balanced(bytes, 0) && is_balanced(leaders, 1) {
        true => Ok(()),
        false => Err(format!("bytes and leaders are {shares:?}")),
    }
}

/// Whether each share differs from the mean by at most [`DIFFERENCE_PERCENT_MAX`] percent, or by at most
/// `near`.
fn is_balanced(shares: impl Iterator<Item = u64> + Clone, near: u64) -> bool {
    let (sum, count) = (shares.clone().sum::<u64>(), shares.clone().count() as u64);
    let off_max = (sum * DIFFERENCE_PERCENT_MAX / 100).max(near * count);
    shares.map(|share| (share * count).abs_diff(sum)).all(|off| off <= off_max)
}

fn show_shares(overview: &Overview) {
    let shares = overview.shares();
    let count = shares.len() as f64;
    let bytes = shares.values().map(|share| share.bytes).sum::<u64>() as f64 / count;
    let leaders = shares.values().map(|share| share.leaders).sum::<usize>() as f64 / count;
    for (node, share) in &shares {
        println!(
            "{node}: {:.1} MiB ({:+.1} % of the mean), {} leaders ({:+.1} %)",
            share.bytes as f64 / f64::from(1 << 20),
            (share.bytes as f64 / bytes - 1.0) * 100.0,
            share.leaders,
            (share.leaders as f64 / leaders - 1.0) * 100.0
        );
    }
}
