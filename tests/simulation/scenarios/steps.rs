//! What the steps of writes to several shards cost while a shard is lost or a condition fails, in simulated time.

use std::time::Duration;

use futures::future::join_all;
use quorate::client::Kv;
use quorate::client::kv::{Outcome, WriteOptions};
use quorate::error::Result;
use quorate::types::request::{KeyCondition, Mutation, Requirement};
use quorate::types::{Key, KeyRange, Timestamp, Value};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::contention::{SETTLED, client, leader_of, three_shards};
use crate::levels::{simulated, simulated_with};
use crate::simulation::cluster::Cluster;
use crate::simulation::fault::Plan;
use crate::time_limits::{NODES, clients, kill, let_lead};

#[test]
fn writes_with_a_range_block_no_healthy_shard_while_another_has_no_majority() {
    simulated(async |cluster| {
        let (kv, admin) = clients(cluster, &three_shards(cluster).await);
        for (key, node) in [("a", NODES[0]), ("m", NODES[0]), ("z", NODES[2])] {
            let_lead(cluster, &admin, key, node).await;
        }
        let last = leader_of(cluster, "z").1.reader().descriptor();
        for replica in last.replicas.iter().filter(|replica| replica.node != NODES[2]) {
            admin.remove_replica(last.id, replica.id, None).await.unwrap();
        }
        sleep(SETTLED).await;
        kill(cluster, NODES[2]);
        let mut scanning = JoinSet::new();
        for number in 0..8 {
            let (kv, range) = (kv.clone(), KeyRange { start: "h".into(), end: None });
            scanning.spawn(async move {
                sleep(Duration::from_millis(150) * number).await;
                loop {
                    let empty = vec![Requirement::NoOtherKeys(range.clone())];
                    write(&kv, empty, &[format!("a{number}")], "1".into()).await.unwrap_err();
                }
            });
        }
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(12) {
            let sent = Instant::now();
            kv.delete("m".into(), WriteOptions::default()).await.unwrap();
            assert!(sent.elapsed() < Duration::from_millis(200), "{:?}", sent.elapsed());
            sleep(Duration::from_millis(50)).await;
        }
        assert!(scanning.try_join_next().is_none(), "a write has succeeded without a majority");
    });
}

#[test]
fn large_writes_to_two_shards_succeed_while_all_disks_are_slow() {
    let with_large_entries = |plan: &mut Plan| plan.sizes.segment_bytes = 4 << 20;
    simulated_with(with_large_entries, async |cluster| {
        let clock = three_shards(cluster).await;
        let (_, admin) = clients(cluster, &clock);
        for (key, node) in [("a", NODES[0]), ("z", NODES[1])] {
            let_lead(cluster, &admin, key, node).await;
        }
        NODES.into_iter().for_each(|node| cluster.slow_disk(node, 700));
        let (cluster, clock) = (&*cluster, &clock);
        let writers = (0..24).map(|number| async move {
            let kv = Kv::new(client(&NODES, cluster, clock));
            let value = Value::from(vec![1; if number == 0 { 1 } else { 500_000 }]);
            for _ in 0..3 {
                let written =
                    write(&kv, Vec::new(), &[format!("a{number}"), format!("z{number}")], value.clone())
                        .await;
                assert!(matches!(written, Ok(Outcome::Done { .. })), "{number}: {written:?}");
            }
        });
        join_all(writers).await;
    });
}

#[test]
fn a_write_with_a_range_and_an_outdated_version_costs_one_log_entry() {
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        let stored = write(&kv, Vec::new(), &["m".to_owned(), "z".to_owned()], "1".into()).await.unwrap();
        let Outcome::Done { version: actual, .. } = stored else { panic!("{stored:?}") };
        sleep(SETTLED).await;
        // One key is in the range, and the other one is not.
        for (condition, versions) in [(0, [Timestamp::ZERO, actual]), (1, [actual, Timestamp::ZERO])] {
            let keys = ["m", "z"].into_iter().zip(versions);
            let keys = keys
                .map(|(key, version)| Requirement::Key(KeyCondition::Version { key: key.into(), version }));
            let requirements = keys.chain([Requirement::NoOtherKeys(KeyRange::of_prefix(b"m"))]).collect();
            let [first, second, third] = entries(cluster);
            let outcome = write(&kv, requirements, &["a".to_owned()], "1".into()).await.unwrap();
            assert_eq!(outcome, Outcome::ConditionFailed { condition, actual });
            assert_eq!(entries(cluster), [first + 1, second, third]);
        }
    });
}

async fn write(kv: &Kv, requirements: Vec<Requirement>, keys: &[String], value: Value) -> Result<Outcome> {
    let puts = keys.iter().map(|key| Mutation::Put { key: Key::from(key.clone()), value: value.clone() });
    Ok(kv.mutate(requirements, puts.collect(), WriteOptions::default()).await?.0.outcome)
}

/// The index of the last applied entry in each shard.
fn entries(cluster: &Cluster) -> [u64; 3] {
    ["a", "m", "z"].map(|key| leader_of(cluster, key).1.reader().applied().position.unwrap().index)
}
