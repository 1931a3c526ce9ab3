//! The times to live of restored keys. Pure.
//!
//! A key ends when it would have ended in the lost cluster. But the backup lacks the last renewals of locks, so a holder can count
//! on a lock for its full time after the loss. The restore must not end, and let other clients in, before that time is over.

use std::ops::AddAssign;
use std::time::Duration;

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

        let passed_s = u32::try_from(now_ms.saturating_sub(written_ms) / 1_000).unwrap_or(u32::MAX);
        record.ttl = Ttl::from_seconds(ttl.seconds().saturating_sub(passed_s));
        found.expired += u64::from(record.ttl.is_none());
        record.ttl.is_some()
    });
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::Timestamp;

    /// Shortens a record that was written at 900 ms. Returns its seconds, and those of the longest lock.
    fn restored(ttl_s: u32, now_ms: u64, lost_ms: u64) -> (Option<u32>, u64) {
        let version = Timestamp::from_wall(900);
        let mut records = vec![KeyVersion {
            key: "k".into(),
            value: Some("v".into()),
            version,
            ttl: Ttl::from_seconds(ttl_s),
        }];
        let found = shorten(&mut records, now_ms, lost_ms);
        assert_eq!(found.expired + records.len() as u64, 1);
        (records.first().map(|record| record.ttl.map_or(0, Ttl::seconds)), found.longest_lock.as_secs())
    }

    #[test]
    fn a_key_gets_its_remaining_time_and_never_less() {
        let left = [0, 1_000, 1_900, 10_899, 10_900].map(|now_ms| restored(10, now_ms, 0).0);
        assert_eq!(left, [Some(10), Some(10), Some(9), Some(1), None]);
        assert_eq!(restored(0, 99_000, 99_000), (Some(0), 0));
    }

    #[test]
    fn a_short_time_from_before_the_loss_may_have_been_renewed() {
        assert_eq!(restored(10, 60_000, 50_000), (None, 10));
        assert_eq!(restored(600, 60_900, 50_000), (Some(540), 600));
        assert_eq!(restored(601, 60_900, 50_000), (Some(541), 0));
        assert_eq!(restored(10, 60_000, 0), (None, 0));
    }
}
