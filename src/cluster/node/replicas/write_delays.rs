//! Lets a transaction commit that reads a key which other writes change all the time without reading it.
//!
//! Such writes never conflict, so they would always win. After some conflicts, the transaction asks for a *delay*: the leader
//! lets the writes in progress end, and makes further ones wait. Writes that require a version or value of the key do not wait.
//! The transaction ends the delay by its id, whatever its result is. A delay without an id ends with the first such write.
//!
//! A reader that changes nothing can ask for a delay of ranges instead. That makes all writes in them wait, except those of etcd
//! clients, which must keep their order. Writes that wait for an earlier delay count as in progress, or each reader that ends
//! would fail the next one.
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
use quorate_base::types::key::merged;
use quorate_base::types::keyspace::is_inside_whole;
use quorate_base::types::request::{KeyCondition, Write, WriteKind};
use quorate_base::types::{Key, KeyRange, RequestId, Timestamp};
use quorate_storage::shard::read::Scope;

use crate::node::replicas::replica::Replica;
use crate::node::replicas::reservations::Claim;
use crate::node::replicas::writes::Turn;

/// How long the writes in progress may take.
const DRAIN_MAX: Duration = Duration::from_millis(750);
/// The time that the transaction then has to read and commit. A client that disappears costs no more.
const RUN_MAX: Duration = Duration::from_millis(250);
/// How long a delay of ranges lets earlier delays finish. Two readers of several shards could otherwise wait for each other.
const EARLIER_WAIT_MAX: Duration = Duration::from_millis(100);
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
    /// The delays of ranges. Those of one delay are in order, and do not overlap.
    ranges: Vec<(Delay, Vec<KeyRange>)>,
    /// The writes whose prepare was refused, and may wait now.
    refused: BTreeSet<RequestId>,
    /// How many writes wait for the delays up to each number; never 0.
    waiting: BTreeMap<u64, usize>,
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

/// Counts a write in [`Table::waiting`] until it is dropped.
struct WaitingWrite<'a> {
    delays: &'a WriteDelays,
    last_number: u64,
}

/// Whether a prepare was refused because of a delay.
pub fn is_delay(error: &Error) -> bool {
    matches!(error, Error::Overloaded { queue, .. } if queue == QUEUE)
}

impl WriteDelays {
    fn begin(&self, keys: Vec<Key>, ranges: Vec<KeyRange>, id: Option<NonZeroU64>) -> BegunDelay {
        let mut number = 0;
        self.0.send_if_modified(|table| {
            table.last_number += 1;
            number = table.last_number;
            for key in &keys {
                table.keys.entry(key.clone()).or_default().push(Delay { number, id });
            }
            if !ranges.is_empty() {
                table.ranges.push((Delay { number, id }, ranges));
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
            table.maybe_forget_refused();
            has_ended
        });
    }

    /// `None`: no delay concerns the write.
    fn maybe_wait(&self, claim: &Claim) -> Option<WaitingWrite<'_>> {
        let mut waiting = None;
        self.0.send_if_modified(|table| {
            let last_number = table.last_number;
            if table.delays(claim, last_number) {
                *table.waiting.entry(last_number).or_default() += 1;
                waiting = Some(WaitingWrite { delays: self, last_number });
            }
            false
        });
        waiting
    }

    fn end_ranges(&self, is_ended: impl Fn(&Delay) -> bool) {
        self.0.send_if_modified(|table| {
            let before = table.ranges.len();
            table.ranges.retain(|(delay, _)| !is_ended(delay));
            table.maybe_forget_refused();
            table.ranges.len() < before
        });
    }
}

impl Table {
    fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.ranges.is_empty()
    }

    fn maybe_forget_refused(&mut self) {
        if self.is_empty() {
            self.refused.clear();
        }
    }

    /// Whether a delay up to this number concerns the write.
    fn delays(&self, claim: &Claim, last_number: u64) -> bool {
        let mut earliest = claim.blindly_changed_keys().filter_map(|key| self.keys.get(key)?.first());
        let mut of_ranges = self.ranges.iter().filter(|(delay, _)| delay.number <= last_number);
        earliest.any(|delay| delay.number <= last_number)
            || of_ranges.any(|(_, ranges)| claim.changed_keys().any(|key| is_delayed_in(ranges, key)))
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

impl BegunDelay {
    fn keep_for(self, run: Duration) {
        spawn(async move {
            sleep(run).await;
            drop(self);
        });
    }
}

impl Drop for BegunDelay {
    fn drop(&mut self) {
        self.delays.end(self.keys.iter(), |delay| delay.number == self.number);
        self.delays.end_ranges(|delay| delay.number == self.number);
    }
}

impl Drop for WaitingWrite<'_> {
    fn drop(&mut self) {
        self.delays.0.send_if_modified(|table| {
            let count = table.waiting.get_mut(&self.last_number).expect("this write was counted");
            *count -= 1;
            *count == 0 && table.waiting.remove(&self.last_number).is_some()
        });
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

        let delay = self.write_delays().begin(keys.clone(), Vec::new(), id);
        // After a failure, the transaction may need another run.
        let _ = timeout(DRAIN_MAX, self.drain(request, &keys)).await;
        delay.keep_for(RUN_MAX);
    }

    /// Delays all writes in these ranges. Returns when those in progress have ended, or take too long. Cancel-safe.
    pub async fn delay_ranges(&self, request: RequestId, ranges: Vec<KeyRange>, id: NonZeroU64) {
        let shard = self.reader().descriptor().range;
        let ranges = merged(ranges.iter().map(|range| range.intersect(&shard)));
        if ranges.is_empty() {
            return;
        }

        let delay = self.write_delays().begin(Vec::new(), ranges.clone(), Some(id));
        let began = Instant::now();
        // After a failure, the reader may need another attempt.
        let _ = timeout(DRAIN_MAX, self.drain_ranges(request, &ranges, delay.number)).await;

        // The reader needs three round trips, and the drain has shown how long one takes between distant or busy nodes.
        delay.keep_for((3 * began.elapsed()).clamp(RUN_MAX, DRAIN_MAX));
    }

    async fn drain(&self, request: RequestId, keys: &[Key]) {
        let _ = self.wait_until(DRAIN_MAX, || !self.reservations().has_blind_change(keys)).await;
        self.pass_queue(request, keys).await;
    }

    async fn drain_ranges(&self, request: RequestId, ranges: &[KeyRange], number: u64) {
        let mut table = self.write_delays().0.subscribe();
        let is_first = |table: &Table| table.waiting.range(..number).next().is_none();
        let _ = timeout(EARLIER_WAIT_MAX, table.wait_for(is_first)).await;

        let any_key = self.reader().descriptor().range.start.max(Key::from_static(&[0]));
        self.pass_queue(request, &[any_key]).await;

        let is_settled = |range: &KeyRange| {
            !self.reservations().has_commit_in(range)
                && self.reader().is_decided(Scope::Range(range), Timestamp(u64::MAX))
        };
        let _ = self.wait_until(DRAIN_MAX, || ranges.iter().all(is_settled)).await;
    }

    /// Writes in one shard reserve nothing. This check waits behind the small ones in the proposer's queue, and then for intents.
    async fn pass_queue(&self, request: RequestId, keys: &[Key]) {
        let conditions = keys.iter().map(|key| KeyCondition::Exists { key: key.clone() }).collect();
        let check = Write { id: request, kind: WriteKind::Keys { conditions, operations: Vec::new() } };
        let _ = self.write(&check, None, Turn::InOrder).await;
    }

    pub fn has_delays(&self) -> bool {
        !self.write_delays().0.borrow().is_empty()
    }

    /// Waits for the delays that concern a write now, for at most half of its time. Later ones do not delay it. Cancel-safe.
    pub async fn wait_for_delays(&self, claim: &Claim, until: Instant) {
        let Some(waiting) = self.write_delays().maybe_wait(claim) else { return };
        let mut table = self.write_delays().0.subscribe();
        let ended = table.wait_for(|table| !table.delays(claim, waiting.last_number));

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

    pub fn end_range_delay(&self, id: NonZeroU64) {
        self.write_delays().end_ranges(|delay| delay.id == Some(id));
    }

    /// Ends the delays without an id of the keys whose version or value a write has required. Call it when that is checked.
    pub fn end_unnamed_delays(&self, claim: &Claim) {
        self.write_delays().end(claim.exact_keys(), |delay| delay.id.is_none());
    }
}

/// The ranges must be in order.
fn is_delayed_in(ranges: &[KeyRange], key: &Key) -> bool {
    let begun = &ranges[..ranges.partition_point(|range| range.start <= *key)];
    begun.last().is_some_and(|range| range.contains(key)) && !is_inside_whole(key)
}
