//! What leaders count in their shards, in simulated time.

use std::time::Duration;

use quorate::client::Kv;
use quorate::client::kv::WriteOptions;
use quorate::types::Ttl;
use quorate::types::request::Operation;
use tokio::time::sleep;

use crate::contention::{client, leader_of, three_shards};
use crate::levels::simulated;

/// In this time a leader has looked at all its shards.
const COUNTED: Duration = Duration::from_secs(15);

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
