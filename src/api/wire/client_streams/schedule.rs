//! Decides when a client opens a stream to a node. Pure: times are durations since the start of the client.

use std::time::Duration;

/// A stream is opened once this many requests arrive within `PERIOD`. Opening costs about as much as a call.
const REQUESTS_MIN: u32 = 3;
const PERIOD: Duration = Duration::from_secs(1);
/// The time without a stream after a failure. It doubles while streams fail early, as behind some proxies.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// A stream that has lasted this long resets the doubling of the pause.
const STABLE_AGE: Duration = Duration::from_secs(10);

/// Why a stream takes no more requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ending {
    /// It was idle or silent, or calls use a newer connection or token.
    Retired,
    /// The node is stopping, or does not accept connections.
    NodeAway,
    /// It was refused, or has ended unexpectedly.
    Failed,
    /// The node or a proxy does not know the call.
    Unsupported,
}

/// The request rate and the backoff for the streams to one node.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    /// Requests are counted from this time, which can be in the future.
    counted_since: Duration,
    requests: u32,
    /// The pause after the last failure.
    pause: Duration,
}

impl Schedule {
    /// Counts a request that has found no stream. Returns whether one should be opened now.
    pub(super) fn count(&mut self, now: Duration) -> bool {
        if now < self.counted_since {
            return false;
        }

        if now >= self.counted_since + PERIOD {
            self.counted_since = now;
            self.requests = 0;
        }
        self.requests += 1;
        self.requests >= REQUESTS_MIN
    }

    /// Records that the stream which began at `began` has ended at `at`.
    pub(super) fn end(&mut self, ending: Ending, began: Duration, at: Duration) {
        if at >= began + STABLE_AGE {
            self.pause = Duration::ZERO;
        }

        let pause = match ending {
            Ending::Retired => Duration::ZERO,
            Ending::NodeAway => PAUSE_MIN,
            Ending::Unsupported => PAUSE_MAX,
            Ending::Failed => {
                self.pause = (2 * self.pause).clamp(PAUSE_MIN, PAUSE_MAX);
                self.pause
            }
        };

        // `count` ignores requests before this time, so no stream is opened during the pause.
        self.counted_since = at + pause;
        self.requests = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds without a stream after each of these endings and ages, under constant load.
    fn pauses(endings: &[(Ending, u64)]) -> Vec<u64> {
        let (mut schedule, mut now) = (Schedule::default(), Duration::ZERO);
        let pause = |&(ending, age): &(Ending, u64)| {
            let ended = now + Duration::from_secs(age);
            schedule.end(ending, now, ended);
            now = ended;
            while !schedule.count(now) {
                now += Duration::from_millis(10);
            }
            (now - ended).as_secs()
        };
        endings.iter().map(pause).collect()
    }

    #[test]
    fn rare_requests_open_no_stream() {
        let mut schedule = Schedule::default();
        let opens =
            [0, 600, 1_200, 1_800, 2_400, 2_401, 2_402].map(|ms| schedule.count(Duration::from_millis(ms)));
        assert_eq!(opens, [false, false, false, false, false, false, true]);
    }

    #[test]
    fn only_streams_that_fail_early_make_the_pause_grow() {
        assert_eq!(pauses(&[(Ending::Failed, 1); 8]), [1, 2, 4, 8, 16, 32, 60, 60]);
        assert_eq!(pauses(&[(Ending::Failed, 1), (Ending::Failed, 1), (Ending::Failed, 10)]), [1, 2, 1]);
        let others = [Ending::NodeAway, Ending::NodeAway, Ending::Retired, Ending::Unsupported];
        assert_eq!(pauses(&others.map(|ending| (ending, 0))), [1, 1, 0, 60]);
    }
}
