//! When the keys of a shard expire. Pure.
//!
//! The ends are in the memory of the leader only. It deletes keys with an ordinary write, on condition that their versions
//! have not changed. The rules, each with what would happen without it:
//!
//! - **A key ends by a log entry, not by the clock of a reader.** Otherwise it could be gone at one node and there again
//!   at the next.
//! - **Time counts from the moment at which the leader sees the version, not from its timestamp.** Otherwise a wrong clock
//!   would end a lock while its holder still uses it.
//! - **Time counts only while a majority answers the leader.** Otherwise all locks would end after a pause of all nodes,
//!   before their holders can renew them.
//! - **A new leader continues from when its node applied the version** (`ages.rs`), also after a split or a merge. Otherwise a
//!   key would outlive any number of moves. A node that was restarted since gives a short time to live in full.
//! - **A new leader gives a key at most [`RESTARTED_MAX`] more than its timestamp shows.** Otherwise restarts could keep a key
//!   with a long time to live from ever ending.
//! - **The clock is read again before such a key is deleted.** Otherwise a clock that was wrong for a moment would end it.
//! - **Keys with different times to live take turns.** Otherwise a lock would wait behind all expired keys of a cache.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use quorate_base::codec::layout;
use quorate_base::codec::layout::{Family, KeyParts};
use quorate_base::injected::is_injected;
use quorate_base::types::ttl::RESTARTED_MAX;
use quorate_base::types::{Key, KeyRange, Timestamp, Ttl};

use crate::machine::MachineError;
use crate::mvcc::version::Header;
use crate::shard::read::ShardReader;
use crate::shard::recent::NewVersion;
use crate::shard::row::{Row, SlotRange};

/// Each time to live up to this one has a queue of its own. Longer ones share one with those of up to twice their length.
const OWN_QUEUE_S_MAX: u32 = 64;
/// A queue is late if [`LATE_KEYS_MIN`] of its keys are overdue by more than this.
const LATE_FROM: Duration = Duration::from_secs(2);
/// Fewer keys are no backlog, so slower writes would not help them.
const LATE_KEYS_MIN: usize = 100;

/// The ends of a shard's keys, in time that the leader has counted. Can contain versions that have been replaced.
#[derive(Debug, Default)]
pub struct Expiries {
    counted: Duration,
    keys: BTreeMap<Key, Expiry>,
    /// The keys by their ends.
    queues: BTreeMap<u32, BTreeSet<(Duration, Key)>>,
}

#[derive(Debug, Clone, Copy)]
struct Expiry {
    version: Timestamp,
    /// Before `counted_end` if the clock has shortened it.
    end: Duration,
    counted_end: Duration,
    lifetime_s: u32,
    queue: u32,
}

/// How long ago a version was written.
#[derive(Debug, Clone, Copy, Default)]
pub struct Age {
    /// What this node has counted. Never too high.
    pub counted: Duration,
    /// What its timestamp says. Wrong if a clock is wrong.
    pub by_clock: Duration,
}

/// The times to live whose new keys would wait behind a backlog.
#[derive(Debug, Default)]
pub struct LateTtls {
    queues: BTreeSet<u32>,
}

impl LateTtls {
    pub fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub fn contains(&self, ttl: Ttl) -> bool {
        self.queues.contains(&queue_of(ttl))
    }
}

impl FromIterator<Ttl> for LateTtls {
    fn from_iter<I: IntoIterator<Item = Ttl>>(ttls: I) -> LateTtls {
        LateTtls { queues: ttls.into_iter().map(queue_of).collect() }
    }
}

impl Expiries {
    /// Whether no key is waiting for its end.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// The number of keys that are waiting for their ends.
    pub fn key_count(&self) -> u64 {
        self.keys.len() as u64
    }

    /// Counts time that has passed since the last call.
    pub fn advance(&mut self, passed: Duration) {
        self.counted += passed;
    }

    /// Begins the time of a version, unless it is running.
    pub fn begin(&mut self, NewVersion { key, version, ttl }: NewVersion, age: Age) {
        let is_known = self.keys.get(&key).is_some_and(|known| known.version >= version);
        let Some(ttl) = ttl.filter(|_| !is_known) else {
            return;
        };

        let left_by_clock = ttl.lifetime().saturating_sub(age.by_clock).max(RESTARTED_MAX);
        let left = ttl.lifetime().saturating_sub(age.counted);
        let counted_end = self.counted + if is_injected("key-expires-early") { left / 2 } else { left };
        let end = counted_end.min(self.counted + left_by_clock);
        let lifetime_s = ttl.shortened().seconds();
        self.set(key, Expiry { version, end, counted_end, lifetime_s, queue: queue_of(ttl) });
    }

    /// Lets a due key live on if neither its counted time is over nor, at `now_ms`, its time by the clock. Returns whether it does.
    pub fn maybe_postpone(&mut self, key: &Key, now_ms: u64) -> bool {
        let Some(&expiry) = self.keys.get(key).filter(|_| !is_injected("clock-read-once")) else {
            return false;
        };

        let end_ms = expiry.version.wall_ms() + u64::from(expiry.lifetime_s) * 1_000;
        let left_by_clock = Duration::from_millis(end_ms.saturating_sub(now_ms));
        let end = expiry.counted_end.min(self.counted + left_by_clock);
        if end <= self.counted {
            return false;
        }

        self.set(key.clone(), Expiry { end, ..expiry });
        true
    }

    /// Forgets the keys that the shard has lost.
    pub fn keep_only(&mut self, range: &KeyRange) {
        self.queues.values_mut().for_each(|queue| queue.retain(|(_, key)| range.contains(key)));
        self.keys.retain(|key, _| range.contains(key));
    }

    /// The versions whose time is over: the earliest one of each queue in turn.
    pub fn due(&self) -> impl Iterator<Item = (Key, Timestamp)> {
        let mut queues: VecDeque<_> = self.queues.values().map(BTreeSet::iter).collect();
        std::iter::from_fn(move || {
            loop {
                let mut queue = queues.pop_front()?;
                if let Some((_, key)) = queue.next().filter(|(end, _)| *end <= self.counted) {
                    queues.push_back(queue);
                    return Some((key.clone(), self.keys[key].version));
                }
            }
        })
    }

    /// How long ago the time of the earliest key was over.
    pub fn overdue(&self) -> Duration {
        let firsts = self.queues.values().filter_map(BTreeSet::first);
        firsts.map(|(end, _)| *end).min().map_or(Duration::ZERO, |end| self.counted.saturating_sub(end))
    }

    /// The times to live with a backlog of keys that `can_delete` accepts.
    pub fn late(&self, can_delete: impl Fn(&Key) -> bool) -> LateTtls {
        let mut late = LateTtls::default();
        for (number, queue) in &self.queues {
            let overdue = queue.iter().take_while(|(end, _)| *end + LATE_FROM < self.counted);
            if overdue.filter(|(_, key)| can_delete(key)).nth(LATE_KEYS_MIN - 1).is_some() {
                late.queues.insert(*number);
            }
        }
        late
    }

    /// Forgets a version that is gone. A later one of its key stays.
    pub fn forget(&mut self, key: &Key, version: Timestamp) {
        if self.keys.get(key).is_some_and(|known| known.version == version) {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: &Key) {
        if let Some(Expiry { end, queue, .. }) = self.keys.remove(key) {
            self.queues.entry(queue).or_default().remove(&(end, key.clone()));
        }
    }

    fn set(&mut self, key: Key, expiry: Expiry) {
        self.remove(&key);
        self.keys.insert(key.clone(), expiry);
        self.queues.entry(expiry.queue).or_default().insert((expiry.end, key));
    }
}

fn queue_of(ttl: Ttl) -> u32 {
    let seconds = ttl.seconds();
    if seconds <= OWN_QUEUE_S_MAX { seconds } else { OWN_QUEUE_S_MAX + seconds.ilog2() }
}

impl ShardReader {
    /// The versions with a time to live among the changes after the first `added` ones, and the number of all changes.
    /// `None`: some are missing, see [`ShardReader::expiring`].
    pub fn expiring_since(&self, added: u64) -> (Option<Vec<NewVersion>>, u64) {
        let changes = self.recent_changes();
        (changes.expiring_since(added), changes.added())
    }

    /// All current versions with a time to live, except some that change meanwhile. Blocks on the engine.
    pub fn expiring(&self) -> Result<Vec<NewVersion>, MachineError> {
        let (row, mut found) = (self.row(), Vec::new());
        for SlotRange { range, slot } in &row.slot_ranges {
            let (start, end) = layout::family(*slot, Family::Expiring, range);
            for pair in self.engine().scan(&start, &end, false) {
                let key = Key::from(KeyParts::of(&pair?.0)?.key);
                if let Some(Header { author, ttl, .. }) = self.newest(&row, &key)? {
                    found.push(NewVersion { key, version: author.timestamp, ttl });
                }
            }
        }
        Ok(found)
    }

    /// Whether the shard has this key with this version. Blocks on the engine.
    pub fn is_current(&self, key: &Key, version: Timestamp) -> Result<bool, MachineError> {
        Ok(self.newest(&self.row(), key)?.is_some_and(|newest| newest.author.timestamp == version))
    }

    fn newest(&self, row: &Row, key: &Key) -> Result<Option<Header>, MachineError> {
        let record = row.slot_of(key).map(|slot| self.engine().get(&layout::newest(slot, key)));
        record.transpose()?.flatten().map(|record| Header::of(&record)).transpose()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begin(expiries: &mut Expiries, (key, version): (&'static str, u64), ttl_s: u32, age_s: u64) {
        let new = NewVersion { key: key.into(), version: Timestamp(version), ttl: Ttl::from_seconds(ttl_s) };
        expiries.begin(new, Age { counted: Duration::ZERO, by_clock: Duration::from_secs(age_s) });
    }

    fn due_after(expiries: &mut Expiries, seconds: u64) -> String {
        expiries.advance(Duration::from_secs(seconds));
        let due = expiries.due().map(|(key, version)| format!("{}@{}", key.escape_ascii(), version.0));
        due.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_renewal_begins_the_time_again_and_a_second_search_does_not() {
        let mut expiries = Expiries::default();
        begin(&mut expiries, ("lock", 1), 10, 0);
        begin(&mut expiries, ("other", 2), 10, 0);
        assert_eq!(due_after(&mut expiries, 9), "");
        begin(&mut expiries, ("lock", 3), 10, 0);
        begin(&mut expiries, ("other", 2), 10, 9);
        assert_eq!(due_after(&mut expiries, 1), "other@2");
        expiries.forget(&"other".into(), Timestamp(2));
        expiries.forget(&"lock".into(), Timestamp(1));
        assert_eq!(due_after(&mut expiries, 8), "");
        assert_eq!(due_after(&mut expiries, 1), "lock@3");
    }

    #[test]
    fn a_new_leader_continues_the_count_of_its_node() {
        let mut expiries = Expiries::default();
        for (key, ttl_s, counted_s) in [("session", 10, 7), ("cache", 3_600, 3_590)] {
            let new = NewVersion { key: key.into(), version: Timestamp(1), ttl: Ttl::from_seconds(ttl_s) };
            expiries.begin(new, Age { counted: Duration::from_secs(counted_s), by_clock: Duration::MAX });
        }
        assert_eq!(due_after(&mut expiries, 2), "");
        assert_eq!(due_after(&mut expiries, 7), "session@1");
        assert_eq!(due_after(&mut expiries, 1), "session@1 cache@1");
    }

    #[test]
    fn a_new_leader_trusts_the_clock_only_for_long_times() {
        let mut expiries = Expiries::default();
        begin(&mut expiries, ("lock", 1), 10, 7_200);
        begin(&mut expiries, ("overdue", 2), 3_600, 7_200);
        begin(&mut expiries, ("half", 3), 3_600, 1_800);
        assert_eq!(due_after(&mut expiries, 9), "");
        assert_eq!(due_after(&mut expiries, 590), "lock@1");
        assert_eq!(due_after(&mut expiries, 1), "lock@1 overdue@2");
        assert_eq!(due_after(&mut expiries, 1_200), "lock@1 overdue@2 half@3");
    }

    #[test]
    fn a_key_that_the_clock_has_shortened_ends_only_if_the_clock_still_says_so() {
        let mut expiries = Expiries::default();
        begin(&mut expiries, ("k", 1), 3_600, 7_200);
        assert_eq!(due_after(&mut expiries, 600), "k@1");
        assert!(!expiries.maybe_postpone(&"k".into(), 7_800_000));

        assert!(expiries.maybe_postpone(&"k".into(), 1_600_000));
        assert_eq!(due_after(&mut expiries, 1_999), "");
        assert_eq!(due_after(&mut expiries, 1), "k@1");

        // A clock that is behind does not keep it beyond its counted time.
        assert!(expiries.maybe_postpone(&"k".into(), 0));
        assert_eq!(due_after(&mut expiries, 1_000), "k@1");
        assert!(!expiries.maybe_postpone(&"k".into(), 0));
    }

    #[test]
    fn a_lock_waits_neither_for_longer_nor_for_shorter_times_to_live() {
        let mut expiries = Expiries::default();
        for (key, ttl_s) in [("a", 1), ("b", 1), ("c", 1), ("x", 6), ("y", 6), ("z", 6)] {
            begin(&mut expiries, (key, 1), ttl_s, 0);
        }
        expiries.advance(Duration::from_secs(6));
        begin(&mut expiries, ("lock", 2), 5, 0);
        assert_eq!(due_after(&mut expiries, 5), "a@1 lock@2 x@1 b@1 y@1 c@1 z@1");
        assert_eq!(expiries.overdue().as_secs(), 10);
    }

    #[test]
    fn only_a_time_to_live_with_many_overdue_keys_is_late() {
        let mut expiries = Expiries::default();
        begin(&mut expiries, ("lock", 1), 1, 0);
        for number in 0..LATE_KEYS_MIN {
            let key = number.to_string().into();
            expiries
                .begin(NewVersion { key, version: Timestamp(1), ttl: Ttl::from_seconds(2) }, Age::default());
        }
        expiries.advance(Duration::from_secs(4));
        assert!(expiries.late(|_| true).is_empty());

        expiries.advance(Duration::from_secs(1));
        let late = expiries.late(|_| true);
        assert_eq!([1, 2].map(|ttl_s| late.contains(Ttl::from_seconds(ttl_s).unwrap())), [false, true]);
        assert!(expiries.late(|_| false).is_empty());
    }
}
