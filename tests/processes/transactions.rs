//! Transfers between accounts in four shards, while nodes are killed, and shards are merged and moved.

#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate::client::kv::{Outcome, ReadOptions, WriteOptions};
use quorate::client::{Admin, Kv};
use quorate::env::rng::Randomness;
use quorate::error::Result;
use quorate::testkit::processes::TOKEN;
use quorate::types::request::{Condition, Operation};
use quorate::types::{Key, ShardId, Timestamp};
use tokio::time::{Instant, sleep};

use crate::support::{READY, Rig, run, try_run, until};

const ACCOUNTS: u64 = 10;
const BALANCE: u64 = 1_000;
const CLIENTS: usize = 8;

fn account(number: u64) -> Key {
    format!("account/{number}").into()
}

fn put(number: u64, balance: u64) -> Operation {
    Operation::Put { key: account(number), value: balance.to_string().into() }
}

/// Soon after a split, the list may lack a half.
async fn shard_of(admin: &Admin, key: &Key) -> ShardId {
    loop {
        let shards = admin.shards(READY).await.unwrap();
        if let Some(known) = shards.iter().find(|known| known.shard.range.contains(key)) {
            return known.shard.id;
        }
        sleep(Duration::from_millis(50)).await;
    }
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

#[derive(Default)]
struct Seen {
    stop: AtomicBool,
    transfers: AtomicU64,
    slowest: Mutex<Duration>,
}

impl Seen {
    fn take_slowest(&self) -> Duration {
        std::mem::take(&mut self.slowest.lock().unwrap())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn transfers_between_shards_keep_the_sum_while_nodes_are_killed() {
    let mut rig = Rig::start(&[]).await;
    let client = || rig.client(&[0, 1, 2]);
    let (kv, admin) = (Kv::new(client()), Admin::new(client()));
    let open = || (0..ACCOUNTS).map(|number| put(number, BALANCE)).collect::<Vec<_>>();
    kv.write(Vec::new(), open(), WriteOptions::default()).await.unwrap();
    for at in [3, 5, 8].map(account) {
        let shard = shard_of(&admin, &at).await;
        admin.split_shard(shard, at, None).await.unwrap();
    }
    kv.write(Vec::new(), open(), WriteOptions::default()).await.unwrap();
    let seen = Arc::<Seen>::default();
    let clients: Vec<_> = (0..CLIENTS)
        .map(|_| {
            let (kv, seen) = (Kv::new(client()), Arc::clone(&seen));
            tokio::spawn(async move {
                while !seen.stop.load(Ordering::Relaxed) {
                    let begun = Instant::now();
                    if transfer(&kv).await.is_ok() {
                        seen.transfers.fetch_add(1, Ordering::Relaxed);
                    }
                    let mut slowest = seen.slowest.lock().unwrap();
                    *slowest = slowest.max(begun.elapsed());
                }
            })
        })
        .collect();
    sleep(Duration::from_secs(4)).await;
    println!("without faults: {:?}, slowest {:?}", seen.transfers, seen.take_slowest());
    for victim in [0, 1, 2] {
        rig.processes.kill(victim).unwrap();
        let killed = Instant::now();
        // Every account can be changed again. `time_limits` checks how soon.
        for number in 0..ACCOUNTS {
            let same = vec![Condition::Exists { key: account(number) }];
            let note = Operation::Put { key: format!("account/{number}/note").into(), value: "1".into() };
            kv.write(same, vec![note], WriteOptions::default()).await.unwrap();
        }
        println!("{victim} killed: all keys free after {:?}", killed.elapsed());
        rig.processes.start(victim).unwrap();
        rig.ready(&[0, 1, 2]).await;
        println!("after the restart: {:?}, slowest {:?}", seen.transfers, seen.take_slowest());
    }
    let (nodes, backups) = (&rig.endpoints(), tempfile::tempdir().unwrap());
    let (first, last) = (shard_of(&admin, &account(0)).await, shard_of(&admin, &account(9)).await);
    // Before a node is added, since both shards must be on the same nodes. Refused while placement changes one.
    until("two shards are merged", async || {
        let _ = try_run(nodes, &format!("shard merge {first}")).await;
        shard_of(&admin, &account(3)).await == first
    })
    .await;
    run(nodes, "placement pause").await;
    let added = rig.add(TOKEN);
    rig.processes.start(added).unwrap();
    rig.ready(&[added]).await;
    run(nodes, &format!("backup create {}", backups.path().display())).await;
    run(nodes, &format!("shard add-replica {last} --node n4")).await;
    run(nodes, &format!("shard remove-replica {last} --node n1")).await;
    run(nodes, "placement resume").await;
    println!("during a merge, a backup and a move: {:?}, slowest {:?}", seen.transfers, seen.take_slowest());
    seen.stop.store(true, Ordering::Relaxed);
    for client in clients {
        client.await.unwrap();
    }
    balances(&kv).await.unwrap();
    run(nodes, "delete --prefix account/").await;
    run(nodes, &format!("restore {}", backups.path().display())).await;
    balances(&kv).await.unwrap();
    assert!(seen.transfers.load(Ordering::Relaxed) > 20);
}
