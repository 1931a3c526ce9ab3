//! Reads, writes and watches keys.

// This file has the handle and its variants. The requests are in these modules.
mod read;
mod scan;
mod write;

pub use read::{Found, FoundAll, ReadOptions};
pub use scan::{Cursor, KeyPage, ScanOptions};
pub use write::{Added, DeletedRange, Expiring, Outcome, WriteOptions, Written};

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;

use quorate_api::error::Result;
use quorate_api::wire::request::{KeyRequest, KeyResponse, KeyspacePosition, RoutingRequest, TypedRequest};
use quorate_base::types::job::JobTag;
use quorate_base::types::keyspace::KeyspaceName;
use quorate_base::types::request::ReadKind;
use quorate_base::types::shard::Epoch;
use quorate_base::types::{ClusterId, Key, KeyRange, Timestamp};

use crate::ids::JobIds;
use crate::lines::Lines;
use crate::lock_waiters::LockLines;
use crate::places::Places;
use crate::sender::Sender;
use crate::watch;
use crate::watch::{WatchBatch, WatchOptions};

/// Reads and writes the keys of a cluster or of one keyspace. Clones share connections and routes.
#[derive(Clone)]
pub struct Kv {
    sender: Arc<Sender>,
    keyspace: Option<KeyspaceName>,
    /// The highest timestamp that the session has seen.
    session: Option<Arc<AtomicU64>>,
    lines: Arc<Lines>,
    places: Arc<Places>,
    lock_lines: Arc<LockLines>,
    scans_per_shard: bool,
    scans_skip_etcd: bool,
    job: Option<Arc<JobIds>>,
}

impl Kv {
    /// Uses the given sender.
    pub fn new(sender: Arc<Sender>) -> Kv {
        Kv {
            sender,
            keyspace: None,
            session: None,
            lines: Arc::default(),
            places: Arc::default(),
            lock_lines: Arc::default(),
            scans_per_shard: false,
            scans_skip_etcd: false,
            job: None,
        }
    }

    /// Reads and writes the keys of a keyspace. Requests fail with [`Error::NoKeyspace`] if it does not
    /// exist.
    ///
    /// [`Error::NoKeyspace`]: quorate_api::error::Error::NoKeyspace
    pub fn within(&self, keyspace: KeyspaceName) -> Kv {
        Kv { keyspace: Some(keyspace), ..self.clone() }
    }

    /// A client whose reads of the kind [`ReadKind::Follower`] see its own writes and never go back in time. Its clones
    /// belong to the same session.
    pub fn session(&self) -> Kv {
        Kv { session: Some(Arc::default()), ..self.clone() }
    }

    /// A client whose scans read each shard at its own moment. They can see a part of a write to several shards, but only each
    /// single shard must be read within the history.
    pub fn per_shard(&self) -> Kv {
        Kv { scans_per_shard: true, ..self.clone() }
    }

    /// A client whose scans leave out the internal keys of etcd clients. For the commands. Any release can change it.
    #[doc(hidden)]
    pub fn skipping_etcd(&self) -> Kv {
        Kv { scans_skip_etcd: true, ..self.clone() }
    }

    /// A client whose time limits begin again after each [`Error::Overloaded`] of a node, for some minutes. For the commands that
    /// load many keys. Any release can change it.
    ///
    /// [`Error::Overloaded`]: quorate_api::error::Error::Overloaded
    #[doc(hidden)]
    pub fn outlasting_overload(&self) -> Kv {
        Kv { sender: Arc::new(self.sender.outlasting_overload()), ..self.clone() }
    }

    /// A client whose writes have this tag in their ids. For the commands that print an undo. Any release can change it.
    #[doc(hidden)]
    pub fn for_job(&self, tag: JobTag) -> Kv {
        Kv { job: Some(Arc::new(JobIds::new(tag, self.sender.ids()))), ..self.clone() }
    }

    /// The consistency with which a read is sent. In a session, a follower must have reached the session's timestamp.
    fn read_kind(&self, read: ReadKind) -> ReadKind {
        match (&self.session, read) {
            (Some(seen), ReadKind::Follower) => ReadKind::After(Timestamp(seen.load(Ordering::SeqCst))),
            _ => read,
        }
    }

    /// Advances the session to the timestamp of an answer.
    fn observe_answer(&self, as_of: Timestamp) {
        if let Some(seen) = &self.session {
            seen.fetch_max(as_of.0, Ordering::SeqCst);
        }
    }

    pub(super) fn sender(&self) -> &Sender {
        &self.sender
    }

    pub(super) fn keyspace(&self) -> Option<&KeyspaceName> {
        self.keyspace.as_ref()
    }

    pub(super) fn places(&self) -> &Places {
        &self.places
    }

    pub(super) fn lines(&self) -> &Arc<Lines> {
        &self.lines
    }

    pub(super) fn lock_lines(&self) -> &LockLines {
        &self.lock_lines
    }

    /// A client of the same session that is in no keyspace.
    pub(super) fn with_stored_keys(&self) -> Kv {
        Kv { keyspace: None, ..self.clone() }
    }

    /// A client whose requests do not wait behind those of this one.
    pub(super) fn with_own_permits(&self) -> Kv {
        Kv { sender: Arc::new(self.sender.with_own_permits()), ..self.clone() }
    }

    /// A client for reads that continue each other. They fail if another cluster takes over. Any release can change it.
    #[doc(hidden)]
    pub fn for_one_cluster(&self) -> Kv {
        Kv { sender: Arc::new(self.sender.for_one_cluster()), ..self.clone() }
    }

    fn keyspace_position(&self, resume: Option<Key>) -> KeyspacePosition {
        KeyspacePosition { keyspace: self.keyspace.clone(), resume }
    }

    /// The range of the shard that contains `key`, if it is known. Writes of several keys in this range are
    /// likely to be possible, but that is not guaranteed. Always `None` for a keyspace.
    pub fn shard_range(&self, key: &[u8]) -> Option<KeyRange> {
        match self.keyspace {
            None => self.sender.range_with(key),
            Some(_) => None,
        }
    }

    /// The epoch of the shard with a stored key, according to the routes of a node. Cancel-safe.
    pub async fn shard_epoch(&self, key: Key) -> Result<Epoch> {
        Ok(self.sender.send(RoutingRequest::locate(key), None).await?.shard.epoch)
    }

    /// Follows the changes of keys in all shards: every version of every key after the start. The versions of a key rise.
    ///
    /// The stream has no end. After an error that can pass, such as the loss of a majority, the next item continues
    /// without a gap. After any other error the stream ends, for example if the history after
    /// [`WatchStart::After`](quorate_base::types::read::WatchStart::After) is no longer there, or if another cluster has taken over
    /// the endpoints. [`Error::is_history_lost`] is true for both.
    ///
    /// [`Error::is_history_lost`]: quorate_api::error::Error::is_history_lost
    ///
    /// # Examples
    /// ```no_run
    #[doc = include_str!("examples/watch.rs")]
    /// ```
    pub fn watch(&self, options: WatchOptions) -> BoxStream<'static, Result<WatchBatch>> {
        watch::start(Arc::new(self.clone()), options)
    }

    /// Like [`Kv::watch`], for a program that saves its position. Timestamps belong to one cluster, so save `cluster` with
    /// them; the first time, it comes from [`Kv::cluster`]. If the client uses another cluster, the history is lost.
    pub fn watch_in(
        &self,
        cluster: ClusterId,
        options: WatchOptions,
    ) -> BoxStream<'static, Result<WatchBatch>> {
        Kv { sender: Arc::new(self.sender.only_in(cluster)), ..self.clone() }.watch(options)
    }

    /// The id of the cluster that the client uses. Cancel-safe.
    pub async fn cluster(&self) -> Result<ClusterId> {
        self.sender.learn_cluster(None).await
    }
}

impl watch::Source for Kv {
    fn ask(&self, request: KeyRequest, resume: Option<Key>) -> BoxFuture<'static, Result<KeyResponse>> {
        let kv = self.clone();
        let deadline = kv.sender.deadline() + request.wait();
        let request = TypedRequest::from(request).within(kv.keyspace_position(resume));
        async move {
            kv.sender.learn_cluster(None).await?;
            kv.sender.send(request, Some(deadline)).await
        }
        .boxed()
    }

    fn for_one_watch(&self) -> Option<Arc<dyn watch::Source>> {
        Some(Arc::new(self.for_one_cluster()))
    }
}
