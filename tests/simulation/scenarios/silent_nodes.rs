//! Clients whose first addresses are silent. The simulated network has no pings, so each silent node costs a whole attempt.

use std::time::Duration;

use quorate::client::kv::WriteOptions;
use quorate::client::{Admin, Kv};
use quorate::types::{NodeId, Ttl};
use tokio::time::{Instant, sleep};

use crate::contention::{client, three_shards};
use crate::levels::simulated_with;
use crate::time_limits::NODES;

#[test]
fn a_silent_third_of_the_addresses_costs_one_attempt_and_no_lock() {
    const COUNT: u64 = 15;
    simulated_with(
        |plan| (plan.nodes, plan.drifts_ppm) = (COUNT, vec![0; COUNT as usize]),
        async |cluster| {
            let clock = three_shards(cluster).await;
            // The zone has one voter of each group.
            let zone: Vec<NodeId> = (NODES[2].0..).take(5).map(NodeId).collect();
            let others = cluster.ids().into_iter().filter(|node| !zone.contains(node));
            let addresses: Vec<NodeId> = zone.iter().copied().chain(others).collect();

            let holder = Kv::new(client(&addresses, cluster, &clock));
            let lock =
                holder.lock("lock".into(), Ttl::from_seconds(10).unwrap(), None).await.unwrap().unwrap();
            let running = Admin::new(client(&addresses, cluster, &clock));
            running.status(None).await.unwrap();
            zone.iter().for_each(|node| cluster.pause(*node, true));

            let began = Instant::now();
            let status = running.status(None).await.map(drop);
            assert!(began.elapsed() < Duration::from_secs(3), "a running client is late: {status:?}");

            for _ in 0..10 {
                let began = Instant::now();
                let new = Kv::new(client(&addresses, cluster, &clock));
                let written = new.put("a".into(), "1".into(), WriteOptions::default()).await;
                assert!(began.elapsed() < Duration::from_secs(3), "the first request is late: {written:?}");
                written.unwrap();

                holder.put("z".into(), "1".into(), WriteOptions::default()).await.unwrap();
                sleep(Duration::from_secs(1)).await;
            }
            assert!(lock.is_held());
        },
    );
}
