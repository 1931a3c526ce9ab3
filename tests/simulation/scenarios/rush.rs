//! Many buyers of one product, with balances, orders and the stock in three shards, in simulated time.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use futures::future::join_all;
use quorate::client::kv::{ReadOptions, ScanOptions, WriteOptions};
use quorate::client::transaction::{FunctionError, TransactionError};
use quorate::client::{Bounds, Kv, Transaction};
use quorate::types::request::Operation;
use quorate::types::{Key, KeyRange, Ttl, number};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::contention::{leader_of, slow_down, three_shards};
use crate::levels::simulated;
use crate::simulation::cluster::Cluster;
use crate::time_limits::clients;

const STOCK: &str = "z/stock";

async fn put(kv: &Kv, key: &'static str, number: i64) {
    kv.put(key.into(), number.to_string().into(), WriteOptions::default()).await.unwrap();
}

async fn number_of(kv: &Kv, key: &'static str) -> i64 {
    let found = kv.get(key.into(), ReadOptions::default()).await.unwrap().found;
    found.map_or(0, |found| number::parse(&found.value).unwrap())
}

/// Returns when other tasks have changed a number by ten.
async fn wait_for_additions(kv: &Kv, key: &'static str) {
    let before = number_of(kv, key).await;
    let deadline = Instant::now() + Duration::from_secs(10);
    while number_of(kv, key).await.abs_diff(before) < 10 {
        assert!(Instant::now() < deadline, "no task adds to {key}");
        sleep(Duration::from_millis(20)).await;
    }
}

/// The stock is the last key in their order, so the transaction must move it to the front.
async fn buy(txn: Transaction, buyer: usize, reads: bool) -> Result<(), FunctionError> {
    if reads {
        txn.get(STOCK).await?;
    }
    txn.add_within(STOCK, -1, Bounds::at_least(0))?;
    txn.add(format!("a/spent/{buyer}"), 1)?;
    txn.put(format!("m/order/{buyer}"), "paid");
    Ok(())
}

/// The time of each sale while so many buyers buy three times.
async fn time_of_sale(kv: &Kv, buyers: usize, reads: bool) -> Duration {
    put(kv, STOCK, 3 * buyers as i64).await;
    let began = Instant::now();
    let buyer = async |buyer| {
        for _ in 0..3 {
            kv.transact(|txn| buy(txn, buyer, reads)).await.unwrap();
        }
    };
    join_all((0..buyers).map(buyer)).await;
    let took = began.elapsed();

    let refused = kv.transact(|txn| buy(txn, 0, reads)).await.unwrap_err();
    assert_eq!(refused.out_of_bounds(), Some(&Key::from(STOCK)), "{refused}");
    assert_eq!(number_of(kv, STOCK).await, 0);
    took / (3 * buyers as u32)
}

#[test]
fn buyers_with_bounds_do_not_wait_for_each_other_and_those_who_read_take_turns() {
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        let (alone, crowd) = (time_of_sale(&kv, 1, false).await, time_of_sale(&kv, 50, false).await);
        assert!(crowd * 10 < alone, "with bounds: {crowd:?} in a crowd, {alone:?} alone");
        let (alone, crowd) = (time_of_sale(&kv, 1, true).await, time_of_sale(&kv, 100, true).await);
        assert!(crowd < alone * 2, "with reads: {crowd:?} in a crowd, {alone:?} alone");
    });
}

#[test]
fn readers_of_the_hot_key_complete_during_a_rush() {
    // The stock is alone, in the commit, and in another shard.
    for first in [None, Some(STOCK), Some("a/first")] {
        simulated(async |cluster| {
            let clock = three_shards(cluster).await;
            let ((buying, _), (reading, _)) = (clients(cluster, &clock), clients(cluster, &clock));
            slow_down(cluster, 2);
            let mut buyers: JoinSet<()> =
                (0..12).map(|buyer| add_for_ever(buying.clone(), buyer, first)).collect();

            for changed in [STOCK, "m/report"] {
                wait_for_additions(&reading, STOCK).await;
                let copied = reading.transact(async |txn| {
                    txn.put(changed, txn.get(STOCK).await?.unwrap_or_default());
                    Ok(())
                });
                assert!(
                    copied.await.is_ok(),
                    "a transaction that reads the hot key starves: {first:?}, {changed}"
                );
            }
            reading.count(KeyRange::ALL, ReadOptions::default()).await.unwrap();
            assert!(buyers.try_join_next().is_none(), "a buyer has failed");
        });
    }
}

/// Three keys that each buyer adds to, each in any of the three shards.
fn all_hot_keys() -> impl Iterator<Item = [&'static str; 3]> {
    const KEYS: [[&str; 3]; 3] = [["a/1", "m/1", "z/1"], ["a/2", "m/2", "z/2"], ["a/3", "m/3", "z/3"]];
    (0..27).map(|layout| [KEYS[0][layout / 9], KEYS[1][layout / 3 % 3], KEYS[2][layout % 3]])
}

/// Returns the buyers, and a client for transactions.
async fn begin_rush(cluster: &Cluster, keys: [&'static str; 3]) -> (JoinSet<()>, Kv) {
    let clock = three_shards(cluster).await;
    let ((buying, _), (reading, _)) = (clients(cluster, &clock), clients(cluster, &clock));
    slow_down(cluster, 2);
    let buy = |kv: Kv| async move {
        loop {
            let additions = keys.map(|key| Operation::Add { key: key.into(), amount: 1 });
            kv.write(Vec::new(), additions.into(), WriteOptions::default()).await.unwrap();
        }
    };
    ((0..8).map(|_| buy(buying.clone())).collect(), reading)
}

#[test]
fn a_transaction_that_reads_hot_keys_has_its_true_result_in_few_runs_wherever_they_are() {
    for keys in all_hot_keys() {
        simulated(async |cluster| {
            let (mut buyers, kv) = begin_rush(cluster, keys).await;
            for (read, changed, amount) in [
                (&keys[2..], "b/report", 1),
                (&keys[1..], "n/report", 1),
                (&keys[..], "b/empty", -1),
                (&keys[..1], "y/empty", -1),
            ] {
                wait_for_additions(&kv, keys[2]).await;
                let runs = AtomicU32::new(0);
                let ended = kv.transact(async |txn| {
                    runs.fetch_add(1, Ordering::Relaxed);
                    txn.get_many(read.to_vec()).await?;
                    txn.add_within(changed, amount, Bounds::at_least(0))
                });
                let refused = ended.await.err().map(|error| error.out_of_bounds().cloned());
                assert_eq!(refused, (amount < 0).then(|| Some(changed.into())), "{keys:?}, {read:?}");
                assert!(runs.load(Ordering::Relaxed) <= 4, "{runs:?} runs: {keys:?}, {read:?}");
            }
            assert!(buyers.try_join_next().is_none(), "a buyer has failed");
        });
    }
}

#[test]
fn a_transaction_that_only_reads_delays_writes_no_longer_than_it_runs() {
    let keys = ["a/1", "a/2", "z/3"];
    simulated(async |cluster| {
        let (_buyers, kv) = begin_rush(cluster, keys).await;
        wait_for_additions(&kv, keys[0]).await;
        let runs = AtomicU32::new(0);
        let read = kv.transact(async |txn| {
            runs.fetch_add(1, Ordering::Relaxed);
            txn.get(keys[0]).await?;
            sleep(Duration::from_millis(40)).await;
            Ok(txn.get(keys[1]).await?)
        });
        read.await.unwrap();

        assert!(runs.into_inner() > 2, "no run has delayed writes");
        assert!(!leader_of(cluster, keys[0]).1.has_delays());
    });
}

#[test]
fn a_transaction_that_scans_many_hot_keys_needs_few_runs() {
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        let add = |kv: Kv, number: usize| async move {
            loop {
                kv.add(format!("a/{number}").into(), 1, WriteOptions::default()).await.unwrap();
            }
        };
        let _adding: JoinSet<()> = (0..12).map(|number| add(kv.clone(), number)).collect();
        wait_for_additions(&kv, "a/11").await;

        let runs = AtomicU32::new(0);
        let counted = kv.transact(async |txn| {
            runs.fetch_add(1, Ordering::Relaxed);
            txn.put(
                "m/report",
                txn.scan(ScanOptions::of(KeyRange::of_prefix(b"a/"))).await?.len().to_string(),
            );
            Ok(())
        });
        counted.await.unwrap();
        assert!(runs.into_inner() <= 4, "each run delays only a few keys");
    });
}

async fn add_for_ever(kv: Kv, buyer: usize, first: Option<&'static str>) {
    let add = |txn: Transaction| async move {
        if let Some(first) = first {
            txn.add(first, 1)?;
            txn.put(format!("m/order/{buyer}"), "paid");
        }
        Ok(txn.add(STOCK, 1)?)
    };
    loop {
        kv.transact(add).await.unwrap();
    }
}

#[test]
fn a_buyer_who_could_always_pay_is_not_refused() {
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        put(&kv, "a/price", 10).await;
        put(&kv, "z/balance", 10).await;

        // The prepare of the balance fails before the commit can check the price.
        let is_first_run = AtomicBool::new(true);
        let paid = kv.transact(async |txn| {
            let price = number::parse(&txn.get("a/price").await?.unwrap()).unwrap();
            if is_first_run.swap(false, Ordering::Relaxed) {
                put(&kv, "a/price", 4).await;
                put(&kv, "z/balance", 5).await;
            }
            txn.add("a/sold", 1)?;
            txn.add_within("z/balance", -price, Bounds::at_least(0))
        });
        assert!(paid.await.is_ok(), "the buyer is refused");
        assert_eq!(number_of(&kv, "z/balance").await, 1);
    });
}

#[test]
fn a_bound_limits_each_sum_of_a_transaction() {
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        let fails = async |function: fn(&Transaction) -> Result<(), FunctionError>| {
            put(&kv, STOCK, 1).await;
            let ended: Result<_, TransactionError> = kv.transact(async |txn| function(&txn)).await;
            ended.is_err_and(|error| error.out_of_bounds().is_some())
        };
        fn take(txn: &Transaction, amount: i64) -> Result<(), FunctionError> {
            txn.add_within(STOCK, -amount, Bounds::at_least(0))
        }

        assert!(fails(|txn| take(txn, 1).and(take(txn, 1))).await, "earlier additions count");
        assert!(fails(|txn| take(txn, 2).and(take(txn, -2))).await, "also if they cancel out");
        assert!(!fails(|txn| take(txn, -2).and(take(txn, 3))).await);
        assert!(fails(|txn| take(txn, 2).map(|()| txn.put(STOCK, "9"))).await, "a later put keeps the bound");
        assert!(
            !fails(|txn| {
                txn.put(STOCK, "9");
                take(txn, 9)
            })
            .await
        );
        assert!(
            fails(|txn| {
                txn.delete(STOCK);
                take(txn, 1)
            })
            .await
        );
    });
}

#[test]
fn a_bound_does_not_hide_a_new_key_from_a_scan() {
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        let is_first_run = AtomicBool::new(true);
        let seen = kv.transact(async |txn| {
            let seen = txn.scan(ScanOptions::of(KeyRange::of_prefix(b"z/"))).await?.len();
            if is_first_run.swap(false, Ordering::Relaxed) {
                put(&kv, STOCK, 1).await;
            }
            txn.add_within(STOCK, 1, Bounds::at_most(9)).map(|()| seen)
        });
        assert_eq!(seen.await.unwrap().returned, 1);
    });
}

#[test]
fn a_bound_sees_an_expired_counter_as_absent() {
    simulated(async |cluster| {
        let (kv, _) = clients(cluster, &three_shards(cluster).await);
        let add = async |amount| {
            let ttl = Ttl::from_seconds(1);
            kv.add_within("z/credit".into(), amount, Bounds::at_least(0), ttl, WriteOptions::default())
                .await
                .unwrap()
        };

        // Each addition changes the version, so the key is never deleted.
        add(1_000).await.unwrap();
        let mut taken = 0;
        while let Some(added) = add(-1).await {
            assert!(added.number >= 0, "the counter has begun again below its bound");
            taken += 1;
            sleep(Duration::from_millis(50)).await;
        }
        assert!(taken <= 40, "{taken}");
    });
}
