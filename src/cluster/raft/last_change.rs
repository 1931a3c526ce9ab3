//! When a replica has last changed. Reading it takes no lock, because periodic tasks do so for all replicas.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::Instant;

pub(super) struct LastChange {
    opened: Instant,
    after_ms: AtomicU64,
}

impl LastChange {
    pub(super) fn new() -> LastChange {
        LastChange { opened: Instant::now(), after_ms: AtomicU64::new(0) }
    }

    /// Called after the change is visible.
    pub(super) fn record(&self) {
        self.after_ms.fetch_max(self.opened.elapsed().as_millis() as u64, Ordering::Release);
    }

    pub(super) fn is_since(&self, since: Instant) -> bool {
        self.after_ms.load(Ordering::Acquire)
            >= since.saturating_duration_since(self.opened).as_millis() as u64
    }
}
