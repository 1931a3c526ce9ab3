//! The latest changes of a shard, in memory. Pure.
//!
//! A watch that keeps up finds its next versions here, without a search. The rules:
//!
//! - **A change is in the list before its row is published, and a read ends at the row that it has fetched first.**
//!   Otherwise a change could appear at or below a timestamp up to which a reader has everything.
//! - **The order is that of the log.** A write to several shards gets its timestamp before it is finished, so the
//!   timestamps in the list can fall.
//!
//! The lists of all shards on a node share their memory. Each keeps at least its share, so that a shard which has been
//! busy does not take the place of all others.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_base::types::{Key, KeyRange, Timestamp, Ttl};

use crate::mvcc::changes::FirstVersions;
use crate::mvcc::read::DeletedKeys;
use crate::shard::change_limits::ChangeMemory;
use crate::shard::gaps::Gaps;

/// Most changes that a reader looks at if it has another way. Entries cannot be applied meanwhile.
const LOOKS_MAX: usize = 4_096;

/// A version that was made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewVersion {
    pub key: Key,
    pub version: Timestamp,
    pub ttl: Option<Ttl>,
}

/// The latest changes of one replica.
#[derive(Debug)]
pub struct RecentChanges {
    memory: Arc<ChangeMemory>,
    changes: VecDeque<Change>,
    bytes: usize,
    /// Number of changes that were added, which are still in the list or not.
    added: u64,
    /// The list has all versions above this timestamp.
    complete_above: Timestamp,
    /// Here, so that a gap has lost a key before any reader has the row with its change.
    pub(super) gaps: Gaps,
}

#[derive(Debug)]
struct Change {
    timestamp: Timestamp,
    /// The highest timestamp of this change and all before it.
    highest: Timestamp,
    /// A copy, because a slice would keep the whole log entry in memory.
    key: Box<[u8]>,
    ttl: Option<Ttl>,
}

impl Change {
    fn bytes(&self) -> usize {
        size_of::<Change>() + self.key.len()
    }
}

impl RecentChanges {
    /// An empty list. `last` is the last timestamp that the replica has applied.
    pub fn new(memory: Arc<ChangeMemory>, last: Timestamp) -> RecentChanges {
        memory.lists.fetch_add(1, Ordering::Relaxed);
        let gaps = Gaps::default();
        RecentChanges { memory, changes: VecDeque::new(), bytes: 0, added: 0, complete_above: last, gaps }
    }

    /// Adds the changes of some log entries.
    pub fn add(&mut self, changes: impl IntoIterator<Item = NewVersion>) {
        let before = self.bytes;
        for NewVersion { key, version: timestamp, ttl } in changes {
            self.gaps.change(&key);
            let highest = self.changes.back().map_or(Timestamp::ZERO, |last| last.highest).max(timestamp);
            let change = Change { timestamp, highest, key: Box::from(&key[..]), ttl };
            self.bytes += change.bytes();
            self.changes.push_back(change);
            self.added += 1;
        }
        let others = self.memory.list_bytes.fetch_add(self.bytes - before, Ordering::Relaxed) - before;
        self.remove_oldest(others);
    }

    fn remove_oldest(&mut self, others: usize) {
        let bytes_max = self.memory.limits.list_bytes;
        let share = bytes_max / self.memory.lists.load(Ordering::Relaxed).max(1);
        let before = self.bytes;
        while self.bytes > share && others + self.bytes > bytes_max {
            let Some(oldest) = self.changes.pop_front() else { break };
            self.bytes -= oldest.bytes();
            self.complete_above = self.complete_above.max(oldest.timestamp);
        }
        self.memory.list_bytes.fetch_sub(before - self.bytes, Ordering::Relaxed);
    }

    /// Begins again, because the replica has received keys in another way than from its log.
    pub fn restart(&mut self, last: Timestamp) {
        self.memory.list_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.changes.clear();
        self.bytes = 0;
        // Who waits for the next change must look at everything.
        self.added += 1;
        self.complete_above = last;
        self.gaps = Gaps::default();
    }

    /// Remembers what a scan at `since` has found, which began after the first `added` changes.
    pub(super) fn add_gap(&mut self, deleted: DeletedKeys, since: Timestamp, added: u64) {
        if let Some(changed) = self.keys_since(added) {
            // Apart from the known gaps, which would lose the keys that a range deletion has changed meanwhile.
            let mut found = Gaps::default();
            found.add(deleted, since);
            changed.iter().for_each(|key| found.change(key));
            self.gaps.join(found);
        }
    }

    /// The first versions of a range in a span of time. `None`: the list does not go back far enough.
    pub fn first(&self, range: &KeyRange, after: Timestamp, up_to: Timestamp) -> Option<FirstVersions> {
        let mut first = FirstVersions::new(after, up_to);
        for change in self.since(after)? {
            if range.contains(&change.key) {
                first.add(change.timestamp, || Key::copy_from_slice(&change.key));
            }
        }
        Some(first)
    }

    /// The numbers of the changes that can be later than a timestamp. `None`: the list does not go back far enough.
    pub(super) fn numbers_after(&self, after: Timestamp) -> Option<Range<u64>> {
        Some(self.added - self.since(after)?.len() as u64..self.added)
    }

    /// Takes a few numbers, and adds their changes in a range to `first`. Returns how many these are. `None`: the list has lost
    /// them meanwhile.
    pub(super) fn look_at(
        &self,
        numbers: &mut Range<u64>,
        range: &KeyRange,
        first: &mut FirstVersions,
    ) -> Option<usize> {
        let count = (numbers.end - numbers.start).min(LOOKS_MAX as u64);
        let changes = self.added_since(numbers.start)?.take(count as usize);
        numbers.start += count;

        let mut found = 0;
        for change in changes.filter(|change| range.contains(&change.key)) {
            first.add(change.timestamp, || Key::copy_from_slice(&change.key));
            found += 1;
        }
        Some(found)
    }

    /// The keys of a range that have changed after a timestamp. `None`: the list does not go back far enough.
    pub fn keys(&self, range: &KeyRange, after: Timestamp) -> Option<BTreeSet<Key>> {
        let changed =
            self.since(after)?.filter(|change| change.timestamp > after && range.contains(&change.key));
        Some(changed.map(|change| Key::copy_from_slice(&change.key)).collect())
    }

    /// The changes that can be later than a timestamp.
    fn since(&self, after: Timestamp) -> Option<impl ExactSizeIterator<Item = &Change>> {
        let is_complete = after >= self.complete_above;
        is_complete
            .then(|| self.changes.range(self.changes.partition_point(|change| change.highest <= after)..))
    }

    /// Whether the list has all changes after a timestamp, and they are few.
    pub fn has_few_after(&self, after: Timestamp) -> bool {
        self.since(after).is_some_and(|changes| changes.len() <= LOOKS_MAX)
    }

    /// Number of changes so far, for [`RecentChanges::keys_since`].
    pub fn added(&self) -> u64 {
        self.added
    }

    /// The keys of the changes after the first `added` ones. `None`: some are missing.
    pub fn keys_since(&self, added: u64) -> Option<Vec<Key>> {
        Some(self.added_since(added)?.map(|change| Key::copy_from_slice(&change.key)).collect())
    }

    /// Like [`RecentChanges::keys_since`], for the versions with a time to live.
    pub fn expiring_since(&self, added: u64) -> Option<Vec<NewVersion>> {
        let expiring = self.added_since(added)?.filter(|change| change.ttl.is_some()).map(|change| {
            NewVersion { key: Key::copy_from_slice(&change.key), version: change.timestamp, ttl: change.ttl }
        });
        Some(expiring.collect())
    }

    fn added_since(&self, added: u64) -> Option<impl Iterator<Item = &Change>> {
        let count = usize::try_from(self.added - added).ok()?;
        Some(self.changes.range(self.changes.len().checked_sub(count)?..))
    }
}

impl Drop for RecentChanges {
    fn drop(&mut self) {
        self.memory.list_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        self.memory.lists.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(list: &mut RecentChanges, changes: &[(u64, &'static str)]) {
        list.add(changes.iter().map(|(at, key)| NewVersion {
            key: Key::from(*key),
            version: Timestamp(*at),
            ttl: None,
        }));
    }

    fn shown(list: &RecentChanges, after: u64, up_to: u64) -> Option<String> {
        let (found, _) =
            list.first(&KeyRange::of_prefix(b"k"), Timestamp(after), Timestamp(up_to))?.into_sorted();
        let found = found.into_iter().map(|(at, key)| format!("{}@{}", key.escape_ascii(), at.0));
        Some(found.collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn changes_are_found_by_time_and_range() {
        let mut list = RecentChanges::new(Arc::default(), Timestamp(3));
        add(&mut list, &[(5, "k1"), (6, "other"), (8, "k2")]);
        // A write to several shards was finished late.
        add(&mut list, &[(4, "k3"), (9, "k1")]);
        assert_eq!(shown(&list, 3, 9).unwrap(), "k3@4 k1@5 k2@8 k1@9");
        assert_eq!(shown(&list, 5, 8).unwrap(), "k2@8");
        assert_eq!(shown(&list, 2, 9), None);
        assert!(list.has_few_after(Timestamp(3)) && !list.has_few_after(Timestamp(2)));
        assert_eq!(list.keys(&KeyRange::ALL, Timestamp(7)).unwrap().len(), 2);
        assert_eq!(list.keys_since(3).unwrap(), ["k3", "k1"]);
        list.restart(Timestamp(9));
        assert_eq!((shown(&list, 8, 9), list.keys_since(5)), (None, None));
    }

    #[test]
    fn a_busy_shard_leaves_the_others_their_share() {
        let memory = Arc::<ChangeMemory>::default();
        let bytes_max = memory.limits.list_bytes;
        let [mut busy, mut quiet] = [(); 2].map(|()| RecentChanges::new(memory.clone(), Timestamp::ZERO));
        let many = |first: u64| {
            (first..first + 200_000).map(|at| NewVersion {
                key: Key::from_static(&[b'k'; 100]),
                version: Timestamp(at),
                ttl: None,
            })
        };
        busy.add(many(1));
        assert!(busy.bytes <= bytes_max && busy.complete_above > Timestamp::ZERO);
        quiet.add(many(1));
        assert!(quiet.bytes > bytes_max / 3);
        busy.add(many(200_001));
        assert!(memory.list_bytes.load(Ordering::Relaxed) <= bytes_max + 200);
        drop((busy, quiet));
        assert_eq!(memory.list_bytes.load(Ordering::Relaxed), 0);
    }
}
