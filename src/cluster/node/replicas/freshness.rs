//! When a replica last had all acknowledged writes, and what it still lacks. `fresh_reads.rs` uses it.

use std::sync::Mutex;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use quorate_base::types::Position;

#[derive(Default)]
pub(super) struct Freshness {
    pub(super) confirmed: Mutex<Confirmed>,
    /// Notified when [`Confirmed::wanted`] is set after a pause.
    pub(super) first_reader: Notify,
}

#[derive(Default)]
pub(super) struct Confirmed {
    /// By both clocks: the monotonic one stops while the machine is suspended, and the wall clock can be set back.
    pub(super) at: Option<(Instant, u64)>,
    pub(super) is_renewing: bool,
    /// For a read replica: what its recent readers have asked for.
    pub(super) wanted: Option<Wanted>,
    /// For a follower: the last read position that it has not applied in time.
    pub(super) overdue: Option<Position>,
}

#[derive(Clone, Copy)]
pub(super) struct Wanted {
    /// The shortest bound.
    pub(super) bound: Duration,
    pub(super) last_read: Instant,
}

impl Wanted {
    pub(super) fn combined_with(self, other: Wanted) -> Wanted {
        Wanted { bound: self.bound.min(other.bound), last_read: self.last_read.max(other.last_read) }
    }
}
