//! Reads a replica while entries are applied. Pure.
//!
//! A read fetches the row, reads at the row's last timestamp or the requested one, and fetches the row again.
//! If the bounds, the slots or the relevant floor have changed, the result may be incomplete and the read is
//! repeated. A row is published after its batch is in the engine, so everything up to the row's position can
//! be read.
//!
//! An intent can become a version with any timestamp above its own. So a read at a timestamp fails while one of its keys
//! has an intent with a change at or below it. The caller waits and repeats the read: see
//! `node/replicas/decided.rs`.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock};

use xxhash_rust::xxh3::Xxh3;

use quorate_base::codec::layout;
use quorate_base::types::keyspace::outside_etcd;
use quorate_base::types::read::Scan;
use quorate_base::types::request::{KeyValue, StoredValue};
use quorate_base::types::shard::{HashAtPosition, ShardDescriptor};
use quorate_base::types::{Key, KeyRange, Position, ReplicaId, Timestamp};

use crate::engine::{Engine, overlay};
use crate::machine::{Applied, MachineError};
use crate::mvcc::read::{Limits, ScanPage};
use crate::mvcc::version::Header;
use crate::mvcc::{Seen, read};
use crate::shard::old_versions::OldVersions;
use crate::shard::range_hash::hash_all;
use crate::shard::recent::{NewVersion, RecentChanges};
use crate::shard::rolling_hash::RecentHashes;
use crate::shard::row::{Row, SlotRange};
use crate::shard::slots::Slots;
use crate::shard::undecided::{KeyIntent, Undecided};
use crate::shard::walk::Walk;

/// Most keys that one scan reads, including deleted ones.
const SCAN_LOOKS_MAX: usize = 100_000;

/// Why a read failed.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// Some of the keys are not in the shard, or not any more.
    #[error("shard {} has the range {}, which does not contain all requested keys", descriptor.id, descriptor.range)]
    OutOfBounds {
        /// The shard's current descriptor.
        descriptor: Box<ShardDescriptor>,
    },
    /// The versions at that timestamp may have been collected.
    #[error("versions at {} may have been deleted; the oldest readable moment is {}", as_of.date(), oldest.date())]
    TooOld {
        /// The requested timestamp.
        as_of: Timestamp,
        /// The oldest timestamp that can be read.
        oldest: Timestamp,
    },
    /// The replica has not applied everything up to that timestamp.
    #[error("the replica has applied writes up to {applied} only, not up to {as_of}; retry")]
    NotYet {
        /// The requested timestamp.
        as_of: Timestamp,
        /// The last applied timestamp.
        applied: Timestamp,
    },
    /// A write to several shards changes one of the keys and is not decided yet at that timestamp.
    #[error("a write to several shards changes one of the keys and is not decided yet; retry")]
    Undecided,
    /// The values exceed the limit of one response.
    #[error("the values together exceed the limit of {bytes_max} bytes; request fewer keys at once")]
    TooMuch {
        /// The limit.
        bytes_max: usize,
    },
    /// The replica diverged from its peers or has unreadable records.
    #[error("the replica on this node is quarantined and is being rebuilt")]
    Quarantined,
    /// The shard is frozen: its left neighbour may have absorbed it already and may be writing to its keys.
    #[error("the shard is being merged; retry")]
    Frozen,
    /// The replica was destroyed or absorbed.
    #[error("the replica has been removed from this node")]
    Ended,
    /// The engine failed, or a record cannot be decoded.
    #[error(transparent)]
    Machine(#[from] MachineError),
}

impl From<ReadError> for String {
    fn from(error: ReadError) -> String {
        error.to_string()
    }
}

/// A result and the timestamp that it was read at.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadAt<T> {
    pub value: T,
    /// The read observed all writes up to this timestamp and none after it.
    pub as_of: Timestamp,
}

/// A hash of a replica's whole state. Equal replicas have equal hashes at the same position.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateHash {
    /// The hashed position.
    pub position: Option<Position>,
    pub hash: u64,
}

/// The keys of a read.
#[derive(Debug, Clone, Copy)]
pub enum Scope<'a> {
    Key(&'a [u8]),
    /// Several keys.
    Keys(&'a [Key]),
    Range(&'a KeyRange),
}

impl Scope<'_> {
    fn is_within(&self, range: &KeyRange) -> bool {
        match self {
            Scope::Key(key) => range.contains(key),
            Scope::Keys(keys) => keys.iter().all(|key| range.contains(key)),
            Scope::Range(read) => range.covers(read),
        }
    }

    /// The lowest timestamp of an undecided change.
    fn first_change(&self, undecided: &Undecided) -> Option<Timestamp> {
        if undecided.is_empty() {
            return None;
        }
        let of_key = |key| undecided.of_key(key).iter().filter(|intent| intent.is_change);
        let timestamp = |intent: &KeyIntent| intent.timestamp;
        match self {
            Scope::Key(key) => of_key(key).map(timestamp).min(),
            Scope::Keys(keys) => keys.iter().flat_map(|key| of_key(key)).map(timestamp).min(),
            Scope::Range(range) => {
                let changes = undecided.intents(range).filter(|(_, intent)| intent.is_change);
                changes.map(|(_, intent)| timestamp(intent)).min()
            }
        }
    }
}

/// Reads one replica's keys from any thread while entries are applied. Every call may block on the engine.
#[derive(Clone)]
pub struct ShardReader {
    engine: Arc<dyn Engine>,
    slots: Arc<Slots>,
    ended: Arc<AtomicBool>,
    row: Arc<RwLock<Arc<Row>>>,
    recent_hashes: Arc<Mutex<RecentHashes>>,
    recent_changes: Arc<Mutex<RecentChanges>>,
    old_versions: Arc<Mutex<OldVersions>>,
    quarantined: Arc<AtomicBool>,
}

impl ShardReader {
    pub(crate) fn new(
        engine: Arc<dyn Engine>,
        slots: Arc<Slots>,
        replica: ReplicaId,
        row: Row,
    ) -> ShardReader {
        let recent_changes = RecentChanges::new(Arc::clone(slots.change_memory()), row.last_timestamp);
        let old_versions = OldVersions::after(row.last_timestamp);
        ShardReader {
            engine,
            ended: slots.ended(replica),
            slots,
            row: Arc::new(RwLock::new(Arc::new(row))),
            recent_hashes: Arc::default(),
            recent_changes: Arc::new(Mutex::new(recent_changes)),
            old_versions: Arc::new(Mutex::new(old_versions)),
            quarantined: Arc::default(),
        }
    }

    /// Publishes a row, the rolling hashes at positions that its batch has passed, and the changes in the batch; `None` if
    /// the replica has got further keys. The batch must be in the engine.
    pub(crate) fn publish(&self, row: Row, hashes: Vec<HashAtPosition>, changes: Option<Vec<NewVersion>>) {
        // Locked until the row is published: who is woken by a change must find it.
        let mut recent_changes = self.recent_changes();
        match changes {
            Some(changes) => recent_changes.add(changes),
            None => recent_changes.restart(row.last_timestamp),
        }
        self.set_row(row);
        drop(recent_changes);
        let mut recent_hashes = self.recent_hashes();
        hashes.into_iter().for_each(|hash| recent_hashes.add(hash));
    }

    /// Publishes the row of an installed snapshot, which does not continue the previous state.
    pub(crate) fn replace(&self, row: Row) {
        let mut recent_changes = self.recent_changes();
        recent_changes.restart(row.last_timestamp);
        self.set_row(row);
        drop(recent_changes);
        self.recent_hashes().clear();
    }

    fn recent_hashes(&self) -> MutexGuard<'_, RecentHashes> {
        self.recent_hashes.lock().expect("no holder of the lock panics")
    }

    /// The latest changes. Do not read the engine while this is locked.
    pub(super) fn recent_changes(&self) -> MutexGuard<'_, RecentChanges> {
        self.recent_changes.lock().expect("no holder of the lock panics")
    }

    pub(super) fn old_versions(&self) -> MutexGuard<'_, OldVersions> {
        self.old_versions.lock().expect("no holder of the lock panics")
    }

    fn set_row(&self, row: Row) {
        // Locked until the row is set, so that a measurement of the earlier keys cannot end in between.
        let mut old_versions = self.old_versions();
        if row.slot_ranges != self.row().slot_ranges {
            old_versions.unknown_up_to = row.last_timestamp;
        }
        *self.row.write().expect("no holder of the lock panics") = Arc::new(row);
    }

    pub(crate) fn engine(&self) -> &Arc<dyn Engine> {
        &self.engine
    }

    pub(crate) fn slots(&self) -> &Arc<Slots> {
        &self.slots
    }

    /// See [`Engine::is_behind`]. Does not block.
    pub fn is_engine_behind(&self) -> bool {
        self.engine.is_behind()
    }

    /// The latest published row.
    pub fn row(&self) -> Arc<Row> {
        self.row.read().expect("no holder of the lock panics").clone()
    }

    /// Rejects all reads of this replica from now on.
    pub fn quarantine(&self) {
        self.quarantined.store(true, Ordering::SeqCst);
    }

    /// Whether the replica is quarantined.
    pub fn is_quarantined(&self) -> bool {
        self.quarantined.load(Ordering::SeqCst)
    }

    /// The applied position and the membership.
    pub fn applied(&self) -> Applied {
        self.row().applied.clone()
    }

    /// The rolling hash at the applied position. `None` before the first entry. Cheap: the hash is in the
    /// row.
    pub fn rolling_hash(&self) -> Option<HashAtPosition> {
        let row = self.row();
        let rolling_hash = row.rolling_hash;
        let position = row.applied.position?;
        Some(HashAtPosition { position, rolling_hash })
    }

    /// The rolling hashes at the last [`HASH_INTERVAL`](crate::shard::rolling_hash::HASH_INTERVAL) positions,
    /// followed by the current one. Kept in memory only. Empty before the first entry.
    pub fn rolling_hashes(&self) -> Vec<HashAtPosition> {
        let mut hashes: Vec<HashAtPosition> = self.recent_hashes().hashes().collect();
        let last = self.rolling_hash();
        hashes.retain(|hash| Some(hash.position) != last.map(|last| last.position));
        hashes.extend(last);
        hashes
    }

    /// The timestamp of the last applied write.
    pub fn last_timestamp(&self) -> Timestamp {
        self.row().last_timestamp
    }

    /// A new leader must write above this timestamp and above [`ShardReader::last_timestamp`].
    pub fn ceiling(&self) -> Timestamp {
        self.row().ceiling
    }

    /// The shard's descriptor at the applied position.
    pub fn descriptor(&self) -> ShardDescriptor {
        self.row().descriptor.clone()
    }

    /// Reads one key, at a timestamp or at the applied position.
    pub fn get(&self, key: &[u8], as_of: Option<Timestamp>) -> Result<ReadAt<Seen>, ReadError> {
        self.read_stable(as_of, Scope::Key(key), |row, as_of| get_at(&*self.engine, row, key, as_of))
    }

    /// Reads several keys at one timestamp, in the requested order. Fails if the values exceed
    /// `bytes_max` together.
    pub fn get_many(
        &self,
        keys: &[Key],
        as_of: Option<Timestamp>,
        bytes_max: usize,
    ) -> Result<ReadAt<Vec<Option<StoredValue>>>, ReadError> {
        let scope = Scope::Keys(keys);
        let read =
            self.read_stable(as_of, scope, |row, as_of| self.get_together(row, keys, as_of, bytes_max))?;
        let as_of = read.as_of;
        let value = read.value.ok_or(ReadError::TooMuch { bytes_max })?;
        Ok(ReadAt { value, as_of })
    }

    /// `None`: the values exceed `bytes_max`.
    fn get_together(
        &self,
        row: &Row,
        keys: &[Key],
        as_of: Timestamp,
        bytes_max: usize,
    ) -> Result<Option<Vec<Option<StoredValue>>>, MachineError> {
        let mut found = Vec::with_capacity(keys.len());
        let mut bytes = 0;
        for key in keys {
            let stored = get_at(&*self.engine, row, key, as_of)?.into_stored();
            bytes += stored.as_ref().map_or(0, |versioned| versioned.value.len());
            if bytes > bytes_max {
                return Ok(None);
            }
            found.push(stored);
        }
        Ok(Some(found))
    }

    /// Whether any of these keys may have changed after a timestamp at which it was read.
    pub fn has_changed(&self, keys: &[Key], since: Timestamp) -> Result<bool, ReadError> {
        let has_changed = |row: &Row, _| {
            // Deletions before the floor leave no trace.
            if row.floors.history > since {
                return Ok(true);
            }
            for key in keys {
                let newest = row.slot_of(key).map(|slot| self.engine.get(&layout::newest(slot, key)));
                if let Some(newest) = newest.transpose()?.flatten()
                    && Header::of(&newest)?.author.timestamp > since
                {
                    return Ok(true);
                }
            }
            Ok(false)
        };
        match self.read_stable(None, Scope::Keys(keys), has_changed) {
            Err(ReadError::Undecided) => Ok(true),
            read => Ok(read?.value),
        }
    }

    /// Reads a page of a range, which must be within the shard's range. The caller ensures that the replica
    /// is fresh enough. A page can be empty and still have a rest, if many keys are deleted.
    pub fn scan(&self, scan: &Scan) -> Result<ReadAt<ScanPage>, ReadError> {
        self.scan_with(&*self.engine, scan, SCAN_LOOKS_MAX)
    }

    pub(super) fn scan_with<V: overlay::View + ?Sized>(
        &self,
        view: &V,
        scan: &Scan,
        looks_max: usize,
    ) -> Result<ReadAt<ScanPage>, ReadError> {
        let as_of = scan.snapshot.as_ref().map(|snapshot| snapshot.as_of);
        let scope = Scope::Range(&scan.range);
        self.read_stable(as_of, scope, |row, as_of| self.scan_slot_ranges(view, row, scan, looks_max, as_of))
    }

    /// Hashes the whole state except for fields that differ between equal replicas. Does not block other
    /// reads and writes.
    pub fn state_hash(&self) -> Result<StateHash, MachineError> {
        let mut walk = Walk::begin(self);
        let mut hash = Xxh3::new();
        hash.update(&walk.row().without_local_fields().encode());
        let hashed = hash_all(&mut walk, hash)?;
        Ok(StateHash { position: walk.row().applied.position, hash: hashed.hash })
    }

    /// Whether the versions of these keys up to a timestamp are complete, as far as the replica has applied them.
    pub fn is_decided(&self, scope: Scope<'_>, up_to: Timestamp) -> bool {
        scope.first_change(&self.row().undecided).is_none_or(|timestamp| timestamp > up_to)
    }

    /// The last timestamp at which these keys can be read without waiting for a write to several shards.
    pub fn last_decided(&self, scope: Scope<'_>) -> Timestamp {
        resolved(&self.row(), scope)
    }

    /// Whether the replica has all its keys. Call it after a read: the replica may have been quarantined or removed
    /// meanwhile.
    pub(super) fn check_serves(&self) -> Result<(), ReadError> {
        if self.is_quarantined() {
            return Err(ReadError::Quarantined);
        }
        match self.ended.load(Ordering::SeqCst) {
            true => Err(ReadError::Ended),
            false => Ok(()),
        }
    }

    /// Reads until no relevant change happened during the read.
    pub(super) fn read_stable<T>(
        &self,
        as_of: Option<Timestamp>,
        scope: Scope<'_>,
        read: impl Fn(&Row, Timestamp) -> Result<T, MachineError>,
    ) -> Result<ReadAt<T>, ReadError> {
        let mut row = self.row();
        loop {
            if !scope.is_within(&row.descriptor.range) {
                let descriptor = Box::new(row.descriptor.clone());
                return Err(ReadError::OutOfBounds { descriptor });
            }
            // Reads of the past are allowed on a frozen shard: no shard writes to old timestamps.
            let is_of_now = as_of.is_none();
            if is_of_now && row.frozen().is_some() {
                return Err(ReadError::Frozen);
            }
            let at = as_of.unwrap_or(row.last_timestamp);
            check_timestamp(&row, at)?;
            if scope.first_change(&row.undecided).is_some_and(|timestamp| timestamp <= at) {
                return Err(ReadError::Undecided);
            }
            let value = read(&row, at);
            self.check_serves()?;
            let after = self.row();
            if is_still_valid(&row, &after, at) {
                let value = value?;
                return Ok(ReadAt { value, as_of: at });
            }
            row = after;
        }
    }

    fn scan_slot_ranges<V: overlay::View + ?Sized>(
        &self,
        view: &V,
        row: &Row,
        scan: &Scan,
        looks_max: usize,
        as_of: Timestamp,
    ) -> Result<ScanPage, MachineError> {
        let (mut parts, added) = {
            let mut changes = self.recent_changes();
            changes.gaps.forget_below(row.floors.history);
            (changes.gaps.around(&scan.range, as_of), changes.added())
        };
        if scan.skips_etcd {
            parts = parts.iter().flat_map(outside_etcd).collect();
        }
        let mut slot_ranges: Vec<SlotRange> =
            parts.iter().flat_map(|part| row.slot_ranges_in(part)).collect();
        if scan.reverse {
            slot_ranges.reverse();
        }
        let mut left = Limits {
            keys_max: scan.keys_max.max(1) as usize,
            bytes_max: scan.bytes_max as usize,
            reverse: scan.reverse,
            keys_only: scan.keys_only,
            looks_max,
        };
        let (mut items, mut ttls) = (Vec::new(), BTreeMap::new());
        for (searches, slot_range) in slot_ranges.into_iter().enumerate() {
            if searches > looks_max || left.keys_max == 0 || (left.bytes_max == 0 && !items.is_empty()) {
                let rest = Some(rest_of(scan, &slot_range.range));
                return Ok(ScanPage { items, ttls, rest });
            }
            let (page, deleted) = read::scan(view, slot_range.slot, &slot_range.range, as_of, left)?;
            if let Some(deleted) = deleted {
                let mut changes = self.recent_changes();
                // A snapshot may have replaced the slots since the row was fetched.
                if is_still_valid(row, &self.row(), as_of) {
                    changes.add_gap(deleted, as_of, added);
                }
            }
            left.keys_max = left.keys_max.saturating_sub(page.items.len());
            let sizes = page.items.iter().map(item_bytes);
            left.bytes_max = left.bytes_max.saturating_sub(sizes.sum());
            items.extend(page.items);
            ttls.extend(page.ttls);
            if let Some(rest) = page.rest {
                let rest = Some(rest_of(scan, &rest));
                return Ok(ScanPage { items, ttls, rest });
            }
        }
        Ok(ScanPage { items, ttls, rest: None })
    }
}

pub(super) fn get_at<V: overlay::View + ?Sized>(
    view: &V,
    row: &Row,
    key: &[u8],
    as_of: Timestamp,
) -> Result<Seen, MachineError> {
    match row.slot_of(key) {
        Some(slot) => read::get(view, slot, key, as_of),
        None => Ok(Seen::Absent),
    }
}

/// The last timestamp at or below which no further version of these keys can appear.
pub(super) fn resolved(row: &Row, scope: Scope<'_>) -> Timestamp {
    let before = scope.first_change(&row.undecided).map(|timestamp| Timestamp(timestamp.0 - 1));
    before.unwrap_or(row.last_timestamp)
}

fn item_bytes(item: &KeyValue) -> usize {
    item.key.len() + item.versioned.value.len()
}

/// The rest of the whole range, given the rest of one slot range.
fn rest_of(scan: &Scan, part: &KeyRange) -> KeyRange {
    if scan.reverse {
        KeyRange { start: scan.range.start.clone(), end: part.end.clone() }
    } else {
        KeyRange { start: part.start.clone(), end: scan.range.end.clone() }
    }
}

fn check_timestamp(row: &Row, as_of: Timestamp) -> Result<(), ReadError> {
    if as_of < row.floors.history {
        let oldest = row.floors.history;
        return Err(ReadError::TooOld { as_of, oldest });
    }
    if as_of > row.last_timestamp {
        let applied = row.last_timestamp;
        return Err(ReadError::NotYet { as_of, applied });
    }
    Ok(())
}

pub(super) fn is_still_valid(before: &Row, after: &Row, as_of: Timestamp) -> bool {
    before.descriptor.range == after.descriptor.range
        && before.slot_ranges == after.slot_ranges
        && as_of >= after.floors.history
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::engine::MemoryEngine;
    use crate::shard;
    use crate::shard::{Seed, ShardMachine};
    use quorate_base::codec::layout::Slot;
    use quorate_base::types::ShardId;
    use quorate_base::types::shard::Epoch;

    const REPLICA: ReplicaId = ReplicaId(1);

    fn reader() -> ShardReader {
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
        let slots = Slots::open(Arc::clone(&engine)).unwrap();
        let descriptor = ShardDescriptor {
            id: ShardId(1),
            range: KeyRange::ALL,
            epoch: Epoch::default(),
            replicas: Vec::new(),
        };
        let seed = Seed::new(descriptor, Applied::default());
        shard::seed(&engine, &slots, REPLICA, seed).unwrap();
        let machine = ShardMachine::open(engine, slots, REPLICA, Arc::new(|_| false));
        machine.unwrap().unwrap().reader()
    }

    /// The number of reads until "m" is returned, if `change` modifies the row during the first read.
    fn reads(change: impl Fn(&ShardReader, &mut Row)) -> Result<u32, ReadError> {
        let reader = reader();
        let reads = Cell::new(0);
        let read = reader.read_stable(None, Scope::Key(b"m"), |row, _| {
            reads.set(reads.get() + 1);
            if reads.get() == 1 {
                let mut row = row.clone();
                change(&reader, &mut row);
                reader.publish(row, Vec::new(), Some(Vec::new()));
            }
            Ok(reads.get())
        });
        read.map(|read| read.value)
    }

    #[test]
    fn a_read_is_repeated_or_rejected_when_the_row_changes() {
        let timestamp = Timestamp::from_wall(5);
        assert!(matches!(reads(|_, row| row.last_timestamp = timestamp), Ok(1)));
        // A snapshot was installed.
        assert!(matches!(reads(|_, row| row.slot_ranges[0].slot = Slot(99)), Ok(2)));
        // The versions at the read's timestamp may have been collected.
        let collected = reads(|_, row| {
            row.last_timestamp = timestamp;
            row.floors.history = timestamp;
        });
        assert!(matches!(collected, Ok(2)));
        // The key moved to a new shard in a split.
        let split = reads(|_, row| row.descriptor.range.end = Some(Key::from_static(b"m")));
        assert!(matches!(split, Err(ReadError::OutOfBounds { .. })));
        let ended = reads(|reader, _| reader.slots.end(REPLICA));
        assert!(matches!(ended, Err(ReadError::Ended)));
        let quarantined = reads(|reader, _| reader.quarantine());
        assert!(matches!(quarantined, Err(ReadError::Quarantined)));
    }
}
