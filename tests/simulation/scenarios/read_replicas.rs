//! Nodes with only read replicas that are slow or have wrong clocks, in simulated time.

use std::time::Duration;

use quorate::client::kv::{Outcome, WriteOptions};
use quorate::client::{Admin, Kv};
use quorate::env::clock::Clock;
use quorate::env::rng::Randomness;
use quorate::node::changes::merge::MergePlan;
use quorate::types::overview::Arrangement;
use quorate::types::read_replicas::{self, ReadReplicas};
use quorate::types::request::{Mutation, ReadKind, Write, WriteKind};
use quorate::types::rule::Rule;
use quorate::types::{Key, NodeId, RequestId};
use quorate::wire::request::{BatchGet, Call, Get, KeyRequest};
use tokio::time::{Instant, sleep};

use crate::contention::{SETTLED, client, leader_of};
use crate::levels::simulated_with;
use crate::simulation::cluster::{Cluster, EPOCH_MS, read_label};
use crate::simulation::fault::{Plan, ReadNodes};
use crate::simulation::net::CLIENTS;
use crate::time_limits::{FAILOVER_MAX, NODES, PATIENCE, clients, kill, let_lead, wait};

const READ_NODE: NodeId = NodeId(4);
const BOUND: Duration = Duration::from_secs(10);

/// Runs a test with three nodes for voters, and further ones with the label for read replicas.
fn simulated_with_read_nodes(count: u64, test: impl AsyncFnOnce(&mut Cluster)) {
    let add_nodes = |plan: &mut Plan| {
        plan.nodes += count;
        plan.drifts_ppm.resize(plan.nodes as usize, 0);
        plan.read_nodes = Some(ReadNodes { first: READ_NODE.0, count: None, are_read_only: true });
    };
    simulated_with(add_nodes, test);
}

/// Gives all nodes with the label a read replica, and no voter. Returns a clock with the true time.
async fn add_read_replicas(cluster: &Cluster) -> Clock {
    let clock = Clock::virtual_from(EPOCH_MS, 0);
    sleep(SETTLED).await;
    let (_, admin) = clients(cluster, &clock);
    let rule = Rule { forbidden: [read_label()].into(), ..Rule::default() };
    let value = read_replicas::encode(&[ReadReplicas { count: None, label: read_label() }]);
    admin
        .arrange(Arrangement::SetSetting { name: read_replicas::setting(&rule.prefix), value }, None)
        .await
        .unwrap();
    admin.arrange(Arrangement::SetRule(rule), None).await.unwrap();
    wait(PATIENCE, || cluster.open().iter().all(|(_, node)| node.registry.shard_of(b"a").is_ok())).await;
    sleep(SETTLED).await;
    admin.arrange(Arrangement::SetPaused(true), None).await.unwrap();
    clock
}

#[test]
fn read_replicas_are_part_of_no_majority() {
    simulated_with_read_nodes(2, async |cluster| {
        let (kv, admin) = clients(cluster, &add_read_replicas(cluster).await);
        let_lead(cluster, &admin, "a", NODES[0]).await;
        NODES[1..].iter().for_each(|node| kill(cluster, *node));
        let written = kv.put("a".into(), "1".into(), WriteOptions::default()).await;
        assert!(written.is_err(), "one voter and two read replicas have committed a write");
    });
}

#[test]
fn nodes_with_only_read_replicas_do_not_set_the_time() {
    simulated_with_read_nodes(4, async |cluster| {
        let clock = add_read_replicas(cluster).await;
        (4..=7).for_each(|node| cluster.clock(NodeId(node)).set_offset_ms(3_600_000));
        sleep(Duration::from_secs(25)).await;
        let kv = Kv::new(client(&NODES, cluster, &clock));
        let written = kv.put("a".into(), "1".into(), WriteOptions::default()).await.unwrap();
        let Outcome::Done { version, .. } = written.outcome else { panic!("{written:?}") };
        assert!(version.wall_ms().abs_diff(clock.wall_ms()) < 1_000, "{version}");
        for (node, opened) in cluster.open() {
            let now = opened.registry.shard_of(b"a").unwrap().time_ago(Duration::ZERO);
            assert!(now.wall_ms().abs_diff(clock.wall_ms()) < 1_000, "{node} has the time {now}");
        }
    });
}

#[test]
fn a_lagging_read_replica_does_not_delay_requests_after_a_split_or_an_election() {
    simulated_with_read_nodes(1, async |cluster| {
        let clock = add_read_replicas(cluster).await;
        let admin = Admin::new(client(&NODES, cluster, &clock));
        let_lead(cluster, &admin, "a", NodeId(1)).await;
        cluster.slow_disk(READ_NODE, 10_000_000);
        assert_fast(cluster, &clock, "nothing").await;
        admin
            .split_shard(leader_of(cluster, "a").1.reader().descriptor().id, "m".into(), None)
            .await
            .unwrap();
        sleep(SETTLED).await;
        let_lead(cluster, &admin, "z", NodeId(2)).await;
        assert_fast(cluster, &clock, "a split").await;
        let_lead(cluster, &admin, "a", NodeId(3)).await;
        assert_fast(cluster, &clock, "a transfer").await;
        kill(cluster, NodeId(1));
        sleep(SETTLED).await;
        assert_fast(cluster, &clock, "the loss of the former leader").await;
    });
}

#[test]
fn a_read_replica_becomes_fresh_after_the_leader_has_answered_its_first_read() {
    simulated_with_read_nodes(1, async |cluster| {
        let (kv, _) = clients(cluster, &add_read_replicas(cluster).await);
        let node = cluster.net.channel(CLIENTS).node(READ_NODE);
        let get = async || {
            let read = ReadKind::MaxStaleness(Duration::from_secs(600));
            let request = KeyRequest::get(Get { key: "a".into(), read });
            node.ask(Call { request, deadline: PATIENCE, forwarded: false, cluster: None }).await
        };

        cluster.slow_apply(READ_NODE, 5_000);
        kv.put("a".into(), "1".into(), WriteOptions::default()).await.unwrap();
        let (_, answered) = get().await.unwrap();
        assert!(answered.leader, "the read replica does not lag");

        cluster.slow_apply(READ_NODE, 0);
        sleep(Duration::from_secs(20)).await;
        NODES.iter().for_each(|voter| kill(cluster, *voter));
        let (found, _) = get().await.expect("the read replica has not asked the leader in the background");
        assert_eq!(found.unwrap().value, "1");
    });
}

#[test]
fn both_halves_of_a_read_replica_stay_fresh_after_a_split() {
    simulated_with_read_nodes(1, async |cluster| {
        let (kv, admin) = clients(cluster, &add_read_replicas(cluster).await);
        kv.put("z".into(), "1".into(), WriteOptions::default()).await.unwrap();
        read_with_bound(cluster, "z").await;

        let shard = leader_of(cluster, "a").1.reader().descriptor().id;
        admin.split_shard(shard, "m".into(), None).await.unwrap();
        sleep(2 * BOUND).await;

        NODES.iter().for_each(|voter| kill(cluster, *voter));
        read_with_bound(cluster, "a").await;
        read_with_bound(cluster, "z").await;
    });
}

#[test]
fn a_read_replica_stays_fresh_for_the_readers_of_an_absorbed_shard() {
    simulated_with_read_nodes(1, async |cluster| {
        let (_, admin) = clients(cluster, &add_read_replicas(cluster).await);
        let shard_of = |key| leader_of(cluster, key).1.reader().descriptor();
        admin.split_shard(shard_of("a").id, "m".into(), None).await.unwrap();
        sleep(SETTLED).await;
        read_with_bound(cluster, "z").await;

        let [left, right] = ["a", "z"].map(shard_of);
        let plan =
            MergePlan { left: left.id, left_epoch: left.epoch, right: right.id, right_epoch: right.epoch };
        cluster.opened(leader_of(cluster, "a").0).unwrap().merges.merge(plan).await.unwrap();
        sleep(2 * BOUND).await;

        NODES.iter().for_each(|voter| kill(cluster, *voter));
        read_with_bound(cluster, "z").await;
    });
}

async fn read_with_bound(cluster: &Cluster, key: &'static str) {
    let request = KeyRequest::get(Get { key: key.into(), read: ReadKind::MaxStaleness(BOUND) });
    let node = cluster.net.channel(CLIENTS).node(READ_NODE);
    node.ask(Call { request, deadline: PATIENCE, forwarded: false, cluster: None }).await.expect(key);
}

/// The client library would follow a refusal to the leader by itself, so the requests go directly to the node.
async fn assert_fast(cluster: &Cluster, clock: &Clock, after: &'static str) {
    let (keys, began) = (["a", "z"].map(Key::from), Instant::now());
    let node = cluster.net.channel(CLIENTS).node(READ_NODE);
    for key in &keys {
        let operations = vec![Mutation::put(key.clone(), after.into(), None)];
        let id = RequestId::new(clock.wall_ms(), Randomness.bytes());
        let request =
            KeyRequest::write(Write { id, kind: WriteKind::Keys { conditions: Vec::new(), operations } });
        node.ask(Call { request, deadline: FAILOVER_MAX, forwarded: false, cluster: None })
            .await
            .expect(after);
    }
    let request = KeyRequest::batch_get(BatchGet::new(keys.into(), ReadKind::Linearizable));
    let read = node.ask(Call { request, deadline: FAILOVER_MAX, forwarded: false, cluster: None });
    assert!(read.await.expect(after).0.into_iter().all(|found| found.unwrap().value == after));
    assert!(began.elapsed() < FAILOVER_MAX, "after {after}: {:?}", began.elapsed());
}
