//! Estimates whether a get of the engine below will wait for the disk. Pure.
//!
//! Neither engine says what its cache has. So a key that was read a moment ago counts as cached, and the gets of all other
//! keys are timed. Threads can overwrite each other's updates, which an estimate tolerates.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::engine::buffer::filter::KeyHash;

/// Above this mean, waiting costs more than the way to another thread and back.
const SLOW: Duration = Duration::from_micros(100);
/// A longer get counts as this long. A single one has more likely waited for a processor than for the disk.
const COUNTED_MAX: Duration = Duration::from_millis(2);
/// The mean is that of about this many gets.
const GETS_IN_MEAN: u64 = 128;
/// The default cache keeps the blocks of this many keys that were read only once.
const RECENT_KEYS: usize = 1_024;

pub(super) struct ReadTimes {
    mean_ns: AtomicU64,
    /// The hashes of the keys that were read last.
    recent: Vec<AtomicU64>,
}

impl ReadTimes {
    pub(super) fn new() -> ReadTimes {
        ReadTimes {
            mean_ns: AtomicU64::new(0),
            recent: (0..RECENT_KEYS).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    /// Records a get that has ended.
    pub(super) fn add(&self, key: KeyHash, took: Duration) {
        let was_recent = self.cell_of(key).swap(key.0, Relaxed) == key.0;
        // Gets of a few hot keys would hide that all others wait.
        if was_recent && took < SLOW {
            return;
        }
        let (mean_ns, took_ns) = (self.mean_ns.load(Relaxed), took.min(COUNTED_MAX).as_nanos() as u64);
        self.mean_ns.store((mean_ns * (GETS_IN_MEAN - 1) + took_ns) / GETS_IN_MEAN, Relaxed);
    }

    /// The mean time of a get; `None` if the disk is fast.
    pub(super) fn slow_mean(&self) -> Option<Duration> {
        Some(Duration::from_nanos(self.mean_ns.load(Relaxed))).filter(|mean| *mean >= SLOW)
    }

    pub(super) fn is_recent(&self, key: KeyHash) -> bool {
        self.cell_of(key).load(Relaxed) == key.0
    }

    fn cell_of(&self, key: KeyHash) -> &AtomicU64 {
        &self.recent[key.0 as usize % RECENT_KEYS]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CACHED: Duration = Duration::from_micros(20);
    const FROM_DISK: Duration = Duration::from_millis(1);

    fn key(number: u32) -> KeyHash {
        KeyHash::of(&number.to_be_bytes())
    }

    #[test]
    fn the_disk_is_slow_while_many_gets_of_cold_keys_wait() {
        let times = ReadTimes::new();
        times.add(key(0), Duration::from_secs(1));
        assert!(times.slow_mean().is_none(), "one get is no proof");
        for cold in 1..20 {
            times.add(key(cold), FROM_DISK);
            (0..100).for_each(|_| times.add(key(0), CACHED));
        }
        assert!(times.slow_mean().is_some());
        assert!(times.is_recent(key(0)) && !times.is_recent(key(20)));
        (20..200).for_each(|cold| times.add(key(cold), CACHED));
        assert!(times.slow_mean().is_none());
    }
}
