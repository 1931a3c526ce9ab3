//! Limits the attempts that a client has in progress.
//!
//! A node works on a limited number of requests. Further ones would use up the time of their attempts in queues of the
//! transport, and the outcome of such a write is unknown. So they wait here, where nothing has been sent.
//!
//! A program can stop polling a request while it awaits another one, as with `buffered`. Such a request keeps its permit. So
//! there are two sets of permits: callers take the *direct* ones if they are free, and only tasks wait for the *queued* ones.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::Request;

use crate::patience::written_bytes;

/// Permits in each set. Both together are the calls that a node accepts on one connection. Full: a request waits, and fails as
/// `Overloaded` shortly before its deadline.
const PERMITS: usize = 512;
/// A write takes one more permit for each so many bytes.
const PERMIT_BYTES: usize = 64 * 1024;
/// The time that a request keeps for its attempt, or half of its time if that is less. A later attempt would probably end with
/// an unknown outcome.
const RESERVE: Duration = Duration::from_secs(1);
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The permits for one kind of requests.
pub(super) struct Permits {
    direct: Semaphore,
    queued: Semaphore,
}

impl Default for Permits {
    fn default() -> Permits {
        Permits { direct: Semaphore::new(PERMITS), queued: Semaphore::new(PERMITS) }
    }
}

impl Permits {
    /// Takes a direct permit, if one is free.
    pub(super) fn try_take(&self, request: &Request) -> Option<SemaphorePermit<'_>> {
        self.direct.try_acquire_many(needed(request)).ok()
    }

    /// Waits for a queued permit, for a request with the deadline `end`. Call it only in a task of its own. Cancel-safe.
    pub(super) async fn wait(&self, request: &Request, end: Instant) -> Result<SemaphorePermit<'_>> {
        let reserve = RESERVE.min(end.saturating_duration_since(Instant::now()) / 2);
        let permit = timeout_at(end - reserve, self.queued.acquire_many(needed(request))).await;
        permit.ok().and_then(|permit| permit.ok()).ok_or_else(|| Error::Overloaded {
            queue: "this client's queue of requests".to_owned(),
            retry_after: RETRY_AFTER,
        })
    }
}

/// The number of permits for a request. A watch that waits for changes needs none.
fn needed(request: &Request) -> u32 {
    if !request.wait().is_zero() {
        return 0;
    }
    (1 + written_bytes(request) / PERMIT_BYTES).min(PERMITS) as u32
}
