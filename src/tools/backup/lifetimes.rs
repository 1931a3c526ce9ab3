//! The times to live of the keys of a restore and of a standby. Pure.
//!
//! A key ends when it would have ended in the lost cluster. But the backup lacks the last renewals of locks, so a holder can count
//! on a lock for its full time after the loss. The restore must not end, and let other clients in, before that time is over.

use std::ops::AddAssign;
use std::time::Duration;

use quorate_base::hlc::OBSERVE_AHEAD_MS_MAX;
use quorate_base::types::Ttl;
use quorate_base::types::request::KeyVersion;
use quorate_base::types::ttl::RESTARTED_MAX;

/// What [`shorten`] has found.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Shortened {
    /// Records that were removed.
    pub expired: u64,
    /// The longest time to live of a record that may be a lock with a later renewal.
    pub longest_lock: Duration,
}

impl AddAssign for Shortened {
    fn add_assign(&mut self, more: Shortened) {
        self.expired += more.expired;
        self.longest_lock = self.longest_lock.max(more.longest_lock);
    }
}

/// Gives each record the time that it has left at `now_ms`, rounded up, and removes those without any. The source has renewed no
/// lock after `lost_ms`.
pub fn shorten(records: &mut Vec<KeyVersion>, now_ms: u64, lost_ms: u64) -> Shortened {
    let mut found = Shortened::default();
    records.retain_mut(|record| {
        let Some(ttl) = record.ttl else {
            return true;
        };

        let written_ms = record.version.wall_ms();
        if ttl.duration() <= RESTARTED_MAX && written_ms < lost_ms {
            found.longest_lock = found.longest_lock.max(ttl.duration());
        }

        let age = Duration::from_millis(now_ms.saturating_sub(written_ms));
        let has_expired = age >= ttl.lifetime();
        record.ttl = Some(ttl.copied(record.version).older_by(age));
        found.expired += u64::from(has_expired);
        !has_expired
    });
    found
}

/// Gives each record its whole time again. Its origin stays, so that an export can be compared with the backup.
pub fn keep_expired(records: &mut [KeyVersion]) {
    for record in records {
        record.ttl = record.ttl.map(|ttl| ttl.copied(record.version).in_full());
    }
}

/// The time to live in a standby, for a version of its source. It errs towards a later end, because the source deletes the key anyway,
/// and a promotion waits for no lock.
///
/// `age_max` is known if the last round has succeeded. It keeps a jump of the clocks from ending a lock.
pub fn in_standby(record: &KeyVersion, now_ms: u64, age_max: Option<Duration>) -> Option<Ttl> {
    let by_clock = Duration::from_millis(now_ms.saturating_sub(record.version.wall_ms()));
    let age = by_clock.min(age_max.unwrap_or(Duration::MAX));
    let clock_error = Duration::from_millis(OBSERVE_AHEAD_MS_MAX);
    Some(record.ttl?.copied(record.version).older_by(age.saturating_sub(clock_error)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::Timestamp;

    /// A record that was written at 900 ms.
    fn record(ttl_s: u32) -> KeyVersion {
        let version = Timestamp::from_wall(900);
        KeyVersion { key: "k".into(), value: Some("v".into()), version, ttl: Ttl::from_seconds(ttl_s) }
    }

    /// Returns the seconds that the record has left, and those of the longest lock.
    fn restored(ttl_s: u32, now_ms: u64, lost_ms: u64) -> (Option<u32>, u64) {
        let mut records = vec![record(ttl_s)];
        let found = shorten(&mut records, now_ms, lost_ms);
        assert_eq!(found.expired + records.len() as u64, 1);
        assert!(records.iter().all(|record| record.ttl.map_or(0, Ttl::seconds) == ttl_s));
        (
            records.first().map(|record| record.ttl.map_or(0, |ttl| ttl.shortened().seconds())),
            found.longest_lock.as_secs(),
        )
    }

    #[test]
    fn a_key_gets_its_remaining_time_and_never_less() {
        let left = [0, 1_000, 1_900, 10_899, 10_900].map(|now_ms| restored(10, now_ms, 0).0);
        assert_eq!(left, [Some(10), Some(10), Some(9), Some(1), None]);
        assert_eq!(restored(0, 99_000, 99_000), (Some(0), 0));
    }

    #[test]
    fn a_standby_counts_only_the_time_that_has_certainly_passed() {
        let left_s = |now_ms, age_max_s: Option<u64>| {
            let ttl = in_standby(&record(1_800), now_ms, age_max_s.map(Duration::from_secs));
            ttl.unwrap().lifetime().as_secs()
        };
        assert_eq!([9_000, 1_000_900, 9_000_000].map(|now_ms| left_s(now_ms, None)), [1_800, 810, 1]);
        assert_eq!(left_s(9_000_000, Some(2)), 1_800);
    }

    #[test]
    fn a_short_time_from_before_the_loss_may_have_been_renewed() {
        assert_eq!(restored(10, 60_000, 50_000), (None, 10));
        assert_eq!(restored(600, 60_900, 50_000), (Some(540), 600));
        assert_eq!(restored(601, 60_900, 50_000), (Some(541), 0));
        assert_eq!(restored(10, 60_000, 0), (None, 0));
    }
}
