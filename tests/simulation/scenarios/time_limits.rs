//! The times that the manual promises, in simulated time, so that they do not depend on a quiet machine.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use quorate::client::kv::{Outcome, WriteOptions};
use quorate::client::{Admin, Kv};
use quorate::env::clock::Clock;
use quorate::node::replicas::replica::Replica;
use quorate::shard::row::MergeRole;
use quorate::testkit::mix::Target;
use quorate::types::NodeId;
use quorate::types::access::{AccessChange, AccessToken, AccessUser, TokenHash};
use quorate::types::caller::Credentials;
use quorate::types::node::Duty;
use quorate::types::overview::Arrangement;
use quorate::types::request::{Mutation, Operation, Write, WriteKind};
use quorate::wire::connector::KeepAlive;
use quorate::wire::request::{Call, KeyRequest};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::contention::{client, leader_of, slow_down, three_shards};
use crate::levels::simulated;
use crate::simulation::cluster::Cluster;
use crate::simulation::fault::Crash;
use crate::simulation::net::CLIENTS;

/// The longest time that a key may be unavailable after the loss of one node.
pub(crate) const FAILOVER_MAX: Duration = Duration::from_secs(2);
/// The same for a key of the right shard of a merge.
const FROZEN_MAX: Duration = Duration::from_secs(1);
const DRAIN_MAX: Duration = Duration::from_secs(5);
/// Until all nodes refuse a deleted user.
const DELETION_MAX: Duration = Duration::from_secs(2);
/// For conditions without a promised time.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);
/// One key in each of the three shards.
const KEYS: [&str; 3] = ["a", "m", "z"];
pub(crate) const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];

/// Whether a merge has reached a step.
pub(crate) type IsReached = fn(&Cluster) -> bool;

#[test]
fn the_keys_of_a_killed_coordinator_are_soon_free() {
    for killed in NODES {
        simulated(async |cluster| {
            let (kv, admin) = clients(cluster, &three_shards(cluster).await);
            // The leader of the first key is the coordinator.
            for (key, node) in KEYS.into_iter().zip(NODES) {
                let_lead(cluster, &admin, key, node).await;
            }
            slow_down(cluster, 4);
            let _writing = write_constantly(&kv, &KEYS);
            let has_intent = |replica: &Replica| !replica.reader().row().undecided.is_empty();
            wait(PATIENCE, || replicas_of(cluster, "z").iter().all(has_intent)).await;
            kill(cluster, killed);
            let began = Instant::now();
            for key in KEYS {
                put(&kv, &[key]).await;
            }
            assert!(began.elapsed() < FAILOVER_MAX, "without {killed}: {:?}", began.elapsed());
        });
    }
}

#[test]
fn a_paused_leader_delays_clients_only_briefly() {
    for paused in NODES {
        simulated(async |cluster| {
            let clock = three_shards(cluster).await;
            let (_, admin) = clients(cluster, &clock);
            let with_routes = pinging_client(cluster, &clock, 0);
            let_lead(cluster, &admin, "a", paused).await;
            put(&with_routes, &["a"]).await;
            cluster.pause(paused, true);

            let timed_put = async |kv: Kv| {
                let began = Instant::now();
                put(&kv, &["a"]).await;
                assert!(began.elapsed() < FAILOVER_MAX, "{paused} paused: {:?}", began.elapsed());
            };
            let forwarded_put = async {
                let follower = NODES.into_iter().find(|node| *node != paused).unwrap();
                let put = Mutation::Put { key: "a".into(), value: "2".into() };
                let kind = WriteKind::Keys { conditions: Vec::new(), operations: vec![put] };
                let request =
                    KeyRequest::write(Write { id: client(&NODES, cluster, &clock).ids().next(), kind });
                let call = Call { request, deadline: PATIENCE, forwarded: false, cluster: None };
                let node = cluster.net.channel(CLIENTS).node(follower);
                timeout(FAILOVER_MAX, node.ask(call))
                    .await
                    .expect("the follower finds the next leader")
                    .unwrap();
            };
            let new_clients = || (0..NODES.len()).map(|first| pinging_client(cluster, &clock, first));
            tokio::join!(forwarded_put, join_all(new_clients().chain([with_routes]).map(&timed_put)));
            for late in new_clients() {
                timed_put(late).await;
            }
        });
    }
}

/// A client that begins at the node with this index. The simulated network has no pings, so an attempt ends when they would
/// end it.
fn pinging_client(cluster: &Cluster, clock: &Clock, first: usize) -> Kv {
    let sender = client(&[&NODES[first..], &NODES[..first]].concat(), cluster, clock);
    Kv::new(Arc::new(sender.with_attempt(KeepAlive::CLIENT.silence_max()).unwrap()))
}

#[test]
fn a_node_failure_during_a_merge_blocks_the_right_shard_only_briefly() {
    let steps: [(&str, IsReached); 3] = [
        ("prepared", |cluster| has_role(cluster, "a", |role| matches!(role, MergeRole::Left(_)))),
        ("frozen", |cluster| has_role(cluster, "m", |role| matches!(role, MergeRole::Right(_)))),
        ("absorbed", |cluster| replicas_of(cluster, "a").iter().any(has_absorbed)),
    ];
    for (step, is_reached) in steps {
        for killed in NODES {
            simulated(async |cluster| {
                let blocked = kill_during_merge(cluster, is_reached, killed).await;
                assert!(blocked < FROZEN_MAX, "{killed} killed when {step}: {blocked:?}");
            });
        }
    }
}

/// Merges a shard that n2 leads into one that n1 leads. Returns the longest time without a write to the right one.
async fn kill_during_merge(cluster: &mut Cluster, is_reached: IsReached, killed: NodeId) -> Duration {
    let (kv, admin) = clients(cluster, &three_shards(cluster).await);
    let left = leader_of(cluster, "a").1.reader().descriptor().id;
    for (key, node) in ["a", "m"].into_iter().zip(NODES) {
        let_lead(cluster, &admin, key, node).await;
    }
    for (name, value) in [("merge_bytes", "0"), ("leader_rest", "1h")] {
        let setting = Arrangement::SetSetting { name: name.to_owned(), value: Some(value.to_owned()) };
        admin.arrange(setting, None).await.unwrap();
    }
    sleep(DRAIN_MAX).await;
    let (_writing, answered) = write_constantly(&kv, &["m"]);
    admin.arrange(Arrangement::MergeShard { shard: left }, None).await.unwrap();
    admin.arrange(Arrangement::SetPaused(false), None).await.unwrap();
    wait(PATIENCE, || is_reached(cluster)).await;
    kill(cluster, killed);
    sleep(2 * FROZEN_MAX).await;
    let answered = [&answered.lock().unwrap()[..], &[Instant::now()]].concat();
    answered.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap()
}

#[test]
fn a_drained_node_soon_leads_no_shard() {
    simulated(async |cluster| {
        let (kv, admin) = clients(cluster, &three_shards(cluster).await);
        let _writing = write_constantly(&kv, &KEYS);
        admin.arrange(Arrangement::SetPaused(false), None).await.unwrap();
        for _ in NODES {
            let (node, began) = (leader_of(cluster, "a").0, Instant::now());
            let set_duty = |duty| admin.arrange(Arrangement::SetDuty { node, duty }, None);
            set_duty(Duty::Drain).await.unwrap();
            let led_elsewhere = || {
                let others = cluster.open().into_iter().filter(|(other, _)| *other != node);
                others.flat_map(|(_, opened)| opened.registry.shards()).filter(Replica::leads).count()
            };
            wait(DRAIN_MAX.saturating_sub(began.elapsed()), || led_elsewhere() >= KEYS.len()).await;
            set_duty(Duty::Serve).await.unwrap();
        }
    });
}

#[test]
fn all_nodes_soon_refuse_a_deleted_user() {
    simulated(async |cluster| {
        let (_, admin) = clients(cluster, &three_shards(cluster).await);
        let hash = TokenHash::of("secret");
        let user = AccessUser {
            name: "orders".parse().unwrap(),
            roles: Vec::new(),
            tokens: vec![AccessToken { hash, expires_ms: None }],
            certificates: Vec::new(),
            password: None,
            change: 0,
        };
        let accepting = || {
            let nodes = cluster.open().into_iter();
            nodes.filter(|(_, node)| node.access.subject(&Credentials::Token(hash)).is_ok()).count()
        };
        let change = |change| admin.arrange(Arrangement::ChangeAccess(change), None);
        change(AccessChange::PutUser(user.clone())).await.unwrap();
        wait(PATIENCE, || accepting() == NODES.len()).await;
        change(AccessChange::DeleteUser(user.name)).await.unwrap();
        wait(DELETION_MAX, || accepting() == 0).await;
    });
}

pub(crate) fn clients(cluster: &Cluster, clock: &Clock) -> (Kv, Admin) {
    let sender = || client(&NODES, cluster, clock);
    (Kv::new(sender()), Admin::new(sender()))
}

/// What the clients of the mixed workload need.
pub(crate) fn target(cluster: &Cluster, clock: &Clock) -> Target {
    Target {
        channel: cluster.net.channel(CLIENTS),
        addresses: NODES.iter().map(NodeId::to_string).collect(),
        wall: clock.clone(),
        started: Instant::now(),
    }
}

/// Makes a node the leader of the shard of a key.
pub(crate) async fn let_lead(cluster: &Cluster, admin: &Admin, key: &'static str, node: NodeId) {
    let (leader, replica) = leader_of(cluster, key);
    if leader != node {
        admin.transfer_leader(replica.group().id(), Some(node), None).await.unwrap();
        sleep(FAILOVER_MAX).await;
    }
    assert_eq!(leader_of(cluster, key).0, node);
}

/// Writes these keys together, again and again. Returns the task and the times of its responses.
fn write_constantly(kv: &Kv, keys: &'static [&'static str]) -> (JoinSet<()>, Arc<Mutex<Vec<Instant>>>) {
    let (mut task, answered) = (JoinSet::new(), Arc::new(Mutex::new(vec![Instant::now()])));
    let (kv, times) = (kv.clone(), Arc::clone(&answered));
    task.spawn(async move {
        loop {
            put(&kv, keys).await;
            times.lock().unwrap().push(Instant::now());
            sleep(Duration::from_millis(10)).await;
        }
    });
    (task, answered)
}

async fn put(kv: &Kv, keys: &[&'static str]) {
    let puts = keys.iter().map(|key| Operation::Put { key: (*key).into(), value: "1".into() });
    let written = kv.write(Vec::new(), puts.collect(), WriteOptions::default()).await.unwrap();
    assert!(matches!(written.outcome, Outcome::Done { .. }), "{written:?}");
}

pub(crate) async fn wait(limit: Duration, holds: impl Fn() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < limit, "the condition does not hold after {limit:?}");
        sleep(Duration::from_millis(1)).await;
    }
}

pub(crate) fn kill(cluster: &mut Cluster, node: NodeId) {
    cluster.crash(&[node], Crash::Kill { kept: u64::MAX }, None, PATIENCE);
    assert_eq!(cluster.collect_ended().nodes, [node]);
}

fn replicas_of(cluster: &Cluster, key: &'static str) -> Vec<Replica> {
    cluster.open().into_iter().filter_map(|(_, node)| node.registry.shard_of(key.as_bytes()).ok()).collect()
}

fn has_role(cluster: &Cluster, key: &'static str, is_wanted: fn(MergeRole) -> bool) -> bool {
    replicas_of(cluster, key).iter().any(|replica| is_wanted(replica.reader().row().merge.role))
}

fn has_absorbed(replica: &Replica) -> bool {
    !replica.reader().row().merge.absorbed.is_empty()
}
