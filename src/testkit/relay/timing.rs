//! Computes when data arrives on a TCP connection with delay, jitter, loss and limited throughput. Pure.

use std::time::Duration;

use quorate_base::env::rng::Seeded;

use crate::relay::Rule;

/// The first retransmission timeout, which is the minimum of Linux.
const REPEAT_AFTER: Duration = Duration::from_millis(200);
/// Maximum number of retransmissions. Real TCP stacks continue for minutes; here a link recovers within
/// seconds.
const REPEATS_MAX: u32 = 5;

/// One direction of a connection. Times are relative to its start.
#[derive(Debug, Default)]
pub(super) struct Timing {
    /// When the last byte was sent.
    sent: Duration,
    /// When the last byte arrives.
    arrived: Duration,
}

impl Timing {
    /// The arrival time of a segment that is sent now. Never earlier than the arrival of previous segments.
    pub(super) fn arrival(
        &mut self,
        now: Duration,
        bytes: usize,
        rule: &Rule,
        randomness: &mut Seeded,
    ) -> Duration {
        self.sent = self.sent.max(now) + time_to_send(bytes, rule);
        let jitter = Duration::from_nanos(randomness.below(nanos(rule.jitter)));
        let arrival = self.sent + rule.delay + jitter + repeats(rule, randomness);
        self.arrived = self.arrived.max(arrival);
        self.arrived
    }
}

fn time_to_send(bytes: usize, rule: &Rule) -> Duration {
    let Some(rate) = rule.bytes_per_second else {
        return Duration::ZERO;
    };
    let nanos = bytes as u128 * 1_000_000_000 / u128::from(rate.max(1));
    Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
}

/// The delay by retransmissions.
fn repeats(rule: &Rule, randomness: &mut Seeded) -> Duration {
    let mut late = Duration::ZERO;
    for repeat in 0..REPEATS_MAX {
        if randomness.below(100) >= rule.loss_percent {
            break;
        }
        late += REPEAT_AFTER * (1 << repeat);
    }
    late
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    /// The arrival times of segments, given as sending time in milliseconds and size.
    fn arrivals(rule: Rule, sent: &[(u64, usize)]) -> Vec<Duration> {
        let (mut timing, mut randomness) = (Timing::default(), Seeded::new(1));
        let arrive = sent.iter().map(|(at, bytes)| timing.arrival(ms(*at), *bytes, &rule, &mut randomness));
        arrive.collect()
    }

    #[test]
    fn an_open_link_has_no_delay() {
        let sent = [(0, 10), (3, 1 << 20)];
        assert_eq!(arrivals(Rule::default(), &sent), [ms(0), ms(3)]);
    }

    #[test]
    fn the_delay_applies_to_each_segment_separately() {
        let rule = Rule::late(ms(50), ms(0));
        let sent = [(0, 10), (1, 10), (40, 10)];
        assert_eq!(arrivals(rule, &sent), [ms(50), ms(51), ms(90)]);
    }

    #[test]
    fn jitter_is_limited_and_keeps_the_order() {
        let rule = Rule::late(ms(10), ms(20));
        let sent: Vec<(u64, usize)> = (0..200).map(|at| (at, 1)).collect();
        let arrived = arrivals(rule, &sent);
        assert!(arrived.is_sorted());
        let late = |(at, arrived): (usize, &Duration)| *arrived - ms(at as u64);
        let late: Vec<Duration> = arrived.iter().enumerate().map(late).collect();
        assert!(late.iter().all(|late| (ms(10)..ms(30)).contains(late)));
        assert!(late.iter().any(|late| *late > ms(25)));
        assert!(late.iter().any(|late| *late < ms(29)));
    }

    #[test]
    fn the_throughput_limit_applies_to_all_segments_together() {
        let rule = Rule { bytes_per_second: Some(1_000), ..Rule::default() };
        let sent = [(0, 100), (0, 100), (500, 50)];
        assert_eq!(arrivals(rule, &sent), [ms(100), ms(200), ms(550)]);
    }

    #[test]
    fn a_loss_delays_all_later_segments_by_a_timeout_that_doubles() {
        assert_eq!(arrivals(Rule::lossy(100), &[(0, 1)]), [ms(6_200)]);
        let arrived = arrivals(Rule::lossy(20), &vec![(0, 1); 1_000]);
        assert!(arrived.is_sorted());
        let mut steps: Vec<Duration> = arrived;
        steps.dedup();
        let timeouts = [0, 200, 600, 1_400, 3_000, 6_200].map(ms);
        assert!(steps.iter().all(|step| timeouts.contains(step)), "{steps:?}");
        assert!(steps.len() >= 4, "{steps:?}");
    }
}
