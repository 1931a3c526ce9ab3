//! How long a replica takes to apply the entries that it knows to be committed. Pure.
//!
//! That includes the wait for its own log, because an entry is applied only after it is synced. Entries whose commit the replica
//! has not learned do not count. One commit is timed at a time. Times are durations since the replica was opened.

use std::time::Duration;

/// A sync or the applying of an entry is late if it takes this long. Healthy nodes under full load stay below it.
pub const LATE_FROM: Duration = Duration::from_millis(500);
/// An older measurement says nothing about the present.
pub const DELAY_VALID_FOR: Duration = Duration::from_secs(10);
/// Waiting so long for an entry costs a read much more than a look at its keys.
const SLOW_FROM: Duration = Duration::from_millis(2);
/// How long after such an entry further ones are expected.
const SLOW_FOR: Duration = Duration::from_secs(1);

/// The delay of a replica at one moment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ApplyDelay {
    /// The last wait of an entry, or the present one if that is longer.
    pub latest: Duration,
    /// The sum of the late waits since the last prompt one.
    pub late_for: Duration,
    /// Whether entries are late and still wait.
    pub has_backlog: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct Commit {
    index: u64,
    learned: Duration,
}

#[derive(Debug, Clone, Copy, Default)]
struct EndedWait {
    length: Duration,
    end: Duration,
    late_for: Duration,
}

/// Measures the [`ApplyDelay`] of a replica.
#[derive(Debug, Default)]
pub(super) struct ApplyTimer {
    applied_index: u64,
    newest: Commit,
    timed: Option<Commit>,
    last: EndedWait,
    slow_until: Duration,
}

impl ApplyTimer {
    pub(super) fn new(applied_index: u64) -> ApplyTimer {
        ApplyTimer { applied_index, ..ApplyTimer::default() }
    }

    pub(super) fn record_commit(&mut self, index: u64, now: Duration) {
        if index > self.applied_index.max(self.newest.index) {
            self.newest = Commit { index, learned: now };
            self.timed.get_or_insert(self.newest);
        }
    }

    pub(super) fn record_applied(&mut self, index: u64, now: Duration) {
        self.applied_index = index;
        let Some(timed) = self.timed.filter(|timed| timed.index <= index) else {
            return;
        };

        let length = now.saturating_sub(timed.learned);
        let late_for = if length >= LATE_FROM { self.delay(now).late_for } else { Duration::ZERO };
        self.last = EndedWait { length, end: now, late_for };
        self.timed = Some(self.newest).filter(|newest| newest.index > index);
        if length >= SLOW_FROM {
            self.slow_until = now + SLOW_FOR;
        }
    }

    /// Whether an entry waits, or has recently waited, much longer than a read takes.
    pub(super) fn is_slow(&self, now: Duration) -> bool {
        now < self.slow_until || self.timed.is_some_and(|timed| now >= timed.learned + SLOW_FROM)
    }

    /// Whether a committed entry is not applied yet.
    pub(super) fn is_waiting(&self) -> bool {
        self.timed.is_some()
    }

    pub(super) fn delay(&self, now: Duration) -> ApplyDelay {
        let last = if now < self.last.end + DELAY_VALID_FOR { self.last } else { EndedWait::default() };
        let waiting = self.timed.map_or(Duration::ZERO, |timed| now.saturating_sub(timed.learned));
        let latest = last.length.max(waiting);

        ApplyDelay {
            latest,
            late_for: if waiting >= LATE_FROM { last.late_for + waiting } else { last.late_for },
            has_backlog: self.timed.is_some() && latest >= LATE_FROM,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_waits_add_up_until_an_entry_is_prompt_or_the_group_is_idle() {
        let ms = Duration::from_millis;
        let delay = |latest, late_for, has_backlog| ApplyDelay {
            latest: ms(latest),
            late_for: ms(late_for),
            has_backlog,
        };
        let mut timer = ApplyTimer::new(5);
        timer.record_commit(5, ms(0));
        assert_eq!(timer.delay(ms(900)), delay(0, 0, false), "the entry was applied before");

        timer.record_commit(6, ms(1_000));
        timer.record_commit(7, ms(1_800));
        timer.record_applied(6, ms(1_800));
        assert_eq!(timer.delay(ms(2_400)), delay(800, 1_400, true));

        timer.record_applied(7, ms(2_500));
        assert_eq!(timer.delay(ms(3_000)), delay(700, 1_500, false));
        assert_eq!(timer.delay(ms(13_000)), delay(0, 0, false));

        timer.record_commit(8, ms(4_000));
        timer.record_applied(8, ms(4_002));
        assert_eq!(timer.delay(ms(4_002)), delay(2, 0, false));
    }
}
