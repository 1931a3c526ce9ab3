//! Decides when the next rebuilding step of a quarantined replica is due. Pure: `rebuild.rs` performs the
//! steps.
//!
//! A failed step is retried as long as the replica is marked, since no other component replaces the replica.
//! Each failure in a row doubles the pause, and each reason is logged once.

use std::collections::BTreeMap;

use quorate_base::types::ReplicaId;

/// The pause after the first failure, in milliseconds. It doubles with each further one.
const PAUSE_MS_MIN: u64 = 1_000;
/// The longest pause, in milliseconds. Limited, since the shard lacks a replica meanwhile.
const PAUSE_MS_MAX: u64 = 30_000;
/// How long a replica waits for another quarantined one to be replaced first, in milliseconds.
const WAIT_MS_MAX: u64 = 10 * 60 * 1000;
/// More failures in a row than an election or a restart causes: an administrator should look.
const FAILURES_MAX: u32 = 4;

/// The failed steps. Times are milliseconds of a monotonic clock.
#[derive(Debug, Default)]
pub struct RebuildRetries {
    failed: BTreeMap<ReplicaId, Failed>,
}

#[derive(Debug)]
struct Failed {
    since_ms: u64,
    due_ms: u64,
    in_a_row: u32,
    reason: String,
}

impl RebuildRetries {
    /// Whether the replica's next step is due.
    pub fn is_due(&self, replica: ReplicaId, now_ms: u64) -> bool {
        let failed = self.failed.get(&replica);
        failed.is_none_or(|failed| failed.due_ms <= now_ms)
    }

    /// Records a failure. Returns whether to log it: the reason differs from the last one.
    pub fn failed(&mut self, replica: ReplicaId, now_ms: u64, why: &str) -> bool {
        let failed = self.failed.entry(replica).or_insert(Failed {
            since_ms: now_ms,
            due_ms: 0,
            in_a_row: 0,
            reason: String::new(),
        });
        let doublings = failed.in_a_row.min(u64::BITS / 2);
        let pause = (PAUSE_MS_MIN << doublings).min(PAUSE_MS_MAX);
        failed.due_ms = now_ms + pause;
        failed.in_a_row += 1;
        let is_new = failed.reason != why;
        if is_new {
            failed.reason = why.to_owned();
        }
        is_new
    }

    /// Whether the replica's steps have failed for ten minutes.
    pub fn has_waited(&self, replica: ReplicaId, now_ms: u64) -> bool {
        let failed = self.failed.get(&replica);
        failed.is_some_and(|failed| now_ms - failed.since_ms >= WAIT_MS_MAX)
    }

    /// Records a success.
    pub fn succeeded(&mut self, replica: ReplicaId) {
        self.failed.remove(&replica);
    }

    /// Drops all replicas except these.
    pub fn retain_only(&mut self, replicas: &[ReplicaId]) {
        self.failed.retain(|replica, _| replicas.contains(replica));
    }

    /// The number of replicas that an administrator should look at.
    pub fn stuck(&self) -> usize {
        let failed = self.failed.values();
        failed.filter(|failed| failed.in_a_row >= FAILURES_MAX).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: ReplicaId = ReplicaId(1);
    const OTHER: ReplicaId = ReplicaId(2);

    #[test]
    fn each_failure_doubles_the_pause_up_to_a_limit_and_success_resets_it() {
        let mut retries = RebuildRetries::default();
        let mut now_ms = 7;
        let mut pauses = Vec::new();
        for _ in 0..8 {
            assert!(retries.is_due(ONE, now_ms) && retries.is_due(OTHER, now_ms));
            retries.failed(ONE, now_ms, "no room");
            let due = (now_ms..).find(|now_ms| retries.is_due(ONE, *now_ms));
            pauses.push(due.unwrap() - now_ms);
            now_ms = due.unwrap();
        }
        let expected = [1_000, 2_000, 4_000, 8_000, 16_000, 30_000, 30_000, 30_000];
        assert_eq!(pauses, expected);
        assert!(!retries.has_waited(ONE, 7 + WAIT_MS_MAX - 1));
        assert!(retries.has_waited(ONE, 7 + WAIT_MS_MAX) && !retries.has_waited(OTHER, u64::MAX));
        retries.failed(ONE, now_ms, "no room");
        retries.succeeded(ONE);
        assert!(retries.is_due(ONE, now_ms));
    }

    #[test]
    fn each_reason_is_logged_once_and_stuck_replicas_are_counted() {
        let mut retries = RebuildRetries::default();
        assert!(retries.failed(ONE, 0, "no leader"));
        assert!(!retries.failed(ONE, 1_000, "no leader"));
        assert!(retries.failed(ONE, 3_000, "no room"));
        assert!(retries.failed(OTHER, 3_000, "no room"));
        assert_eq!(retries.stuck(), 0);
        assert!(!retries.failed(ONE, 7_000, "no room"));
        assert_eq!(retries.stuck(), 1);
        retries.retain_only(&[OTHER]);
        assert_eq!(retries.stuck(), 0);
        assert!(retries.failed(ONE, 9_000, "no room"));
    }
}
