//! Clients that book and cancel seats in transactions that scan. At most three seats may be booked. Each client inserts only
//! its own key, so only the condition on the range prevents a fourth booking.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate::client::kv::ScanOptions;
use quorate::client::transaction::FunctionError;
use quorate::client::{Kv, Transaction};
use quorate::env::rng::Randomness;
use quorate::env::sync::Locked;
use quorate::testkit::mix::Target;
use quorate::testkit::observed::show;
use quorate::types::{Key, KeyRange, Timestamp};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::copies;

/// Before the keys of all other clients, so that a split here does not change which of their shards are neighbors.
const PREFIX: &[u8] = b"arena/seat/";
/// Number of clients that book, each with its own seat. One further client only reads.
pub const SEATS: u64 = 6;
const BOOKED_MAX: usize = 3;
/// Mean pause of a client.
const PAUSE_MS: u64 = 300;

/// Running clients. Dropping it stops them.
pub struct Seats {
    clients: JoinSet<()>,
    found: Arc<Mutex<Found>>,
}

#[derive(Default)]
struct Found {
    /// When the last useful transaction of each client began: one with a change, or any of the reader.
    progressed: BTreeMap<u64, Instant>,
    last_errors: BTreeMap<u64, String>,
    violations: Vec<String>,
}

pub fn seat(number: u64) -> Key {
    [PREFIX, number.to_string().as_bytes()].concat().into()
}

/// Removes the seats from a copy of all keys. Returns the violation if too many are booked.
pub fn take_seats<V>(keys: &mut BTreeMap<Key, V>) -> Option<String> {
    let found = violation(keys.keys());
    keys.retain(|key, _| !key.starts_with(PREFIX));
    found
}

/// Ignores keys that are no seats.
pub fn violation<'a>(keys: impl Iterator<Item = &'a Key>) -> Option<String> {
    let booked: Vec<String> = keys.filter(|key| key.starts_with(PREFIX)).map(show).collect();
    (booked.len() > BOOKED_MAX).then(|| format!("{} seats are booked: {}", booked.len(), booked.join(", ")))
}

impl Seats {
    /// Starts the clients.
    pub fn start(target: &Target) -> Seats {
        let (mut clients, found) = (JoinSet::new(), Arc::<Mutex<Found>>::default());
        for client in 0..=SEATS {
            let kv = Kv::new(copies::sender(target, client as usize % target.addresses.len()));
            clients.spawn(run(kv, client, Arc::clone(&found)));
        }
        Seats { clients, found }
    }

    /// Checks that each client has booked or cancelled since a moment, and that the reader has read.
    pub fn have_progressed(&self, since: Instant) -> Result<(), String> {
        let found = self.found.locked();
        match (0..=SEATS).find(|client| found.progressed.get(client).is_none_or(|began| *began < since)) {
            Some(client) => {
                Err(format!("client {client} waits; its last error: {:?}", found.last_errors.get(&client)))
            }
            None => Ok(()),
        }
    }

    /// Stops the clients and returns all violations.
    pub async fn stop(mut self) -> Vec<String> {
        self.clients.shutdown().await;
        std::mem::take(&mut self.found.locked().violations)
    }
}

async fn run(kv: Kv, client: u64, found: Arc<Mutex<Found>>) {
    let own = (client < SEATS).then(|| seat(client));
    loop {
        sleep(Duration::from_millis(1 + Randomness.below(2 * PAUSE_MS))).await;
        let (began, reverse) = (Instant::now(), Randomness.below(4) == 0);
        let result = kv.transact(|transaction| book_or_cancel(transaction, own.clone(), reverse)).await;
        let mut found = found.locked();
        match result {
            Ok(committed) => {
                let seen = violation(committed.returned.iter());
                found
                    .violations
                    .extend(seen.map(|seen| format!("in a transaction of client {client}, {seen}")));
                if own.is_none() || committed.version != Timestamp::ZERO {
                    found.progressed.insert(client, began);
                }
            }
            Err(error) => {
                found.last_errors.insert(client, error.to_string());
            }
        }
    }
}

/// Returns the seats that were booked before. Only reads if the client has no seat, or may not book it.
async fn book_or_cancel(
    transaction: Transaction,
    own: Option<Key>,
    reverse: bool,
) -> Result<Vec<Key>, FunctionError> {
    let scan = ScanOptions { reverse, ..ScanOptions::of(KeyRange::of_prefix(PREFIX)) };
    let booked: Vec<Key> = transaction.scan(scan).await?.into_iter().map(|(key, _)| key).collect();
    match own {
        Some(own) if booked.contains(&own) => transaction.delete(own),
        Some(own) if booked.len() < BOOKED_MAX => transaction.put(own, "booked"),
        Some(_) | None => {}
    }
    Ok(booked)
}
