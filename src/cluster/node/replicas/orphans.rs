//! Finds and destroys orphans: replicas that were removed from their group. Every move ends here, since the leader's
//! notification only starts a check.
//!
//! **Only the leader's answer counts.** The leader gives it after a round to a quorum, since a deposed leader
//! may not have the current membership. If the shard was absorbed by another shard, the leader of that one
//! answers. Until then the replica keeps all its data: it may have just been added. It does not disturb its
//! group, since the members refuse it their votes while they have a leader.
//!
//! The exception is an empty replica of a shard that no longer exists. A leader without a majority can create one during a
//! recovery, and then no leader ever answers for it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};
use tokio::sync::mpsc;
use tokio::time::{Instant, interval};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use quorate_api::error::Error;
use quorate_api::wire::request::{
    Call, Channel, InternalRequest, MembershipStatus, ReplicaName, RoutingRequest, ShardRoute,
};
use quorate_base::env::tasks::{TaskResult, offload};
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{NodeId, ReplicaId, ShardId};
use quorate_storage::engine::Engine;
use quorate_storage::shard;
use quorate_storage::shard::merge;

use crate::node::members::member_list::Nodes;
use crate::node::replicas::manager::ReplicaManagerHandle;
use crate::node::replicas::registry::Registry;
use crate::node::replicas::removal_checks::{CheckSchedule, ReplicaStatus, may_be_removed};
use crate::raft::Group;

/// How often the replicas are examined.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Hints that wait. Full: the hint is dropped. The replica is found later without it.
const HINTS_WAITING_MAX: usize = 1_024;
/// Replicas that are checked concurrently.
const CHECKS_MAX: usize = 32;
/// How long a node may take to answer, including a round to a quorum.
const ANSWER_MAX: Duration = Duration::from_secs(1);

/// Reports replicas that may have been removed. Clones share the task.
#[derive(Clone)]
pub struct RemovalHints {
    replicas: mpsc::Sender<ReplicaId>,
}

impl RemovalHints {
    /// Has the replica checked now, if it is on this node.
    pub fn may_have_left(&self, replica: ReplicaId) {
        // For a full queue see `HINTS_WAITING_MAX`.
        let _ = self.replicas.try_send(replica);
    }
}

/// Checks replicas that may have been removed, and destroys orphans.
pub struct OrphanRemover {
    me: NodeId,
    registry: Arc<Registry>,
    engine: Arc<dyn Engine>,
    replica_manager: ReplicaManagerHandle,
    channel: Arc<dyn Channel>,
    nodes: Nodes,
    hints: mpsc::Receiver<ReplicaId>,
    schedule: CheckSchedule,
    started: Instant,
}

impl OrphanRemover {
    /// The task, and the handle for hints.
    pub fn new(
        me: NodeId,
        (registry, engine): (Arc<Registry>, Arc<dyn Engine>),
        replica_manager: ReplicaManagerHandle,
        channel: Arc<dyn Channel>,
        nodes: Nodes,
    ) -> (RemovalHints, OrphanRemover) {
        let (replicas, hints) = mpsc::channel(HINTS_WAITING_MAX);
        let orphans = OrphanRemover {
            me,
            registry,
            engine,
            replica_manager,
            channel,
            nodes,
            hints,
            schedule: CheckSchedule::default(),
            started: Instant::now(),
        };
        (RemovalHints { replicas }, orphans)
    }

    /// Runs until `stop`.
    pub async fn run(mut self, stop: CancellationToken) -> TaskResult {
        let mut ticks = interval(CHECK_INTERVAL);
        loop {
            let candidates = tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                Some(hint) = self.hints.recv() => self.hinted(hint),
                _ = ticks.tick() => self.due(),
            };
            // An interrupted check is repeated after the next start.
            let asked = stop.run_until_cancelled(self.check_all(candidates));
            if asked.await.is_none() {
                return Ok(());
            }
        }
    }

    fn hinted(&self, hint: ReplicaId) -> Vec<Group> {
        let mut groups = self.registry.groups();
        groups.retain(|group| group.replica() == hint);
        groups
    }

    fn due(&mut self) -> Vec<Group> {
        let mut groups = self.registry.groups();
        groups.retain(|group| self.status(group).is_some_and(may_be_removed));
        let ids: Vec<ReplicaId> = groups.iter().map(Group::replica).collect();
        let now_ms = self.started.elapsed().as_millis() as u64;
        let due = self.schedule.take_due(&ids, now_ms);
        groups.retain(|group| due.contains(&group.replica()));
        groups
    }

    /// `None` if the replica is no longer on this node.
    fn status(&self, group: &Group) -> Option<ReplicaStatus> {
        let descriptor = self.registry.descriptor(group.id()).ok()?;
        let mut listed = descriptor.replicas.iter();
        Some(ReplicaStatus {
            since_leader_ms: group.time_since_leader_message().as_millis() as u64,
            is_filled: group.machine_applied().position.is_some(),
            is_listed: listed.any(|listed| listed.id == group.replica()),
        })
    }

    async fn check_all(&self, groups: Vec<Group>) {
        let questions = groups.into_iter().map(|group| self.check(group));
        let mut asked = stream::iter(questions).buffer_unordered(CHECKS_MAX);
        while asked.next().await.is_some() {}
    }

    async fn check(&self, group: Group) {
        let name = ReplicaName { shard: group.id().as_shard(), replica: group.replica() };
        let Ok(known) = self.registry.descriptor(group.id()) else {
            return;
        };
        let answer = self.ask_leader(name, &known).await;
        debug!(shard = %name.shard, replica = %name.replica, ?answer, "membership checked");
        let is_filled = group.applied().borrow().is_some();
        let belongs = match answer {
            Some((status, shard)) => self.may_be_needed(name.shard, status, &shard).await,
            None if is_filled => true,
            None => !self.has_ended(&known).await,
        };
        if belongs {
            return;
        }
        info!(shard = %name.shard, replica = %name.replica, "replica was removed from its group; destroying it");
        if let Err(error) = self.replica_manager.destroy(name.replica).await {
            debug!(replica = %name.replica, %error, "replica not destroyed yet");
        }
    }

    /// Whether a shard is known to exist no longer: another one with higher bounds has its first key. The routes of this node
    /// would not do, since they have gaps until a request needs them.
    async fn has_ended(&self, shard: &ShardDescriptor) -> bool {
        let locate = |node| {
            let request = RoutingRequest::locate(shard.range.start.clone());
            self.channel.node(node).ask(Call {
                request,
                deadline: ANSWER_MAX,
                forwarded: true,
                cluster: None,
            })
        };
        let others = (self.nodes)().into_iter().filter(|node| *node != self.me);
        let is_newer = |it: ShardRoute| it.shard.id != shard.id && it.shard.epoch.bounds > shard.epoch.bounds;
        shard.id != ShardId::PLACEMENT
            && join_all(others.map(locate)).await.into_iter().flatten().any(is_newer)
    }

    /// Whether the replica is still a member, or is needed by a merge that is not applied here yet.
    async fn may_be_needed(
        &self,
        orphan: ShardId,
        status: MembershipStatus,
        shard: &ShardDescriptor,
    ) -> bool {
        let absorbed = match status {
            MembershipStatus::NonMember => return false,
            MembershipStatus::Member | MembershipStatus::NotYet => return true,
            MembershipStatus::Absorbed(absorbed) => absorbed,
        };
        // Read the rows from the engine: a replica stopped for a merge is not in the registry, and may itself
        // have to absorb this one.
        let engine = Arc::clone(&self.engine);
        let Ok(rows) = offload(move || shard::rows(engine.as_ref())).await else {
            return true;
        };
        // Replicas that have already absorbed the shard do not need this replica any more.
        let rows = rows.into_iter().map(|(_, row)| row);
        let needing = rows.filter(|row| !row.merge.absorbed.contains(&orphan));
        let here: Vec<_> = needing.map(|row| row.descriptor).collect();
        !merge::may_destroy_absorbed(shard, &absorbed, &here)
    }

    /// The answer of the shard's leader, which any node may name; `None` if no leader answers.
    async fn ask_leader(
        &self,
        name: ReplicaName,
        shard: &ShardDescriptor,
    ) -> Option<(MembershipStatus, ShardDescriptor)> {
        let mut nodes: VecDeque<NodeId> = shard.replicas.iter().map(|replica| replica.node).collect();
        nodes.extend((self.nodes)());
        let mut asked = vec![self.me];
        while let Some(node) = nodes.pop_front() {
            if asked.contains(&node) {
                continue;
            }
            asked.push(node);
            match self.ask(node, name).await {
                Ok(answer) => return Some(answer),
                Err(Error::NotLeader { leader: Some(leader), .. }) => nodes.push_front(leader),
                Err(_) => {}
            }
        }
        None
    }

    async fn ask(
        &self,
        node: NodeId,
        name: ReplicaName,
    ) -> Result<(MembershipStatus, ShardDescriptor), Error> {
        let request = InternalRequest::membership(name);
        let call = Call { request, deadline: ANSWER_MAX, forwarded: true, cluster: None };
        self.channel.node(node).ask(call).await
    }
}
