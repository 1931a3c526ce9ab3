//! Many requests of one client at a shard without a majority, or at a node that has no rate budget for them.

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::*;

fn lost() -> Fault {
    let (reason, retry_after) = ("no majority".to_owned(), Duration::from_secs(1));
    Fault::Refuse(Error::Unavailable { what: "s1".into(), reason, retry_after })
}

/// Starts a hundred puts per second, of the keys `b` and `d`.
async fn send_for(seconds: u64, kv: &Kv, puts: &mut JoinSet<Result<RequestId, Error>>) {
    for key in ["b", "d"].repeat(50 * seconds as usize) {
        let kv = kv.clone();
        puts.spawn(async move { put(&kv, key).await });
        sleep(Duration::from_millis(10)).await;
    }
}

fn writes(cluster: &Cluster) -> usize {
    cluster.take_calls().matches("write").count()
}

#[tokio::test(start_paused = true)]
async fn new_requests_for_a_lost_shard_wait_behind_the_others_and_fail_without_an_effect() {
    let cluster = Cluster::new();
    cluster.state().every_write = Some(lost());
    let (kv, mut puts) = (all(&cluster), JoinSet::new());
    send_for(2, &kv, &mut puts).await;
    cluster.take_calls();
    send_for(20, &kv, &mut puts).await;
    assert!((15..=20).contains(&writes(&cluster)), "one attempt after each pause");

    let started = Instant::now();
    assert_eq!((get(&kv, "a").await, get(&kv, "e").await), (Ok(None), Ok(None)));
    assert_eq!(started.elapsed(), Duration::ZERO, "these keys may belong to other shards");
    for result in puts.join_all().await {
        assert!(matches!(result, Err(Error::Unavailable { .. })), "{result:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn waiting_requests_find_the_only_node_that_reaches_a_majority_again() {
    for connected in 1..=3 {
        let cluster = Cluster::new();
        cluster.state().every_write = Some(lost());
        let (kv, mut puts) = (all(&cluster), JoinSet::new());
        send_for(15, &kv, &mut puts).await;
        cluster.state().every_write = None;
        cluster.state().leader = Some(connected);
        for node in (1..=3).filter(|node| *node != connected) {
            (0..2_000).for_each(|_| cluster.fault(node, lost()));
        }
        let mut later = JoinSet::new();
        send_for(4, &kv, &mut later).await;
        assert!(cluster.state().versions.len() > 1_000, "n{connected}: the line has moved");
        assert!(later.join_all().await.iter().all(Result::is_ok), "n{connected}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_node_without_rate_budget_gets_a_quarter_of_the_new_requests() {
    let cluster = Cluster::new();
    let full = Error::Overloaded { queue: "floods".into(), retry_after: Duration::from_secs(5) };
    cluster.state().every_write = Some(Fault::Refuse(full));
    let (kv, mut puts) = (all(&cluster), JoinSet::new());
    send_for(2, &kv, &mut puts).await;
    cluster.take_calls();
    send_for(20, &kv, &mut puts).await;
    assert!((500..=505).contains(&writes(&cluster)));

    cluster.state().every_write = None;
    let mut later = JoinSet::new();
    send_for(6, &kv, &mut later).await;
    assert!(later.join_all().await.iter().all(Result::is_ok));
}
