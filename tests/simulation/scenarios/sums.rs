//! The new numbers in the answer to a write that adds in several shards, in simulated time.

use std::time::Duration;

use futures::future::join;
use quorate::client::Kv;
use quorate::client::kv::WriteOptions;
use quorate::types::request::Operation;
use tokio::time::sleep;

use crate::contention::{SETTLED, client, leader_of, three_shards};
use crate::levels::simulated;
use crate::simulation::cluster::Cluster;

/// Keeps the shard with this key from committing entries, and lets all others continue.
pub(crate) fn stall_only(cluster: &Cluster, key: &'static str) {
    let group = leader_of(cluster, key).1.group().id();
    let held = cluster.ids().into_iter().map(|node| (node, group)).collect();
    cluster.net.change(|links| links.held = held);
}

async fn add(kv: &Kv) -> Vec<i64> {
    let amounts = [("a", 1), ("z", -20), ("m", 300), ("b", 4_000), ("y", 50_000)];
    let operations = amounts.map(|(key, amount)| Operation::Add { key: key.into(), amount });
    kv.write_with_numbers(Vec::new(), operations.into(), WriteOptions::default()).await.unwrap().1
}

#[test]
fn a_write_gets_its_sums_although_another_shard_stalls_after_its_prepare() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let coordinator = leader_of(cluster, "a").0;
        let forwarder = cluster.ids().into_iter().find(|node| *node != coordinator).unwrap();
        let kv = Kv::new(client(&[forwarder], cluster, &clock));
        assert_eq!(add(&kv).await, [1, -20, 300, 4_000, 50_000]);
        sleep(SETTLED).await;

        let last = leader_of(cluster, "z").1;
        let has_intents = || !last.reader().row().undecided.is_empty();
        stall_only(cluster, "a");
        let stall_after_prepare = async {
            sleep(Duration::from_millis(200)).await;
            assert!(has_intents(), "the write has not been prepared");
            stall_only(cluster, "z");
        };
        let (numbers, ()) = join(add(&kv), stall_after_prepare).await;

        assert_eq!(numbers, [2, -40, 600, 8_000, 100_000]);
        assert!(has_intents(), "the answer has waited until the write was finished");
        cluster.net.change(|links| links.held.clear());
    });
}
