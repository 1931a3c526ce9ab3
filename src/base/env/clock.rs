//! Wall time. All other modules get it from here. Durations and deadlines use `tokio::time::Instant`, which
//! tests can control.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::SystemTime;

use tokio::time::Instant;

/// A wall clock. Clones show the same time and are adjusted together.
#[derive(Debug, Clone)]
pub struct Clock {
    source: Arc<Source>,
}

#[derive(Debug)]
enum Source {
    /// The clock of the machine plus an offset.
    System { offset_ms: AtomicI64 },
    /// Changes only when it is set.
    Manual { now_ms: AtomicU64 },
    /// Follows the clock of the runtime, which a simulation controls, with a drift in parts per million and
    /// an offset.
    Virtual { began: Instant, epoch_ms: u64, drift_ppm: i64, offset_ms: AtomicI64 },
}

impl Clock {
    /// The clock of the machine. It can jump in both directions.
    pub fn system() -> Clock {
        Clock { source: Arc::new(Source::System { offset_ms: AtomicI64::new(0) }) }
    }

    /// A clock that shows `now_ms` until it is changed.
    pub fn manual(now_ms: u64) -> Clock {
        Clock { source: Arc::new(Source::Manual { now_ms: AtomicU64::new(now_ms) }) }
    }

    /// A clock that shows `epoch_ms` now and follows `tokio::time`. It gains `drift_ppm` microseconds per
    /// second.
    pub fn virtual_from(epoch_ms: u64, drift_ppm: i64) -> Clock {
        Clock {
            source: Arc::new(Source::Virtual {
                began: Instant::now(),
                epoch_ms,
                drift_ppm,
                offset_ms: AtomicI64::new(0),
            }),
        }
    }

    /// Milliseconds since the Unix epoch; 0 if the clock shows an earlier time.
    pub fn wall_ms(&self) -> u64 {
        self.wall_us() / 1_000
    }

    /// The same in microseconds.
    pub fn wall_us(&self) -> u64 {
        let offset_us = |offset_ms: &AtomicI64| offset_ms.load(Ordering::Relaxed).saturating_mul(1_000);
        match &*self.source {
            Source::System { offset_ms } => (system_ns() / 1_000).saturating_add_signed(offset_us(offset_ms)),
            Source::Manual { now_ms } => now_ms.load(Ordering::Relaxed).saturating_mul(1_000),
            Source::Virtual { began, epoch_ms, drift_ppm, offset_ms } => {
                let passed_us = i64::try_from(began.elapsed().as_micros()).unwrap_or(i64::MAX);
                let gained_us = passed_us.saturating_mul(*drift_ppm) / 1_000_000;
                (epoch_ms * 1_000).saturating_add_signed(passed_us + gained_us + offset_us(offset_ms))
            }
        }
    }

    /// Sets the error of the clock; 0 corrects it. For tests. A manual clock is moved once by this amount.
    pub fn set_offset_ms(&self, offset: i64) {
        match &*self.source {
            Source::System { offset_ms } | Source::Virtual { offset_ms, .. } => {
                offset_ms.store(offset, Ordering::Relaxed);
            }
            Source::Manual { now_ms } => {
                let moved = now_ms.load(Ordering::Relaxed).saturating_add_signed(offset);
                now_ms.store(moved, Ordering::Relaxed);
            }
        }
    }

    /// Moves the clock forward.
    pub fn advance_ms(&self, by_ms: u64) {
        match &*self.source {
            Source::System { offset_ms } | Source::Virtual { offset_ms, .. } => {
                let by_ms = i64::try_from(by_ms).unwrap_or(i64::MAX);
                offset_ms.fetch_add(by_ms, Ordering::Relaxed);
            }
            Source::Manual { now_ms } => {
                now_ms.fetch_add(by_ms, Ordering::Relaxed);
            }
        }
    }
}

/// Nanoseconds since 1970, for traces, which other programs compare with their own times.
#[expect(clippy::disallowed_methods, reason = "all other modules use a Clock")]
pub fn system_ns() -> u64 {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since_epoch.map_or(0, |passed| u64::try_from(passed.as_nanos()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clones_are_adjusted_together() {
        let clock = Clock::manual(1_000);
        let other = clock.clone();
        other.advance_ms(5);
        clock.set_offset_ms(-3);
        assert_eq!((clock.wall_ms(), other.wall_ms()), (1_002, 1_002));
    }

    #[tokio::test(start_paused = true)]
    async fn a_virtual_clock_follows_the_runtime_with_its_drift() {
        let clock = Clock::virtual_from(1_000, 1_000);
        tokio::time::advance(std::time::Duration::from_secs(10)).await;
        assert_eq!(clock.wall_ms(), 1_000 + 10_000 + 10);
        clock.set_offset_ms(-500);
        assert_eq!(clock.wall_ms(), 10_510);
    }

    #[test]
    fn an_offset_changes_the_system_clock_until_it_is_removed() {
        let clock = Clock::system();
        let right = clock.wall_ms();
        clock.set_offset_ms(-1_000_000);
        assert!(clock.wall_ms() < right - 900_000);
        clock.set_offset_ms(0);
        assert!(clock.wall_ms() >= right);
    }
}
