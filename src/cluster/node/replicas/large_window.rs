//! Limits the large work that is in a shard's log and not applied yet, since small writes wait behind it. Pure: all times
//! are durations since the proposer's start.
//!
//! Two entries are enough to replicate one while another is applied. Distant replicas need more, or an import would
//! crawl. So the limit grows until entries take longer than the quickest one, which has waited for no other.

use std::time::Duration;

/// The cost after which an entry of large work is full. It is applied in a few milliseconds.
const ENTRY_COST: usize = 128 * 1024;
/// The same in a shard without small writes, where fewer entries make a job faster.
const ENTRY_COST_ALONE: usize = 4 * ENTRY_COST;
/// So many entries may always be in flight, whatever they cost.
const ENTRIES_MIN: usize = 2;
const COST_MIN: usize = ENTRY_COST;
const COST_MAX: usize = 16 * 1024 * 1024;
/// An entry may take this much longer than the quickest one, and a quarter of that one's time.
const QUEUE_TIME: Duration = Duration::from_millis(10);
/// After this time the quickest entry is measured again, since the replicas can have moved. The limit then begins at its
/// minimum, or the new measurement would include the queue.
const QUICKEST_VALID_FOR: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct LargeWindow {
    entry_cost: usize,
    cost_max: usize,
    cost: usize,
    entries: usize,
    quickest: Duration,
    measured_since: Duration,
}

impl LargeWindow {
    pub(super) fn new(now: Duration) -> LargeWindow {
        LargeWindow {
            entry_cost: ENTRY_COST,
            cost_max: COST_MIN,
            cost: 0,
            entries: 0,
            quickest: Duration::MAX,
            measured_since: now,
        }
    }

    /// The cost after which the next entry is full. `is_alone`: the shard has had no small writes for a while.
    pub(super) fn next_entry_cost(&mut self, is_alone: bool, now: Duration) -> usize {
        let entry_cost = if is_alone { ENTRY_COST_ALONE } else { ENTRY_COST };
        if std::mem::replace(&mut self.entry_cost, entry_cost) != entry_cost {
            self.measure_again(now);
        }
        entry_cost
    }

    pub(super) fn has_room(&self) -> bool {
        self.entries < ENTRIES_MIN || self.cost < self.cost_max
    }

    pub(super) fn record_sent(&mut self, cost: usize) {
        self.entries += 1;
        self.cost += cost;
    }

    /// Records an entry that was refused or lost. Its time says nothing.
    pub(super) fn record_failed(&mut self, cost: usize) {
        self.entries -= 1;
        self.cost -= cost;
    }

    pub(super) fn record_applied(&mut self, cost: usize, sent: Duration, now: Duration) {
        if now > self.measured_since + QUICKEST_VALID_FOR {
            self.measure_again(now);
        }

        let took = now.saturating_sub(sent);
        self.quickest = self.quickest.min(took);
        if took > self.quickest + self.quickest / 4 + QUEUE_TIME {
            self.cost_max = self.cost_max.saturating_sub(cost / 2).max(COST_MIN);
        } else if 2 * self.cost >= self.cost_max {
            // An unused limit must not grow, or a sudden job would enter all at once.
            self.cost_max = (self.cost_max + cost.min(self.entry_cost)).min(COST_MAX);
        }

        self.entries -= 1;
        self.cost -= cost;
    }

    fn measure_again(&mut self, now: Duration) {
        self.cost_max = COST_MIN;
        self.quickest = Duration::MAX;
        self.measured_since = now;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// What a job does to a shard in ten minutes.
    struct Effect {
        busy_percent: u128,
        mean_queue_ms: u128,
    }

    fn run_job(round_trip_ms: u64, apply_ms: u64) -> Effect {
        let round_trip = Duration::from_millis(round_trip_ms);
        let apply = Duration::from_millis(apply_ms);
        let mut now = Duration::ZERO;
        let mut window = LargeWindow::new(now);
        let mut in_flight = VecDeque::new();
        let mut queued = Duration::ZERO;
        let mut entries = 0;

        while now < Duration::from_secs(600) {
            while window.has_room() {
                window.record_sent(ENTRY_COST);
                in_flight.push_back(now);
            }
            let sent = in_flight.pop_front().unwrap();
            now = now.max(sent + round_trip) + apply;
            window.record_applied(ENTRY_COST, sent, now);
            queued += now - sent - round_trip - apply;
            entries += 1;
        }

        let busy_percent = (apply * entries * 100).as_millis() / now.as_millis();
        Effect { busy_percent, mean_queue_ms: (queued / entries).as_millis() }
    }

    #[test]
    fn a_job_keeps_the_shard_busy_at_any_distance_and_its_queue_short() {
        for (round_trip_ms, apply_ms, queue_ms_max) in [(1, 4, 12), (1, 40, 50), (20, 4, 20), (100, 4, 40)] {
            let Effect { busy_percent, mean_queue_ms } = run_job(round_trip_ms, apply_ms);
            assert!(busy_percent >= 95, "{round_trip_ms} ms: {busy_percent} %");
            assert!(mean_queue_ms <= queue_ms_max, "{round_trip_ms} ms: {mean_queue_ms} ms");
        }
    }
}
