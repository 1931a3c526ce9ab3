//! Decides whether a voter is too slow for its leader to keep the log for it. Pure.
//!
//! A voter that loses its log needs a snapshot, and its group has one copy less until then. So a long log alone is no reason:
//! a voter may stall for some seconds, or need minutes to catch up after a large snapshot. It is too slow only if it receives
//! less than its shard writes.

use std::time::Duration;

/// How long a voter may fall further behind.
const PATIENCE: Duration = Duration::from_secs(15);

/// The lag of a voter that receives entries.
#[derive(Default)]
pub(super) struct Lag {
    /// The fewest entries that it has lacked since its log became too long, and the time of that.
    least: Option<(u64, Duration)>,
}

impl Lag {
    /// Records how many entries the voter lacks; `None` if its log is within the limit. Returns whether it is too slow.
    pub(super) fn record(&mut self, entries: Option<u64>, now: Duration) -> bool {
        self.least = entries
            .map(|entries| self.least.filter(|(least, _)| *least <= entries).unwrap_or((entries, now)));
        self.least.is_some_and(|(_, since)| now.saturating_sub(since) >= PATIENCE)
    }
}

/// A snapshot that is being sent to a voter.
pub(super) struct Transfer {
    pub(super) age: Duration,
    /// The part of that time in which the sender waited for the voter, and not for its own disk or rate limit.
    pub(super) waited: Duration,
    pub(super) taken_bytes: u64,
    /// Time since the voter took the last chunk.
    pub(super) idle: Duration,
    /// Whether the voter has installed it, or the sending has failed.
    pub(super) has_ended: bool,
    /// Whether the voter was too slow a short time ago.
    pub(super) was_slow: bool,
}

impl Transfer {
    /// The most log that may be written meanwhile; `None` if only the disk limits it. A voter that takes the snapshot faster
    /// than the log grows will catch up, whatever the size of both.
    pub(super) fn log_bytes_max(&self, usual_bytes: u64) -> Option<u64> {
        // Chunks need no sync, so a slow disk shows only after the last one. But the first installation may take long anyway.
        if self.idle >= PATIENCE && (self.was_slow || self.has_ended) {
            return Some(usual_bytes);
        }

        let is_judged = (self.was_slow || self.age >= PATIENCE) && 2 * self.waited > self.age;
        is_judged.then(|| usual_bytes.max(self.taken_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first checkpoint at which the voter is too slow.
    fn too_slow_at(lags: &[Option<u64>]) -> Option<usize> {
        let mut lag = Lag::default();
        (0..).zip(lags).position(|(number, entries)| lag.record(*entries, number * Duration::from_secs(5)))
    }

    #[test]
    fn only_a_voter_that_does_not_catch_up_is_too_slow() {
        assert_eq!(too_slow_at(&[100, 200, 300, 400].map(Some)), Some(3));
        assert_eq!(too_slow_at(&[100, 300, 200, 150].map(Some)), Some(3));
        assert_eq!(too_slow_at(&[900, 950, 980, 800, 700, 750, 600].map(Some)), None);
        assert_eq!(too_slow_at(&[Some(100), Some(200), None, Some(100), Some(200), Some(300)]), None);
    }

    #[test]
    fn the_log_after_a_snapshot_is_limited_only_if_the_voter_is_the_bottleneck() {
        let limit = |age_s, waited_s, taken_bytes, was_slow| {
            let (age, waited) = (Duration::from_secs(age_s), Duration::from_secs(waited_s));
            Transfer { age, waited, taken_bytes, was_slow, idle: Duration::ZERO, has_ended: false }
                .log_bytes_max(64)
        };
        assert_eq!(limit(20, 19, 10, false), Some(64));
        assert_eq!(limit(20, 19, 500, false), Some(500));
        assert_eq!(limit(20, 5, 10, true), None, "the rate limit of the sender delays it");
        assert_eq!(limit(5, 5, 10, false), None);
        assert_eq!(limit(5, 5, 10, true), Some(64));

        let after_last_chunk = |was_slow, has_ended| {
            Transfer {
                age: PATIENCE,
                waited: PATIENCE,
                idle: PATIENCE,
                taken_bytes: 500,
                was_slow,
                has_ended,
            }
            .log_bytes_max(64)
        };
        assert_eq!(after_last_chunk(false, false), Some(500));
        assert_eq!(after_last_chunk(true, false), Some(64));
        assert_eq!(after_last_chunk(false, true), Some(64));
    }
}
