//! The interface between Raft and the replicated state. Pure.
//!
//! Raft replicates opaque commands and passes them on in order. A [`StateMachine`] applies them to the
//! engine. There are two implementations: shards and placement. This interface keeps the generics of openraft
//! out of both.

pub mod membership;

use std::any::Any;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;

use quorate_base::env::disk_reads::EarlyReads;
use quorate_base::types::log::LogEntry;
use quorate_base::types::{Position, ReplicaId, ShardId};

use crate::engine::EngineError;

pub use membership::Membership;

/// Finds the reads with which applying these entries would wait for a slow disk. It does not block.
pub type FindEarlyReads = Box<dyn Fn(&[LogEntry]) -> EarlyReads + Send + Sync>;

/// A failure of the engine or damaged stored data. It stops the replica: unlike a result, it does not occur
/// on the other replicas, which may have applied the entry.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    #[error("{0}")]
    Failed(String),
    /// The engine continues to work. While a snapshot is received, this ends only the snapshot.
    #[error("{}", EngineError::NoSpace)]
    NoSpace,
}

/// How far a replica has applied its log. Stored in the same batch as the data.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Applied {
    /// Position of the last applied entry.
    pub position: Option<Position>,
    /// Position of the last membership entry.
    pub membership_position: Option<Position>,
    /// The last [`Membership`], encoded; empty if there was none.
    pub membership: Bytes,
}

/// The state of one replica. One task owns it; readers have handles of their own. All functions may block on
/// the engine.
pub trait StateMachine: Send + 'static {
    /// How far the log has been applied.
    fn applied(&self) -> Applied;

    /// Applies committed entries in order and returns one result for each. Writes them in any number of
    /// batches, each with its position. The results depend on the state and the entries only.
    ///
    /// If there are fewer results than entries, the remaining entries were not applied.
    /// [`StateMachine::take_prerequisite`] returns what must be done before they are passed again.
    fn apply(&mut self, entries: &[LogEntry]) -> Result<Vec<Bytes>, MachineError>;

    /// Lets the owner read many keys at once before [`StateMachine::apply`] reads them one by one.
    fn early_reads(&self) -> FindEarlyReads {
        Box::new(|_| EarlyReads::default())
    }

    /// Why the last call of [`StateMachine::apply`] did not apply all entries.
    fn take_prerequisite(&mut self) -> Option<Prerequisite>;

    /// Replicas on this node that were created by splits since the last call. Their rows are in the engine,
    /// but not flushed yet.
    fn take_created(&mut self) -> Vec<ReplicaId>;

    /// Replicas on this node that ended since the last call. Their rows have been removed from the engine,
    /// which is not flushed yet. Record their removal in the log only after a flush.
    fn take_removed(&mut self) -> Vec<ReplicaId>;

    /// A snapshot of the current state. It can be read while further entries are applied.
    fn snapshot(&self) -> Result<Box<dyn SnapshotSource>, MachineError>;

    /// Removes a batch of versions that no reader can request any more. True if there may be more. The owner
    /// calls it between entries.
    fn collect(&mut self) -> Result<bool, MachineError>;

    /// The state has entries that the group has replaced. The replica stops serving it, and is rebuilt.
    fn quarantine_diverged(&mut self) -> Result<(), MachineError>;

    /// Receives snapshots while the state machine continues.
    fn receiver(&self) -> Box<dyn SnapshotReceiver>;

    /// Replicas on this node that end when a received state is installed. They must be stopped before the
    /// installation.
    fn replicas_replaced_by(&self, received: &Received) -> Result<Vec<ReplicaId>, MachineError>;

    /// Replaces the whole state by a received one, in one small batch.
    fn install(&mut self, applied: Applied, received: Received) -> Result<(), MachineError>;
}

/// What a node must do before an entry can be applied: another group's replica must apply its own log up to a
/// position and then stop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Prerequisite {
    /// The shard of the other replica.
    pub shard: ShardId,
    /// The replica. `None` if this node has none and will not get one; then this replica needs a snapshot.
    pub replica: Option<ReplicaId>,
    /// The position up to which the replica must apply its log.
    pub position: Position,
}

impl fmt::Display for Prerequisite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.replica {
            Some(replica) => write!(f, "{replica} of {} at {}", self.shard, self.position),
            None => write!(f, "a replica of {} at {}", self.shard, self.position),
        }
    }
}

/// A snapshot that is being sent. Dropping it releases the data that it retains.
pub trait SnapshotSource: Send + 'static {
    /// The position of the snapshot.
    fn applied(&self) -> Applied;

    /// How much of the snapshot was read. The total is 0 if it is not known.
    fn share(&self) -> SnapshotShare {
        SnapshotShare::default()
    }

    /// The next chunk, of at most [`SNAPSHOT_CHUNK_BYTES_MAX`] bytes; `None` after the last one.
    fn next(&mut self) -> Result<Option<Bytes>, MachineError>;
}

/// The bytes of keys and values in a snapshot, with their older versions. The total is an estimate.
#[derive(Debug, Clone, Default)]
pub struct SnapshotShare {
    /// Rises while the chunks are read.
    pub read_bytes: Arc<AtomicU64>,
    pub total_bytes: u64,
}

/// Longest chunk of a snapshot. Small chunks do not delay other calls on the connection, or other writes to
/// the engine.
pub const SNAPSHOT_CHUNK_BYTES_MAX: usize = 64 * 1024;

/// Creates storage for incoming snapshots.
pub trait SnapshotReceiver: Send + Sync + 'static {
    fn begin(&self) -> Result<Box<dyn SnapshotSink>, MachineError>;
}

/// A snapshot that is being received. If it is dropped before [`SnapshotSink::finish`], the received data is
/// cleared later, even after a crash.
pub trait SnapshotSink: Send + 'static {
    /// Stores the next chunk after checking its checksum.
    fn chunk(&mut self, chunk: Bytes) -> Result<(), MachineError>;

    /// Checks that the snapshot is complete.
    fn finish(self: Box<Self>) -> Result<Received, MachineError>;
}

/// A complete snapshot that has not been installed yet.
#[derive(Debug)]
pub struct Received {
    /// The slot with the data; `None` if all data is in `state`.
    pub slot: Option<u64>,
    /// The state machine's own data, besides the keys in the slot.
    pub state: Bytes,
    /// Protects the slot from being cleared. The slot is cleared if this is dropped without an installation.
    pub hold: Option<Box<dyn Any + Send>>,
}
