//! Copies the keys and leases of an etcd into a keyspace for etcd clients, with their revisions.
//!
//! The last **pass** reads the source at one revision and makes the keyspace equal to it, whatever the keyspace had before. So
//! a repeated copy continues where it can and leaves no mixture. The first pass, and a watch after it, only shorten the last
//! one, during which clients wait. The result depends on neither, so they may miss changes and no compaction stops them.
//!
//! The keyspace has no revision until the end, so the API answers nothing, as during a restore: see
//! [`crate::backup::etcd`].

mod source;
mod target;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::sleep;

use quorate_api::error::Error;
use quorate_api::etcd::names;
use quorate_api::etcd::names::{Lease, Record};
use quorate_api::wire::etcd_source::SourceError;
use quorate_api::wire::proto::etcd::event::EventType;
use quorate_api::wire::proto::etcd::{Event, KeyValue};
use quorate_base::types::keyspace::Keyspace;
use quorate_base::types::{Key, KeyRange, Value};
use quorate_client::Kv;

use crate::etcd_copy::source::Part;
use crate::etcd_copy::target::Target;

pub use source::Source;

/// The revision of an etcd, or of a keyspace, that has never had a key.
const UNUSED_REVISION: i64 = 1;
/// Attempts of the last pass. It begins again if the source compacts its revision, because others write beside the prefix.
const PASSES_MAX: usize = 5;
/// As the revision of a read: the newest one at the time of each page.
const NEWEST_REVISION: i64 = 0;
/// Parts of the source that are copied at once.
const PARTS_AT_ONCE: usize = 4;
/// Leases whose times are read at once.
const LEASES_AT_ONCE: usize = 32;
/// Responses of the watch that are written together.
const RESPONSES_AT_ONCE: usize = 256;
/// Pause between the end of a watch and the next one.
const WATCH_PAUSE: Duration = Duration::from_secs(1);
/// Bytes of a key that an error shows.
const SHOWN_BYTES_MAX: usize = 100;

/// Why a copy has ended early.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error(transparent)]
    Target(#[from] Error),
    /// A key or a value of the source is above the limits of Quorate.
    #[error("{0}")]
    TooLarge(String),
    #[error(
        "clients have used it, or a copy or a restore into it is complete, so it has revisions of its own"
    )]
    InUse,
    #[error("no key begins with this prefix")]
    NoKeys,
    #[error("another copy or a restore has taken over the keyspace; this copy has stopped")]
    Replaced,
    #[error(
        "a client has changed keys after their comparison, and these changes would be lost; stop all writers"
    )]
    StillWritten,
    #[error("the copy differs from the source: {0}")]
    Different(String),
}

/// The result of a pass.
#[derive(Debug, Default)]
pub struct Pass {
    /// The revision of the source to which the keyspace is equal. The first pass can have later changes too.
    pub revision: i64,
    pub keys: u64,
    /// The keys that have a lease, with its id.
    attached: Vec<(i64, Key)>,
}

/// The result of a copy.
#[derive(Debug, Clone, Copy)]
pub struct Finished {
    /// The revision of the source that was copied.
    pub source_revision: i64,
    /// The revision with which the keyspace continues.
    pub revision: i64,
    pub keys: u64,
    pub leases: u64,
    /// Whether keys with a lease were deleted in the source after its revision. Any other change ends the copy.
    pub is_outdated: bool,
}

impl Finished {
    /// Whether the keyspace is as before the copy, and takes another one.
    pub fn is_unused(&self) -> bool {
        self.revision == UNUSED_REVISION
    }
}

/// A copy in progress.
pub struct EtcdCopy {
    source: Source,
    target: Target,
}

impl EtcdCopy {
    /// Checks that all keys of the source fit, and then closes the keyspace for clients.
    pub async fn begin(mut source: Source, kv: Kv, keyspace: Keyspace) -> Result<EtcdCopy, CopyError> {
        let unused = Target::unused(kv, keyspace).await?;
        // A mistyped prefix would open an empty keyspace, which takes no further copy.
        if source.has_prefix() && source.head().await?.1 == 0 {
            return Err(CopyError::NoKeys);
        }
        source.divide(check_size).await?;
        Ok(EtcdCopy { target: unused.close().await?, source })
    }

    /// Copies each key as it is when its page is read. `progress` gets numbers of keys and bytes.
    pub async fn first_pass(&self, progress: &mut impl FnMut(u64, u64)) -> Result<Pass, CopyError> {
        let (revision, _) = self.source.head().await?;
        Ok(Pass { revision, ..self.copy_parts(NEWEST_REVISION, progress).await? })
    }

    /// Makes the keys equal to those of the source's newest revision.
    pub async fn last_pass(&self, progress: &mut impl FnMut(u64, u64)) -> Result<Pass, CopyError> {
        for _ in 1..PASSES_MAX {
            match self.try_pass(progress).await {
                Err(CopyError::Source(SourceError::Compacted)) => {}
                passed => return passed,
            }
        }
        self.try_pass(progress).await
    }

    async fn try_pass(&self, progress: &mut impl FnMut(u64, u64)) -> Result<Pass, CopyError> {
        let (revision, expected) = self.source.head().await?;
        let pass = self.copy_parts(revision, progress).await?;
        match pass.keys == expected {
            true => Ok(pass),
            false => Err(CopyError::Different(format!("it has {} keys, not {expected}", pass.keys))),
        }
    }

    async fn copy_parts(
        &self,
        revision: i64,
        progress: &mut impl FnMut(u64, u64),
    ) -> Result<Pass, CopyError> {
        let mut pass = Pass { revision, ..Pass::default() };
        let (mut parts, mut running) = (self.source.parts().iter(), FuturesUnordered::new());
        loop {
            while running.len() < PARTS_AT_ONCE
                && let Some(part) = parts.next()
            {
                running.push(self.copy_part(part, revision));
            }
            match running.next().await {
                Some(Ok((part, bytes))) => {
                    progress(part.keys, bytes);
                    pass.keys += part.keys;
                    pass.attached.extend(part.attached);
                }
                Some(Err(error)) => {
                    // Otherwise a write of another part could land during the next pass.
                    while running.next().await.is_some() {}
                    return Err(error);
                }
                None => return Ok(pass),
            }
        }
    }

    /// Also returns the size of its keys and values. The parts cover all keys, since an earlier copy may have had another prefix.
    async fn copy_part(&self, part: &Part, revision: i64) -> Result<(Pass, u64), CopyError> {
        let (mut pass, mut bytes) = (Pass { revision, ..Pass::default() }, 0);
        let mut pages = self.source.pages(part, revision, false);
        let mut start = part.range.start.clone();
        while let Some(page) = pages.next().await? {
            let range = KeyRange { start, end: page.next.clone().or(part.range.end.clone()) };
            let records = page.kvs.iter().map(|kv| Ok((names::record(&kv.key), record(kv)?)));
            let records = records.collect::<Result<BTreeMap<_, _>, CopyError>>()?;
            self.target.align(&names::records(&range), &records).await?;
            // A slice of the page would keep all its values in memory.
            let leased = page.kvs.iter().filter(|kv| kv.lease != 0);
            pass.attached.extend(leased.map(|kv| (kv.lease, Key::copy_from_slice(&kv.key))));
            pass.keys += page.kvs.len() as u64;
            bytes += page.kvs.iter().map(|kv| (kv.key.len() + kv.value.len()) as u64).sum::<u64>();
            start = page.next.unwrap_or_default();
        }
        Ok((pass, bytes))
    }

    /// Copies the changes after a revision, until it is dropped. Those that a broken watch misses are left to the last pass.
    /// Cancel-safe: see [`EtcdCopy::stop_following`].
    pub async fn follow(&self, mut revision: i64) -> Result<!, CopyError> {
        loop {
            match self.copy_events(revision).await {
                Err(CopyError::Source(
                    SourceError::Unavailable(_) | SourceError::Compacted | SourceError::TooLong,
                ))
                | Ok(()) => sleep(WATCH_PAUSE).await,
                Err(error) => return Err(error),
            }
            (revision, _) = self.source.head().await?;
        }
    }

    async fn copy_events(&self, revision: i64) -> Result<(), CopyError> {
        let mut responses = self.source.events_after(revision).await?.ready_chunks(RESPONSES_AT_ONCE);
        while let Some(responses) = responses.next().await {
            let events = responses.into_iter().collect::<Result<Vec<_>, _>>()?;
            self.target.change(changes_of(events.iter().flatten())?).await?;
        }
        Ok(())
    }

    /// Keeps a write that [`EtcdCopy::follow`] has left in flight from landing during the last pass.
    pub async fn stop_following(&mut self) -> Result<(), CopyError> {
        self.target.renew().await
    }

    /// Adds the leases to the keys of the last pass, and opens the keyspace for clients.
    pub async fn finish(self, pass: Pass) -> Result<Finished, CopyError> {
        let leases = self.leases(&pass).await?;
        self.target.align(&names::leases(), &leases).await?;
        let attachments = pass.attached.iter().map(|(id, key)| (names::attachment(*id, key), Value::new()));
        self.target.align(&names::all_attachments(), &attachments.collect()).await?;

        let (newest, keys) = self.source.head().await?;
        let unleased = pass.keys - pass.attached.len() as u64;
        if newest != pass.revision && self.source.is_written_since(pass.revision, unleased).await? {
            return Err(CopyError::StillWritten);
        }
        let is_outdated = keys != pass.keys;

        // No client can have seen a revision of such a source. The address may be wrong, so another copy must be possible.
        let revision = if newest == UNUSED_REVISION && leases.is_empty() && !self.target.was_closed {
            self.target.leave_unused().await?;
            UNUSED_REVISION
        } else {
            self.target.open(newest).await?
        };
        let leases = leases.len() as u64;
        Ok(Finished { source_revision: pass.revision, revision, keys: pass.keys, leases, is_outdated })
    }

    /// The stored leases for the keys of a pass.
    async fn leases(&self, pass: &Pass) -> Result<BTreeMap<Key, Value>, CopyError> {
        let used: BTreeSet<i64> = pass.attached.iter().map(|(id, _)| *id).collect();
        let mut ids = used.clone();
        ids.extend(self.source.own_leases().await?);
        let read = |id| async move { self.source.granted_ttl_s(id).await.map(|ttl_s| (id, ttl_s)) };
        let times: Vec<_> =
            stream::iter(ids).map(read).buffer_unordered(LEASES_AT_ONCE).try_collect().await?;
        let leases = times.into_iter().filter_map(|(id, ttl_s)| {
            let lease = lease(ttl_s, used.contains(&id))?;
            Some((names::lease(id), names::encode(&lease)))
        });
        Ok(leases.collect())
    }
}

/// A lease that has ended since the pass must end in the copy too, or its keys would stay forever.
fn lease(ttl_s: Option<i64>, has_keys: bool) -> Option<Lease> {
    match ttl_s {
        Some(ttl_s) => Some(Lease { ttl_s, is_ending: false }),
        None => has_keys.then_some(Lease { ttl_s: 0, is_ending: true }),
    }
}

/// The last change of each stored key; `None` deletes it.
fn changes_of<'a>(
    events: impl Iterator<Item = &'a Event>,
) -> Result<BTreeMap<Key, Option<Value>>, CopyError> {
    let mut changes = BTreeMap::new();
    for (kind, kv) in events.filter_map(|event| Some((event.r#type(), event.kv.as_ref()?))) {
        let value = (kind == EventType::Put).then(|| record(kv)).transpose()?;
        changes.insert(names::record(&kv.key), value);
    }
    Ok(changes)
}

fn record(kv: &KeyValue) -> Result<Value, CopyError> {
    check_size(kv)?;
    let (created, modified, value) = (kv.create_revision, kv.mod_revision, kv.value.clone());
    Ok(names::encode(&Record { created, modified, version: kv.version, lease: kv.lease, value }))
}

fn check_size(kv: &KeyValue) -> Result<(), CopyError> {
    let (what, bytes, max) = match (kv.key.len(), kv.value.len()) {
        (bytes, _) if bytes > names::KEY_BYTES_MAX => {
            ("the key that begins with", bytes, names::KEY_BYTES_MAX)
        }
        (_, bytes) if bytes > names::VALUE_BYTES_MAX => ("the value of", bytes, names::VALUE_BYTES_MAX),
        _fits => return Ok(()),
    };
    let key = kv.key[..kv.key.len().min(SHOWN_BYTES_MAX)].escape_ascii();
    Err(CopyError::TooLarge(format!("{what} {key} has {bytes} bytes, but the limit is {max}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_a_lease_that_has_ended_meanwhile_are_deleted() {
        assert_eq!(lease(Some(60), false), Some(Lease { ttl_s: 60, is_ending: false }));
        assert!(lease(None, true).unwrap().is_ending);
        assert_eq!(lease(None, false), None);
    }

    #[test]
    fn the_last_event_of_a_key_counts() {
        let event = |kind: EventType, key: &'static str| {
            let kv = Some(KeyValue { key: key.into(), ..Default::default() });
            Event { r#type: kind.into(), kv, prev_kv: None }
        };
        let (put, delete) = (EventType::Put, EventType::Delete);
        let events = [event(put, "a"), event(delete, "b"), event(delete, "a"), event(put, "b")];
        let changes = changes_of(events.iter()).unwrap();
        assert_eq!(changes.values().map(Option::is_some).collect::<Vec<_>>(), [false, true]);
    }
}
