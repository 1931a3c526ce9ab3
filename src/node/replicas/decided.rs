//! Waits for writes to several shards that are not decided yet, before a read or a write of their keys.
//!
//! A client may already have the answer to such a write, so a linearizable read must include it. It first waits for
//! all that have begun when it meets one. Then it takes the last timestamp, waits for the writes that may have a lower
//! one, and reads at it. A single wait would not be enough for several keys: two writes could be decided between the
//! reads of two keys. Later writes have higher timestamps, so every read ends.
//!
//! A key that many writes only check, such as a setting, could never be changed, because there is always one that
//! protects it. So while a write waits for a key, the leader accepts no further protection of it.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::timeout;

use crate::error::Result;
use crate::node::replicas::replica::{Replica, undecided};
use crate::shard::read::Scope;
use crate::types::request::{Condition, Mutation, ReadKind, Write, WriteKind};
use crate::types::transaction::{Part, Prepare};
use crate::types::{Key, Timestamp};

/// How long a request waits for other writes. They take longer only if another shard has no leader.
const DECISION_MAX: Duration = Duration::from_secs(1);
/// The same for a part of a write to several shards. Its coordinator repeats it.
const PREPARE_WAIT: Duration = Duration::from_millis(100);

/// The keys for which writes wait, and how many.
#[derive(Default)]
pub(super) struct WantedKeys(Mutex<BTreeMap<Key, usize>>);

/// No other write can protect the keys until this is dropped.
pub struct Wanted<'a> {
    wanted_keys: &'a WantedKeys,
    keys: Vec<Key>,
}

impl WantedKeys {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, usize>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn want<'k>(&self, operations: impl Iterator<Item = &'k Mutation>) -> Wanted<'_> {
        let keys: Vec<Key> = operations.map(|operation| operation.key().clone()).collect();
        let mut counts = self.lock();
        keys.iter().for_each(|key| *counts.entry(key.clone()).or_default() += 1);
        Wanted { wanted_keys: self, keys }
    }
}

impl Drop for Wanted<'_> {
    fn drop(&mut self) {
        let mut counts = self.wanted_keys.lock();
        for key in &self.keys {
            match counts.get_mut(key) {
                Some(count) if *count > 1 => *count -= 1,
                Some(_) | None => drop(counts.remove(key)),
            }
        }
    }
}

impl Replica {
    /// Keeps other writes from protecting the keys that these operations change.
    pub fn want<'k>(&self, operations: impl Iterator<Item = &'k Mutation>) -> Wanted<'_> {
        self.wanted_keys().want(operations)
    }

    /// Whether a part of a write would protect a key for which another write waits.
    pub fn protects_wanted(&self, part: &Part) -> bool {
        let counts = self.wanted_keys().lock();
        let is_changed = |key: &Key| part.operations.iter().any(|operation| operation.key() == key);
        let mut checked = part.conditions.iter().map(|(_, condition)| condition.key());
        !counts.is_empty() && checked.any(|key| counts.contains_key(key) && !is_changed(key))
    }

    /// A timestamp at which these keys can be read. A linearizable read at it includes every acknowledged write.
    /// Cancel-safe.
    pub(super) async fn decided_at(&self, read: ReadKind, scope: Scope<'_>) -> Result<Timestamp> {
        if read == ReadKind::Follower {
            return Ok(self.reader().last_decided(scope));
        }
        if let Some(at) = read.at() {
            return self.wait_decided(scope, at).await.map(|()| at);
        }
        self.wait_decided(scope, self.reader().last_timestamp()).await?;
        let at = self.reader().last_timestamp();
        self.wait_decided(scope, at).await?;
        Ok(at)
    }

    /// Waits until the versions of these keys up to a timestamp are complete. Cancel-safe.
    ///
    /// # Errors
    /// `Unavailable` after [`DECISION_MAX`].
    pub(super) async fn wait_decided(&self, scope: Scope<'_>, up_to: Timestamp) -> Result<()> {
        self.wait_until(DECISION_MAX, || self.reader().is_decided(scope, up_to)).await
    }

    /// Waits until no other write uses the keys of this write. Cancel-safe.
    ///
    /// # Errors
    /// `Unavailable` if that takes too long.
    pub async fn wait_free(&self, write: &Write) -> Result<()> {
        self.wait_until(DECISION_MAX, || {
            let row = self.reader().row();
            let undecided = &row.undecided;
            match &write.kind {
                WriteKind::Keys { conditions, operations } => {
                    let operated = operations.iter().map(Mutation::key);
                    !undecided.blocks(operated, conditions.iter().map(Condition::key), None)
                }
                WriteKind::Range { range, .. } => undecided.of_key(&range.start).is_empty(),
            }
        })
        .await
    }

    /// Whether another write uses the keys of this part of a write.
    pub fn is_blocked(&self, Prepare { attempt, part, .. }: &Prepare) -> bool {
        let operated = part.operations.iter().map(Mutation::key);
        let checked = part.conditions.iter().map(|(_, condition)| condition.key());
        self.reader().row().undecided.blocks(operated, checked, Some(*attempt))
    }

    /// Waits a short time until no other write uses the keys of this part of a write. Cancel-safe.
    ///
    /// # Errors
    /// `Unavailable` if that takes too long.
    pub async fn wait_unblocked(&self, prepare: &Prepare) -> Result<()> {
        self.wait_until(PREPARE_WAIT, || !self.is_blocked(prepare)).await
    }

    async fn wait_until(&self, wait_max: Duration, is_free: impl Fn() -> bool) -> Result<()> {
        let mut applied = self.group().applied();
        let free = async {
            while !is_free() {
                // Fails only after the replica has ended. The read or write finds that out.
                if applied.changed().await.is_err() {
                    return;
                }
            }
        };
        timeout(wait_max, free).await.map_err(|_| undecided(self.group()))
    }
}
