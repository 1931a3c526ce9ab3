//! One replica's membership in one group: open, propose, query, stop.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, RwLock, RwLockReadGuard};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, Fatal, ForwardToLeader, RaftError};
use openraft::impls::ProgressResponder;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::Channel;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks;
use quorate_base::env::throttle::SnapshotThrottle;
use quorate_base::injected::is_injected;
use quorate_base::types::inspection::CopyProgress;
use quorate_base::types::log::RaftRole;
use quorate_base::types::shard::Replica;
use quorate_base::types::{GroupId, NodeId, Position, ReplicaId, RequestId};
use quorate_storage::machine::{Applied, MachineError, StateMachine};
use quorate_storage::wal::ReplicaLog;

use crate::raft::backlog::portion_bytes;
use crate::raft::config::{Command, Metrics, Options, Raft, TypeConfig};
use crate::raft::depositions::Depositions;
use crate::raft::distance::Distance;
use crate::raft::elections::ElectionPermit;
use crate::raft::heartbeats::LeaderMessages;
use crate::raft::lists::Listed;
use crate::raft::local_replicas::LocalReplicas;
use crate::raft::log_store::LogStore;
use crate::raft::network::Network;
use crate::raft::questions::ReadQuestions;
use crate::raft::quiet::Heartbeats;
use crate::raft::reads::LastRound;
use crate::raft::replica_creation::DescriptorSource;
use crate::raft::replica_creation::ReplicaCreations;
use crate::raft::state_machine::{ApplyThreads, Fail, Flush, HostedMachine};

/// Everything that is needed to open a group.
pub struct Opening {
    pub group: GroupId,
    /// The replica. openraft calls it a node.
    pub replica: ReplicaId,
    pub log: ReplicaLog,
    /// The replica's state machine.
    pub machine: Box<dyn StateMachine>,
    /// An entry of the log that is known to be committed but may not be applied yet. Opening applies all
    /// entries up to it before anything else happens to the replica.
    pub committed: Option<Position>,
    /// Connections to the other nodes.
    pub channel: Arc<dyn Channel>,
    /// Flushes the engine.
    pub flush: Flush,
    /// Ends the process.
    pub fail: Fail,
    /// The other replicas on this node.
    pub local_replicas: Arc<dyn LocalReplicas>,
    /// Returns the shard's descriptor, so that a node that does not have its replica yet can create it.
    /// Returns `None` for placement's group, whose replicas exist from the start.
    pub descriptor_source: DescriptorSource,
    /// Whether the replica refuses leadership from the start; see [`Group::refuse_leadership`].
    pub refuses_leadership: bool,
    /// Limits the rate at which this node sends snapshots.
    pub snapshot_throttle: Arc<SnapshotThrottle>,
    /// Shared with the node's other groups.
    pub apply_threads: Arc<ApplyThreads>,
    /// Sends the questions of readers together with those of the node's other groups.
    pub questions: ReadQuestions,
    pub options: Options,
}

/// The leader, as far as this replica has observed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Leadership {
    /// This replica leads in this term. Its proposals may still be rejected.
    Leading { term: u64 },
    /// Another replica leads, or no leader is known.
    Following { leader: Option<Replica> },
    /// The group was reopened too often and stays closed until the node restarts.
    Failed,
}

impl fmt::Display for Leadership {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Leadership::Leading { .. } => write!(f, "leads"),
            Leadership::Following { leader: Some(leader) } => write!(f, "follows {}", leader.node),
            Leadership::Following { leader: None } => write!(f, "knows no leader"),
            Leadership::Failed => write!(f, "failed"),
        }
    }
}

/// The state of a group for status output.
#[derive(Debug, Clone)]
pub struct GroupView {
    pub role: RaftRole,
    /// The leader, if known.
    pub leader: Option<Replica>,
    pub term: u64,
    /// The last entry in the log.
    pub last_index: u64,
    /// The last applied entry.
    pub applied_index: u64,
    /// The last purged entry.
    pub purged_index: u64,
    /// All replicas, voters and learners.
    pub replicas: Vec<Replica>,
}

/// One replica in one group. Clones share the same state.
#[derive(Clone)]
pub struct Group {
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub(super) group: GroupId,
    pub(super) replica: ReplicaId,
    pub(super) store: LogStore,
    pub(super) hosted: Arc<HostedMachine>,
    pub(super) network: Network,
    pub(super) config: Arc<openraft::Config>,
    /// Entries and bytes that stay in the log before a checkpoint.
    pub(super) kept: (u64, u64),
    heartbeat: Duration,
    pub(super) send_interval: Duration,
    pub(super) idle_after: Duration,
    /// Where openraft runs.
    pub(super) runtime: Handle,
    /// Replaced when the group is reopened.
    pub(super) instance: RwLock<Instance>,
    pub(super) leadership: watch::Sender<Leadership>,
    /// Whether the replica refuses leadership. It still votes and accepts entries.
    refuses_leadership: AtomicBool,
    /// Whether the replica was quarantined, because its applied entries contradict its leader.
    pub(super) has_diverged: AtomicBool,
    /// The last term in which this replica was asked to transfer its leadership.
    pub(super) transfer_term: AtomicU64,
    /// The last term in which such a transfer took too long.
    pub(super) overdue_transfer_term: AtomicU64,
    /// The origin of the times in `heartbeats`.
    pub(super) opened: Instant,
    pub(super) depositions: Mutex<Depositions>,
    last_permit: Mutex<Option<ElectionPermit>>,
    heartbeats: Mutex<Heartbeats>,
    leader_messages: Mutex<LeaderMessages>,
    last_round: Mutex<LastRound>,
    pub(super) questions: ReadQuestions,
    distance: Mutex<Distance>,
    listed: Mutex<Listed>,
    /// Cancelled when the replica applies nothing more.
    ended: CancellationToken,
    /// `None` once the task has been awaited.
    supervisor: tokio::sync::Mutex<Option<JoinHandle<()>>>,
}

/// An instance of openraft.
pub(super) struct Instance {
    pub(super) raft: Raft,
    /// Whether its timers run. Held while they are switched.
    pub(super) timer_runs: Mutex<bool>,
}

impl Instance {
    pub(super) fn new(raft: Raft) -> Instance {
        Instance { raft, timer_runs: Mutex::new(true) }
    }
}

impl Group {
    /// Opens the group on its store and supervises it until [`Group::stop`]. It runs on the current runtime.
    pub async fn open(opening: Opening) -> Result<Group> {
        let config = opening.options.build(opening.group.to_string()).map_err(Error::Internal)?;

        let hosted = HostedMachine::new(
            opening.machine,
            opening.flush,
            opening.fail,
            opening.local_replicas,
            opening.apply_threads,
            &opening.options,
        );
        let network = Network {
            group: opening.group,
            from: opening.replica,
            channel: opening.channel,
            held_log: Arc::default(),
            acknowledgements: Arc::default(),
            copies: Arc::default(),
            applied: hosted.applied(),
            creations: Arc::new(ReplicaCreations::new(opening.descriptor_source)),
            snapshot_throttle: opening.snapshot_throttle,
            voter_readers: Arc::default(),
            read_replica_readers: Arc::default(),
        };
        let store = LogStore::new(opening.log, opening.committed, Arc::clone(&hosted.backlog))
            .reading_at_most(portion_bytes(opening.options.bytes_kept));

        let enable_elect = !opening.refuses_leadership && store.log().lost().is_none();
        let raft = start(opening.replica, &config, enable_elect, &network, &store, &hosted).await?;

        let inner = Arc::new(Inner {
            group: opening.group,
            replica: opening.replica,
            store,
            hosted,
            network,
            config,
            kept: (opening.options.entries_kept, opening.options.bytes_kept),
            heartbeat: opening.options.heartbeat,
            send_interval: opening.options.send_interval(),
            idle_after: opening.options.idle_after,
            runtime: Handle::current(),
            instance: RwLock::new(Instance::new(raft)),
            leadership: watch::Sender::new(Leadership::Following { leader: None }),
            refuses_leadership: AtomicBool::new(opening.refuses_leadership),
            has_diverged: AtomicBool::new(false),
            transfer_term: AtomicU64::new(0),
            overdue_transfer_term: AtomicU64::new(0),
            opened: Instant::now(),
            depositions: Mutex::default(),
            last_permit: Mutex::default(),
            heartbeats: Mutex::default(),
            leader_messages: Mutex::new(LeaderMessages::new()),
            last_round: Mutex::default(),
            questions: opening.questions,
            distance: Mutex::default(),
            listed: Mutex::default(),
            ended: CancellationToken::new(),
            supervisor: tokio::sync::Mutex::default(),
        });

        let supervisor = tasks::spawn(Arc::clone(&inner).supervise());
        *inner.supervisor.lock().await = Some(supervisor);
        Ok(Group { inner })
    }

    pub fn id(&self) -> GroupId {
        self.inner.group
    }

    /// The snapshots that this replica is sending.
    pub fn copies(&self) -> Vec<CopyProgress> {
        self.inner.network.copies.progress(self.id().as_shard())
    }

    pub fn replica(&self) -> ReplicaId {
        self.inner.replica
    }

    /// Runs `work` on the runtime of the group. For work that exchanges several messages with the group or other nodes:
    /// from elsewhere, each of them would wake another thread. Dropping the handle ends the work.
    pub fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> AbortOnDropHandle<T> {
        AbortOnDropHandle::new(tasks::spawn_on(&self.inner.runtime, work))
    }

    /// The current leader and each later change.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership.subscribe()
    }

    /// The term in which this replica leads.
    ///
    /// # Errors
    /// `NotLeader` with the node of the leader, if it is known; `Unavailable` when the group stays closed.
    pub fn leading(&self) -> Result<u64> {
        let leadership = *self.inner.leadership.borrow();
        match leadership {
            Leadership::Leading { term } => Ok(term),
            Leadership::Following { leader } => {
                Err(Error::NotLeader { group: self.id(), leader: leader.map(|leader| leader.node) })
            }
            Leadership::Failed => Err(self.failed()),
        }
    }

    /// The node of the leader, if it is known. This replica is on the node `here`.
    pub fn leader(&self, here: NodeId) -> Option<NodeId> {
        match self.leading() {
            Ok(_) => Some(here),
            Err(Error::NotLeader { leader, .. }) => leader,
            Err(_) => None,
        }
    }

    /// Checks that the group is running on this node.
    ///
    /// # Errors
    /// `Unavailable` when it was reopened too often and stays closed.
    pub fn check(&self) -> Result<()> {
        match *self.inner.leadership.borrow() {
            Leadership::Leading { .. } | Leadership::Following { .. } => Ok(()),
            Leadership::Failed => Err(self.failed()),
        }
    }

    /// The error for a group that was reopened too often and stays closed.
    pub fn failed(&self) -> Error {
        Error::unavailable(
            self.id(),
            "its replica on this node failed and stays closed until the node restarts",
        )
    }

    /// The last applied position and each later change.
    pub fn applied(&self) -> watch::Receiver<Option<Position>> {
        self.inner.hosted.applied()
    }

    /// Appends a command behind all earlier proposals if this replica still leads in `term`. Waits while the
    /// queue of openraft's core is full. The returned future resolves to the state machine's result; dropping
    /// it does not withdraw the command. Not cancel-safe: a dropped call may have proposed.
    ///
    /// # Errors
    /// `NotLeader` when the command was certainly not appended. `Unknown` otherwise, with a zero request id
    /// that the caller replaces.
    pub async fn propose(&self, term: u64, command: Bytes) -> Result<BoxFuture<'static, Result<Bytes>>> {
        // openraft does not see quiet heartbeats, so its lease may have expired in an idle group.
        self.renew_lease().await;

        let proposed_at = self.inner.opened.elapsed();
        let (responder, answer) = ProgressResponder::complete_only();
        let raft = self.inner.raft();
        let sent = raft.write(Command(command)).with_leader(term).responder(responder).await;
        sent.map_err(|fatal| self.inner.stopped(&fatal))?;

        let inner = Arc::clone(&self.inner);
        Ok(async move {
            match answer.await {
                Ok(Ok(response)) => {
                    inner.distance.locked().record(proposed_at, inner.opened.elapsed());
                    Ok(response.data)
                }
                Ok(Err(error)) => Err(inner.write_error(error)),
                Err(_) => Err(unknown("the group's replica stopped")),
            }
        }
        .boxed())
    }

    /// Whether the replica was opened, has applied an entry or has seen another leader after `since`.
    pub fn has_changed_since(&self, since: Instant) -> bool {
        self.inner.hosted.last_change.is_since(since)
    }

    /// For the leader: whether a round trip to a majority costs little time.
    pub fn is_near(&self) -> bool {
        self.inner.distance.locked().is_near()
    }

    /// Returns when the replica has applied `position` or an entry of a later term. In a later term an
    /// uncommitted entry at `position` may have been truncated, and the log may now be shorter. An entry of an earlier
    /// term never counts, whatever its index. Returns an error when the replica ends before that. Cancel-safe.
    pub async fn wait_applied(&self, position: Position) -> Result<()> {
        let mut applied = self.applied();
        let catch_up = applied.wait_for(|applied| *applied >= Some(position));

        tokio::select! {
            biased;
            reached = catch_up => {
                reached.expect("the sender lives in the group");
                Ok(())
            }
            () = self.inner.ended.cancelled() => self.check_not_ended(),
        }
    }

    pub(super) fn check_not_ended(&self) -> Result<()> {
        if self.inner.ended.is_cancelled() {
            return Err(Error::NotFound { what: format!("{} of {}", self.replica(), self.id()) });
        }
        Ok(())
    }

    /// The interval at which a leader sends heartbeats.
    pub fn heartbeat(&self) -> Duration {
        self.inner.heartbeat
    }

    /// Time since the last message of the group's leader; zero on the leader itself.
    pub fn time_since_leader_message(&self) -> Duration {
        match *self.inner.leadership.borrow() {
            Leadership::Leading { .. } => Duration::ZERO,
            Leadership::Following { .. } | Leadership::Failed => self.inner.leader_messages().age(),
        }
    }

    /// The state machine's position. A checkpoint reads it before it flushes.
    pub fn machine_applied(&self) -> Applied {
        self.inner.hosted.machine().applied()
    }

    /// Removes one batch of data that no reader may request any more; true when there may be more. Blocks.
    pub fn collect(&self) -> Result<bool, MachineError> {
        let hosted = &self.inner.hosted;
        hosted.on_machine(|machine| {
            // After the replica has ended, its keys may belong to another replica.
            if self.inner.ended.is_cancelled() {
                return Ok(false);
            }
            machine.collect()
        })
    }

    /// Makes the replica refuse leadership until the process ends, because its answers as a leader might be
    /// wrong. It no longer stands for election or accepts a transfer. It still votes and accepts entries,
    /// since its group may need it for a majority. If it leads now or is about to win an election, the caller
    /// must transfer the leadership as well.
    pub fn refuse_leadership(&self) {
        // Set the flag first, so that a core that is being reopened at this moment sees it.
        self.inner.refuses_leadership.store(true, Ordering::SeqCst);
        self.inner.stop_elections();
    }

    /// Stands for election now instead of waiting for an election timeout. Used for a new shard on the node
    /// that leads its parent. Does nothing if the replica refuses leadership.
    pub async fn elect(&self) -> Result<()> {
        if self.inner.refuses_leadership() {
            return Ok(());
        }

        let raft = self.inner.raft();
        let triggered = raft.trigger().elect(false).await;
        triggered.map_err(|fatal| self.inner.stopped(&fatal))
    }

    /// On the leader: sends the committed position to all followers now instead of with the next entry or
    /// heartbeat.
    pub async fn announce(&self) -> Result<()> {
        let raft = self.inner.raft();
        let triggered = raft.trigger().heartbeat().await;
        triggered.map_err(|fatal| self.inner.stopped(&fatal))
    }

    /// The state of the group for status output.
    pub fn view(&self) -> GroupView {
        let raft = self.inner.raft();
        let failed = *self.inner.leadership.borrow() == Leadership::Failed;
        let applied_index = self.inner.hosted.applied().borrow().map_or(0, |position| position.index);
        let purged_index = self.inner.store.log().state().purged.map_or(0, |position| position.index);

        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        GroupView {
            role: if failed { RaftRole::Failed } else { role(metrics.state) },
            leader: metrics.current_leader.and_then(|id| locate_in(&metrics, id)),
            term: metrics.current_term,
            last_index: metrics.last_log_index.unwrap_or(0),
            applied_index,
            purged_index,
            replicas: membership.nodes().map(|(id, node)| Replica { id: *id, node: *node }).collect(),
        }
    }

    /// Whether reads through the replica are expected to succeed. A follower must have received a message of
    /// its leader within `message_age_max`; a leader must have been acknowledged by a majority within that
    /// time.
    pub fn is_served(&self, message_age_max: Duration) -> bool {
        if self.is_asleep() {
            return true;
        }

        let leadership = *self.inner.leadership.borrow();
        match leadership {
            Leadership::Leading { .. } => self.reaches_majority(message_age_max),
            Leadership::Following { leader: Some(_) } => self.time_since_leader_message() < message_age_max,
            Leadership::Following { leader: None } | Leadership::Failed => false,
        }
    }

    fn reaches_majority(&self, message_age_max: Duration) -> bool {
        let raft = self.inner.raft();
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();

        let is_alone = metrics.membership_config.membership().voter_ids().count() == 1;
        is_alone || self.majority_age(&metrics).is_some_and(|age| age < message_age_max)
    }

    /// Whether the replica was added and has not received any data yet. The other replicas serve its keys
    /// meanwhile.
    pub fn is_new(&self) -> bool {
        let view = self.view();
        view.role == RaftRole::Learner && view.applied_index == 0
    }

    /// Makes openraft's core panic.
    #[cfg(test)]
    pub(super) async fn panic_core(&self) {
        let _ = self.inner.raft().with_raft_state(|_| panic!("panic requested by a test")).await;
    }

    /// Stops the replica; its store stays. Queued log writes have ended when this returns.
    pub async fn stop(&self) {
        let mut supervisor = self.inner.supervisor.lock().await;
        if let Some(task) = supervisor.as_mut() {
            task.abort();
            // The supervisor may be reopening the group at this moment. Wait for it, so that the new instance
            // is shut down too.
            let _ = task.await;
        }
        *supervisor = None;
        self.inner.leave_lists();
        drop(supervisor);

        let raft = self.inner.raft();
        if let Err(error) = raft.shutdown().await {
            warn!(group = %self.inner.group, %error, "openraft shutdown failed");
        }
        self.inner.store.log().drained().await;
    }

    /// As [`Group::stop`], permanently. When this returns, nothing uses the replica's state machine any more,
    /// and callers that wait for an entry to be applied have received an error.
    pub async fn end(&self) {
        self.stop().await;
        self.inner.ended.cancel();
        self.inner.hosted.idle().await;

        // A batch of collection may still be running; no new one can begin. Wait for its lock.
        let hosted = Arc::clone(&self.inner.hosted);
        tasks::offload(move || drop(hosted.machine())).await;
    }
}

/// Starts an instance of openraft on the store, when the group is opened or reopened.
pub(super) async fn start(
    replica: ReplicaId,
    config: &Arc<openraft::Config>,
    enable_elect: bool,
    network: &Network,
    store: &LogStore,
    hosted: &Arc<HostedMachine>,
) -> Result<Raft> {
    let config = openraft::Config { enable_elect, ..openraft::Config::clone(config) };
    let applier = Arc::clone(hosted).applier(store.log().clone()).await;
    let opened = Raft::new(replica, Arc::new(config), network.clone(), store.clone(), applier).await;
    opened.map_err(|fatal| Error::Internal(format!("open {} as {replica}: {fatal}", network.group)))
}

fn role(state: openraft::ServerState) -> RaftRole {
    match state {
        openraft::ServerState::Leader => RaftRole::Leader,
        openraft::ServerState::Follower => RaftRole::Follower,
        openraft::ServerState::Candidate => RaftRole::Candidate,
        openraft::ServerState::Learner => RaftRole::Learner,
        openraft::ServerState::Shutdown => RaftRole::Failed,
    }
}

fn unknown(reason: &str) -> Error {
    Error::Unknown { request: RequestId::default(), reason: reason.to_string() }
}

impl Inner {
    pub(super) fn raft(&self) -> Raft {
        self.instance().raft.clone()
    }

    pub(super) fn instance(&self) -> RwLockReadGuard<'_, Instance> {
        self.instance.read().expect("nothing panics under this lock")
    }

    pub(super) fn stopped(&self, fatal: &Fatal<TypeConfig>) -> Error {
        Error::unavailable(self.group, format!("{} is being reopened: {fatal}", self.replica))
    }

    pub(super) fn raft_error(&self, error: &RaftError<TypeConfig>) -> Error {
        match error {
            RaftError::APIError(never) => match *never {},
            RaftError::Fatal(fatal) => self.stopped(fatal),
        }
    }

    pub(super) fn not_leader(&self, forward: &ForwardToLeader<TypeConfig>) -> Error {
        Error::NotLeader { group: self.group, leader: forward.leader_node }
    }

    fn write_error(&self, error: ClientWriteError<TypeConfig>) -> Error {
        match error {
            ClientWriteError::ForwardToLeader(forward) => self.not_leader(&forward),
            ClientWriteError::LogEntryDiscarded(_) if is_injected("unknown-reported-as-failed") => {
                Error::invalid("write", "the leader changed")
            }
            // Another leader may commit the entry.
            ClientWriteError::LogEntryDiscarded(_) => unknown("the leader changed"),
            ClientWriteError::ChangeMembershipError(_) | ClientWriteError::PreconditionFailed(_) => {
                Error::Internal(format!("openraft treated a command as a membership change: {error}"))
            }
        }
    }

    pub(super) fn refuses_leadership(&self) -> bool {
        self.refuses_leadership.load(Ordering::SeqCst) || self.store.log().lost().is_some()
    }

    /// Whether this replica was asked to transfer its leadership in this term.
    pub(super) fn is_transferring(&self, term: u64) -> bool {
        self.transfer_term.load(Ordering::SeqCst) == term
    }

    /// Records that a message of the current leader has arrived through openraft.
    pub(super) fn record_leader_message(&self) {
        self.leader_messages().record_full();
    }

    pub(super) fn leader_messages(&self) -> MutexGuard<'_, LeaderMessages> {
        let mut messages = self.leader_messages.locked();
        messages.follow_list();
        messages
    }

    pub(super) fn last_permit(&self) -> MutexGuard<'_, Option<ElectionPermit>> {
        self.last_permit.locked()
    }

    pub(super) fn last_round(&self) -> MutexGuard<'_, LastRound> {
        self.last_round.locked()
    }

    /// Locks the heartbeats, and first records the followers' answers to lists (`lists.rs`).
    pub(super) fn heartbeats(&self) -> MutexGuard<'_, Heartbeats> {
        let mut heartbeats = self.heartbeats.locked();
        for (follower, sent) in self.listed().answers() {
            heartbeats.record_accepted(follower, sent.saturating_duration_since(self.opened));
        }
        heartbeats
    }

    pub(super) fn listed(&self) -> MutexGuard<'_, Listed> {
        self.listed.locked()
    }
}

/// The replica with its node, if it is a member of the group.
pub(super) fn locate_in(metrics: &Metrics, id: ReplicaId) -> Option<Replica> {
    let membership = metrics.membership_config.membership();
    let node = membership.get_node(&id).copied()?;
    Some(Replica { id, node })
}

/// Compile-time check: any task can use a group.
const _: fn() = || {
    fn shared<T: Send + Sync + Clone>() {}
    shared::<Group>();
    fn sent<T: Send>(_: T) {}
    let _ = |group: Group| sent(async move { group.read_position().await });
};
