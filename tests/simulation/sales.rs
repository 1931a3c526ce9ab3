//! Clients that move amounts between two numbers in different shards, with additions that have bounds and need no read. The
//! numbers must stay within the bounds and keep the sum 0, and a transaction may be refused only if it would pass a bound.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate::client::transaction::{FunctionError, TransactionError};
use quorate::client::{Bounds, Kv, Transaction};
use quorate::env::rng::Randomness;
use quorate::env::sync::Locked;
use quorate::error::Effect;
use quorate::testkit::mix::Target;
use quorate::types::request::Versioned;
use quorate::types::{Key, Timestamp, number};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::copies;

/// In the shards of the bank, which are split and merged.
const STOCK: Key = Key::from_static(b"bank/1/stock");
const SOLD: Key = Key::from_static(b"bank/7/sold");
/// Neither number is further from 0.
const LIMIT: i64 = 3;
/// They share one client, and with it the lines of transactions.
const TASKS: usize = 3;
/// Mean pause of a task.
const PAUSE_MS: u64 = 300;

/// Running clients. Dropping it stops them.
pub struct Sales {
    _tasks: JoinSet<()>,
    record: Arc<Mutex<Record>>,
}

#[derive(Default)]
struct Record {
    /// By version, with the new numbers of [`STOCK`] and [`SOLD`].
    committed: BTreeMap<Timestamp, (Sale, [i64; 2])>,
    refused: Vec<Sale>,
    /// When the transactions began that may have committed without an answer, those in progress too.
    unanswered: Vec<Instant>,
}

#[derive(Clone, Copy)]
struct Sale {
    /// What it adds to [`STOCK`].
    amount: i64,
    began: Instant,
    ended: Instant,
}

impl Sales {
    pub fn start(target: &Target) -> Sales {
        let (kv, record) = (Kv::new(copies::sender(target, 0)), Arc::<Mutex<Record>>::default());
        Sales { _tasks: (0..TASKS).map(|_| sell(kv.clone(), Arc::clone(&record))).collect(), record }
    }

    /// Stops the clients and returns all results that are not possible.
    pub fn stop(self) -> Vec<String> {
        let record = self.record.locked();
        let committed = record.committed.values().filter_map(|(_, numbers)| violation(*numbers));
        let refused = record.refused.iter().filter(|sale| !record.justifies_refusal(sale));
        let refused = refused
            .map(|sale| format!("an addition of {} to the stock was refused within its bounds", sale.amount));
        committed.chain(refused).collect()
    }
}

impl Record {
    /// Whether the stock may have had a number during the sale from which it would pass a bound.
    fn justifies_refusal(&self, refused: &Sale) -> bool {
        if self.unanswered.iter().any(|began| *began <= refused.ended) {
            return true;
        }

        let would_pass = |stock: i64| (stock + refused.amount).abs() > LIMIT;
        for (sale, [stock, _]) in self.committed.values().rev() {
            if sale.began <= refused.ended && would_pass(*stock) {
                return true;
            }
            if sale.ended < refused.began {
                return false;
            }
        }
        would_pass(0)
    }
}

/// Removes both numbers from a copy of all keys. Returns the violation if they are wrong.
pub fn take_numbers(keys: &mut BTreeMap<Key, Versioned>) -> Option<String> {
    let number_of = |found: Versioned| number::parse(&found.value).expect("only additions write the key");
    violation([STOCK, SOLD].map(|key| keys.remove(&key).map_or(0, number_of)))
}

fn violation([stock, sold]: [i64; 2]) -> Option<String> {
    let is_right = stock.abs() <= LIMIT && stock + sold == 0;
    (!is_right).then(|| format!("the stock is out of bounds or lost: {stock} in stock, {sold} sold"))
}

async fn sell(kv: Kv, record: Arc<Mutex<Record>>) {
    loop {
        sleep(Duration::from_millis(1 + Randomness.below(2 * PAUSE_MS))).await;
        let amount = [-2, -1, 1, 2][Randomness.below(4) as usize];
        let began = Instant::now();
        record.locked().unanswered.push(began);

        let result = kv.transact(|txn| transfer(txn, amount)).await;
        let sale = Sale { amount, began, ended: Instant::now() };
        let mut record = record.locked();
        match result {
            Ok(done) => {
                record.committed.insert(done.version, (sale, [STOCK, SOLD].map(|key| done.numbers[&key])));
            }
            Err(error) if error.out_of_bounds().is_some() => record.refused.push(sale),
            Err(TransactionError::Request(error)) if error.effect() == Effect::None => {}
            Err(_) => continue,
        }
        let own = record.unanswered.iter().position(|at| *at == began).expect("it was added above");
        record.unanswered.swap_remove(own);
    }
}

/// Either key can be the first one, have the bounds, or be read. So a commit or a prepare checks them.
async fn transfer(txn: Transaction, amount: i64) -> Result<(), FunctionError> {
    let mut additions = [(STOCK, amount), (SOLD, -amount)];
    additions.rotate_left(Randomness.below(2) as usize);
    if Randomness.below(4) == 0 {
        txn.get(&additions[0].0).await?;
    }

    let bounded = Randomness.below(2);
    for (index, (key, amount)) in (0..).zip(additions) {
        let bounds =
            if index == bounded { Bounds::new(Some(-LIMIT), Some(LIMIT)) } else { Bounds::default() };
        txn.add_within(key, amount, bounds)?;
    }
    Ok(())
}
