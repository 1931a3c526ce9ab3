//! Placement splits and merges shards according to the keys that are written together, in simulated time.

use std::time::Duration;

use quorate::client::Kv;
use quorate::client::kv::WriteOptions;
use quorate::env::clock::Clock;
use quorate::env::rng::Randomness;
use quorate::types::KeyRange;
use quorate::types::overview::Arrangement;
use quorate::types::request::Operation;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::contention::SETTLED;
use crate::levels::simulated_with;
use crate::simulation::cluster::{Cluster, EPOCH_MS};
use crate::time_limits::clients;

const CLIENT_COUNT: usize = 4;
/// With this pause, the clients write about 120 keys per second. One shard is then above its limit, and two are not.
const PAUSE: Duration = Duration::from_millis(55);
const MERGE_SUSTAINED_S: u64 = 15;

/// The keys of a write, for a random number.
type Application = fn(u64) -> [String; 2];

const TENANTS: Application = |id| [format!("tenant/{id:03}/order"), format!("tenant/{id:03}/total")];
const INDEX: Application = |id| [format!("user/{id:03}"), format!("email/{:03}", id * 79 % 1_000)];

/// Runs an application, and returns the ranges of the shards with their epochs.
async fn run(cluster: &Cluster, kv: &Kv, application: Application, seconds: u64) -> Vec<(KeyRange, u64)> {
    let mut writers = JoinSet::new();
    for _ in 0..CLIENT_COUNT {
        let kv = kv.clone();
        writers.spawn(async move {
            loop {
                let put = |key: String| Operation::Put { key: key.into(), value: "1".into() };
                let puts = application(Randomness.below(1_000)).map(put).into();
                kv.write(Vec::new(), puts, WriteOptions::default()).await.unwrap();
                sleep(PAUSE).await;
            }
        });
    }
    sleep(Duration::from_secs(seconds)).await;
    assert!(writers.try_join_next().is_none(), "a write has failed");

    let replicas = cluster.open().remove(0).1.registry.shards();
    let shards = replicas.iter().map(|replica| replica.reader().descriptor());
    shards.map(|shard| (shard.range, shard.epoch.bounds)).collect()
}

#[test]
fn borders_follow_the_application_and_come_to_rest_if_it_alternates() {
    let settings = vec![
        ("split_operations", "90".to_owned()),
        ("split_sustained", "3s".to_owned()),
        ("merge_sustained", format!("{MERGE_SUSTAINED_S}s")),
    ];
    simulated_with(
        |plan| plan.settings = Vec::new(),
        async |cluster| {
            sleep(SETTLED).await;
            let (kv, admin) =
                clients(cluster, &Clock::virtual_from(EPOCH_MS + SETTLED.as_millis() as u64, 0));
            for (name, value) in settings {
                let setting = Arrangement::SetSetting { name: name.to_owned(), value: Some(value) };
                admin.arrange(setting, None).await.unwrap();
            }

            let whole = run(cluster, &kv, INDEX, 15).await;
            assert_eq!(whole.len(), 1, "a split makes the writes cross a border");
            let split = run(cluster, &kv, TENANTS, 20).await;
            assert_eq!(split.len(), 2, "the writes of tenants are not spread");

            for application in [INDEX, TENANTS].repeat(3) {
                assert_eq!(run(cluster, &kv, application, 8).await, split, "the shards do not come to rest");
            }

            let merged = run(cluster, &kv, INDEX, MERGE_SUSTAINED_S + 10).await;
            assert_eq!(merged.len(), 1, "a border stays although all writes cross it");
            assert_eq!(run(cluster, &kv, INDEX, 12).await, merged, "the merged shard is split again");
        },
    );
}
