//! Checks that a keyspace has a leader, once for all watch streams on a node. Kubernetes has hundreds that require one.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use quorate_api::error::Result;

/// The time between two checks.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);
/// The limit for each. A read waits a second for a lagging replica before it goes to the leader.
const READ_MAX: Duration = Duration::from_millis(1_500);

/// Locked during a check, so that the other streams wait for its result.
#[derive(Default)]
pub(super) struct LeaderChecks(Mutex<LastCheck>);

#[derive(Default)]
struct LastCheck {
    ended: Option<Instant>,
    succeeded: Option<Instant>,
}

impl LeaderChecks {
    /// When a linearizable read has last succeeded. Makes `read` unless another one has just ended. Cancel-safe.
    pub(super) async fn last_seen<T>(&self, read: impl Future<Output = Result<T>>) -> Option<Instant> {
        let mut last = self.0.lock().await;
        // Half, or a single stream would skip every other check.
        if last.ended.is_none_or(|ended| ended.elapsed() >= INTERVAL / 2) {
            let has_leader = matches!(timeout(READ_MAX, read).await, Ok(Ok(_)));
            last.ended = Some(Instant::now());
            last.succeeded = if has_leader { last.ended } else { last.succeeded };
        }
        last.succeeded
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::pending;

    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_thousand_streams_share_one_check_with_and_without_a_leader() {
        let (checks, reads, began) = (LeaderChecks::default(), Cell::new(0), Instant::now());
        let read = async |has_leader: bool| {
            reads.set(reads.get() + 1);
            if has_leader { Ok(()) } else { pending().await }
        };
        for has_leader in [true, false] {
            let seen = join_all((0..1_000).map(|_| checks.last_seen(read(has_leader)))).await;
            assert_eq!((seen, reads.take()), (vec![Some(began); 1_000], 1));
            sleep(INTERVAL).await;
        }
    }
}
