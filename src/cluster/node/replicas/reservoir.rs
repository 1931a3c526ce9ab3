//! A random sample of a stream of items, in which each item has the same probability.
//!
//! It follows Li, "Reservoir-Sampling Algorithms of Time Complexity O(n log(1 + N/n))", 1994, Algorithm L: it computes in
//! advance which item it takes next, so the other items cost one atomic addition and no lock.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_base::env::rng::Randomness;
use quorate_base::env::sync::Locked;

/// Items in a sample: enough to estimate shares to within a few percent.
const ITEMS_MAX: usize = 256;
/// The items that leave the node. They are evenly spaced in the sorted sample, so they divide it as exactly.
pub(super) const REPORTED_ITEMS: usize = 64;

#[derive(Debug)]
pub(super) struct Reservoir<T> {
    offered: AtomicU64,
    /// The number of the item that is taken next.
    next: AtomicU64,
    taken: Mutex<Taken<T>>,
}

#[derive(Debug)]
struct Taken<T> {
    items: Vec<T>,
    /// `W` in Algorithm L.
    weight: f64,
    /// The previous sample. It is used until the present one is large enough.
    earlier: Vec<T>,
}

impl<T> Default for Reservoir<T> {
    fn default() -> Reservoir<T> {
        let taken = Taken { items: Vec::new(), weight: 1.0, earlier: Vec::new() };
        Reservoir { offered: AtomicU64::new(0), next: AtomicU64::new(0), taken: Mutex::new(taken) }
    }
}

impl<T: Ord + Clone> Reservoir<T> {
    /// Counts an item. Calls `item` only if the sample takes it.
    pub(super) fn offer(&self, item: impl FnOnce() -> T) {
        let number = self.offered.fetch_add(1, Ordering::Relaxed);
        if number < self.next.load(Ordering::Relaxed) {
            return;
        }

        let mut taken = self.taken.locked();
        // Another thread may have taken this item's place.
        if number >= self.next.load(Ordering::Relaxed) {
            let skipped = taken.put(item());
            self.next.store((number + 1).saturating_add(skipped), Ordering::Relaxed);
        }
    }

    /// The number of items since the start.
    pub(super) fn offered(&self) -> u64 {
        self.offered.load(Ordering::Relaxed)
    }

    /// At most [`REPORTED_ITEMS`], in ascending order.
    pub(super) fn sample(&self) -> Vec<T> {
        let taken = self.taken.locked();
        let is_usable = taken.items.len() >= taken.earlier.len().min(REPORTED_ITEMS);
        let items = if is_usable { &taken.items } else { &taken.earlier };
        let mut sorted: Vec<&T> = items.iter().collect();
        sorted.sort_unstable();

        let count = sorted.len().min(REPORTED_ITEMS);
        (0..count).map(|part| sorted[(2 * part + 1) * sorted.len() / (2 * count)].clone()).collect()
    }

    /// Begins a new sample.
    pub(super) fn begin_anew(&self) {
        let mut taken = self.taken.locked();
        taken.earlier = std::mem::take(&mut taken.items);
        taken.weight = 1.0;
        self.next.store(self.offered(), Ordering::Relaxed);
    }
}

impl<T> Taken<T> {
    /// Adds an item and returns how many to skip after it.
    fn put(&mut self, item: T) -> u64 {
        if self.items.len() < ITEMS_MAX {
            self.items.push(item);
            if self.items.len() < ITEMS_MAX {
                return 0;
            }
        } else {
            let index = Randomness.below(ITEMS_MAX as u64);
            self.items[index as usize] = item;
        }

        self.weight *= (random_fraction().ln() / ITEMS_MAX as f64).exp();
        let skipped = random_fraction().ln() / (1.0 - self.weight).ln();
        // A larger number saturates and is never reached.
        skipped as u64
    }
}

/// A uniformly distributed number between 0 and 1, exclusive.
fn random_fraction() -> f64 {
    ((Randomness.number() >> 12) as f64 + 0.5) / (1u64 << 52) as f64
}
