//! The method of all comparisons.
//!
//! The speed of a shared machine can change by a factor of two within minutes. So all stores run at the same time, and one
//! works while the others are idle. Each round gives one ratio for each pair of stores. A comparison reports the median of
//! these ratios, and their range.

use std::fmt;

/// With fewer turns, two disturbed ones could determine the median.
const TURNS_MIN: u64 = 5;

#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct Turns {
    /// Turns of each store for each figure; at least 5
    #[arg(long = "turns", default_value_t = TURNS_MIN, value_parser = clap::value_parser!(u64).range(TURNS_MIN..))]
    pub(crate) count: u64,
}

impl Turns {
    /// Gives each store its turns, with the number of the round. Returns the results of each store.
    pub(crate) async fn take<S, T, E>(
        self,
        stores: &mut [S],
        mut turn: impl AsyncFnMut(&mut S, u64) -> Result<T, E>,
    ) -> Result<Vec<Vec<T>>, E> {
        let mut results: Vec<Vec<T>> = stores.iter().map(|_| Vec::new()).collect();
        let mut order: Vec<usize> = (0..stores.len()).collect();
        for round in 0..self.count {
            for index in &order {
                results[*index].push(turn(&mut stores[*index], round).await?);
            }
            // No store is always the first one.
            order.reverse();
        }
        Ok(results)
    }
}

/// The median of some numbers, and their range.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    lowest: f64,
    highest: f64,
}

impl Spread {
    /// There must be at least one number.
    pub(crate) fn of(mut numbers: Vec<f64>) -> Spread {
        numbers.sort_by(f64::total_cmp);
        let last = numbers.len() - 1;
        let median = numbers[last / 2].midpoint(numbers[last.div_ceil(2)]);
        Spread { median, lowest: numbers[0], highest: numbers[last] }
    }

    /// Divides the figure of each round by that of the other store in the same round.
    pub(crate) fn of_ratios(own: &[f64], other: &[f64]) -> Spread {
        Spread::of(own.iter().zip(other).map(|(own, other)| own / other).collect())
    }
}

impl fmt::Display for Spread {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:.2} ({:.2} to {:.2})", self.median, self.lowest, self.highest)
    }
}
