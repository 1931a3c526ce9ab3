//! Hybrid logical clock: timestamps that always rise and stay close to wall time. Pure.
//!
//! Callers reject timestamps from nodes and clients that are far in the future, so that one wrong clock cannot
//! advance the clocks of the whole cluster. Committed timestamps are adopted without a check, because otherwise a
//! timestamp could be assigned twice.
//!
//! If a wall clock was ahead and is corrected, the hybrid clock is ahead of it. The hybrid clock then runs
//! slower until the wall clock has caught up. It must not stop: clients take the time for their request ids
//! from responses, and these ids would then always be ahead of the cluster's clock.
//!
//! It runs with the monotonic clock then. If it followed the wall clock, the correction of a wall clock that was an
//! hour behind would move it ahead by that hour.

use crate::types::Timestamp;

/// How far an observed timestamp may be ahead of the wall clock, in milliseconds. A new leader adopts
/// timestamps that are up to 3 s ahead, and clocks can differ by seconds.
pub const OBSERVE_AHEAD_MS_MAX: u64 = 10_000;

/// While the clock is ahead of the wall clock, it loses one of this many milliseconds. Clients use clocks of
/// normal speed, so they must wait for the lost time between two writes.
const SLOWER_BY_ONE_IN: u64 = 10;

/// The clocks of a node at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Since the Unix epoch. It can jump.
    pub wall_ms: u64,
    /// Since the start of the node. It never jumps.
    pub uptime_ms: u64,
}

/// A hybrid logical clock. Every new timestamp is higher than all earlier ones, assigned or received.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Clock {
    last: Timestamp,
    /// The uptime when `last` was set.
    uptime_ms: u64,
}

impl Clock {
    /// The current time. It is never before the last timestamp.
    pub fn now_ms(&self, now: Now) -> u64 {
        // Not a share of the difference, which would be rounded to nothing between frequent writes.
        let slowed = |uptime_ms: u64| uptime_ms - uptime_ms / SLOWER_BY_ONE_IN;
        let passed_ms = slowed(now.uptime_ms).saturating_sub(slowed(self.uptime_ms));
        now.wall_ms.max(self.last.wall_ms() + passed_ms)
    }

    /// Assigns `count` (at least 1) consecutive timestamps and returns the first.
    pub fn reserve(&mut self, count: u64, now: Now) -> Timestamp {
        let first = self.last.plus(1).max(Timestamp::from_wall(self.now_ms(now)));
        self.adopt(first.plus(count.max(1) - 1), now);
        first
    }

    /// Receives a committed timestamp or an upper limit. Never rejected.
    pub fn adopt(&mut self, timestamp: Timestamp, now: Now) {
        if timestamp > self.last {
            (self.last, self.uptime_ms) = (timestamp, now.uptime_ms);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const HOUR: u64 = 3_600_000;

    fn at(wall_ms: u64, uptime_ms: u64) -> Now {
        Now { wall_ms, uptime_ms }
    }

    #[test]
    fn timestamps_follow_the_wall_clock_and_rise_even_if_it_does_not() {
        let mut clock = Clock::default();
        assert_eq!(clock.reserve(1, at(5, 0)), Timestamp::from_wall(5));
        assert_eq!(clock.reserve(1, at(5, 0)), Timestamp::from_wall(5).plus(1));
        assert_eq!(clock.reserve(10, at(4, 0)), Timestamp::from_wall(5).plus(2));
        assert_eq!(clock.reserve(1, at(4, 0)), Timestamp::from_wall(5).plus(12));
        assert_eq!(clock.reserve(1, at(7, 3)), Timestamp::from_wall(8));
        assert_eq!(clock.reserve(1, at(20, 4)), Timestamp::from_wall(20));
    }

    #[test]
    fn a_clock_ahead_of_the_wall_clock_runs_slower() {
        let mut clock = Clock::default();
        clock.adopt(Timestamp::from_wall(3 * HOUR), at(HOUR, 0));
        assert_eq!(clock.now_ms(at(HOUR, 0)), 3 * HOUR);
        let each_millisecond = (1..=100).map(|passed| clock.reserve(1, at(HOUR + passed, passed)).wall_ms());
        assert_eq!(each_millisecond.max(), Some(3 * HOUR + 90));
        assert_eq!(clock.now_ms(at(0, 200)), 3 * HOUR + 180, "the wall clock was set back again");
        assert_eq!(clock.now_ms(at(40 * HOUR, 39 * HOUR)), 40 * HOUR);
    }

    #[test]
    fn the_correction_of_a_wall_clock_that_was_behind_does_not_move_the_clock_ahead() {
        let mut clock = Clock::default();
        clock.adopt(Timestamp::from_wall(3 * HOUR), at(2 * HOUR, 0));
        assert_eq!(clock.now_ms(at(3 * HOUR + 100, 100)), 3 * HOUR + 100);
    }

    proptest! {
        #[test]
        fn no_timestamp_is_assigned_twice(steps in prop::collection::vec((0..50u64, 1..5u64, 0..60u64), 1..50)) {
            let mut clock = Clock::default();
            let mut highest = Timestamp::ZERO;
            for ((wall, count, remote), uptime) in steps.into_iter().zip(0..) {
                clock.adopt(Timestamp::from_wall(remote), at(wall, uptime));
                let now = clock.now_ms(at(wall, uptime));
                prop_assert!(now >= wall && now >= highest.wall_ms());
                let first = clock.reserve(count, at(wall, uptime));
                prop_assert!(first > highest && first >= Timestamp::from_wall(wall));
                highest = first.plus(count - 1);
            }
        }
    }
}
