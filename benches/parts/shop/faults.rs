//! Sells a whole stock while nodes are killed and shards change, and checks that nothing was lost or oversold.

use std::time::Duration;

use futures::future::{join, join_all, try_join_all};
use quorate::client::kv::{ReadOptions, ScanOptions, WriteOptions};
use quorate::client::{Admin, Kv};
use quorate::types::{Key, KeyRange, number};
use tokio::time::{Instant, sleep};

use super::buyers::{STOCK, balance, buy_with_bounds};
use crate::Failed;
use crate::stores::cluster::{Cluster, timed};

/// The time between two faults.
const CALM: Duration = Duration::from_secs(1);
const MOVE_MAX: Duration = Duration::from_secs(60);

pub(super) async fn run(cluster: &mut Cluster, buyers: usize, items: i64) -> Result<(), Failed> {
    // Every second buyer runs out of money early.
    let credits: Vec<i64> =
        (0..buyers).map(|buyer| if buyer % 2 == 0 { items } else { items / buyers as i64 / 2 }).collect();
    let kv = Kv::new(cluster.sender());
    let put = |key: Key, number: i64| kv.put(key, number.to_string().into(), WriteOptions::default());
    put(STOCK.into(), items).await?;
    try_join_all(credits.iter().enumerate().map(|(buyer, credit)| put(balance(buyer), *credit))).await?;

    let (sales, faults) =
        join(join_all((0..buyers).map(|buyer| buy_all(&kv, buyer))), disturb(cluster)).await;
    let stock_after_faults = faults?;
    let page =
        ScanOptions { limit: Some(buyers as u64), ..ScanOptions::of(KeyRange::of_prefix(b"balance/")) };
    let balances = kv.page(page, None).await?.items.into_iter();
    let balances: Vec<i64> = balances.filter_map(|item| number::parse(&item.versioned.value)).collect();

    let (stock, lowest) = (stock(&kv).await?, balances.iter().copied().min().unwrap_or(0));
    let paid = credits.iter().sum::<i64>() - balances.iter().sum::<i64>();
    let orders = kv.count(KeyRange::of_prefix(b"order/"), ReadOptions::default()).await? as i64;
    let (acknowledged, failed) = sales.iter().fold((0, 0), |sum, one| (sum.0 + one.sold, sum.1 + one.failed));
    println!(
        "{items} items, {stock_after_faults} of them left after the last fault: {orders} orders, {paid} paid, \
         {acknowledged} acknowledged, {failed} failed; stock {stock}, lowest balance {lowest}"
    );

    if stock != 0 || lowest < 0 || orders != items || paid != items || acknowledged > items {
        return Err("the shop has not sold exactly its stock".into());
    }
    if stock_after_faults == 0 {
        return Err("the stock was sold out before the last fault; use more items".into());
    }
    Ok(())
}

#[derive(Default)]
struct Sales {
    sold: i64,
    failed: u64,
}

/// Buys until the stock or the balance is 0.
async fn buy_all(kv: &Kv, buyer: usize) -> Sales {
    let mut sales = Sales::default();
    loop {
        match kv.transact(|txn| buy_with_bounds(txn, buyer)).await {
            Ok(_) => sales.sold += 1,
            Err(error) if error.out_of_bounds().is_some() => return sales,
            Err(_) => sales.failed += 1,
        }
    }
}

async fn stock(kv: &Kv) -> Result<i64, Failed> {
    let found = kv.get(STOCK.into(), ReadOptions::default()).await?.found;
    Ok(found.and_then(|found| number::parse(&found.value)).ok_or("the stock is not a number")?)
}

/// Returns the stock that is left afterwards.
async fn disturb(cluster: &mut Cluster) -> Result<i64, Failed> {
    let (kv, admin) = (Kv::new(cluster.sender()), Admin::new(cluster.sender()));
    sleep(CALM).await;
    read_beside_buyers(cluster, &kv).await?;

    for node in 0..cluster.processes.count() {
        cluster.processes.kill(node)?;
        sleep(2 * CALM).await;
        cluster.processes.start(node)?;
        cluster.ready().await?;
        println!("stock after a kill of n{}: {}", node + 1, stock(&kv).await?);
        sleep(CALM).await;
    }

    timed(cluster.command(&["shard", "split", "--at", "balance/000100", "--timeout", "1m"])).await?;
    println!("stock after a split: {}", stock(&kv).await?);

    cluster.join(1).await?;
    let old = cluster.status(0).await?.member.id;
    let new = cluster.status(3).await?.member.id;
    let shards = cluster.overview().await?.shards.into_iter().map(|view| view.shard);
    let mut hot = shards.filter(|shard| shard.range.contains(STOCK.as_bytes()));
    let hot = hot.next().ok_or("the stock has no shard")?;
    println!("stock after a join: {}", stock(&kv).await?);

    admin.add_replica(hot.id, new, Some(MOVE_MAX)).await?;
    println!("stock after a copy: {}", stock(&kv).await?);
    let removed = hot.replica_on(old).ok_or("the first node has no replica")?;
    admin.remove_replica(hot.id, removed.id, Some(MOVE_MAX)).await?;
    stock(&kv).await
}

async fn read_beside_buyers(cluster: &Cluster, kv: &Kv) -> Result<(), Failed> {
    let began = Instant::now();
    let report = kv.transact(async |txn| {
        txn.put("report", txn.get(STOCK).await?.unwrap_or_default());
        Ok(())
    });
    report.await?;
    println!("a transaction that reads the stock and writes another key: {:.2?}", began.elapsed());

    let began = Instant::now();
    kv.count(KeyRange::ALL, ReadOptions::default()).await?;
    println!("a scan of all keys: {:.2?}", began.elapsed());

    let backups = tempfile::tempdir()?;
    let backup = cluster.command(&["backup", "create", &backups.path().to_string_lossy()]);
    println!("a backup: {:.2?}", timed(backup).await?);
    Ok(())
}
