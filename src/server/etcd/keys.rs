//! The stored keys of one keyspace for clients of etcd. The other files see them without the prefix of the keyspace.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_api::etcd::names;
use quorate_api::wire::request::TypedRequest;
use quorate_api::wire::request::{Get, KeyRequest, Page, Scan};
use quorate_base::env::clock::Clock;
use quorate_base::env::rng::Randomness;
use quorate_base::types::keyspace::Keyspace;
use quorate_base::types::request::{
    DELETE_RANGE_KEYS_MAX, KeyValue, ReadKind, StoredValue, Write, WriteAnswer, WriteKind,
};
use quorate_base::types::{Key, KeyRange, RequestId, Timestamp};
use quorate_client::retry;
use quorate_cluster::node::replicas::replica::Replica;

use crate::context::Context;
use crate::host::Host;
use crate::host_cell::HostCell;
use crate::keys::key_requests::ask_keys;
use crate::keys::keyspace::KeyMapper;
use crate::keys::keyspace_driver::has_keys;

/// How long one step of a deletion is tried.
const DELETION_MAX: Duration = Duration::from_secs(60);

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
        let shard = self.host()?.locate_shard(&self.0.token);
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
        match self.host()?.keyspaces.is_deleted(name) {
            true => Err(Error::NoKeyspace { name: name.to_string() }),
            false => Ok(()),
        }
    }

    /// The local replica of the keyspace's shard.
    pub(super) fn replica(&self) -> Result<Replica> {
        self.host()?.registry.shard_of(&self.0.token)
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

    /// Whether a range has any key.
    pub(super) async fn has_any(&self, range: KeyRange, until: Instant) -> Result<bool> {
        let host = self.host()?;
        has_keys(host, self.0.keyspace.stored_range(&range), Context::of_node(&host.access, until)).await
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

    /// Deletes a range, some keys at a time.
    pub(super) async fn delete(&self, mut range: KeyRange) -> Result<()> {
        loop {
            let until = Instant::now() + DELETION_MAX;
            let kind = WriteKind::Range { range: range.clone(), limit: DELETE_RANGE_KEYS_MAX / 10 };
            match self.send(self.stored_write(kind)?, until).await? {
                WriteAnswer::Done { resume: Some(next), .. } => {
                    range.start = self.0.keyspace.strip_prefix(&next).unwrap_or_default();
                }
                _all_deleted => return Ok(()),
            }
        }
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
    ask_keys(host, request, Context::of_node(&host.access, until)).await
}
