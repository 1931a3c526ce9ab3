//! Creates, opens and destroys replicas on the node's stores.
//!
//! The log gets a **creation record** of a replica before anything else of it. The record contains what the
//! replica begins with, so its first row in the engine can be written again after a crash. The record is
//! permanent: an id is created at most once on a node.
//!
//! A replica created by a **split** gets its first row from its parent, in the batch that shrinks the parent,
//! and its creation record after that. If a crash takes the row but not the record, the parent writes the row
//! again: its log still has the split, since the log is compacted only up to a flushed position, and the
//! record proves that the split is committed.
//!
//! A replica **added to an existing group** begins empty. A replica that has left its group is **destroyed**:
//! its row is deleted, the engine is flushed, and then the log records the removal permanently. After a crash
//! in between, the next start completes this.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use quorate_api::error::Error;
use quorate_api::wire::request::Channel;
use quorate_base::env::disk_reads::DiskReads;
use quorate_base::env::tasks::{TaskSet, offload, spawn_on};
use quorate_base::env::throttle::SnapshotThrottle;
use quorate_base::injected::is_injected;
use quorate_base::types::log::{Acknowledgement, Vote};
use quorate_base::types::shard::{ShardDescriptor, SplitOrigin};
use quorate_base::types::{GroupId, KeyRange, Position, ReplicaId};
use quorate_storage::engine::{Engine, EngineError};
use quorate_storage::machine::{Applied, MachineError, StateMachine};
use quorate_storage::shard;
use quorate_storage::shard::{
    OtherReplicas, Quarantined, Seed, ShardMachine, ShardReader, Slots, quarantine,
};
use quorate_storage::wal::{ReplicaLog, Wal, WalError};

use crate::node::replicas::cluster_clock::ClusterClock;
use crate::node::replicas::origin::{INITIAL_POSITION, Origin, OriginError};
use crate::node::replicas::registry::Registry;
use crate::node::replicas::replica::Replica;
use crate::placement::machine::PlacementMachine;
use crate::placement::{PlacementReader, machine as placement};
use crate::raft;
use crate::raft::{DescriptorSource, Fail, Flush, Group, Leadership, LocalReplicas, Opening, ReadQuestions};

/// Why a replica cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The log.
    #[error("use the log: {0}")]
    Wal(#[from] WalError),
    /// The stored state cannot be read.
    #[error("open a replica: {0}")]
    ReplicaMachine(#[from] MachineError),
    #[error("flush the engine: {0}")]
    Engine(#[from] EngineError),
    /// The group cannot be started.
    #[error("open a group: {0}")]
    Group(#[from] Error),
    /// The log of the replica could not be written.
    #[error("log {what}: {error}")]
    Log {
        /// The operation.
        what: &'static str,
        /// The cause.
        error: std::io::Error,
    },
    /// The engine has lost data that the log no longer has.
    #[error(
        "the engine has applied entries of {replica} only up to {applied}, but the log is compacted up to \
         {purged}: engine data was lost. Replace this node: move the data directory away and start it with \
         --join"
    )]
    EngineLost {
        replica: ReplicaId,
        /// The last applied entry.
        applied: u64,
        /// The last entry removed from the log.
        purged: u64,
    },
    /// The engine has lost a replica, and no parent can write its first row again.
    #[error(
        "the engine does not have {replica}, which a split has created here: engine data was lost. Replace \
         this node: move the data directory away and start it with --join"
    )]
    ChildLost { replica: ReplicaId },
    /// The creation record of a replica cannot be read.
    #[error(transparent)]
    Origin(#[from] OriginError),
}

/// The stores of a node and its open replicas. Clones share them.
#[derive(Clone)]
pub struct ReplicaStores {
    /// The log.
    pub wal: Wal,
    pub engine: Arc<dyn Engine>,
    /// The slots of the engine, in which the replicas' keys are.
    pub slots: Arc<Slots>,
    /// The open replicas.
    pub registry: Arc<Registry>,
}

impl ReplicaStores {
    /// The stored state of a shard's replica; `None` without a row. Blocks.
    pub fn shard(&self, replica: ReplicaId) -> Result<Option<ShardMachine>, MachineError> {
        let (engine, slots) = (Arc::clone(&self.engine), Arc::clone(&self.slots));
        ShardMachine::open(engine, slots, replica, Arc::new(self.clone()))
    }
}

impl OtherReplicas for ReplicaStores {
    /// Also true while a replica is being destroyed, so that it is not created again before the log records
    /// its removal. An engine that fails here also fails the calling batch.
    fn has_ended(&self, replica: ReplicaId) -> bool {
        let is_ending = || shard::is_ending(self.engine.as_ref(), replica).unwrap_or(false);
        self.wal.is_removed(replica) || is_ending()
    }

    fn is_stopped(&self, replica: ReplicaId) -> bool {
        self.registry.is_stopped(replica)
    }
}

/// Everything needed to open a replica. Clones share it.
#[derive(Clone)]
pub struct Opener {
    pub stores: ReplicaStores,
    /// What replicas have acknowledged before the start of the node. A restored disk can lack some of them, which a split or a
    /// leader creates again later.
    pub acknowledged: Arc<BTreeMap<ReplicaId, Acknowledgement>>,
    /// Connections to other nodes.
    pub channel: Arc<dyn Channel>,
    /// The clock for timestamps.
    pub clock: ClusterClock,
    /// Flushes the engine.
    pub flush: Flush,
    /// Ends the process.
    pub fail: Fail,
    /// Access of a replica to the others on this node.
    pub local_replicas: Arc<dyn LocalReplicas>,
    /// The limit for sending snapshots.
    pub snapshot_throttle: Arc<SnapshotThrottle>,
    /// Apply the entries of all groups.
    pub apply_threads: Arc<raft::ApplyThreads>,
    /// For the gets of all replicas.
    pub disk_reads: DiskReads,
    /// For the steps of the catch-ups of all replicas.
    pub catch_up_turns: Arc<Semaphore>,
    /// Sends the questions of the readers of all groups.
    pub questions: ReadQuestions,
    /// The options of all groups.
    pub raft: raft::Options,
    /// The runtime for the groups' tasks, which never block.
    pub consensus: Handle,
}

/// A replica that is ready to start.
pub struct ReadyReplica {
    pub replica: ReplicaId,
    log: ReplicaLog,
    machine: ReplicaMachine,
}

/// The state machine of a replica.
pub enum ReplicaMachine {
    Placement(PlacementMachine),
    Shard(ShardMachine),
}

enum Reader {
    Placement(PlacementReader),
    Shard(ShardReader),
}

impl Reader {
    fn is_quarantined(&self) -> bool {
        match self {
            Reader::Placement(reader) => reader.is_quarantined(),
            Reader::Shard(reader) => reader.is_quarantined(),
        }
    }
}

impl ReplicaMachine {
    fn as_state_machine(&self) -> &dyn StateMachine {
        match self {
            ReplicaMachine::Placement(machine) => machine,
            ReplicaMachine::Shard(machine) => machine,
        }
    }
}

impl Opener {
    /// Completes destructions that a crash has interrupted: flushes the engine, then records the removals in
    /// the log. Called before any replica is opened.
    pub async fn finish_destructions(&self) -> Result<(), OpenError> {
        let engine = Arc::clone(&self.stores.engine);
        let destroyed = offload(move || shard::destroyed(engine.as_ref())).await?;
        if destroyed.is_empty() {
            return Ok(());
        }
        let engine = Arc::clone(&self.stores.engine);
        offload(move || engine.flush()).await?;
        for replica in destroyed {
            self.record_removal(replica).await?;
        }
        Ok(())
    }

    /// Removes all data of a replica whose tasks and group have ended. Only the record of its removal stays
    /// in the log.
    pub async fn destroy(&self, group: GroupId, replica: ReplicaId) -> Result<(), OpenError> {
        let (engine, slots) = (Arc::clone(&self.stores.engine), Arc::clone(&self.stores.slots));
        let destroy = move || match group {
            GroupId::Placement => placement::destroy(engine.as_ref(), replica),
            GroupId::Shard(_) => shard::destroy(&engine, &slots, replica),
        };
        offload(destroy).await?;
        self.record_removals(&[replica]).await
    }

    /// Records the removal of these replicas in the log, after flushing the deletion of their rows.
    pub async fn record_removals(&self, replicas: &[ReplicaId]) -> Result<(), OpenError> {
        (self.flush)().await;
        for replica in replicas {
            self.record_removal(*replica).await?;
        }
        Ok(())
    }

    /// The engine must be flushed before: without its log, the replica could not be restored from an older
    /// state of the engine.
    async fn record_removal(&self, replica: ReplicaId) -> Result<(), OpenError> {
        self.stores.wal.remove_log(replica).await?;
        let engine = Arc::clone(&self.stores.engine);
        offload(move || shard::forget(engine.as_ref(), replica)).await?;
        Ok(())
    }

    /// A replica, open or not, whose row overlaps the range.
    pub async fn holder(&self, range: &KeyRange) -> Result<Option<ReplicaId>, OpenError> {
        let (engine, range) = (Arc::clone(&self.stores.engine), range.clone());
        Ok(offload(move || shard::holder(engine.as_ref(), &range)).await?)
    }

    /// Creates an empty replica of an existing group. The caller has checked that no other replica on this
    /// node has keys of its range, and that its id was not removed.
    pub async fn create_empty(
        &self,
        replica: ReplicaId,
        descriptor: ShardDescriptor,
    ) -> Result<ReadyReplica, OpenError> {
        // The keys became free through a split, a snapshot or a destroyed replica. Flush that before the
        // creation record is synced. Otherwise two replicas could hold the same keys after a power failure.
        (self.flush)().await;
        let log = match self.stores.wal.log(replica) {
            Some(log) => log,
            None => {
                let descriptor = descriptor.clone();
                let creation = Origin::Empty { descriptor }.encode();
                self.stores.wal.create_log(replica, creation).await?
            }
        };
        let opener = self.clone();
        let machine = offload(move || {
            shard::empty(&opener.stores.engine, &opener.stores.slots, replica, descriptor)?;
            opener.stores.shard(replica)
        });
        let machine = machine.await?.expect("the row was written just now");
        self.ready(replica, log, ReplicaMachine::Shard(machine)).await
    }

    /// Creates a replica of the existing placement group. It is empty, unless a takeover has written its row. The caller has
    /// checked that there is no other one on this node, and that the id was not removed.
    pub async fn create_empty_placement(&self, replica: ReplicaId) -> Result<ReadyReplica, OpenError> {
        let creation = Origin::EmptyPlacement;
        if self.stores.wal.log(replica).is_none() {
            self.stores.wal.create_log(replica, creation.encode()).await?;
        }
        let ready = self.open_created(replica, creation).await?;
        Ok(ready.expect("the log exists, and opening writes a missing row of placement"))
    }

    /// Opens a replica that has a creation record. Writes its first row if a crash came before that. Returns
    /// `None` if another component has to write the row: the parent of a split, or the manager for an empty
    /// replica.
    pub async fn open_created(
        &self,
        replica: ReplicaId,
        origin: Origin,
    ) -> Result<Option<ReadyReplica>, OpenError> {
        let Some(log) = self.stores.wal.log(replica) else {
            return Ok(None);
        };
        let opener = self.clone();
        let machine = offload(move || opener.machine(replica, origin)).await?;
        match machine {
            Some(machine) => self.ready(replica, log, machine).await.map(Some),
            None => Ok(None),
        }
    }

    /// Opens a replica that a split has created. Returns `None` if it has no such row, is open already, or
    /// was removed.
    pub async fn open_child(&self, replica: ReplicaId) -> Result<Option<ReadyReplica>, OpenError> {
        let is_over = self.stores.registry.is_retired(replica) || self.stores.wal.is_removed(replica);
        if self.stores.registry.is_open(replica) || is_over {
            return Ok(None);
        }
        let opener = self.clone();
        let Some(machine) = offload(move || opener.stores.shard(replica)).await? else {
            return Ok(None);
        };
        let Some(split_origin) = machine.reader().row().split_origin else {
            return Ok(None);
        };
        // Check this before the log: a power failure may have taken the child's quarantine mark and left its
        // creation record.
        let (opener, reader, parent) = (self.clone(), machine.reader(), split_origin);
        offload(move || opener.quarantine_with_parent(replica, &reader, &parent)).await?;
        let log = match self.stores.wal.log(replica) {
            Some(log) => {
                // The replica may have been created empty, so its creation record does not prove that the
                // split is committed. Flush its row before it does anything.
                (self.flush)().await;
                log
            }
            None => {
                let creation = Origin::Split(split_origin).encode();
                self.stores.wal.create_log(replica, creation).await?
            }
        };
        let ready = self.ready(replica, log, ReplicaMachine::Shard(machine)).await?;
        Ok(Some(ready))
    }

    /// A child has the same damage as its parent, so a child of a quarantined parent is quarantined before it
    /// serves anything. Blocks.
    fn quarantine_with_parent(
        &self,
        child: ReplicaId,
        reader: &ShardReader,
        split_origin: &SplitOrigin,
    ) -> Result<(), MachineError> {
        if !quarantine::is_marked(self.stores.engine.as_ref(), split_origin.replica)? {
            return Ok(());
        }
        reader.quarantine();
        let quarantined = Quarantined { replica: child, shard: reader.row().descriptor.id };
        quarantine::mark(self.stores.engine.as_ref(), quarantined)
    }

    /// Starts a replica with its tasks in `tasks`. `committed` is a position of its log that is known to be
    /// committed. After an error nothing of the replica runs.
    pub async fn start(
        &self,
        ready: ReadyReplica,
        committed: Option<Position>,
        tasks: &mut TaskSet,
    ) -> Result<(), OpenError> {
        // A replica started earlier may have absorbed this one.
        let Some(_opening) = self.stores.registry.begin_opening(ready.replica) else {
            return Ok(());
        };
        let (id, machine, reader): (_, Box<dyn StateMachine>, _) = match ready.machine {
            ReplicaMachine::Placement(machine) => {
                let reader = Reader::Placement(machine.reader());
                (GroupId::Placement, Box::new(machine), reader)
            }
            ReplicaMachine::Shard(machine) => {
                let reader = machine.reader();
                let id = GroupId::Shard(reader.row().descriptor.id);
                (id, Box::new(machine), Reader::Shard(reader))
            }
        };
        if let Some(acknowledged) = self.acknowledged.get(&ready.replica)
            && !is_injected("start-forgets-acknowledged")
        {
            let applied = machine.applied().position;
            raft::check_acknowledged(id, &ready.log, applied, *acknowledged).await?;
        }

        let opening = Opening {
            group: id,
            replica: ready.replica,
            log: ready.log,
            machine,
            committed,
            channel: Arc::clone(&self.channel),
            flush: Arc::clone(&self.flush),
            fail: Arc::clone(&self.fail),
            local_replicas: Arc::clone(&self.local_replicas),
            descriptor_source: descriptor_source(&reader),
            refuses_leadership: reader.is_quarantined(),
            snapshot_throttle: Arc::clone(&self.snapshot_throttle),
            apply_threads: Arc::clone(&self.apply_threads),
            questions: self.questions.clone(),
            options: self.raft.clone(),
        };
        let opened = spawn_on(&self.consensus, Group::open(opening)).await;
        let group = opened.map_err(|error| Error::Internal(format!("open {id}: {error}")))??;
        match reader {
            Reader::Placement(reader) => {
                self.stores.registry.add_placement(group, reader);
                Ok(())
            }
            Reader::Shard(reader) => self.start_shard(group, reader, tasks).await,
        }
    }

    /// The child of a shard that this node leads starts an election at once.
    async fn start_shard(
        &self,
        group: Group,
        reader: ShardReader,
        tasks: &mut TaskSet,
    ) -> Result<(), OpenError> {
        let row = reader.row();
        let (clock, channel) = (self.clock.clone(), Arc::clone(&self.channel));
        let turns = Arc::clone(&self.catch_up_turns);
        let replica =
            Replica::start(group.clone(), reader, clock, channel, self.disk_reads.clone(), turns, tasks);
        if let Some(split_origin) = &row.split_origin
            && let Ok(parent) = self.stores.registry.shard(split_origin.parent)
        {
            replica.inherit_readers(&parent);
        }

        self.stores.registry.add_shard(row.descriptor.id, replica);
        match &row.split_origin {
            Some(split_origin) if self.leads(split_origin) => Ok(group.elect().await?),
            Some(_) | None => Ok(()),
        }
    }

    /// Whether this node leads the parent of a split.
    fn leads(&self, split_origin: &SplitOrigin) -> bool {
        let parent = self.stores.registry.shard(split_origin.parent);
        parent.is_ok_and(|parent| {
            let leadership = parent.group().leadership();
            let leads = matches!(*leadership.borrow(), Leadership::Leading { .. });
            leads
        })
    }

    async fn ready(
        &self,
        replica: ReplicaId,
        log: ReplicaLog,
        machine: ReplicaMachine,
    ) -> Result<ReadyReplica, OpenError> {
        check_log_reaches_engine(&log, &machine)?;
        purge_below_snapshot(&log, &machine).await?;
        if let Some(applied) = machine.as_state_machine().applied().position {
            vote_in_initial_term(&log, applied.term).await?;
        }
        Ok(ReadyReplica { replica, log, machine })
    }

    /// Blocks.
    fn machine(&self, replica: ReplicaId, origin: Origin) -> Result<Option<ReplicaMachine>, MachineError> {
        let begins = |membership| Applied {
            position: Some(INITIAL_POSITION),
            membership_position: Some(INITIAL_POSITION),
            membership,
        };
        match origin {
            Origin::Placement { state, members } => {
                placement::seed(self.stores.engine.as_ref(), replica, state, begins(members))?;
                let machine = PlacementMachine::open(Arc::clone(&self.stores.engine), replica)?;
                Ok(machine.map(ReplicaMachine::Placement))
            }
            Origin::Shard { descriptor, members } => {
                // The default retention must be the same on every node, or the replicas would diverge.
                let seed = Seed::new(descriptor, begins(members));
                shard::seed(&self.stores.engine, &self.stores.slots, replica, seed)?;
                Ok(self.stores.shard(replica)?.map(ReplicaMachine::Shard))
            }
            Origin::EmptyPlacement => {
                placement::empty(self.stores.engine.as_ref(), replica)?;
                let machine = PlacementMachine::open(Arc::clone(&self.stores.engine), replica)?;
                Ok(machine.map(ReplicaMachine::Placement))
            }
            Origin::Split(_) | Origin::Empty { .. } => {
                Ok(self.stores.shard(replica)?.map(ReplicaMachine::Shard))
            }
        }
    }
}

fn descriptor_source(reader: &Reader) -> DescriptorSource {
    match reader {
        Reader::Placement(_) => Arc::new(|| None),
        Reader::Shard(reader) => {
            let reader = reader.clone();
            Arc::new(move || Some(reader.descriptor()))
        }
    }
}

/// The log must continue where the engine ends. Entries missing in between were never applied here.
fn check_log_reaches_engine(log: &ReplicaLog, machine: &ReplicaMachine) -> Result<(), OpenError> {
    let applied = machine.as_state_machine().applied().position;
    let applied = applied.map_or(0, |at| at.index);
    let purged = log.state().purged.map_or(0, |purged| purged.index);
    match purged <= applied {
        true => Ok(()),
        false => Err(OpenError::EngineLost { replica: log.id(), applied, purged }),
    }
}

/// A crash after the installation of a snapshot and before the log compaction leaves old entries. New entries
/// would not follow them.
async fn purge_below_snapshot(log: &ReplicaLog, machine: &ReplicaMachine) -> Result<(), OpenError> {
    let applied = machine.as_state_machine().applied().position;
    let ends = log.state().last.map(|last| last.index);
    match applied {
        Some(applied) if ends.is_some_and(|ends| ends < applied.index) => {
            let purged = log.purge(applied).await;
            purged.map_err(|error| OpenError::Log { what: "the compaction after a snapshot", error })
        }
        Some(_) | None => Ok(()),
    }
}

/// The first replicas of a group begin in the term of their state. Without a saved vote a replica could vote again in that term. An
/// existing vote stays.
async fn vote_in_initial_term(log: &ReplicaLog, term: u64) -> Result<(), OpenError> {
    if log.state().vote.is_some() {
        return Ok(());
    }
    let vote = Vote { term, replica: log.id(), committed: false };
    let saved = log.save_vote(vote).await;
    saved.map_err(|error| OpenError::Log { what: "the first vote", error })
}

#[cfg(test)]
pub(in crate::node) mod tests;
