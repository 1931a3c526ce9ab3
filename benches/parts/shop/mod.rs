//! A rush on one product: each sale lowers the stock and the buyer's balance, neither below 0, and stores an order.
//!
//! With Quorate, balances, orders and the stock are in three shards with different leaders, and all buyers share one client.

mod buyers;
mod faults;

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use quorate::types::{Key, NodeId};
use tokio::time::{Instant, sleep};

use self::buyers::{Buyers, Method};
use crate::Failed;
use crate::measure::turns::{Spread, Turns};
use crate::stores::Store;
use crate::stores::cluster::Setup;

/// More than a turn sells.
const PLENTY: i64 = 1_000_000_000;

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The etcd program; without it, etcd is left out
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Numbers of buyers; the first one is the base of the ratios
    #[arg(long, value_delimiter = ',', default_value = "1,256,1000")]
    buyers: Vec<usize>,
    /// Length of a turn; a buyer can only fail in one above its time limit of 10 s
    #[arg(long, default_value = "11s", value_parser = humantime::parse_duration)]
    turn: Duration,
    /// Instead, sell this many items to the last number of buyers through kills, a split and a move, and check the result
    #[arg(long, value_name = "ITEMS")]
    faults: Option<u32>,
    #[command(flatten)]
    turns: Turns,
}

/// What the buyers of a turn have done.
struct Turn {
    per_second: f64,
    failed: u64,
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    let mut quorate = start_shop(directory).await?;
    if let Some(items) = args.faults {
        let buyers = args.buyers.last().copied().unwrap_or(1);
        return faults::run(quorate.cluster_mut()?, buyers, items.into()).await;
    }

    let etcd = Store::maybe_start_etcd(args.etcd.as_deref(), directory, Setup::default().nodes).await?;
    let mut methods = vec![(&quorate, Method::Bounds), (&quorate, Method::Reads)];
    methods.extend(etcd.iter().map(|etcd| (etcd, Method::CompareAndSet)));
    let mut rows: Vec<_> =
        methods.iter().flat_map(|method| args.buyers.iter().map(move |count| (*method, *count))).collect();
    let results = args.turns.take(&mut rows, async |((store, method), count), _| {
        take_turn(store, *method, *count, args.turn).await
    });
    let results = results.await?;

    println!("| store | method | buyers | sales per second | ratio to the first number of buyers | failed |");
    println!("|{}", "---|".repeat(6));
    let rates = |turns: &[Turn]| -> Vec<f64> { turns.iter().map(|turn| turn.per_second).collect() };
    for (index, (((store, method), count), turns)) in rows.iter().zip(&results).enumerate() {
        let base = &results[index - index % args.buyers.len()];
        println!(
            "| {} | {method:?} | {count} | {:.0} | {} | {} |",
            store.name,
            Spread::of(rates(turns)).median,
            Spread::of_ratios(&rates(turns), &rates(base)),
            turns.iter().map(|turn| turn.failed).sum::<u64>(),
        );
    }
    Ok(())
}

async fn start_shop(directory: &Path) -> Result<Store, Failed> {
    let store = Store::start_quorate("Quorate", directory, &Setup::default()).await?;
    let cluster = store.cluster()?;
    cluster.set_paused(true).await?;
    cluster.split(["", "order/", buyers::STOCK].into_iter().map(Key::from)).await?;
    while cluster.leaders().await?.len() < 3 {
        sleep(Duration::from_millis(100)).await;
    }

    let wanted = cluster.leaders().await?.into_keys().zip((1..).map(NodeId)).collect();
    cluster.move_leaders(&wanted).await?;
    Ok(store)
}

async fn take_turn(store: &Store, method: Method, count: usize, turn: Duration) -> Result<Turn, Failed> {
    let buyers = Buyers::connect(store, method).await?;
    buyers.put(buyers::STOCK.into(), PLENTY).await?;
    try_join_all((0..count).map(|buyer| buyers.put(buyers::balance(buyer), PLENTY))).await?;
    store.wait_idle().await?;

    let (sold, failed, end) = (Cell::new(0), Cell::new(0), Instant::now() + turn);
    let buyer = async |buyer| {
        while Instant::now() < end {
            match buyers.buy(buyer).await {
                Ok(()) => sold.set(sold.get() + u32::from(Instant::now() < end)),
                Err(_) => failed.set(failed.get() + 1),
            }
        }
    };
    join_all((0..count).map(buyer)).await;
    Ok(Turn { per_second: f64::from(sold.get()) / turn.as_secs_f64(), failed: failed.get() })
}
