//! Detects a request id that was reused for another write. Pure. `apply_write.rs` recognizes retries.
//!
//! A shard does not store requests, so it answers both with the first result. That result and the versions that it names
//! often show the difference. A repetition must never be refused, so whatever cannot be read proves nothing: keys of other
//! shards, undecided writes and collected versions. Conditions leave no trace.

use quorate_base::types::read::{ConsistentSnapshot, Scan, ScanMoment};
use quorate_base::types::request::{KeyVersion, Mutation, ReadKind, Write, WriteAnswer, WriteKind};
use quorate_base::types::{Key, KeyRange, Timestamp, number};

use crate::shard::apply_write::last_operation_per_key;
use crate::shard::read::ShardReader;

/// Whether this write cannot have had this answer, whatever the shard stores.
pub fn is_impossible(write: &Write, answer: &WriteAnswer) -> bool {
    let (conditions, operations) = match &write.kind {
        WriteKind::Keys { conditions, operations } => (conditions.len(), operations),
        WriteKind::WithRanges { requirements, operations } => (requirements.len(), operations),
        WriteKind::Range { .. } => return matches!(answer, WriteAnswer::ConditionFailed { .. }),
    };
    match answer {
        WriteAnswer::ConditionFailed { condition, .. } => *condition as usize >= conditions,
        WriteAnswer::Done { version, deleted, resume, .. } => {
            let deletions = operations.iter().filter(|operation| !operation.leaves_value()).count();
            let stores = last_operation_per_key(operations).into_iter().any(Mutation::leaves_value);
            let has_changed = stores || *deleted > 0;
            resume.is_some() || *deleted as usize > deletions || has_changed == (*version == Timestamp::ZERO)
        }
    }
}

impl ShardReader {
    /// Whether the keys show that this write has not made the versions with this timestamp. Blocks on the engine.
    pub fn contradicts(&self, write: &Write, version: Timestamp) -> bool {
        last_operation_per_key(write.operations()).into_iter().any(|operation| {
            let key = operation.key();
            let Some(found) = self.value_at(key, version) else {
                return false;
            };
            match found.filter(|found| found.version == version) {
                Some(made) => self.has_other_effect(operation, made),
                // Other keys may have been in another shard, and got their versions later.
                None => key == write.first_key() && operation.leaves_value(),
            }
        })
    }

    fn has_other_effect(&self, operation: &Mutation, made: KeyVersion) -> bool {
        let (Mutation::Add { key, amount } | Mutation::AddWithTtl { key, amount, .. }) = operation else {
            // During an upgrade, one attempt can have lost the origin of its time to live.
            let mut both = [Mutation::from(made.into_operation()), operation.clone()];
            both.iter_mut().for_each(Mutation::remove_ttl_origin);
            return both[0] != both[1];
        };
        // A counter whose time was over has begun again, whatever its value was.
        if operation.has_ttl() && made.value.as_deref().and_then(number::parse) == Some(*amount) {
            return false;
        }
        self.value_at(key, Timestamp(made.version.0 - 1)).is_some_and(|before| {
            let before = before.and_then(|before| before.value);
            let sum = number::add(before.as_deref(), *amount).ok();
            sum.is_none() || sum != made.value.as_deref().and_then(number::parse)
        })
    }

    /// The value that a key had, if any. The outer `None`: it cannot be read.
    fn value_at(&self, key: &Key, at: Timestamp) -> Option<Option<KeyVersion>> {
        let scan = Scan {
            range: KeyRange::of_key(key),
            keys_max: 1,
            bytes_max: u32::MAX,
            reverse: false,
            keys_only: false,
            read: ReadKind::Follower,
            snapshot: Some(ConsistentSnapshot::at(at)),
            moment: ScanMoment::PerShard,
            skips_etcd: false,
        };
        let mut page = self.scan(&scan).ok()?.value;
        Some(page.items.pop().map(|item| KeyVersion {
            ttl: page.ttls.remove(&item.key),
            key: item.key,
            value: Some(item.versioned.value),
            version: item.versioned.version,
        }))
    }
}
