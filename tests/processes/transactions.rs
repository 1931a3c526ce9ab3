//! Transfers between accounts in four shards, during a kill and a backup. The bank of the simulation has the other faults.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate::client::Kv;
use quorate::client::kv::{Outcome, ReadOptions, WriteOptions};
use quorate::env::rng::Randomness;
use quorate::error::Result;
use quorate::types::request::{Condition, Operation};
use quorate::types::{Key, Timestamp};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::support::{Rig, run, until};

const ACCOUNTS: u64 = 10;
const BALANCE: u64 = 1_000;
const CLIENTS: usize = 8;

fn account(number: u64) -> Key {
    format!("account/{number}").into()
}

fn put(number: u64, balance: u64) -> Operation {
    Operation::Put { key: account(number), value: balance.to_string().into() }
}

/// All accounts, read with one request. Their sum never changes.
async fn balances(kv: &Kv) -> Result<Vec<(Timestamp, u64)>> {
    let found = kv.batch_get((0..ACCOUNTS).map(account).collect(), ReadOptions::default()).await?.found;
    let found = found.into_iter().map(|found| {
        let found = found.unwrap();
        (found.version, std::str::from_utf8(&found.value).unwrap().parse().unwrap())
    });
    let found: Vec<(Timestamp, u64)> = found.collect();
    assert_eq!(found.iter().map(|(_, balance)| balance).sum::<u64>(), ACCOUNTS * BALANCE, "{found:?}");
    Ok(found)
}

/// Moves money between two accounts. If another client was faster, tries again.
async fn transfer(kv: &Kv) -> Result<()> {
    let (from, to) = (Randomness.below(ACCOUNTS), Randomness.below(ACCOUNTS));
    if from == to {
        return Ok(());
    }
    loop {
        let found = balances(kv).await?;
        let version = |number: u64| {
            let version = found[number as usize].0;
            Condition::Version { key: account(number), version }
        };
        let (least, most) = (found[from as usize].1, found[to as usize].1);
        let amount = Randomness.below(least + 1);
        let operations = vec![put(from, least - amount), put(to, most + amount)];
        let conditions = vec![version(from), version(to)];
        let written = kv.write(conditions, operations, WriteOptions::default()).await?;
        if matches!(written.outcome, Outcome::Done { .. }) {
            return Ok(());
        }
    }
}

async fn transfer_until(kv: Kv, stop: CancellationToken, transfers: Arc<AtomicU64>) {
    while !stop.is_cancelled() {
        if transfer(&kv).await.is_ok() {
            transfers.fetch_add(1, Ordering::Relaxed);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transfers_between_shards_keep_the_sum_after_a_kill_and_in_a_backup() {
    let mut rig = Rig::start(&[]).await;
    let nodes = &rig.endpoints();
    let kv = Kv::new(rig.client(&[0, 1, 2]));
    run(nodes, "shard split --at account/3 --at account/5 --at account/8 --timeout 60s").await;
    let accounts = (0..ACCOUNTS).map(|number| put(number, BALANCE)).collect();
    kv.write(Vec::new(), accounts, WriteOptions::default()).await.unwrap();

    let stop = CancellationToken::new();
    let transfers = Arc::new(AtomicU64::new(0));
    let clients: JoinSet<()> =
        (0..CLIENTS).map(|_| transfer_until(kv.clone(), stop.clone(), Arc::clone(&transfers))).collect();
    let wait_transfers = async || {
        let goal = transfers.load(Ordering::Relaxed) + 20;
        until("further transfers succeed", async || transfers.load(Ordering::Relaxed) >= goal).await;
    };

    wait_transfers().await;
    let leader = rig.leader().await;
    rig.processes.kill(leader).unwrap();
    wait_transfers().await;
    rig.processes.start(leader).unwrap();
    rig.ready(&[0, 1, 2]).await;

    let backups = tempfile::tempdir().unwrap();
    run(nodes, &format!("backup create {}", backups.path().display())).await;
    stop.cancel();
    clients.join_all().await;
    balances(&kv).await.unwrap();

    run(nodes, "delete --prefix account/").await;
    run(nodes, &format!("restore {}", backups.path().display())).await;
    balances(&kv).await.unwrap();
}
