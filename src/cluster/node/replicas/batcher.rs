//! Decides when the proposer sends an entry of small writes or steps, and which of them it holds. Pure: all times are
//! durations since the proposer's start.
//!
//! Writes and steps of writes to several shards have a queue each and never share an entry. An idle shard sends at
//! once. While an entry is in flight, both queues wait for more items, which then share a sync and a round trip. Entries of
//! large work do not count (`large_work.rs`).

use std::time::Duration;

/// The cost after which an entry is full.
const ENTRY_COST_MAX: usize = 1024 * 1024;
/// Writes or steps after which an entry is full. Further ones wait in the proposer's channels.
const ENTRY_WRITES_MAX: usize = 256;
/// With this many entries in flight, no entry is due until one of them is done.
const ENTRIES_IN_FLIGHT_MAX: usize = 8;
/// While an entry is in flight, an entry that is not full is sent this long after the last one. So writes to distant
/// replicas do not wait for a round trip.
pub(super) const DISTANT_INTERVAL: Duration = Duration::from_millis(5);
/// The same for near replicas. They answer sooner even when they are busy, and more entries would make them busier.
const NEAR_INTERVAL: Duration = Duration::from_millis(50);
/// How long the removal of a commit record waits to share the entry of another step. No client waits for the removal.
const FORGET_WAIT: Duration = Duration::from_millis(100);
/// How often the leader's lease is checked while steps wait for it.
const LEASE_INTERVAL: Duration = Duration::from_millis(10);

/// A queued write.
pub(super) trait WriteItem {
    /// It must not change while the write is queued.
    fn cost(&self) -> usize;
}

/// A queued step of a write to several shards.
pub(super) trait StepItem {
    /// Whether the step only removes commit records.
    fn only_forgets(&self) -> bool;
}

/// The writes `W` and the steps `S` that wait for a log entry.
pub(super) struct Batcher<W, S> {
    /// In order of arrival.
    writes: Vec<W>,
    /// The sum of the costs of `writes`.
    write_cost: usize,
    steps: Vec<S>,
    /// When the most urgent step stops waiting for others.
    steps_due: Option<Duration>,
    /// No steps are sent before this time, since the leader's lease was in doubt.
    next_lease_check: Duration,
    /// When the last entry was sent.
    last_sent: Duration,
}

impl<W: WriteItem, S: StepItem> Batcher<W, S> {
    pub(super) fn new() -> Self {
        Batcher {
            writes: Vec::new(),
            write_cost: 0,
            steps: Vec::new(),
            steps_due: None,
            next_lease_check: Duration::ZERO,
            last_sent: Duration::ZERO,
        }
    }

    pub(super) fn last_sent(&self) -> Duration {
        self.last_sent
    }

    /// Whether the queued writes are less than a full entry.
    pub(super) fn accepts_writes(&self) -> bool {
        self.writes.len() < ENTRY_WRITES_MAX && self.write_cost < ENTRY_COST_MAX
    }

    pub(super) fn push_write(&mut self, write: W) {
        self.write_cost += write.cost();
        self.writes.push(write);
    }

    /// When the next entry with writes is due. `None`: there are no writes, or too many entries in flight.
    ///
    /// `is_near` takes a lock, so it is not called for an empty queue.
    pub(super) fn writes_deadline(
        &self,
        in_flight: usize,
        is_near: impl FnOnce() -> bool,
    ) -> Option<Duration> {
        if self.writes.is_empty() {
            return None;
        }

        let is_full = !self.accepts_writes();
        Some(self.last_sent + entry_wait(in_flight, is_full, is_near())?)
    }

    /// Takes the oldest writes, as many as fit into one entry, but at least one.
    pub(super) fn take_writes(&mut self) -> Vec<W> {
        let mut count = 0;
        let mut cost = 0;
        for write in &self.writes {
            let more = write.cost();
            if count > 0 && (count >= ENTRY_WRITES_MAX || cost + more > ENTRY_COST_MAX) {
                break;
            }
            count += 1;
            cost += more;
        }

        let rest = self.writes.split_off(count);
        self.write_cost -= cost;
        debug_assert!(!rest.is_empty() || self.write_cost == 0, "an empty queue has a cost");
        std::mem::replace(&mut self.writes, rest)
    }

    /// Starts the wait for the next entry. Separate from `take_writes`, since all taken writes may still be refused.
    pub(super) fn record_writes_sent(&mut self, now: Duration) {
        self.last_sent = now;
    }

    pub(super) fn drain_writes(&mut self) -> impl Iterator<Item = W> {
        self.write_cost = 0;
        self.writes.drain(..)
    }

    /// Their costs do not count, since all are small.
    pub(super) fn accepts_steps(&self) -> bool {
        self.steps.len() < ENTRY_WRITES_MAX
    }

    pub(super) fn push_step(&mut self, step: S, now: Duration) {
        let due = if step.only_forgets() { now + FORGET_WAIT } else { now };
        self.steps_due = Some(self.steps_due.map_or(due, |before| before.min(due)));
        self.steps.push(step);
    }

    /// Like `writes_deadline`, for the next entry with steps.
    pub(super) fn steps_deadline(
        &self,
        in_flight: usize,
        is_near: impl FnOnce() -> bool,
    ) -> Option<Duration> {
        let steps_due = self.steps_due?;
        let is_full = !self.accepts_steps();

        let next_entry = self.last_sent + entry_wait(in_flight, is_full, is_near())?;
        let deadline = if is_full { next_entry } else { next_entry.max(steps_due) };
        Some(deadline.max(self.next_lease_check))
    }

    /// Takes all steps for an entry that is sent at `now`.
    pub(super) fn take_steps(&mut self, now: Duration) -> Vec<S> {
        self.last_sent = now;
        self.drain_steps().collect()
    }

    /// Delays all steps until the lease is checked again.
    pub(super) fn wait_for_lease(&mut self, now: Duration) {
        self.next_lease_check = now + LEASE_INTERVAL;
    }

    pub(super) fn drain_steps(&mut self) -> impl Iterator<Item = S> {
        self.steps_due = None;
        self.steps.drain(..)
    }
}

/// How long after the last entry the next one is sent. `None`: not before an entry in flight is done.
fn entry_wait(in_flight: usize, is_full: bool, is_near: bool) -> Option<Duration> {
    match in_flight {
        0 => Some(Duration::ZERO),
        ENTRIES_IN_FLIGHT_MAX.. => None,
        _ if is_full => Some(Duration::ZERO),
        _ if is_near => Some(NEAR_INTERVAL),
        _ => Some(DISTANT_INTERVAL),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HALF: usize = ENTRY_COST_MAX / 2;

    #[derive(Debug, PartialEq)]
    enum TestItem {
        Small(usize),
        Forget,
    }
    use TestItem::{Forget, Small};

    impl WriteItem for TestItem {
        fn cost(&self) -> usize {
            match self {
                Small(cost) => *cost,
                Forget => 1,
            }
        }
    }

    impl StepItem for TestItem {
        fn only_forgets(&self) -> bool {
            *self == Forget
        }
    }

    fn batcher() -> Batcher<TestItem, TestItem> {
        Batcher::new()
    }

    fn ms(time: u64) -> Duration {
        Duration::from_millis(time)
    }

    #[test]
    fn writes_wait_for_a_longer_entry_but_not_for_a_round_trip() {
        assert_eq!(entry_wait(0, false, true), Some(Duration::ZERO));
        for in_flight in 1..ENTRIES_IN_FLIGHT_MAX {
            assert_eq!(entry_wait(in_flight, false, true), Some(NEAR_INTERVAL));
            assert_eq!(entry_wait(in_flight, false, false), Some(DISTANT_INTERVAL));
            assert_eq!(entry_wait(in_flight, true, true), Some(Duration::ZERO));
        }
        assert_eq!(entry_wait(ENTRIES_IN_FLIGHT_MAX, true, true), None);
    }

    #[test]
    fn a_full_entry_is_due_at_once_and_the_rest_waits() {
        let mut batcher = batcher();
        for _ in 0..=ENTRY_WRITES_MAX {
            batcher.push_write(Small(1));
        }
        assert!(!batcher.accepts_writes());
        assert_eq!(batcher.writes_deadline(1, || true), Some(ms(0)));

        assert_eq!(batcher.take_writes().len(), ENTRY_WRITES_MAX);
        batcher.record_writes_sent(ms(7));
        assert_eq!(batcher.writes_deadline(1, || true), Some(ms(7) + NEAR_INTERVAL));
    }

    #[test]
    fn writes_keep_their_order_and_an_oversized_one_gets_its_own_entry() {
        let mut batcher = batcher();
        for cost in [HALF, HALF, 1, 3 * HALF, 2] {
            batcher.push_write(Small(cost));
        }

        assert_eq!(batcher.take_writes(), [Small(HALF), Small(HALF)]);
        assert_eq!(batcher.take_writes(), [Small(1)]);
        assert!(!batcher.accepts_writes());
        assert_eq!(batcher.take_writes(), [Small(3 * HALF)]);
        assert!(batcher.accepts_writes());
        assert_eq!(batcher.take_writes(), [Small(2)]);
    }

    #[test]
    fn the_removal_of_a_commit_record_waits_for_another_step() {
        let mut batcher = batcher();
        batcher.push_step(Forget, ms(1));
        batcher.push_step(Forget, ms(2));
        assert_eq!(batcher.steps_deadline(0, || true), Some(ms(1) + FORGET_WAIT));

        batcher.push_step(Small(1), ms(3));
        assert_eq!(batcher.steps_deadline(0, || true), Some(ms(3)));
        assert_eq!(batcher.take_steps(ms(3)), [Forget, Forget, Small(1)]);
        assert_eq!(batcher.steps_deadline(0, || true), None);
    }

    #[test]
    fn the_wait_for_a_lease_delays_a_full_entry_of_steps_but_no_writes() {
        let mut batcher = batcher();
        batcher.push_write(Small(1));
        (0..ENTRY_WRITES_MAX).for_each(|_| batcher.push_step(Small(1), ms(0)));

        batcher.wait_for_lease(ms(5));
        assert_eq!(batcher.steps_deadline(1, || true), Some(ms(5) + LEASE_INTERVAL));
        assert_eq!(batcher.writes_deadline(0, || true), Some(ms(0)));
    }

    #[test]
    fn nothing_is_due_after_the_queues_are_drained() {
        let mut batcher = batcher();
        batcher.push_write(Small(ENTRY_COST_MAX));
        batcher.push_step(Small(1), ms(0));

        assert_eq!(batcher.drain_writes().count(), 1);
        assert_eq!(batcher.drain_steps().count(), 1);
        assert!(batcher.accepts_writes());
        assert_eq!(batcher.writes_deadline(0, || true), None);
        assert_eq!(batcher.steps_deadline(0, || true), None);
    }
}
