//! Three node processes are killed, paused and wiped while clients write. Every acknowledged write survives
//! and is applied once.

#![allow(clippy::unwrap_used)]

use crate::support;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate::client::{Kv, Sender};
use quorate::error::Error;
use quorate::testkit::processes::{Nodes, TOKEN};
use quorate::types::node::JoiningNode;
use quorate::types::report::FEATURE_LEVEL;
use quorate::types::request::{Answered, Mutation, ReadKind, Write, WriteAnswer, WriteKind};
use quorate::types::{Incarnation, KeyRange, NodeId, RequestId};
use quorate::wire::channel::GrpcChannel;
use quorate::wire::request::{
    AdminRequest, AdminResponse, Call, Channel, Get, InternalRequest, InternalResponse, JoinRequest,
    KeyRequest, NodeStatus, Request, Response, RoutingRequest, RoutingResponse, Service, StatusQuery,
    TypedRequest,
};
use support::counters::Counters;
use support::workload::Workload;
use support::{READY, Rig};

/// The nodes that are killed in a round.
#[derive(Debug, Clone, Copy)]
enum Victims {
    Leader,
    Follower,
    All,
}

const ROUNDS: u64 = 6;

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_writes_survive_kills_of_leader_follower_and_all_nodes() {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    let mut rounds = Vec::new();
    for round in 0..ROUNDS {
        let victims = [Victims::Leader, Victims::Follower, Victims::All][round as usize % 3];
        let prefix = format!("round{round:02}/");
        let writers = support::write(&rig.nodes, &prefix, round);
        support::wait_acknowledged(&writers, 100, "before the kill").await;
        let killed = kill(&mut rig, victims).await;
        if killed.len() == 1 {
            support::wait_acknowledged(&writers, 50, "with one node dead").await;
        }
        rig.processes.start_all().unwrap();
        rig.ready(&[0, 1, 2]).await;
        support::wait_acknowledged(&writers, 50, "after the restart").await;
        rounds.push(support::stop_and_verify(writers, &rig.nodes).await);
    }
    for (round, answers) in rounds.iter().enumerate() {
        println!("round {round} of kill -9: {answers}");
        answers.check(&rig.nodes).await.unwrap_or_else(|why| panic!("after all rounds: {why}"));
    }
}

async fn kill(rig: &mut Rig, victims: Victims) -> Vec<usize> {
    let leader = rig.leader().await;
    let killed = match victims {
        Victims::Leader => vec![leader],
        Victims::Follower => vec![(leader + 1) % 3],
        Victims::All => vec![0, 1, 2],
    };
    match killed.as_slice() {
        [one] => rig.processes.kill(*one).unwrap(),
        _ => rig.processes.kill_all().unwrap(),
    }
    killed
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rolling_restart_stops_each_node_cleanly_and_fails_no_request() {
    let mut rig = Rig::start(&[]).await;
    let counters = Counters::start(&Kv::new(rig.client(&[0, 1, 2])), "counters/");
    rig.wait_stream_used().await;
    let writers = support::write(&rig.nodes, "rolling/", 1);
    for node in 0..3 {
        support::wait_acknowledged(&writers, 50, "before the stop").await;
        let ended = rig.processes.terminate(node, READY).await.unwrap();
        assert_eq!(ended.code(), Some(0), "n{}", node + 1);
        support::wait_acknowledged(&writers, 50, "with one node stopped").await;
        rig.processes.start(node).unwrap();
        rig.ready(&[0, 1, 2]).await;
        counters.wait_added().await;
    }
    let answers = writers.stop().await;
    // Only the counters are left, so their client has opened a stream again.
    rig.wait_stream_used().await;
    counters.stop().await;
    answers.check(&rig.nodes).await.unwrap_or_else(|why| panic!("{why}"));
}

/// The connections of a paused process stay open. `time_limits` checks how soon the writes succeed.
#[tokio::test(flavor = "multi_thread")]
async fn writes_succeed_while_the_leader_is_paused() {
    let mut rig = Rig::start(&[]).await;
    let leader = rig.leader().await;
    // Their first attempt outlasts the test, so only missing answers to pings let them try another node.
    let [with_routes, without_routes] =
        [(); 2].map(|()| rig.client(&nodes_from(leader)).with_attempt(2 * READY).unwrap());
    put(&with_routes).await;

    rig.processes.pause(leader).unwrap();
    let forwarded = put_without_retries(&rig.nodes[(leader + 1) % 3]);
    let writes = async { tokio::join!(put(&with_routes), put(&without_routes), forwarded) };
    tokio::time::timeout(READY, writes).await.expect("no write waits for the paused leader");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_split_waits_for_the_only_node_while_it_is_paused() {
    let rig = Rig::start_nodes(1, &[]).await;
    rig.processes.pause(0).unwrap();
    let resume = async {
        // Longer than the first attempt of the command.
        tokio::time::sleep(Duration::from_secs(3)).await;
        rig.processes.resume(0).unwrap();
    };
    let endpoints = rig.endpoints();
    let (printed, ()) = tokio::join!(support::run(&endpoints, "shard split --at m --timeout 60s"), resume);
    assert!(printed.starts_with("split s1 at m"), "{printed}");
}

/// All nodes, beginning with `first`.
fn nodes_from(first: usize) -> [usize; 3] {
    [0, 1, 2].map(|next| (first + next) % 3)
}

async fn put(client: &Sender) {
    let write = write_request(client.ids().next());
    let (answer, _) = client.send(write, None).await.unwrap();
    assert!(matches!(answer, WriteAnswer::Done { .. }));
}

/// Sends one request without retries: the node itself has to complete it.
async fn put_without_retries(node: &Arc<dyn Service>) {
    let call =
        Call { request: write_request(support::new_id()), deadline: READY, forwarded: false, cluster: None };
    let (answer, _) = node.ask(call).await.unwrap();
    assert!(matches!(answer, WriteAnswer::Done { .. }));
}

fn write_request(id: RequestId) -> TypedRequest<(WriteAnswer, Answered), KeyRequest> {
    let put = Mutation::Put { key: Bytes::from_static(b"key"), value: Bytes::from_static(b"value") };
    KeyRequest::write(Write { id, kind: WriteKind::Keys { conditions: Vec::new(), operations: vec![put] } })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_behind_the_compacted_log_catches_up_by_snapshot_during_writes() {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    let writers = support::write(&rig.nodes, "behind/", 3);
    support::wait_acknowledged(&writers, 100, "before the stop").await;
    let leader = rig.leader().await;
    let behind = (leader + 1) % 3;
    let others = [leader, (leader + 2) % 3];
    rig.processes.kill(behind).unwrap();
    let held = last_index(&rig.ready(&others).await);
    wait_for(&mut rig, &others, "the log is purged", |all| {
        all.iter().all(|status| support::shard(status).purged_index > held)
    })
    .await;
    rig.processes.start(behind).unwrap();
    wait_for(&mut rig, &[behind], "it has caught up by snapshot", |all| {
        let group = support::shard(&all[0]);
        group.purged_index > held && group.applied_index > held
    })
    .await;
    support::wait_acknowledged(&writers, 100, "after it came back").await;
    support::stop_and_verify(writers, &rig.nodes).await;
    assert_same_state(&mut rig).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wiped_node_cannot_start_with_its_old_identity() {
    let mut rig = Rig::start(&[]).await;
    let writers = support::write(&rig.nodes, "wiped/", 4);
    support::wait_acknowledged(&writers, 100, "before the wipe").await;

    rig.processes.kill(0).unwrap();
    rig.processes.wipe(0).unwrap();
    rig.processes.start(0).unwrap();
    assert_refuses_to_start(&mut rig, 0).await;
    support::wait_acknowledged(&writers, 100, "with the wiped node refused").await;
    support::stop_and_verify(writers, &rig.nodes).await;
    let before = support::scan(&rig.nodes, KeyRange::ALL, ReadKind::Linearizable).await;

    // Node 2 must have all entries before node 1 is wiped: afterwards it is the last node with data.
    wait_for(&mut rig, &[1, 2], "both have applied the same", |all| {
        let applied = |status| support::shard(status).applied_index;
        applied(&all[0]) == applied(&all[1])
    })
    .await;
    rig.processes.kill(1).unwrap();
    rig.processes.wipe(1).unwrap();
    rig.processes.start_all().unwrap();
    assert_refuses_to_start(&mut rig, 0).await;
    assert_refuses_to_start(&mut rig, 1).await;

    let last: Nodes = vec![rig.nodes[2].clone()];
    assert_eq!(support::scan(&last, KeyRange::ALL, ReadKind::Follower).await, before);
    let read = last[0].call(Call {
        request: Request::Keys(KeyRequest::Get(Get {
            key: Bytes::from_static(b"wiped/"),
            read: ReadKind::Linearizable,
        })),
        deadline: Duration::from_secs(3),
        forwarded: false,
        cluster: None,
    });
    let answer = read.await;
    let lacks_majority =
        matches!(answer, Err(Error::Unavailable { .. } | Error::Timeout { .. } | Error::NotLeader { .. }));
    assert!(lacks_majority, "two wiped nodes must not give the third a majority: {answer:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joined_node_without_replicas_serves_all_keys_and_restarts() {
    let mut rig = Rig::start(&[]).await;
    let joined = rig.add(TOKEN);
    rig.processes.start(joined).unwrap();
    let before = rig.ready(&[joined]).await.remove(0);
    assert!(before.groups.is_empty(), "it has no replica: {before:?}");
    wait_for(&mut rig, &[0, 1, 2, joined], "all nodes list the new member", |all| {
        let known = |status: &NodeStatus| status.members.contains(&before.member);
        all.iter().all(|status| status.members.len() == 4 && known(status))
    })
    .await;
    let through_it: Nodes = vec![rig.nodes[joined].clone()];
    let writers = support::write(&through_it, "joined/", 5);
    support::wait_acknowledged(&writers, 100, "through the new node").await;
    let leader = routed_leader(&mut rig, &through_it[0], &writers).await;
    rig.processes.kill(leader).unwrap();
    support::wait_acknowledged(&writers, 100, "with the leader dead").await;
    rig.processes.start(leader).unwrap();
    support::stop_and_verify(writers, &through_it).await;

    let ended = rig.processes.terminate(joined, READY).await.unwrap();
    assert_eq!(ended.code(), Some(0));
    rig.processes.start(joined).unwrap();
    let after = rig.ready(&[joined]).await.remove(0);
    assert_eq!(after.member, before.member);
    let writers = support::write(&through_it, "again/", 6);
    support::wait_acknowledged(&writers, 50, "after its restart").await;
    support::stop_and_verify(writers, &rig.nodes).await;

    // A node with an empty data directory gets a new id.
    rig.processes.kill(joined).unwrap();
    rig.processes.wipe(joined).unwrap();
    rig.processes.start(joined).unwrap();
    let wiped = rig.ready(&[joined]).await.remove(0);
    assert_ne!(wiped.member.id, before.member.id);
    assert_eq!(wiped.member.name, before.member.name);
}

/// Waits until a node without a replica names the shard's leader, both in answers and in the route stream. A route is a hint:
/// the node forgets the leader when that fails a request, and learns it again from the next answer.
async fn routed_leader(rig: &mut Rig, node: &Arc<dyn Service>, writers: &Workload) -> usize {
    let ask = async |request| {
        let call =
            Call { request: Request::Routing(request), deadline: READY, forwarded: false, cluster: None };
        match node.call(call).await.unwrap() {
            Response::Routing(RoutingResponse::Locate(route)) => vec![route],
            Response::Routing(RoutingResponse::Routes(_, routes)) => routes,
            other => panic!("a request for routes was answered {other:?}"),
        }
    };

    let began = tokio::time::Instant::now();
    loop {
        let leader = rig.leader().await;
        let located = ask(RoutingRequest::Locate(Bytes::new())).await;
        let streamed = ask(RoutingRequest::Routes(0)).await;
        assert_eq!(located[0].shard.range, KeyRange::ALL);
        if located[0].leader == Some(NodeId(leader as u64 + 1)) && streamed == located {
            return leader;
        }
        assert!(
            began.elapsed() < READY,
            "node {leader} leads, but the routes are {located:?} and {streamed:?}"
        );
        support::wait_acknowledged(writers, 10, "through the new node").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_join_returns_the_same_id_and_a_wrong_token_or_a_name_in_use_is_rejected() {
    let mut rig = Rig::start(&[]).await;
    let initial_node = rig.ready(&[0]).await.remove(0);
    let joining_node = JoiningNode {
        incarnation: Incarnation([77; 16]),
        name: "n9".into(),
        node_address: "127.0.0.1:1".into(),
        client_address: "127.0.0.1:2".into(),
    };
    let join_at = |address: String, token: &str, joining_node: JoiningNode| {
        let call = Call {
            request: Request::Internal(InternalRequest::Join(JoinRequest {
                token: token.into(),
                joining_node,
                feature_level: FEATURE_LEVEL,
            })),
            deadline: READY,
            forwarded: false,
            cluster: None,
        };
        GrpcChannel::of_client().address(&address).call(call)
    };
    let join = |node: usize, token: &str, joining_node: JoiningNode| {
        join_at(rig.processes.node_address(node), token, joining_node)
    };
    let mut ids = Vec::new();
    for node in [0, 1, 2, 0] {
        match join(node, TOKEN, joining_node.clone()).await.unwrap() {
            Response::Internal(InternalResponse::Join(joined)) => ids.push(joined.node),
            other => panic!("join was answered {other:?}"),
        }
    }
    assert!(ids.iter().all(|id| *id == ids[0]), "{ids:?}");
    let nameless = JoiningNode { name: String::new(), ..joining_node.clone() };
    let old_copy = JoiningNode { incarnation: initial_node.member.incarnation, ..joining_node.clone() };
    let incarnation = Incarnation([78; 16]);
    let namesake = JoiningNode { incarnation, name: initial_node.member.name, ..joining_node.clone() };
    let assert_refuses_to_start = [
        join(1, "other", joining_node.clone()),
        join(1, TOKEN, nameless),
        join(1, TOKEN, old_copy),
        join(1, TOKEN, namesake),
        join_at(rig.processes.client_address(1), TOKEN, joining_node),
    ];
    for assert_refuses_to_start in assert_refuses_to_start {
        let error = assert_refuses_to_start.await.unwrap_err();
        assert!(matches!(error, Error::Invalid { .. }), "{error}");
    }
    let non_member = rig.add("another cluster's");
    rig.processes.start(non_member).unwrap();
    let ended = rig.processes.wait_exit(non_member, READY).await.unwrap();
    assert_eq!(ended.code(), Some(3), "bad input");
    let output = rig.processes.log(non_member);
    assert!(output.contains("another --initial-cluster-token"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_routes_requests_while_placement_is_down() {
    let mut rig = Rig::start_nodes(5, &[]).await;
    let joined = rig.add(TOKEN);
    rig.processes.start(joined).unwrap();
    rig.ready(&[joined]).await;
    let through_it: Nodes = vec![rig.nodes[joined].clone()];
    let writers = support::write(&through_it, "placed/", 7);
    support::wait_acknowledged(&writers, 50, "with all nodes running").await;
    // Placement, with replicas on all five initial nodes, loses its majority. The shard on the first three
    // does not.
    for node in [2, 3, 4] {
        rig.processes.kill(node).unwrap();
    }
    support::wait_acknowledged(&writers, 50, "without placement").await;
    rig.processes.kill(joined).unwrap();
    rig.processes.start(joined).unwrap();
    support::wait_acknowledged(&writers, 50, "without placement and memory").await;
    support::stop_and_verify(writers, &through_it).await;
}

/// A wiped node exits, and its error explains how it can join.
async fn assert_refuses_to_start(rig: &mut Rig, node: usize) {
    let ended = rig.processes.wait_exit(node, READY).await.unwrap();
    assert!(!ended.success(), "n{} ended with {ended}", node + 1);
    let output = rig.processes.log(node);
    assert!(output.contains("--join"), "n{} does not say what to do:\n{output}", node + 1);
}

/// Waits until all nodes have applied the same entries, then compares their state hashes.
async fn assert_same_state(rig: &mut Rig) {
    let equal = wait_for(rig, &[0, 1, 2], "all have applied the same", |all| {
        let applied = |status| support::shard(status).applied_index;
        all.iter().all(|status| applied(status) == applied(&all[0]))
    })
    .await;
    assert_eq!(equal.len(), 3);
    let mut hashes = Vec::new();
    for node in &rig.nodes {
        hashes.push(state_hash(node).await);
    }
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "{hashes:?}");
    let mut scans = Vec::new();
    for node in &rig.nodes {
        let one: Nodes = vec![node.clone()];
        scans.push(support::scan(&one, KeyRange::ALL, ReadKind::Follower).await);
    }
    assert!(!scans[0].is_empty());
    assert!(scans.iter().all(|scan| *scan == scans[0]), "the nodes hold different states");
}

/// A node's applied index, and the hash of its shard's state.
async fn state_hash(node: &Arc<dyn Service>) -> (u64, u64) {
    let call = Call {
        request: Request::Admin(AdminRequest::Status(StatusQuery { state_hash: true })),
        deadline: READY,
        forwarded: false,
        cluster: None,
    };
    match node.call(call).await.unwrap() {
        Response::Admin(AdminResponse::Status(status)) => {
            let shard = support::shard(&status);
            (shard.applied_index, shard.state_hash.unwrap())
        }
        other => panic!("status was answered {other:?}"),
    }
}

fn last_index(statuses: &[NodeStatus]) -> u64 {
    let ends = statuses.iter().map(|status| support::shard(status).last_index);
    ends.max().unwrap()
}

/// Waits until these nodes are ready and their statuses fulfil a condition.
async fn wait_for(
    rig: &mut Rig,
    nodes: &[usize],
    what: &str,
    holds: impl Fn(&[NodeStatus]) -> bool,
) -> Vec<NodeStatus> {
    let deadline = tokio::time::Instant::now() + 2 * READY;
    loop {
        let statuses = rig.ready(nodes).await;
        if holds(&statuses) {
            return statuses;
        }
        assert!(tokio::time::Instant::now() < deadline, "{what}: {statuses:#?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
