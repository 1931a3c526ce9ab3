//! Far more writes to several shards than the nodes can serve, in simulated time.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate::client::Kv;
use quorate::client::kv::WriteOptions;
use quorate::types::request::Operation;
use quorate::types::{KeyRange, NodeId};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::contention::{leader_of, three_shards};
use crate::levels::simulated;
use crate::time_limits::{clients, let_lead};

const CLIENT_COUNT: usize = 400;
/// Simulated work takes no time, so a narrow link stands for a busy processor.
const BYTES_PER_SECOND: u64 = 10_000;
const MEASURED_S: u64 = 6;

async fn write_for_ever(kv: Kv, client: usize, done: Arc<AtomicU64>) {
    for round in 0.. {
        let put =
            |prefix| Operation::Put { key: format!("{prefix}/{client}/{round}").into(), value: "1".into() };
        kv.write(Vec::new(), ["a", "z"].map(put).into(), WriteOptions::default()).await.unwrap();
        done.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn a_crowd_of_crossing_writes_waits_and_causes_no_further_work() {
    simulated(async |cluster| {
        let (kv, admin) = clients(cluster, &three_shards(cluster).await);
        let_lead(cluster, &admin, "a", NodeId(1)).await;
        let_lead(cluster, &admin, "z", NodeId(2)).await;
        let narrow = cluster.ids().into_iter().map(|node| (node, BYTES_PER_SECOND)).collect();
        cluster.net.change(|links| links.narrow = narrow);

        let done = Arc::new(AtomicU64::new(0));
        let mut writers = JoinSet::new();
        for client in 0..CLIENT_COUNT {
            writers.spawn(write_for_ever(kv.clone(), client, Arc::clone(&done)));
            sleep(Duration::from_millis(5)).await;
        }
        sleep(Duration::from_secs(4)).await;

        let done_before = done.load(Ordering::Relaxed);
        let questions_before = cluster.net.attempt_questions();
        let mut intents_max = 0;
        for _ in 0..10 * MEASURED_S {
            sleep(Duration::from_millis(100)).await;
            let row = leader_of(cluster, "z").1.reader().row();
            intents_max = intents_max.max(row.undecided.intents(&KeyRange::ALL).count());
        }

        let writes = (done.load(Ordering::Relaxed) - done_before) / MEASURED_S;
        let questions = (cluster.net.attempt_questions() - questions_before) / MEASURED_S;
        let figures = format!("{writes} writes/s, {questions} questions/s, at most {intents_max} intents");
        println!("{figures}");
        assert!(intents_max < CLIENT_COUNT / 2, "all waiting writes have begun: {figures}");
        assert!(questions <= 10, "questions about intents grow with the load: {figures}");
        assert!(writers.try_join_next().is_none() && writes >= 80, "writes fail or are slow: {figures}");
    });
}
