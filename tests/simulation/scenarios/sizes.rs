//! What leaders count in their shards, in simulated time.

use std::time::Duration;

use quorate::client::Kv;
use quorate::client::kv::WriteOptions;
use quorate::types::report::AFTER_0_11_FEATURE_LEVEL;
use quorate::types::request::Operation;
use quorate::types::{Key, Ttl};
use tokio::time::sleep;

use crate::contention::{client, leader_of, three_shards};
use crate::levels::simulated;
use crate::simulation::cluster::Cluster;

/// In this time a leader has looked at all its shards.
const COUNTED: Duration = Duration::from_secs(15);

/// For each node, whether the size of the first shard is confirmed.
fn confirmations(cluster: &Cluster) -> Vec<bool> {
    let replicas =
        cluster.open().into_iter().map(|(_, node)| node.registry.shard_of(&Key::from("a")).unwrap());
    replicas.map(|replica| replica.reader().row().is_size_confirmed).collect()
}

#[test]
fn a_size_is_confirmed_on_all_replicas_when_all_nodes_are_upgraded() {
    simulated(async |cluster| {
        // The leader of placement does not send its own report through the network.
        let nodes = cluster.ids();
        let earlier_level = AFTER_0_11_FEATURE_LEVEL - 1;
        cluster
            .net
            .change(|links| links.earlier = nodes[..2].iter().map(|&id| (id, earlier_level)).collect());
        let clock = three_shards(cluster).await;
        let kv = Kv::new(client(&nodes, cluster, &clock));
        for batch in 0..10 {
            let put =
                |number| Operation::Put { key: format!("a/{batch}/{number}").into(), value: "1".into() };
            kv.write(Vec::new(), (0..100).map(put).collect(), WriteOptions::default()).await.unwrap();
        }
        sleep(COUNTED).await;
        assert_eq!(confirmations(cluster), [false; 3]);

        cluster.net.change(|links| links.earlier.clear());
        sleep(2 * COUNTED).await;
        assert_eq!(confirmations(cluster), [true; 3]);
    });
}

#[test]
fn a_leader_counts_the_keys_with_a_time_to_live_until_they_end() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let kv = Kv::new(client(&cluster.ids(), cluster, &clock));
        let ttl = Ttl::from_seconds(20).unwrap();
        let puts =
            ["a", "b", "z"].map(|key| Operation::PutWithTtl { key: key.into(), value: "1".into(), ttl });
        kv.write(Vec::new(), puts.into(), WriteOptions::default()).await.unwrap();
        kv.put("m".into(), "1".into(), WriteOptions::default()).await.unwrap();

        for expected in [[2, 0, 1], [0, 0, 0]] {
            sleep(COUNTED).await;
            let leaders = ["a", "m", "z"].map(|key| leader_of(cluster, key).1);
            let counts =
                leaders.map(|leader| leader.expiring_keys(leader.reader().descriptor().epoch.bounds));
            assert_eq!(counts, expected);
        }
    });
}
