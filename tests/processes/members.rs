//! Replicas of a shard are added and removed on three node processes, while clients write and nodes are
//! killed.
//!
//! No acknowledged write is lost, a removed replica deletes its keys, and a removed replica that was down
//! does not disturb the group.

#![allow(clippy::unwrap_used)]

use crate::support;

use std::sync::Arc;
use std::time::Duration;

use quorate::engine::{BufferedEngine, Engine, buffer, disk};
use quorate::error::Error;
use quorate::types::key::VALUE_BYTES_MAX;
use quorate::types::request::{Mutation, ReadKind, Write, WriteKind};
use quorate::types::shard::ShardDescriptor;
use quorate::types::{GroupId, KeyRange, NodeId, ReplicaId, ShardId};
use quorate::wire::request::{
    AddReplica, AdminRequest, AdminResponse, Call, GroupStatus, KeyRequest, NodeStatus, ReplicaName, Request,
    Response, StatusQuery,
};
use support::{READY, Rig};

const SHARD: ShardId = ShardId(1);
/// For one change of replicas, with a debug build on a busy machine.
const CHANGE_MAX: Duration = Duration::from_secs(40);

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_is_removed_during_writes_and_a_new_one_is_added_on_the_same_node() {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    support::pause_placement(&rig.nodes).await;
    let writers = support::write(&rig.nodes, "moved/", 1);
    support::wait_acknowledged(&writers, 200, "before the change").await;
    let (_, follower) = roles(&mut rig).await;
    let old = replica_on(&mut rig, follower).await;

    let shard = remove(&rig, follower, old).await.unwrap();
    assert!(shard.replica_on(node_id(follower)).is_none(), "{shard:?}");
    until(&mut rig, follower, "the replica is destroyed", |group| group.is_none()).await;
    support::wait_acknowledged(&writers, 100, "with two replicas").await;
    let again = remove(&rig, follower, old).await.unwrap();
    assert_eq!(again.replicas, shard.replicas);
    assert_no_keys_left(&mut rig, follower).await;

    let shard = add(&rig, 0, follower).await.unwrap();
    let new = shard.replica_on(node_id(follower)).unwrap();
    assert!(new.id > old, "{shard:?}");
    let twice = add(&rig, 1, follower).await;
    assert!(matches!(twice, Err(Error::Invalid { .. }) | Ok(_)), "{twice:?}");
    support::wait_acknowledged(&writers, 100, "with three again").await;
    support::stop_and_verify(writers, &rig.nodes).await;
    assert_same_state(&mut rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_can_be_removed() {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    support::pause_placement(&rig.nodes).await;
    let writers = support::write(&rig.nodes, "leader/", 2);
    support::wait_acknowledged(&writers, 100, "before the change").await;
    for _ in 0..2 {
        let (leader, _) = roles(&mut rig).await;
        let old = replica_on(&mut rig, leader).await;
        remove(&rig, leader, old).await.unwrap();
        support::wait_acknowledged(&writers, 100, "without the leader").await;
        add(&rig, leader, leader).await.unwrap();
        support::wait_acknowledged(&writers, 100, "with a new one").await;
    }
    support::stop_and_verify(writers, &rig.nodes).await;
    assert_same_state(&mut rig).await;
}

/// The first node leaves, so the leadership of both groups has to move too.
#[tokio::test(flavor = "multi_thread")]
async fn one_of_two_nodes_is_decommissioned_and_the_other_one_continues_alone() {
    let mut rig = Rig::start_nodes(1, &[]).await;
    let added = rig.add(quorate::testkit::processes::TOKEN);
    rig.processes.start(added).unwrap();
    rig.ready(&[0, added]).await;
    let (both, remaining) = (rig.endpoints(), rig.processes.client_address(added));
    support::run(&both, "put greeting hello").await;
    support::until("status warns of two voters", async || {
        let status = support::command(&both, "status").output().await.unwrap();
        String::from_utf8_lossy(&status.stderr).contains("placement, s1: two voters survive no failure")
    })
    .await;

    // Two spaces stand for the empty prefix.
    support::run(&both, "rule set  --replicas 1").await;
    let decommission = support::run(&both, "node decommission --id n1");
    tokio::time::timeout(2 * READY, decommission).await.expect("the decommission ends");
    rig.processes.kill_all().unwrap();
    rig.processes.start(added).unwrap();
    rig.ready(&[added]).await;
    support::run(&remaining, "keyspace create later").await;
    assert_eq!(support::run(&remaining, "get greeting").await.trim_end(), "hello");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_that_would_lose_the_majority_is_rejected() {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    support::pause_placement(&rig.nodes).await;
    let (leader, down) = roles(&mut rig).await;
    let shard = shard_of(&mut rig).await;
    let dead = shard.replica_on(node_id(down)).unwrap().id;
    let before = group(&status(&rig, leader).await.unwrap()).unwrap().term;
    rig.processes.kill(down).unwrap();
    for needed in shard.replicas.iter().filter(|replica| replica.id != dead) {
        let assert_refuses_to_start = remove(&rig, leader, needed.id).await.unwrap_err();
        assert!(assert_refuses_to_start.to_string().contains("majority"), "{assert_refuses_to_start}");
    }
    let after = group(&status(&rig, leader).await.unwrap()).unwrap();
    assert_eq!((after.role.as_str(), after.term), ("leader", before));
    let left = remove(&rig, leader, dead).await.unwrap();
    assert_eq!(left.replicas.len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_removed_while_down_deletes_itself_and_raises_no_term() {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    support::pause_placement(&rig.nodes).await;
    let writers = support::write(&rig.nodes, "down/", 3);
    support::wait_acknowledged(&writers, 100, "before the kill").await;
    let (leader, follower) = roles(&mut rig).await;
    let old = replica_on(&mut rig, follower).await;
    rig.processes.kill(follower).unwrap();
    remove(&rig, leader, old).await.unwrap();
    let before = group(&status(&rig, leader).await.unwrap()).unwrap().term;
    support::wait_acknowledged(&writers, 100, "with two replicas").await;

    rig.processes.start(follower).unwrap();
    until(&mut rig, follower, "the replica is destroyed", |group| group.is_none()).await;
    support::wait_acknowledged(&writers, 100, "after it came back").await;
    let after = group(&status(&rig, leader).await.unwrap()).unwrap().term;
    assert_eq!(before, after, "it disturbed the others");

    // A second restart shows that the removal is final and that the node can start without the replica.
    rig.processes.kill(follower).unwrap();
    rig.processes.start(follower).unwrap();
    rig.ready(&[0, 1, 2]).await;
    assert!(group(&status(&rig, follower).await.unwrap()).is_none());
    add(&rig, follower, follower).await.unwrap();
    support::stop_and_verify(writers, &rig.nodes).await;
    assert_same_state(&mut rig).await;
}

/// The leader is killed at a different moment of the change each time.
#[tokio::test(flavor = "multi_thread")]
async fn the_next_leader_completes_a_membership_change() {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    support::pause_placement(&rig.nodes).await;
    let writers = support::write(&rig.nodes, "killed/", 4);
    support::wait_acknowledged(&writers, 200, "before the change").await;
    for (round, delay_ms) in [0, 30, 100].into_iter().enumerate() {
        let (leader, follower) = roles(&mut rig).await;
        let old = replica_on(&mut rig, follower).await;
        let asked = begin(&rig, leader, remove_request(old));
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        if round % 2 == 0 {
            restart(&mut rig, leader).await;
        }
        // The result is unknown, so send the request again. The restarted node is needed for a majority by
        // then.
        let _ = asked.await;
        rig.ready(&[leader]).await;
        remove(&rig, follower, old).await.unwrap();
        until(&mut rig, follower, "the old one is destroyed", |group| {
            group.is_none_or(|group| group.replica != old)
        })
        .await;

        let (leader, _) = roles(&mut rig).await;
        let asked = begin(&rig, leader, add_request(follower));
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        restart(&mut rig, leader).await;
        let _ = asked.await;
        let again = add(&rig, follower, follower).await;
        assert!(matches!(again, Ok(_) | Err(Error::Invalid { .. })), "round {round}: {again:?}");
        until(&mut rig, follower, "it follows as a voter", |group| {
            group.is_some_and(|group| group.role != "learner" && group.applied_index > 0)
        })
        .await;
        support::wait_acknowledged(&writers, 50, "after the change").await;
        let shard = shard_of(&mut rig).await;
        assert_eq!(shard.replicas.len(), 3, "round {round}: {shard:?}");
    }
    support::stop_and_verify(writers, &rig.nodes).await;
    assert_same_state(&mut rig).await;
    let logs: Vec<String> = (0..3).map(|node| rig.processes.log(node)).collect();
    let count = |what: &str| -> usize { logs.iter().map(|log| log.matches(what).count()).sum() };
    println!(
        "finished by another leader: {} joint, {} learners",
        count("completing an interrupted change of voters"),
        count("change=Promote"),
    );
}

/// The leader dies while the learner receives its snapshot. The request is not repeated.
#[tokio::test(flavor = "multi_thread")]
async fn the_next_leader_promotes_a_learner() {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    support::pause_placement(&rig.nodes).await;
    for number in 0..LARGE_VALUES {
        put(&rig, &format!("large/{number}"), vec![7; VALUE_BYTES_MAX]).await;
    }
    let (leader, follower) = roles(&mut rig).await;
    let old = replica_on(&mut rig, follower).await;
    remove(&rig, leader, old).await.unwrap();
    until(&mut rig, follower, "the old one is destroyed", |group| group.is_none()).await;
    let (leader, other) = roles(&mut rig).await;
    let last = groups(&rig).await[leader].as_ref().unwrap().last_index;
    let asked = begin(&rig, leader, add_request(follower));
    until(&mut rig, follower, "it is a learner", |group| group.is_some_and(|group| group.role == "learner"))
        .await;
    // The replica exists a moment before its group knows it. Without this entry, the next leader removes it.
    until(&mut rig, other, "it has the new membership", |group| {
        group.is_some_and(|group| group.last_index > last)
    })
    .await;
    restart(&mut rig, leader).await;
    let killed = asked.await;
    until(&mut rig, follower, "it follows as a voter", |group| {
        group.is_some_and(|group| group.role != "learner" && group.applied_index > 0)
    })
    .await;
    let promoted: usize = (0..3).map(|node| rig.processes.log(node).matches("promote r").count()).sum();
    println!("the change ended with {killed:?}; taken up again: {promoted} log lines");
    assert!(promoted > 0 || killed.is_ok(), "{killed:?}");
    assert_same_state(&mut rig).await;
}

/// A node is identified by its data, not by its address. Of two processes with the same data, only one may
/// run.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_with_new_addresses_serve_again_and_a_copied_node_is_rejected() {
    let mut rig = Rig::start(&[]).await;
    put(&rig, "before", b"kept".to_vec()).await;
    rig.processes.kill_all().unwrap();
    for node in 0..3 {
        rig.processes.change_ports(node).unwrap();
    }
    reconnect(&mut rig);
    rig.processes.start_all().unwrap();
    rig.ready(&[0, 1, 2]).await;
    put(&rig, "after", b"taken".to_vec()).await;
    let found = support::scan(&rig.nodes, KeyRange::ALL, ReadKind::Linearizable).await;
    assert_eq!(found.len(), 2, "{found:?}");

    // The original is still running.
    let copy = rig.processes.copy(1).unwrap();
    rig.processes.start(copy).unwrap();
    assert_refuses_to_start(&mut rig, copy, "this data directory is a copy: node n2 is running").await;
    rig.ready(&[0, 1, 2]).await;

    // While the original is down, the copy takes its place. Afterwards the data of the original is out of
    // date.
    rig.processes.kill(1).unwrap();
    let copy = rig.processes.copy(1).unwrap();
    reconnect(&mut rig);
    rig.processes.start(copy).unwrap();
    rig.ready(&[0, copy, 2]).await;
    rig.processes.start(1).unwrap();
    assert_refuses_to_start(&mut rig, 1, "this data directory is an old copy: node n2").await;
}

async fn assert_refuses_to_start(rig: &mut Rig, node: usize, reason: &str) {
    let ended = rig.processes.wait_exit(node, READY).await.unwrap();
    let output = rig.processes.log(node);
    assert_eq!(ended.code(), Some(3), "{output}");
    assert!(output.contains(reason), "{output}");
}

fn reconnect(rig: &mut Rig) {
    let nodes = 0..rig.processes.count();
    let addresses = nodes.map(|node| rig.processes.client_address(node));
    rig.nodes = support::connect::connect(&addresses.collect::<Vec<_>>());
}

/// Values of maximum length: their snapshot takes about a second.
const LARGE_VALUES: usize = 24;

async fn put(rig: &Rig, key: &str, value: Vec<u8>) {
    let write = Write {
        id: support::new_id(),
        kind: WriteKind::Keys {
            conditions: Vec::new(),
            operations: vec![Mutation::Put { key: key.to_owned().into(), value: value.into() }],
        },
    };
    begin(rig, 0, Request::Keys(KeyRequest::Write(write))).await.unwrap();
}

fn node_id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

fn remove_request(replica: ReplicaId) -> Request {
    Request::Admin(AdminRequest::RemoveReplica(ReplicaName { shard: SHARD, replica }))
}

fn add_request(node: usize) -> Request {
    Request::Admin(AdminRequest::AddReplica(AddReplica { shard: SHARD, node: node_id(node) }))
}

fn begin(rig: &Rig, at: usize, request: Request) -> impl Future<Output = Result<Response, Error>> + use<> {
    let call = Call { request, deadline: CHANGE_MAX, forwarded: false, cluster: None };
    let answer = tokio::spawn(rig.nodes[at].call(call));
    async move { answer.await.unwrap() }
}

async fn changed(rig: &Rig, at: usize, request: Request) -> Result<ShardDescriptor, Error> {
    match begin(rig, at, request).await? {
        Response::Admin(AdminResponse::AddReplica(shard))
        | Response::Admin(AdminResponse::RemoveReplica(shard)) => Ok(shard),
        other => panic!("a change was answered {other:?}"),
    }
}

async fn remove(rig: &Rig, at: usize, replica: ReplicaId) -> Result<ShardDescriptor, Error> {
    changed(rig, at, remove_request(replica)).await
}

async fn add(rig: &Rig, at: usize, node: usize) -> Result<ShardDescriptor, Error> {
    changed(rig, at, add_request(node)).await
}

async fn restart(rig: &mut Rig, node: usize) {
    rig.processes.kill(node).unwrap();
    rig.processes.start(node).unwrap();
}

async fn status(rig: &Rig, node: usize) -> Option<NodeStatus> {
    request_status(rig, node, false).await
}

async fn request_status(rig: &Rig, node: usize, state_hash: bool) -> Option<NodeStatus> {
    let call = Call {
        request: Request::Admin(AdminRequest::Status(StatusQuery { state_hash })),
        deadline: Duration::from_secs(10),
        forwarded: false,
        cluster: None,
    };
    match rig.nodes[node].call(call).await {
        Ok(Response::Admin(AdminResponse::Status(status))) => Some(*status),
        Ok(other) => panic!("status was answered {other:?}"),
        Err(_) => None,
    }
}

fn group(status: &NodeStatus) -> Option<GroupStatus> {
    let mut groups = status.groups.iter();
    let found = groups.find(|group| group.group == GroupId::Shard(SHARD));
    found.cloned()
}

async fn groups(rig: &Rig) -> Vec<Option<GroupStatus>> {
    let mut groups = Vec::new();
    for node in 0..3 {
        groups.push(status(rig, node).await.as_ref().and_then(group));
    }
    groups
}

/// The node that leads the shard, and a follower.
async fn roles(rig: &mut Rig) -> (usize, usize) {
    let deadline = tokio::time::Instant::now() + READY;
    loop {
        let groups = groups(rig).await;
        let with = |role: &str| {
            groups.iter().position(|group| group.as_ref().is_some_and(|group| group.role == role))
        };
        if let (Some(leader), Some(follower)) = (with("leader"), with("follower")) {
            return (leader, follower);
        }
        assert!(tokio::time::Instant::now() < deadline, "{groups:#?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn replica_on(rig: &mut Rig, node: usize) -> ReplicaId {
    let seen = status(rig, node).await.unwrap();
    group(&seen).unwrap().replica
}

/// The shard's descriptor on its leader.
async fn shard_of(rig: &mut Rig) -> ShardDescriptor {
    let (leader, _) = roles(rig).await;
    let seen = status(rig, leader).await.unwrap();
    group(&seen).unwrap().shard.unwrap()
}

/// Waits until the status of the shard's replica on a node fulfils a condition.
async fn until(rig: &mut Rig, node: usize, what: &str, holds: impl Fn(Option<&GroupStatus>) -> bool) {
    let deadline = tokio::time::Instant::now() + READY;
    loop {
        let seen = status(rig, node).await;
        if seen.as_ref().is_some_and(|seen| holds(group(seen).as_ref())) {
            return;
        }
        assert!(tokio::time::Instant::now() < deadline, "{what}: {seen:#?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Keys are deleted in the background. The engine can be opened only while the node is down.
async fn assert_no_keys_left(rig: &mut Rig, node: usize) {
    let deadline = tokio::time::Instant::now() + READY;
    loop {
        tokio::time::sleep(Duration::from_secs(2)).await;
        rig.processes.terminate(node, READY).await.unwrap();
        let path = rig.processes.data(node).join("engine");
        let engine: Arc<dyn Engine> = Arc::new(
            BufferedEngine::on_disk(
                &path,
                &disk::Options { cache_bytes: 16 << 20 },
                &buffer::Options::default(),
            )
            .unwrap(),
        );
        let left = engine.scan(&[0x10], &[0x11], false).count();
        drop(engine);
        rig.processes.start(node).unwrap();
        rig.ready(&[node]).await;
        if left == 0 {
            return;
        }
        assert!(tokio::time::Instant::now() < deadline, "{left} keys left");
    }
}

/// Waits until all three nodes have applied the same entries, then compares their states.
async fn assert_same_state(rig: &mut Rig) {
    let deadline = tokio::time::Instant::now() + READY;
    loop {
        let mut hashes = Vec::new();
        for node in 0..3 {
            let seen = request_status(rig, node, true).await;
            let seen = seen.as_ref().and_then(group);
            hashes.push(seen.map(|group| (group.applied_index, group.state_hash.unwrap())));
        }
        if hashes[0].is_some() && hashes.iter().all(|hash| *hash == hashes[0]) {
            return;
        }
        let indexes = hashes.iter().map(|hash| hash.map(|(index, _)| index));
        let equal = indexes.clone().all(|index| index.is_some() && index == indexes.clone().next().unwrap());
        assert!(!equal, "the nodes hold different states: {hashes:?}");
        assert!(tokio::time::Instant::now() < deadline, "{hashes:?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}
