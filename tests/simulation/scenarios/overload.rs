//! Slow leaders, and far more writes to several shards than the nodes can serve, in simulated time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::{join, join_all};
use quorate::client::kv::{ReadOptions, WriteOptions};
use quorate::client::{Admin, Kv};
use quorate::env::rng::Randomness;
use quorate::error::Effect;
use quorate::types::request::{Mutation, Operation, ReadKind, Write, WriteKind};
use quorate::types::{Key, KeyRange, NodeId, RequestId};
use quorate::wire::request::{Call, Get, KeyRequest};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::contention::{SETTLED, leader_of, slow_down, three_shards};
use crate::levels::{simulated, simulated_with};
use crate::simulation::cluster::Cluster;
use crate::simulation::net::CLIENTS;
use crate::sums::stall_only;
use crate::time_limits::{FAILOVER_MAX, PATIENCE, clients, let_lead};

const CLIENT_COUNT: usize = 400;
/// Simulated work takes no time, so a narrow link stands for a busy processor.
const BYTES_PER_SECOND: u64 = 10_000;
const MEASURED_S: u64 = 6;

/// More writers than the cluster can serve. Each write has a key in a shard of n1, and one in a shard of n2.
struct Crowd {
    admin: Admin,
    writers: JoinSet<()>,
    done: Arc<AtomicU64>,
}

impl Crowd {
    /// Returns when the writers wait for their turns.
    async fn start(cluster: &Cluster) -> Crowd {
        let (kv, admin) = clients(cluster, &three_shards(cluster).await);
        let_lead(cluster, &admin, "a", NodeId(1)).await;
        let_lead(cluster, &admin, "z", NodeId(2)).await;
        let narrow = cluster.ids().into_iter().map(|node| (node, BYTES_PER_SECOND)).collect();
        cluster.net.change(|links| links.narrow = narrow);

        let done = Arc::new(AtomicU64::new(0));
        let mut writers = JoinSet::new();
        for client in 0..CLIENT_COUNT {
            writers.spawn(write_for_ever(kv.clone(), client, Arc::clone(&done)));
            sleep(Duration::from_millis(5)).await;
        }
        sleep(Duration::from_secs(4)).await;
        Crowd { admin, writers, done }
    }

    fn done(&self) -> u64 {
        self.done.load(Ordering::Relaxed)
    }
}

async fn write_for_ever(kv: Kv, client: usize, done: Arc<AtomicU64>) {
    for round in 0..u64::MAX {
        let put =
            |prefix| Operation::Put { key: format!("{prefix}/{client}/{round}").into(), value: "1".into() };
        kv.write(Vec::new(), ["a", "z"].map(put).into(), WriteOptions::default()).await.unwrap();
        done.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn a_crowd_of_crossing_writes_waits_and_causes_no_further_work() {
    simulated(async |cluster| {
        let mut crowd = Crowd::start(cluster).await;

        let done_before = crowd.done();
        let questions_before = cluster.net.attempt_questions();
        let mut intents_max = 0;
        for _ in 0..10 * MEASURED_S {
            sleep(Duration::from_millis(100)).await;
            let row = leader_of(cluster, "z").1.reader().row();
            intents_max = intents_max.max(row.undecided.intents(&KeyRange::ALL).count());
        }

        let writes = (crowd.done() - done_before) / MEASURED_S;
        let questions = (cluster.net.attempt_questions() - questions_before) / MEASURED_S;
        let figures = format!("{writes} writes/s, {questions} questions/s, at most {intents_max} intents");
        println!("{figures}");
        assert!(intents_max < CLIENT_COUNT / 2, "all waiting writes have begun: {figures}");
        assert!(questions <= 10, "questions about intents grow with the load: {figures}");
        assert!(
            crowd.writers.try_join_next().is_none() && writes >= 80,
            "writes fail or are slow: {figures}"
        );
    });
}

#[test]
fn a_split_does_not_make_the_waiting_writes_store_their_intents_twice() {
    simulated(async |cluster| {
        let mut crowd = Crowd::start(cluster).await;

        let done_before = crowd.done();
        let prepares_before = cluster.net.prepares();
        let shard = leader_of(cluster, "a").1.reader().descriptor().id;
        crowd.admin.split_shard(shard, "b".into(), None).await.unwrap();
        sleep(Duration::from_secs(MEASURED_S)).await;

        let needless = (cluster.net.prepares() - prepares_before).saturating_sub(crowd.done() - done_before);
        println!("{needless} needless prepares");
        assert!(needless < CLIENT_COUNT as u64 / 2, "waiting writes kept their plans: {needless} prepares");
        assert!(crowd.writers.try_join_next().is_none(), "a write has failed");
    });
}

#[test]
fn timeouts_of_reads_make_a_node_leave_a_silent_leader_but_not_a_slow_one() {
    const WRITERS: u64 = 20;
    const ROUNDS: u64 = 20;
    simulated_with(
        |plan| (plan.nodes, plan.drifts_ppm) = (4, vec![0; 4]),
        async |cluster| {
            let clock = three_shards(cluster).await;
            let (leader, replica) = leader_of(cluster, "a");
            let shard = replica.reader().descriptor();
            let distant = cluster.ids().into_iter().find(|node| shard.replica_on(*node).is_none()).unwrap();

            // The client library would send its requests to the leader.
            let channel = cluster.net.channel(CLIENTS);
            let write = async |deadline| {
                let operations = vec![Mutation::put("a".into(), "1".into(), None)];
                let id = RequestId::new(clock.wall_ms(), Randomness.bytes());
                let kind = WriteKind::Keys { conditions: Vec::new(), operations };
                let request = KeyRequest::write(Write { id, kind });
                channel.node(distant).ask(Call { request, deadline, forwarded: false, cluster: None }).await
            };
            write(PATIENCE).await.unwrap();

            let mut reader = JoinSet::new();
            let reader_channel = Arc::clone(&channel);
            reader.spawn(async move {
                loop {
                    sleep(Duration::from_millis(100)).await;
                    let request = KeyRequest::get(Get { key: "b".into(), read: ReadKind::Linearizable });
                    let deadline = Duration::from_millis(40);
                    let call = Call { request, deadline, forwarded: false, cluster: None };
                    let _ = reader_channel.node(distant).ask(call).await;
                }
            });

            slow_down(cluster, 100);
            let forwarded_before = cluster.net.forwarded_writes();
            let writers = (0..WRITERS).map(|_| async {
                for _ in 0..ROUNDS {
                    write(PATIENCE).await.unwrap();
                }
            });
            join_all(writers).await;
            let repeated = cluster.net.forwarded_writes() - forwarded_before - WRITERS * ROUNDS;
            assert_eq!(leader_of(cluster, "a").0, leader);
            // The first read can fail before any write has ended. Then new writes ask a follower once.
            assert!(repeated <= WRITERS, "{repeated} writes were repeated at a slow leader");

            slow_down(cluster, 1);
            cluster.pause(leader, true);
            write(FAILOVER_MAX).await.expect("the node has not left the silent leader");
        },
    );
}

fn puts(keys: [String; 2]) -> Vec<Operation> {
    keys.map(|key| Operation::Put { key: key.into(), value: "1".into() }).into()
}

#[test]
fn a_slow_write_is_continued_by_its_retry_and_never_commits_after_a_refusal() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let (kv, admin) = clients(cluster, &clock);
        let_lead(cluster, &admin, "a", NodeId(1)).await;
        let_lead(cluster, &admin, "z", NodeId(2)).await;
        let keys = |name: &str| ["a", "z"].map(|prefix| format!("{prefix}/{name}"));
        kv.write(Vec::new(), puts(keys("first")), WriteOptions::default()).await.unwrap();
        sleep(SETTLED).await;

        // The prepare outlasts the first attempt of the client.
        stall_only(cluster, "z");
        let prepares_before = cluster.net.prepares();
        let release = async {
            sleep(Duration::from_millis(2_300)).await;
            cluster.net.change(|links| links.held.clear());
        };
        let (written, ()) =
            join(kv.write(Vec::new(), puts(keys("patient")), WriteOptions::default()), release).await;
        written.unwrap();
        assert_eq!(cluster.net.prepares() - prepares_before, 1);
        sleep(SETTLED).await;

        stall_only(cluster, "z");
        let operations = puts(keys("hurried")).into_iter().map(Mutation::from).collect();
        let id = RequestId::new(clock.wall_ms(), Randomness.bytes());
        let request =
            KeyRequest::write(Write { id, kind: WriteKind::Keys { conditions: Vec::new(), operations } });
        let call = Call { request, deadline: Duration::from_secs(1), forwarded: false, cluster: None };
        let refusal = cluster.net.channel(CLIENTS).node(NodeId(1)).ask(call).await.unwrap_err();
        assert_eq!(refusal.effect(), Effect::None, "{refusal}");

        cluster.net.change(|links| links.held.clear());
        sleep(2 * SETTLED).await;
        let read = kv.get("a/hurried".into(), ReadOptions::default()).await.unwrap();
        assert!(read.found.is_none(), "a refused write was applied");
    });
}

#[test]
fn writes_that_wait_for_a_hot_key_take_no_places_from_other_writes() {
    const HOT_WRITERS: usize = 64;
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let (kv, admin) = clients(cluster, &clock);
        let_lead(cluster, &admin, "a", NodeId(1)).await;
        let_lead(cluster, &admin, "z", NodeId(2)).await;

        // An old read holds the keys again and again. Only the leader of their shard knows that.
        let last = leader_of(cluster, "z").1;
        let read = RequestId::new(clock.wall_ms(), [0; 10]);
        let keys: Vec<Key> = (0..HOT_WRITERS).map(|number| format!("z/{number}").into()).collect();
        let mut hot_writers = JoinSet::new();
        hot_writers.spawn(async move {
            loop {
                last.hold(read, keys.clone(), false);
                sleep(Duration::from_millis(500)).await;
            }
        });
        sleep(Duration::from_millis(100)).await;

        for number in 0..HOT_WRITERS {
            let kv = kv.clone();
            hot_writers.spawn(async move {
                loop {
                    let operations = puts(["a", "z"].map(|prefix| format!("{prefix}/{number}")));
                    let _ = kv.write(Vec::new(), operations, WriteOptions::default()).await;
                }
            });
            // Otherwise all would be refused and pause at the same moments.
            sleep(Duration::from_millis(15)).await;
        }

        let (other, _) = clients(cluster, &clock);
        for number in 0..10 {
            let operations = puts(["a", "z"].map(|prefix| format!("{prefix}/cold/{number}")));
            let written = other.write(Vec::new(), operations, WriteOptions::default());
            let written = timeout(Duration::from_secs(1), written).await;
            written.expect("writes of a hot key have all places").unwrap();
            sleep(Duration::from_millis(300)).await;
        }
    });
}
