//! Deletes the keys whose time to live is over, in the shards that this node leads. [`quorate_storage::shard::expiry`] has the rules.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use tokio::task::{JoinError, yield_now};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use quorate_api::error::{Error, Result};
use quorate_base::env::rng::Randomness;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::{TaskResult, offload, spawn};
use quorate_base::injected::is_injected;
use quorate_base::telemetry::metrics;
use quorate_base::types::job::expiry_request_id;
use quorate_base::types::request::{KeyCondition, Mutation, Write, WriteAnswer, WriteKind};
use quorate_base::types::{Key, KeyRange, ReplicaId, Timestamp};
use quorate_cluster::node::replicas::replica::{ExpiringKeys, Replica};
use quorate_cluster::node::replicas::writes::Turn;
use quorate_storage::shard::Row;
use quorate_storage::shard::ages::{Look, NodeAges, Service};
use quorate_storage::shard::expiry::{Age, Expiries, LateTtls};
use quorate_storage::shard::recent::NewVersion;

use crate::host::Host;
use crate::host_cell::HostCell;

/// Between two looks at the shards. A key ends up to twice this time late.
const TICK: Duration = Duration::from_millis(500);
/// Of a longer time between two looks, only this much counts: the process may have been paused.
const COUNTED_MAX: Duration = Duration::from_secs(1);
/// Time counts if a majority has answered within this time.
const SILENCE_MAX: Duration = Duration::from_secs(1);
/// The keys of a shard that are deleted at once. With more, a lock in the next round would wait long behind them.
const ROUND_BYTES_MAX: usize = 8_000 * KEY_BYTES_MIN;
/// A shorter key counts as so many bytes.
const KEY_BYTES_MIN: usize = 64;
/// The keys of one write. It has each of them twice.
const WRITE_KEYS_MAX: usize = 500;
const WRITE_KEY_BYTES_MAX: usize = 64 * 1024;
/// Deletions that take longer are repeated.
const DELETION_MAX: Duration = Duration::from_secs(2);

/// Only [`run`] changes them.
type SharedAges = Arc<Mutex<NodeAges>>;

/// A replica, and the term in which it leads.
type Leadership = (ReplicaId, u64);

/// Runs until the node stops. Only a shard that has had expiring keys gets a task.
pub(crate) async fn run(node: HostCell, stop: CancellationToken) -> TaskResult {
    let mut shards: BTreeMap<Leadership, LedShard> = BTreeMap::new();
    let ages = SharedAges::default();
    let mut looked = Instant::now();
    while stop.run_until_cancelled(sleep(TICK)).await.is_some() {
        let Ok(host) = node.get() else { continue };

        let looks: Vec<Look> =
            host.replicas.registry.shards_where(Replica::is_filled).iter().map(look_at).collect();
        // After the looks, so that no time before a version was applied counts for it.
        let previous = std::mem::replace(&mut looked, Instant::now());
        ages.locked().observe(&looks, (looked - previous).min(COUNTED_MAX));

        let mut before = std::mem::take(&mut shards);
        let mut overdue = Vec::new();
        for replica in host.replicas.registry.shards_where(Replica::leads) {
            let Ok(term) = replica.group().leading() else { continue };
            let leadership = (replica.group().replica(), term);
            let id = replica.group().id().as_shard();
            let shard = LedShard::next(before.remove(&leadership), &node, replica, &ages).await?;
            overdue.extend(shard.overdue().map(|time| (id, time)));
            shards.insert(leadership, shard);
        }

        let longest = overdue.into_iter().max_by_key(|(_, time)| *time);
        metrics::expiry_overdue(longest.map_or(Duration::ZERO, |(_, time)| time));
        *host.diagnostics.expiry_overdue.locked() = longest;
    }
    Ok(())
}

fn look_at(replica: &Replica) -> Look {
    let group = replica.group();
    let service = if !group.is_served(SILENCE_MAX) {
        Service::Missing
    } else if replica.leads() || group.has_quiet_leader() {
        Service::Confirmed
    } else {
        Service::Heard
    };

    let row = replica.reader().row();
    Look {
        replica: group.replica(),
        bounds: row.descriptor.epoch.bounds,
        range: row.descriptor.range.clone(),
        last: row.last_timestamp,
        service,
    }
}

enum LedShard {
    /// No key had a time to live after this number of changes.
    Permanent(u64),
    /// Its task ends when it finds no key with a time to live, and returns the number of changes until then.
    Expiring { task: AbortOnDropHandle<u64>, overdue_ms: Arc<AtomicU64> },
}

impl LedShard {
    async fn next(
        before: Option<LedShard>,
        node: &HostCell,
        replica: Replica,
        ages: &SharedAges,
    ) -> Result<LedShard, JoinError> {
        let seen = match before {
            Some(LedShard::Expiring { task, overdue_ms }) if !task.is_finished() => {
                return Ok(LedShard::Expiring { task, overdue_ms });
            }
            Some(LedShard::Expiring { task, .. }) => Some(task.await?),
            Some(LedShard::Permanent(seen)) => Some(seen),
            None => None,
        };
        Ok(match seen.map(|seen| replica.reader().expiring_since(seen)) {
            Some((Some(new), added)) if new.is_empty() => LedShard::Permanent(added),
            Some(_) | None => {
                let count = ShardCount::new(replica, Arc::clone(ages));
                let overdue_ms = Arc::clone(&count.overdue_ms);
                let task = AbortOnDropHandle::new(spawn(expire(node.clone(), count, seen)));
                LedShard::Expiring { task, overdue_ms }
            }
        })
    }

    fn overdue(&self) -> Option<Duration> {
        let LedShard::Expiring { overdue_ms, .. } = self else { return None };
        Some(Duration::from_millis(overdue_ms.load(Relaxed))).filter(|time| !time.is_zero())
    }
}

/// The counted times of the keys of a led shard.
struct ShardCount {
    replica: Replica,
    expiries: Expiries,
    /// The range of the shard at the last look.
    range: KeyRange,
    looked: Instant,
    ages: SharedAges,
    /// See [`Expiries::overdue`].
    overdue_ms: Arc<AtomicU64>,
}

impl ShardCount {
    fn new(replica: Replica, ages: SharedAges) -> ShardCount {
        let range = replica.reader().descriptor().range;
        ShardCount {
            replica,
            expiries: Expiries::default(),
            range,
            looked: Instant::now(),
            ages,
            overdue_ms: Arc::default(),
        }
    }

    /// Counts the time since the last look, and begins that of new versions. Returns the number of all changes.
    async fn look(&mut self, seen: Option<u64>) -> Result<u64> {
        let searched = self.replica.reader().descriptor().range;
        let (versions, added) = new_versions(&self.replica, &self.ages, seen).await?;

        // After the search, so that no time before a version was applied counts for it.
        let previous = std::mem::replace(&mut self.looked, Instant::now());
        if self.replica.group().is_served(SILENCE_MAX) {
            self.expiries.advance((self.looked - previous).min(COUNTED_MAX));
        }
        versions.into_iter().for_each(|(version, age)| self.expiries.begin(version, age));

        let shard = self.replica.reader().descriptor();
        if shard.range != self.range || shard.range != searched {
            self.expiries.keep_only(&shard.range);
            self.range = shard.range;
        }
        self.replica
            .set_expiring_keys(ExpiringKeys { bounds: shard.epoch.bounds, keys: self.expiries.key_count() });

        let is_stuck = self.replica.stuck_keys();
        self.replica.set_late_ttls(self.expiries.late(|key| !is_stuck(key)));
        self.overdue_ms.store(self.expiries.overdue().as_millis() as u64, Relaxed);
        Ok(added)
    }

    /// Deletes one round of keys, and goes on counting meanwhile. Returns the counted bytes of those that are no longer due.
    async fn delete_round(&mut self, host: &Host, seen: &mut Option<u64>) -> Result<usize> {
        *seen = Some(self.look(*seen).await?);

        // Keys that cannot be deleted yet would fill every round.
        let is_stuck = self.replica.stuck_keys();
        let due = take_round(self.expiries.due().filter(|(key, _)| !is_stuck(key)));
        let now_ms = self.replica.time_ago(Duration::ZERO).wall_ms();
        let (postponed, due): (Vec<DueKey>, Vec<DueKey>) =
            due.into_iter().partition(|(key, _)| self.expiries.maybe_postpone(key, now_ms));

        let replica = self.replica.clone();
        let mut deleting = pin!(delete_due(host, &replica, due));
        let gone = loop {
            match timeout(TICK, &mut deleting).await {
                Ok(gone) => break gone,
                Err(_) => *seen = Some(self.look(*seen).await?),
            }
        };

        gone.iter().for_each(|(key, version)| self.expiries.forget(key, *version));
        self.replica.record_expiry_round(gone.len() + postponed.len());
        Ok(gone.iter().chain(&postponed).map(|(key, _)| counted_bytes(key)).sum())
    }
}

impl Drop for ShardCount {
    fn drop(&mut self) {
        self.replica.set_late_ttls(LateTtls::default());
        self.replica.set_expiring_keys(ExpiringKeys::default());
    }
}

/// Counts the time of a shard's keys, and deletes them. `seen`: there were none after this number of changes.
async fn expire(node: HostCell, mut count: ShardCount, mut seen: Option<u64>) -> u64 {
    let replica = count.replica.clone();
    loop {
        let deleted = async { count.delete_round(node.get()?, &mut seen).await };
        match (deleted.await, seen) {
            (Ok(_), Some(seen)) if count.expiries.is_empty() => return seen,
            (Ok(bytes), _) if bytes > ROUND_BYTES_MAX / 2 => {
                // A round that only postpones keys waits for nothing.
                yield_now().await;
                continue;
            }
            (Ok(_), _) => {}
            (Err(error), _) => {
                debug!(group = %replica.group().id(), %error, "expired keys not deleted; this is repeated")
            }
        }
        sleep(TICK).await;
    }
}

/// The versions with a time to live after the first `seen` changes, with their ages, and the number of all changes.
async fn new_versions(
    replica: &Replica,
    ages: &SharedAges,
    seen: Option<u64>,
) -> Result<(Vec<(NewVersion, Age)>, u64)> {
    if let Some((Some(new), added)) = seen.map(|seen| replica.reader().expiring_since(seen)) {
        return Ok((new.into_iter().map(|version| (version, Age::default())).collect(), added));
    }

    let (reader, added) = (replica.reader().clone(), replica.reader().changes_added());
    let all = offload(move || reader.expiring()).await.map_err(|error| Error::Internal(error.to_string()))?;
    if all.is_empty() {
        return Ok((Vec::new(), added));
    }

    let ages = ages.locked().of(&replica.reader().descriptor().range);
    let now_ms = replica.time_ago(Duration::ZERO).wall_ms();
    let with_age = |found: NewVersion| {
        let by_clock = Duration::from_millis(now_ms.saturating_sub(found.version.wall_ms()));
        let counted =
            if is_injected("key-begins-again") { Duration::ZERO } else { ages.of(&found.key, found.version) };
        (found, Age { counted, by_clock })
    };
    Ok((all.into_iter().map(with_age).collect(), added))
}

/// Returns the versions that are gone.
async fn delete_due(host: &Host, replica: &Replica, mut due: Vec<DueKey>) -> Vec<DueKey> {
    // The engine is faster with neighbors.
    due.sort_unstable();

    // A read of each key costs a quarter of its deletion. But a small round often has only released locks, and then needs no write.
    let must_read = due.len() < WRITE_KEYS_MAX;
    let writes = into_writes(&replica.reader().row(), due);
    let gone = join_all(writes.into_iter().map(|keys| delete_all(host, replica, keys, must_read))).await;
    gone.into_iter().flatten().collect()
}

/// A key, and the version whose time is over.
type DueKey = (Key, Timestamp);

fn counted_bytes(key: &Key) -> usize {
    key.len().max(KEY_BYTES_MIN)
}

fn take_round(due: impl Iterator<Item = DueKey>) -> Vec<DueKey> {
    let mut bytes = 0;
    let fits = |(key, _): &DueKey| {
        bytes += counted_bytes(key);
        bytes <= ROUND_BYTES_MAX
    };
    due.take_while(fits).collect()
}

/// A key with an intent gets a write of its own, so that the others do not wait for it.
fn into_writes(row: &Row, due: Vec<DueKey>) -> Vec<Vec<DueKey>> {
    let (free, with_intent): (Vec<DueKey>, Vec<DueKey>) =
        due.into_iter().partition(|(key, _)| row.undecided.against_change(key).next().is_none());

    let longest_bytes = free.iter().map(|(key, _)| key.len()).fold(1, usize::max);
    let keys_per_write = (WRITE_KEY_BYTES_MAX / longest_bytes).clamp(1, WRITE_KEYS_MAX);
    free.chunks(keys_per_write).chain(with_intent.chunks(1)).map(<[DueKey]>::to_vec).collect()
}

/// Deletes keys with one write, and goes on without those that have got another version. Returns the versions that are gone.
async fn delete_all(
    host: &Host,
    replica: &Replica,
    mut keys: Vec<DueKey>,
    mut must_read: bool,
) -> Vec<DueKey> {
    let mut gone = Vec::new();
    let deleted = async {
        loop {
            if must_read {
                gone.extend(take_replaced(replica, &mut keys).await?);
            }
            if keys.is_empty() || matches!(delete(host, replica, &keys).await?, WriteAnswer::Done { .. }) {
                gone.extend(keys);
                return Ok::<(), Error>(());
            }
            must_read = true;
        }
    };

    if let Ok(Err(error)) = timeout(DELETION_MAX, deleted).await {
        debug!(group = %replica.group().id(), %error, "expired keys not deleted; this is repeated");
    }
    gone
}

/// Removes the keys that no longer have their version, and returns them.
async fn take_replaced(replica: &Replica, keys: &mut Vec<DueKey>) -> Result<Vec<DueKey>> {
    let reader = replica.reader().clone();
    let asked = keys.clone();
    let read = move || {
        asked.iter().map(|(key, version)| reader.is_current(key, *version)).collect::<Result<Vec<bool>, _>>()
    };
    let mut are_current =
        offload(read).await.map_err(|error| Error::Internal(error.to_string()))?.into_iter();
    Ok(keys.extract_if(.., |_| are_current.next() == Some(false)).collect())
}

async fn delete(host: &Host, replica: &Replica, keys: &[DueKey]) -> Result<WriteAnswer> {
    let conditions =
        keys.iter().cloned().map(|(key, version)| KeyCondition::Version { key, version }).collect();
    let operations = keys.iter().map(|(key, _)| Mutation::Delete { key: key.clone() }).collect();
    let now = replica.answered(Timestamp::ZERO).timestamp;
    let id = expiry_request_id(now.wall_ms().saturating_sub(1), Randomness.bytes());
    let write = Write { id, kind: WriteKind::Keys { conditions, operations } };

    host.check_space(replica, &write)?;
    Ok(replica.write(&write, None, Turn::Urgent).await?.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_has_fewer_keys_if_they_are_long() {
        let keys_of = |bytes| take_round(std::iter::repeat((vec![b'k'; bytes].into(), Timestamp(1)))).len();
        assert_eq!([10, 64, 2_048].map(keys_of), [8_000, 8_000, 250]);
    }
}
