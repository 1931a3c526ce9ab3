//! Connects openraft to a [`StateMachine`]: passes on committed entries in order, on threads that may block.

use std::any::Any;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, TryStreamExt};
use openraft::storage::{ApplyResponder, EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use tokio::sync::{OwnedMutexGuard, watch};
use tokio::time::{Instant, sleep};

use quorate_base::env::disk_reads::DiskReads;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::offload;
use quorate_base::env::turn::SharedOffload;
use quorate_base::telemetry::metrics;
use quorate_base::telemetry::metrics::SnapshotWay;
use quorate_base::types::log::LogEntry;
use quorate_base::types::{Position, ReplicaId};
use quorate_storage::machine::{
    Applied, FindEarlyReads, MachineError, Prerequisite, Received, SnapshotReceiver, SnapshotSource,
    StateMachine,
};
use quorate_storage::wal::ReplicaLog;

use crate::raft::backlog::Backlog;
use crate::raft::config::{LogId, Options, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};
use crate::raft::convert;
use crate::raft::last_change::LastChange;
use crate::raft::local_replicas::LocalReplicas;
use crate::raft::log_store::read_some;

/// Flushes the node's engine. When it returns, everything that was applied before the call survives a power
/// failure.
pub type Flush = Arc<dyn Fn() -> BoxFuture<'static, ()> + Send + Sync>;

/// Ends the process after a state machine has panicked or failed. openraft does not watch the apply task, so
/// the failure would stay unnoticed, and the state machine cannot be used any more.
pub type Fail = Arc<dyn Fn(String) + Send + Sync>;

/// Limit of entries in one call of the state machine. The read of the log limits their bytes.
const APPLY_ENTRIES_MAX: usize = 512;
/// Limit of the bytes of a batch with several entries. All are answered at its end, so a small one must not share it with a large one.
const BATCH_BYTES_MAX: usize = 32 * 1024;
/// Batches up to this size are applied together with those of other groups. The way to another thread and back costs more
/// than they do.
const SHORT_BYTES_MAX: usize = 4 * 1024;

/// The threads that the groups of a node share to apply their entries.
#[derive(Default)]
pub struct ApplyThreads {
    short_batches: Arc<SharedOffload>,
    early_reads: DiskReads,
}

type MachineGuard<'a> = MutexGuard<'a, Box<dyn StateMachine>>;
/// The entries of a batch that were not applied, and what the first of them needs.
type Remaining = (ApplyBatch, Option<Prerequisite>);

/// One replica's state machine. It outlives openraft's instances: each time the group is reopened, a new one
/// uses it.
pub(super) struct HostedMachine {
    machine: Mutex<Box<dyn StateMachine>>,
    receiver: Box<dyn SnapshotReceiver>,
    applied: watch::Sender<Option<Position>>,
    /// The position that an engine flush is known to cover. Local snapshots consist of nothing else.
    checkpointed: Mutex<Applied>,
    flush: Flush,
    fail: Fail,
    local_replicas: Arc<dyn LocalReplicas>,
    /// Held by the one [`Applier`] that may use the machine, and by its running work.
    exclusive_use: Arc<tokio::sync::Mutex<()>>,
    early_reads: FindEarlyReads,
    threads: Arc<ApplyThreads>,
    pub(super) last_change: LastChange,
    pub(super) backlog: Arc<Backlog>,
    /// See [`Options::apply_delay_ms`].
    delay_ms: Arc<AtomicU64>,
    kib_delay_ms: u64,
}

impl HostedMachine {
    pub(super) fn new(
        machine: Box<dyn StateMachine>,
        flush: Flush,
        fail: Fail,
        local_replicas: Arc<dyn LocalReplicas>,
        threads: Arc<ApplyThreads>,
        options: &Options,
    ) -> Arc<HostedMachine> {
        let applied = machine.applied();
        Arc::new(HostedMachine {
            receiver: machine.receiver(),
            early_reads: machine.early_reads(),
            applied: watch::Sender::new(applied.position),
            backlog: Arc::new(Backlog::new(applied.position.map_or(0, |position| position.index))),
            delay_ms: Arc::clone(&options.apply_delay_ms),
            kib_delay_ms: options.kib_apply_ms,
            // The node flushes its engine before it opens a group.
            checkpointed: Mutex::new(applied),
            machine: Mutex::new(machine),
            flush,
            fail,
            local_replicas,
            exclusive_use: Arc::default(),
            threads,
            last_change: LastChange::new(),
        })
    }

    pub(super) fn machine(&self) -> MachineGuard<'_> {
        self.machine.lock().expect("a panic in the machine ends the process")
    }

    pub(super) fn receiver(&self) -> &dyn SnapshotReceiver {
        self.receiver.as_ref()
    }

    pub(super) fn applied(&self) -> watch::Receiver<Option<Position>> {
        self.applied.subscribe()
    }

    /// Records the position that a flush covers.
    pub(super) fn checkpointed(&self, applied: Applied) {
        let mut checkpointed = self.checkpointed.locked();
        // A snapshot may have been installed since the position was read.
        if applied.position > checkpointed.position {
            *checkpointed = applied;
        }
    }

    /// Runs `work` with exclusive access to the state machine. Blocks. An error or panic ends the process.
    pub(super) fn on_machine<T>(
        &self,
        work: impl FnOnce(&mut dyn StateMachine) -> Result<T, MachineError>,
    ) -> Result<T, MachineError> {
        self.on_locked(self.machine(), work)
    }

    /// Fails if this node can never fulfill the prerequisite. The replica is then quarantined, so that it is rebuilt. Blocks.
    fn check_not_lost(&self, prerequisite: Prerequisite) -> Result<(), MachineError> {
        if !self.local_replicas.has_lost(prerequisite)? {
            return Ok(());
        }

        self.on_machine(|machine| machine.quarantine_diverged())?;
        Err(MachineError::Failed(format!(
            "a merge needs {prerequisite}, which this node has lost, as after a restore of its disk; the replica is rebuilt"
        )))
    }

    fn on_locked<T>(
        &self,
        mut machine: MachineGuard<'_>,
        work: impl FnOnce(&mut dyn StateMachine) -> Result<T, MachineError>,
    ) -> Result<T, MachineError> {
        let outcome = catch_unwind(AssertUnwindSafe(|| work(machine.as_mut())));
        let outcome = outcome
            .unwrap_or_else(|panic| Err(MachineError::Failed(format!("panic: {}", panic_text(&panic)))));
        if let Err(error) = &outcome {
            (self.fail)(error.to_string());
            return outcome;
        }
        let (created, removed) = (machine.take_created(), machine.take_removed());
        drop(machine);
        if !created.is_empty() {
            self.local_replicas.created(created);
        }
        if !removed.is_empty() {
            self.local_replicas.removed(removed);
        }
        outcome
    }

    /// Applies as many entries as possible. Blocks.
    ///
    /// The callers are answered here and not by the task that waits for this thread: it runs on another one, so that its
    /// wake-up would delay each answer.
    fn apply(&self, machine: MachineGuard<'_>, mut batch: ApplyBatch) -> Result<Remaining, MachineError> {
        let began = Instant::now();
        let (answers, prerequisite) = self.on_locked(machine, |machine| {
            let answers = machine.apply(&batch.entries)?;
            Ok((answers, machine.take_prerequisite()))
        })?;
        self.backlog.record_work(began.elapsed());

        if answers.len() != batch.entries.len() && prerequisite.is_none() {
            return Err(MachineError::Failed(
                "the state machine returned fewer results than entries".to_string(),
            ));
        }
        metrics::applied(answers.len());
        // A caller that has its answer may read at once.
        if let Some(last) = answers.len().checked_sub(1) {
            self.publish(Some(batch.entries[last].position));
        }
        batch.answer(answers);
        Ok((batch, prerequisite))
    }

    /// Creates openraft's access to the state machine; waits until the previous one has ended.
    pub(super) async fn applier(self: Arc<Self>, log: ReplicaLog) -> Applier {
        let exclusive_use = Arc::new(self.exclusive_use().await);
        Applier { hosted: self, log, exclusive_use }
    }

    /// Waits for exclusive use of the state machine.
    pub(super) async fn exclusive_use(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.exclusive_use).lock_owned().await
    }

    pub(super) fn local_replicas(&self) -> &dyn LocalReplicas {
        self.local_replicas.as_ref()
    }

    /// Returns when no task uses the state machine.
    pub(super) async fn idle(&self) {
        drop(self.exclusive_use().await);
    }

    /// Copies a local snapshot into the receiving format. Blocks.
    fn copy(&self, mut source: Box<dyn SnapshotSource>) -> Result<Received, MachineError> {
        let mut sink = self.receiver.begin()?;
        while let Some(chunk) = source.next()? {
            sink.chunk(chunk)?;
        }
        sink.finish()
    }

    /// Rejects a snapshot older than the applied position, which would undo acknowledged writes. This error ends
    /// openraft's core but not the process: the group is reopened on its current state.
    fn check_is_newer(&self, position: Option<Position>) -> io::Result<()> {
        let applied = *self.applied.borrow();
        if position < applied {
            return Err(io::Error::other(format!(
                "snapshot at {} is older than the applied position {}; not installed",
                position.unwrap_or_default(),
                applied.unwrap_or_default()
            )));
        }
        Ok(())
    }

    fn simulated_delay_ms(&self, entry: &LogEntry) -> u64 {
        let kib = entry.payload.bytes().len() as u64 / 1024;
        self.delay_ms.load(Ordering::Relaxed) + kib * self.kib_delay_ms
    }

    fn publish(&self, position: Option<Position>) {
        self.backlog.record_applied(position.map_or(0, |position| position.index));
        self.applied.send_if_modified(|applied| std::mem::replace(applied, position) != position);
        self.last_change.record();
    }
}

fn panic_text(panic: &Box<dyn Any + Send>) -> &str {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("panic value is not text")
}

/// The content of a snapshot as openraft passes it on.
pub(super) enum SnapshotData {
    /// No data: only tells openraft which position is durable. Never sent.
    Checkpoint,
    /// To be sent; read while it is sent.
    Source(Box<dyn SnapshotSource>),
    /// Received completely.
    Received(Received),
}

pub(super) struct Applier {
    hosted: Arc<HostedMachine>,
    log: ReplicaLog,
    exclusive_use: Arc<OwnedMutexGuard<()>>,
}

impl Applier {
    /// Runs `work` with exclusive access to the state machine, on a thread that may block.
    async fn on_machine<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut dyn StateMachine) -> Result<T, MachineError> + Send + 'static,
    ) -> io::Result<T> {
        self.offload(move |hosted| hosted.on_machine(work)).await
    }

    /// Runs `work` on a thread that may block. The work continues if the caller is dropped, and keeps
    /// exclusive use until it has ended.
    async fn offload<T: Send + 'static>(
        &self,
        work: impl FnOnce(&HostedMachine) -> Result<T, MachineError> + Send + 'static,
    ) -> io::Result<T> {
        let hosted = Arc::clone(&self.hosted);
        let exclusive_use = Arc::clone(&self.exclusive_use);
        let outcome = offload(move || {
            let outcome = work(&hosted);
            drop(exclusive_use);
            outcome
        });
        outcome.await.map_err(io::Error::other)
    }

    /// Reads and applies one entry for each responder. The last of them has the index `last`.
    async fn apply_up_to(&self, last: u64, mut responders: Responders) -> io::Result<()> {
        while !responders.is_empty() {
            let first = last + 1 - responders.len() as u64;
            let mut entries = read_some(&self.log, first..last + 1).await?;
            if entries.first().is_none_or(|entry| entry.position.index != first) {
                return Err(io::Error::other(format!("entry {first} is committed, but not in the log")));
            }

            while !entries.is_empty() {
                self.apply_batch(ApplyBatch::take_first(&mut entries, &mut responders)).await?;
            }
        }
        Ok(())
    }

    async fn apply_batch(&self, mut batch: ApplyBatch) -> io::Result<()> {
        let Some(last) = batch.entries.last().map(|entry| entry.position) else {
            return Ok(());
        };
        // The state machine would wait for each key in turn, and so would the groups that share its thread.
        let began = Instant::now();
        self.hosted.threads.early_reads.run_all((self.hosted.early_reads)(&batch.entries)).await;
        self.hosted.backlog.record_work(began.elapsed());
        self.log.synced(last.index).await?;

        let delay_ms: u64 = batch.entries.iter().map(|entry| self.hosted.simulated_delay_ms(entry)).sum();
        if delay_ms > 0 {
            sleep(Duration::from_millis(delay_ms)).await;
        }

        loop {
            let prerequisite;
            (batch, prerequisite) = self.apply_some(batch).await?;
            let Some(prerequisite) = prerequisite else {
                return Ok(());
            };
            self.offload(move |hosted| hosted.check_not_lost(prerequisite)).await?;
            let fulfilled = self.hosted.local_replicas.fulfill(prerequisite).await;
            fulfilled.map_err(io::Error::other)?;
        }
    }

    async fn apply_some(&self, mut batch: ApplyBatch) -> io::Result<Remaining> {
        if batch.bytes <= SHORT_BYTES_MAX {
            let (hosted, exclusive_use) = (Arc::clone(&self.hosted), Arc::clone(&self.exclusive_use));
            let tried = self.hosted.threads.short_batches.run(move || {
                let _exclusive_use = exclusive_use;
                match hosted.machine.try_lock() {
                    Ok(machine) => Ok(hosted.apply(machine, batch)),
                    // It waits for the lock on a thread of its own.
                    Err(_) => Err(batch),
                }
            });
            batch = match tried.await {
                Ok(applied) => return applied.map_err(io::Error::other),
                Err(batch) => batch,
            };
        }
        self.offload(move |hosted| hosted.apply(hosted.machine(), batch)).await
    }

    /// The local replicas that the installation of `received` would replace, without those stopped already.
    async fn replaced(
        &self,
        received: Received,
        stopped: &[ReplicaId],
    ) -> io::Result<(Received, Vec<ReplicaId>)> {
        let found = self.on_machine(move |machine| {
            let replaced = machine.replicas_replaced_by(&received)?;
            Ok((received, replaced))
        });
        let (received, mut replaced) = found.await?;
        replaced.retain(|replica| !stopped.contains(replica));
        Ok((received, replaced))
    }
}

/// For each entry, the caller that waits for its result.
type Responders = Vec<Option<ApplyResponder<TypeConfig>>>;

/// Entries that are applied together.
struct ApplyBatch {
    entries: Vec<LogEntry>,
    responders: Responders,
    bytes: usize,
}

impl ApplyBatch {
    /// Takes the first entries that fit into a batch, but at least one, with their responders.
    fn take_first(entries: &mut Vec<LogEntry>, responders: &mut Responders) -> ApplyBatch {
        let mut count = 0;
        let mut bytes = 0;
        for more in entries.iter().map(|entry| entry.payload.bytes().len()) {
            if count > 0 && bytes + more > BATCH_BYTES_MAX {
                break;
            }
            count += 1;
            bytes += more;
        }
        ApplyBatch {
            entries: entries.drain(..count).collect(),
            responders: responders.drain(..count).collect(),
            bytes,
        }
    }

    /// Sends the results of the first entries and removes them.
    fn answer(&mut self, answers: Vec<Bytes>) {
        self.entries.drain(..answers.len());
        let responders = self.responders.drain(..answers.len());
        for (responder, answer) in responders.zip(answers) {
            if let Some(responder) = responder {
                responder.send(answer);
            }
        }
    }
}

impl RaftStateMachine<TypeConfig> for Applier {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = CheckpointBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), io::Error> {
        let applied = self.hosted.machine().applied();
        let membership = convert::to_stored_membership(&applied).map_err(io::Error::other)?;
        Ok((applied.position.map(convert::to_log_id), membership))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> Result<(), io::Error>
    where
        Strm: Stream<Item = Result<EntryResponder<TypeConfig>, io::Error>> + Unpin + OptionalSend,
    {
        let (mut last, mut responders) = (0, Vec::new());
        // The entries have no commands: see `LogStore::entries_stream`.
        while let Some((entry, responder)) = entries.try_next().await? {
            last = entry.log_id.index();
            responders.push(responder);
            if responders.len() == APPLY_ENTRIES_MAX {
                self.apply_up_to(last, std::mem::take(&mut responders)).await?;
            }
        }
        self.apply_up_to(last, responders).await
    }

    /// `force`: openraft needs a snapshot now, so the engine is flushed first.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<CheckpointBuilder> {
        if force {
            let applied = self.hosted.machine().applied();
            (self.hosted.flush)().await;
            self.hosted.checkpointed(applied);
        }
        Some(self.get_snapshot_builder().await)
    }

    async fn get_snapshot_builder(&mut self) -> CheckpointBuilder {
        let checkpointed = self.hosted.checkpointed.locked().clone();
        CheckpointBuilder { checkpointed }
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: SnapshotData,
    ) -> Result<(), io::Error> {
        let mut received = match snapshot {
            SnapshotData::Received(received) => received,
            SnapshotData::Source(source) => self.hosted.copy(source).map_err(io::Error::other)?,
            SnapshotData::Checkpoint => {
                return Err(io::Error::other("a checkpoint cannot be installed"));
            }
        };
        let applied = convert::to_applied(meta);
        self.hosted.check_is_newer(applied.position)?;
        let durable = applied.clone();
        let mut stopped = Vec::new();
        loop {
            // Another replica may have been created while these were stopped.
            let replaced;
            (received, replaced) = self.replaced(received, &stopped).await?;
            if replaced.is_empty() {
                break;
            }
            stopped.extend(&replaced);
            self.hosted.local_replicas.stop(replaced).await;
        }
        self.on_machine(move |machine| machine.install(applied, received)).await?;
        // openraft purges the log up to the snapshot when this returns, so the state must survive a power
        // failure.
        (self.hosted.flush)().await;
        self.hosted.publish(durable.position);
        self.hosted.checkpointed(durable);
        metrics::snapshot_done(SnapshotWay::Installed);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, io::Error> {
        if self.hosted.applied.borrow().is_none() {
            return Ok(None);
        }
        let source = self.on_machine(|machine| machine.snapshot()).await?;
        let meta = convert::to_meta(&source.applied()).map_err(io::Error::other)?;
        Ok(Some(Snapshot { meta, snapshot: SnapshotData::Source(source) }))
    }
}

/// Builds openraft's local snapshots. They contain only the position that a flush covers.
pub(super) struct CheckpointBuilder {
    checkpointed: Applied,
}

impl RaftSnapshotBuilder<TypeConfig> for CheckpointBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> Result<Snapshot, io::Error> {
        let meta = convert::to_meta(&self.checkpointed).map_err(io::Error::other)?;
        Ok(Snapshot { meta, snapshot: SnapshotData::Checkpoint })
    }
}
