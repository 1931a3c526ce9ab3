//! How long shards keep their history: for a long backup, and without requests. In simulated time.

use std::sync::Arc;
use std::time::Duration;

use quorate::backup::catalog;
use quorate::backup::copier::{Copied, Copier, Node};
use quorate::backup::dividing::DivisionSizes;
use quorate::backup::file::FileReader;
use quorate::backup::store::Store;
use quorate::client::kv::WriteOptions;
use quorate::client::{Admin, Kv, Sender, Snapshots};
use quorate::env::throttle::SnapshotThrottle;
use quorate::types::request::KeyVersion;
use quorate::types::{Key, KeyRange, Timestamp, Value};
use tokio::time::{Instant, sleep};

use crate::contention::{client, leader_of, three_shards};
use crate::levels::simulated;
use crate::simulation::fault::Crash;

const MINUTE: Duration = Duration::from_secs(60);
const KEYS: usize = 12;
const BYTES_PER_SECOND: u64 = 1_000_000;

fn keys() -> impl Iterator<Item = Key> {
    (0..KEYS).map(|number| Key::from(format!("{}{number:02}", ["a", "m", "z"][number * 3 / KEYS])))
}

async fn put_all(kv: &Kv, value: Value) {
    for key in keys() {
        kv.put(key, value.clone(), WriteOptions::default()).await.unwrap();
    }
}

/// Returns the timestamp of the backup and its records. Its rate delays the last of the three shards by `delay`.
async fn back_up(sender: &Arc<Sender>, after: Timestamp, delay: Duration) -> (Timestamp, Vec<KeyVersion>) {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path().to_str().unwrap(), &|_| None).unwrap();
    let (kv, admin) = (Kv::new(Arc::clone(sender)), Admin::new(Arc::clone(sender)));
    let survey = Snapshots::new(kv.clone(), admin.clone()).survey(&KeyRange::ALL).await.unwrap();
    let (at, throttle) = (survey.at, SnapshotThrottle::default());
    throttle.set(BYTES_PER_SECOND);
    throttle.wait_for((delay.as_secs() * BYTES_PER_SECOND) as usize).await;
    let copier = Copier {
        nodes: vec![Node { address: "n1".to_owned(), kv, admin }],
        survey,
        after,
        store: store.clone(),
        folder: ("cluster".to_owned(), "backup".to_owned()),
        throttle,
        ranges_max: 2,
        division: DivisionSizes::default(),
        last_file: 0.into(),
    };
    let Copied { files, missing, outside, in_full, .. } = copier.copy(&KeyRange::ALL, |_| {}).await.unwrap();
    assert_eq!((missing, outside, in_full), Default::default());
    let mut records = Vec::new();
    for file in files {
        let bytes = store.read(&catalog::path("cluster", "backup", &file.name)).await.unwrap().unwrap();
        let mut reader = FileReader::open(bytes, file.range(), file.to, !file.is_full()).unwrap();
        records.extend(std::iter::from_fn(|| reader.batch().unwrap()).flatten());
    }
    (at, records)
}

#[test]
fn a_backup_of_20_minutes_has_the_state_at_its_timestamp_despite_puts_a_split_and_a_killed_leader() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let sender = client(&cluster.ids(), cluster, &clock);
        let (kv, admin) = (Kv::new(Arc::clone(&sender)), Admin::new(Arc::clone(&sender)));
        let (first, began) = (Value::from("first"), Instant::now());
        put_all(&kv, first.clone()).await;
        let disturb = async {
            for minute in 1..=18 {
                sleep(MINUTE).await;
                put_all(&kv, minute.to_string().into()).await;
                let (leader, replica) = leader_of(cluster, "z");
                match minute {
                    6 => drop(
                        admin
                            .split_shard(replica.reader().descriptor().id, "z10".into(), None)
                            .await
                            .unwrap(),
                    ),
                    12 => cluster.crash(&[leader], Crash::Kill { kept: u64::MAX }, None, 60 * MINUTE),
                    _ => {}
                }
                cluster.collect_ended();
            }
        };
        let ((at, records), ()) = tokio::join!(back_up(&sender, Timestamp::ZERO, 20 * MINUTE), disturb);
        assert!(began.elapsed() > 20 * MINUTE);
        assert!(records.iter().map(|record| record.key.clone()).eq(keys()));
        assert!(records.iter().all(|record| record.value.as_ref() == Some(&first)));
        // An incremental backup can continue it.
        assert_eq!(back_up(&sender, at, Duration::ZERO).await.1.len(), 18 * KEYS);

        sleep(5 * MINUTE).await;
        put_all(&kv, "last".into()).await;
        let oldest = admin.raise_timestamp("z11".into(), Timestamp::ZERO, None).await.unwrap().oldest;
        assert!(oldest > at, "the hold has not ended");
    });
}

#[test]
fn an_idle_shard_forgets_the_keys_of_a_range_deletion() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let kv = Kv::new(client(&cluster.ids(), cluster, &clock));
        put_all(&kv, "first".into()).await;
        kv.delete_range(KeyRange::of_prefix(b"z"), 100, WriteOptions::default()).await.unwrap();
        let deleted = leader_of(cluster, "z").1.reader().last_timestamp();
        for node in cluster.ids() {
            cluster.clock(node).set_offset_ms(11 * 60_000);
        }
        sleep(MINUTE).await;
        assert!(leader_of(cluster, "z").1.reader().row().floors.history > deleted);
    });
}

#[test]
fn the_expired_versions_of_an_idle_shard_need_no_space_on_a_new_replica() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let kv = Kv::new(client(&cluster.ids(), cluster, &clock));
        for _ in 0..600 {
            kv.put("z".into(), vec![1; 2_000].into(), WriteOptions::default()).await.unwrap();
        }
        let reader = leader_of(cluster, "z").1.reader().clone();
        sleep(MINUTE).await;
        assert!(reader.old_version_bytes() > 1_000_000);

        for node in cluster.ids() {
            cluster.clock(node).set_offset_ms(11 * 60_000);
        }
        sleep(MINUTE).await;
        assert_eq!(reader.old_version_bytes(), 0);
    });
}
