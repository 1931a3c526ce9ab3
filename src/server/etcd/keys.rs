//! The stored keys of one keyspace for clients of etcd. The other files see them without the prefix of the keyspace.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::warn;

use quorate_api::error::{Error, Result};
use quorate_api::etcd::names;
use quorate_api::wire::request::TypedRequest;
use quorate_api::wire::request::{
    ConsistentSnapshot, Get, KeyRequest, Page, Scan, ScanMoment, WatchShard, WatchedShard,
};
use quorate_base::env::clock::Clock;
use quorate_base::env::rng::Randomness;
use quorate_base::types::keyspace::Keyspace;
use quorate_base::types::request::{KeyValue, ReadKind, StoredValue, Write, WriteAnswer, WriteKind};
use quorate_base::types::{Key, KeyRange, RequestId, Timestamp};
use quorate_client::retry;
use quorate_client::watch::PROGRESS_DEFAULT;
use quorate_cluster::node::replicas::replica::Replica;

use crate::host::Host;
use crate::host_cell::HostCell;
use crate::keys::key_requests::ask_keys;
use crate::keys::keyspace::KeyMapper;
use crate::keys::keyspace_driver::has_keys;
use crate::memory::budgets::Budgets;
use crate::request::context::Context;

/// How long one step of a deletion is tried.
const DELETION_MAX: Duration = Duration::from_secs(60);
/// The keys of one step. Applying it takes a few milliseconds.
const DELETED_AT_ONCE: u32 = 500;
/// A pause is twice as long as the step before it, up to this time. A deletion must stay faster than clients make revisions.
const DELETION_PAUSE_MAX: Duration = Duration::from_millis(40);

/// Reads and writes the stored keys of a keyspace. Cloning it is cheap.
#[derive(Clone)]
pub(super) struct StoredKeys(Arc<Inner>);

struct Inner {
    host: HostCell,
    clock: Clock,
    keyspace: Arc<Keyspace>,
    /// The key of the token with its prefix. It stands for the shard.
    token: Key,
}

impl StoredKeys {
    pub(super) fn new(host: HostCell, clock: Clock, keyspace: Keyspace) -> StoredKeys {
        let token = keyspace.with_prefix(&names::token());
        StoredKeys(Arc::new(Inner { host, clock, keyspace: Arc::new(keyspace), token }))
    }

    pub(super) fn host(&self) -> Result<&Host> {
        self.0.host.get()
    }

    pub(super) fn budgets(&self) -> &Arc<Budgets> {
        &self.0.host.budgets
    }

    pub(super) fn keyspace(&self) -> &Arc<Keyspace> {
        &self.0.keyspace
    }

    /// A stored key of the keyspace's shard.
    pub(super) fn anchor(&self) -> &Key {
        &self.0.token
    }

    /// The time of the keyspace's shard, which stays ahead after a wrong clock. Without a replica, the time of this node.
    pub(super) fn now_ms(&self) -> u64 {
        match self.replica() {
            Ok(replica) => replica.answered(Timestamp::ZERO).timestamp.wall_ms(),
            Err(_) => self.host().map_or_else(|_| self.0.clock.wall_ms(), |host| host.clock.wall_ms()),
        }
    }

    pub(super) fn new_id(&self) -> RequestId {
        RequestId::new(self.now_ms(), Randomness.bytes())
    }

    /// The revision of a keyspace that has none stored.
    pub(super) fn first_revision(&self) -> Result<i64> {
        let shard = self.host()?.cluster.locate_shard(&self.0.token);
        let shard = shard.ok_or_else(|| self.unavailable("its shard is not known"))?;
        Ok(names::first_revision(shard.epoch))
    }

    /// The error for requests that had no effect and may succeed later.
    pub(super) fn unavailable(&self, reason: impl ToString) -> Error {
        Error::unavailable(format!("keyspace {}", self.0.keyspace.name), reason)
    }

    /// The error while the keyspace has keys, but no revision.
    pub(super) fn being_restored(&self) -> Error {
        self.unavailable("a backup is being restored into it")
    }

    /// The error for requests that were not evaluated, whatever happened to the writer.
    pub(super) fn without_effect(&self, error: &Error) -> Error {
        match error {
            Error::NotLeader { .. }
            | Error::NotFound { .. }
            | Error::NoKeyspace { .. }
            | Error::NoSpace { .. }
            | Error::KeyspaceFull { .. } => error.clone(),
            other => self.unavailable(other),
        }
    }

    /// Fails if the keyspace is known to be deleted.
    pub(super) fn check_not_deleted(&self) -> Result<()> {
        let name = &self.0.keyspace.name;
        match self.host()?.cluster.keyspaces.is_deleted(name) {
            true => Err(Error::NoKeyspace { name: name.to_string() }),
            false => Ok(()),
        }
    }

    /// The local replica of the keyspace's shard.
    pub(super) fn replica(&self) -> Result<Replica> {
        self.host()?.replicas.registry.shard_of(&self.0.token)
    }

    /// The same replica, if it leads.
    pub(super) fn leader(&self) -> Result<Replica> {
        let replica = self.replica()?;
        replica.group().leading()?;
        Ok(replica)
    }

    /// Reads a page. A range in two shards has no consistent snapshot and is refused.
    pub(super) async fn page(&self, scan: Scan, until: Instant) -> Result<Page> {
        let keyspace = &self.0.keyspace;
        let scan = Scan { range: keyspace.stored_range(&scan.range), ..scan };
        let page = ask(self.host()?, KeyRequest::scan(scan), until).await?;
        if page.rest.is_some() && page.rest_snapshot.is_none() {
            return Err(self.unavailable("it is in several shards, which are being merged"));
        }
        Ok(without_prefix(page, keyspace))
    }

    /// The first page of a range that has keys. Each attempt may take as long as `within`.
    pub(super) async fn first_page(&self, scan: Scan, within: Duration) -> Result<Page> {
        first_with_keys(scan, |scan| self.page(scan, Instant::now() + within)).await
    }

    /// The next versions of a range. Without any, waits for the given time.
    pub(super) async fn versions_after(
        &self,
        range: &KeyRange,
        after: Timestamp,
        wait: Duration,
        until: Instant,
    ) -> Result<WatchedShard> {
        let keyspace = &self.0.keyspace;
        let range = keyspace.stored_range(range);
        let wanted = WatchShard {
            range,
            part: KeyRange::ALL,
            after: Some(after),
            wait,
            age_max: PROGRESS_DEFAULT,
            bytes_max: WatchShard::BYTES_MAX,
        };
        let mut next = ask(self.host()?, KeyRequest::watch_shard(wanted), until).await?;

        for version in &mut next.versions {
            version.key = keyspace.strip_prefix(&version.key).unwrap_or_default();
        }
        Ok(next)
    }

    /// Whether a range has any key.
    pub(super) async fn has_any(&self, range: KeyRange, until: Instant) -> Result<bool> {
        let host = self.host()?;
        has_keys(host, self.0.keyspace.stored_range(&range), Context::of_node(&host.cluster.access, until))
            .await
    }

    /// Reads the newest version of a key from the leader.
    pub(super) async fn get(&self, key: &Key, until: Instant) -> Result<Option<StoredValue>> {
        Ok(self.get_as_of(key, until).await?.0)
    }

    /// The same, with the timestamp of the state that was read.
    pub(super) async fn get_as_of(
        &self,
        key: &Key,
        until: Instant,
    ) -> Result<(Option<StoredValue>, Timestamp)> {
        let key = self.0.keyspace.with_prefix(key);
        let get = KeyRequest::get(Get { key, read: ReadKind::Linearizable });
        let (found, answered) = ask(self.host()?, get, until).await?;
        Ok((found, answered.as_of))
    }

    /// Reads the version that a key had at a timestamp.
    pub(super) async fn get_at(
        &self,
        key: &Key,
        at: Timestamp,
        until: Instant,
    ) -> Result<Option<StoredValue>> {
        let get = KeyRequest::get(Get { key: self.0.keyspace.with_prefix(key), read: ReadKind::At(at) });
        Ok(ask(self.host()?, get, until).await?.0)
    }

    /// Brings keys into the cache of the local replica, if its disk is slow.
    pub(super) async fn read_early(&self, keys: impl IntoIterator<Item = Key>) {
        let keys: Vec<Key> = keys.into_iter().map(|key| self.0.keyspace.with_prefix(&key)).collect();
        if let Ok(replica) = self.replica() {
            replica.read_early(&keys).await;
        }
    }

    /// A write with a new id, for the stored keys of this one.
    pub(super) fn stored_write(&self, kind: WriteKind) -> Result<Write> {
        let keyspace = &self.0.keyspace;
        let kind = match kind {
            WriteKind::Keys { conditions, operations } => {
                KeyMapper(keyspace).write(conditions, operations)?
            }
            WriteKind::WithRanges { requirements, operations } => {
                KeyMapper(keyspace).with_ranges(requirements, operations)?
            }
            WriteKind::Range { range, limit } => {
                WriteKind::Range { range: keyspace.stored_range(&range), limit }
            }
        };
        Ok(Write { id: self.new_id(), kind })
    }

    /// Writes, and repeats the write until its outcome is known.
    pub(super) async fn send(&self, write: Write, until: Instant) -> Result<WriteAnswer> {
        let host = self.host()?;
        let answer = ask(host, KeyRequest::write(write.clone()), until).await;
        let answer = match answer.as_ref().err().and_then(|error| retry::replacement(error, write.id)) {
            // Nothing was written, because the time of the shard differs from that in the id.
            Some(id) => ask(host, KeyRequest::write(Write { id, ..write }), until).await,
            None => answer,
        };
        Ok(answer?.0)
    }

    /// Removes the lists of the revisions before a compacted one. What a failure leaves is removed by the next compaction.
    pub(super) async fn remove_lists(self, compacted: i64) {
        let lists = KeyRange { start: names::revision(0), end: Some(names::revision(compacted)) };
        if let Err(error) = self.delete(lists).await {
            warn!(%error, compacted, "lists of compacted revisions not removed");
        }
    }

    /// Deletes a range in short steps, with pauses for the writes of clients.
    pub(super) async fn delete(&self, range: KeyRange) -> Result<()> {
        // A deletion would pass earlier tombstones while it is applied, and stop all writes meanwhile.
        let first = Scan { keys_only: true, ..scan(range.clone(), 1, u32::MAX, None) };
        let mut next = self.first_page(first, DELETION_MAX).await?.items.pop().map(|item| item.key);
        while let Some(start) = next.take() {
            let began = Instant::now();
            let kind =
                WriteKind::Range { range: KeyRange { start, ..range.clone() }, limit: DELETED_AT_ONCE };
            let answer = self.send(self.stored_write(kind)?, began + DELETION_MAX).await?;
            if let WriteAnswer::Done { resume: Some(resume), .. } = answer {
                next = Some(self.0.keyspace.strip_prefix(&resume).unwrap_or_default());
                sleep(DELETION_PAUSE_MAX.min(2 * began.elapsed())).await;
            }
        }
        Ok(())
    }
}

/// Reads pages up to the first one with keys, or the last one. A page can end without a key after many deleted ones.
async fn first_with_keys<Read>(mut scan: Scan, read: impl Fn(Scan) -> Read) -> Result<Page>
where
    Read: Future<Output = Result<Page>>,
{
    loop {
        let page = read(scan.clone()).await?;
        match page.rest {
            Some(rest) if page.items.is_empty() => scan.range = rest,
            _ => return Ok(page),
        }
    }
}

/// A forward scan, of now or of a consistent snapshot.
pub(super) fn scan(range: KeyRange, keys_max: u32, bytes_max: u32, as_of: Option<Timestamp>) -> Scan {
    Scan {
        range,
        keys_max,
        bytes_max,
        reverse: false,
        keys_only: false,
        read: ReadKind::Linearizable,
        snapshot: as_of.map(ConsistentSnapshot::at),
        moment: ScanMoment::PerShard,
        skips_etcd: false,
    }
}

fn without_prefix(page: Page, keyspace: &Keyspace) -> Page {
    let items = page.items.into_iter().filter_map(|item| {
        let key = keyspace.strip_prefix(&item.key)?;
        Some(KeyValue { key, ..item })
    });
    Page { items: items.collect(), rest: page.rest.map(|rest| keyspace.user_range(&rest)), ..page }
}

/// Makes a request for stored keys.
async fn ask<A>(host: &Host, request: TypedRequest<A, KeyRequest>, until: Instant) -> Result<A> {
    ask_keys(host, request, Context::of_node(&host.cluster.access, until)).await
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::ready;

    use super::*;
    use quorate_base::types::request::{Answered, Versioned};
    use quorate_base::types::{ReplicaId, ShardId};

    #[tokio::test]
    async fn pages_without_keys_are_skipped() {
        let range = |start: &'static str| KeyRange { start: start.into(), end: None };
        let answered = Answered {
            shard: ShardId(1),
            replica: ReplicaId(1),
            leader: true,
            timestamp: Timestamp(1),
            as_of: Timestamp(1),
        };
        let page = |items, rest| {
            let (as_of, rest_snapshot, unordered) = (Timestamp(1), None, None);
            Page { ttls: Default::default(), items, rest, as_of, rest_snapshot, answered, unordered }
        };
        let versioned = Versioned { value: "1".into(), version: Timestamp(1) };
        let found = vec![KeyValue { key: Key::from("k"), versioned }];
        let pages =
            RefCell::new(vec![page(found.clone(), Some(range("l"))), page(Vec::new(), Some(range("j")))]);
        let read = |scan: Scan| {
            let page = pages.borrow_mut().pop().unwrap();
            assert_eq!(scan.range, range(if page.items.is_empty() { "a" } else { "j" }));
            ready(Ok(page))
        };
        assert_eq!(first_with_keys(scan(range("a"), 1, 1, None), read).await.unwrap().items, found);
        let nothing = |_: Scan| ready(Ok(page(Vec::new(), None)));
        assert!(first_with_keys(scan(range("a"), 1, 1, None), nothing).await.unwrap().items.is_empty());
    }
}
