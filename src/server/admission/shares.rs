//! Shares a node among its callers. Pure: times are durations since the start of the node.
//!
//! One caller cannot take all permits for requests. A user with a limit waits for its rate budget. Only a request that would wait
//! long is refused, because a refusal costs nearly as much as an answer.

use std::collections::BTreeMap;
use std::time::Duration;

/// A user that was idle may use up this much time of its rate at once.
const BURST: Duration = Duration::from_millis(100);
/// Longest time after which a refused caller is told to return. Clients give up after 10 s by default.
const RETRY_MAX: Duration = Duration::from_secs(5);

/// The requests in progress of each caller.
#[derive(Debug, Default)]
pub(crate) struct Permits<C> {
    taken: BTreeMap<C, usize>,
    total: usize,
}

impl<C: Ord + Copy> Permits<C> {
    /// Takes one of `count` permits, unless half of them are taken and the caller has its share. One share is kept for a
    /// caller that is not there yet.
    pub(crate) fn take(&mut self, caller: C, count: usize) -> bool {
        let share = count / (self.taken.len() + 1);
        if self.total >= count / 2 && self.taken_by(caller) >= share.max(1) {
            return false;
        }
        *self.taken.entry(caller).or_default() += 1;
        self.total += 1;
        true
    }

    pub(crate) fn taken_by(&self, caller: C) -> usize {
        self.taken.get(&caller).copied().unwrap_or(0)
    }

    pub(crate) fn total(&self) -> usize {
        self.total
    }

    pub(crate) fn release(&mut self, caller: C) {
        self.total -= 1;
        match self.taken.get_mut(&caller) {
            Some(own) if *own > 1 => *own -= 1,
            Some(_) | None => drop(self.taken.remove(&caller)),
        }
    }
}

/// Spaces the requests of callers with a limit, so that they keep to a rate.
#[derive(Debug, Default)]
pub(crate) struct RateBudget {
    next: Duration,
    /// When the last refused request should return.
    last_retry: Duration,
}

impl RateBudget {
    /// How long a request must wait that uses this much time of the rate. The error is the time after which it should be
    /// sent again: refused requests return one after the other.
    pub(crate) fn take(
        &mut self,
        now: Duration,
        cost: Duration,
        wait_max: Duration,
    ) -> Result<Duration, Duration> {
        let start = self.next.max(now.saturating_sub(BURST));
        let wait = start.saturating_sub(now);
        if wait > wait_max {
            self.last_retry = (self.last_retry.max(start) + cost).min(now + RETRY_MAX);
            return Err(self.last_retry - now);
        }
        self.next = start + cost;
        Ok(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_busy_caller_leaves_permits_to_the_others() {
        let mut permits = Permits::default();
        let mut fill = |caller: u8| (0..100).filter(|_| permits.take(caller, 100)).count();
        assert_eq!([fill(1), fill(2)], [50, 33]);
        (0..50).for_each(|_| permits.release(1));
        assert!(permits.take(2, 100));
    }

    #[test]
    fn requests_wait_for_the_budget_and_return_one_after_the_other() {
        let (mut budget, ms) = (RateBudget::default(), Duration::from_millis);
        let mut take = |now| budget.take(ms(now), ms(100), ms(200));
        let answers = [0; 6].map(|_| take(1_000));
        assert_eq!(answers, [Ok(ms(0)), Ok(ms(0)), Ok(ms(100)), Ok(ms(200)), Err(ms(400)), Err(ms(500))]);
        assert_eq!(take(1_400), Ok(ms(0)));
    }
}
