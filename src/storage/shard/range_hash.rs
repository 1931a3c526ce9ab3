//! Hashes the stored records of a key range, to find damaged records. Pure.
//!
//! The rolling hash covers what a replica did, but not what happened to its records on disk. To compare
//! stored records, all replicas hash the same range at the same timestamp, although they are at different
//! positions: for each key the versions above a floor and the one in force at the floor, and the outcomes
//! above it. The floor is high enough that no replica has collected any of them, and the timestamp low enough
//! that all replicas have applied it.

use xxhash_rust::xxh3::Xxh3;

use quorate_base::types::read::HashedRange;
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::machine::MachineError;
use crate::shard::read::{ReadError, ShardReader};
use crate::shard::walk::Walk;

/// The maximum number of keys in one range.
const KEYS_MAX: usize = 20_000;

/// The result of hashing a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RangeHash {
    /// The hash. Equal on equal replicas.
    pub hash: u64,
    /// The bytes of keys and records that were hashed.
    pub bytes: u64,
}

/// A range with the records that were read to find its end. They are not read again: the cache of lsm-tree takes a block
/// that is read twice for a hot one.
pub struct NextRange {
    /// What the other replicas are asked to hash.
    pub requested: HashedRange,
    walk: Walk,
}

impl NextRange {
    /// The same hash as that of [`ShardReader::hash_range`].
    pub fn hash(mut self) -> Result<RangeHash, MachineError> {
        hash_all(&mut self.walk, Xxh3::new())
    }
}

impl ShardReader {
    /// The next range to hash: it begins at `key`, has about `bytes_max` bytes, and is hashed at the
    /// replica's last timestamp. `None`: the shard has no keys from `key` on.
    pub fn next_range(&self, key: &Key, bytes_max: u64) -> Result<Option<NextRange>, ReadError> {
        let row = self.row();
        let shard = &row.descriptor.range;
        let start = key.max(&shard.start).clone();
        let range = KeyRange { start, end: shard.end.clone() };
        if range.is_empty() {
            return Ok(None);
        }
        // The other replicas have half of the retry window to hash the same range.
        let kept_ms = row.retry_window_ms / 2;
        let before = row.last_timestamp.wall_ms().saturating_sub(kept_ms);
        let rest = HashedRange {
            range,
            as_of: row.last_timestamp,
            // A replica that has finished an intent must still have the version before it. A shard that a recovery has
            // created has no earlier history.
            floor: Timestamp::from_wall(before).min(row.undecided.history_needed()).max(row.horizon()),
        };
        let mut walk = Walk::over_range(self, &rest)?;
        let range = walk.shorten(rest.range.clone(), KEYS_MAX, bytes_max)?;
        Ok(Some(NextRange { requested: HashedRange { range, ..rest }, walk }))
    }

    /// Hashes a range. Does not block other reads and writes.
    ///
    /// # Errors
    /// `NotYet`, `TooOld` and `OutOfBounds` if this replica cannot read the range at that timestamp. They do
    /// not indicate damage.
    pub fn hash_range(&self, requested: &HashedRange) -> Result<RangeHash, ReadError> {
        let mut walk = Walk::over_range(self, requested)?;
        Ok(hash_all(&mut walk, Xxh3::new())?)
    }
}

/// Adds all remaining records of the walk to the hash. XXH3 is fast but not cryptographic.
pub(crate) fn hash_all(walk: &mut Walk, mut hash: Xxh3) -> Result<RangeHash, MachineError> {
    let mut bytes = 0;
    while let Some(pairs) = walk.next_batch()? {
        for (engine_key, record) in pairs {
            hash.update(&(engine_key.len() as u64).to_be_bytes());
            hash.update(&engine_key);
            hash.update(&(record.len() as u64).to_be_bytes());
            hash.update(&record);
            bytes += (engine_key.len() + record.len()) as u64;
        }
    }
    let hash = hash.digest();
    Ok(RangeHash { hash, bytes })
}
