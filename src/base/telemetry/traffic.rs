//! Counts the requests and watches of this node's own clients, for the console.
//!
//! The metrics count a forwarded request on two nodes, and their buckets are too wide for percentiles. A request costs two
//! more atomic additions here.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use tokio::time::Instant;

use crate::telemetry::metrics::{Outcome, RequestKind};
use crate::types::inspection::SLOW_REQUEST_TIME;
use crate::types::latencies::{BUCKETS, Latencies};
use crate::types::samples::{Answers, Traffic};

static READS: Counters = Counters::new();
static WRITES: Counters = Counters::new();
static LARGE_WRITES: Counters = Counters::new();
static LARGE_WRITE_WAITS: Counters = Counters::new();
static REJECTED: AtomicU64 = AtomicU64::new(0);
static FAILED_CONDITIONS: AtomicU64 = AtomicU64::new(0);
static CROSSING_WRITES: AtomicU64 = AtomicU64::new(0);
static SMALL_REQUESTS: AtomicU64 = AtomicU64::new(0);
static SLOW_SMALL_REQUESTS: AtomicU64 = AtomicU64::new(0);
static WATCHES: AtomicU64 = AtomicU64::new(0);

/// A request of a client in progress. If the client gives it up in the second half of its time, it counts as failed.
pub struct ClientRequest {
    kind: RequestKind,
    began: Instant,
    deadline: Duration,
}

impl ClientRequest {
    pub fn begin(kind: RequestKind, began: Instant, deadline: Duration) -> ClientRequest {
        ClientRequest { kind, began, deadline }
    }

    pub fn end(self, outcome: Outcome, took: Duration) {
        request_done(std::mem::ManuallyDrop::new(self).kind, outcome, took);
    }
}

impl Drop for ClientRequest {
    fn drop(&mut self) {
        let took = self.began.elapsed();
        if took >= self.deadline / 2 {
            request_done(self.kind, Outcome::Timeout, took);
        }
    }
}

/// Counts a request that a client has sent to this node.
pub fn request_done(kind: RequestKind, outcome: Outcome, took: Duration) {
    let Some(counters) = counters_of(kind) else { return };
    if is_small(kind) {
        SMALL_REQUESTS.fetch_add(1, Relaxed);
        if took >= SLOW_REQUEST_TIME {
            SLOW_SMALL_REQUESTS.fetch_add(1, Relaxed);
        }
    }

    match outcome {
        Outcome::Invalid | Outcome::Denied => request_rejected(),
        Outcome::Done => counters.count(took),
        // A client gets `Elsewhere` only after the node has searched for the leader in vain.
        Outcome::Elsewhere
        | Outcome::Unavailable
        | Outcome::Overloaded
        | Outcome::NoSpace
        | Outcome::Timeout
        | Outcome::Unknown
        | Outcome::Internal => {
            counters.count(took);
            counters.failed.fetch_add(1, Relaxed);
        }
    }
}

/// Counts a request of a client that the node has not tried to serve.
pub fn request_rejected() {
    REJECTED.fetch_add(1, Relaxed);
}

/// Counts a write of a client that changed nothing because of a condition.
pub fn condition_failed() {
    FAILED_CONDITIONS.fetch_add(1, Relaxed);
}

/// Counts a write with keys in several shards that this node has coordinated.
pub fn write_crossed() {
    CROSSING_WRITES.fetch_add(1, Relaxed);
}

/// Counts the time that a large write has waited at a leader on this node.
pub(super) fn large_write_waited(waited: Duration) {
    LARGE_WRITE_WAITS.count(waited);
}

/// The gets and small writes of clients since the start.
pub fn small_requests() -> u64 {
    SMALL_REQUESTS.load(Relaxed)
}

/// Those of them that have taken at least [`SLOW_REQUEST_TIME`].
pub fn slow_small_requests() -> u64 {
    SLOW_SMALL_REQUESTS.load(Relaxed)
}

/// The requests since the last call.
pub fn take() -> Traffic {
    Traffic {
        reads: READS.take(),
        writes: WRITES.take(),
        large_writes: LARGE_WRITES.take(),
        large_write_waits: LARGE_WRITE_WAITS.take().latencies,
        rejected: REJECTED.swap(0, Relaxed),
        failed_conditions: FAILED_CONDITIONS.swap(0, Relaxed),
        crossing_writes: CROSSING_WRITES.swap(0, Relaxed),
    }
}

/// The sum of all [`OpenWatches`].
pub fn watches() -> u64 {
    WATCHES.load(Relaxed)
}

/// Watches that are counted until this is dropped.
pub struct OpenWatches(u64);

impl OpenWatches {
    pub fn new(count: usize) -> OpenWatches {
        WATCHES.fetch_add(count as u64, Relaxed);
        OpenWatches(count as u64)
    }

    pub fn set(&mut self, count: usize) {
        if self.0 != count as u64 {
            *self = OpenWatches::new(count);
        }
    }
}

impl Drop for OpenWatches {
    fn drop(&mut self) {
        WATCHES.fetch_sub(self.0, Relaxed);
    }
}

struct Counters {
    buckets: [AtomicU32; BUCKETS],
    failed: AtomicU64,
}

impl Counters {
    const fn new() -> Counters {
        Counters { buckets: [const { AtomicU32::new(0) }; BUCKETS], failed: AtomicU64::new(0) }
    }

    fn count(&self, took: Duration) {
        self.buckets[Latencies::bucket_of(took)].fetch_add(1, Relaxed);
    }

    fn take(&self) -> Answers {
        let counts = self.buckets.iter().map(|count| count.swap(0, Relaxed)).enumerate();
        Answers { latencies: Latencies::of(counts), failed: self.failed.swap(0, Relaxed) }
    }
}

fn counters_of(kind: RequestKind) -> Option<&'static Counters> {
    match kind {
        RequestKind::Get | RequestKind::BatchGet | RequestKind::Scan | RequestKind::EtcdRange => Some(&READS),
        RequestKind::Write
        | RequestKind::EtcdPut
        | RequestKind::EtcdDeleteRange
        | RequestKind::EtcdTxn
        | RequestKind::EtcdCompact
        | RequestKind::EtcdLease => Some(&WRITES),
        RequestKind::LargeWrite | RequestKind::DeleteRange => Some(&LARGE_WRITES),
        RequestKind::Control | RequestKind::Raft => None,
    }
}

/// Whether a healthy node answers each request of this kind quickly.
fn is_small(kind: RequestKind) -> bool {
    matches!(
        kind,
        RequestKind::Get
            | RequestKind::BatchGet
            | RequestKind::Write
            | RequestKind::EtcdPut
            | RequestKind::EtcdTxn
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_request_counts_once_and_an_abandoned_one_fails_only_near_its_deadline() {
        let begin = || ClientRequest::begin(RequestKind::Get, Instant::now(), Duration::from_secs(1));
        let [answered, denied, cancelled, late] = [(); 4].map(|()| begin());
        drop(cancelled);
        tokio::time::advance(Duration::from_millis(900)).await;
        answered.end(Outcome::Done, Duration::from_millis(900));
        denied.end(Outcome::Denied, Duration::ZERO);
        drop(late);
        let Traffic { reads, writes, rejected, .. } = take();
        assert_eq!((reads.latencies.count(), reads.failed, rejected), (2, 1, 1));
        assert_eq!((writes, take()), (Answers::default(), Traffic::default()));

        // The counters belong to the process, so this cannot be a test of its own.
        request_done(RequestKind::LargeWrite, Outcome::Done, Duration::from_secs(1));
        let Traffic { writes, large_writes, .. } = take();
        assert_eq!((writes.latencies.count(), large_writes.latencies.count()), (0, 1));
        assert_eq!((small_requests(), slow_small_requests()), (3, 2));
    }
}
