//! Transactions that only read, while other clients write in the same shards, in simulated time.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use futures::future::join_all;
use quorate::client::kv::{ScanOptions, WriteOptions};
use quorate::client::transaction::FunctionError;
use quorate::client::{Kv, Transaction};
use quorate::types::request::Operation;
use quorate::types::{KeyRange, number};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::contention::{leader_of, slow_down, three_shards};
use crate::levels::simulated;
use crate::simulation::pointers::{self, Reading};
use crate::time_limits::clients;

/// A job's key is in the first shard and the number of jobs in the last one. The queue stays short.
async fn produce(kv: Kv, producer: usize) {
    for job in 0..u64::MAX {
        let key = format!("a/job/{job:06}/{producer}");
        let count = |amount| Operation::Add { key: format!("z/jobs/{producer}").into(), amount };
        let put = Operation::Put { key: key.clone().into(), value: "work".into() };
        kv.write(Vec::new(), vec![put, count(1)], WriteOptions::default()).await.unwrap();

        let taken = kv.transact(async |txn| {
            txn.get(&key).await?;
            txn.delete(&key);
            Ok(txn.add(format!("z/jobs/{producer}"), -1)?)
        });
        taken.await.unwrap();
    }
}

async fn check_count(txn: Transaction) -> Result<bool, FunctionError> {
    let jobs = txn.scan(ScanOptions::of(KeyRange::of_prefix(b"a/job/"))).await?;
    let counts = txn.scan(ScanOptions::of(KeyRange::of_prefix(b"z/jobs/"))).await?;
    let counted: i64 = counts.iter().map(|(_, count)| number::parse(count).unwrap()).sum();
    Ok(counted == jobs.len() as i64)
}

#[test]
fn no_reader_starves_beside_a_busy_queue() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        slow_down(cluster, 2);
        let mut producers: JoinSet<()> =
            (0..16).map(|number| produce(clients(cluster, &clock).0, number)).collect();
        sleep(Duration::from_millis(200)).await;

        let read_often = async |_| {
            let (kv, _) = clients(cluster, &clock);
            let mut runs_max = 0;
            for _ in 0..10 {
                let runs = AtomicU32::new(0);
                let read = kv.transact(|txn| {
                    runs.fetch_add(1, Ordering::Relaxed);
                    check_count(txn)
                });
                let is_right = read.await.map(|committed| committed.returned);
                let runs = runs.into_inner();
                assert!(
                    is_right.is_ok() && runs <= 6,
                    "a transaction that scans the queue starves: {runs} runs, {is_right:?}"
                );
                assert!(is_right.unwrap(), "the count differs from the jobs");
                runs_max = runs_max.max(runs);
            }
            runs_max
        };
        let runs = join_all((0..4).map(read_often)).await;

        assert!(runs.iter().all(|runs| *runs > 2), "no run has delayed writes: {runs:?}");
        assert!(!leader_of(cluster, "a").1.has_delays());
        assert!(producers.try_join_next().is_none(), "a producer has failed");
    });
}

#[test]
fn no_reader_sees_a_write_without_an_earlier_one_with_clocks_five_seconds_apart() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let ((first, admin), (second, _)) = (clients(cluster, &clock), clients(cluster, &clock));
        let shard_of = |key| leader_of(cluster, key).1.reader().descriptor().id;
        admin.split_shard(shard_of("a"), "arena/m".into(), None).await.unwrap();
        sleep(Duration::from_secs(2)).await;

        let nodes = cluster.ids();
        for (key, node, offset_ms) in [("arena/data", nodes[0], 2_500), ("arena/to-data", nodes[1], -2_500)] {
            admin.transfer_leader(shard_of(key).group(), Some(node), None).await.unwrap();
            cluster.clock(node).set_offset_ms(offset_ms);
        }
        slow_down(cluster, 2);

        let mut writer = JoinSet::new();
        writer.spawn(async move {
            loop {
                pointers::write(&first, &second).await;
            }
        });
        let (kv, _) = clients(cluster, &clock);
        for reading in Reading::ALL.into_iter().cycle().take(80) {
            assert_eq!(reading.violation(&kv).await, None);
        }
    });
}
