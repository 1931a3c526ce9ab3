//! Creates request ids with the time of the cluster's clock. Pure: time and random numbers come from two
//! functions.
//!
//! A shard uses the time in the id to recognize late repetitions. Therefore an id has the time of the
//! cluster's clock once a response has contained it, and before that the local time.

use std::sync::atomic::{AtomicI64, AtomicU32, Ordering};

use quorate_base::types::job::JobTag;
use quorate_base::types::{RequestId, Timestamp};

type WallMs = Box<dyn Fn() -> u64 + Send + Sync>;
type Randomness = Box<dyn Fn() -> [u8; 10] + Send + Sync>;

/// Creates request ids. Shared by all requests of a client.
pub struct RequestIds {
    wall_ms: WallMs,
    randomness: Randomness,
    /// The cluster's clock minus the local clock, at the last response. It is too small by the travel time of
    /// the response. That is safe, because an id must not be ahead of the cluster's clock.
    offset_ms: AtomicI64,
}

impl RequestIds {
    /// Uses the given wall clock (milliseconds since the Unix epoch) and source of random bytes.
    pub fn new(
        wall_ms: impl Fn() -> u64 + Send + Sync + 'static,
        randomness: impl Fn() -> [u8; 10] + Send + Sync + 'static,
    ) -> RequestIds {
        RequestIds {
            wall_ms: Box::new(wall_ms),
            randomness: Box::new(randomness),
            offset_ms: AtomicI64::new(0),
        }
    }

    /// A new id.
    pub fn next(&self) -> RequestId {
        let offset = self.offset_ms.load(Ordering::Relaxed);
        let wall_ms = (self.wall_ms)().saturating_add_signed(offset);
        RequestId::new(wall_ms, (self.randomness)())
    }

    /// Adjusts to the cluster's clock, as shown by the timestamp of a response.
    pub fn observe(&self, timestamp: Timestamp) {
        if timestamp == Timestamp::ZERO {
            return;
        }
        self.observe_wall(timestamp.wall_ms());
    }

    /// Adjusts to the cluster's clock, in milliseconds since the Unix epoch.
    pub fn observe_wall(&self, cluster_ms: u64) {
        let offset = cluster_ms.cast_signed() - (self.wall_ms)().cast_signed();
        self.offset_ms.store(offset, Ordering::Relaxed);
    }

    /// A random number from 0 to below 1, to spread the retries of different clients.
    pub fn jitter(&self) -> f64 {
        let bytes = (self.randomness)();
        let number = u32::from_be_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]);
        f64::from(number) / (f64::from(u32::MAX) + 1.0)
    }
}

/// Gives the request ids of a job its tag.
pub(crate) struct JobIds {
    tag: JobTag,
    next_number: AtomicU32,
}

impl JobIds {
    /// The numbers begin at random, since a continuation of the job has the same tag, and may run at the same time.
    pub(crate) fn new(tag: JobTag, ids: &RequestIds) -> JobIds {
        let [.., a, b, c, d] = (ids.randomness)();
        JobIds { tag, next_number: AtomicU32::new(u32::from_be_bytes([a, b, c, d])) }
    }

    /// An id of the job with the time of this one.
    pub(crate) fn tagged(&self, id: RequestId) -> RequestId {
        self.tag.request_id(id.wall_ms(), self.next_number.fetch_add(1, Ordering::Relaxed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids() -> RequestIds {
        RequestIds::new(|| 1_000_000, || [7; 10])
    }

    #[test]
    fn ids_use_the_local_clock_before_the_first_response() {
        assert_eq!(ids().next().wall_ms(), 1_000_000);
    }

    #[test]
    fn ids_use_the_clusters_clock_after_a_response() {
        let ids = ids();
        ids.observe(Timestamp::from_wall(1_500_000));
        assert_eq!(ids.next().wall_ms(), 1_500_000);
        ids.observe(Timestamp::from_wall(400_000));
        assert_eq!(ids.next().wall_ms(), 400_000);
    }

    #[test]
    fn a_response_without_a_timestamp_is_ignored() {
        let ids = ids();
        ids.observe(Timestamp::ZERO);
        assert_eq!(ids.next().wall_ms(), 1_000_000);
    }

    #[test]
    fn jitter_stays_below_one() {
        assert!(RequestIds::new(|| 0, || [0xff; 10]).jitter() < 1.0);
        assert_eq!(RequestIds::new(|| 0, || [0; 10]).jitter(), 0.0);
    }
}
