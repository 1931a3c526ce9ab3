//! Limits the processor time that a node spends on hashing stored data while its processors are busy.
//!
//! The node hashes one page at a time, for its own shards and for other leaders alike. While the processors of the machine
//! or container are busy, a pause follows each page, in proportion to the processor time of that page. A simulation has
//! neither permits nor pauses.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep_until, timeout};

use quorate_base::env::rng;
use quorate_base::env::tasks::{background, processor_time};
use quorate_base::telemetry::processors::Processors;

/// From this use on, the processors are busy. The scrubbing of three idle nodes on two cores stays below it.
const BUSY_PERCENT: u64 = 60;
/// The kernel counts in steps of 10 ms, so a shorter time would give no useful mean.
const MEASURED_MIN: Duration = Duration::from_secs(1);
/// The pause as a multiple of the processor time. Hashing gets 4 % of a core, and its calls stay within another 1 %.
const PAUSE_FACTOR: u32 = 24;
/// So that a page with a very long history does not stop the others.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long a caller waits for its permit. Leaders of all releases wait 5 s for an answer, which includes the hashing.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// Gives out permits in the order of the calls. At most one caller of each leading node waits. Clones share the state.
#[derive(Clone, Default)]
pub(super) struct Pace(Arc<Mutex<Pauses>>);

/// The right to hash one page.
pub(super) struct Permit(Option<OwnedMutexGuard<Pauses>>);

#[derive(Default)]
struct Pauses {
    /// The end of the last pause.
    until: Option<Instant>,
    processors: Option<Processors>,
    /// When the processors were last measured, and whether they were busy.
    measured: Option<(Instant, bool)>,
}

impl Pace {
    /// Waits for a permit; `None` after [`WAIT_MAX`]. Cancel-safe.
    pub(super) async fn maybe_permit(&self) -> Option<Permit> {
        if rng::is_seeded() {
            return Some(Permit(None));
        }
        let permit = async {
            let pauses = Arc::clone(&self.0).lock_owned().await;
            if let Some(until) = pauses.until {
                sleep_until(until).await;
            }
            Permit(Some(pauses))
        };
        timeout(WAIT_MAX, permit).await.ok()
    }

    /// Waits as long as necessary. It queues again like another leader, which would otherwise never be first during long
    /// pauses. Cancel-safe.
    pub(super) async fn permit(&self) -> Permit {
        loop {
            if let Some(permit) = self.maybe_permit().await {
                return permit;
            }
        }
    }
}

impl Permit {
    /// Runs blocking work. If the call is dropped, the work continues and still causes its pause.
    pub(super) async fn run<T: Send + 'static>(self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let Some(mut pauses) = self.0 else {
            return background(work).await;
        };
        background(move || {
            let before = processor_time();
            let done = work();
            let is_busy = pauses.is_busy();
            pauses.begin(processor_time().saturating_sub(before), is_busy);
            done
        })
        .await
    }
}

impl Pauses {
    /// Begins the pause after work that took this much processor time.
    fn begin(&mut self, worked: Duration, is_busy: bool) {
        self.until = is_busy.then(|| Instant::now() + (worked * PAUSE_FACTOR).min(PAUSE_MAX));
    }

    /// May read files of the kernel.
    fn is_busy(&mut self) -> bool {
        if let Some((_, is_busy)) = self.measured.filter(|(at, _)| at.elapsed() < MEASURED_MIN) {
            return is_busy;
        }
        let percent = self.processors.get_or_insert_with(|| Processors::over(1)).busy_percent();
        let is_busy = percent.is_some_and(|percent| percent >= BUSY_PERCENT);
        self.measured = Some((Instant::now(), is_busy));
        is_busy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three leaders hash ten pages each. Returns the whole seconds of virtual time that this takes.
    async fn seconds_for_pages(worked_ms: u64, is_busy: bool) -> u64 {
        let (pace, began) = (Pace::default(), Instant::now());
        let leader = || async {
            for _ in 0..10 {
                let mut pauses = pace.permit().await.0.unwrap();
                pauses.begin(Duration::from_millis(worked_ms), is_busy);
            }
        };
        tokio::join!(leader(), leader(), leader());
        began.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn all_leaders_share_the_limit_of_a_busy_node_and_complete_their_pages() {
        assert_eq!(seconds_for_pages(50, false).await, 0);
        // 29 pauses of 1.2 s, and of the longest time.
        assert_eq!(seconds_for_pages(50, true).await, 34);
        assert_eq!(seconds_for_pages(100_000, true).await, 29 * 60);
    }

    #[tokio::test(start_paused = true)]
    async fn a_question_is_refused_if_its_permit_would_be_too_late() {
        let pace = Pace::default();
        pace.permit().await.0.unwrap().begin(Duration::from_millis(125), true);
        assert!(pace.maybe_permit().await.is_none());
        assert!(pace.maybe_permit().await.is_some());
    }
}
