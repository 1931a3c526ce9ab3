//! Changes the replicas of the groups that this node leads, one change of a group at a time.
//!
//! `membership_step.rs` decides the steps, and `membership_worker.rs` performs them. A change continues when
//! its caller gives up, and a repeated request waits for the same change. A leader that fails may leave a
//! learner that was never made a voter, or a joint configuration. The next leader detects and completes that.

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
    MembershipChange { group: GroupId, change: MembershipChange, done: Done },
    Hold { group: GroupId, held: oneshot::Sender<Result<MembershipLock>> },
}

type Done = oneshot::Sender<Result<ShardDescriptor>>;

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
        let (done, outcome) = oneshot::channel();
        self.command(MembershipCommand::MembershipChange { group, change, done })?;
        outcome.await.unwrap_or_else(|_| Err(stopping()))
    }

    /// Prevents changes of the replicas of a group that this node leads. Earlier changes have ended when this
    /// returns, and later ones are refused until the lock is dropped. Cancel-safe.
    ///
    /// # Errors
    /// `NotLeader` with the leader; `Unavailable` while a change is running.
    pub async fn lock(&self, group: GroupId) -> Result<MembershipLock> {
        let (held, outcome) = oneshot::channel();
        self.command(MembershipCommand::Hold { group, held })?;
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

/// A running change.
struct Running {
    change: Option<MembershipChange>,
    waiters: Vec<Done>,
}

/// The outcome of a change.
struct Ended {
    group: GroupId,
    outcome: Result<Option<ShardDescriptor>>,
}

/// The task that performs the changes.
pub struct MembershipChanger {
    worker: Worker,
    commands: mpsc::Receiver<MembershipCommand>,
    under_way: BTreeMap<GroupId, Running>,
    work: FuturesUnordered<BoxFuture<'static, Ended>>,
    /// The last successful change of each group, if it is recent.
    done: BTreeMap<GroupId, (MembershipChange, ShardDescriptor, Instant)>,
    interrupted: BTreeMap<GroupId, (Interrupted, Instant)>,
}

impl MembershipChanger {
    /// The handle and the task.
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
            under_way: BTreeMap::new(),
            work: FuturesUnordered::new(),
            done: BTreeMap::new(),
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
            MembershipCommand::MembershipChange { group, change, done } => {
                self.begin_change(group, change, done)
            }
            MembershipCommand::Hold { group, held } => {
                // If the caller has given up, the lock is dropped at once.
                let _ = held.send(self.lock(group));
            }
        }
    }

    fn begin_change(&mut self, group: GroupId, asked: MembershipChange, done: Done) {
        if let Some(running) = self.under_way.get_mut(&group) {
            if running.change == Some(asked) {
                running.waiters.push(done);
            } else {
                answer(done, Err(busy(group)));
            }
            return;
        }
        let (led, current) = match self.worker.led(group) {
            Ok(led) => led,
            Err(error) => return answer(done, Err(error)),
        };
        match self.done.get(&group) {
            Some((change, shard, _)) if *change == asked && *shard == current => {
                answer(done, Ok(shard.clone()));
            }
            Some(_) | None if self.under_way.len() >= CHANGES_MAX => {
                answer(done, Err(overloaded()));
            }
            Some(_) | None => self.start_or_refuse(led, asked, done),
        }
    }

    fn lock(&mut self, group: GroupId) -> Result<MembershipLock> {
        if self.under_way.contains_key(&group) {
            return Err(busy(group));
        }
        self.worker.led(group)?;
        let (released, dropped) = oneshot::channel::<()>();
        let work = async move {
            // Returns when the lock is dropped.
            let _ = dropped.await;
            let outcome = Ok(None);
            Ended { group, outcome }
        };
        self.run_alone(group, None, Vec::new(), work.boxed());
        Ok(MembershipLock { _released: released })
    }

    /// A change that is refused at once never counts as running. Otherwise repeated requests could prevent
    /// the detection of an interrupted change.
    fn start_or_refuse(&mut self, group: Group, change: MembershipChange, done: Done) {
        match next_step(&group.membership(), group.replica(), change) {
            Ok(_) => self.start(group, change, vec![done]),
            Err(refusal) => answer(done, Err(refused(group.id(), refusal))),
        }
    }

    fn start(&mut self, group: Group, change: MembershipChange, waiters: Vec<Done>) {
        let (id, worker) = (group.id(), self.worker.clone());
        info!(group = %id, %change, "membership change started");
        let work = async move {
            let outcome = worker.change(&group, change).await;
            Ended { group: id, outcome: outcome.map(Some) }
        };
        self.run_alone(id, Some(change), waiters, work.boxed());
    }

    fn run_alone(
        &mut self,
        group: GroupId,
        change: Option<MembershipChange>,
        waiters: Vec<Done>,
        work: BoxFuture<'static, Ended>,
    ) {
        self.interrupted.remove(&group);
        self.under_way.insert(group, Running { change, waiters });
        self.work.push(work);
    }

    fn end(&mut self, Ended { group, outcome }: Ended) {
        let running = self.under_way.remove(&group);
        let running = running.expect("it was inserted when the change started");
        let change = running.change.map(display);
        match &outcome {
            Ok(None) => {}
            Ok(Some(_)) => info!(%group, change, "membership change done"),
            Err(error) => warn!(%group, change, %error, "membership change failed"),
        }
        if let (Ok(Some(shard)), Some(change)) = (&outcome, running.change) {
            self.done.insert(group, (change, shard.clone(), Instant::now()));
        }
        for waiter in running.waiters {
            let shard = outcome.clone().and_then(|shard| {
                shard.ok_or_else(|| Error::Internal("a membership change returned no shard".to_string()))
            });
            answer(waiter, shard);
        }
    }

    /// Completes changes that earlier leaders have left.
    fn check_groups(&mut self) {
        self.done.retain(|_, (_, _, ended)| is_recent(Some(*ended)));
        for group in self.worker.registry.groups() {
            match interrupted(&group).filter(|_| !self.under_way.contains_key(&group.id())) {
                Some(found) => self.finish_interrupted(group, found),
                None => drop(self.interrupted.remove(&group.id())),
            }
        }
    }

    fn finish_interrupted(&mut self, group: Group, found: Interrupted) {
        let now = Instant::now();
        let known = self.interrupted.entry(group.id()).or_insert((found, now));
        if known.0 != found {
            *known = (found, now);
        }
        let age = known.1.elapsed();
        // A joint configuration is completed even if many changes are running.
        if found != Interrupted::Joint && self.under_way.len() >= CHANGES_MAX {
            return;
        }
        match (found, group.id()) {
            (Interrupted::Joint, id) if age >= JOINT_MAX => {
                info!(group = %id, "completing an interrupted change of voters");
                let work = async move {
                    let outcome = group.finish_change().await.map(|()| None);
                    Ended { group: id, outcome }
                };
                self.run_alone(id, None, Vec::new(), work.boxed());
            }
            (Interrupted::Learner(replica), _) if age >= LEARNER_MAX => {
                self.start(group, MembershipChange::Promote { replica }, Vec::new());
            }
            _ => {}
        }
    }
}

fn interrupted(group: &Group) -> Option<Interrupted> {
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

fn answer(done: Done, outcome: Result<ShardDescriptor>) {
    // The caller may have given up.
    let _ = done.send(outcome);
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
