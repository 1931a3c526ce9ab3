//! Without a fault or a rival, no request takes the pause of a retry.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use quorate::client::kv::{ReadOptions, ScanOptions, WriteOptions};
use quorate::client::{Bounds, Kv, WatchOptions};
use quorate::types::request::{Operation, ReadKind};
use quorate::types::{Key, KeyRange, Timestamp, Ttl};
use quorate::wire::request::{Call, ConsistentSnapshot, KeyRequest, Scan, ScanMoment};
use tokio::time::{Instant, sleep};
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::{Context, SubscriberExt as _};

use crate::contention::three_shards;
use crate::levels::simulated;
use crate::simulation::cluster::Cluster;
use crate::simulation::net::CLIENTS;
use crate::time_limits::{NODES, PATIENCE, clients, let_lead};

/// One key in each of the three shards.
const KEYS: [&str; 3] = ["a", "m", "z"];
const ROUNDS: usize = 5;
/// No request has more round trips than so many puts.
const PUTS_MAX: u32 = 16;

/// Counts the messages in which a node names a pause.
struct Pauses(Arc<AtomicU64>);

impl<S: Subscriber> Layer<S> for Pauses {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        if event.fields().any(|field| field.name() == "pause") {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// A client of a calm cluster.
struct Calm {
    kv: Kv,
    pauses: Arc<AtomicU64>,
    /// The longest time of a put.
    put: Duration,
}

impl Calm {
    /// A pause of the client shows only in the time.
    async fn check<T>(&self, name: &str, request: impl AsyncFn(&Kv) -> T) {
        let took = longest(async || request(&self.kv).await).await;
        assert_eq!(self.pauses.load(Ordering::Relaxed), 0, "{name}: a node has paused");
        assert!(took <= self.put * PUTS_MAX, "{name}: {took:?}, and a put {:?}", self.put);
    }
}

async fn longest<T>(request: impl AsyncFn() -> T) -> Duration {
    let mut longest = Duration::ZERO;
    for _ in 0..ROUNDS {
        sleep(Duration::from_millis(200)).await;
        let began = Instant::now();
        request().await;
        longest = longest.max(began.elapsed());
    }
    longest
}

async fn put(kv: &Kv, keys: &[&'static str]) -> Timestamp {
    let puts = keys.iter().map(|key| Operation::Put { key: Key::from(*key), value: "1".into() });
    kv.write(Vec::new(), puts.collect(), WriteOptions::default()).await.unwrap().answered.as_of
}

async fn get(kv: &Kv, key: &'static str, read: ReadKind) {
    kv.get(key.into(), ReadOptions { read, deadline: None }).await.unwrap();
}

async fn count(kv: &Kv, read: ReadKind) {
    kv.count(KeyRange::ALL, ReadOptions { read, deadline: None }).await.unwrap();
}

#[test]
fn no_request_takes_a_pause_in_a_calm_cluster() {
    simulated(async |cluster| {
        let (kv, admin) = clients(cluster, &three_shards(cluster).await);
        for (key, node) in KEYS.into_iter().zip(NODES) {
            let_lead(cluster, &admin, key, node).await;
            put(&kv, &[key]).await;
        }
        // Calm means that nothing has changed for some time: the groups are idle, and all nodes have the new routes.
        sleep(Duration::from_secs(5)).await;

        let pauses = Arc::<AtomicU64>::default();
        let _counting = tracing::subscriber::set_default(
            tracing_subscriber::registry().with(Pauses(Arc::clone(&pauses))),
        );
        let calm = Calm { put: longest(async || put(&kv, &["z"]).await).await, kv, pauses };
        check_reads(&calm).await;
        check_writes(&calm).await;
        check_scan_at_version(&calm, cluster).await;
        check_transactions(&calm).await;
        check_locks_and_watches(&calm).await;
    });
}

async fn check_reads(calm: &Calm) {
    let (latest, stale) = (ReadKind::Linearizable, ReadKind::MaxStaleness(Duration::from_secs(5)));
    calm.check("get", async |kv| get(kv, "z", latest).await).await;
    calm.check("get with a bound on staleness", async |kv| get(kv, "z", stale).await).await;
    let all = async |kv: &Kv| kv.batch_get(KEYS.map(Key::from).into(), ReadOptions::default()).await.unwrap();
    calm.check("get of three shards", all).await;
    calm.check("scan of three shards", async |kv| count(kv, latest).await).await;
    let at_present = async |kv: &Kv| count(kv, ReadKind::At(kv.now(KeyRange::ALL).await.unwrap())).await;
    calm.check("scan at the present moment", at_present).await;
    calm.check("history", async |kv| kv.history("z".into(), None).try_collect::<Vec<_>>().await.unwrap())
        .await;

    for written in [&["z"][..], &["m"], &KEYS] {
        for kind in [|_| ReadKind::Linearizable, ReadKind::After, ReadKind::At] {
            let name = format!("get of z ({:?}) after a write of {written:?}", kind(Timestamp::ZERO));
            calm.check(&name, async |kv| get(kv, "z", kind(put(kv, written).await)).await).await;
        }
    }
}

async fn check_writes(calm: &Calm) {
    let (options, ttl) = (WriteOptions::default(), Ttl::from_seconds(60));
    let bounded =
        async |kv: &Kv| kv.add_within("z/rate".into(), 1, Bounds::at_most(3), ttl, options).await.unwrap();
    calm.check("addition with a bound", bounded).await;
    calm.check("renewal", async |kv| kv.renew("z/rate".into(), None).await.unwrap()).await;
    calm.check("puts in three shards", async |kv| put(kv, &KEYS).await).await;
    let additions = KEYS.map(|key| Operation::Add { key: key.into(), amount: 1 });
    let add = async |kv: &Kv| kv.write(Vec::new(), additions.to_vec(), options).await.unwrap();
    calm.check("additions in three shards", add).await;
    let delete = async |kv: &Kv| kv.delete_range(KeyRange::of_prefix(b"z/"), 100, options).await.unwrap();
    calm.check("deletion of a range", delete).await;
}

/// So a node reads a sum that an answer lacks. The shard of `z` learns the version only after the client.
async fn check_scan_at_version(calm: &Calm, cluster: &Cluster) {
    let scan = async |kv: &Kv| {
        let request = KeyRequest::scan(Scan {
            range: KeyRange::of_key(b"z"),
            keys_max: 1,
            bytes_max: u32::MAX,
            reverse: false,
            keys_only: false,
            read: ReadKind::Linearizable,
            snapshot: Some(ConsistentSnapshot::at(put(kv, &KEYS).await)),
            moment: ScanMoment::PerShard,
            skips_etcd: false,
        });
        let call = Call { request, deadline: PATIENCE, forwarded: false, cluster: None };
        cluster.net.channel(CLIENTS).node(NODES[2]).ask(call).await.unwrap()
    };
    calm.check("scan at the version of a write", scan).await;
}

async fn check_transactions(calm: &Calm) {
    for (scans, changes) in [(false, false), (false, true), (true, false), (true, true)] {
        let transact = async |kv: &Kv| {
            let committed = kv.transact(async |txn| {
                txn.get("a").await?;
                if scans {
                    txn.scan(ScanOptions::of(KeyRange::of_prefix(b"m"))).await?;
                }
                txn.get("z").await?;
                if changes {
                    txn.add_within("m", 1, Bounds::at_least(0))?;
                    txn.put("z", "1");
                }
                Ok(())
            });
            committed.await.unwrap()
        };
        calm.check(&format!("transaction, with a scan: {scans}, with changes: {changes}"), transact).await;
    }
}

async fn check_locks_and_watches(calm: &Calm) {
    let lock = async |kv: &Kv| {
        let lock = kv.lock("a/lock".into(), Ttl::from_seconds(10).unwrap(), None).await.unwrap().unwrap();
        lock.release().await.unwrap()
    };
    calm.check("lock and release", lock).await;

    let watch = async |kv: &Kv| {
        let mut changes = kv.watch(WatchOptions::of(KeyRange::of_prefix(b"z")));
        changes.next().await.unwrap().unwrap();
        put(kv, &KEYS).await;
        while changes.next().await.unwrap().unwrap().changes.is_empty() {}
    };
    calm.check("a new watch, and the change of a write to three shards", watch).await;
}
