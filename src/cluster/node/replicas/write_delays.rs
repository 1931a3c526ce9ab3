//! Lets a transaction commit that reads a key which other writes change all the time without reading it.
//!
//! Such writes never conflict, so they would always win. After some conflicts, the transaction asks for a *delay*: the leader
//! lets the writes in progress end, and makes further ones wait. Writes that require a version or value of the key do not wait.
//! The transaction ends the delay by its id, whatever its result is. A delay without an id ends with the first such write.
//!
//! A write to several shards must not wait with intents or reserved keys in other shards, which the transaction may need too. So
//! its prepare is first refused. Its coordinator then releases everything, and sends this prepare alone.
//!
//! Like reservations, delays exist only in the memory of the leader, and no result depends on them.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use quorate_api::error::{Error, Result};
use quorate_base::env::tasks::spawn;
use quorate_base::types::request::{KeyCondition, Write, WriteKind};
use quorate_base::types::{Key, RequestId};

use crate::node::replicas::replica::Replica;
use crate::node::replicas::reservations::Claim;
use crate::node::replicas::writes::Turn;

/// How long the writes in progress may take.
const DRAIN_MAX: Duration = Duration::from_millis(750);
/// The time that the transaction then has to read and commit. A client that disappears costs no more.
const RUN_MAX: Duration = Duration::from_millis(250);
/// Full: the refused prepares are forgotten, and refused once more.
const REFUSED_MAX: usize = 4_096;
/// The name of the queue in such a refusal.
const QUEUE: &str = "the queue of writes that wait for a transaction";

/// The delayed keys of a replica. Limited by the requests that a node gets in a second.
#[derive(Clone, Default)]
pub(super) struct WriteDelays(watch::Sender<Table>);

#[derive(Default)]
struct Table {
    last_number: u64,
    /// The delays of each key, the earliest first; never empty.
    keys: BTreeMap<Key, Vec<Delay>>,
    /// The writes whose prepare was refused, and may wait now.
    refused: BTreeSet<RequestId>,
}

#[derive(Clone, Copy)]
struct Delay {
    number: u64,
    /// Chosen by the transaction.
    id: Option<NonZeroU64>,
}

/// The delay ends when this is dropped.
struct BegunDelay {
    delays: WriteDelays,
    keys: Vec<Key>,
    number: u64,
}

/// Whether a prepare was refused because of a delay.
pub fn is_delay(error: &Error) -> bool {
    matches!(error, Error::Overloaded { queue, .. } if queue == QUEUE)
}

impl WriteDelays {
    fn begin(&self, keys: Vec<Key>, id: Option<NonZeroU64>) -> BegunDelay {
        let mut number = 0;
        self.0.send_if_modified(|table| {
            table.last_number += 1;
            number = table.last_number;
            for key in &keys {
                table.keys.entry(key.clone()).or_default().push(Delay { number, id });
            }
            false
        });
        BegunDelay { delays: self.clone(), keys, number }
    }

    fn end<'k>(&self, keys: impl Iterator<Item = &'k Key>, is_ended: impl Fn(&Delay) -> bool) {
        self.0.send_if_modified(|table| {
            let mut has_ended = false;
            for key in keys {
                let Some(delays) = table.keys.get_mut(key) else { continue };
                has_ended |= delays.iter().any(&is_ended);
                delays.retain(|delay| !is_ended(delay));
                if delays.is_empty() {
                    table.keys.remove(key);
                }
            }
            if table.keys.is_empty() {
                table.refused.clear();
            }
            has_ended
        });
    }
}

impl Table {
    /// Whether a delay up to this number concerns the write.
    fn delays(&self, claim: &Claim, last_number: u64) -> bool {
        let mut earliest = claim.blindly_changed_keys().filter_map(|key| self.keys.get(key)?.first());
        earliest.any(|delay| delay.number <= last_number)
    }

    fn must_refuse(&mut self, claim: &Claim) -> bool {
        if self.refused.remove(&claim.request) || !self.delays(claim, self.last_number) {
            return false;
        }
        if self.refused.len() == REFUSED_MAX {
            self.refused.clear();
        }
        self.refused.insert(claim.request)
    }
}

impl Drop for BegunDelay {
    fn drop(&mut self) {
        self.delays.end(self.keys.iter(), |delay| delay.number == self.number);
    }
}

impl Replica {
    /// Delays the writes that change these keys without requiring their version or value. Returns when those in progress have
    /// ended, or take too long. Cancel-safe.
    pub async fn delay_writes(&self, request: RequestId, mut keys: Vec<Key>, id: Option<NonZeroU64>) {
        // The shard may have been split since the caller has divided the keys.
        let range = self.reader().descriptor().range;
        keys.retain(|key| range.contains(key));
        if keys.is_empty() {
            return;
        }

        let delay = self.write_delays().begin(keys.clone(), id);
        // After a failure, the transaction may need another run.
        let _ = timeout(DRAIN_MAX, self.drain(request, &keys)).await;

        spawn(async move {
            sleep(RUN_MAX).await;
            drop(delay);
        });
    }

    async fn drain(&self, request: RequestId, keys: &[Key]) {
        let _ = self.wait_until(DRAIN_MAX, || !self.reservations().has_blind_change(keys)).await;

        // Writes in one shard reserve nothing. This check waits behind the small ones in the proposer's queue, and then for intents.
        let conditions = keys.iter().map(|key| KeyCondition::Exists { key: key.clone() }).collect();
        let check = Write { id: request, kind: WriteKind::Keys { conditions, operations: Vec::new() } };
        let _ = self.write(&check, None, Turn::InOrder).await;
    }

    pub fn has_delays(&self) -> bool {
        !self.write_delays().0.borrow().keys.is_empty()
    }

    /// Waits for the delays that concern a write now, for at most half of its time. Later ones do not delay it. Cancel-safe.
    pub async fn wait_for_delays(&self, claim: &Claim, until: Instant) {
        let mut table = self.write_delays().0.subscribe();
        let last_number = table.borrow().last_number;
        let ended = table.wait_for(|table| !table.delays(claim, last_number));

        let now = Instant::now();
        let _ = timeout_at(now + until.saturating_duration_since(now) / 2, ended).await;
    }

    /// Refuses the first prepare of a write that would have to wait.
    pub(super) fn refuse_once_if_delayed(&self, claim: &Claim) -> Result<()> {
        let mut is_refused = false;
        self.write_delays().0.send_if_modified(|table| {
            is_refused = table.must_refuse(claim);
            false
        });
        if is_refused {
            Err(Error::Overloaded { queue: QUEUE.to_owned(), retry_after: Duration::ZERO })
        } else {
            Ok(())
        }
    }

    pub fn end_delay(&self, keys: &[Key], id: NonZeroU64) {
        self.write_delays().end(keys.iter(), |delay| delay.id == Some(id));
    }

    /// Ends the delays without an id of the keys whose version or value a write has required. Call it when that is checked.
    pub fn end_unnamed_delays(&self, claim: &Claim) {
        self.write_delays().end(claim.exact_keys(), |delay| delay.id.is_none());
    }
}
