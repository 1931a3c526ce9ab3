//! Limits the attempts that a client has in progress: small requests by their number, and large writes by their cost.
//!
//! Further ones would use up the time of their attempts in queues of the transport or the node, and the outcome of such a
//! write is unknown. So they wait here, where nothing has been sent. A small request never waits for a large write.
//!
//! A program can stop polling a request while it awaits another one, as with `buffered`. Such a request keeps its permit. So
//! callers hold at most half of the permits, and only tasks wait for one.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::Request;
use quorate_base::env::sync::Locked;

use crate::patience::{is_patient, write_of};

/// The calls that a node accepts on one connection.
const SMALL_ATTEMPTS_MAX: usize = 1_024;
/// The cost of all large writes in progress. It allows 40 MB/s at a round trip of 100 ms.
const LARGE_COST_MAX: usize = 4 * 1024 * 1024;
/// The time that a request keeps for its attempt, or half of its time if that is less. A later attempt would probably end with
/// an unknown outcome.
const RESERVE_MAX: Duration = Duration::from_secs(2);
/// A patient request may take this many times as long as the last one of its lane. A node lets a write wait for at least half of that.
const PATIENCE_FACTOR: u32 = 3;
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The permits of a client. Full: a request waits, and fails as `Overloaded` shortly before its deadline.
pub(super) struct Permits {
    small: Lane,
    large: Lane,
}

/// The right to make one attempt, or the place of a request that waits for it. Dropping it ends both.
pub(super) struct Permit<'a> {
    lane: &'a Lane,
    weight: usize,
    is_patient: bool,
    /// `None` if a caller holds the permit.
    place: Option<Place>,
}

/// Requests wait in the order in which they began, so a retry keeps its place.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    began: Instant,
    number: u64,
}

struct Lane {
    capacity: usize,
    state: Mutex<LaneState>,
}

#[derive(Default)]
struct LaneState {
    used: usize,
    used_by_callers: usize,
    last_number: u64,
    /// The time of the last successful patient request. Zero once no attempt is in progress or waits.
    last_took: Duration,
    waiting: BTreeMap<Place, Waiter>,
}

struct Waiter {
    weight: usize,
    grant: oneshot::Sender<()>,
}

/// The last part of `time`, in which a request no longer waits in a queue.
pub(super) fn reserve_of(time: Duration) -> Duration {
    RESERVE_MAX.min(time / 2)
}

/// The error after too long a wait in the client.
pub(super) fn overloaded() -> Error {
    Error::Overloaded { queue: "this client's queue of requests".to_owned(), retry_after: RETRY_AFTER }
}

impl Default for Permits {
    fn default() -> Permits {
        let lane = |capacity| Lane { capacity, state: Mutex::default() };
        Permits { small: lane(SMALL_ATTEMPTS_MAX), large: lane(LARGE_COST_MAX) }
    }
}

impl Permits {
    /// Takes a permit for a caller, if one is free and no request waits.
    pub(super) fn try_take(&self, request: &Request) -> Option<Permit<'_>> {
        let (lane, weight) = self.lane_and_weight(request);
        let mut state = lane.state.locked();
        let is_free = state.waiting.is_empty()
            && state.used + weight <= lane.capacity
            && state.used_by_callers + weight <= lane.capacity / 2;
        if !is_free && weight > 0 {
            return None;
        }

        state.used += weight;
        state.used_by_callers += weight;
        Some(Permit { lane, weight, is_patient: is_patient(request), place: None })
    }

    /// Waits for a permit, for a request with the deadline `end`. Call it only in a task of its own. Cancel-safe.
    pub(super) async fn wait(&self, request: &Request, began: Instant, end: Instant) -> Result<Permit<'_>> {
        let (lane, weight) = self.lane_and_weight(request);
        let (grant, granted) = oneshot::channel();
        let place = lane.join(began, Waiter { weight, grant });
        let permit = Permit { lane, weight, is_patient: is_patient(request), place: Some(place) };

        let reserve = reserve_of(end.saturating_duration_since(Instant::now()));
        if timeout_at(end - reserve, granted).await.is_err() {
            return Err(overloaded());
        }
        Ok(permit)
    }

    /// A weight is at most the half that callers cannot hold. A watch that waits for changes has none.
    fn lane_and_weight(&self, request: &Request) -> (&Lane, usize) {
        match write_of(request).filter(|write| write.is_large()) {
            Some(write) => (&self.large, write.cost().min(LARGE_COST_MAX / 2)),
            None => (&self.small, usize::from(request.wait().is_zero())),
        }
    }
}

impl Permit<'_> {
    /// The least time for the attempt. Behind requests that are slow but succeed, a shorter one would only be sent again.
    pub(super) fn patience(&self) -> Duration {
        if self.is_patient { self.lane.state.locked().last_took * PATIENCE_FACTOR } else { Duration::ZERO }
    }

    /// Ends an attempt that has succeeded. `queued` is the time of earlier attempts that were refused for overload. A node
    /// serves such a retry before newer writes, so the last attempt alone would hide the queue.
    pub(super) fn succeed(self, began: Instant, queued: Duration) {
        if self.is_patient {
            self.lane.state.locked().last_took = queued + began.elapsed();
        }
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        let mut state = self.lane.state.locked();
        let was_waiting = self.place.is_some_and(|place| state.waiting.remove(&place).is_some());
        if !was_waiting {
            state.used -= self.weight;
        }
        if self.place.is_none() {
            state.used_by_callers -= self.weight;
        }
        state.grant(self.lane.capacity);
        if state.used == 0 {
            state.last_took = Duration::ZERO;
        }
    }
}

impl Lane {
    fn join(&self, began: Instant, waiter: Waiter) -> Place {
        let mut state = self.state.locked();
        state.last_number += 1;
        let place = Place { began, number: state.last_number };
        state.waiting.insert(place, waiter);
        state.grant(self.capacity);
        place
    }
}

impl LaneState {
    fn grant(&mut self, capacity: usize) {
        while let Some(first) = self.waiting.first_entry()
            && self.used + first.get().weight <= capacity
        {
            let waiter = first.remove();
            self.used += waiter.weight;
            // A waiter that has given up returns the weight with its `Permit`.
            let _ = waiter.grant.send(());
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::task::unconstrained;

    use super::*;
    use quorate_api::wire::request::{BatchGet, Get, KeyRequest};
    use quorate_base::types::RequestId;
    use quorate_base::types::request::{Mutation, ReadKind, Write, WriteKind};

    const SECOND: Duration = Duration::from_secs(1);

    fn write(keys: usize, value_bytes: usize) -> Request {
        let put = Mutation::Put { key: "k".into(), value: vec![0_u8; value_bytes].into() };
        let kind = WriteKind::Keys { conditions: Vec::new(), operations: vec![put; keys] };
        Request::Keys(KeyRequest::Write(Write { id: RequestId([7; 16]), kind }))
    }

    /// Takes permits until the next request would wait.
    fn fill<'a>(permits: &'a Permits, request: &Request) -> Vec<Permit<'a>> {
        let now = Instant::now();
        let take = || unconstrained(permits.wait(request, now, now + 10 * SECOND)).now_or_never()?.ok();
        std::iter::from_fn(take).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn large_writes_are_limited_by_their_cost_and_delay_no_small_one() {
        for (large, expected) in [(write(1, 60_000), 69), (write(100, 10), 157), (write(4, 1_000_000), 2)] {
            let permits = Permits::default();
            let taken = fill(&permits, &large);
            assert_eq!(taken.len(), expected);
            assert!(permits.try_take(&write(1, 100)).is_some());

            let began = Instant::now();
            let late = permits.wait(&large, began, began + 10 * SECOND).await;
            assert!(matches!(late, Err(Error::Overloaded { .. })));
            assert_eq!(began.elapsed(), 8 * SECOND);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_write_or_a_read_of_several_keys_behind_slow_ones_has_a_long_attempt() {
        let get = Request::Keys(KeyRequest::Get(Get { key: "k".into(), read: ReadKind::Linearizable }));
        let batch = BatchGet::new(vec!["a".into(), "b".into()], ReadKind::Linearizable);
        let batch = Request::Keys(KeyRequest::BatchGet(batch));
        let cases = [
            (write(1, 60_000), 6 * SECOND),
            (write(1, 100), 6 * SECOND),
            (batch, 6 * SECOND),
            (get, Duration::ZERO),
        ];
        for (request, expected) in cases {
            let permits = Permits::default();
            let take = || permits.try_take(&request).unwrap();
            let other = take();
            let began = Instant::now();
            tokio::time::sleep(SECOND).await;
            take().succeed(began, SECOND);
            assert_eq!(take().patience(), expected);

            drop(other);
            assert_eq!(take().patience(), Duration::ZERO);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_request_that_began_first_is_next() {
        let permits = Permits::default();
        let large = write(4, 1_000_000);
        let mut taken = fill(&permits, &write(1, 1_000_000));
        let now = Instant::now();
        let mut new = permits.wait(&large, now + SECOND, now + 10 * SECOND).boxed();
        let mut retry = permits.wait(&large, now, now + 10 * SECOND).boxed();
        assert!((&mut new).now_or_never().is_none() && (&mut retry).now_or_never().is_none());

        taken.pop();
        assert!(permits.try_take(&write(1, 60_000)).is_none(), "it would pass those that wait");

        taken.pop();
        assert!((&mut new).now_or_never().is_none());
        drop(retry.now_or_never().unwrap().unwrap());
        assert!(matches!(new.now_or_never(), Some(Ok(_))));
    }
}
