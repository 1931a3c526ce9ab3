//! Limits the large work that is in a shard's log and not applied yet, since small writes wait behind it. Pure: all times
//! are durations since the proposer's start.
//!
//! Two entries are enough to replicate one while another is applied. Distant replicas need more, or an import would
//! crawl. So the limit is the cost at which entries take a little longer than one that waits for no other.

use std::time::Duration;

/// The cost after which an entry of large work is full. It is applied in a few milliseconds.
const ENTRY_COST: usize = 128 * 1024;
/// The same in a shard without small writes, where fewer entries make a job faster.
const ENTRY_COST_ALONE: usize = 4 * ENTRY_COST;
/// So many entries may be in flight, whatever they cost.
const ENTRIES_MIN: usize = 2;
const COST_MAX: usize = 16 * 1024 * 1024;
/// An entry may take this much longer than the quickest one, and half of that one's time.
const QUEUE_TIME: Duration = Duration::from_millis(5);
/// After this time the quickest entry is measured again, since the replicas can have moved.
const QUICKEST_VALID_FOR: Duration = Duration::from_secs(20);

#[derive(Debug)]
pub(super) struct LargeWindow {
    entry_cost: usize,
    cost_max: usize,
    cost: usize,
    entries: usize,
    /// `None`: one entry must be sent alone. A time with others in flight would include their queue, and let it grow.
    quickest: Option<Quickest>,
}

#[derive(Debug, Clone, Copy)]
struct Quickest {
    time: Duration,
    valid_until: Duration,
}

/// An entry in flight.
#[derive(Debug)]
pub(super) struct SentEntry {
    cost: usize,
    /// What was in flight before it.
    cost_ahead: usize,
    sent: Duration,
}

impl LargeWindow {
    pub(super) fn new() -> LargeWindow {
        LargeWindow { entry_cost: ENTRY_COST, cost_max: ENTRY_COST, cost: 0, entries: 0, quickest: None }
    }

    /// The cost after which the next entry is full. `is_alone`: the shard has had no small writes for a while.
    pub(super) fn next_entry_cost(&mut self, is_alone: bool) -> usize {
        let entry_cost = if is_alone { ENTRY_COST_ALONE } else { ENTRY_COST };
        if std::mem::replace(&mut self.entry_cost, entry_cost) != entry_cost {
            self.quickest = None;
        }
        entry_cost
    }

    pub(super) fn has_room(&self) -> bool {
        match self.quickest {
            None => self.entries == 0,
            Some(_) => self.entries < ENTRIES_MIN || self.cost < self.cost_max,
        }
    }

    pub(super) fn record_sent(&mut self, cost: usize, now: Duration) -> SentEntry {
        let entry = SentEntry { cost, cost_ahead: self.cost, sent: now };
        self.entries += 1;
        self.cost += cost;
        entry
    }

    /// Records an entry that was refused or lost. Its time says nothing.
    pub(super) fn record_failed(&mut self, entry: SentEntry) {
        self.remove(&entry);
    }

    pub(super) fn record_applied(&mut self, entry: SentEntry, now: Duration) {
        self.remove(&entry);

        let took = now.saturating_sub(entry.sent).max(Duration::from_micros(1));
        self.quickest.take_if(|quickest| now > quickest.valid_until);
        match &mut self.quickest {
            None if entry.cost_ahead > 0 => {}
            // The limit stays, so that a job with distant replicas continues at its speed.
            None => self.quickest = Some(Quickest { time: took, valid_until: now + QUICKEST_VALID_FOR }),
            Some(quickest) => {
                quickest.time = quickest.time.min(took);
                let allowed = quickest.time * 3 / 2 + QUEUE_TIME;
                let cost_max = (entry.cost_ahead + entry.cost) as f64 * allowed.div_duration_f64(took);
                self.cost_max = (cost_max as usize).clamp(ENTRY_COST, COST_MAX);
            }
        }
    }

    fn remove(&mut self, entry: &SentEntry) {
        self.entries -= 1;
        self.cost -= entry.cost;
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
        let mut window = LargeWindow::new();
        let mut in_flight = VecDeque::new();
        let mut queued = Duration::ZERO;
        let mut entries = 0;

        while now < Duration::from_secs(600) {
            while window.has_room() {
                in_flight.push_back(window.record_sent(ENTRY_COST, now));
            }
            let entry = in_flight.pop_front().unwrap();
            let sent = entry.sent;
            now = now.max(sent + round_trip) + apply;
            window.record_applied(entry, now);
            queued += now - sent - round_trip - apply;
            entries += 1;
        }

        let busy_percent = (apply * entries * 100).as_millis() / now.as_millis();
        Effect { busy_percent, mean_queue_ms: (queued / entries).as_millis() }
    }

    #[test]
    fn a_job_keeps_the_shard_busy_at_any_distance_and_its_queue_short() {
        for (round_trip_ms, apply_ms, queue_ms_max) in [(1, 4, 12), (1, 40, 50), (20, 4, 25), (100, 4, 65)] {
            let Effect { busy_percent, mean_queue_ms } = run_job(round_trip_ms, apply_ms);
            assert!(busy_percent >= 95, "{round_trip_ms} ms: {busy_percent} %");
            assert!(mean_queue_ms <= queue_ms_max, "{round_trip_ms} ms: {mean_queue_ms} ms");
        }
    }
}
