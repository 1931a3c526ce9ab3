//! Limits the transactions that a client runs at once, while nodes report that commits wait.
//!
//! The reads of a run become outdated while its commit waits in a node. So a run waits here instead, before its first read.
//! Unlike a permit, a place is held during code of the program, which can begin another transaction or stop being polled. So
//! places expire. The waiters check that, and a run without overload needs no timer.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use quorate_api::error::Result;
use quorate_base::env::sync::Locked;

use crate::permits::{overloaded, reserve_of};

const LIMIT_MAX: f64 = 1_024.0;
const LIMIT_MIN: f64 = 4.0;
/// A commit that has waited for longer lowers the limit by `DECREASE`.
const WAIT_GOAL: Duration = Duration::from_millis(100);
const DECREASE: f64 = 0.5;
/// Any other one adds this for each transaction per place. So clients get places in proportion to their demand.
const INCREASE: f64 = 0.05;
/// A run is starving if it asks for a place this long after the first run of its transaction has ended.
const STARVING_AFTER: Duration = Duration::from_millis(500);
const STARVING_FACTOR: f64 = 0.8;
const STARVING_LIMIT_MIN: f64 = 8.0;
/// How long a function keeps its place.
const FUNCTION_MAX: Duration = Duration::from_secs(1);
/// How long a commit keeps its place.
const COMMIT_MAX: Duration = Duration::from_secs(4);
const ID_AGE_MAX: Duration = Duration::from_secs(10);

/// The places of a client. Full: a run waits, and fails as `Overloaded` shortly before its deadline.
#[derive(Default)]
pub(super) struct Places(Mutex<Queue>);

/// A run waits or has its place until this is dropped.
pub(super) struct Place<'a> {
    places: &'a Places,
    rank: Rank,
    has_waited: bool,
    is_starving: bool,
    /// The wait of its commit in a node, if that is known.
    commit_wait: Option<Duration>,
}

/// The start of the transaction, and a number for each run.
type Rank = (Instant, u64);

struct Queue {
    limit: f64,
    last_number: u64,
    holders: BTreeMap<Rank, Holder>,
    waiting: BTreeMap<Rank, oneshot::Sender<()>>,
    /// No place expires earlier.
    next_expiry: Option<Instant>,
}

struct Holder {
    until: Instant,
    is_committing: bool,
}

impl Places {
    /// Waits for a place for a run of the transaction with this start, end of its first run, and deadline. Cancel-safe.
    pub(super) async fn take(
        &self,
        began: Instant,
        first_ended: Option<Instant>,
        until: Instant,
    ) -> Result<Place<'_>> {
        let now = Instant::now();
        let (rank, granted) = self.0.locked().join(began, now);
        let is_starving = first_ended.is_some_and(|ended| now - ended > STARVING_AFTER);
        let place =
            Place { places: self, rank, has_waited: granted.is_some(), is_starving, commit_wait: None };
        let Some(mut granted) = granted else { return Ok(place) };

        let end = until - reserve_of(until.saturating_duration_since(now));
        loop {
            let next_expiry = self.0.locked().expire(Instant::now());
            if timeout_at(next_expiry.min(end), &mut granted).await.is_ok() {
                return Ok(place);
            }
            if Instant::now() >= end {
                return Err(overloaded());
            }
        }
    }
}

impl Place<'_> {
    /// Returns the age for the request id. Nodes serve older ids first, so the wait here counts there.
    pub(super) fn begin_commit(&self) -> Duration {
        let now = Instant::now();
        if let Some(holder) = self.places.0.locked().holders.get_mut(&self.rank) {
            *holder = Holder { until: now + COMMIT_MAX, is_committing: true };
        }
        if self.has_waited { (now - self.rank.0).min(ID_AGE_MAX) } else { Duration::ZERO }
    }

    /// The limit changes when the place is dropped.
    pub(super) fn record_commit(&mut self, waited: Duration) {
        self.commit_wait = Some(waited);
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut queue = self.places.0.locked();
        if let Some(waited) = self.commit_wait {
            queue.adapt(waited);
        }
        if self.is_starving {
            queue.maybe_shrink();
        }
        queue.holders.remove(&self.rank);
        queue.waiting.remove(&self.rank);
        queue.grant();
        if queue.holders.is_empty() {
            queue.limit = LIMIT_MAX;
        }
    }
}

impl Default for Queue {
    fn default() -> Queue {
        Queue {
            limit: LIMIT_MAX,
            last_number: 0,
            holders: BTreeMap::new(),
            waiting: BTreeMap::new(),
            next_expiry: None,
        }
    }
}

impl Queue {
    /// No run waits while a place is free, since each change ends with [`Queue::grant`].
    fn join(&mut self, began: Instant, now: Instant) -> (Rank, Option<oneshot::Receiver<()>>) {
        self.last_number += 1;
        let rank = (began, self.last_number);
        if self.has_room() {
            self.hold(rank, now);
            return (rank, None);
        }

        let (grant, granted) = oneshot::channel();
        self.waiting.insert(rank, grant);
        (rank, Some(granted))
    }

    fn has_room(&self) -> bool {
        (self.holders.len() as f64) < self.limit
    }

    fn hold(&mut self, rank: Rank, now: Instant) {
        self.holders.insert(rank, Holder { until: now + FUNCTION_MAX, is_committing: false });
    }

    fn grant(&mut self) {
        while self.has_room()
            && let Some((rank, grant)) = self.waiting.pop_first()
        {
            self.hold(rank, Instant::now());
            // A waiter that has given up returns the place with its `Place`.
            let _ = grant.send(());
        }
    }

    fn adapt(&mut self, waited: Duration) {
        let used = self.holders.len() as f64;
        let limit = if waited > WAIT_GOAL {
            self.limit.min(used) - DECREASE
        } else {
            self.limit + INCREASE * (used + self.waiting.len() as f64) / self.limit
        };
        self.limit = limit.clamp(LIMIT_MIN, LIMIT_MAX);
    }

    /// A hot key serves one run at a time, so it keeps up only while runs are short. That needs fewer runs than the queue of
    /// a node admits. At the maximum, no node has reported waits.
    fn maybe_shrink(&mut self) {
        if self.limit < LIMIT_MAX {
            let used = self.limit.min(self.holders.len() as f64);
            self.limit = (STARVING_FACTOR * used).max(self.limit.min(STARVING_LIMIT_MIN));
        }
    }

    /// Passes on the places that have expired. Returns when to call it again.
    fn expire(&mut self, now: Instant) -> Instant {
        if let Some(next) = self.next_expiry.filter(|next| now < *next) {
            return next;
        }

        let slow_functions =
            self.holders.values().filter(|holder| holder.until <= now && !holder.is_committing).count();
        for _ in 0..slow_functions {
            self.adapt(Duration::ZERO);
        }
        self.holders.retain(|_, holder| holder.until > now);
        self.grant();

        let next = self.holders.values().map(|holder| holder.until).fold(now + FUNCTION_MAX, Instant::min);
        self.next_expiry = Some(next);
        next
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn a_commit_that_has_waited_makes_runs_wait_by_age_until_places_expire() {
        let places = Places::default();
        let began = Instant::now();
        let until = began + 10 * SECOND;
        let mut held = Vec::new();
        for _ in 0..4 {
            held.push(places.take(began, None, until).await.unwrap());
        }
        held.pop().unwrap().record_commit(SECOND);
        held.push(places.take(began, None, until).await.unwrap());

        let mut younger = places.take(began + SECOND, None, until).boxed();
        let mut older = places.take(began, None, until).boxed();
        assert!((&mut younger).now_or_never().is_none() && (&mut older).now_or_never().is_none());
        held.pop();
        assert!((&mut younger).now_or_never().is_none());
        held.push(older.now_or_never().unwrap().unwrap());

        assert!(places.take(began, None, began + SECOND).await.is_err());
        held.push(younger.await.unwrap());
        assert_eq!(began.elapsed(), FUNCTION_MAX);
        assert!((LIMIT_MIN + 0.2..5.0).contains(&places.0.locked().limit));

        held.clear();
        assert!(places.0.locked().limit >= LIMIT_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn a_starving_run_lowers_a_limit_that_is_below_the_maximum() {
        let cases = [
            (30.0, SECOND, 19, 16.0),
            (30.0, STARVING_AFTER, 19, 30.0),
            (LIMIT_MAX, SECOND, 19, LIMIT_MAX),
            (30.0, SECOND, 1, 8.0),
            (5.0, SECOND, 1, 5.0),
        ];
        for (limit, pause, others, expected) in cases {
            let places = Places::default();
            let began = Instant::now();
            let until = began + 10 * SECOND;
            let mut held = Vec::new();
            for _ in 0..others {
                held.push(places.take(began, None, until).await.unwrap());
            }
            places.0.locked().limit = limit;

            tokio::time::advance(pause).await;
            drop(places.take(began, Some(began), until).await.unwrap());
            let actual = places.0.locked().limit;
            assert!((actual - expected).abs() < 0.001, "{actual} instead of {expected}");
        }
    }
}
