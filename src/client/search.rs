//! Decides which addresses a client asks after a silent node, and which answer it takes. Pure: times are durations since the
//! beginning of the search.
//!
//! One silent node is often one of many, and addresses are often listed zone by zone. Trying them in turn would cost a timeout
//! for each. So the search asks several at once, from all parts of the list.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

/// So many addresses are asked at first, and as many more after each [`WAVE_INTERVAL`].
pub(super) const WAVE: usize = 3;
pub(super) const WAVE_INTERVAL: Duration = Duration::from_millis(250);
/// Until then, a node of a lower rank waits for a better one.
const ANY_TAKEN_AFTER: Duration = Duration::from_millis(1_500);

/// How suitable a node is, the best first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Rank {
    /// It is ready, and does not belong to another cluster.
    Member,
    /// It is not ready, or refuses the client.
    Answers,
    OtherCluster,
}

/// One search among the addresses of a list, which it names by their indexes.
#[derive(Debug)]
pub(super) struct Search {
    unasked: VecDeque<usize>,
    in_flight: BTreeSet<usize>,
    best: Option<(Rank, usize)>,
}

impl Search {
    /// `random` is from 0 to below 1. It spreads the clients of a silent node over the others.
    pub(super) fn new(count: usize, random: f64) -> Search {
        let first = (count as f64 * random) as usize;
        let part_length = count.div_ceil(WAVE);

        // In this order, each offset is in the middle of a largest gap between the earlier ones.
        let mut offsets: Vec<usize> = (0..part_length).collect();
        offsets.sort_by_key(|offset| offset.reverse_bits());

        let spread = offsets.into_iter().flat_map(|offset| (offset..count).step_by(part_length));
        let unasked = spread.map(|index| (first + index) % count).collect();
        Search { unasked, in_flight: BTreeSet::new(), best: None }
    }

    /// The next address to ask.
    pub(super) fn take_next(&mut self) -> Option<usize> {
        let index = self.unasked.pop_front()?;
        self.in_flight.insert(index);
        Some(index)
    }

    /// Records the end of a call; `None` without a usable answer.
    pub(super) fn record(&mut self, index: usize, rank: Option<Rank>) {
        self.in_flight.remove(&index);
        self.best = self.best.into_iter().chain(rank.map(|rank| (rank, index))).min();
    }

    pub(super) fn has_ended(&self, now: Duration) -> bool {
        let is_exhausted = self.unasked.is_empty() && self.in_flight.is_empty();
        match self.best {
            Some((Rank::Member, _)) => true,
            Some((Rank::Answers | Rank::OtherCluster, _)) => is_exhausted || now >= ANY_TAKEN_AFTER,
            None => is_exhausted,
        }
    }

    pub(super) fn best(&self) -> Option<(Rank, usize)> {
        self.best
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(count: usize, random: f64) -> Vec<usize> {
        let mut search = Search::new(count, random);
        std::iter::from_fn(|| search.take_next()).collect()
    }

    #[test]
    fn each_wave_asks_all_thirds_of_the_list_and_no_address_is_left_out() {
        assert_eq!(order(12, 0.0), [0, 4, 8, 2, 6, 10, 1, 5, 9, 3, 7, 11]);
        for count in 0..40 {
            let mut all = order(count, 0.99);
            all.sort_unstable();
            assert_eq!(all, Vec::from_iter(0..count));
        }
    }

    #[test]
    fn a_node_that_is_not_ready_waits_for_one_that_is() {
        let mut search = Search::new(3, 0.0);
        while search.take_next().is_some() {}

        search.record(0, Some(Rank::Answers));
        assert!(!search.has_ended(Duration::ZERO) && search.has_ended(ANY_TAKEN_AFTER));
        search.record(2, Some(Rank::Member));
        assert!(search.has_ended(Duration::ZERO));
        assert_eq!(search.best(), Some((Rank::Member, 2)));
    }
}
