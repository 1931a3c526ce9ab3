//! The part of `quorate restore` that lets keys expire as they would have, by the rules of [`crate::backup::lifetimes`].

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use quorate_base::env::clock::Clock;
use quorate_base::env::sync::Locked;
use quorate_base::types::request::KeyVersion;

use crate::backup::chain::Chain;
use crate::backup::lifetimes::{Shortened, shorten};
use crate::backup::manifest::NEEDS_TTL;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;

/// Between the clocks of the target and of the command.
const CLOCK_DIFFERENCE_MAX: Duration = Duration::from_secs(60);

/// The clock of a restore, and what it has found in the records so far.
pub(super) struct Expiry {
    /// The time at `created`.
    clock_ms: u64,
    created: Instant,
    /// How long the source had been lost at `created`, at least; `None` if its locks need no wait.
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

    /// How long clients of the source can still count on a lock that the target lacks.
    pub(super) fn lock_wait(&self) -> Duration {
        let longest_lock = self.found.locked().longest_lock;
        longest_lock.saturating_sub(self.lost_for.unwrap_or_default() + self.created.elapsed())
    }

    pub(super) async fn wait_for_locks(&self, context: &Context) {
        let left = self.lock_wait();
        if !left.is_zero() {
            context.note(&format!("all keys are stored; waiting {}", lock_wait_reason(left)));
            sleep(left).await;
        }
    }
}

pub(super) fn lock_wait_reason(wait: Duration) -> String {
    format!(
        "{} s, because keys with a time to live of up to 10 minutes may be locks that clients of the lost cluster still hold; if \
         they are not, or these clients have stopped, run the restore with --ignore-locks",
        wait.as_secs() + 1
    )
}

/// The time by which the keys of a backup expire. One wrong clock must neither end them nor bring them back.
pub(super) fn agreed_time_ms(chain: &Chain, target_ms: u64) -> Result<u64, Failure> {
    let own_ms = Clock::system().wall_ms();
    let difference = Duration::from_millis(target_ms.abs_diff(own_ms));
    let has_ttls =
        chain.backups.iter().any(|backup| backup.manifest.needs.iter().any(|need| need == NEEDS_TTL));
    if has_ttls && difference > CLOCK_DIFFERENCE_MAX {
        let side = if target_ms > own_ms { "ahead of" } else { "behind" };
        return Err(Failure::error(format!(
            "the clock of the target is {} s {side} that of this machine, so it is not known which keys have expired; nothing was \
             changed; correct the clocks",
            difference.as_secs()
        )));
    }
    Ok(target_ms.min(own_ms))
}
