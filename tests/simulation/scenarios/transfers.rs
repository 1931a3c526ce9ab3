//! Several clients with far more transactions than the nodes can serve, in simulated time.

use std::time::Duration;

use quorate::client::Kv;
use quorate::client::kv::ReadOptions;
use quorate::client::transaction::TransactionError;
use quorate::env::clock::Clock;
use quorate::error::Effect;
use quorate::types::{Key, NodeId, Value};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::contention::{leader_of, three_shards};
use crate::levels::simulated;
use crate::simulation::cluster::Cluster;
use crate::time_limits::{clients, let_lead};

const CLIENT_COUNT: usize = 5;
const WORKERS: usize = 200;
const ROUNDS: usize = 5;
/// Simulated work takes no time, so a narrow link stands for a busy processor.
const BYTES_PER_SECOND: u64 = 10_000;

fn account(prefix: &str, number: usize) -> Key {
    format!("{prefix}/{number}").into()
}

fn balance(value: Option<&Value>) -> i64 {
    value.map_or(0, |value| str::from_utf8(value).unwrap().parse().unwrap())
}

/// Every twentieth worker pays into one of two hot accounts, and as many begin a transaction inside their function.
/// Returns false after a refusal.
async fn transfer(kv: &Kv, worker: usize) -> bool {
    let payee = if worker.is_multiple_of(20) { worker % 40 } else { worker };
    let keys = [account("a", worker), account("z", payee)];
    let transferred = kv.transact(async |txn| {
        let values = txn.get_many(keys.clone()).await?;
        if worker % 20 == 1 {
            kv.renew(account("m", worker), None).await?;
        }
        txn.put(&keys[0], (balance(values[0].as_ref()) - 1).to_string());
        txn.put(&keys[1], (balance(values[1].as_ref()) + 1).to_string());
        Ok(())
    });
    match transferred.await {
        Ok(_) => true,
        Err(TransactionError::Request(error)) if error.effect() == Effect::None => false,
        Err(error) => panic!("worker {worker}: {error}"),
    }
}

/// Starts the workers. Each returns the number of its transfers that have succeeded.
async fn start_workers(cluster: &Cluster, clock: &Clock) -> JoinSet<usize> {
    let (_, admin) = clients(cluster, clock);
    let_lead(cluster, &admin, "a", NodeId(1)).await;
    let_lead(cluster, &admin, "z", NodeId(2)).await;
    let narrow = cluster.ids().into_iter().map(|node| (node, BYTES_PER_SECOND)).collect();
    cluster.net.change(|links| links.narrow = narrow);

    let programs: Vec<Kv> = (0..CLIENT_COUNT).map(|_| clients(cluster, clock).0).collect();
    let mut workers = JoinSet::new();
    for worker in 0..WORKERS {
        let kv = programs[worker / (WORKERS / CLIENT_COUNT)].clone();
        workers.spawn(async move {
            let mut done = 0;
            for _ in 0..ROUNDS {
                done += usize::from(transfer(&kv, worker).await);
            }
            done
        });
        sleep(Duration::from_millis(5)).await;
    }
    workers
}

/// Waits for the workers, checks the balances, and returns the number of refused transfers.
async fn finish_transfers(kv: &Kv, workers: JoinSet<usize>) -> usize {
    let done: usize = workers.join_all().await.into_iter().sum();

    let total = done as i64;
    for (prefix, expected) in [("a", -total), ("z", total)] {
        let keys: Vec<Key> = (0..WORKERS).map(|number| account(prefix, number)).collect();
        let batch = kv.batch_get(keys, ReadOptions::default()).await.unwrap();
        let sum: i64 = batch.found.iter().flatten().map(|found| balance(Some(&found.value))).sum();
        assert_eq!(sum, expected);
    }
    WORKERS * ROUNDS - done
}

#[test]
fn transfers_of_several_clients_wait_under_overload_and_none_fails() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let workers = start_workers(cluster, &clock).await;
        assert_eq!(finish_transfers(&clients(cluster, &clock).0, workers).await, 0);
    });
}

#[test]
fn transfers_under_overload_have_known_outcomes_with_a_silent_leader_and_a_new_coordinator() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        let (kv, admin) = clients(cluster, &clock);
        let workers = start_workers(cluster, &clock).await;

        cluster.pause(NodeId(2), true);
        sleep(Duration::from_secs(3)).await;
        cluster.pause(NodeId(2), false);
        sleep(Duration::from_secs(3)).await;
        let first = leader_of(cluster, "a").1.group().id();
        admin.transfer_leader(first, None, None).await.unwrap();

        // The outage can leave those of a hot account too little time.
        assert!(finish_transfers(&kv, workers).await <= WORKERS / 20);
    });
}
