//! Many watches on one node: the time from the start of a put until its event arrives, and what the watches cost.
//!
//! Each watch has a key of its own. The puts come at a fixed rate, whatever the answers, and go to the leader. The stores
//! take turns, and the watches of both are open all the time. Quorate gets its own API, unless `--etcd-api` is given.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::client::{Api, Client};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt as _, stream};
use quorate::commands::measure::load::key;
use quorate::types::KeyRange;
use quorate::wire::proto::etcd::watch_client::WatchClient;
use quorate::wire::proto::etcd::watch_request::RequestUnion;
use quorate::wire::proto::etcd::{WatchCreateRequest, WatchRequest, WatchResponse};
use quorate::wire::proto::v1;
use tokio::sync::watch::{Receiver, channel};
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use crate::Args;
use crate::cluster::{Failed, memory_bytes};
use crate::load::Target;
use crate::store::{Kind, Store};

/// Connections that share the watches.
const CONNECTIONS: usize = 20;
/// Time limit for opening all watches, and for the events of the last puts.
const ANSWER_MAX: Duration = Duration::from_secs(120);
/// Time for memory and processor time to settle after the watches were opened.
const SETTLED: Duration = Duration::from_secs(5);

/// Times from the start of a put until its event, in seconds.
type Delays = Arc<Mutex<Vec<f64>>>;

/// Prints a table with a line for each store and target.
pub(crate) async fn compare(stores: &[Store], count: usize, args: &Args) -> Result<(), Failed> {
    println!(
        "| {count} watches | on | median ms | 99 % ms | node MiB | of these for the watches | CPU of all nodes, idle | {} puts/s |",
        args.watches.rate
    );
    println!("|---|---|---|---|---|---|---|---|");
    for &target in &args.targets {
        let mut all = Vec::new();
        for store in stores.iter().filter(|store| matches!(store.kind, Kind::Quorate | Kind::Etcd)) {
            all.push(Watched::open(store, target, count).await?);
        }
        sleep(SETTLED).await;
        for watched in &mut all {
            watched.idle = cpu_share(watched.store, sleep(args.duration)).await?;
        }
        for _ in 0..args.rounds {
            for watched in &mut all {
                watched.round(args).await?;
            }
        }
        for watched in all {
            watched.print(target)?;
        }
    }
    Ok(())
}

/// A store with open watches.
struct Watched<'a> {
    store: &'a Store,
    /// The node with the watches.
    pid: u32,
    memory_before: u64,
    kv: Client,
    count: u64,
    began: Instant,
    delays: Delays,
    puts: u64,
    /// Share of a core that all nodes use, without puts and with them.
    idle: f64,
    busy: Vec<f64>,
    /// Dropping them ends the watches.
    _receivers: JoinSet<()>,
}

impl<'a> Watched<'a> {
    async fn open(store: &'a Store, target: Target, count: usize) -> Result<Watched<'a>, Failed> {
        let addresses = store.addresses();
        let leader = store.leader().await?;
        let leader =
            addresses.iter().position(|address| *address == leader).ok_or("the leader is unknown")?;
        let node = match target {
            Target::Leader => leader,
            // A node that hears of changes from the leader.
            Target::Any => (leader + 1) % addresses.len(),
        };
        let pid = store.pids()[node];
        let memory_before = memory_bytes(pid)?;
        let (began, delays, mut receivers) = (Instant::now(), Delays::default(), JoinSet::new());
        for first in 0..CONNECTIONS {
            let keys = (first..count).step_by(CONNECTIONS).map(|number| key("watched/", number as u64));
            if store.api == Api::Etcd {
                let creates = keys.map(|key| WatchCreateRequest { key, ..Default::default() });
                let responses = watch(&addresses[node], creates.collect()).await?;
                receivers.spawn(receive(responses, began, Arc::clone(&delays)));
                continue;
            }
            let client = v1::kv_client::KvClient::new(connect(&addresses[node])?);
            for responses in try_join_all(keys.map(|key| watch_natively(client.clone(), key))).await? {
                receivers.spawn(receive_natively(responses, began, Arc::clone(&delays)));
            }
        }
        Ok(Watched {
            store,
            pid,
            memory_before,
            kv: store.connect(&addresses[leader]).await?,
            count: count as u64,
            began,
            delays,
            puts: 0,
            idle: 0.0,
            busy: Vec::new(),
            _receivers: receivers,
        })
    }

    /// Puts watched keys at the rate, and waits for all events.
    async fn round(&mut self, args: &Args) -> Result<(), Failed> {
        let mut writing = JoinSet::new();
        let store = self.store;
        let puts = async {
            let mut ticks = interval(Duration::from_secs(1) / args.watches.rate);
            let end = Instant::now() + args.duration;
            while ticks.tick().await < end {
                let started = self.began.elapsed().as_secs_f64();
                let (key, value) =
                    (key("watched/", self.puts % self.count), Bytes::copy_from_slice(&started.to_be_bytes()));
                self.puts += 1;
                let mut kv = self.kv.clone();
                writing.spawn(async move { kv.put(key, value).await.map(drop) });
            }
        };
        let busy = cpu_share(store, puts).await?;
        self.busy.push(busy);
        while let Some(done) = writing.join_next().await {
            done??;
        }
        let arrived = async {
            while (self.delays.lock().unwrap_or_else(PoisonError::into_inner).len() as u64) < self.puts {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(ANSWER_MAX, arrived).await.map_err(|_| "an event has not arrived")?;
        Ok(())
    }

    fn print(self, target: Target) -> Result<(), Failed> {
        let mut delays = self.delays.lock().unwrap_or_else(PoisonError::into_inner).clone();
        delays.sort_by(f64::total_cmp);
        let at = |share: f64| {
            delays.get((delays.len() as f64 * share) as usize).copied().unwrap_or(f64::NAN) * 1_000.0
        };
        let memory = memory_bytes(self.pid)?;
        println!(
            "| {} | {} | {:.2} | {:.2} | {} | {} | {:.1} % | {:.1} % |",
            self.store.kind.name(),
            if target == Target::Leader { "the leader" } else { "another node" },
            at(0.5),
            at(0.99),
            memory >> 20,
            memory.saturating_sub(self.memory_before) >> 20,
            self.idle * 100.0,
            self.busy.iter().sum::<f64>() / self.busy.len().max(1) as f64 * 100.0,
        );
        Ok(())
    }
}

/// A watch of the etcd API on a prefix, with the previous values. It counts its events.
pub(crate) struct PrefixWatch {
    events: Receiver<u64>,
    _receiver: AbortOnDropHandle<()>,
}

impl PrefixWatch {
    pub(crate) async fn open(address: &str, prefix: &str) -> Result<PrefixWatch, Failed> {
        let KeyRange { start: key, end } = KeyRange::of_prefix(prefix.as_bytes());
        let create = WatchCreateRequest {
            key,
            range_end: end.unwrap_or_default(),
            prev_kv: true,
            ..Default::default()
        };
        let mut responses = watch(address, vec![create]).await?;
        let (counter, events) = channel(0);
        let receiver = tokio::spawn(async move {
            while let Ok(Some(response)) = responses.message().await {
                counter.send_modify(|events| *events += response.events.len() as u64);
            }
        });
        Ok(PrefixWatch { events, _receiver: AbortOnDropHandle::new(receiver) })
    }

    pub(crate) async fn wait_for(mut self, count: u64) -> Result<(), Failed> {
        let arrived = timeout(ANSWER_MAX, self.events.wait_for(|events| *events >= count)).await;
        arrived.map_err(|_| "an event has not arrived")??;
        Ok(())
    }
}

fn connect(address: &str) -> Result<Channel, Failed> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?.tcp_nodelay(true).connect_lazy())
}

/// Opens watches on one connection, and waits until all exist.
async fn watch(address: &str, creates: Vec<WatchCreateRequest>) -> Result<Streaming<WatchResponse>, Failed> {
    let count = creates.len();
    let creates = creates
        .into_iter()
        .map(|create| WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) });
    let requests = stream::iter(creates).chain(stream::pending());
    let mut responses = WatchClient::new(connect(address)?)
        .max_decoding_message_size(usize::MAX)
        .watch(requests)
        .await?
        .into_inner();
    let created = async {
        for _ in 0..count {
            let response = responses.message().await?.ok_or("the stream has ended")?;
            if !response.created || response.canceled {
                return Err(format!("a watch was not created: {response:?}").into());
            }
        }
        Ok::<(), Failed>(())
    };
    timeout(ANSWER_MAX, created).await.map_err(|_| "the watches were not created in time")??;
    Ok(responses)
}

async fn receive(mut responses: Streaming<WatchResponse>, began: Instant, delays: Delays) {
    while let Ok(Some(response)) = responses.message().await {
        record(response.events.into_iter().filter_map(|event| event.kv).map(|kv| kv.value), began, &delays);
    }
}

/// Opens a watch for a key, and waits until it has begun.
async fn watch_natively(
    mut client: v1::kv_client::KvClient<Channel>,
    key: Bytes,
) -> Result<Streaming<v1::WatchResponse>, Failed> {
    let mut responses =
        client.watch(v1::WatchRequest { prefixes: vec![key], ..Default::default() }).await?.into_inner();
    responses.message().await?.ok_or("the stream has ended")?;
    Ok(responses)
}

async fn receive_natively(mut responses: Streaming<v1::WatchResponse>, began: Instant, delays: Delays) {
    while let Ok(Some(response)) = responses.message().await {
        record(response.changes.into_iter().filter_map(|change| change.value), began, &delays);
    }
}

/// Records the delay of each event. Its value is the time at which the put began.
fn record(values: impl Iterator<Item = Bytes>, began: Instant, delays: &Delays) {
    let now = began.elapsed().as_secs_f64();
    let started = values.filter_map(|value| Some(f64::from_be_bytes(value[..].try_into().ok()?)));
    delays.lock().unwrap_or_else(PoisonError::into_inner).extend(started.map(|started| now - started));
}

/// The share of a core that all nodes use during some work.
async fn cpu_share(store: &Store, work: impl Future<Output = ()>) -> Result<f64, Failed> {
    let (before, began) = (store.cpu_seconds()?, Instant::now());
    work.await;
    Ok((store.cpu_seconds()? - before) / began.elapsed().as_secs_f64())
}
