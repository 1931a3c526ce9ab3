//! Hybrid logical clock: timestamps that always rise and stay close to wall time. Pure.
//!
//! Timestamps from nodes and clients are *observed*: one that is far in the future is rejected, so that one
//! wrong clock cannot advance the clocks of the whole cluster. Committed timestamps are *adopted* without a
//! check, because otherwise a timestamp could be assigned twice.
//!
//! If a wall clock was ahead and is corrected, the hybrid clock is ahead of it. The hybrid clock then runs
//! slower until the wall clock has caught up. It must not stop: clients take the time for their request ids
//! from responses, and these ids would then always be ahead of the cluster's clock.

use crate::types::Timestamp;

/// How far an observed timestamp may be ahead of the wall clock, in milliseconds. A new leader adopts
/// timestamps that are up to 3 s ahead, and clocks can differ by seconds.
pub const OBSERVE_AHEAD_MS_MAX: u64 = 10_000;

/// The observed timestamp is too far ahead of the wall clock. Nothing was changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the timestamp is {ahead_ms} ms ahead of the wall clock; at most {OBSERVE_AHEAD_MS_MAX} ms are allowed"
)]
pub struct FarFuture {
    /// Milliseconds ahead of the wall clock.
    pub ahead_ms: u64,
}

/// While the clock is ahead of the wall clock, it loses one of this many milliseconds. Clients use clocks of
/// normal speed, so they must wait for the lost time between two writes.
const SLOWER_BY_ONE_IN: u64 = 10;

/// A hybrid logical clock. Every new timestamp is higher than all earlier ones, assigned or received.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Clock {
    last: Timestamp,
    /// The wall time when `last` was set.
    wall_ms: u64,
}

impl Clock {
    /// The last timestamp that was assigned or received.
    pub fn last(&self) -> Timestamp {
        self.last
    }

    /// The current time. It is never before the last timestamp.
    pub fn now_ms(&mut self, wall_ms: u64) -> u64 {
        // If the wall clock was set back, continue from the last timestamp.
        self.wall_ms = self.wall_ms.min(wall_ms);
        let ahead_ms = self.last.wall_ms().saturating_sub(self.wall_ms);
        let lost_ms = (wall_ms - self.wall_ms) / SLOWER_BY_ONE_IN;
        wall_ms + ahead_ms.saturating_sub(lost_ms)
    }

    /// Assigns a timestamp.
    pub fn tick(&mut self, wall_ms: u64) -> Timestamp {
        self.reserve(1, wall_ms)
    }

    /// Assigns `count` (at least 1) consecutive timestamps and returns the first.
    pub fn reserve(&mut self, count: u64, wall_ms: u64) -> Timestamp {
        let now = Timestamp::from_wall(self.now_ms(wall_ms));
        let first = self.last.plus(1).max(now);
        self.adopt(first.plus(count.max(1) - 1), wall_ms);
        first
    }

    /// Receives a timestamp from another node or a client.
    pub fn observe(&mut self, remote: Timestamp, wall_ms: u64) -> Result<(), FarFuture> {
        let ahead_ms = remote.wall_ms().saturating_sub(wall_ms);
        if ahead_ms > OBSERVE_AHEAD_MS_MAX {
            return Err(FarFuture { ahead_ms });
        }
        self.adopt(remote, wall_ms);
        Ok(())
    }

    /// Receives a committed timestamp or an upper limit. Never rejected.
    pub fn adopt(&mut self, timestamp: Timestamp, wall_ms: u64) {
        if timestamp > self.last {
            (self.last, self.wall_ms) = (timestamp, wall_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn timestamps_follow_the_wall_clock_and_rise_even_if_it_does_not() {
        let mut clock = Clock::default();
        assert_eq!(clock.tick(5), Timestamp::from_wall(5));
        assert_eq!(clock.tick(5), Timestamp::from_wall(5).plus(1));
        assert_eq!(clock.tick(4), Timestamp::from_wall(5).plus(2));
        assert_eq!(clock.reserve(10, 4), Timestamp::from_wall(5).plus(3));
        assert_eq!(clock.tick(4), Timestamp::from_wall(5).plus(13));
        assert_eq!(clock.tick(7), Timestamp::from_wall(8));
        assert_eq!(clock.tick(20), Timestamp::from_wall(20));
    }

    #[test]
    fn a_clock_ahead_of_the_wall_clock_runs_slower() {
        const HOUR: u64 = 3_600_000;
        let mut clock = Clock::default();
        clock.adopt(Timestamp::from_wall(3 * HOUR), HOUR);
        assert_eq!(clock.now_ms(HOUR), 3 * HOUR);
        assert_eq!(clock.now_ms(HOUR + 100), 3 * HOUR + 90);
        assert_eq!(clock.tick(HOUR + 100), Timestamp::from_wall(3 * HOUR + 90));
        assert_eq!(clock.now_ms(HOUR + 200), 3 * HOUR + 180);
        // The wall clock is set back again: the time does not fall below the last timestamp.
        assert_eq!(clock.now_ms(0), 3 * HOUR + 90);
        assert_eq!(clock.now_ms(100), 3 * HOUR + 180);
        assert_eq!(clock.now_ms(40 * HOUR), 40 * HOUR);
    }

    #[test]
    fn far_future_timestamps_are_rejected_unless_committed() {
        let mut clock = Clock::default();
        let far = Timestamp::from_wall(OBSERVE_AHEAD_MS_MAX + 101);
        assert_eq!(clock.observe(far, 100), Err(FarFuture { ahead_ms: OBSERVE_AHEAD_MS_MAX + 1 }));
        assert_eq!(clock.last(), Timestamp::ZERO);
        assert_eq!(clock.observe(far, 101), Ok(()));
        clock.adopt(Timestamp::from_wall(1 << 40), 101);
        assert_eq!(clock.tick(101), Timestamp::from_wall(1 << 40).plus(1));
    }

    proptest! {
        #[test]
        fn no_timestamp_is_assigned_twice(steps in prop::collection::vec((0..50u64, 1..5u64, 0..60u64), 1..50)) {
            let mut clock = Clock::default();
            let mut highest = Timestamp::ZERO;
            for (wall, count, remote) in steps {
                let _ = clock.observe(Timestamp::from_wall(remote), wall);
                let now = clock.now_ms(wall);
                prop_assert!(now >= wall && now >= highest.wall_ms());
                let first = clock.reserve(count, wall);
                prop_assert!(first > highest && first >= Timestamp::from_wall(wall));
                highest = first.plus(count - 1);
            }
        }
    }
}
