//! Decides when the proposer sends a log entry, and which writes or steps the entry holds. Pure: all times are
//! durations since the proposer's start.
//!
//! Writes and steps of writes to several shards have a queue each and never share an entry. An idle shard sends at
//! once. While an entry is in flight, both queues wait for more items, which then share a sync and a round trip.

use std::time::Duration;

use quorate_base::types::RequestId;

/// Bytes of keys and values after which an entry is full.
pub(super) const ENTRY_BYTES_MAX: usize = 1024 * 1024;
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

/// A queued write or step.
pub(super) trait Item {
    /// The bytes that count towards `ENTRY_BYTES_MAX`. They must not change while the item is queued.
    fn bytes(&self) -> usize;
}

/// A queued step of a write to several shards.
pub(super) trait StepItem: Item {
    /// `None` for a small step.
    fn large(&self) -> Option<LargeItem>;

    /// Whether the step only removes commit records.
    fn only_forgets(&self) -> bool;
}

/// The age and size of a large step.
#[derive(Clone, Copy)]
pub(super) struct LargeItem {
    pub(super) request: RequestId,
    pub(super) bytes: usize,
}

/// The writes `W` and the steps `S` that wait for a log entry.
pub(super) struct Batcher<W, S> {
    /// In order of arrival.
    writes: Vec<W>,
    /// The sum of the bytes of `writes`.
    write_bytes: usize,
    steps: Vec<S>,
    /// When the most urgent step stops waiting for others.
    steps_due: Option<Duration>,
    /// No steps are sent before this time, since the leader's lease was in doubt.
    next_lease_check: Duration,
    /// When the last entry with writes was sent, or the last round of steps began.
    last_sent: Duration,
}

impl<W: Item, S: StepItem> Batcher<W, S> {
    pub(super) fn new() -> Self {
        Batcher {
            writes: Vec::new(),
            write_bytes: 0,
            steps: Vec::new(),
            steps_due: None,
            next_lease_check: Duration::ZERO,
            last_sent: Duration::ZERO,
        }
    }

    /// Whether the queued writes are less than a full entry.
    pub(super) fn accepts_writes(&self) -> bool {
        self.writes.len() < ENTRY_WRITES_MAX && self.write_bytes < ENTRY_BYTES_MAX
    }

    pub(super) fn push_write(&mut self, write: W) {
        self.write_bytes += write.bytes();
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
        let mut bytes = 0;
        for write in &self.writes {
            let more = write.bytes();
            if count > 0 && (count >= ENTRY_WRITES_MAX || bytes + more > ENTRY_BYTES_MAX) {
                break;
            }
            count += 1;
            bytes += more;
        }

        let rest = self.writes.split_off(count);
        self.write_bytes -= bytes;
        debug_assert!(!rest.is_empty() || self.write_bytes == 0, "an empty queue counts bytes");
        std::mem::replace(&mut self.writes, rest)
    }

    /// Starts the wait for the next entry. Separate from `take_writes`, since all taken writes may still be refused.
    pub(super) fn record_writes_sent(&mut self, now: Duration) {
        self.last_sent = now;
    }

    pub(super) fn drain_writes(&mut self) -> impl Iterator<Item = W> {
        self.write_bytes = 0;
        self.writes.drain(..)
    }

    /// Bytes do not count here, so that small steps can pass the large ones that wait.
    pub(super) fn accepts_steps(&self) -> bool {
        self.steps.len() < ENTRY_WRITES_MAX
    }

    pub(super) fn push_step(&mut self, step: S, now: Duration) {
        let due = if step.only_forgets() { now + FORGET_WAIT } else { now };
        self.steps_due = Some(self.steps_due.map_or(due, |before| before.min(due)));
        self.steps.push(step);
    }

    /// Like `writes_deadline`, for the next round of steps. A round takes the small steps, then one entry of large
    /// ones, and ends with `finish_step_round`.
    pub(super) fn steps_deadline(
        &self,
        in_flight: usize,
        is_near: impl FnOnce() -> bool,
    ) -> Option<Duration> {
        let steps_due = self.steps_due?;
        let large_bytes: usize = self.steps.iter().filter_map(S::large).map(|large| large.bytes).sum();
        let is_full = !self.accepts_steps() || large_bytes >= ENTRY_BYTES_MAX;

        let next_entry = self.last_sent + entry_wait(in_flight, is_full, is_near())?;
        let deadline = if is_full { next_entry } else { next_entry.max(steps_due) };
        Some(deadline.max(self.next_lease_check))
    }

    /// Takes all small steps in order of arrival, divided into entries.
    pub(super) fn take_small_steps(&mut self) -> impl Iterator<Item = Vec<S>> + use<W, S> {
        let mut small: Vec<S> = self.steps.extract_if(.., |step| step.large().is_none()).collect();
        std::iter::from_fn(move || take_entry(&mut small))
    }

    /// Takes the steps that match, as the iterator advances.
    pub(super) fn take_steps_if(&mut self, matches: impl FnMut(&mut S) -> bool) -> impl Iterator<Item = S> {
        self.steps.extract_if(.., matches)
    }

    /// Takes one entry with the steps of the oldest requests. A retry keeps its request id, so it cannot starve.
    pub(super) fn take_oldest_steps(&mut self) -> Option<Vec<S>> {
        self.steps.sort_by_key(|step| step.large().map(|large| large.request));
        take_entry(&mut self.steps)
    }

    /// Delays all steps until the lease is checked again.
    pub(super) fn wait_for_lease(&mut self, now: Duration) {
        self.next_lease_check = now + LEASE_INTERVAL;
    }

    /// Ends the round that began at `now`. The remaining steps are due as soon as another entry may be sent.
    pub(super) fn finish_step_round(&mut self, now: Duration) {
        self.last_sent = now;
        self.steps_due = if self.steps.is_empty() { None } else { Some(now) };
    }

    pub(super) fn drain_steps(&mut self) -> impl Iterator<Item = S> {
        self.steps_due = None;
        self.steps.drain(..)
    }
}

/// Takes the first steps, as many as fit into one entry, but at least one. `None` if there are no steps.
fn take_entry<S: Item>(steps: &mut Vec<S>) -> Option<Vec<S>> {
    if steps.is_empty() {
        return None;
    }

    let mut bytes = 0;
    let fitting = steps.iter().take_while(|step| {
        bytes += step.bytes();
        bytes <= ENTRY_BYTES_MAX
    });
    let count = fitting.count().max(1);
    Some(steps.drain(..count).collect())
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

    const HALF: usize = ENTRY_BYTES_MAX / 2;

    #[derive(Debug, PartialEq)]
    enum TestItem {
        Small(usize),
        /// Half an entry, with the time of its request id.
        Large(u64),
        Forget,
    }
    use TestItem::{Forget, Large, Small};

    impl Item for TestItem {
        fn bytes(&self) -> usize {
            match self {
                Small(bytes) => *bytes,
                Large(_) => HALF,
                Forget => 1,
            }
        }
    }

    impl StepItem for TestItem {
        fn large(&self) -> Option<LargeItem> {
            let Large(wall_ms) = self else { return None };
            Some(LargeItem { request: RequestId::new(*wall_ms, [0; 10]), bytes: HALF })
        }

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
        for bytes in [HALF, HALF, 1, 3 * HALF, 2] {
            batcher.push_write(Small(bytes));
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
        assert_eq!(batcher.take_small_steps().collect::<Vec<_>>(), [[Forget, Forget, Small(1)]]);

        batcher.finish_step_round(ms(3));
        assert_eq!(batcher.steps_deadline(0, || true), None);
    }

    #[test]
    fn small_steps_pass_large_ones_and_the_oldest_requests_follow() {
        let mut batcher = batcher();
        for step in [Large(30), Large(10), Small(1), Large(20)] {
            batcher.push_step(step, ms(0));
        }

        assert_eq!(batcher.take_small_steps().collect::<Vec<_>>(), [[Small(1)]]);
        assert_eq!(batcher.take_oldest_steps(), Some(vec![Large(10), Large(20)]));
        batcher.finish_step_round(ms(4));

        assert_eq!(batcher.steps_deadline(2, || false), Some(ms(4) + DISTANT_INTERVAL));
        assert_eq!(batcher.take_oldest_steps(), Some(vec![Large(30)]));
        assert_eq!(batcher.take_oldest_steps(), None);
    }

    #[test]
    fn the_wait_for_a_lease_delays_a_full_entry_of_steps_but_no_writes() {
        let mut batcher = batcher();
        batcher.push_write(Small(1));
        batcher.push_step(Large(1), ms(0));
        batcher.push_step(Large(2), ms(0));

        batcher.wait_for_lease(ms(5));
        batcher.finish_step_round(ms(5));
        assert_eq!(batcher.steps_deadline(1, || true), Some(ms(5) + LEASE_INTERVAL));
        assert_eq!(batcher.writes_deadline(0, || true), Some(ms(5)));
    }

    #[test]
    fn nothing_is_due_after_the_queues_are_drained() {
        let mut batcher = batcher();
        batcher.push_write(Small(ENTRY_BYTES_MAX));
        batcher.push_step(Small(1), ms(0));

        assert_eq!(batcher.drain_writes().count(), 1);
        assert_eq!(batcher.drain_steps().count(), 1);
        assert!(batcher.accepts_writes());
        assert_eq!(batcher.writes_deadline(0, || true), None);
        assert_eq!(batcher.steps_deadline(0, || true), None);
    }
}
