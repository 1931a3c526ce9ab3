//! Deletes the keys whose time to live is over, in the shards that this node leads. [`quorate_storage::shard::expiry`] has the rules.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use tokio::task::JoinError;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use quorate_api::error::{Error, Result};
use quorate_base::env::rng::Randomness;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::{TaskResult, offload, spawn};
use quorate_base::types::request::{KeyCondition, Mutation, Write, WriteKind};
use quorate_base::types::{Key, KeyRange, ReplicaId, RequestId, Timestamp};
use quorate_cluster::node::replicas::replica::Replica;
use quorate_storage::shard::expiry::{Expiries, TimesLeft};
use quorate_storage::shard::recent::NewVersion;

use crate::host::Host;
use crate::host_cell::HostCell;

/// Between two looks at the shards. A key ends up to twice this time late.
const TICK: Duration = Duration::from_millis(500);
/// Of a longer time between two looks, only this much counts: the process may have been paused.
const COUNTED_MAX: Duration = Duration::from_secs(1);
/// Time counts if a majority has answered within this time.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// Keys of a shard that are deleted at once, so that other writes find room in the queue.
const DELETED_MAX: usize = 1_000;
/// Deletions that take longer are repeated.
const DELETION_MAX: Duration = Duration::from_secs(2);
/// How long the counts of a shard wait for the shard that has taken its keys. Unless this node leads that one, they are dropped.
const PASSED_ON_FOR: Duration = Duration::from_secs(5);

/// The counts of the keys that shards have lost in splits and merges, each with the time of that.
type PassedOn = Arc<Mutex<Vec<(Instant, TimesLeft)>>>;

/// A replica, and the term in which it leads.
type Leadership = (ReplicaId, u64);

/// Runs until the node stops. Only a shard that has had expiring keys gets a task.
pub(crate) async fn run(node: HostCell, stop: CancellationToken) -> TaskResult {
    let mut shards: BTreeMap<Leadership, LedShard> = BTreeMap::new();
    let passed_on = PassedOn::default();
    while stop.run_until_cancelled(sleep(TICK)).await.is_some() {
        let Ok(host) = node.get() else { continue };
        passed_on.locked().retain(|(since, _)| since.elapsed() < PASSED_ON_FOR);

        let mut before = std::mem::take(&mut shards);
        for replica in host.replicas.registry.shards_where(Replica::leads) {
            let Ok(term) = replica.group().leading() else { continue };
            let leadership = (replica.group().replica(), term);
            shards.insert(
                leadership,
                LedShard::next(before.remove(&leadership), &node, replica, &passed_on).await?,
            );
        }
    }
    Ok(())
}

enum LedShard {
    /// No key had a time to live after this number of changes.
    Permanent(u64),
    /// Its task ends when it finds no key with a time to live, and returns the number of changes until then.
    Expiring(AbortOnDropHandle<u64>),
}

impl LedShard {
    async fn next(
        before: Option<LedShard>,
        node: &HostCell,
        replica: Replica,
        passed_on: &PassedOn,
    ) -> Result<LedShard, JoinError> {
        let seen = match before {
            Some(LedShard::Expiring(task)) if !task.is_finished() => return Ok(LedShard::Expiring(task)),
            Some(LedShard::Expiring(task)) => Some(task.await?),
            Some(LedShard::Permanent(seen)) => Some(seen),
            None => None,
        };
        Ok(match seen.map(|seen| replica.reader().expiring_since(seen)) {
            Some((Some(new), added)) if new.is_empty() => LedShard::Permanent(added),
            Some(_) | None => {
                let count = ShardCount::new(replica, Arc::clone(passed_on));
                LedShard::Expiring(AbortOnDropHandle::new(spawn(expire(node.clone(), count, seen))))
            }
        })
    }
}

/// The counted times of the keys of a led shard.
struct ShardCount {
    replica: Replica,
    expiries: Expiries,
    /// The range of the shard at the last look.
    range: KeyRange,
    looked: Instant,
    passed_on: PassedOn,
}

impl ShardCount {
    fn new(replica: Replica, passed_on: PassedOn) -> ShardCount {
        let range = replica.reader().descriptor().range;
        ShardCount { replica, expiries: Expiries::default(), range, looked: Instant::now(), passed_on }
    }

    /// Counts the time since the last look, and begins that of new versions. Returns the number of all changes.
    async fn look(&mut self, seen: Option<u64>) -> Result<u64> {
        let searched = self.replica.reader().descriptor().range;
        let (versions, added) = new_versions(&self.replica, seen).await?;

        // After the search, so that no time before a version was applied counts for it.
        let previous = std::mem::replace(&mut self.looked, Instant::now());
        if self.replica.group().is_served(SILENCE_MAX) {
            self.expiries.advance((self.looked - previous).min(COUNTED_MAX));
        }
        versions.into_iter().for_each(|(version, age)| self.expiries.begin(version, age));

        let mut passed_on = self.passed_on.locked();
        passed_on.iter_mut().for_each(|(_, times)| self.expiries.continue_from(times, &searched));
        let range = self.replica.reader().descriptor().range;
        if range != self.range || range != searched {
            passed_on.push((self.looked, self.expiries.take_where(|key| !range.contains(key))));
            self.range = range;
        }
        Ok(added)
    }
}

impl Drop for ShardCount {
    /// A shard that ends while it is frozen was probably absorbed by its neighbor.
    fn drop(&mut self) {
        if self.replica.reader().row().frozen().is_some() {
            self.passed_on.locked().push((Instant::now(), self.expiries.take_where(|_| true)));
        }
    }
}

/// Counts the time of a shard's keys, and deletes them. `seen`: there were none after this number of changes.
async fn expire(node: HostCell, mut count: ShardCount, mut seen: Option<u64>) -> u64 {
    let replica = count.replica.clone();
    loop {
        let deleted = async {
            seen = Some(count.look(seen).await?);
            delete_due(node.get()?, &replica, &mut count.expiries).await
        };
        match (deleted.await, seen) {
            (Ok(_), Some(seen)) if count.expiries.is_empty() => return seen,
            (Ok(DELETED_MAX), _) => continue,
            (Ok(_), _) => {}
            (Err(error), _) => {
                debug!(group = %replica.group().id(), %error, "expired keys not deleted; this is repeated")
            }
        }
        sleep(TICK).await;
    }
}

/// The versions with a time to live after the first `seen` changes, with their ages, and the number of all changes.
async fn new_versions(replica: &Replica, seen: Option<u64>) -> Result<(Vec<(NewVersion, Duration)>, u64)> {
    if let Some((Some(new), added)) = seen.map(|seen| replica.reader().expiring_since(seen)) {
        return Ok((new.into_iter().map(|version| (version, Duration::ZERO)).collect(), added));
    }
    let (reader, added) = (replica.reader().clone(), replica.reader().changes_added());
    let all = offload(move || reader.expiring()).await.map_err(|error| Error::Internal(error.0))?;
    let now_ms = replica.time_ago(Duration::ZERO).wall_ms();
    let with_age = |found: NewVersion| {
        let age = Duration::from_millis(now_ms.saturating_sub(found.version.wall_ms()));
        (found, age)
    };
    Ok((all.into_iter().map(with_age).collect(), added))
}

/// Returns the number of versions that are gone.
async fn delete_due(host: &Host, replica: &Replica, expiries: &mut Expiries) -> Result<usize> {
    // Keys that cannot be deleted yet would fill every round.
    let is_stuck = replica.stuck_keys();
    let due: Vec<(Key, Timestamp)> =
        expiries.due().filter(|(key, _)| !is_stuck(key)).take(DELETED_MAX).collect();
    if due.is_empty() {
        return Ok(0);
    }
    let (reader, asked) = (replica.reader().clone(), due.clone());
    let are_current = move || {
        asked.iter().map(|(key, version)| reader.is_current(key, *version)).collect::<Result<Vec<bool>, _>>()
    };
    let are_current = offload(are_current).await.map_err(|error| Error::Internal(error.0))?;
    let deletions = due.into_iter().zip(are_current).map(|((key, version), is_current)| async move {
        let is_gone = !is_current
            || matches!(timeout(DELETION_MAX, delete(host, replica, &key, version)).await, Ok(Ok(())));
        is_gone.then_some(key)
    });
    let gone: Vec<Key> = join_all(deletions).await.into_iter().flatten().collect();
    gone.iter().for_each(|key| expiries.forget(key));
    Ok(gone.len())
}

async fn delete(host: &Host, replica: &Replica, key: &Key, version: Timestamp) -> Result<()> {
    let now = replica.answered(Timestamp::ZERO).timestamp;
    let conditions = vec![KeyCondition::Version { key: key.clone(), version }];
    let kind = WriteKind::Keys { conditions, operations: vec![Mutation::Delete { key: key.clone() }] };
    let write = Write { id: RequestId::new(now.wall_ms().saturating_sub(1), Randomness.bytes()), kind };
    host.check_space(replica, &write)?;
    replica.write(&write, None, None).await.map(drop)
}
