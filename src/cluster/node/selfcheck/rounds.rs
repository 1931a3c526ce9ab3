//! Decides which keys are scrubbed next, and when. Pure: `scrub.rs` compares them.
//!
//! A round compares all keys, one page after the other, and a new round begins every hour. A page with an
//! unresolved difference cannot wait that long, since a diverged replica may still be serving. Such a page is
//! compared again every few seconds, also in the middle of a round, until the difference is resolved. The round still
//! continues if such pages are many or slow.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_base::types::{Key, KeyRange};

/// The pause before a page with a difference is compared again, and before a node without led shards checks
/// again.
pub const PAUSE: Duration = Duration::from_secs(10);
/// Pages with a difference. Full: further ones wait for the next round.
const OPEN_MAX: usize = 1_024;

/// How often the reached key is saved. Rarely, so that an idle engine stays idle.
const SAVE_INTERVAL: Duration = Duration::from_secs(30);
/// How much older the saved end of a round may be than the last one, in milliseconds.
const UNSAVED_MS_MAX: u64 = 10 * 60 * 1000;

/// What a node remembers across a restart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ScrubProgress {
    /// The key from which the round continues.
    pub next_key: Key,
    /// The wall time at which the last round ended, or at which the first one began.
    pub completed_ms: u64,
}

impl ScrubProgress {
    /// Whether this should replace what was saved `age` ago.
    pub fn is_worth_saving(&self, saved: &ScrubProgress, age: Duration) -> bool {
        let has_moved = self.next_key != saved.next_key && age >= SAVE_INTERVAL;
        has_moved || self.completed_ms.abs_diff(saved.completed_ms) >= UNSAVED_MS_MAX
    }
}

/// The schedule. Times are durations since some fixed moment.
#[derive(Debug)]
pub struct ScrubRounds {
    /// The least time between the starts of two rounds.
    interval: Duration,
    /// When the next round begins.
    due: Duration,
    /// The key from which the current round continues.
    next_key: Option<Key>,
    /// Pages with a difference, and when each is compared again, ordered by time.
    open: VecDeque<(Duration, KeyRange)>,
    /// The page that is compared again now, before the round continues.
    again: Option<KeyRange>,
    /// Since when such pages have kept the round from continuing.
    held_since: Option<Duration>,
}

/// The next action.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextScrub {
    /// Compare a page of these keys, beginning with the first one.
    Compare(KeyRange),
    Wait(Duration),
}

impl ScrubRounds {
    /// Continues from the saved key. The age of that key and the differences open at that time are unknown,
    /// so a complete round follows at once.
    pub fn new(saved: Key, interval: Duration) -> ScrubRounds {
        ScrubRounds {
            interval,
            due: Duration::ZERO,
            next_key: (!saved.is_empty()).then_some(saved),
            open: VecDeque::new(),
            again: None,
            held_since: None,
        }
    }

    /// The key from which the round continues, to be saved.
    pub fn next_key(&self) -> Key {
        self.next_key.clone().unwrap_or_default()
    }

    /// The next action. It stays the same until [`ScrubRounds::compared`] is called.
    pub fn next(&mut self, now: Duration) -> NextScrub {
        let is_round_due = self.next_key.is_some() || self.due <= now;
        let is_round_first = self.held_since.is_some_and(|since| since + PAUSE <= now);
        if self.again.is_none() && !is_round_first && self.open.front().is_some_and(|(due, _)| *due <= now) {
            self.again = self.open.pop_front().map(|(_, range)| range);
            self.held_since = self.held_since.or(is_round_due.then_some(now));
        }
        if let Some(range) = &self.again {
            return NextScrub::Compare(range.clone());
        }
        if self.next_key.is_none() && self.due <= now {
            (self.next_key, self.due) = (Some(Key::default()), now + self.interval);
        }
        if let Some(start) = self.next_key.clone() {
            return NextScrub::Compare(KeyRange { start, end: None });
        }
        let open = self.open.front().map(|(due, _)| *due);
        NextScrub::Wait(open.map_or(self.due, |due| due.min(self.due)) - now)
    }

    /// The keys up to `reached` were compared, or all if it is `None`. `is_settled`: without an unresolved
    /// difference. Returns whether that has completed a round.
    pub fn compared(&mut self, reached: Option<Key>, is_settled: bool, now: Duration) -> bool {
        let again = self.again.take();
        let is_again = again.is_some();
        let range = again.unwrap_or_else(|| KeyRange { start: self.next_key(), end: None });
        let (page, rest) = match reached.and_then(|reached| range.split_at(reached)) {
            Some((page, rest)) => (page, Some(rest)),
            None => (range, None),
        };
        match is_again {
            true => self.again = rest,
            false => (self.next_key, self.held_since) = (rest.map(|rest| rest.start), None),
        }
        if !is_settled && self.open.len() < OPEN_MAX {
            self.open.push_back((now + PAUSE, page));
        }
        !is_again && self.next_key.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3_600);

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn key(name: &'static str) -> Key {
        Key::from_static(name.as_bytes())
    }

    fn compare(start: &'static str, end: &'static str) -> NextScrub {
        let end = (!end.is_empty()).then(|| key(end));
        NextScrub::Compare(KeyRange { start: key(start), end })
    }

    #[test]
    fn a_round_covers_all_keys_and_rounds_start_at_the_interval() {
        let mut rounds = ScrubRounds::new(Key::default(), HOUR);
        assert_eq!(rounds.next(at(5)), compare("", ""));
        assert!(!rounds.compared(Some(key("m")), true, at(60)));
        assert_eq!(rounds.next(at(60)), compare("m", ""));
        assert_eq!(rounds.next_key(), key("m"));
        assert!(rounds.compared(None, true, at(605)));
        assert_eq!(rounds.next_key(), Key::default());
        assert_eq!(rounds.next(at(605)), NextScrub::Wait(at(3_000)));
        assert_eq!(rounds.next(at(3_605)), compare("", ""));
    }

    #[test]
    fn a_page_with_a_difference_is_compared_again_until_it_is_resolved() {
        let mut rounds = ScrubRounds::new(Key::default(), HOUR);
        assert_eq!(rounds.next(at(0)), compare("", ""));
        rounds.compared(Some(key("c")), false, at(1));
        rounds.compared(Some(key("m")), true, at(2));
        assert_eq!(rounds.next(at(10)), compare("m", ""));
        assert_eq!(rounds.next(at(11)), compare("", "c"));
        // The page is now compared in two parts.
        rounds.compared(Some(key("b")), true, at(12));
        assert_eq!(rounds.next(at(12)), compare("b", "c"));
        rounds.compared(Some(key("c")), false, at(13));
        assert_eq!(rounds.next(at(13)), compare("m", ""));
        rounds.compared(None, true, at(14));
        assert_eq!(rounds.next(at(14)), NextScrub::Wait(at(9)));
        assert_eq!(rounds.next(at(23)), compare("b", "c"));
        assert!(!rounds.compared(Some(key("c")), true, at(24)), "a repeated page completes no round");
        assert_eq!(rounds.next(at(24)), NextScrub::Wait(at(3_576)));
    }

    #[test]
    fn slow_pages_with_a_difference_do_not_stop_the_round() {
        let mut rounds = ScrubRounds::new(Key::default(), HOUR);
        assert_eq!(rounds.next(at(0)), compare("", ""));
        rounds.compared(Some(key("c")), false, at(1));
        rounds.compared(Some(key("m")), false, at(2));
        assert_eq!(rounds.next(at(11)), compare("", "c"));
        rounds.compared(Some(key("c")), false, at(21));
        assert_eq!(rounds.next(at(21)), compare("m", ""));
        rounds.compared(Some(key("x")), true, at(31));
        assert_eq!(rounds.next(at(31)), compare("c", "m"));
    }

    #[test]
    fn the_end_of_an_hourly_round_is_saved_even_if_the_round_was_short() {
        let progress = |next_key, completed_ms| ScrubProgress { next_key: key(next_key), completed_ms };
        let saved = progress("", 0);
        assert!(progress("", 3_600_000).is_worth_saving(&saved, at(1)));
        assert!(!progress("", 1_000).is_worth_saving(&saved, HOUR));
        assert!(progress("m", 0).is_worth_saving(&saved, at(30)));
        assert!(!progress("m", 0).is_worth_saving(&saved, at(29)));
    }

    #[test]
    fn after_a_restart_the_round_is_completed_and_a_full_one_follows_at_once() {
        let mut rounds = ScrubRounds::new(key("x"), HOUR);
        assert_eq!(rounds.next(at(1)), compare("x", ""));
        rounds.compared(None, true, at(1));
        assert_eq!(rounds.next(at(1)), compare("", ""));
    }
}
