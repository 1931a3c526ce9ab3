//! Clusters with so many nodes that these ask each other for their fitness only in turns, and clients of many shards.

use std::time::Duration;

use quorate::client::Kv;
use quorate::client::kv::{ReadOptions, WriteOptions};
use quorate::types::request::Operation;
use quorate::types::{Key, NodeId};
use quorate::wire::request::{Call, InternalRequest, RoutingRequest};
use tokio::time::{Instant, sleep};

use crate::contention::{client, leader_of, three_shards};
use crate::levels::simulated_with;
use crate::simulation::cluster::Cluster;
use crate::simulation::net::CLIENTS;
use crate::time_limits::{NODES, PATIENCE, clients, kill, let_lead};

/// The fewest nodes with the longest interval between two questions.
const MANY: u64 = 34;
const PROGRESS_MAX: Duration = Duration::from_secs(30);

fn with_nodes(nodes: u64, test: impl AsyncFnOnce(&mut Cluster)) {
    simulated_with(|plan| (plan.nodes, plan.drifts_ppm) = (nodes, vec![0; nodes as usize]), test);
}

fn call<Q>(request: Q) -> Call<Q> {
    Call { request, deadline: PATIENCE, forwarded: false, cluster: None }
}

#[test]
fn a_cut_between_leaders_that_share_no_shard_does_not_stop_their_transactions() {
    with_nodes(MANY, async |cluster| {
        let (kv, admin) = clients(cluster, &three_shards(cluster).await);
        let shard = leader_of(cluster, "z").1.reader().descriptor();
        for (old, new) in shard.replicas.iter().zip(11..) {
            admin.add_replica(shard.id, NodeId(new), Some(PATIENCE)).await.unwrap();
            admin.remove_replica(shard.id, old.id, Some(PATIENCE)).await.unwrap();
        }
        let [near, far] = [NODES[0], NodeId(11)];
        let_lead(cluster, &admin, "a", near).await;
        let_lead(cluster, &admin, "z", far).await;

        cluster.net.change(|links| links.cut = [(near, far), (far, near)].into());
        let puts = ["a", "z"].map(|key| Operation::Put { key: key.into(), value: "1".into() });
        let options = WriteOptions { deadline: Some(PROGRESS_MAX), ..WriteOptions::default() };
        kv.write(Vec::new(), puts.into(), options).await.unwrap();
        assert_ne!([leader_of(cluster, "a").0, leader_of(cluster, "z").0], [near, far]);
    });
}

#[test]
fn a_dead_node_is_no_broken_link_although_most_nodes_learn_of_it_late() {
    with_nodes(MANY, async |cluster| {
        three_shards(cluster).await;
        let channel = cluster.net.channel(CLIENTS);

        kill(cluster, NODES[2]);
        for _ in 0..16 {
            sleep(Duration::from_secs(1)).await;
            let fitness = channel.node(NODES[0]).ask(call(InternalRequest::fitness(None))).await.unwrap();
            assert_eq!(fitness.lasting_broken_links, 0);
            assert!(fitness.silent_nodes.iter().all(|node| *node == NODES[2]), "{fitness:?}");
        }
    });
}

#[test]
fn a_busy_client_soon_knows_all_shards_and_a_starting_node_gets_only_its_own() {
    with_nodes(4, async |cluster| {
        let clock = three_shards(cluster).await;
        let (_, admin) = clients(cluster, &clock);
        let keys: Vec<Key> = (0..100).map(|number| format!("z{number:03}").into()).collect();
        let shard = leader_of(cluster, "z").1.reader().descriptor().id;
        for key in keys.iter().rev() {
            admin.split_shard(shard, key.clone(), None).await.unwrap();
        }
        let distant = cluster.net.channel(CLIENTS).node(NodeId(4));
        let until = Instant::now() + PATIENCE;
        while distant.ask(call(RoutingRequest::routes(0))).await.unwrap().1.len() < 103 {
            assert!(Instant::now() < until, "placement does not pass all shards on");
            sleep(Duration::from_millis(100)).await;
        }

        let groups = async |node| {
            let placement = cluster.opened(NodeId(node)).unwrap().placement;
            placement.start_overview(Instant::now() + PATIENCE).await.unwrap().shards.len()
        };
        assert_eq!([groups(1).await, groups(4).await], [104, 1]);

        // The status of this node names no shard.
        let kv = Kv::new(client(&[NodeId(4)], cluster, &clock));
        for key in &keys[..20] {
            kv.get(key.clone(), ReadOptions::default()).await.unwrap();
            // The client looks up at most one key in this time.
            sleep(Duration::from_millis(50)).await;
        }
        assert!(keys.iter().all(|key| kv.shard_range(key).is_some_and(|range| range.start == key)));
    });
}
