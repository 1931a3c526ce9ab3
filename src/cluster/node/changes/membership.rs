//! Changes the replicas of the groups that this node leads, one change of a group at a time.
//!
//! 1. A request arrives through `MembershipChanges`, from `agent/stepper.rs` or the server's `handler.rs`.
//! 2. `MembershipChanger` starts the change, unless the group is locked or has another running change.
//! 3. `membership_step.rs` decides each step, and `membership_worker.rs` performs it.
//! 4. All waiting callers get the outcome.
//!
//! A change continues when its caller gives up, and a repeated request waits for the same change. A leader that
//! fails may leave a learner that was never made a voter, or a joint configuration. The next leader detects such
//! an interrupted change and completes it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, interval};
use tokio_util::sync::CancellationToken;
use tracing::field::display;
use tracing::{info, warn};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::Channel;
use quorate_base::env::tasks::TaskResult;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{GroupId, ReplicaId};

use crate::node::changes::membership_step::{MembershipChange, next_step};
use crate::node::changes::membership_worker::{Candidates, Worker, is_recent, refused};
use crate::node::placement::client::PlacementClient;
use crate::node::replicas::registry::Registry;
use crate::raft::Group;

/// Concurrent changes, and waiting requests. Full: rejected as Overloaded.
const CHANGES_MAX: usize = 64;
/// How often the led groups are checked for interrupted changes.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a group may stay in a joint configuration before the leader completes the change.
const JOINT_MAX: Duration = Duration::from_secs(1);
/// How long a group may have a learner without a running change before the leader makes it a voter.
const LEARNER_MAX: Duration = Duration::from_secs(10);

/// Requests changes of membership. Clones share the task.
#[derive(Clone)]
pub struct MembershipChanges {
    commands: mpsc::Sender<MembershipCommand>,
    candidates: Arc<Candidates>,
}

enum MembershipCommand {
    Change { group: GroupId, change: MembershipChange, waiter: Waiter },
    Lock { group: GroupId, reply: oneshot::Sender<Result<MembershipLock>> },
}

type Waiter = oneshot::Sender<Result<ShardDescriptor>>;

/// While this exists, this node does not change the replicas of the group.
pub struct MembershipLock {
    _released: oneshot::Sender<()>,
}

impl MembershipChanges {
    /// Changes the replicas of a group that this node leads, and returns the resulting shard. A repeated
    /// request waits for the same change, or gets its outcome again. Cancel-safe: a dropped call continues.
    ///
    /// # Errors
    /// `NotLeader` with the leader, also after the leadership was transferred because the leader itself is to
    /// be removed; `Invalid` if the change is impossible; `Unavailable` while another change is running.
    pub async fn change(&self, group: GroupId, change: MembershipChange) -> Result<ShardDescriptor> {
        let (waiter, outcome) = oneshot::channel();
        self.command(MembershipCommand::Change { group, change, waiter })?;
        outcome.await.unwrap_or_else(|_| Err(stopping()))
    }

    /// Prevents changes of the replicas of a group that this node leads. Earlier changes have ended when this
    /// returns, and later ones are refused until the lock is dropped. Cancel-safe.
    ///
    /// # Errors
    /// `NotLeader` with the leader; `Unavailable` while a change is running.
    pub async fn lock(&self, group: GroupId) -> Result<MembershipLock> {
        let (reply, outcome) = oneshot::channel();
        self.command(MembershipCommand::Lock { group, reply })?;
        outcome.await.unwrap_or_else(|_| Err(stopping()))
    }

    fn command(&self, command: MembershipCommand) -> Result<()> {
        self.commands.try_send(command).map_err(|_| overloaded())
    }

    /// Whether this node is adding the replica to its group, or has done so in the last 10 s. As long as this
    /// node leads the group, no other node can add it.
    pub fn may_become_member(&self, replica: ReplicaId) -> bool {
        self.candidates.has(replica)
    }
}

/// What an interrupted change has left.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interrupted {
    Joint,
    Learner(ReplicaId),
}

/// The work that occupies a group: a requested change, a lock, or the completion of an interrupted change.
struct Running {
    /// `None` for a lock, and while a joint configuration is being completed.
    change: Option<MembershipChange>,
    waiters: Vec<Waiter>,
}

/// The outcome of the work that occupied a group.
struct Ended {
    group: GroupId,
    /// Has no shard if `Running::change` is `None`.
    outcome: Result<Option<ShardDescriptor>>,
}

/// A successful change, kept to answer a repeated request.
struct CompletedChange {
    change: MembershipChange,
    /// The shard after the change.
    shard: ShardDescriptor,
    ended_at: Instant,
}

/// The task that performs the changes.
pub struct MembershipChanger {
    worker: Worker,
    commands: mpsc::Receiver<MembershipCommand>,
    running: BTreeMap<GroupId, Running>,
    work: FuturesUnordered<BoxFuture<'static, Ended>>,
    /// The last successful change of each group, if it is recent.
    completed: BTreeMap<GroupId, CompletedChange>,
    /// What an interrupted change has left in each group, and when this node first saw it.
    interrupted: BTreeMap<GroupId, (Interrupted, Instant)>,
}

impl MembershipChanger {
    /// Creates the handle and the task.
    pub fn new(
        registry: Arc<Registry>,
        placement: PlacementClient,
        channel: Arc<dyn Channel>,
    ) -> (MembershipChanges, MembershipChanger) {
        let (commands, waiting) = mpsc::channel(CHANGES_MAX);
        let candidates = Arc::new(Candidates::default());

        let changer = MembershipChanger {
            worker: Worker { registry, placement, channel, candidates: Arc::clone(&candidates) },
            commands: waiting,
            running: BTreeMap::new(),
            work: FuturesUnordered::new(),
            completed: BTreeMap::new(),
            interrupted: BTreeMap::new(),
        };
        (MembershipChanges { commands, candidates }, changer)
    }

    /// Runs until `stop`, which interrupts running changes as a crash does.
    pub async fn run(mut self, stop: CancellationToken) -> TaskResult {
        let mut ticks = interval(CHECK_INTERVAL);
        loop {
            // All of these are cancel-safe: a dropped one has taken nothing.
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                Some(ended) = self.work.next() => self.end(ended),
                Some(command) = self.commands.recv() => self.begin(command),
                _ = ticks.tick() => self.check_groups(),
            }
        }
    }

    fn begin(&mut self, command: MembershipCommand) {
        match command {
            MembershipCommand::Change { group, change, waiter } => self.begin_change(group, change, waiter),
            MembershipCommand::Lock { group, reply } => {
                // If the caller has given up, the lock is dropped at once.
                let _ = reply.send(self.lock(group));
            }
        }
    }

    fn begin_change(&mut self, group: GroupId, change: MembershipChange, waiter: Waiter) {
        if let Some(running) = self.running.get_mut(&group) {
            if running.change == Some(change) {
                running.waiters.push(waiter);
            } else {
                answer(waiter, Err(busy(group)));
            }
            return;
        }

        let (led_group, current) = match self.worker.led_group(group) {
            Ok(led) => led,
            Err(error) => return answer(waiter, Err(error)),
        };

        // A repeated request gets the earlier outcome, unless the shard has changed since.
        if let Some(completed) = self.completed.get(&group)
            && completed.change == change
            && completed.shard == current
        {
            return answer(waiter, Ok(completed.shard.clone()));
        }
        if self.running.len() >= CHANGES_MAX {
            return answer(waiter, Err(overloaded()));
        }

        self.start_or_refuse(led_group, change, waiter);
    }

    fn lock(&mut self, group: GroupId) -> Result<MembershipLock> {
        if self.running.contains_key(&group) {
            return Err(busy(group));
        }
        self.worker.led_group(group)?;

        // The lock occupies the group like a change, and ends when the caller drops it.
        let (released, dropped) = oneshot::channel::<()>();
        let work = async move {
            let _ = dropped.await;
            Ended { group, outcome: Ok(None) }
        };
        self.run_exclusively(group, None, Vec::new(), work.boxed());
        Ok(MembershipLock { _released: released })
    }

    /// A change that is refused at once never counts as running. Otherwise repeated requests could prevent
    /// the detection of an interrupted change.
    fn start_or_refuse(&mut self, group: Group, change: MembershipChange, waiter: Waiter) {
        match next_step(&group.membership(), group.replica(), change) {
            Ok(_) => self.start(group, change, vec![waiter]),
            Err(refusal) => answer(waiter, Err(refused(group.id(), refusal))),
        }
    }

    fn start(&mut self, group: Group, change: MembershipChange, waiters: Vec<Waiter>) {
        let id = group.id();
        let worker = self.worker.clone();
        info!(group = %id, %change, "membership change started");

        let work = async move {
            let outcome = worker.change(&group, change).await;
            Ended { group: id, outcome: outcome.map(Some) }
        };
        self.run_exclusively(id, Some(change), waiters, work.boxed());
    }

    /// Occupies the group until `work` has ended.
    fn run_exclusively(
        &mut self,
        group: GroupId,
        change: Option<MembershipChange>,
        waiters: Vec<Waiter>,
        work: BoxFuture<'static, Ended>,
    ) {
        self.interrupted.remove(&group);
        self.running.insert(group, Running { change, waiters });
        self.work.push(work);
    }

    fn end(&mut self, Ended { group, outcome }: Ended) {
        let running = self.running.remove(&group);
        let running = running.expect("it was inserted when the change started");

        let change = running.change.map(display);
        match &outcome {
            Ok(None) => {}
            Ok(Some(_)) => info!(%group, change, "membership change done"),
            Err(error) => warn!(%group, change, %error, "membership change failed"),
        }

        if let (Ok(Some(shard)), Some(change)) = (&outcome, running.change) {
            let completed = CompletedChange { change, shard: shard.clone(), ended_at: Instant::now() };
            self.completed.insert(group, completed);
        }

        for waiter in running.waiters {
            let shard = match outcome.clone() {
                Ok(Some(shard)) => Ok(shard),
                Ok(None) => Err(Error::Internal("a membership change returned no shard".to_string())),
                Err(error) => Err(error),
            };
            answer(waiter, shard);
        }
    }

    /// Forgets old outcomes, and completes the changes that earlier leaders have left unfinished.
    fn check_groups(&mut self) {
        self.completed.retain(|_, completed| is_recent(Some(completed.ended_at)));

        for group in self.worker.registry.groups() {
            if let Some(found) = find_interrupted(&group)
                && !self.running.contains_key(&group.id())
            {
                self.maybe_finish_interrupted(group, found);
            } else {
                self.interrupted.remove(&group.id());
            }
        }
    }

    /// Completes an interrupted change once the group has stayed in the same state for long enough.
    fn maybe_finish_interrupted(&mut self, group: Group, found: Interrupted) {
        let id = group.id();
        let now = Instant::now();
        let (known, since) = self.interrupted.entry(id).or_insert((found, now));
        if *known != found {
            *known = found;
            *since = now;
        }
        let age = since.elapsed();

        // A joint configuration is completed even if many changes are running.
        if found != Interrupted::Joint && self.running.len() >= CHANGES_MAX {
            return;
        }

        match found {
            Interrupted::Joint if age >= JOINT_MAX => {
                info!(group = %id, "completing an interrupted change of voters");
                let work = async move {
                    let outcome = group.finish_change().await.map(|()| None);
                    Ended { group: id, outcome }
                };
                self.run_exclusively(id, None, Vec::new(), work.boxed());
            }
            Interrupted::Learner(replica) if age >= LEARNER_MAX => {
                self.start(group, MembershipChange::Promote { replica }, Vec::new());
            }
            Interrupted::Joint | Interrupted::Learner(_) => {}
        }
    }
}

fn find_interrupted(group: &Group) -> Option<Interrupted> {
    // A group does not sleep while its replicas change.
    if group.is_asleep() || group.leading().is_err() {
        return None;
    }

    if group.is_joint() {
        return Some(Interrupted::Joint);
    }
    let learner = group.learner()?;
    Some(Interrupted::Learner(learner.id))
}

fn answer(waiter: Waiter, outcome: Result<ShardDescriptor>) {
    // The caller may have given up.
    let _ = waiter.send(outcome);
}

fn busy(group: GroupId) -> Error {
    Error::unavailable(group, "another change of its replicas is running")
}

fn stopping() -> Error {
    Error::unavailable("the node", "it is stopping")
}

fn overloaded() -> Error {
    Error::Overloaded { queue: "membership changes".to_string(), retry_after: Duration::from_secs(1) }
}
