//! Lets a transaction commit that reads a key which other writes change all the time without reading it.
//!
//! Such writes never conflict, so they would always win. After some conflicts, the transaction asks for a *delay*: the leader
//! lets the writes in progress end, and makes further ones wait. Writes that require a version or value of the key do not wait,
//! and the first of them ends the delay. Like reservations, delays exist only in the memory of the leader, and no result
//! depends on them.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use quorate_base::env::tasks::spawn;
use quorate_base::types::request::{KeyCondition, Write, WriteKind};
use quorate_base::types::{Key, RequestId};

use crate::node::replicas::replica::Replica;
use crate::node::replicas::reservations::Claim;

/// How long the writes in progress may take.
const DRAIN_MAX: Duration = Duration::from_millis(750);
/// The time that the transaction then has to read and commit. A client that disappears costs no more.
const RUN_MAX: Duration = Duration::from_millis(250);

/// The delayed keys of a replica. Limited by the requests that a node gets in a second.
#[derive(Clone, Default)]
pub(super) struct WriteDelays(watch::Sender<Table>);

#[derive(Default)]
struct Table {
    last_number: u64,
    /// With the number of the delay.
    keys: BTreeMap<Key, u64>,
}

/// The delay ends when this is dropped.
struct Delay {
    delays: WriteDelays,
    number: u64,
}

impl WriteDelays {
    /// A key that is delayed already keeps its end, so that writes cannot be delayed for ever.
    fn begin(&self, keys: &[Key]) -> Delay {
        let mut number = 0;
        self.0.send_if_modified(|table| {
            table.last_number += 1;
            number = table.last_number;
            for key in keys {
                table.keys.entry(key.clone()).or_insert(number);
            }
            false
        });
        Delay { delays: self.clone(), number }
    }

    fn end(&self, remove: impl FnOnce(&mut BTreeMap<Key, u64>)) {
        self.0.send_if_modified(|table| {
            let before = table.keys.len();
            remove(&mut table.keys);
            table.keys.len() < before
        });
    }
}

impl Drop for Delay {
    fn drop(&mut self) {
        self.delays.end(|keys| keys.retain(|_, number| *number != self.number));
    }
}

impl Replica {
    /// Delays the writes that change these keys without requiring their version or value. Returns when those in progress have
    /// ended, or take too long. Cancel-safe.
    pub async fn delay_writes(&self, request: RequestId, mut keys: Vec<Key>) {
        // The shard may have been split since the caller has divided the keys.
        let range = self.reader().descriptor().range;
        keys.retain(|key| range.contains(key));
        if keys.is_empty() {
            return;
        }

        let delay = self.write_delays().begin(&keys);
        // After a failure, the transaction may need another run.
        let _ = timeout(DRAIN_MAX, self.drain(request, &keys)).await;

        spawn(async move {
            sleep(RUN_MAX).await;
            drop(delay);
        });
    }

    async fn drain(&self, request: RequestId, keys: &[Key]) {
        let _ = self.wait_until(DRAIN_MAX, || !self.reservations().has_blind_change(keys)).await;

        // Writes in one shard reserve nothing. This check waits behind them in the proposer's queue, and then for intents.
        let conditions = keys.iter().map(|key| KeyCondition::Exists { key: key.clone() }).collect();
        let check = Write { id: request, kind: WriteKind::Keys { conditions, operations: Vec::new() } };
        let _ = self.write(&check, None, None).await;
    }

    pub fn has_delays(&self) -> bool {
        !self.write_delays().0.borrow().keys.is_empty()
    }

    /// Waits for the delays that concern a write now, for at most half of its time. Later ones do not delay it. Cancel-safe.
    pub async fn wait_for_delays(&self, claim: &Claim, until: Instant) {
        let mut table = self.write_delays().0.subscribe();
        let last_number = table.borrow().last_number;
        let is_delayed = |table: &Table, key: &Key| table.keys.get(key).is_some_and(|it| *it <= last_number);
        let ended = table.wait_for(|table| !claim.blindly_changed_keys().any(|key| is_delayed(table, key)));

        let now = Instant::now();
        let _ = timeout_at(now + until.saturating_duration_since(now) / 2, ended).await;
    }

    /// Ends the delays of the keys whose version or value a write has required. Call it when that is checked.
    pub fn end_delays(&self, claim: &Claim) {
        self.write_delays().end(|keys| {
            for key in claim.exact_keys() {
                keys.remove(key);
            }
        });
    }
}
