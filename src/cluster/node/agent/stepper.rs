//! Performs placement's steps for the shards that this node leads, one step of a shard at a time.
//!
//! `reporter.rs` queues the steps that placement sends. The [`Stepper`] starts them, the [`Worker`] performs them,
//! mostly through `node/changes`, and each success wakes the reporter. `placement/operator.rs` has the whole flow.
//!
//! Placement returns a step with each report until it observes that the step is done, so nothing needs to be
//! stored here. A step for a busy shard is dropped, and one for another epoch is refused. Leadership
//! transfers do not wait for other steps: a node that is being drained transfers its leaderships within
//! seconds, even while it adds a replica that needs ten minutes to catch up. The next leader continues that
//! change.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::Channel;
use quorate_base::env::tasks::{TaskResult, offload};
use quorate_base::types::node::DiskSpace;
use quorate_base::types::operator::{SplitPoint, Step};
use quorate_base::types::report::ShardStep;
use quorate_base::types::shard::{ShardDescriptor, Size};
use quorate_base::types::{GroupId, Key, NodeId, ShardId};

use crate::node::agent::fitness::FitnessTable;
use crate::node::agent::succession_driver::check_successor;
use crate::node::changes::membership::MembershipChanges;
use crate::node::changes::membership_step::MembershipChange;
use crate::node::changes::merge::{MergePlan, Merges};
use crate::node::changes::split;
use crate::node::placement::client::PlacementClient;
use crate::node::replicas::registry::Registry;
use crate::node::replicas::replica::Replica;
use crate::node::routing::keyspaces::Keyspaces;
use crate::node::routing::router::Router;

/// Steps that wait. Full: further steps are dropped, and placement sends them again.
const STEPS_WAITING_MAX: usize = 256;

/// The pause before the same step is tried again.
const STEP_PAUSE: Duration = Duration::from_secs(1);

/// Accepts steps. Clones share the queue.
#[derive(Clone)]
pub struct StepQueue {
    queue: mpsc::Sender<ShardStep>,
    done: Arc<Notify>,
}

impl StepQueue {
    /// Queues steps, and drops those that do not fit.
    pub fn push(&self, steps: Vec<ShardStep>) {
        for step in steps {
            if self.queue.try_send(step).is_err() {
                return;
            }
        }
    }

    /// Returns when a step has succeeded since the last call. Cancel-safe.
    pub async fn succeeded(&self) {
        self.done.notified().await;
    }
}

/// The task that performs the steps.
pub struct Stepper {
    worker: Worker,
    queue: mpsc::Receiver<ShardStep>,
    done: Arc<Notify>,
    busy: BusyShards,
    /// The last step of each shard, which is not repeated within `STEP_PAUSE`.
    recently_ended: BTreeMap<ShardId, EndedStep>,
    in_flight: FuturesUnordered<BoxFuture<'static, (ShardStep, Result<()>)>>,
}

/// A step that has succeeded or failed.
struct EndedStep {
    step: Step,
    ended_at: Instant,
}

/// The components that perform the steps. Clones share them.
#[derive(Clone)]
pub struct Worker {
    pub me: NodeId,
    /// The replicas on this node.
    pub registry: Arc<Registry>,
    /// Allocates ids.
    pub placement: PlacementClient,
    /// Decide whether a split needs exact sizes.
    pub keyspaces: Arc<Keyspaces>,
    /// Changes the replicas of groups.
    pub changes: MembershipChanges,
    /// Merges shards.
    pub merges: Merges,
    /// Receives the routes of new shards.
    pub router: Arc<Router>,
    /// Has the free disk space of the other nodes.
    pub channel: Arc<dyn Channel>,
    pub fitness: Arc<FitnessTable>,
    /// Returns the free disk space of this node.
    pub disk_space: Arc<dyn Fn() -> DiskSpace + Send + Sync>,
}

impl Stepper {
    /// Returns the queue for new steps, and the task that performs them.
    pub fn new(worker: Worker) -> (StepQueue, Stepper) {
        let (sender, receiver) = mpsc::channel(STEPS_WAITING_MAX);
        let done = Arc::new(Notify::new());
        let stepper = Stepper {
            worker,
            queue: receiver,
            done: Arc::clone(&done),
            busy: BusyShards::default(),
            recently_ended: BTreeMap::new(),
            in_flight: FuturesUnordered::new(),
        };
        (StepQueue { queue: sender, done }, stepper)
    }

    /// Runs until `stop`, which interrupts running steps as a crash does.
    pub async fn run(mut self, stop: CancellationToken) -> TaskResult {
        loop {
            // All branches are cancel-safe: a dropped future has consumed no step or outcome.
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                Some((step, outcome)) = self.in_flight.next() => self.end(&step, &outcome),
                Some(step) = self.queue.recv() => self.begin(step),
            }
        }
    }

    /// Starts a step, unless it has just ended or its shard is busy.
    fn begin(&mut self, step: ShardStep) {
        // Placement repeats an ended step if it has not seen the result yet, or if the step has failed. An
        // immediate retry would fail again.
        self.recently_ended.retain(|_, ended| ended.ended_at.elapsed() < STEP_PAUSE);
        let is_repeat = self.recently_ended.get(&step.shard).is_some_and(|ended| ended.step == step.step);
        if is_repeat {
            return;
        }
        if !self.busy.try_begin(&step) {
            return;
        }

        let worker = self.worker.clone();
        let work = async move {
            let outcome = worker.perform(&step).await;
            (step, outcome)
        };
        self.in_flight.push(work.boxed());
    }

    fn end(&mut self, step: &ShardStep, outcome: &Result<()>) {
        self.busy.end(step);
        let ended = EndedStep { step: step.step.clone(), ended_at: Instant::now() };
        self.recently_ended.insert(step.shard, ended);

        let shard = step.shard;
        match outcome {
            Ok(()) => {
                debug!(%shard, step = %step.step, "step done");
                self.done.notify_one();
            }
            // Expected: placement decided on outdated state, which the next reports correct.
            Err(Error::StaleEpoch { .. } | Error::NotLeader { .. }) => {
                debug!(%shard, step = %step.step, "step not done: the shard has changed");
            }
            Err(error) => warn!(%shard, step = %step.step, %error, "step not done"),
        }
    }
}

/// The shards with a running step. Leadership transfers run independently of other steps.
#[derive(Default)]
struct BusyShards {
    transfers: BTreeSet<ShardId>,
    other_steps: BTreeSet<ShardId>,
}

impl BusyShards {
    /// Marks the shard as busy. Returns false if it already is.
    fn try_begin(&mut self, step: &ShardStep) -> bool {
        self.shards_for(&step.step).insert(step.shard)
    }

    fn end(&mut self, step: &ShardStep) {
        self.shards_for(&step.step).remove(&step.shard);
    }

    fn shards_for(&mut self, step: &Step) -> &mut BTreeSet<ShardId> {
        if matches!(step, Step::TransferLeader(_)) { &mut self.transfers } else { &mut self.other_steps }
    }
}

/// A step applies only to the epoch for which it was planned.
fn check_epoch(current: ShardDescriptor, step: &ShardStep) -> Result<()> {
    if current.epoch != step.epoch {
        return Err(Error::StaleEpoch { group: step.shard.group(), current: vec![current] });
    }
    Ok(())
}

/// Refuses to transfer leadership to a node with less free disk space. A node with low disk space would
/// transfer it back, and reject puts until then. Placement observes that the transfer failed, and chooses
/// another node.
fn check_target_space(group: GroupId, here: DiskSpace, there: Option<DiskSpace>) -> Result<()> {
    match there {
        Some(there) if there < here && group != GroupId::Placement => {
            let reason = "the new leader's node has too little free disk space";
            Err(Error::unavailable(group, reason))
        }
        Some(_) | None => Ok(()),
    }
}

impl Worker {
    async fn perform(&self, step: &ShardStep) -> Result<()> {
        let id = step.shard.group();
        check_epoch(self.registry.descriptor(id)?, step)?;

        match &step.step {
            Step::AddReplica(node) => self.change_membership(id, MembershipChange::Add { node: *node }).await,
            Step::AddReadReplica(node) => {
                self.change_membership(id, MembershipChange::AddReadReplica { node: *node }).await
            }
            Step::RemoveReplica(leaving) => {
                if leaving.node == self.me {
                    check_successor(&self.fitness, &self.registry.group(id)?, None).await?;
                }
                let change = MembershipChange::Remove { replica: leaving.id };
                self.change_membership(id, change).await
            }
            Step::TransferLeader(node) => {
                check_target_space(id, (self.disk_space)(), self.channel.disk_space(*node))?;
                let group = self.registry.group(id)?;
                check_successor(&self.fitness, &group, Some(*node)).await?;
                group.transfer_leader(Some(*node)).await
            }
            Step::Split(at) => self.split(&self.registry.shard(step.shard)?, at).await,
            Step::Merge { right, epoch } => {
                let plan = MergePlan {
                    left: step.shard,
                    left_epoch: step.epoch,
                    right: *right,
                    right_epoch: *epoch,
                };
                self.merge(plan).await
            }
        }
    }

    async fn change_membership(&self, id: GroupId, change: MembershipChange) -> Result<()> {
        self.changes.change(id, change).await.map(drop)
    }

    async fn split(&self, replica: &Replica, at: &SplitPoint) -> Result<()> {
        let (key, left_size) = match at {
            SplitPoint::Key(key) => (key.clone(), None),
            SplitPoint::Middle => {
                let (key, left_size) = find_middle(replica).await?;
                (key, Some(left_size))
            }
        };

        let (_, right) = split::split(replica, &self.placement, &self.keyspaces, key, left_size).await?;
        self.router.learn(&right, Some(self.me));
        Ok(())
    }

    async fn merge(&self, plan: MergePlan) -> Result<()> {
        let merged = self.merges.merge(plan).await?;
        self.router.learn(&merged, Some(self.me));
        Ok(())
    }
}

/// The key that splits the shard into halves of equal size, and the size of the left half.
async fn find_middle(replica: &Replica) -> Result<(Key, Size)> {
    let reader = replica.reader().clone();
    let group = replica.group().id();

    match offload(move || reader.middle()).await {
        Ok(Some(middle)) => Ok(middle),
        Ok(None) => Err(Error::unavailable(group, "it cannot be split: it has fewer than two keys")),
        Err(error) => Err(Error::Internal(format!("measure {group}: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::KeyRange;
    use quorate_base::types::shard::Epoch;

    #[test]
    fn leadership_transfers_run_beside_other_steps_and_those_run_one_at_a_time() {
        let step = |shard, step| ShardStep { shard: ShardId(shard), epoch: Epoch::default(), step };
        let add = |shard| step(shard, Step::AddReplica(NodeId(4)));
        let pass = |to| step(5, Step::TransferLeader(NodeId(to)));
        let mut busy = BusyShards::default();
        assert!(busy.try_begin(&add(5)) && busy.try_begin(&add(6)));
        assert!(!busy.try_begin(&step(5, Step::Split(SplitPoint::Middle))));
        assert!(busy.try_begin(&pass(2)) && !busy.try_begin(&pass(3)));
        busy.end(&pass(2));
        assert!(busy.try_begin(&pass(3)) && !busy.try_begin(&add(5)));
        busy.end(&add(5));
        assert!(busy.try_begin(&step(5, Step::Split(SplitPoint::Middle))));
    }

    #[test]
    fn leadership_is_not_transferred_to_a_node_with_less_disk_space() {
        let shard = GroupId::Shard(ShardId(5));
        for there in [None, Some(DiskSpace::Enough)] {
            assert_eq!(check_target_space(shard, DiskSpace::Enough, there), Ok(()));
        }
        for there in [Some(DiskSpace::Low), Some(DiskSpace::Full)] {
            let check = |group, here| check_target_space(group, here, there);
            assert!(check(shard, DiskSpace::Enough).is_err());
            assert_eq!(check(GroupId::Placement, DiskSpace::Enough), Ok(()));
            assert_eq!(check(shard, DiskSpace::Full), Ok(()), "no node has more");
        }
    }

    #[test]
    fn a_step_for_another_epoch_is_refused_with_the_current_shard() {
        let epoch = |conf, bounds| Epoch { conf, bounds };
        let current = ShardDescriptor {
            id: ShardId(5),
            range: KeyRange::ALL,
            epoch: epoch(3, 4),
            replicas: Vec::new(),
        };
        let check = |epoch| {
            let step = ShardStep { shard: ShardId(5), epoch, step: Step::Split(SplitPoint::Middle) };
            check_epoch(current.clone(), &step)
        };
        assert_eq!(check(epoch(3, 4)), Ok(()));
        let stale =
            Err(Error::StaleEpoch { group: GroupId::Shard(ShardId(5)), current: vec![current.clone()] });
        for other in [epoch(2, 4), epoch(3, 3), epoch(4, 4), epoch(3, 5)] {
            assert_eq!(check(other), stale);
        }
    }
}
