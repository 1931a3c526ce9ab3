//! Leases of etcd clients when their leader is isolated or moves.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use quorate::client::kv::ScanOptions;
use quorate::client::{Admin, Kv, RequestIds, Sender, sender};
use quorate::env::clock::Clock;
use quorate::env::rng::Randomness;
use quorate::error::Result as Answer;
use quorate::etcd::names;
use quorate::types::NodeId;
use quorate::types::overview::Arrangement;
use quorate::wire::proto::etcd::LeaseGrantRequest;
use quorate::wire::request::{Call, EtcdCommand, EtcdRequest, InternalRequest, Request, Response};
use tokio::time::{Instant, sleep, timeout};

use crate::levels::simulated;
use crate::simulation::cluster::Cluster;
use crate::simulation::net;
use crate::simulation::net::Net;

/// Longer than the election of another leader.
const ABSENCE: Duration = Duration::from_secs(3);
/// The deadline of a request to one node.
const CALL_MAX: Duration = Duration::from_secs(10);
/// The deadline of a client, which retries.
const CLIENT_MAX: Duration = Duration::from_secs(60);
const LEASE_TTL: Duration = Duration::from_secs(2);
/// In this time a new keyspace has got its shard.
const SETTLED: Duration = Duration::from_secs(10);

/// Asks the writer of the keyspace `etcd` on a simulated node.
async fn ask(net: &Arc<Net>, node: NodeId, command: EtcdCommand) -> Answer<Response> {
    let id = new_ids().next();
    let request = EtcdRequest { id, keyspace: names::keyspace().name, command, foreign: Vec::new() };
    let request = Request::Internal(InternalRequest::Etcd(Box::new(request)));
    let call = Call { request, deadline: CALL_MAX, forwarded: true, cluster: None };
    net.channel(net::CLIENTS).node(node).call(call).await
}

fn new_ids() -> RequestIds {
    let clock = Clock::virtual_from(1_750_000_000_000, 0);
    RequestIds::new(move || clock.wall_ms(), || Randomness.bytes())
}

fn grant(id: i64, ttl: Duration) -> EtcdCommand {
    EtcdCommand::LeaseGrant(LeaseGrantRequest { ttl: ttl.as_secs() as i64, id })
}

async fn create_keyspace(cluster: &Cluster) -> (Kv, Admin) {
    let addresses = cluster.ids().iter().map(NodeId::to_string).collect();
    let options = sender::Options { deadline: CLIENT_MAX, ..sender::Options::default() };
    let sender =
        Sender::new(cluster.net.channel(net::CLIENTS), addresses, Arc::new(new_ids()), options).unwrap();
    let sender = Arc::new(sender);
    let admin = Admin::new(Arc::clone(&sender));
    admin.arrange(Arrangement::CreateKeyspace(names::keyspace()), Some(CLIENT_MAX)).await.unwrap();

    // The keyspace gets a shard of its own, perhaps with another leader.
    sleep(SETTLED).await;
    (Kv::new(sender), admin)
}

/// Returns the node that has granted the lease.
async fn grant_at_leader(cluster: &Cluster, ttl: Duration) -> NodeId {
    for node in cluster.ids() {
        if ask(&cluster.net, node, grant(1, ttl)).await.is_ok() {
            return node;
        }
    }
    panic!("no node leads the keyspace");
}

/// Returns when no lease is stored.
async fn wait_for_the_end_of_leases(kv: &Kv) {
    let leases = ScanOptions::of(names::keyspace().stored_range(&names::leases()));
    let ended = async {
        loop {
            let first = kv.scan(leases.clone()).try_next().await;
            if first.is_ok_and(|page| page.is_none_or(|page| page.items.is_empty())) {
                return;
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(Duration::from_secs(20), ended).await.expect("a lease has not ended");
}

/// The write of the lease arrives after the next leader has looked for leases.
#[test]
fn no_lease_stays_if_its_leader_was_isolated_while_it_was_stored() {
    simulated(async |cluster| {
        let (nodes, net) = (cluster.ids(), Arc::clone(&cluster.net));
        let (kv, _) = create_keyspace(cluster).await;
        let leader = grant_at_leader(cluster, LEASE_TTL).await;
        wait_for_the_end_of_leases(&kv).await;
        let others = nodes.iter().filter(|node| **node != leader);
        let cut = others.flat_map(|other| [(leader, *other), (*other, leader)]).collect();
        net.change(|links| links.cut = cut);
        let granted = tokio::spawn({
            let net = Arc::clone(&net);
            async move { ask(&net, leader, grant(2, LEASE_TTL)).await }
        });
        sleep(ABSENCE + Duration::from_secs(1)).await;
        net.change(|links| links.cut.clear());
        // The next leader has taken the token, so the write comes too late. If it did not, the lease would have to end.
        let _ = granted.await.unwrap();
        wait_for_the_end_of_leases(&kv).await;
    });
}

#[test]
fn transfers_of_the_leader_do_not_begin_a_lease_again() {
    const TTL: Duration = Duration::from_secs(20);
    simulated(async |cluster| {
        let (kv, admin) = create_keyspace(cluster).await;
        let began = Instant::now();
        let leader = grant_at_leader(cluster, TTL).await;
        let token = names::keyspace().with_prefix(&names::token());
        let group = cluster.opened(leader).unwrap().registry.shard_of(&token).unwrap().group().id();

        for _ in 0..3 {
            sleep(Duration::from_secs(5)).await;
            admin.transfer_leader(group, None, None).await.unwrap();
        }
        wait_for_the_end_of_leases(&kv).await;

        let lasted = began.elapsed();
        assert!(lasted >= TTL && lasted < TTL + Duration::from_secs(5), "the lease has lasted {lasted:?}");
    });
}
