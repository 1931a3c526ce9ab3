//! Limits how fast a node sends snapshots, so that client requests stay fast. The rate is shared by all
//! groups. Only a few snapshots are sent at once: with a thousand in parallel, each would exceed its time
//! limit and restart. Snapshots for read replicas have permits of their own, so that slow ones never delay a voter.

use crate::env::sync::Locked;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, sleep, sleep_until};

/// Snapshots that a node sends at once. Further ones wait.
const SENDING_MAX: usize = 4;
/// Callers pass at once until they are this far ahead of the rate. A timer takes at least a millisecond, which is more than
/// a chunk may take.
const AHEAD_MAX: Duration = Duration::from_millis(20);
/// How often a snapshot for a read replica checks whether those for voters have ended.
const VOTERS_CHECK: Duration = Duration::from_millis(100);

/// Limits bytes per second. Callers pass in the order of their calls.
#[derive(Debug)]
pub struct SnapshotThrottle {
    permits: Semaphore,
    read_replica_permits: Semaphore,
    /// 0: unlimited.
    bytes_per_second: AtomicU64,
    /// When the next caller may pass.
    next_free: Mutex<Option<Instant>>,
}

impl Default for SnapshotThrottle {
    fn default() -> SnapshotThrottle {
        SnapshotThrottle {
            permits: Semaphore::new(SENDING_MAX),
            read_replica_permits: Semaphore::new(SENDING_MAX),
            bytes_per_second: AtomicU64::new(0),
            next_free: Mutex::new(None),
        }
    }
}

impl SnapshotThrottle {
    /// Waits until another snapshot may be sent. The permit is held while it is sent. Cancel-safe.
    pub async fn acquire(&self) -> SemaphorePermit<'_> {
        let permit = self.permits.acquire().await;
        permit.expect("the semaphore is never closed")
    }

    /// The same for a read replica. It also waits while snapshots for voters are being sent. Cancel-safe.
    pub async fn acquire_for_read_replica(&self) -> SemaphorePermit<'_> {
        let permit = self.read_replica_permits.acquire().await;
        while self.permits.available_permits() < SENDING_MAX {
            sleep(VOTERS_CHECK).await;
        }
        permit.expect("the semaphore is never closed")
    }

    /// Changes the rate.
    pub fn set(&self, bytes_per_second: u64) {
        let before = self.bytes_per_second.swap(bytes_per_second, Ordering::Relaxed);
        if before != bytes_per_second {
            // Waiting time computed with the old rate no longer counts.
            *self.next_free.locked() = None;
        }
    }

    /// Waits until this many bytes may be sent. Cancel-safe: a dropped call has still used its share.
    pub async fn wait_for(&self, bytes: usize) {
        let rate = self.bytes_per_second.load(Ordering::Relaxed);
        if rate == 0 {
            return;
        }
        let takes = Duration::from_secs_f64(bytes as f64 / rate as f64);
        let begins = {
            let mut next_free = self.next_free.locked();
            let begins = next_free.unwrap_or_else(Instant::now).max(Instant::now());
            *next_free = Some(begins + takes);
            begins
        };
        if begins > Instant::now() + AHEAD_MAX {
            sleep_until(begins).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn the_number_of_parallel_snapshots_is_limited() {
        let snapshot_throttle = SnapshotThrottle::default();
        let mut permits = Vec::new();
        for _ in 0..SENDING_MAX {
            permits.push(snapshot_throttle.acquire().await);
        }
        assert!(snapshot_throttle.acquire().now_or_never().is_none());
        permits.pop();
        assert!(snapshot_throttle.acquire().now_or_never().is_some());
    }

    #[tokio::test]
    async fn snapshots_for_voters_go_before_those_for_read_replicas() {
        let snapshot_throttle = SnapshotThrottle::default();
        let for_read_replica = || snapshot_throttle.acquire_for_read_replica().now_or_never();
        let slow: Vec<_> = (0..SENDING_MAX).map(|_| for_read_replica().unwrap()).collect();
        let _for_voter = snapshot_throttle.acquire().now_or_never().unwrap();
        drop(slow);
        assert!(for_read_replica().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn a_sender_waits_only_when_it_is_far_ahead_of_the_rate() {
        let snapshot_throttle = SnapshotThrottle::default();
        snapshot_throttle.set(1_000);
        let passes = |_: &u32| snapshot_throttle.wait_for(3).now_or_never().is_some();
        // The seventh call is 18 ms ahead, and the eighth 21 ms.
        assert_eq!((0..100).take_while(passes).count(), 7);
    }

    #[tokio::test(start_paused = true)]
    async fn senders_share_the_rate_and_unused_capacity_is_not_saved() {
        let snapshot_throttle = Arc::new(SnapshotThrottle::default());
        let began = Instant::now();
        snapshot_throttle.wait_for(1 << 30).await;
        assert_eq!(began.elapsed(), Duration::ZERO, "unlimited without a rate");
        snapshot_throttle.set(1_000);
        let send = || {
            let snapshot_throttle = Arc::clone(&snapshot_throttle);
            async move {
                for _ in 0..10 {
                    snapshot_throttle.wait_for(100).await;
                }
            }
        };
        tokio::join!(send(), send());
        // The last of twenty callers waits for the nineteen before it.
        assert_eq!(began.elapsed().as_millis() / 10, 190);
        sleep(Duration::from_secs(100)).await;
        let began = Instant::now();
        snapshot_throttle.wait_for(1_000).await;
        snapshot_throttle.wait_for(1_000).await;
        assert_eq!(began.elapsed().as_millis() / 10, 100);
    }
}
