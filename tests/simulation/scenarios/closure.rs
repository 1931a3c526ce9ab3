//! A source that is closed for the promotion of its standby, in simulated time.

use std::sync::Arc;
use std::time::Duration;

use quorate::client::kv::{ReadOptions, WriteOptions};
use quorate::client::{Admin, Kv};
use quorate::env::clock::Clock;
use quorate::env::rng::Randomness;
use quorate::error::{Error, Result};
use quorate::placement::PlacementCommand;
use quorate::standby::closing::Closer;
use quorate::standby::promote;
use quorate::standby::run::Run;
use quorate::standby::source::Source;
use quorate::standby::target::Target;
use quorate::standby_record::{Closure, ClosureStage};
use quorate::types::request::{Mutation, Write, WriteKind};
use quorate::types::{ClusterId, Key, NodeId, RequestId};
use quorate::wire::request::{Call, KeyRequest};
use tokio::time::{Instant, sleep};

use crate::contention::{SETTLED, client};
use crate::levels::simulated;
use crate::simulation::cluster::{Cluster, EPOCH_MS, member};
use crate::simulation::net::CLIENTS;
use crate::time_limits::{NODES, kill, let_lead, wait};

const WAIT: Duration = Duration::from_secs(30);
/// Longer than the rounds of a promotion.
const APPLY_MS: u64 = 5_000;

#[test]
fn a_closure_waits_for_admitted_writes_and_the_standby_gets_them() {
    simulated(async |cluster| {
        let standby = Cluster::started(|_| {}, |_| {});
        let (clock, closer) = started(cluster).await;
        let (source, copy) = (client(&NODES, cluster, &clock), client(&NODES, &standby, &clock));
        let_lead(cluster, &Admin::new(Arc::clone(&source)), "slow", NODES[0]).await;
        let source = (Source::new(source), ClusterId([1; 16]));
        let mut run = Run::start(source, Target::new(Arc::clone(&copy))).await.unwrap();
        run.next().await.unwrap();
        tokio::spawn(async move { while !matches!(run.next().await, Ok(Some(_))) {} });

        NODES.into_iter().for_each(|node| cluster.slow_apply(node, APPLY_MS));
        let admitted = tokio::spawn(put_once(cluster, NODES[1], "slow", &clock));
        sleep(Duration::from_millis(200)).await;
        NODES.into_iter().for_each(|node| cluster.slow_apply(node, 0));
        close(&closer).await;
        assert!(admitted.is_finished(), "a node has confirmed the closure during a write");
        assert_eq!(admitted.await.unwrap(), Ok(()));

        let mut target = Target::new(Arc::clone(&copy));
        assert!(promote::catch_up(&target, WAIT).await.unwrap());
        promote::promote(&mut target, false).await.unwrap();
        assert!(Kv::new(copy).get("slow".into(), ReadOptions::default()).await.unwrap().found.is_some());
    });
}

#[test]
fn a_closure_covers_restarted_and_new_nodes_that_cannot_reach_placement() {
    simulated(async |cluster| {
        let (clock, closer) = started(cluster).await;
        let closure = close(&closer).await;
        let (_, through) = cluster.open().pop().unwrap();
        let new = NodeId(through.placement.take_ids(1).await.unwrap());
        through.placement.propose(PlacementCommand::RecordMember(member(new))).await.unwrap();
        let known = through.members.with_removed();
        drop(through);

        NODES.into_iter().for_each(|node| kill(cluster, node));
        cluster.start(NODES[0]);
        cluster.add(new, known);
        wait(WAIT, || cluster.open().len() == 2).await;
        assert!(refusal(put_once(cluster, NODES[0], "a", &clock).await).contains("it is closed"));
        let unknown = refusal(put_once(cluster, new, "a", &clock).await);
        assert!(unknown.contains("does not know whether"), "a new node has admitted a write: {unknown}");

        NODES[1..].iter().for_each(|node| cluster.start(*node));
        sleep(SETTLED).await;
        assert!(refusal(put_once(cluster, new, "a", &clock).await).contains("it is closed"));

        closer.open(&closure, ClosureStage::Closed).await.unwrap();
        Kv::new(client(&[new], cluster, &clock))
            .put("a".into(), "1".into(), WriteOptions::default())
            .await
            .unwrap();
    });
}

#[test]
fn a_silent_node_prevents_a_closure() {
    simulated(async |cluster| {
        let (_, closer) = started(cluster).await;
        closer.check_nodes(WAIT).await.unwrap();

        kill(cluster, NODES[2]);
        let began = Instant::now();
        let error = closer.check_nodes(WAIT).await.unwrap_err().to_string();
        assert!(error.contains("node n3") && began.elapsed() < 2 * WAIT, "{error}");
    });
}

async fn started(cluster: &Cluster) -> (Clock, Closer) {
    let clock = Clock::virtual_from(EPOCH_MS, 0);
    sleep(SETTLED).await;
    let closer = Closer::new(client(&NODES, cluster, &clock));
    (clock, closer)
}

async fn close(closer: &Closer) -> Closure {
    let closure = closer.new_closure("standby".to_owned());
    closer.replace(&closer.read().await.unwrap(), Some(&closure)).await.unwrap();
    closer.wait_until_confirmed(&closure, WAIT).await.unwrap();
    closure
}

/// Makes one long attempt at one node.
fn put_once(
    cluster: &Cluster,
    node: NodeId,
    key: &'static str,
    clock: &Clock,
) -> impl Future<Output = Result<()>> + use<> {
    let operations = vec![Mutation::Put { key: Key::from(key), value: "1".into() }];
    let kind = WriteKind::Keys { conditions: Vec::new(), operations };
    let request = KeyRequest::write(Write { id: RequestId::new(clock.wall_ms(), Randomness.bytes()), kind });
    let call = Call { request, deadline: WAIT, forwarded: false, cluster: None };
    let answer = cluster.net.channel(CLIENTS).node(node).ask(call);
    async move { answer.await.map(drop) }
}

fn refusal(answer: Result<()>) -> String {
    match answer {
        Err(Error::Unavailable { reason, .. }) => reason,
        other => format!("{other:?}"),
    }
}
