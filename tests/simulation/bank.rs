//! Clients that transfer money between accounts in several shards. Every read of all accounts must have the same sum, and
//! so must every scan and every copy at one timestamp.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::TryStreamExt as _;
use quorate::client::Kv;
use quorate::client::kv::{Outcome, ReadOptions, ScanOptions, WriteOptions};
use quorate::env::rng::Randomness;
use quorate::testkit::mix::Target;
use quorate::types::request::{Condition, Operation, Versioned};
use quorate::types::{Key, KeyRange, Timestamp};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::copies;

pub const ACCOUNTS: u64 = 8;
const BALANCE: u64 = 100;
const CLIENTS: usize = 8;
/// Mean pause of a client.
const PAUSE_MS: u64 = 80;
/// Mean pause between two scans.
const SCAN_PAUSE_MS: u64 = 200;

/// Running clients. Dropping it stops them.
pub struct Bank {
    clients: JoinSet<()>,
    found: Arc<Found>,
}

#[derive(Default)]
struct Found {
    transfers: AtomicU64,
    violations: Mutex<Vec<String>>,
}

/// Where to split, so that the accounts are in four shards.
pub fn borders() -> Vec<Key> {
    (1..4).map(|shard| account(shard * ACCOUNTS / 4)).collect()
}

pub fn accounts() -> Vec<Key> {
    (0..ACCOUNTS).map(account).collect()
}

pub fn account(number: u64) -> Key {
    format!("bank/{number}").into()
}

/// Removes the accounts from a copy of all keys. Returns the violation if their sum is wrong.
pub fn take_accounts(keys: &mut BTreeMap<Key, Versioned>) -> Option<String> {
    let found = accounts().iter().map(|account| keys.remove(account)).collect::<Vec<_>>();
    violation(&found)
}

/// All accounts are created together.
pub fn violation(found: &[Option<Versioned>]) -> Option<String> {
    let balances: Vec<Option<u64>> = found.iter().map(|found| found.as_ref().map(balance)).collect();
    let sum: u64 = balances.iter().flatten().sum();
    let is_right = sum == ACCOUNTS * BALANCE || balances.iter().all(Option::is_none);
    (!is_right).then(|| format!("the accounts have the sum {sum}: {balances:?}"))
}

fn balance(found: &Versioned) -> u64 {
    String::from_utf8_lossy(&found.value).parse().expect("only clients of the bank write accounts")
}

fn put(number: u64, balance: u64) -> Operation {
    Operation::Put { key: account(number), value: balance.to_string().into() }
}

impl Bank {
    /// Starts the clients.
    pub fn start(target: &Target) -> Bank {
        let (mut clients, found) = (JoinSet::new(), Arc::<Found>::default());
        for client in 0..CLIENTS {
            let kv = Kv::new(copies::sender(target, client % target.addresses.len()));
            clients.spawn(transfer(kv, Arc::clone(&found)));
        }
        clients.spawn(audit(Kv::new(copies::sender(target, 0)), Arc::clone(&found)));
        Bank { clients, found }
    }

    /// Number of acknowledged transfers.
    pub fn transfers(&self) -> u64 {
        self.found.transfers.load(Ordering::Relaxed)
    }

    /// Stops the clients and returns all wrong sums.
    pub async fn stop(mut self) -> Vec<String> {
        self.clients.shutdown().await;
        std::mem::take(&mut self.found.violations.lock().expect("nothing panics under this lock"))
    }
}

async fn transfer(kv: Kv, bank: Arc<Found>) {
    loop {
        sleep(Duration::from_millis(1 + Randomness.below(2 * PAUSE_MS))).await;
        let Ok(read) = kv.batch_get(accounts(), ReadOptions::default()).await else {
            continue;
        };
        if let Some(violation) = violation(&read.found) {
            bank.violations.lock().expect("nothing panics under this lock").push(violation);
        }
        let version = |number: u64| {
            let found = read.found[number as usize].as_ref();
            let version = found.map_or(Timestamp::ZERO, |found| found.version);
            Condition::Version { key: account(number), version }
        };
        let (from, to) = (Randomness.below(ACCOUNTS), Randomness.below(ACCOUNTS));
        let balances: Option<Vec<u64>> = read.found.iter().map(|found| found.as_ref().map(balance)).collect();
        let (conditions, operations) = match balances {
            None => {
                ((0..ACCOUNTS).map(version).collect(), (0..ACCOUNTS).map(|it| put(it, BALANCE)).collect())
            }
            Some(balances) if from != to => {
                let (least, most) = (balances[from as usize], balances[to as usize]);
                let amount = Randomness.below(least + 1);
                (vec![version(from), version(to)], vec![put(from, least - amount), put(to, most + amount)])
            }
            Some(_) => continue,
        };
        let written = kv.write(conditions, operations, WriteOptions::default()).await;
        if written.is_ok_and(|written| matches!(written.outcome, Outcome::Done { .. })) {
            bank.transfers.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// Scans all accounts: in one page or in several, in both directions, and with a limit that makes the node widen its search.
async fn audit(kv: Kv, bank: Arc<Found>) {
    loop {
        sleep(Duration::from_millis(1 + Randomness.below(2 * SCAN_PAUSE_MS))).await;
        let scan = ScanOptions {
            limit: (Randomness.below(2) == 0).then_some(1_000),
            reverse: Randomness.below(2) == 0,
            page_keys: if Randomness.below(2) == 0 { 5 } else { 1_000 },
            ..ScanOptions::of(KeyRange::of_prefix(b"bank/"))
        };
        let Ok(items) = kv.scan(scan).map_ok(|page| page.items).try_concat().await else {
            continue;
        };

        let mut found = items.into_iter().map(|item| (item.key, item.versioned)).collect();
        if let Some(violation) = take_accounts(&mut found) {
            bank.violations
                .lock()
                .expect("nothing panics under this lock")
                .push(format!("in a scan, {violation}"));
        }
    }
}
