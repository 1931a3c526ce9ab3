//! Creates and destroys the replicas of this node, and owns their tasks. Opens the replicas that a split has
//! created.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{CreateReplica, Creation, PlacementTakeover, ReplicaChange, Takeover};
use quorate_base::env::tasks::{TaskResult, TaskSet, offload};
use quorate_base::types::keyspace::Keyspace;
use quorate_base::types::{GroupId, Position, ReplicaId, ShardId, Timestamp};

use crate::node::replicas::opener::{OpenError, Opener, ReadyReplica};
use crate::raft::Group;

/// Events of splits and merges that wait for the manager. Full: the replica that applies the split or merge
/// waits.
pub const EVENTS_WAITING_MAX: usize = 4_096;
/// Replicas that are opened concurrently at a start, since each waits for the disk.
const OPENING_MAX: usize = 32;
/// How long a task of a replica may take to stop.
const TASK_STOP_MAX: Duration = Duration::from_secs(5);

/// Commands that wait. Full: the caller waits.
const COMMANDS_WAITING_MAX: usize = 64;

/// Sends commands to the replica manager. Clones share it.
#[derive(Clone)]
pub struct ReplicaManagerHandle {
    commands: mpsc::Sender<ManagerCommand>,
}

/// A command to the replica manager.
pub struct ManagerCommand {
    what: Action,
    done: oneshot::Sender<Creation>,
}

/// Changes that a state machine has made to other replicas.
pub enum ReplicaEvent {
    /// These replicas have got their first row.
    Seeded(Vec<ReplicaId>),
    /// These replicas have lost their row, in a batch that may not be flushed yet.
    Ended(Vec<ReplicaId>),
}

enum Action {
    Create(CreateReplica),
    Destroy(ReplicaId),
    Recover(ReplicaChange),
}

impl ReplicaManagerHandle {
    /// The handle, and the receiver for the manager.
    pub fn new() -> (ReplicaManagerHandle, mpsc::Receiver<ManagerCommand>) {
        let (commands, waiting) = mpsc::channel(COMMANDS_WAITING_MAX);
        (ReplicaManagerHandle { commands }, waiting)
    }

    /// Creates an empty replica unless it exists. Cancel-safe: a dropped call may have created it. Fails only
    /// while the node is stopping.
    pub async fn create(&self, create: CreateReplica) -> Result<Creation> {
        self.command(Action::Create(create)).await
    }

    /// Destroys a replica if it exists. The caller has made sure that it has permanently left its group.
    /// Cancel-safe: a dropped call continues. Fails only while the node is stopping.
    pub async fn destroy(&self, replica: ReplicaId) -> Result<()> {
        self.command(Action::Destroy(replica)).await.map(drop)
    }

    /// Changes replicas whose groups have lost their majority. Cancel-safe: a dropped call continues. Fails only while the
    /// node is stopping.
    pub async fn recover(&self, change: ReplicaChange) -> Result<()> {
        self.command(Action::Recover(change)).await.map(drop)
    }

    async fn command(&self, what: Action) -> Result<Creation> {
        let stopping = || Error::unavailable("the node", "it is stopping");
        let (done, answer) = oneshot::channel();
        let sent = self.commands.send(ManagerCommand { what, done }).await;
        sent.map_err(|_| stopping())?;
        answer.await.map_err(|_| stopping())
    }
}

/// The task that owns the replicas.
pub struct ReplicaManager {
    opener: Opener,
    /// A branch of the node's task set, which reports failures.
    root: TaskSet,
    tasks: BTreeMap<ReplicaId, TaskSet>,
    events: mpsc::Receiver<ReplicaEvent>,
    commands: mpsc::Receiver<ManagerCommand>,
}

impl ReplicaManager {
    /// Creates a manager without replicas. `root` is a branch of the node's tasks.
    pub fn new(
        opener: Opener,
        root: TaskSet,
        events: mpsc::Receiver<ReplicaEvent>,
        commands: mpsc::Receiver<ManagerCommand>,
    ) -> ReplicaManager {
        ReplicaManager { opener, root, tasks: BTreeMap::new(), events, commands }
    }

    /// Starts replicas concurrently, and then the children that these have created while they applied the
    /// entries known to be committed.
    pub async fn start_all(
        &mut self,
        ready: Vec<ReadyReplica>,
        committed: &BTreeMap<ReplicaId, Position>,
    ) -> Result<(), OpenError> {
        let is_proven = |ready: &ReadyReplica| committed.contains_key(&ready.replica);
        let (proven, others): (Vec<_>, Vec<_>) = ready.into_iter().partition(is_proven);
        // Each of these may wait for any other one, so all must start at once.
        let all = proven.len().max(1);
        self.start_concurrently(proven, committed, all).await?;
        // Start the children first: a snapshot that another replica installs may end them, and must find them
        // open.
        self.start_children(committed).await?;
        self.start_concurrently(others, committed, OPENING_MAX).await?;
        self.start_children(committed).await
    }

    async fn start_children(&mut self, committed: &BTreeMap<ReplicaId, Position>) -> Result<(), OpenError> {
        while let Ok(event) = self.events.try_recv() {
            let seeded = match event {
                ReplicaEvent::Seeded(seeded) => seeded,
                ReplicaEvent::Ended(ended) => {
                    self.remove_absorbed(ended).await?;
                    continue;
                }
            };
            let mut children = Vec::new();
            for replica in seeded {
                children.extend(self.opener.open_child(replica).await?);
            }
            self.start_concurrently(children, committed, OPENING_MAX).await?;
        }
        Ok(())
    }

    async fn start_concurrently(
        &mut self,
        ready: Vec<ReadyReplica>,
        committed: &BTreeMap<ReplicaId, Position>,
        at_once_max: usize,
    ) -> Result<(), OpenError> {
        let (opener, root) = (&self.opener, &self.root);
        let starts = ready.into_iter().map(|ready| async move {
            let (replica, mut tasks) = (ready.replica, root.branch());
            let committed = committed.get(&replica).copied();
            opener.start(ready, committed, &mut tasks).await?;
            Ok::<_, OpenError>((replica, tasks))
        });
        let mut started = stream::iter(starts).buffer_unordered(at_once_max);
        while let Some(started) = started.next().await {
            let (replica, tasks) = started?;
            self.tasks.insert(replica, tasks);
        }
        Ok(())
    }

    /// Runs until `stop`, and then stops the tasks of all replicas, but not their groups. An error ends the
    /// node.
    pub async fn run(mut self, stop: CancellationToken) -> TaskResult {
        loop {
            // Receiving is cancel-safe. The handlers run to their end.
            tokio::select! {
                biased;
                () = stop.cancelled() => break,
                Some(event) = self.events.recv() => self.handle_event(event).await?,
                Some(command) = self.commands.recv() => self.execute(command).await?,
                else => break,
            }
        }
        let stopped = self.tasks.into_values().map(|tasks| tasks.stop(TASK_STOP_MAX));
        for stopped in futures::future::join_all(stopped).await {
            stopped?;
        }
        Ok(())
    }

    async fn handle_event(&mut self, event: ReplicaEvent) -> TaskResult {
        match event {
            ReplicaEvent::Seeded(seeded) => {
                for replica in seeded {
                    self.open_child(replica).await?;
                }
            }
            ReplicaEvent::Ended(ended) => self.remove_absorbed(ended).await?,
        }
        Ok(())
    }

    async fn execute(&mut self, command: ManagerCommand) -> TaskResult {
        let outcome = match command.what {
            Action::Create(create) => self.create(create).await?,
            Action::Destroy(replica) => {
                self.destroy(replica).await?;
                Creation::Removed
            }
            Action::Recover(change) => {
                self.recover(change).await?;
                Creation::Open
            }
        };
        // The caller may have given up.
        let _ = command.done.send(outcome);
        Ok(())
    }

    /// Creates an empty replica, unless another replica on this node still has keys of its range.
    pub async fn create(&mut self, create: CreateReplica) -> Result<Creation, OpenError> {
        let CreateReplica { descriptor, replica } = create;
        let (registry, wal) = (&self.opener.stores.registry, &self.opener.stores.wal);
        if wal.is_removed(replica) || registry.is_retired(replica) {
            return Ok(Creation::Removed);
        }
        // A split may have created its first row, and the replica is not open yet.
        if registry.is_open(replica) || self.open_child(replica).await? {
            return Ok(Creation::Open);
        }
        if descriptor.id == ShardId::PLACEMENT {
            return self.create_placement(replica).await;
        }
        let registry = &self.opener.stores.registry;
        if let Some(other) = registry.overlapping(&descriptor.range) {
            debug!(%replica, shard = %descriptor.id, %other, "replica not created yet: its keys are in use");
            return Ok(Creation::NotYet);
        }
        // A child's row exists before the child is open.
        let holder = self.opener.holder(&descriptor.range).await?;
        if let Some(other) = holder {
            debug!(%replica, shard = %descriptor.id, %other, "replica not created yet: its keys are in use");
            return Ok(Creation::NotYet);
        }
        let shard = descriptor.id;
        let ready = self.opener.create_empty(replica, descriptor).await?;
        self.start(replica, ready).await?;
        info!(%replica, %shard, "replica created");
        Ok(Creation::Open)
    }

    /// An earlier replica of placement on this node must be destroyed first.
    async fn create_placement(&mut self, replica: ReplicaId) -> Result<Creation, OpenError> {
        if let Ok(other) = self.opener.stores.registry.group(GroupId::Placement) {
            debug!(%replica, other = %other.replica(), "placement replica not created yet: an earlier one exists");
            return Ok(Creation::NotYet);
        }
        let ready = self.opener.create_empty_placement(replica).await?;
        self.start(replica, ready).await?;
        info!(%replica, "replica of placement created");
        Ok(Creation::Open)
    }

    async fn destroy(&mut self, replica: ReplicaId) -> Result<(), OpenError> {
        let Some(group) = self.end(replica).await? else {
            return Ok(());
        };
        self.opener.destroy(group.id(), replica).await?;
        info!(%replica, group = %group.id(), "replica destroyed");
        Ok(())
    }

    /// Retires a replica, and then ends its tasks and its group. Only then may its row change. `None`: it is not open.
    async fn end(&mut self, replica: ReplicaId) -> Result<Option<Group>, OpenError> {
        let Some(group) = self.opener.stores.registry.retire(replica).await else {
            return Ok(None);
        };
        self.end_tasks(replica).await?;
        group.end().await;
        Ok(Some(group))
    }

    async fn recover(&mut self, change: ReplicaChange) -> Result<(), OpenError> {
        match change {
            ReplicaChange::Placement(planned) => self.take_over_placement(*planned).await,
            ReplicaChange::Shards(planned, etcd, above) => self.take_over(planned, etcd, above).await,
            ReplicaChange::Discard(replicas) => {
                for replica in replicas {
                    self.destroy(replica).await?;
                }
                Ok(())
            }
        }
    }

    async fn take_over_placement(&mut self, planned: PlacementTakeover) -> Result<(), OpenError> {
        let (stores, source) = (self.opener.stores.clone(), planned.source.id);
        let is_here = stores.registry.group(GroupId::Placement).is_ok_and(|group| group.replica() == source);
        if !is_here || self.end(source).await?.is_none() {
            return Ok(());
        }
        let replica = offload(move || stores.take_over_placement(planned)).await?;
        self.opener.record_removals(&[source]).await?;
        warn!(%source, %replica, "placement continues with one replica");
        self.create_placement(replica).await?;
        Ok(self.opener.stores.registry.group(GroupId::Placement)?.elect().await?)
    }

    /// All takeovers share one flush of the engine.
    async fn take_over(
        &mut self,
        all: Vec<Takeover>,
        etcd: Vec<Keyspace>,
        above: Timestamp,
    ) -> Result<(), OpenError> {
        let (mut sources, mut shards) = (Vec::new(), Vec::new());
        for planned in all {
            let (stores, checked) = (self.opener.stores.clone(), planned.clone());
            if !offload(move || stores.can_take_over(&checked)).await? {
                continue;
            }
            let source = planned.source.map(|(source, _)| source);
            if let Some(source) = source {
                self.end(source).await?;
            }
            sources.extend(source);
            shards.extend(planned.shards.iter().map(|shard| (source, shard.clone())));
            let (stores, etcd) = (self.opener.stores.clone(), etcd.clone());
            let now = Timestamp::from_wall(self.opener.clock.wall_ms()).max(above.plus(1));
            offload(move || stores.take_over(planned, &etcd, now)).await?;
        }
        self.opener.record_removals(&sources).await?;
        for (source, shard) in shards {
            warn!(shard = %shard.id, range = %shard.range, ?source, "keys continue in a new shard with one replica");
            for replica in &shard.replicas {
                self.open_child(replica.id).await?;
            }
            self.opener.stores.registry.group(shard.id.group())?.elect().await?;
        }
        Ok(())
    }

    /// Removes what is left of absorbed replicas: their tasks, and their logs after the row of the absorbing
    /// replica is flushed.
    async fn remove_absorbed(&mut self, ended: Vec<ReplicaId>) -> Result<(), OpenError> {
        for replica in &ended {
            self.end_tasks(*replica).await?;
        }
        self.opener.record_removals(&ended).await?;
        info!(replicas = %list(&ended), "replicas absorbed");
        Ok(())
    }

    async fn end_tasks(&mut self, replica: ReplicaId) -> Result<(), OpenError> {
        let Some(tasks) = self.tasks.remove(&replica) else {
            return Ok(());
        };
        let stopped = tasks.stop(TASK_STOP_MAX).await;
        stopped.map_err(|error| Error::Internal(error.to_string()).into())
    }

    /// Returns whether the replica had a row from a split.
    async fn open_child(&mut self, replica: ReplicaId) -> Result<bool, OpenError> {
        let Some(ready) = self.opener.open_child(replica).await? else {
            return Ok(false);
        };
        self.start(replica, ready).await?;
        info!(%replica, "replica created by a split");
        Ok(true)
    }

    async fn start(&mut self, replica: ReplicaId, ready: ReadyReplica) -> Result<(), OpenError> {
        let mut tasks = self.root.branch();
        self.opener.start(ready, None, &mut tasks).await?;
        self.tasks.insert(replica, tasks);
        Ok(())
    }
}

fn list(replicas: &[ReplicaId]) -> String {
    let names: Vec<String> = replicas.iter().map(ReplicaId::to_string).collect();
    names.join(", ")
}
