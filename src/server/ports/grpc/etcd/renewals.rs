//! One stream of renewals of leases.
//!
//! etcd's client for Go repeats each unanswered renewal every 500 ms, and h2 closes a connection with too many unread frames.
//! So the stream is read while the cluster is slow too, and the requests for a waiting lease share one renewal.
//!
//! Each request gets an answer, from a renewal that started after it arrived. So a client may count the time to live from
//! the moment of its request.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, LinkedList};
use std::iter::{RepeatN, repeat_n};
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::stream::{BoxStream, Fuse, FuturesOrdered};
use futures::{FutureExt, Stream, StreamExt, stream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::coop::consume_budget;
use tonic::Status;

use quorate_api::wire::proto::etcd::{LeaseKeepAliveRequest, LeaseKeepAliveResponse};

/// Waiting leases in all streams of a keyspace, each with about 100 bytes. Full: a stream with a further one is not read until
/// that renewal starts.
pub(super) const WAITING_LEASES_MAX: usize = 65_536;
/// Renewals of one stream that are started and not answered. They share their rounds to a majority. Further leases wait.
const STARTED_MAX: usize = 128;

type Requests = BoxStream<'static, Result<LeaseKeepAliveRequest, Status>>;
type Answer = Result<LeaseKeepAliveResponse, Status>;

/// Answers the requests with the renewals that `start` returns. `room` has a permit for each lease that may wait.
pub(super) fn answer(
    requests: Requests,
    room: Arc<Semaphore>,
    start: impl Fn(LeaseKeepAliveRequest) -> BoxFuture<'static, Answer> + Send + 'static,
) -> impl Stream<Item = Answer> + Send + 'static {
    let waiting = WaitingLeases { room, order: LinkedList::new(), requests: BTreeMap::new() };
    let renewals = Renewals { requests: requests.fuse(), waiting, started: FuturesOrdered::new(), start };
    let answers = stream::unfold(renewals, |mut renewals| async move {
        let answers = renewals.next().await?;
        Some((stream::iter(answers), renewals))
    });
    answers.flatten()
}

struct Renewals<S> {
    requests: Fuse<Requests>,
    waiting: WaitingLeases,
    started: FuturesOrdered<BoxFuture<'static, RepeatN<Answer>>>,
    start: S,
}

impl<S: Fn(LeaseKeepAliveRequest) -> BoxFuture<'static, Answer>> Renewals<S> {
    /// The answers of the oldest renewal, one for each of its requests. `None` after the last one.
    async fn next(&mut self) -> Option<RepeatN<Answer>> {
        loop {
            self.start_waiting();

            let may_read = !self.requests.is_done() && !self.waiting.is_full();
            tokio::select! {
                biased;
                request = self.requests.next(), if may_read => match request {
                    Some(Ok(request)) => self.waiting.push(request.id),
                    Some(Err(status)) => return Some(repeat_n(Err(status), 1)),
                    None => {}
                },
                Some(answers) = self.started.next() => return Some(answers),
                else => return None,
            }

            // Requests that have arrived are read without waiting, which would delay other tasks.
            consume_budget().await;
        }
    }

    fn start_waiting(&mut self) {
        while self.started.len() < STARTED_MAX
            && let Some(WaitingLease { id, requests }) = self.waiting.pop()
        {
            let renewal = (self.start)(LeaseKeepAliveRequest { id });
            self.started.push_back(renewal.map(move |answer| repeat_n(answer, requests)).boxed());
        }
    }
}

/// The leases whose renewals have not started. Each is once in both collections, which free its memory when it leaves.
struct WaitingLeases {
    room: Arc<Semaphore>,
    /// By the first request. Only the last lease may lack a permit, so that a stream continues while others use all room.
    order: LinkedList<(i64, Option<OwnedSemaphorePermit>)>,
    requests: BTreeMap<i64, usize>,
}

struct WaitingLease {
    id: i64,
    requests: usize,
}

impl WaitingLeases {
    fn is_full(&self) -> bool {
        self.order.back().is_some_and(|(_, permit)| permit.is_none())
    }

    fn push(&mut self, id: i64) {
        match self.requests.entry(id) {
            Entry::Occupied(mut requests) => *requests.get_mut() += 1,
            Entry::Vacant(requests) => {
                requests.insert(1);
                self.order.push_back((id, Arc::clone(&self.room).try_acquire_owned().ok()));
            }
        }
    }

    fn pop(&mut self) -> Option<WaitingLease> {
        let (id, _permit) = self.order.pop_front()?;
        let requests = self.requests.remove(&id).expect("each waiting lease has requests");
        Some(WaitingLease { id, requests })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use tokio::time::{Instant, sleep_until};

    use super::*;

    const LEASES: usize = 1_000;
    const ROUNDS: usize = 5;

    struct Outage {
        read_meanwhile: usize,
        renewals: usize,
    }

    /// Asks for all leases several times while no renewal ends. Checks that each request is answered afterward.
    async fn repeat_during_an_outage(room: usize) -> Outage {
        let end = Instant::now() + Duration::from_secs(2);
        let read = Arc::new(AtomicUsize::new(0));
        let renewals = Arc::new(AtomicUsize::new(0));

        let counter = Arc::clone(&read);
        let requests = stream::iter(0..LEASES * ROUNDS).map(move |index| {
            counter.fetch_add(usize::from(Instant::now() < end), Ordering::Relaxed);
            Ok(LeaseKeepAliveRequest { id: (index % LEASES) as i64 })
        });
        let counter = Arc::clone(&renewals);
        let start = move |request: LeaseKeepAliveRequest| {
            counter.fetch_add(1, Ordering::Relaxed);
            let renewed = LeaseKeepAliveResponse { id: request.id, ..Default::default() };
            sleep_until(end).map(move |()| Ok(renewed)).boxed()
        };

        let permits = Arc::new(Semaphore::new(room));
        let answers: Vec<Answer> = answer(requests.boxed(), Arc::clone(&permits), start).collect().await;
        let mut counts = [0; LEASES];
        for answer in answers {
            counts[answer.unwrap().id as usize] += 1;
        }
        assert_eq!(counts, [ROUNDS; LEASES]);
        assert_eq!(permits.available_permits(), room);

        Outage { read_meanwhile: read.load(Ordering::Relaxed), renewals: renewals.load(Ordering::Relaxed) }
    }

    #[tokio::test(start_paused = true)]
    async fn repeats_are_read_during_an_outage_and_share_a_renewal_that_starts_after_them() {
        let outage = repeat_during_an_outage(WAITING_LEASES_MAX).await;
        assert_eq!(outage.read_meanwhile, LEASES * ROUNDS);
        assert_eq!(outage.renewals, STARTED_MAX + LEASES);
    }

    #[tokio::test(start_paused = true)]
    async fn without_room_the_reading_pauses_and_continues() {
        for room in [0, 10] {
            assert_eq!(repeat_during_an_outage(room).await.read_meanwhile, STARTED_MAX + room + 1);
        }
    }
}
