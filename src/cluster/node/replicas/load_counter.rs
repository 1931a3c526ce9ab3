//! Counts a replica's operations and their bytes, and samples their keys.
//!
//! Each key of a write counts in the load. Counting costs a few atomic additions. There are two samples, and both begin anew every few seconds:
//!
//! - **Operations** have one key in this shard. A write has one entry however many keys it has, and so has each step and each attempt.
//! - **Requests** are whole reads and writes, as this replica has accepted them. They show which keys are written together.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use tokio::time::Instant;

use quorate_base::env::sync::Locked;
use quorate_base::types::inspection::{KeySample, SampledKey};
use quorate_base::types::report::{Load, Work};
use quorate_base::types::request::Write;
use quorate_base::types::request_sample::RequestSample;
use quorate_base::types::{Key, request_sample};

use crate::node::replicas::reservoir::Reservoir;

/// How long one sample runs.
const SAMPLE_TIME: Duration = Duration::from_secs(5);
/// The shortest time from which the rates of a sample are computed.
const RATE_TIME_MIN: Duration = Duration::from_secs(1);

/// The load of one replica.
#[derive(Debug, Default)]
pub struct LoadCounter {
    reads: AtomicU64,
    read_bytes: AtomicU64,
    written_keys: AtomicU64,
    written_bytes: AtomicU64,
    operations: Reservoir<Key>,
    requests: Reservoir<Request>,
    period: Mutex<Period>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Request {
    is_write: bool,
    keys: Vec<Key>,
}

/// Totals, or rates per second.
#[derive(Debug, Clone, Copy, Default)]
struct Amounts {
    load: Load,
    requests: u64,
}

/// The time of the present samples.
#[derive(Debug)]
struct Period {
    began: Instant,
    /// The totals at its start.
    before: Amounts,
    /// The rates during the previous period.
    earlier_rates: Amounts,
}

impl Default for Period {
    fn default() -> Period {
        Period { began: Instant::now(), before: Amounts::default(), earlier_rates: Amounts::default() }
    }
}

impl LoadCounter {
    /// Counts an operation that changes nothing.
    pub fn count(&self, key: &Key, bytes: usize) {
        self.reads.fetch_add(1, Ordering::Relaxed);
        self.read_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.operations.offer(|| copy_of(key));
        self.requests.offer(|| Request { is_write: false, keys: vec![copy_of(key)] });
    }

    /// Counts a write of this many keys, or a step of one. `key` stands for them in the sample of operations.
    pub fn count_write(&self, key: &Key, keys: usize, bytes: usize) {
        self.written_keys.fetch_add(keys.max(1) as u64, Ordering::Relaxed);
        self.written_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        self.operations.offer(|| copy_of(key));
    }

    /// Offers a write whose first key is in this shard to the sample of requests.
    pub fn sample_write(&self, write: &Write) {
        let keys = || request_sample::keys_of(write).into_iter().map(copy_of).collect();
        self.requests.offer(|| Request { is_write: true, keys: keys() });
    }

    /// Operations and bytes since the start. Each key of a write is one operation.
    pub fn totals(&self) -> Load {
        let Work { reads, writes } = self.work_totals();
        Load { operations: reads.operations + writes.operations, bytes: reads.bytes + writes.bytes }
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
        self.maybe_renew();
        self.operations.sample()
    }

    /// Like [`LoadCounter::sample`], with the rates of the same time. As in the sample, a write counts once.
    pub fn recent(&self) -> KeySample {
        let load = self.recent_load();
        let keys: Vec<_> =
            self.operations.sample().into_iter().map(|key| SampledKey::new(None, key)).collect();
        KeySample::new(load, keys.len() as u32, keys)
    }

    /// The rates of [`LoadCounter::recent`].
    pub fn recent_load(&self) -> Load {
        self.renewed().rates(self.amounts()).load
    }

    /// A sample of the reads and writes of the last seconds.
    pub fn recent_requests(&self) -> RequestSample {
        self.recent_where(|_| true)
    }

    /// The writes of [`LoadCounter::recent_requests`].
    pub fn recent_writes(&self) -> RequestSample {
        self.recent_where(|request| request.is_write)
    }

    /// Begins new samples if the present ones are old. Without regular calls, a sample would cover hours.
    pub fn maybe_renew(&self) {
        drop(self.renewed());
    }

    fn recent_where(&self, is_wanted: fn(&Request) -> bool) -> RequestSample {
        let rate_of_all = self.renewed().rates(self.amounts()).requests;
        let all = self.requests.sample();
        let count_of_all = all.len().max(1) as u64;

        let requests: Vec<_> = all.into_iter().filter(is_wanted).map(|request| request.keys).collect();
        RequestSample { per_second: rate_of_all * requests.len() as u64 / count_of_all, requests }
    }

    fn renewed(&self) -> MutexGuard<'_, Period> {
        let mut period = self.period.locked();
        if period.began.elapsed() >= SAMPLE_TIME {
            let totals = self.amounts();
            let earlier_rates = period.rates_since_start(totals);
            *period = Period { began: Instant::now(), before: totals, earlier_rates };
            self.operations.begin_anew();
            self.requests.begin_anew();
        }
        period
    }

    fn amounts(&self) -> Amounts {
        let load = Load { operations: self.operations.offered(), ..self.totals() };
        Amounts { load, requests: self.requests.offered() }
    }
}

impl Period {
    /// The rates of the last seconds. Those of a period that has just begun would be too inexact.
    fn rates(&self, totals: Amounts) -> Amounts {
        if self.began.elapsed() < RATE_TIME_MIN { self.earlier_rates } else { self.rates_since_start(totals) }
    }

    fn rates_since_start(&self, totals: Amounts) -> Amounts {
        let seconds = self.began.elapsed().as_secs_f64();
        let rate = |now: u64, before: u64| (now.saturating_sub(before) as f64 / seconds) as u64;
        let load = Load {
            operations: rate(totals.load.operations, self.before.load.operations),
            bytes: rate(totals.load.bytes, self.before.load.bytes),
        };
        Amounts { load, requests: rate(totals.requests, self.before.requests) }
    }
}

/// A clone would keep the whole request in memory.
fn copy_of(key: &Key) -> Key {
    Key::copy_from_slice(key)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use quorate_base::env::rng::seed_thread;

    use super::*;
    use crate::node::replicas::reservoir::REPORTED_ITEMS;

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
            assert_eq!(sample.len(), REPORTED_ITEMS);
            for key in sample {
                let number = u64::from_be_bytes(key[..].try_into().unwrap());
                *taken.entry(number / 100).or_default() += 1;
            }
        }
        // 2,560 are expected in each tenth. 243 is five standard deviations.
        let expected = rounds * REPORTED_ITEMS / 10;
        for (tenth, count) in taken {
            assert!(count.abs_diff(expected) < 243, "{tenth}: {count} of {expected}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_key_of_a_write_counts_in_the_load_but_not_in_the_sample() {
        let load_counter = LoadCounter::default();
        load_counter.count(&key(1), 10);
        load_counter.count_write(&key(2), 256, 1_000);
        tokio::time::advance(RATE_TIME_MIN).await;

        assert_eq!(load_counter.totals(), Load { operations: 257, bytes: 1_010 });
        assert_eq!(load_counter.recent().load.operations, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn old_operations_leave_the_sample() {
        let load_counter = LoadCounter::default();
        (0..100).for_each(|_| load_counter.count(&key(1), 0));
        assert!(load_counter.sample().iter().all(|it| *it == key(1)));
        tokio::time::advance(SAMPLE_TIME).await;
        assert_eq!(load_counter.sample().len(), REPORTED_ITEMS, "no newer operations");
        (0..100).for_each(|_| load_counter.count(&key(2), 0));
        assert!(load_counter.sample().iter().all(|it| *it == key(2)));
        tokio::time::advance(SAMPLE_TIME).await;
        load_counter.sample();
        tokio::time::advance(SAMPLE_TIME).await;
        assert_eq!(load_counter.sample(), Vec::<Key>::new(), "no operations any more");
    }
}
