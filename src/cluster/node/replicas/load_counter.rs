//! Counts a replica's operations and their bytes, and samples their keys.
//!
//! An operation costs a few atomic additions. The sample is a reservoir (Li, "Reservoir-Sampling Algorithms of
//! Time Complexity O(n log(1 + N/n))", 1994, Algorithm L): it computes in advance which operation it takes
//! next, so the other operations do not access it. A new sample begins every few seconds. The previous one is
//! used until the new one is large enough.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::Instant;

use quorate_base::env::rng::Randomness;
use quorate_base::env::sync::Locked;
use quorate_base::types::Key;
use quorate_base::types::inspection::{KeySample, SampledKey};
use quorate_base::types::report::{Load, Work};

/// Keys in a sample: enough to estimate shares to within a few percent.
const SAMPLE_KEYS: usize = 256;
/// The keys that leave the node. They are evenly spaced in the sorted sample, so they divide the load as exactly.
const REPORTED_KEYS: usize = 64;
/// How long one sample runs.
const SAMPLE_TIME: Duration = Duration::from_secs(5);
/// The shortest time from which the rates of a sample are computed.
const RATE_TIME_MIN: Duration = Duration::from_secs(1);

/// The load of one replica.
#[derive(Debug)]
pub struct LoadCounter {
    operations: AtomicU64,
    reads: AtomicU64,
    read_bytes: AtomicU64,
    written_keys: AtomicU64,
    written_bytes: AtomicU64,
    /// The operation that the sample takes next.
    next: AtomicU64,
    sample: Mutex<Sample>,
}

#[derive(Debug)]
struct Sample {
    began: Instant,
    /// The totals at its start.
    before: Load,
    keys: Vec<Key>,
    /// `W` in Algorithm L.
    weight: f64,
    /// The previous sample.
    earlier: Vec<Key>,
    /// The rates while the previous sample was taken.
    earlier_load: Load,
}

impl Default for LoadCounter {
    fn default() -> LoadCounter {
        LoadCounter {
            operations: AtomicU64::new(0),
            reads: AtomicU64::new(0),
            read_bytes: AtomicU64::new(0),
            written_keys: AtomicU64::new(0),
            written_bytes: AtomicU64::new(0),
            next: AtomicU64::new(0),
            sample: Mutex::new(Sample {
                began: Instant::now(),
                before: Load::default(),
                keys: Vec::new(),
                weight: 1.0,
                earlier: Vec::new(),
                earlier_load: Load::default(),
            }),
        }
    }
}

impl LoadCounter {
    /// Counts an operation that changes nothing.
    pub fn count(&self, key: &Key, bytes: usize) {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.read_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.count_operation(key);
    }

    /// Counts a write of this many keys. `key` stands for them in the sample.
    pub fn count_write(&self, key: &Key, keys: usize, bytes: usize) {
        self.written_keys.fetch_add(keys.max(1) as u64, Ordering::Relaxed);
        self.written_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.count_operation(key);
    }

    /// Operations and bytes since the start.
    pub fn totals(&self) -> Load {
        let Work { reads, writes } = self.work_totals();
        Load { operations: self.operations.load(Ordering::Relaxed), bytes: reads.bytes + writes.bytes }
    }

    /// The same for reads and for written keys.
    pub fn work_totals(&self) -> Work {
        let total = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        Work {
            reads: Load { operations: total(&self.reads), bytes: total(&self.read_bytes) },
            writes: Load { operations: total(&self.written_keys), bytes: total(&self.written_bytes) },
        }
    }

    /// A sample of the keys used in the last seconds. Each operation is equally likely to be in it.
    pub fn sample(&self) -> Vec<Key> {
        self.renewed().keys()
    }

    /// Like [`LoadCounter::sample`], with the rates of the same time.
    pub fn recent(&self) -> KeySample {
        let sample = self.renewed();
        let keys: Vec<_> = sample.keys().into_iter().map(|key| SampledKey::new(None, key)).collect();
        KeySample::new(sample.load(self.totals()), keys.len() as u32, keys)
    }

    /// The rates of [`LoadCounter::recent`].
    pub fn recent_load(&self) -> Load {
        self.renewed().load(self.totals())
    }

    /// Begins a new sample if the present one is old. Without regular calls, a sample would cover hours.
    pub fn maybe_renew(&self) {
        drop(self.renewed());
    }

    fn renewed(&self) -> MutexGuard<'_, Sample> {
        let mut sample = self.sample.locked();
        if sample.began.elapsed() >= SAMPLE_TIME {
            let totals = self.totals();
            sample.begin_anew(totals);
            self.next.store(totals.operations, Ordering::Relaxed);
        }
        sample
    }

    fn count_operation(&self, key: &Key) {
        let number = self.operations.fetch_add(1, Ordering::Relaxed);
        if number >= self.next.load(Ordering::Relaxed) {
            self.take(key, number);
        }
    }

    fn take(&self, key: &Key, number: u64) {
        let mut sample = self.sample.locked();
        // Another thread may have taken this operation's place.
        if number < self.next.load(Ordering::Relaxed) {
            return;
        }
        // A clone would keep the whole request in memory.
        let next = number + 1 + sample.put(Key::copy_from_slice(key));
        self.next.store(next, Ordering::Relaxed);
    }
}

impl Sample {
    fn keys(&self) -> Vec<Key> {
        let is_usable = self.keys.len() >= self.earlier.len().min(REPORTED_KEYS);
        let keys = if is_usable { &self.keys } else { &self.earlier };
        let mut sorted: Vec<&Key> = keys.iter().collect();
        sorted.sort_unstable();

        let count = sorted.len().min(REPORTED_KEYS);
        (0..count).map(|part| sorted[(2 * part + 1) * sorted.len() / (2 * count)].clone()).collect()
    }

    /// The rates of the last seconds. Those of a sample that has just begun would be too inexact.
    fn load(&self, totals: Load) -> Load {
        if self.began.elapsed() < RATE_TIME_MIN { self.earlier_load } else { self.load_since_start(totals) }
    }

    fn load_since_start(&self, totals: Load) -> Load {
        let rate = |now: u64, before: u64| {
            (now.saturating_sub(before) as f64 / self.began.elapsed().as_secs_f64()) as u64
        };
        Load {
            operations: rate(totals.operations, self.before.operations),
            bytes: rate(totals.bytes, self.before.bytes),
        }
    }

    fn begin_anew(&mut self, totals: Load) {
        self.earlier = std::mem::take(&mut self.keys);
        if totals.operations == self.before.operations {
            self.earlier.clear();
        }
        self.earlier_load = self.load_since_start(totals);
        self.before = totals;
        self.weight = 1.0;
        self.began = Instant::now();
    }

    /// Adds a key and returns how many operations to skip after it.
    fn put(&mut self, key: Key) -> u64 {
        if self.keys.len() < SAMPLE_KEYS {
            self.keys.push(key);
            if self.keys.len() < SAMPLE_KEYS {
                return 0;
            }
        } else {
            let index = Randomness.below(SAMPLE_KEYS as u64);
            self.keys[index as usize] = key;
        }
        self.weight *= (random_fraction().ln() / SAMPLE_KEYS as f64).exp();
        let skipped = random_fraction().ln() / (1.0 - self.weight).ln();
        // A larger number saturates and is never reached.
        skipped as u64
    }
}

/// A uniformly distributed number between 0 and 1, exclusive.
fn random_fraction() -> f64 {
    ((Randomness.number() >> 12) as f64 + 0.5) / (1u64 << 52) as f64
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate_base::env::rng::seed_thread;

    use super::*;

    fn key(number: u64) -> Key {
        number.to_be_bytes().to_vec().into()
    }

    #[test]
    fn each_operation_is_equally_likely_to_be_sampled() {
        let _scope = seed_thread(7);
        let mut taken: BTreeMap<u64, usize> = BTreeMap::new();
        let (rounds, operations) = (400, 1_000);
        for _ in 0..rounds {
            let load_counter = LoadCounter::default();
            (0..operations).for_each(|number| load_counter.count(&key(number), 10));
            let sample = load_counter.sample();
            assert_eq!(sample.len(), REPORTED_KEYS);
            for key in sample {
                let number = u64::from_be_bytes(key[..].try_into().unwrap());
                *taken.entry(number / 100).or_default() += 1;
            }
        }
        // 2,560 are expected in each tenth. 243 is five standard deviations.
        let expected = rounds * REPORTED_KEYS / 10;
        for (tenth, count) in taken {
            assert!(count.abs_diff(expected) < 243, "{tenth}: {count} of {expected}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn old_operations_leave_the_sample() {
        let load_counter = LoadCounter::default();
        (0..100).for_each(|_| load_counter.count(&key(1), 0));
        assert!(load_counter.sample().iter().all(|it| *it == key(1)));
        tokio::time::advance(SAMPLE_TIME).await;
        assert_eq!(load_counter.sample().len(), REPORTED_KEYS, "no newer operations");
        (0..100).for_each(|_| load_counter.count(&key(2), 0));
        assert!(load_counter.sample().iter().all(|it| *it == key(2)));
        tokio::time::advance(SAMPLE_TIME).await;
        load_counter.sample();
        tokio::time::advance(SAMPLE_TIME).await;
        assert_eq!(load_counter.sample(), Vec::<Key>::new(), "no operations any more");
    }
}
