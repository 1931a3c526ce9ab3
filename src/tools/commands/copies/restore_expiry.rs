//! The part of `quorate restore` that lets keys expire as they would have, by the rules of [`crate::backup::lifetimes`].

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use quorate_base::env::sync::Locked;
use quorate_base::types::request::KeyVersion;

use crate::backup::lifetimes::{Shortened, shorten};
use crate::commands::common::context::Context;

/// The clock of a restore, and what it has found in the records so far.
pub(super) struct Expiry {
    /// The time of the target at `created`.
    clock_ms: u64,
    created: Instant,
    /// How long the source had been lost at `created`, at least; `None` if it is the target, which has all its locks.
    lost_for: Option<Duration>,
    found: Mutex<Shortened>,
}

impl Expiry {
    pub(super) fn new(clock_ms: u64, lost_for: Option<Duration>) -> Expiry {
        Expiry { clock_ms, created: Instant::now(), lost_for, found: Mutex::default() }
    }

    /// Removes the expired records, and gives the others their remaining times.
    pub(super) fn apply(&self, records: &mut Vec<KeyVersion>) {
        let now_ms = self.clock_ms + self.created.elapsed().as_millis() as u64;
        // Nodes report whole seconds. Without the margin, a key that is newer than the target could cause a wait.
        let lost_ms =
            self.lost_for.map_or(0, |time| self.clock_ms.saturating_sub((time.as_secs() + 1) * 1_000));
        let found = shorten(records, now_ms, lost_ms);
        *self.found.locked() += found;
    }

    pub(super) fn expired(&self) -> u64 {
        self.found.locked().expired
    }

    /// Waits until no client of the source can count on a lock that the target lacks.
    pub(super) async fn wait_for_locks(&self, context: &Context) {
        let longest_lock = self.found.locked().longest_lock;
        let left = longest_lock.saturating_sub(self.lost_for.unwrap_or_default() + self.created.elapsed());
        if left.is_zero() {
            return;
        }

        context.note(&format!(
            "all keys are stored; waiting {} s, because clients of the lost cluster may still hold locks that they renewed \
             after the backup",
            left.as_secs() + 1
        ));
        sleep(left).await;
    }
}
