//! The write-ahead log, shared by all groups of a node.
//!
//! Entries and votes of all groups go into the same files. One [`Writer`] collects what all groups have
//! queued, writes it, syncs once, and then completes all of these writes. So one sync makes many writes
//! durable. An append waits for at most the sync in progress and the next one.
//!
//! The log consists of segments: files of equal length that are filled with zeros before use, and reused.
//! Overwriting zeros is about 30 times faster at the 99th percentile than writing to space that was only
//! allocated.
//!
//! Each group uses a [`ReplicaLog`]. Its entries can be read as soon as they are appended, because unsynced
//! entries are in memory. The caller is notified when they are durable. Votes, truncations and purges are
//! stored in the same way. The log is keyed by replica id and remembers all ids that were ever created or
//! removed, because ids are never reused.
//!
//! # Guarantees
//!
//! 1. Acknowledged writes survive a power cut. A write is acknowledged after its sync (`writer.rs`), the name
//!    of a segment is durable before its first record (`segment.rs`), and what recovery has read is made
//!    durable before it is used (`open.rs`).
//! 2. An incomplete last write is discarded; any other damage stops the node. Every write begins with a
//!    `WriteStart` record, which proves that everything before it was synced. Therefore a damaged record
//!    was acknowledged if a write start follows, or if the next segment's header names a later end. Otherwise
//!    it belongs to the last write, which was never acknowledged (`recovery.rs`). Every start of the node
//!    begins a new segment, whose header names the end of the previous one.
//! 3. Records from an earlier use of a file are never read. Checksums are seeded with the offset and the
//!    segment's number, which is never used twice (`codec/record.rs`).
//! 4. Truncated and purged entries never return. Segments are released oldest first, after the synced header
//!    of a newer segment has declared them obsolete. Live data in the oldest segment is copied forward first.
//!    Copied records add data at its new location and never remove any (`index.rs`).
//! 5. Writes complete in the order of the calls. A failed write or sync is final: all waiting and later
//!    writes fail, and the node must stop ([`Wal::failed`]).
//!
//! The log does not store which entries are committed or applied; the engine does. It has no background
//! flush, no retry and no repair: a node with a damaged log must be replaced.

mod record;
mod index;
mod segment;
mod recovery;
#[doc(hidden)]
pub mod decode_any;
mod open;
mod replica;
mod writer;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;

use quorate_base::env::files::{File, Files};
use quorate_base::env::sync::Locked;
use quorate_base::types::ReplicaId;
use quorate_base::types::log::LogEntry;

use crate::wal::record::{ENTRIES_BYTES, ENTRY_BYTES, Record, WRITE_START_BYTES};
use crate::wal::replica::Replica;
use crate::wal::segment::{END_BYTES, HEADER_BYTES, SpareCount};

pub use replica::{LogSize, LogState, ReplicaLog};
pub use writer::{Writer, WriterHandle};

/// Options of the log.
#[derive(Debug, Clone)]
pub struct Options {
    /// Length of a segment, in bytes. It limits the length of an entry. At least [`SEGMENT_BYTES_MIN`]. It
    /// can be changed at every start.
    pub segment_bytes: u64,
    /// Memory for recent entries of all replicas, in payload bytes. Unsynced entries are kept in addition.
    pub cache_bytes: usize,
    /// Number of spare segments. Further ones are deleted.
    pub spare_segments: usize,
    /// Number of segments that may be open. Not enforced: see [`Options::live_bytes_max`].
    pub segments_max: usize,
    /// Payload bytes that can wait to be written. Full: appends wait.
    pub queue_bytes: u32,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            segment_bytes: 32 * 1024 * 1024,
            cache_bytes: 64 * 1024 * 1024,
            spare_segments: 2,
            segments_max: 256,
            queue_bytes: 32 * 1024 * 1024,
        }
    }
}

impl Options {
    /// The bytes of entries that the replicas can keep together within `segments_max`. Up to half of the log can be obsolete.
    pub fn live_bytes_max(&self) -> u64 {
        (self.segments_max as u64).saturating_sub(SLACK_SEGMENTS).saturating_mul(self.segment_bytes / 2)
    }
}

/// Shortest segment, in bytes.
pub const SEGMENT_BYTES_MIN: u64 = 16 * 1024;
/// Longest segment, in bytes.
pub const SEGMENT_BYTES_MAX: u64 = 1024 * 1024 * 1024;

/// Most waiting writes of all replicas. Full: the caller waits.
const WRITES_WAITING_MAX: usize = 4_096;
/// Copying starts when the log is larger than twice its live data plus this number of segments.
const SLACK_SEGMENTS: u64 = 4;
/// The space of so many segments is returned at once. That of fewer waits until further writes have filled a segment.
const LONG_LOG_SEGMENTS: u64 = 8;

/// Called when a write is durable or has failed. It runs on the writer's thread, so it must be short and must
/// not block.
pub type Done = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Why the log cannot be opened or rejects a request.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// A file operation failed.
    #[error("{action} {}: {source}", path.display())]
    Io {
        /// The operation.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// Data that was synced is damaged. The log cannot be used any more.
    #[error(
        "{} is damaged at offset {offset}: {reason}; acknowledged writes may be missing, so the node cannot \
         continue: move its data directory away and start it with --join as a new node",
        file.display()
    )]
    Damaged {
        /// The segment.
        file: PathBuf,
        /// The offset in the segment.
        offset: u64,
        /// What is damaged.
        reason: String,
    },
    /// The log was written by a newer version of the program.
    #[error(
        "{} has format version {found}, but this program supports version {known}; start the version of the \
         program that wrote it",
        file.display()
    )]
    Version {
        /// The segment.
        file: PathBuf,
        /// The format of the segment.
        found: u32,
        /// The format that this program supports.
        known: u32,
    },
    /// An option is invalid.
    #[error("log option {option}: {reason}")]
    Option {
        option: &'static str,
        /// Why it is invalid.
        reason: String,
    },
    /// The description of a replica does not fit into a segment.
    #[error("the description of a replica has {bytes} bytes and does not fit into a segment of the log")]
    TooLong {
        /// The length of the description.
        bytes: usize,
    },
    /// The replica's id was used on this node before. Ids are never reused.
    #[error("replica id {0} was used on this node before")]
    ReusedId(ReplicaId),
    /// The log has failed or was closed. The node must stop.
    #[error("the log accepts no more writes: {0}")]
    Failed(String),
}

impl WalError {
    fn io(action: &'static str, path: &Path, source: io::Error) -> WalError {
        WalError::Io { action, path: path.to_path_buf(), source }
    }

    fn damaged(file: &Path, offset: u64, reason: &str) -> WalError {
        WalError::Damaged { file: file.to_path_buf(), offset, reason: reason.to_string() }
    }

    fn version(file: &Path, found: u32) -> WalError {
        WalError::Version { file: file.to_path_buf(), found, known: u32::from(record::FORMAT) }
    }
}

/// A replica in the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggedReplica {
    pub id: ReplicaId,
    /// The description given at its creation; empty if it was removed.
    pub description: Bytes,
    /// Whether it was removed.
    pub removed: bool,
}

/// The content of a log that was not opened for writing.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Inspected {
    pub segments: usize,
    /// Whether the last write is incomplete. It was never acknowledged, and the next start discards it.
    pub has_incomplete_write: bool,
    /// All replicas by id, with the state of their logs.
    pub replicas: Vec<(LoggedReplica, LogState)>,
}

/// Checks the log in `dir` like [`Wal::open`], but changes nothing. `progress` receives the number of bytes
/// read. Blocks on the disk. No other process may write to the log meanwhile.
pub fn inspect(
    files: Arc<dyn Files>,
    dir: &Path,
    progress: &mut dyn FnMut(u64),
) -> Result<Inspected, WalError> {
    let found = open::inspect(files, dir, progress)?;
    let replicas = found.recovered.replicas.into_iter();
    let replicas = replicas.filter_map(|(id, index)| {
        let replica = Replica::recovered(id, index);
        let state = replica.state().now;
        Some((replica.logged()?, state))
    });
    Ok(Inspected {
        segments: found.segments,
        has_incomplete_write: found.incomplete,
        replicas: replicas.collect(),
    })
}

/// The log of a node. Clones refer to the same log.
#[derive(Clone)]
pub struct Wal {
    queue: Arc<WriterQueue>,
}

/// The queue of the writer. The writer stops when the last handle is dropped.
struct WriterQueue {
    shared: Arc<Shared>,
    queue: mpsc::Sender<Queued>,
}

/// State shared by the users of the log and its writer. No lock is held during a file operation.
struct Shared {
    options: Options,
    dir: PathBuf,
    payload_permits: Arc<Semaphore>,
    replicas: RwLock<BTreeMap<ReplicaId, Arc<Replica>>>,
    segments: RwLock<BTreeMap<u64, Arc<dyn File>>>,
    spares: SpareCount,
    syncs: Mutex<Syncs>,
    /// Why the log has ended. Set after all waiting writes have completed.
    end: watch::Sender<Option<Arc<str>>>,
}

#[derive(Default)]
struct Syncs {
    count: u64,
    last: Duration,
    began: Option<Instant>,
    ended: Option<Instant>,
}

/// Statistics about syncs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SyncStats {
    /// Number of writes synced since the start.
    pub count: u64,
    /// Duration of the last write and its sync.
    pub last: Duration,
    /// Time since the end of that sync.
    pub since_last: Duration,
    /// Duration of the write in progress so far.
    pub under_way: Option<Duration>,
}

/// A write in the queue.
struct Queued {
    replica: Option<Arc<Replica>>,
    /// Its number among the replica's writes, which complete in this order.
    number: u64,
    work: Work,
    completion: Completion,
    /// Released when the write is complete.
    permit: Option<OwnedSemaphorePermit>,
}

enum Work {
    /// Consecutive entries. They may need several records.
    Append(Vec<LogEntry>),
    Record(Record),
    /// Writes nothing. Completes after everything before it.
    Fence,
    /// Copies live data out of the oldest segment and releases the segment.
    Release,
    /// Stops the writer.
    Stop,
}

/// Calls its function exactly once, with an error if it is dropped.
struct Completion(Option<Done>);

impl Completion {
    fn ignored() -> Completion {
        Completion(None)
    }

    /// Drops the function without calling it.
    fn forget(mut self) {
        self.0 = None;
    }

    /// A completion, and a future that waits for it.
    fn awaited() -> (Completion, impl Future<Output = io::Result<()>> + Send) {
        let (sender, receiver) = oneshot::channel();
        let done = Box::new(move |result| {
            // The caller may have been cancelled.
            let _ = sender.send(result);
        });
        let wait = async move {
            let answered = receiver.await;
            answered.unwrap_or_else(|_| Err(closed_error("the writer has stopped")))
        };
        (Completion(Some(done)), wait)
    }

    fn complete(mut self, result: io::Result<()>) {
        if let Some(done) = self.0.take() {
            done(result);
        }
    }
}

impl Drop for Completion {
    fn drop(&mut self) {
        if let Some(done) = self.0.take() {
            done(Err(closed_error("the writer has stopped")));
        }
    }
}

/// Permission to queue one write. Queuing it neither waits nor fails.
struct QueuePermit {
    slot: mpsc::OwnedPermit<Queued>,
    bytes: OwnedSemaphorePermit,
}

impl QueuePermit {
    fn send(self, replica: Option<Arc<Replica>>, number: u64, work: Work, completion: Completion) {
        self.slot.send(Queued { replica, number, work, completion, permit: Some(self.bytes) });
    }
}

impl WriterQueue {
    /// Waits until a write with this payload can be queued. Cancel-safe: nothing has been queued yet.
    async fn reserve(&self, payload_bytes: usize) -> io::Result<QueuePermit> {
        let shared = &self.shared;
        let most = shared.options.queue_bytes;
        let bytes = u32::try_from(payload_bytes).unwrap_or(most).clamp(1, most);
        let bytes = shared.payload_permits.clone().acquire_many_owned(bytes).await;
        let bytes = bytes.map_err(|_| shared.ended())?;
        let slot = self.queue.clone().reserve_owned().await;
        let slot = slot.map_err(|_| shared.ended())?;
        if shared.end.borrow().is_some() {
            return Err(shared.ended());
        }
        Ok(QueuePermit { slot, bytes })
    }
}

impl Shared {
    /// Waits until the log has ended and all queued writes have completed. Returns the reason.
    async fn wait_for_end(&self) -> String {
        let mut end = self.end.subscribe();
        let ended = end.wait_for(Option::is_some).await;
        let reason = ended.ok().and_then(|reason| reason.clone());
        reason.map_or("closed".to_string(), |reason| reason.to_string())
    }

    /// Longest entry or description, in payload bytes, so that a record with it fits into a segment.
    fn payload_bytes_max(&self) -> u64 {
        let around = ENTRIES_BYTES + ENTRY_BYTES + WRITE_START_BYTES + END_BYTES;
        self.options.segment_bytes - HEADER_BYTES - around as u64 - STATE_OVERHEAD_BYTES
    }

    fn ended(&self) -> io::Error {
        let reason = self.end.borrow().clone();
        closed_error(reason.as_deref().unwrap_or("the log is closing"))
    }

    fn replicas(&self) -> RwLockReadGuard<'_, BTreeMap<ReplicaId, Arc<Replica>>> {
        self.replicas.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn replicas_mut(&self) -> RwLockWriteGuard<'_, BTreeMap<ReplicaId, Arc<Replica>>> {
        self.replicas.write().unwrap_or_else(PoisonError::into_inner)
    }

    fn segment(&self, sequence: u64) -> Option<Arc<dyn File>> {
        let segments = self.segments.read();
        let segments = segments.unwrap_or_else(PoisonError::into_inner);
        segments.get(&sequence).cloned()
    }

    fn last_segment(&self) -> Option<(u64, Arc<dyn File>)> {
        let segments = self.segments.read();
        let segments = segments.unwrap_or_else(PoisonError::into_inner);
        let (sequence, file) = segments.last_key_value()?;
        Some((*sequence, file.clone()))
    }

    fn first_segment(&self) -> u64 {
        let segments = self.segments.read();
        let segments = segments.unwrap_or_else(PoisonError::into_inner);
        segments.keys().next().copied().unwrap_or(0)
    }

    fn take_segments_below(&self, oldest: u64) -> Vec<u64> {
        let mut segments = self.segments_mut();
        let kept = segments.split_off(&oldest);
        std::mem::replace(&mut *segments, kept).into_keys().collect()
    }

    /// The replica with this id, or the one with the next higher id.
    fn replica_from(&self, id: ReplicaId) -> Option<Arc<Replica>> {
        let replicas = self.replicas();
        let (_, replica) = replicas.range(id..).next()?;
        Some(replica.clone())
    }

    fn segments_mut(&self) -> RwLockWriteGuard<'_, BTreeMap<u64, Arc<dyn File>>> {
        self.segments.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Upper limit for the state in a copied record, besides the description.
const STATE_OVERHEAD_BYTES: u64 = 64;

fn closed_error(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, WalError::Failed(reason.to_string()))
}

impl Wal {
    /// Opens the log in `dir` or creates one. Reads the whole log, discards an incomplete last write, and
    /// begins a new segment. Blocks on the disk. No other process may use the directory.
    pub fn open(files: Arc<dyn Files>, dir: &Path, options: Options) -> Result<(Wal, Writer), WalError> {
        check(&options)?;
        let opened = open::open(files, dir, &options)?;
        let (queue, arrivals) = mpsc::channel(WRITES_WAITING_MAX);
        let replicas = opened.recovered.replicas.into_iter();
        let replicas = replicas.map(|(id, index)| (id, Arc::new(Replica::recovered(id, index))));
        let shared = Arc::new(Shared {
            dir: dir.to_path_buf(),
            payload_permits: Arc::new(Semaphore::new(options.queue_bytes as usize)),
            options,
            replicas: RwLock::new(replicas.collect()),
            segments: RwLock::new(opened.segments),
            spares: opened.spares.count(),
            syncs: Mutex::default(),
            end: watch::Sender::new(None),
        });
        let writer = Writer::new(shared.clone(), arrivals, opened.spares, opened.recovered.live);
        let queue = Arc::new(WriterQueue { shared, queue });
        Ok((Wal { queue }, writer))
    }

    /// Whether `dir` contains a log. True once a log was opened there, even if nothing was written. Blocks.
    pub fn exists(files: &dyn Files, dir: &Path) -> Result<bool, WalError> {
        open::exists(files, dir)
    }

    /// Begins to read the log in `dir` into memory, if there is one, so that [`Wal::open`] takes less time. Blocks.
    pub fn read_ahead(files: &dyn Files, dir: &Path) {
        open::read_ahead(files, dir);
    }

    /// Whether the log could begin another segment, if the disk has this much free space.
    pub fn can_grow(&self, free_bytes: u64) -> bool {
        let shared = &self.queue.shared;
        free_bytes >= shared.options.segment_bytes || !shared.spares.is_zero()
    }

    /// All replicas that were ever created or removed on this node, by id.
    pub fn replicas(&self) -> Vec<LoggedReplica> {
        let replicas = self.queue.shared.replicas();
        replicas.values().filter_map(|it| it.logged()).collect()
    }

    /// Whether this replica was removed.
    pub fn is_removed(&self, id: ReplicaId) -> bool {
        let replicas = self.queue.shared.replicas();
        replicas.get(&id).is_some_and(|it| it.is_removed())
    }

    /// The log of a replica that was created and not removed.
    pub fn log(&self, id: ReplicaId) -> Option<ReplicaLog> {
        let replica = self.queue.shared.replicas().get(&id).cloned()?;
        let alive = replica.is_alive();
        alive.then(|| ReplicaLog::new(replica, self.queue.clone()))
    }

    /// Creates the log of a replica and stores `about`, its description. Durable on return. Fails if the id
    /// was ever used on this node. If the call is dropped, the log may have been created.
    pub async fn create_log(&self, id: ReplicaId, about: Bytes) -> Result<ReplicaLog, WalError> {
        let fits = about.len() as u64 <= self.queue.shared.payload_bytes_max();
        if !fits {
            return Err(WalError::TooLong { bytes: about.len() });
        }
        let permit = self.queue.reserve(about.len()).await.map_err(failed)?;
        let replica = Arc::new(Replica::new(id));
        {
            let mut replicas = self.queue.shared.replicas_mut();
            if replicas.contains_key(&id) {
                return Err(WalError::ReusedId(id));
            }
            replicas.insert(id, replica.clone());
        }
        let work = Work::Record(Record::Created(about));
        let created = replica.submit_and_wait(permit, |_| Ok(work)).await;
        created.map_err(failed)?;
        Ok(ReplicaLog::new(replica, self.queue.clone()))
    }

    /// Removes a replica's log permanently. Durable on return. Removing it again has no effect. An unknown id
    /// is recorded as removed too. If the call is dropped, the log may have been removed.
    pub async fn remove_log(&self, id: ReplicaId) -> Result<(), WalError> {
        let permit = self.queue.reserve(0).await.map_err(failed)?;
        let new = || Arc::new(Replica::new(id));
        let replica = self.queue.shared.replicas_mut().entry(id).or_insert_with(new).clone();
        let removed = replica.submit_and_wait(permit, |state| {
            state.end();
            Ok(Work::Record(Record::Removed))
        });
        removed.await.map_err(failed)
    }

    /// Copies live data out of the oldest segment and releases the segment now, instead of when the log has
    /// grown. Complete on return.
    pub async fn release(&self) -> Result<(), WalError> {
        let permit = self.queue.reserve(0).await.map_err(failed)?;
        let (completion, done) = Completion::awaited();
        permit.send(None, 0, Work::Release, completion);
        done.await.map_err(failed)
    }

    /// Waits until the log has failed or was closed, and returns the reason. The node must stop then.
    /// Cancel-safe.
    pub async fn failed(&self) -> String {
        self.queue.shared.wait_for_end().await
    }

    /// Statistics about syncs. Does not wait for the disk.
    pub fn syncs(&self) -> SyncStats {
        let syncs = self.queue.shared.syncs.locked();
        SyncStats {
            count: syncs.count,
            last: syncs.last,
            since_last: syncs.ended.map_or(Duration::MAX, |ended| ended.elapsed()),
            under_way: syncs.began.map(|began| began.elapsed()),
        }
    }

    /// Number of segments in use. Each occupies its full length on the disk.
    pub fn segments(&self) -> usize {
        let segments = self.queue.shared.segments.read();
        segments.unwrap_or_else(PoisonError::into_inner).len()
    }
}

fn failed(error: io::Error) -> WalError {
    WalError::Failed(error.to_string())
}

fn check(options: &Options) -> Result<(), WalError> {
    let refuse = |option, reason: String| Err(WalError::Option { option, reason });
    let lengths = SEGMENT_BYTES_MIN..=SEGMENT_BYTES_MAX;
    if !lengths.contains(&options.segment_bytes) {
        let (shortest, longest) = lengths.into_inner();
        let reason = format!("{} must be from {shortest} to {longest}", options.segment_bytes);
        return refuse("segment_bytes", reason);
    }
    if options.queue_bytes == 0 {
        return refuse("queue_bytes", "must be greater than 0".to_string());
    }
    Ok(())
}
