//! Decides which nodes a check of readiness calls. Pure.
//!
//! Usually the table of fitness says which nodes answer. But in a large cluster its answers are some seconds old, and a node that is
//! cut off must notice that sooner.

use std::time::Duration;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// After this time, the table of fitness shows a fault too.
const TABLE_AGE_MAX: Duration = Duration::from_secs(6);

/// The nodes that are called besides the voters of groups that seem to be unavailable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FurtherCalls {
    None,
    /// The voters of a shard that seems to be readable.
    OneShard,
    All,
}

/// What a check knows before its calls.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Symptoms {
    pub(super) reads_here: bool,
    /// Whether requests have waited long for their shards.
    pub(super) has_waiting: bool,
    /// The number of groups that seem to be unavailable.
    pub(super) unavailable: usize,
}

#[derive(Debug, Default)]
pub(super) struct CallSchedule {
    next_sample: Duration,
    all_until: Duration,
    unavailable: usize,
}

impl CallSchedule {
    pub(super) fn next(&mut self, now: Duration, symptoms: Symptoms) -> FurtherCalls {
        let before = std::mem::replace(&mut self.unavailable, symptoms.unavailable);
        if symptoms.unavailable > before {
            self.all_until = now + TABLE_AGE_MAX;
        }
        if !symptoms.reads_here && symptoms.unavailable > 0 && now < self.all_until {
            return FurtherCalls::All;
        }
        if now < self.next_sample || (symptoms.reads_here && !symptoms.has_waiting) {
            return FurtherCalls::None;
        }

        self.next_sample = now + SAMPLE_INTERVAL;
        if symptoms.has_waiting { FurtherCalls::All } else { FurtherCalls::OneShard }
    }
}

#[cfg(test)]
mod tests {
    use super::FurtherCalls::{All, None, OneShard};
    use super::*;

    #[test]
    fn a_node_without_shards_calls_all_others_only_just_after_a_fault() {
        let mut schedule = CallSchedule::default();
        let calls = [(0, 0), (200, 0), (1_000, 0), (1_200, 1), (7_000, 1), (7_200, 1), (7_400, 2)].map(
            |(now_ms, unavailable)| {
                schedule.next(Duration::from_millis(now_ms), Symptoms { unavailable, ..Symptoms::default() })
            },
        );
        assert_eq!(calls, [OneShard, None, OneShard, All, All, OneShard, All]);
    }
}
