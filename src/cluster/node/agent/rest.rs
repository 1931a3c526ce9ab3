//! How long a node counts as slow after it has given up a leadership for that reason. Pure: times are durations since the start
//! of the node.
//!
//! During this **rest**, the node still reports its earlier delay. Otherwise it would look prompt whenever no entry waits, and get
//! the role back. But a node that has shown that it works again reports less than a stall, so that better links outrank the delay.

use std::time::Duration;

use crate::node::agent::succession::STALLED_FROM;

/// The first rest of a node. It doubles if the node is slow again within [`LENGTH_MAX`].
const LENGTH_MIN: Duration = Duration::from_secs(30);
const LENGTH_MAX: Duration = Duration::from_secs(600);
/// A stall has ended when the node has been prompt for this long, and has applied entries meanwhile.
const RECOVERED_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Copy)]
pub(super) struct Rest {
    began: Duration,
    length: Duration,
    delay: Duration,
    /// The first sample after the last late one.
    first_prompt: Option<Sample>,
    has_recovered: bool,
}

/// The state of a resting node at one moment.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) at: Duration,
    /// Whether a sync or a committed entry has been waiting for long.
    pub(super) is_late: bool,
    /// The sum of the applied indexes of all replicas.
    pub(super) applied: u64,
}

impl Rest {
    /// Begins a rest after the `last` one.
    pub(super) fn begin(last: Option<Rest>, delay: Duration, now: Duration) -> Rest {
        let length = match last {
            Some(last) if last.lasts(now) => last.length,
            Some(last) if now < last.began + last.length + LENGTH_MAX => LENGTH_MAX.min(2 * last.length),
            Some(_) | None => LENGTH_MIN,
        };
        Rest { began: now, length, delay, first_prompt: None, has_recovered: false }
    }

    pub(super) fn lasts(&self, now: Duration) -> bool {
        now < self.began + self.length
    }

    pub(super) fn record(&mut self, sample: Sample) {
        self.first_prompt = if sample.is_late { None } else { self.first_prompt.or(Some(sample)) };
        self.has_recovered = self
            .first_prompt
            .is_some_and(|first| sample.at >= first.at + RECOVERED_AFTER && sample.applied != first.applied);
    }

    /// The least delay that the node reports.
    pub(super) fn delay(&self, now: Duration) -> Duration {
        if !self.lasts(now) {
            return Duration::ZERO;
        }
        if self.has_recovered { self.delay.min(STALLED_FROM - Duration::from_millis(1)) } else { self.delay }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STALL: Duration = Duration::from_secs(3);

    #[test]
    fn a_stall_counts_until_entries_were_prompt_for_ten_seconds() {
        let mut rest = Rest::begin(None, STALL, Duration::ZERO);
        let mut delay_ms = |at_s, is_late, applied| {
            let at = Duration::from_secs(at_s);
            rest.record(Sample { at, is_late, applied });
            rest.delay(at).as_millis()
        };

        assert_eq!(delay_ms(1, true, 5), 3_000);
        assert_eq!(delay_ms(2, false, 6), 3_000);
        assert_eq!(delay_ms(12, false, 6), 3_000, "the last entry was late");
        assert_eq!(delay_ms(13, false, 7), 1_999);
        assert_eq!(delay_ms(14, true, 7), 3_000);
        assert_eq!(delay_ms(15, false, 8), 3_000);
        assert_eq!(delay_ms(24, false, 9), 3_000);
        assert_eq!(delay_ms(25, false, 9), 1_999);
        assert_eq!(delay_ms(30, false, 9), 0);
    }

    #[test]
    fn a_rest_doubles_if_the_last_one_has_ended_recently() {
        let mut rest = None;
        let lengths_s = [0, 10, 50, 120, 900].map(|now_s| {
            let next = Rest::begin(rest, STALL, Duration::from_secs(now_s));
            rest.insert(next).length.as_secs()
        });
        assert_eq!(lengths_s, [30, 30, 60, 120, 30]);
    }
}
