//! Many watches on one node: the time from the start of a put until its event arrives, and what the watches cost.
//!
//! Each watch has a key of its own. The puts come at a fixed rate, whatever the answers, and go to the leader. The watches
//! of both stores are open all the time.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use futures::future::try_join_all;
use quorate::commands::measure::load::key;
use quorate::wire::proto::etcd::{WatchCreateRequest, WatchResponse};
use quorate::wire::proto::v1;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};
use tonic::Streaming;

use crate::Failed;
use crate::client::watch::{ANSWER_MAX, LibraryWatch, connect, watch_etcd, watch_library, watch_quorate};
use crate::client::{Api, Client, library};
use crate::measure::load::Latencies;
use crate::measure::requests::Target;
use crate::measure::turns::{Spread, Turns};
use crate::stores::Store;
use crate::stores::cluster::Setup;
use crate::stores::usage::memory_bytes;

/// Connections that share the watches. With the library, each belongs to a client of its own.
const CONNECTIONS: usize = 20;
/// Time for memory and processor time to settle after the watches were opened.
const SETTLED: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The etcd program; without it, etcd is left out
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Use the etcd API of Quorate
    #[arg(long)]
    etcd_api: bool,
    /// Open a Kv.Watch call for each watch, instead of using the client library for Rust
    #[arg(long, conflicts_with = "etcd_api")]
    calls: bool,
    /// Number of watches
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u64).range(1..))]
    watches: u64,
    /// Puts per second to watched keys
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    rate: u32,
    /// The node with the watches: the leader, or another one
    #[arg(long, value_enum, value_delimiter = ',', default_value = "leader,any")]
    targets: Vec<Target>,
    /// Measured time of one turn
    #[arg(long, default_value = "3s", value_parser = humantime::parse_duration)]
    turn: Duration,
    #[command(flatten)]
    turns: Turns,
}

/// Prints a line for each store and target.
pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    let setup = Setup { has_etcd_api: args.etcd_api, ..Setup::default() };
    let mut stores = vec![Store::start_quorate("Quorate", directory, &setup).await?];
    stores.extend(Store::maybe_start_etcd(args.etcd.as_deref(), directory, setup.nodes).await?);
    try_join_all(stores.iter().map(Store::wait_at_rest)).await?;
    println!(
        "| store | watches on | median ms | ratio to etcd | 99 % ms | node MiB | of these for the watches | \
         CPU of all nodes, idle | with puts | CPU ms per put |"
    );
    println!("|{}", "---|".repeat(10));
    for target in &args.targets {
        compare(&stores, *target, args).await?;
    }
    Ok(())
}

async fn compare(stores: &[Store], target: Target, args: &Args) -> Result<(), Failed> {
    let mut all = Vec::new();
    for store in stores {
        all.push(Watched::open(store, target, args).await?);
    }
    sleep(SETTLED).await;
    let idle = try_join_all(stores.iter().map(|store| store.cpu_share(args.turn))).await?;
    let results = args.turns.take(&mut all, async |watched, _| watched.take_turn(args).await).await?;
    let medians = |turns: &[Turn]| turns.iter().map(|turn| turn.delays.percentile_ms(50)).collect::<Vec<_>>();
    let of_etcd = results.get(1).map(|turns| medians(turns));
    for ((watched, turns), idle) in all.iter().zip(&results).zip(idle) {
        let delays: Latencies = turns.iter().flat_map(|turn| turn.delays.0.iter().copied()).collect();
        let cpu_seconds: f64 = turns.iter().map(|turn| turn.cpu_seconds).sum();
        let memory = memory_bytes(watched.pid)?;
        println!(
            "| {} | {} | {:.2} | {} | {:.2} | {} | {} | {:.1} % | {:.1} % | {:.2} |",
            watched.store.name,
            if target == Target::Leader { "the leader" } else { "another node" },
            delays.percentile_ms(50),
            of_etcd
                .as_ref()
                .map_or(String::new(), |etcd| Spread::of_ratios(&medians(turns), etcd).to_string()),
            delays.percentile_ms(99),
            memory >> 20,
            memory.saturating_sub(watched.memory_before) >> 20,
            idle * 100.0,
            cpu_seconds * 100.0 / (args.turn.as_secs_f64() * turns.len() as f64),
            cpu_seconds * 1_000.0 / delays.0.len() as f64,
        );
    }
    Ok(())
}

struct Turn {
    delays: Latencies,
    /// Processor time of all nodes.
    cpu_seconds: f64,
}

/// A store with open watches.
struct Watched<'a> {
    store: &'a Store,
    /// The node with the watches.
    pid: u32,
    memory_before: u64,
    leader: Client,
    puts: u64,
    delays: Delays,
    /// Dropping them ends the watches.
    _receivers: JoinSet<()>,
}

impl<'a> Watched<'a> {
    async fn open(store: &'a Store, target: Target, args: &Args) -> Result<Watched<'a>, Failed> {
        let routes = store.routes().await?;
        let leader = routes.leader_of(b"watched/");
        let node = match target {
            Target::Leader => leader,
            Target::Any => (leader + 1) % routes.addresses.len(),
        };
        let (pid, address) = (store.pids()[node], &routes.addresses[node]);
        let memory_before = memory_bytes(pid)?;
        let (delays, mut receivers) =
            (Delays { began: Instant::now(), recorded: Arc::default() }, JoinSet::new());
        for first in 0..CONNECTIONS as u64 {
            let keys = (first..args.watches).step_by(CONNECTIONS).map(|number| key("watched/", number));
            if routes.api == Api::Etcd {
                let creates = keys.map(|key| WatchCreateRequest { key, ..Default::default() });
                receivers.spawn(delays.clone().receive_etcd(watch_etcd(address, creates.collect()).await?));
            } else if args.calls {
                let client = v1::kv_client::KvClient::new(connect(address)?);
                for responses in try_join_all(keys.map(|key| watch_quorate(client.clone(), key))).await? {
                    receivers.spawn(delays.clone().receive_quorate(responses));
                }
            } else {
                let kv = library::connect_to_one(address);
                for batches in try_join_all(keys.map(|key| watch_library(&kv, key))).await? {
                    receivers.spawn(delays.clone().receive_library(batches));
                }
            }
        }
        let leader = Client::open(routes.api, &routes.addresses[leader], None).await?;
        Ok(Watched { store, pid, memory_before, leader, puts: 0, delays, _receivers: receivers })
    }

    /// Puts watched keys at the rate, and waits for all events.
    async fn take_turn(&mut self, args: &Args) -> Result<Turn, Failed> {
        let (mut writing, cpu_before) = (JoinSet::new(), self.store.cpu_seconds()?);
        let (mut ticks, end) = (interval(Duration::from_secs(1) / args.rate), Instant::now() + args.turn);
        while ticks.tick().await < end {
            let (key, value) = (key("watched/", self.puts % args.watches), self.delays.value());
            self.puts += 1;
            let mut leader = self.leader.clone();
            writing.spawn(async move { leader.put(key, value).await });
        }
        let cpu_seconds = self.store.cpu_seconds()? - cpu_before;
        let written = writing.join_all().await.into_iter().collect::<Result<Vec<u64>, Failed>>()?;
        let arrived = async {
            while self.delays.recorded().0.len() < written.len() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(ANSWER_MAX, arrived).await.map_err(|_| "an event has not arrived")?;
        Ok(Turn { delays: std::mem::take(&mut self.delays.recorded()), cpu_seconds })
    }
}

/// Records the time from the start of each put until its event.
#[derive(Clone)]
struct Delays {
    began: Instant,
    recorded: Arc<Mutex<Latencies>>,
}

impl Delays {
    /// The value for a put that starts now.
    fn value(&self) -> Bytes {
        Bytes::copy_from_slice(&self.began.elapsed().as_secs_f64().to_be_bytes())
    }

    fn recorded(&self) -> MutexGuard<'_, Latencies> {
        self.recorded.lock().expect("nothing panics under this lock")
    }

    async fn receive_etcd(self, mut responses: Streaming<WatchResponse>) {
        while let Ok(Some(response)) = responses.message().await {
            self.record(response.events.into_iter().filter_map(|event| event.kv).map(|kv| kv.value));
        }
    }

    async fn receive_quorate(self, mut responses: Streaming<v1::WatchResponse>) {
        while let Ok(Some(response)) = responses.message().await {
            self.record(response.changes.into_iter().filter_map(|change| change.value));
        }
    }

    /// After an error that can pass, the watch continues without a gap.
    async fn receive_library(self, mut batches: LibraryWatch) {
        while let Some(batch) = batches.next().await {
            match batch {
                Ok(batch) => self.record(batch.changes.into_iter().filter_map(|change| change.value)),
                Err(error) => eprintln!("warning: a watch has failed: {error}"),
            }
        }
    }

    fn record(&self, values: impl Iterator<Item = Bytes>) {
        let now = self.began.elapsed();
        let started = values.filter_map(|value| Some(f64::from_be_bytes(value[..].try_into().ok()?)));
        self.recorded().0.extend(started.map(|started| now.saturating_sub(Duration::from_secs_f64(started))));
    }
}
