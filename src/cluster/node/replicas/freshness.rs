//! When a replica last had all acknowledged writes. `fresh_reads.rs` uses it.

use std::sync::Mutex;

use tokio::time::Instant;

#[derive(Default)]
pub(super) struct Freshness(pub(super) Mutex<Confirmed>);

#[derive(Default)]
pub(super) struct Confirmed {
    /// By both clocks: the monotonic one stops while the machine is suspended, and the wall clock can be set back.
    pub(super) at: Option<(Instant, u64)>,
    pub(super) is_renewing: bool,
}
