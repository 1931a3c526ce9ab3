//! Threads for reads that wait for a slow disk. Such a disk needs about a millisecond for a read, and can do dozens at once.

use std::sync::Arc;

use futures::{StreamExt, stream};
use tokio::sync::Semaphore;

use crate::env::tasks::offload;
use crate::telemetry::metrics;

/// Reads in progress. Full: further ones wait, in the order of their arrival.
pub const READS_MAX: usize = 64;
/// Reads of a list that share a thread, if there are more than threads.
const READS_IN_A_ROW_MAX: usize = 8;

/// Clones share the limit.
#[derive(Clone)]
pub struct DiskReads {
    permits: Arc<Semaphore>,
}

impl Default for DiskReads {
    fn default() -> DiskReads {
        DiskReads { permits: Arc::new(Semaphore::new(READS_MAX)) }
    }
}

impl DiskReads {
    /// Like [`offload`], within the limit. Cancel-safe: a read that has begun keeps its permit until it ends.
    pub async fn run<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> T {
        metrics::disk_reads(1);
        self.with_permit(read).await
    }

    /// Returns when all reads are done. Only as many wait at once as there are permits, so a long list does not keep other
    /// callers waiting until its end. Cancel-safe.
    pub async fn run_all(&self, mut reads: Vec<Box<dyn FnOnce() + Send>>) {
        metrics::disk_reads(reads.len());
        let length = reads.len().div_ceil(READS_MAX).min(READS_IN_A_ROW_MAX);
        let mut rows = Vec::new();
        while !reads.is_empty() {
            let row = reads.split_off(reads.len().saturating_sub(length));
            rows.push(move || row.into_iter().for_each(|read| read()));
        }
        stream::iter(rows).for_each_concurrent(READS_MAX, |row| self.with_permit(row)).await;
    }

    async fn with_permit<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let permit = Arc::clone(&self.permits).acquire_owned().await.expect("the semaphore is never closed");
        // The permit returns with the result. So the limit also bounds the values that their callers have not taken yet.
        offload(move || (work(), permit)).await.0
    }
}
