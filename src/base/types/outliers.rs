//! When a node differs so much from the others that it counts as slow, or its clock as wrong. Pure.

use std::time::Duration;

use crate::types::policy::Policy;
use crate::types::rule::Labels;

/// Synchronized clocks differ by less. Requests whose ids are further ahead of a leader's clock have to wait.
pub const CLOCKS_APART_MS_MAX: u64 = 1_000;
/// From this share on, the processors of a node or the applying of a replica limit the speed.
pub const BUSY_PERCENT: u64 = 80;
/// The label with the region of a node.
const REGION: &str = "region";

/// Whether a time is far above the median of the others.
pub fn is_slow(time: Duration, others: impl Iterator<Item = Duration>, policy: &Policy) -> bool {
    median(others).is_some_and(|median| time > policy.slow_min.max(median * policy.slow_times))
}

/// The lower one of two middle values. A time of zero means that nothing was measured, and is ignored.
pub fn median(times: impl Iterator<Item = Duration>) -> Option<Duration> {
    let mut times: Vec<Duration> = times.filter(|time| !time.is_zero()).collect();
    times.sort_unstable();
    times.get(times.len().checked_sub(1)? / 2).copied()
}

/// Whether the round trips of two nodes can be compared. From another region, every round trip is long.
pub fn are_near(one: &Labels, other: &Labels) -> bool {
    one.get(REGION).zip(other.get(REGION)).is_none_or(|(one, other)| one == other)
}
