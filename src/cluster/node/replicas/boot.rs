//! Opens a node's stores and all its replicas.
//!
//! The first replicas of a group all begin with the same state at position (1, 1). So no first leader is
//! needed to create the others, and the loss of one node cannot prevent the start.
//!
//! If the node had replicas before and its log does not have them, the log was lost. The node could then vote
//! twice in one term, so it does not start, and the error describes how to replace it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tracing::info;

use quorate_api::wire::request::{Channel, CreateReplica};
use quorate_base::env::clock::Clock;
use quorate_base::env::files::Files;
use quorate_base::env::tasks::{TaskSet, offload, spawn_on};
use quorate_base::env::throttle::SnapshotThrottle;
use quorate_base::injected::is_injected;
use quorate_base::types::log::Acknowledgement;
use quorate_base::types::{NodeId, Position, ReplicaId};
use quorate_storage::engine::{Engine, EngineError};
use quorate_storage::machine::{MachineError, Membership};
use quorate_storage::shard;
use quorate_storage::shard::{ChangeLimits, Slots};
use quorate_storage::wal;
use quorate_storage::wal::{Wal, WalError, Writer};

use crate::node::members::layout::InitialLayout;
use crate::node::replicas::checkpoint::{Checkpointer, Checkpoints, work_off};
use crate::node::replicas::cluster_clock::ClusterClock;
use crate::node::replicas::collector;
use crate::node::replicas::manager::{EVENTS_WAITING_MAX, ReplicaManager, ReplicaManagerHandle};
use crate::node::replicas::merge_preparer::MergePreparer;
use crate::node::replicas::opener::{OpenError, Opener, ReadyReplica, ReplicaStores};
use crate::node::replicas::origin::Origin;
use crate::node::replicas::registry::Registry;
use crate::placement;
use crate::placement::state::PlacementState;
use crate::raft;
use crate::raft::Fail;

/// The file that exists once this node has created its initial replicas.
pub const INITIALIZED: &str = "founded";

/// Why the stores cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum BootError {
    /// The log failed.
    #[error("open the log: {0}")]
    Wal(#[from] WalError),
    #[error("flush the engine: {0}")]
    Engine(#[from] EngineError),
    /// The shared data of the replicas cannot be read from the engine.
    #[error("read the engine: {0}")]
    Machine(#[from] MachineError),
    /// A replica cannot be opened.
    #[error("{0}")]
    Replica(#[from] OpenError),
    /// A file operation failed.
    #[error("{what}: {error}")]
    Files {
        /// The operation.
        what: String,
        /// The cause.
        error: std::io::Error,
    },
    /// The log with the node's votes was lost.
    #[error(
        "the log in {} does not have this node's replicas: the original log was lost, and without it the node \
         must not vote. Replace this node: move the data directory away and start it with --join",
        path.display()
    )]
    LogLost {
        /// The log's directory.
        path: PathBuf,
    },
}

/// The options and resources to open the stores.
pub struct Boot {
    pub node: NodeId,
    /// The initial state of the cluster.
    pub layout: InitialLayout,
    /// What the node has acknowledged before this start, as far as other nodes have said.
    pub acknowledged: Vec<Acknowledgement>,
    /// The data directory.
    pub directory: PathBuf,
    /// The directory of the log.
    pub wal_directory: PathBuf,
    /// The engine. It is opened before the log: opening the log creates a segment, which would be wasted each
    /// time that the engine fails to open.
    pub engine: Arc<dyn Engine>,
    /// Time between two checkpoints.
    pub checkpoint_interval: Duration,
    /// The file system.
    pub files: Arc<dyn Files>,
    /// The wall clock.
    pub clock: Clock,
    /// Connections to other nodes.
    pub channel: Arc<dyn Channel>,
    /// The log's options.
    pub wal: wal::Options,
    /// The options of all groups.
    pub raft: raft::Options,
    /// The sizes with which watches and backups read changes.
    pub changes: ChangeLimits,
    /// The replicas whose old versions are collected at the same time; at least 1.
    pub collectors: usize,
    /// The runtime for the groups' tasks, which never block.
    pub consensus: Handle,
    /// Ends the process.
    pub fail: Fail,
}

/// The open stores and their running replicas.
pub struct Stores {
    /// The replicas.
    pub registry: Arc<Registry>,
    /// Creates and destroys replicas.
    pub replica_manager: ReplicaManagerHandle,
    wal: Wal,
    engine: Arc<dyn Engine>,
    writer: wal::WriterHandle,
    /// The checkpoints of the engine.
    pub checkpoints: Checkpoints,
    /// The limit for sending snapshots.
    pub snapshot_throttle: Arc<SnapshotThrottle>,
    /// The clock for timestamps.
    pub clock: ClusterClock,
}

impl Stores {
    /// The log of all replicas.
    pub fn wal(&self) -> Wal {
        self.wal.clone()
    }

    /// The engine of all replicas.
    pub fn engine(&self) -> Arc<dyn Engine> {
        Arc::clone(&self.engine)
    }
}

impl Boot {
    /// Opens the stores and starts the replicas, with their tasks in `tasks`. After an error nothing runs.
    pub async fn open(self, tasks: &mut TaskSet) -> Result<Stores, BootError> {
        let engine = Arc::clone(&self.engine);
        let was_initialized = self.is_initialized()?;
        let began = Instant::now();
        let (wal, writer) = self.open_wal(was_initialized).await?;
        info!(duration_ms = began.elapsed().as_millis() as u64, "log opened");
        let writer = writer.spawn(&wal)?;
        self.watch_wal(&wal, tasks);
        let slots = Slots::open_with(Arc::clone(&engine), self.changes)?;
        self.create_initial_replicas(&wal, was_initialized).await?;
        let registry = Arc::new(Registry::default());
        let (checkpoints, missing_children) = Checkpoints::new();
        let (event_sender, events) = mpsc::channel(EVENTS_WAITING_MAX);
        let snapshot_throttle = Arc::new(SnapshotThrottle::default());
        let stores = ReplicaStores {
            wal: wal.clone(),
            engine: Arc::clone(&engine),
            slots,
            registry: Arc::clone(&registry),
        };
        let merge_preparer = MergePreparer::new(
            stores.clone(),
            (checkpoints.as_flush(), Arc::clone(&self.fail)),
            event_sender,
        );
        let clock = ClusterClock::new(
            self.node,
            self.clock.clone(),
            Arc::clone(&self.channel),
            Arc::clone(&self.files),
            &self.directory,
        );
        if !is_injected("clock-error-forgotten") {
            clock.restore().await;
        }
        let (questions, asking) = raft::ReadQuestions::new(Arc::clone(&self.channel));
        tasks.spawn("questions of readers", |stop| async move {
            stop.run_until_cancelled(asking).await;
            Ok(())
        });
        // Sorted, so that the highest one of each replica stays.
        let acknowledged = BTreeSet::from_iter(&self.acknowledged).into_iter().map(|it| (it.replica, *it));
        let opener = Opener {
            stores,
            acknowledged: Arc::new(acknowledged.collect()),
            channel: Arc::clone(&self.channel),
            clock: clock.clone(),
            flush: checkpoints.as_flush(),
            fail: Arc::clone(&self.fail),
            local_replicas: merge_preparer,
            snapshot_throttle: Arc::clone(&snapshot_throttle),
            apply_threads: Arc::default(),
            disk_reads: Default::default(),
            catch_up_turns: Arc::new(Semaphore::new(self.changes.steps_max)),
            questions,
            raft: self.raft.clone(),
            consensus: self.consensus.clone(),
        };
        // What the engine returns may not be flushed yet, but the log is compacted after it.
        let flushed = Arc::clone(&engine);
        offload(move || flushed.flush()).await?;
        opener.finish_destructions().await?;
        let found = Found::find(&opener).await?;
        // Opening may have written first rows, which must be flushed before a checkpoint relies on them.
        let flushed = Arc::clone(&engine);
        offload(move || flushed.flush()).await?;
        let stores = (&engine, &opener.stores.slots);
        self.start_tasks(&registry, stores, (&checkpoints, missing_children), tasks);
        let (handle, orders) = ReplicaManagerHandle::new();
        let mut replica_manager = ReplicaManager::new(opener, tasks.branch(), events, orders);
        let began = Instant::now();
        replica_manager.start_all(found.ready, &found.committed).await?;
        info!(duration_ms = began.elapsed().as_millis() as u64, "replicas opened");
        for create in found.to_create {
            // If another replica still has its keys, the group's next message creates it.
            replica_manager.create(create).await?;
        }
        let is_lost = |id: &ReplicaId| !registry.is_open(*id) && !registry.is_retired(*id);
        let lost = found.missing_children.into_iter().find(is_lost);
        if let Some(replica) = lost {
            return Err(OpenError::ChildLost { replica }.into());
        }
        tasks.spawn("replica manager", |stop| replica_manager.run(stop));
        Ok(Stores {
            registry,
            wal,
            engine,
            writer,
            replica_manager: handle,
            checkpoints,
            snapshot_throttle,
            clock,
        })
    }

    /// Whether the node has created its initial replicas before, and so must have a log.
    fn is_initialized(&self) -> Result<bool, BootError> {
        let mark = self.files.read(&self.directory.join(INITIALIZED));
        let mark = mark.map_err(|error| BootError::Files {
            what: "read the mark of the first start".to_string(),
            error,
        });
        Ok(mark?.is_some())
    }

    /// Detects a lost log before a new one is created, which the next start would accept.
    async fn open_wal(&self, was_initialized: bool) -> Result<(Wal, Writer), BootError> {
        let files = Arc::clone(&self.files);
        let (directory, options) = (self.wal_directory.clone(), self.wal.clone());
        let opened = offload(move || {
            if was_initialized && !Wal::exists(files.as_ref(), &directory)? {
                return Ok(None);
            }
            Wal::open(files, &directory, options).map(Some)
        });
        opened.await?.ok_or_else(|| self.log_lost())
    }

    fn log_lost(&self) -> BootError {
        BootError::LogLost { path: self.wal_directory.clone() }
    }

    /// A failed write or sync is final. The callers get no answer, and the node ends.
    fn watch_wal(&self, wal: &Wal, tasks: &mut TaskSet) {
        let (wal, fail) = (wal.clone(), Arc::clone(&self.fail));
        tasks.spawn("log", |stop| async move {
            if let Some(why) = stop.run_until_cancelled(wal.failed()).await {
                fail(format!("the log failed: {why}"));
            }
            Ok(())
        });
    }

    /// Creates the node's initial replicas at the first start.
    async fn create_initial_replicas(&self, wal: &Wal, was_initialized: bool) -> Result<(), BootError> {
        let origins = self.origins().into_iter();
        let not_created = origins.filter(|(id, _)| wal.replicas().iter().all(|known| known.id != *id));
        let not_created: Vec<(ReplicaId, Origin)> = not_created.collect();
        if was_initialized && !not_created.is_empty() {
            return Err(self.log_lost());
        }
        for (replica, origin) in not_created {
            wal.create_log(replica, origin.encode()).await?;
        }
        match was_initialized {
            true => Ok(()),
            false => self
                .files
                .write_atomically(
                    &self.directory.join(INITIALIZED),
                    b"the first replicas of this node are in its log\n",
                )
                .map_err(|error| BootError::Files {
                    what: "write the mark of the first start".to_string(),
                    error,
                }),
        }
    }

    fn origins(&self) -> Vec<(ReplicaId, Origin)> {
        let layout = &self.layout;
        let here = |replicas: &[quorate_base::types::shard::Replica]| {
            replicas.iter().find(|replica| replica.node == self.node).map(|replica| replica.id)
        };
        let placement = here(&layout.placement).map(|id| {
            let state =
                PlacementState::formed(layout.members.clone(), vec![layout.shard.clone()], layout.next_id);
            (id, Origin::Placement { state, members: Membership::of(&layout.placement).encode() })
        });
        let shard = here(&layout.shard.replicas).map(|id| {
            let members = Membership::of(&layout.shard.replicas).encode();
            (id, Origin::Shard { descriptor: layout.shard.clone(), members })
        });
        placement.into_iter().chain(shard).collect()
    }

    fn start_tasks(
        &self,
        registry: &Arc<Registry>,
        (engine, slots): (&Arc<dyn Engine>, &Arc<Slots>),
        (checkpoints, missing_children): (&Checkpoints, mpsc::Receiver<oneshot::Sender<()>>),
        tasks: &mut TaskSet,
    ) {
        let checkpointer = Checkpointer {
            engine: Arc::clone(engine),
            registry: Arc::clone(registry),
            slots: Arc::clone(slots),
            checkpoints: checkpoints.clone(),
            interval: self.checkpoint_interval,
            segments_bytes: self.wal.live_bytes_max(),
        };
        tasks.spawn("checkpoint", |stop| checkpointer.run(missing_children, stop));
        if engine.defers_work() {
            let engine = Arc::clone(engine);
            tasks.spawn("engine", |stop| work_off(engine, stop));
        }
        let (collected, slots) = (Arc::clone(registry), Arc::clone(slots));
        tasks.spawn("collector", |stop| collector::run(collected, slots, self.collectors, stop));
        let (hosted, every, channel) =
            (Arc::clone(registry), self.raft.send_interval(), Arc::clone(&self.channel));
        let consensus = self.consensus.clone();
        tasks.spawn("heartbeats", |stop| async move {
            // On the runtime of the groups: between requests, heartbeats could be delayed.
            let sending = raft::send_heartbeats(move || hosted.groups(), channel, every, stop);
            AbortOnDropHandle::new(spawn_on(&consensus, sending)).await?;
            Ok(())
        });
    }
}

/// The replicas found in the log and the engine at a start.
struct Found {
    ready: Vec<ReadyReplica>,
    /// Replicas created by a split, whose parent has to write their first row again.
    missing_children: Vec<ReplicaId>,
    /// Empty replicas without a row.
    to_create: Vec<CreateReplica>,
    /// Positions of the parents' logs that the missing children prove to be committed.
    committed: BTreeMap<ReplicaId, Position>,
}

impl Found {
    async fn find(opener: &Opener) -> Result<Found, BootError> {
        let mut found = Found {
            ready: Vec::new(),
            missing_children: Vec::new(),
            to_create: Vec::new(),
            committed: BTreeMap::new(),
        };
        for known in opener.stores.wal.replicas() {
            if opener.stores.wal.is_removed(known.id) {
                continue;
            }
            let origin = Origin::decode(known.id, &known.description).map_err(OpenError::from)?;
            match opener.open_created(known.id, origin.clone()).await? {
                Some(ready) => found.ready.push(ready),
                None => found.add_without_row(known.id, origin),
            }
        }
        found.add_children_without_log(opener).await?;
        found.add_placement_without_log(opener).await?;
        Ok(found)
    }

    fn add_without_row(&mut self, replica: ReplicaId, origin: Origin) {
        match origin {
            Origin::Split(split_origin) => {
                self.missing_children.push(replica);
                let known = self.committed.entry(split_origin.replica).or_default();
                *known = (*known).max(split_origin.position);
            }
            Origin::Empty { descriptor } => self.to_create.push(CreateReplica { descriptor, replica }),
            Origin::Placement { .. } | Origin::Shard { .. } | Origin::EmptyPlacement => {
                unreachable!("opening writes their rows")
            }
        }
    }

    /// Children whose first row was flushed, and whose creation record was not written.
    async fn add_children_without_log(&mut self, opener: &Opener) -> Result<(), BootError> {
        let engine = Arc::clone(&opener.stores.engine);
        for replica in offload(move || shard::replicas(engine.as_ref())).await? {
            if opener.stores.wal.log(replica).is_none() {
                self.ready.extend(opener.open_child(replica).await?);
            }
        }
        Ok(())
    }

    /// The same for the replica of placement that a takeover has written.
    async fn add_placement_without_log(&mut self, opener: &Opener) -> Result<(), BootError> {
        let engine = Arc::clone(&opener.stores.engine);
        for replica in offload(move || placement::machine::replicas(engine.as_ref())).await? {
            if opener.stores.wal.log(replica).is_none() && !opener.stores.wal.is_removed(replica) {
                self.ready.push(opener.create_empty_placement(replica).await?);
            }
        }
        Ok(())
    }
}

impl Stores {
    /// Stops all groups, flushes the engine and closes the log. The tasks of the replicas must have stopped
    /// before.
    pub async fn close(self) -> Result<(), BootError> {
        for group in self.registry.groups() {
            group.stop().await;
        }
        self.registry.clear();
        let engine = Arc::clone(&self.engine);
        match offload(move || engine.flush()).await {
            // The log has all changes.
            Ok(()) | Err(EngineError::NoSpace) => {}
            Err(error) => return Err(error.into()),
        }
        drop(self.wal);
        Ok(self.writer.stop().await?)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::node::replicas::opener::tests::{CHILD, NoNetwork, REPLICA, apply_split, first_shard, opener};
    use quorate_base::codec::layout;
    use quorate_base::env::files::DiskFiles;
    use quorate_storage::engine::{Batch, MemoryEngine};
    use quorate_storage::shard::{Quarantined, quarantine};

    fn ids(ready: &[ReadyReplica]) -> Vec<ReplicaId> {
        ready.iter().map(|ready| ready.replica).collect()
    }

    /// The crash comes after the split was applied and before the child's creation record. The parent does
    /// not apply the split again.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_child_without_a_creation_record_is_found_by_its_row() {
        let directory = tempfile::tempdir().unwrap();
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
        let opener = opener(directory.path(), &engine);
        apply_split(&opener).await;
        assert!(opener.stores.wal.log(CHILD).is_none());
        let found = Found::find(&opener).await.unwrap();
        assert_eq!(ids(&found.ready), [REPLICA, CHILD]);
        assert!(opener.stores.wal.log(CHILD).is_some());
    }

    /// A crash takes the child's row but not its creation record, which proves that the split is committed.
    /// The parent must apply the split again before a snapshot can replace it.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_child_with_a_log_and_without_a_row_waits_for_its_parent() {
        let directory = tempfile::tempdir().unwrap();
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
        let opener = opener(directory.path(), &engine);
        let position = apply_split(&opener).await;
        opener.open_child(CHILD).await.unwrap().unwrap();
        let mut batch = Batch::default();
        batch.delete(layout::row(CHILD));
        engine.write(batch).unwrap();
        let found = Found::find(&opener).await.unwrap();
        assert_eq!(ids(&found.ready), [REPLICA]);
        assert_eq!(found.missing_children, [CHILD]);
        assert_eq!(found.committed, BTreeMap::from([(REPLICA, position)]));
        assert!(found.to_create.is_empty());
    }

    /// A crash takes the quarantine mark of the child of a marked parent.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_child_with_a_creation_record_is_still_quarantined_with_its_parent() {
        let directory = tempfile::tempdir().unwrap();
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
        let opener = opener(directory.path(), &engine);
        apply_split(&opener).await;
        opener.stores.wal.create_log(CHILD, Bytes::new()).await.unwrap();
        let parent = Quarantined { replica: REPLICA, shard: first_shard().id };
        quarantine::mark(engine.as_ref(), parent).unwrap();
        assert!(opener.open_child(CHILD).await.unwrap().is_some());
        assert!(quarantine::is_marked(engine.as_ref(), CHILD).unwrap());
    }

    async fn start(
        node: u64,
        directory: &std::path::Path,
        engine: &Arc<dyn Engine>,
        tasks: &mut TaskSet,
    ) -> Result<Stores, BootError> {
        let boot = Boot {
            changes: ChangeLimits::default(),
            collectors: 1,
            acknowledged: Vec::new(),
            node: NodeId(node),
            layout: InitialLayout {
                members: Vec::new(),
                placement: Vec::new(),
                shard: first_shard(),
                next_id: 100,
            },
            directory: directory.to_path_buf(),
            wal_directory: directory.join("log"),
            engine: Arc::clone(engine),
            checkpoint_interval: Duration::from_secs(3_600),
            files: Arc::new(DiskFiles),
            clock: Clock::system(),
            channel: Arc::new(NoNetwork),
            wal: wal::Options { segment_bytes: wal::SEGMENT_BYTES_MIN, ..wal::Options::default() },
            raft: raft::Options::default(),
            consensus: Handle::current(),
            fail: Arc::new(|why| panic!("{why}")),
        };
        boot.open(tasks).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_node_that_has_lost_its_log_does_not_start() {
        check_without_its_log(1).await;
    }

    /// The node may have had replicas, which must not be created again under the same ids.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_joined_node_that_has_lost_its_log_does_not_start() {
        check_without_its_log(9).await;
    }

    async fn check_without_its_log(node: u64) {
        let directory = tempfile::tempdir().unwrap();
        let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
        for _ in 0..2 {
            let mut tasks = TaskSet::new();
            let stores = start(node, directory.path(), &engine, &mut tasks).await.unwrap();
            tasks.stop(Duration::from_secs(10)).await.unwrap();
            stores.close().await.unwrap();
        }
        std::fs::remove_dir_all(directory.path().join("log")).unwrap();
        // A repeated start fails in the same way.
        for _ in 0..2 {
            let mut tasks = TaskSet::new();
            let started = start(node, directory.path(), &engine, &mut tasks).await;
            assert!(matches!(started, Err(BootError::LogLost { .. })));
        }
    }
}
