//! Limits how many waiters try to take a lock after it has become free. No result depends on it: the condition of the write
//! decides.
//!
//! Waiters in one client form a line. Waiters in different clients do not know of each other, so they draw a [`pause`]. The
//! libraries for Go and Python have the same rules.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};

use quorate_base::env::sync::Locked;
use quorate_base::types::Key;
use quorate_base::types::keyspace::KeyspaceName;

/// The waiters at the front of a line, which watch the key and try. The second has its watch open when the first takes the lock.
const FRONT_WAITERS: usize = 2;
/// Of 60 waiters, about four draw the first slot.
const SLOTS_MAX: u32 = 16;
/// Limits slots times missed handovers. After 512 of those, a waiter no longer pauses, so it cannot starve.
const SLOTS_BY_MISSED_MAX: u32 = 1_024;
const SLOT_MIN: Duration = Duration::from_millis(5);
/// A slow write during an outage must not leave the lock free for long.
const SLOT_MAX: Duration = Duration::from_millis(100);

type LockName = (Option<KeyspaceName>, Key);

/// The lines of a client, in the order of arrival. The calls in progress limit their length, and an empty line is removed.
#[derive(Default)]
pub(crate) struct LockLines {
    by_name: Mutex<BTreeMap<LockName, Line>>,
}

struct Line {
    front: Arc<Semaphore>,
    places: usize,
}

/// The place of one waiter. Dropping it leaves the line.
pub(crate) struct Place<'a> {
    lines: &'a LockLines,
    name: LockName,
    front: Arc<Semaphore>,
}

impl LockLines {
    pub(crate) fn join(&self, keyspace: Option<KeyspaceName>, key: Key) -> Place<'_> {
        let name = (keyspace, key);
        let mut by_name = self.by_name.locked();
        let line = by_name
            .entry(name.clone())
            .or_insert_with(|| Line { front: Arc::new(Semaphore::new(FRONT_WAITERS)), places: 0 });
        line.places += 1;
        Place { lines: self, name, front: Arc::clone(&line.front) }
    }
}

impl Place<'_> {
    /// The waiter stays at the front while it has the permit. Cancel-safe: it only loses its rank.
    pub(crate) async fn reach_front(&self) -> SemaphorePermit<'_> {
        self.front.acquire().await.expect("the semaphore is never closed")
    }
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let mut by_name = self.lines.by_name.locked();
        let line = by_name.get_mut(&self.name).expect("a line stays while it has places");
        line.places -= 1;
        if line.places == 0 {
            by_name.remove(&self.name);
        }
    }
}

/// The time between a deletion and the try of a waiter that has missed so many handovers. `jitter` is from 0 to below 1.
///
/// The pause is a drawn number of slots, each long enough to see the write of a waiter in an earlier one. Only missed handovers
/// show that there are many waiters, so the slots first become more. They become fewer again, so that old waiters win.
pub(crate) fn pause(missed: u32, last_try: Duration, jitter: f64) -> Duration {
    let slots = missed.min(SLOTS_MAX).min(SLOTS_BY_MISSED_MAX / missed.max(1));
    (last_try * 2).clamp(SLOT_MIN, SLOT_MAX) * (f64::from(slots) * jitter) as u32
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    #[test]
    fn the_longest_pause_is_zero_at_first_and_after_a_long_wait() {
        let longest_ms = |missed| pause(missed, Duration::from_millis(5), 0.999).as_millis();
        assert_eq!([0, 1, 2, 16, 64, 256, 513, u32::MAX].map(longest_ms), [0, 0, 10, 150, 150, 30, 0, 0]);
    }

    #[tokio::test]
    async fn the_third_waiter_of_a_lock_waits_and_an_empty_line_disappears() {
        let lines = LockLines::default();
        {
            let [first, second, third] = [(); 3].map(|()| lines.join(None, "lock".into()));
            let winner = first.reach_front().await;
            let _loser = second.reach_front().await;
            let mut next = pin!(third.reach_front());
            assert!(poll!(&mut next).is_pending());

            let other = lines.join("other".parse().ok(), "lock".into());
            let _at_once = other.reach_front().await;

            drop(winner);
            assert!(poll!(&mut next).is_ready());
        }
        assert!(lines.by_name.locked().is_empty());
    }
}
