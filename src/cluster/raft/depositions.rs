//! When elections have replaced a replica as the leader. Pure.
//!
//! A healthy leader ends its term with a transfer. So repeated depositions show a node or a network that stalls briefly, which no
//! single measurement finds.

use std::collections::VecDeque;
use std::time::Duration;

/// Older depositions are not counted.
const WINDOW: Duration = Duration::from_secs(300);
/// One stall costs a node many leaderships. Depositions with a shorter pause between them count once.
const PAUSE_MIN: Duration = Duration::from_secs(4);

/// The recent depositions of one replica, as times since it was opened.
#[derive(Debug, Default)]
pub(super) struct Depositions(VecDeque<Duration>);

impl Depositions {
    pub(super) fn record(&mut self, now: Duration) {
        self.0.retain(|at| now < *at + WINDOW);
        self.0.push_back(now);
    }

    pub(super) fn ages(&self, now: Duration) -> Vec<Duration> {
        self.0.iter().map(|at| now.saturating_sub(*at)).filter(|age| *age < WINDOW).collect()
    }
}

/// How often a node was deposed, from the ages of the depositions of all its replicas.
pub fn times_deposed(mut ages: Vec<Duration>) -> u32 {
    ages.sort_unstable();
    ages.chunk_by(|newer, older| *older < *newer + PAUSE_MIN).count() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn depositions_at_one_time_count_once_and_old_ones_not_at_all() {
        let mut depositions = Depositions::default();
        for at_s in [0, 100, 101, 103, 115, 127] {
            depositions.record(Duration::from_secs(at_s));
        }
        let times_at = |now_s| times_deposed(depositions.ages(Duration::from_secs(now_s)));
        assert_eq!([130, 310, 500].map(times_at), [4, 3, 0]);
    }
}
