//! Logs requests for keys that take long. Their keys and values are left out.

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::Instant;
use tracing::warn;

use quorate_base::env::sync::Locked;
use quorate_base::telemetry::metrics::{Outcome, RequestKind};
use quorate_base::types::caller::Caller;

/// Requests logged in an interval. Further ones are counted, and the next line has their number: when a disk fails, all
/// requests are slow.
const LOGGED_MAX: u32 = 10;
const INTERVAL: Duration = Duration::from_secs(1);

/// Logs the requests that take at least a given time.
#[derive(Debug, Default)]
pub(crate) struct SlowRequests {
    /// Zero: no request is logged.
    at_least: Duration,
    recent: Mutex<Recent>,
}

#[derive(Debug, Default)]
struct Recent {
    since: Option<Instant>,
    logged: u32,
    skipped: u64,
}

impl SlowRequests {
    pub(crate) fn new(at_least: Duration) -> SlowRequests {
        SlowRequests { at_least, ..SlowRequests::default() }
    }

    pub(crate) fn done(&self, caller: &Caller, (kind, outcome): (RequestKind, Outcome), took: Duration) {
        let is_for_keys = !matches!(kind, RequestKind::Control | RequestKind::Raft);
        if self.at_least.is_zero() || took < self.at_least || !is_for_keys {
            return;
        }
        let mut recent = self.recent.locked();
        let logged = recent.count(Instant::now());
        drop(recent);
        if let Some(skipped) = logged {
            let address = caller.address.map(|address| address.ip().to_string()).unwrap_or_default();
            let (kind, outcome, took_ms) = (kind.as_str(), outcome.as_str(), took.as_millis() as u64);
            warn!(kind, outcome, took_ms, address, skipped, "slow request");
        }
    }
}

impl Recent {
    /// `None`: do not log this one. Otherwise the number of those that were not logged before.
    fn count(&mut self, now: Instant) -> Option<u64> {
        if self.since.is_none_or(|since| now >= since + INTERVAL) {
            (self.since, self.logged) = (Some(now), 0);
        }
        if self.logged == LOGGED_MAX {
            self.skipped += 1;
            return None;
        }
        self.logged += 1;
        Some(std::mem::take(&mut self.skipped))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_lines_is_limited_and_the_others_are_counted() {
        let (mut recent, began) = (Recent::default(), Instant::now());
        let logged = |recent: &mut Recent, now| (0..15).filter_map(|_| recent.count(now)).collect::<Vec<_>>();
        assert_eq!(logged(&mut recent, began), [0; 10]);
        assert_eq!(logged(&mut recent, began + INTERVAL)[..2], [5, 0]);
    }
}
