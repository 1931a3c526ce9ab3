//! Threads for reads that wait for a slow disk. Such a disk needs about a millisecond for a read, and can do dozens at once.

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::sync::Semaphore;

use crate::env::tasks::offload;
use crate::telemetry::metrics;

/// Reads in progress. Full: further ones wait, in the order of their arrival.
pub const READS_MAX: usize = 64;
/// Reads in progress whose memory no budget counts. Each can have a value of the greatest length before it notices. Full: further
/// ones wait.
const UNCLAIMED_READS_MAX: usize = 16;
/// Reads of a list that share a thread, if there are more than threads.
const READS_IN_A_ROW_MAX: usize = 8;
/// Starting a thread costs more processor time than a read. So each thread gets reads that take about this long together.
const ROW_TIME: Duration = Duration::from_millis(1);

/// Reads that only bring keys into the cache of the engine. No result depends on them.
#[derive(Default)]
pub struct EarlyReads {
    pub reads: Vec<Box<dyn FnOnce() + Send>>,
    /// How long a read takes at present.
    pub each: Duration,
}

impl EarlyReads {
    /// How many reads share a thread. `None`: all together take too little time for another thread.
    fn row_length(&self) -> Option<usize> {
        let count = self.reads.len();
        let short_row = (ROW_TIME.as_micros() / self.each.as_micros().max(1)) as usize;
        let shared_row = count.div_ceil(READS_MAX).min(READS_IN_A_ROW_MAX);
        (count > short_row / 2).then_some(short_row.max(shared_row))
    }
}

/// Clones share the limit.
#[derive(Clone)]
pub struct DiskReads {
    permits: Arc<Semaphore>,
    unclaimed_permits: Arc<Semaphore>,
}

impl Default for DiskReads {
    fn default() -> DiskReads {
        DiskReads {
            permits: Arc::new(Semaphore::new(READS_MAX)),
            unclaimed_permits: Arc::new(Semaphore::new(UNCLAIMED_READS_MAX)),
        }
    }
}

impl DiskReads {
    /// Like [`offload`], within the limit. Cancel-safe: a read that has begun keeps its permit until it ends.
    pub async fn run<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> T {
        metrics::disk_reads(1);
        offload_within(&self.permits, read).await
    }

    /// Like [`offload`], for a read whose memory no budget counts. Cancel-safe in the same way.
    pub async fn run_unclaimed<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> T {
        offload_within(&self.unclaimed_permits, read).await
    }

    /// Returns when all reads are done. Only as many wait at once as there are permits, so a long list does not keep other
    /// callers waiting until its end. Cancel-safe.
    pub async fn run_all(&self, early: EarlyReads) {
        let Some(length) = early.row_length() else { return };
        let mut reads = early.reads;
        metrics::disk_reads(reads.len());
        let mut rows = Vec::new();
        while !reads.is_empty() {
            let row = reads.split_off(reads.len().saturating_sub(length));
            rows.push(move || row.into_iter().for_each(|read| read()));
        }
        stream::iter(rows).for_each_concurrent(READS_MAX, |row| offload_within(&self.permits, row)).await;
    }
}

async fn offload_within<T: Send + 'static>(
    permits: &Arc<Semaphore>,
    read: impl FnOnce() -> T + Send + 'static,
) -> T {
    let permit = Arc::clone(permits).acquire_owned().await.expect("the semaphore is never closed");
    // The permit returns with the result. So the limit also bounds the values that their callers have not taken yet.
    offload(move || (read(), permit)).await.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_threads_follows_the_time_of_a_read() {
        let threads = |count: usize, each_us| {
            let reads = (0..count).map(|_| Box::new(|| ()) as _).collect();
            let early = EarlyReads { reads, each: Duration::from_micros(each_us) };
            early.row_length().map_or(0, |length| count.div_ceil(length))
        };
        assert_eq!([0, 5, 6, 64].map(|count| threads(count, 100)), [0, 0, 1, 7]);
        assert_eq!([0, 1, 64, 128].map(|count| threads(count, 1_000)), [0, 1, 64, 64]);
        assert_eq!([0, 1, 64].map(|count| threads(count, 2_000)), [0, 1, 64]);
    }
}
