//! Selects one timestamp at which all shards can be read. Pure.
//!
//! A read at timestamp T returns the same on every replica, now and later, if the replica has applied an entry
//! with T or a higher timestamp: later entries of a shard have higher timestamps. So T must not be below the
//! last timestamp of any shard, or writes that were acknowledged before would be missing. It must not be below
//! the current time either, because the history of a shard is kept relative to its last timestamp.

use quorate_api::wire::request::ReadableShard;
use quorate_base::hlc::OBSERVE_AHEAD_MS_MAX;
use quorate_base::types::{Key, KeyRange, Timestamp};

/// The timestamp for all of these shards. Shards whose last timestamp is far ahead of most leaders' clocks are
/// left out, because the others would have to wait until their clocks have passed it: see [`is_ahead`].
pub fn common_timestamp(shards: &[ReadableShard]) -> Timestamp {
    let mut clocks: Vec<u64> = shards.iter().map(|shard| shard.clock_ms).collect();
    clocks.sort_unstable();
    let median_ms = clocks.get(clocks.len() / 2).copied().unwrap_or_default();
    let now = Timestamp::from_wall(median_ms);
    let limit = Timestamp::from_wall(median_ms + OBSERVE_AHEAD_MS_MAX);
    let last = shards.iter().map(|shard| shard.last).filter(|last| *last < limit);
    last.fold(now, Timestamp::max)
}

/// Whether a read at `at` would miss writes that the shard had acknowledged before.
pub fn is_ahead(shard: &ReadableShard, at: Timestamp) -> bool {
    shard.last > at
}

/// The first key of each part of `whole` that is not covered.
pub fn gaps<'a>(whole: &KeyRange, covered: impl Iterator<Item = &'a KeyRange>) -> Vec<Key> {
    let mut ranges: Vec<&KeyRange> = covered.collect();
    ranges.sort_by(|one, other| one.start.cmp(&other.start));
    let mut gaps = Vec::new();
    let mut next = whole.start.clone();
    for range in ranges {
        if range.start > next && whole.contains(&next) {
            gaps.push(next.clone());
        }
        match &range.end {
            Some(end) => next = next.max(end.clone()),
            None => return gaps,
        }
    }
    gaps.extend(whole.contains(&next).then_some(next));
    gaps
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::ShardId;
    use quorate_base::types::shard::{Epoch, ShardDescriptor};

    fn shard(range: &str, last_ms: u64, clock_ms: u64) -> ReadableShard {
        let (start, end) = range.split_once("..").unwrap();
        let key = |text: &str| Key::copy_from_slice(text.as_bytes());
        let range = KeyRange { start: key(start), end: (!end.is_empty()).then(|| key(end)) };
        let (id, epoch) = (ShardId(1), Epoch::default());
        ReadableShard {
            shard: ShardDescriptor { id, range, epoch, replicas: Vec::new() },
            last: Timestamp::from_wall(last_ms),
            oldest: Timestamp::ZERO,
            history_ms: 1,
            clock_ms,
        }
    }

    /// Pairs of a shard's last timestamp and its leader's clock, in milliseconds.
    fn check(shards: &[(u64, u64)], expected_ms: u64) {
        let shards: Vec<ReadableShard> =
            shards.iter().map(|(last, clock)| shard("..", *last, *clock)).collect();
        assert_eq!(common_timestamp(&shards), Timestamp::from_wall(expected_ms));
    }

    #[test]
    fn the_timestamp_is_current_and_not_below_acknowledged_writes() {
        check(&[(5, 100)], 100);
        check(&[(130, 100)], 130);
        check(&[(5, 100), (9, 110), (7, 90)], 100);
        // The clock of one leader is an hour ahead.
        check(&[(5, 100), (3_600_100, 3_600_100), (7, 90)], 100);
        check(&[(5, 100), (3_000, 3_000), (7, 90)], 3_000);
        assert!(is_ahead(&shard("..", 3_600_100, 0), Timestamp::from_wall(100)));
    }

    #[test]
    fn gaps_are_found_between_and_after_shards() {
        let gaps_in = |whole: &KeyRange, ranges: &[&str]| {
            let shards: Vec<ReadableShard> = ranges.iter().map(|range| shard(range, 1, 1)).collect();
            gaps(whole, shards.iter().map(|shard| &shard.shard.range))
        };
        let check =
            |ranges: &[&str], expected: &[&str]| assert_eq!(gaps_in(&KeyRange::ALL, ranges), expected);
        check(&[], &[""]);
        check(&[".."], &[]);
        check(&["..b", "d..f", "k.."], &["b", "f"]);
        check(&["..b", "d..f"], &["b", "f"]);
        // A split between two answers.
        check(&["..m", "c..m", "m.."], &[]);
        let part = KeyRange { start: "c".into(), end: Some("e".into()) };
        assert_eq!(gaps_in(&part, &["a..d"]), ["d"]);
        assert!(gaps_in(&part, &["a..e"]).is_empty());
        assert_eq!(gaps_in(&part, &["e.."]), ["c"]);
    }
}
