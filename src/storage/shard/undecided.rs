//! The writes to several shards that are not finished in a shard. Pure.
//!
//! This list is derived from the stored intents and commit records, so that requests and reads look for them only if
//! there are some. It is part of the row in memory, but is not stored with it.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use quorate_base::codec::layout;
use quorate_base::codec::layout::{Family, KeyParts};
use quorate_base::types::transaction::Attempt;
use quorate_base::types::{Key, KeyRange, RequestId, Timestamp};

use crate::engine::overlay::View;
use crate::machine::MachineError;
use crate::mvcc::intent::{Change, CommitRecord, Intent, RangeIntent, RecordAddress};
use crate::shard::row::SlotRange;

/// The families of their records.
pub(super) const FAMILIES: [Family; 3] = [Family::Intent, Family::RangeIntent, Family::Commit];
/// Most range intents in a shard, since every change is compared with all of them. Full: further ones wait.
const RANGE_INTENTS_MAX: usize = 256;

/// The intents and commit records of a shard. Cheap to clone.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Undecided(
    /// `None` if there are none.
    Option<Arc<Lists>>,
);

#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Lists {
    intents: BTreeMap<Key, Vec<KeyIntent>>,
    ranges: Vec<(KeyRange, KeyIntent)>,
    /// By the first key of the write.
    commits: BTreeMap<(Key, Attempt), Arc<CommitRecord>>,
}

/// What is known about an intent of a key or a range without reading it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyIntent {
    pub attempt: Attempt,
    /// See [`Intent::timestamp`].
    pub timestamp: Timestamp,
    /// See [`Intent::first_key`].
    pub first_key: Key,
    /// Whether the key changes if the write commits. Otherwise it is only protected.
    pub is_change: bool,
    /// See [`Intent::request`].
    pub request: RequestId,
    /// See [`Intent::keeps_history`].
    pub keeps_history: bool,
}

impl KeyIntent {
    /// Describes an intent of an attempt.
    pub fn of(attempt: Attempt, intent: &Intent) -> KeyIntent {
        KeyIntent {
            attempt,
            timestamp: intent.timestamp,
            first_key: intent.first_key.clone(),
            is_change: intent.change != Change::Protect,
            request: intent.request,
            keeps_history: intent.keeps_history,
        }
    }

    /// Describes a range intent of an attempt.
    pub fn of_range(attempt: Attempt, intent: &RangeIntent) -> KeyIntent {
        let RangeIntent { timestamp, first_key, request, .. } = intent.clone();
        KeyIntent { attempt, timestamp, first_key, is_change: false, request, keeps_history: false }
    }
}

impl Undecided {
    /// Reads the stored intents and commit records.
    pub fn load(view: &(impl View + ?Sized), slot_ranges: &[SlotRange]) -> Result<Undecided, MachineError> {
        let mut loaded = Undecided::default();
        for SlotRange { range, slot } in slot_ranges {
            for family in FAMILIES {
                let (start, end) = layout::family(*slot, family, range);
                for pair in view.scan(&start, &end, false) {
                    let parts = KeyParts::of(&pair?.0)?;
                    let (attempt, part) = parts.attempt()?;
                    let key = Key::from(parts.key);
                    match (family, part) {
                        (Family::Intent, 0) => {
                            let intent = RecordAddress::of_intent(*slot, &key, attempt).read_intent(view)?;
                            loaded.add_intent(key, KeyIntent::of(attempt, &intent));
                        }
                        (Family::RangeIntent, 0) => {
                            let intent = RecordAddress::of_range(*slot, &key, attempt).read_range(view)?;
                            let range = KeyRange { start: key, end: intent.end.clone() };
                            loaded.add_range(range, KeyIntent::of_range(attempt, &intent));
                        }
                        (_, 0) => {
                            let record = RecordAddress::of_commit(*slot, &key, attempt).read_commit(view)?;
                            loaded.add_commit(key, attempt, record);
                        }
                        _ => {}
                    }
                }
            }
        }
        Ok(loaded)
    }

    /// Whether there are no intents and no commit records.
    pub fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// The highest floor with which all undecided changes can still become versions; `MAX` if any floor will do.
    pub fn history_needed(&self) -> Timestamp {
        let intents = self.0.iter().flat_map(|lists| lists.intents.values().flatten());
        let keeping = intents.filter(|intent| intent.keeps_history && intent.is_change);
        keeping.map(|intent| Timestamp(intent.timestamp.0.saturating_sub(1))).min().unwrap_or(Timestamp::MAX)
    }

    /// Those of a part of the shard.
    #[must_use]
    pub fn within(&self, range: &KeyRange) -> Undecided {
        let mut part = self.clone();
        part.change(|lists| {
            lists.intents.retain(|key, _| range.contains(key));
            lists.ranges.retain_mut(|(protected, _)| {
                *protected = protected.intersect(range);
                !protected.is_empty()
            });
            lists.commits.retain(|(key, _), _| range.contains(key));
        });
        part
    }

    /// Adds the intent of an attempt that has none for the key.
    pub(super) fn add_intent(&mut self, key: Key, intent: KeyIntent) {
        self.0.get_or_insert_default();
        self.change(|lists| lists.intents.entry(key).or_default().push(intent));
    }

    pub(super) fn remove_intent(&mut self, key: &Key, attempt: Attempt) {
        self.change(|lists| {
            if let Some(intents) = lists.intents.get_mut(key) {
                intents.retain(|intent| intent.attempt != attempt);
                if intents.is_empty() {
                    lists.intents.remove(key);
                }
            }
        });
    }

    pub(super) fn add_range(&mut self, range: KeyRange, intent: KeyIntent) {
        self.0.get_or_insert_default();
        self.change(|lists| lists.ranges.push((range, intent)));
    }

    pub(super) fn remove_range(&mut self, start: &Key, attempt: Attempt) {
        self.change(|lists| {
            lists.ranges.retain(|(range, it)| (&range.start, it.attempt) != (start, attempt))
        });
    }

    pub(super) fn add_commit(&mut self, first_key: Key, attempt: Attempt, record: CommitRecord) {
        self.0.get_or_insert_default();
        self.change(|lists| _ = lists.commits.insert((first_key, attempt), Arc::new(record)));
    }

    pub(super) fn remove_commit(&mut self, first_key: &Key, attempt: Attempt) {
        self.change(|lists| _ = lists.commits.remove(&(first_key.clone(), attempt)));
    }

    fn change(&mut self, change: impl FnOnce(&mut Lists)) {
        let Some(lists) = &mut self.0 else {
            return;
        };
        let lists = Arc::make_mut(lists);
        change(lists);
        // In the order of their records, so that a replica has the same list after a restart.
        lists.ranges.sort_by(|(one, first), (other, second)| {
            (&one.start, first.attempt).cmp(&(&other.start, second.attempt))
        });
        if lists.intents.is_empty() && lists.ranges.is_empty() && lists.commits.is_empty() {
            self.0 = None;
        }
    }

    pub fn of_key(&self, key: &[u8]) -> &[KeyIntent] {
        let lists = self.0.as_ref();
        lists.and_then(|lists| lists.intents.get(key)).map_or(&[], Vec::as_slice)
    }

    /// The intents of a range, in key order.
    pub fn intents(&self, range: &KeyRange) -> impl Iterator<Item = (&Key, &KeyIntent)> {
        let bounds = (Bound::Included(&range.start), Bound::Unbounded);
        let keys = self.0.iter().flat_map(move |lists| lists.intents.range::<Key, _>(bounds));
        let keys = keys.take_while(|(key, _)| range.contains(key));
        keys.flat_map(|(key, intents)| intents.iter().map(move |intent| (key, intent)))
    }

    /// The range intents, in the order of their starts.
    pub fn ranges(&self) -> impl Iterator<Item = &(KeyRange, KeyIntent)> {
        self.0.iter().flat_map(|lists| &lists.ranges)
    }

    /// The range intent of an attempt that begins at a key.
    pub fn range_at(&self, start: &Key, attempt: Attempt) -> Option<&(KeyRange, KeyIntent)> {
        self.ranges().find(|(range, intent)| range.start == *start && intent.attempt == attempt)
    }

    pub fn has_room_for_range(&self) -> bool {
        self.ranges().count() < RANGE_INTENTS_MAX
    }

    /// The intents that prevent a change of a key: its own ones, and those of ranges with it.
    pub fn against_change<'a>(&'a self, key: &'a Key) -> impl Iterator<Item = &'a KeyIntent> {
        let ranges = self.ranges().filter(|(range, _)| range.contains(key));
        self.of_key(key).iter().chain(ranges.map(|(_, intent)| intent))
    }

    /// The first key of a range that must not be changed now.
    pub fn first_used(&self, range: &KeyRange) -> Option<Key> {
        let ranges = self.ranges().map(|(protected, _)| protected.intersect(range));
        let starts = ranges.filter(|part| !part.is_empty()).map(|part| part.start);
        starts.chain(self.intents(range).next().map(|(key, _)| key.clone())).min()
    }

    /// The commit records, by the first keys of the writes and their attempts.
    pub fn commits(&self) -> impl Iterator<Item = (&(Key, Attempt), &Arc<CommitRecord>)> {
        self.0.iter().flat_map(|lists| &lists.commits)
    }

    /// The commit record of a write. `None`: it has not committed, or all its changes are finished.
    pub fn commit(&self, first_key: &Key, attempt: Attempt) -> Option<&Arc<CommitRecord>> {
        self.0.as_ref()?.commits.get(&(first_key.clone(), attempt))
    }

    /// Whether another write prevents that the keys of a write are changed and checked now. A key that is only
    /// protected can be protected by several writes.
    pub fn blocks<'k>(
        &self,
        changed: impl IntoIterator<Item = &'k Key>,
        checked: impl IntoIterator<Item = &'k Key>,
        own: Option<Attempt>,
    ) -> bool {
        let is_other = |intent: &&KeyIntent| Some(intent.attempt) != own;
        !self.is_empty()
            && (changed.into_iter().any(|key| self.against_change(key).any(|intent| is_other(&intent)))
                || checked
                    .into_iter()
                    .any(|key| self.of_key(key).iter().filter(is_other).any(|intent| intent.is_change)))
    }
}
