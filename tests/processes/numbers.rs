//! Adding to numbers in a cluster.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use crate::support::Rig;

use futures::future::try_join_all;
use quorate::client::kv::{ReadOptions, WriteOptions};
use quorate::client::{Bounds, Kv};
use quorate::error::Error;
use quorate::types::Ttl;

#[tokio::test(flavor = "multi_thread")]
async fn every_addition_counts_once_and_a_repeated_one_gets_its_number_again() {
    let rig = Rig::start(&[]).await;
    let clients = [0, 1, 2].map(|node| Kv::connect(&rig.processes.client_address(node)).unwrap());
    let add = |client: usize| clients[client].add("visits".into(), 2, WriteOptions::default());
    let added = try_join_all((0..60).map(|number| add(number % 3))).await.unwrap();
    let mut numbers: Vec<i64> = added.iter().map(|added| added.number).collect();
    numbers.sort();
    assert_eq!(numbers, (1..=60).map(|count| 2 * count).collect::<Vec<i64>>());
    for (number, first) in added.iter().enumerate().step_by(7) {
        let again = WriteOptions { id: Some(first.id), deadline: None };
        assert_eq!(clients[number % 3].add("visits".into(), 2, again).await.as_ref(), Ok(first));
    }
    let found = clients[0].get("visits".into(), ReadOptions::default()).await.unwrap().found.unwrap();
    assert_eq!(found.value, "120");
    let overflow = clients[1].add("visits".into(), i64::MAX, WriteOptions::default()).await;
    assert!(matches!(overflow, Err(Error::NoSum { .. })), "{overflow:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_commits_the_counter_that_it_has_seen_at_the_end_of_its_time() {
    let rig = Rig::start_nodes(1, &[]).await;
    let kv = Kv::new(rig.client(&[0]));
    let [second, hour] = [1, 3_600].map(|seconds| Ttl::from_seconds(seconds).unwrap());
    kv.add_with_ttl("hits".into(), 5, second, WriteOptions::default()).await.unwrap();
    // The counter ends with the second of the clock, which is before the leader deletes it.
    tokio::time::sleep(Duration::from_secs(1)).await;

    let counted = kv.transact(async |txn| {
        txn.add_with_ttl("hits", 1, hour, Bounds::default())?;
        Ok(txn.get("hits").await?)
    });
    let counted = counted.await.unwrap();
    assert_eq!(counted.returned.unwrap(), "1");
    assert_eq!(Vec::from_iter(counted.numbers.into_values()), [1]);
}
