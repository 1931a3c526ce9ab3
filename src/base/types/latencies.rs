//! A histogram of response times that can be added to those of other nodes. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

/// Four buckets for each power of two of microseconds, from 4 µs to more than an hour. The middle of a bucket is within
/// 13 % of its times. Nodes exchange these numbers, so their meaning must not change.
pub const BUCKETS: usize = 128;

/// The buckets that are not empty, in order, with their counts.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Latencies(Vec<(u8, u32)>);

impl Latencies {
    /// The bucket of a time.
    pub fn bucket_of(time: Duration) -> usize {
        let time_us = u64::try_from(time.as_micros()).unwrap_or(u64::MAX).max(4);
        let shift = time_us.ilog2() - 2;
        (shift as usize * 4 + (time_us >> shift) as usize - 4).min(BUCKETS - 1)
    }

    /// From buckets and their counts, in any order. Buckets above the last one count as the last one.
    pub fn of(counts: impl IntoIterator<Item = (usize, u32)>) -> Latencies {
        let mut sums: BTreeMap<u8, u32> = BTreeMap::new();
        for (bucket, count) in counts.into_iter().filter(|(_, count)| *count > 0) {
            let sum = sums.entry(bucket.min(BUCKETS - 1) as u8).or_default();
            *sum = sum.saturating_add(count);
        }
        Latencies(sums.into_iter().collect())
    }

    /// The buckets that are not empty, with their counts.
    pub fn buckets(&self) -> impl Iterator<Item = (usize, u32)> {
        self.0.iter().map(|(bucket, count)| (usize::from(*bucket), *count))
    }

    pub fn add(&mut self, other: &Latencies) {
        *self = Latencies::of(self.buckets().chain(other.buckets()));
    }

    pub fn count(&self) -> u64 {
        self.buckets().map(|(_, count)| u64::from(count)).sum()
    }

    /// The time that this percentage of the responses has not exceeded. `None`: there are none.
    pub fn percentile_us(&self, percent: u64) -> Option<u64> {
        let (wanted, mut seen) = ((self.count() * percent).div_ceil(100), 0);
        let (bucket, _) = self.buckets().find(|(_, count)| {
            seen += u64::from(*count);
            seen >= wanted
        })?;
        Some((start_us(bucket) + start_us(bucket + 1)) / 2)
    }
}

fn start_us(bucket: usize) -> u64 {
    (4 + bucket as u64 % 4) << (bucket / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times(time_us: u64, count: u32) -> Latencies {
        Latencies::of([(Latencies::bucket_of(Duration::from_micros(time_us)), count)])
    }

    #[test]
    fn a_percentile_is_within_13_percent_of_the_time() {
        for time_us in (4..5_000).chain([999_999, 3_600_000_000]) {
            let found = times(time_us, 1).percentile_us(50).unwrap();
            assert!(found.abs_diff(time_us) * 100 <= time_us * 13, "{time_us}: {found}");
        }
        assert_eq!([Duration::ZERO, Duration::MAX].map(Latencies::bucket_of), [0, BUCKETS - 1]);
        assert_eq!(Latencies::default().percentile_us(50), None);
    }

    #[test]
    fn percentiles_of_several_nodes_are_weighted_by_their_requests() {
        let mut all = times(2_000_000, 1);
        all.add(&times(1_000, 90));
        all.add(&times(30_000, 9));
        let found = [50, 99, 100].map(|percent| all.percentile_us(percent).unwrap());
        assert_eq!((all.count(), found), (100, [960, 30_720, 1_966_080]));
    }
}
