//! Whether the replicas of a group are near each other. Pure.
//!
//! It is judged by the *shortest* time that an entry has recently needed, because load only raises the others.

use std::time::Duration;

/// An entry of near replicas can be committed and applied in this time.
const NEAR_MAX: Duration = Duration::from_millis(10);
/// Replicas count as near for so long after such an entry, or until the next one.
const NEAR_REMAINS: Duration = Duration::from_secs(60);

/// Replicas count as distant until an entry shows otherwise.
#[derive(Debug, Default)]
pub(super) struct Distance {
    last_quick: Option<Duration>,
}

impl Distance {
    /// Records an entry that was proposed and applied at these times.
    pub(super) fn record(&mut self, proposed: Duration, applied: Duration) {
        if applied.saturating_sub(proposed) <= NEAR_MAX {
            self.last_quick = Some(applied);
        }
        self.last_quick.take_if(|quick| applied > *quick + NEAR_REMAINS);
    }

    pub(super) fn is_near(&self) -> bool {
        self.last_quick.is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_quick_entry_in_a_minute_shows_that_the_replicas_are_near() {
        let mut distance = Distance::default();
        let mut after = |second, took_ms| {
            let proposed = Duration::from_secs(second);
            distance.record(proposed, proposed + Duration::from_millis(took_ms));
            distance.is_near()
        };
        assert_eq!([after(1, 100), after(2, 3), after(3, 100), after(61, 100)], [false, true, true, true]);
        assert_eq!([after(63, 100), after(64, 3)], [false, true]);
    }
}
