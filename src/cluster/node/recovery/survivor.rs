//! Answers the coordinator of a recovery on a surviving node.
//!
//! One task handles the requests in their order. So a step is completed also if its coordinator has ended, and a survey never
//! sees half of one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{
    Call, Channel, Fence, FormResponse, InternalRequest, NodeSurvey, RecoveryStep, SurveyedReplica,
};
use quorate_base::env::files::Files;
use quorate_base::env::tasks::{TaskResult, offload};
use quorate_base::types::node::Member;
use quorate_base::types::shard::Replica;
use quorate_base::types::{GroupId, NodeId, Timestamp};
use quorate_storage::shard::ShardReader;
use quorate_storage::wal::Wal;

use crate::node::members::access::Access;
use crate::node::members::initial_nodes::Formed;
use crate::node::members::introductions::identification;
use crate::node::members::member_list::Members;
use crate::node::members::saved_list::SavedList;
use crate::node::members::standby::StandbyMark;
use crate::node::replicas::cluster_clock::ClusterClock;
use crate::node::replicas::manager::ReplicaManagerHandle;
use crate::node::replicas::registry::Registry;
use crate::node::routing::keyspaces::Keyspaces;
use crate::node::routing::router::Router;
use crate::raft::Group;

const FILE: &str = "recovery";
/// Requests that wait. Full: the caller waits.
const WAITING_MAX: usize = 8;
/// How long a node may take to show that it is not lost. A new connection may take one second of it.
const PROBE_MAX: Duration = Duration::from_secs(2);
/// Undecided keys of one replica in a survey.
const UNDECIDED_MAX: usize = 16;

/// The parts of a node that a recovery reads and changes.
pub struct SurvivorParts {
    pub own: Member,
    pub formed: Formed,
    pub registry: Arc<Registry>,
    pub wal: Wal,
    pub replica_manager: ReplicaManagerHandle,
    pub members: Arc<Members>,
    pub keyspaces: Arc<Keyspaces>,
    pub router: Arc<Router>,
    pub access: Arc<Access>,
    pub standby: Arc<StandbyMark>,
    pub clock: ClusterClock,
    pub channel: Arc<dyn Channel>,
}

enum Job {
    Survey(oneshot::Sender<Result<NodeSurvey>>),
    Step(RecoveryStep, oneshot::Sender<Result<()>>),
}

/// Sends requests to the task. Clones share it.
#[derive(Clone)]
pub struct SurvivorHandle {
    jobs: mpsc::Sender<Job>,
    pub(super) parts: Arc<SurvivorParts>,
    pub(super) started: Instant,
}

impl SurvivorHandle {
    /// What this node has, and which nodes answer it at the addresses of the `probed` ones. Cancel-safe.
    pub async fn survey(&self, probed: Vec<NodeId>) -> Result<NodeSurvey> {
        let probes = join_all(probed.iter().map(|node| self.answering_at(*node)));
        let (answers, leaders) = tokio::join!(probes, self.active_leaders(&probed));
        let answering = answers.into_iter().flatten().chain(leaders).collect();
        Ok(NodeSurvey { answering, ..self.ask(Job::Survey).await? })
    }

    /// Performs a step. Cancel-safe: a dropped call continues.
    pub async fn step(&self, step: RecoveryStep) -> Result<()> {
        self.ask(|done| Job::Step(step, done)).await
    }

    async fn ask<T>(&self, job: impl FnOnce(oneshot::Sender<Result<T>>) -> Job) -> Result<T> {
        let stopping = || Error::unavailable("the node", "it is stopping");
        let (done, answer) = oneshot::channel();
        self.jobs.send(job(done)).await.map_err(|_| stopping())?;
        answer.await.map_err(|_| stopping())?
    }

    /// Those of the nodes that still send heartbeats to this one, which may be unable to call them.
    async fn active_leaders(&self, nodes: &[NodeId]) -> BTreeSet<NodeId> {
        let SurvivorParts { own, registry, .. } = &*self.parts;
        let heard = || -> BTreeSet<NodeId> {
            let groups = registry
                .groups()
                .into_iter()
                .filter(|group| group.time_since_contact().is_some_and(|age| age < PROBE_MAX / 2));
            groups.filter_map(|group| group.leader(own.id)).filter(|leader| nodes.contains(leader)).collect()
        };

        // A node may have stopped only a moment ago.
        if !heard().is_empty() {
            sleep(PROBE_MAX).await;
        }
        heard()
    }

    /// The node of this cluster at the address of a member. One that is still opening its stores answers only with its identity.
    async fn answering_at(&self, node: NodeId) -> Option<NodeId> {
        let SurvivorParts { own, formed, channel, .. } = &*self.parts;
        let service = channel.node(node);
        let identify = InternalRequest::form(identification(own, formed.cluster, formed.token.clone()));
        let (time, identity) =
            tokio::join!(service.ask(probe(InternalRequest::clock())), service.ask(probe(identify)));
        match identity {
            _ if time.is_ok() => Some(node),
            Ok(FormResponse::Formed { welcome: Some(it), .. }) if it.from.cluster == formed.cluster => {
                Some(it.from.member.id)
            }
            Ok(_) | Err(_) => None,
        }
    }
}

fn probe<Q>(request: Q) -> Call<Q> {
    Call { request, deadline: PROBE_MAX, forwarded: true, cluster: None }
}

/// The task.
pub struct Survivor {
    parts: Arc<SurvivorParts>,
    saved_fence: Arc<SavedList>,
    jobs: mpsc::Receiver<Job>,
}

impl Survivor {
    /// The handle and the task. The fence is saved in `directory`.
    pub fn new(parts: SurvivorParts, files: Arc<dyn Files>, directory: &Path) -> (SurvivorHandle, Survivor) {
        let (sender, jobs) = mpsc::channel(WAITING_MAX);
        let (parts, saved_fence) = (Arc::new(parts), Arc::new(SavedList::new(files, directory, FILE)));
        let handle = SurvivorHandle { jobs: sender, parts: Arc::clone(&parts), started: Instant::now() };
        (handle, Survivor { parts, saved_fence, jobs })
    }

    /// Runs until `stop`, which interrupts a step as a crash does.
    pub async fn run(mut self, stop: CancellationToken) -> TaskResult {
        let work = async {
            // A caller may have given up.
            while let Some(job) = self.jobs.recv().await {
                match job {
                    Job::Survey(done) => drop(done.send(self.survey().await)),
                    Job::Step(step, done) => drop(done.send(self.step(step).await)),
                }
            }
        };
        stop.run_until_cancelled(work).await;
        Ok(())
    }

    async fn step(&self, step: RecoveryStep) -> Result<()> {
        let current = self.fence().await?.map(|fence| fence.run);
        match step {
            RecoveryStep::Fence(fence) if Some(fence.run) >= current => self.set_fence(fence).await,
            RecoveryStep::Change(run, change) if Some(run) == current => {
                self.parts.replica_manager.recover(change).await?;
                if let Some(placement) = self.parts.registry.placement() {
                    self.parts.members.roster().learn(&placement.state()).await;
                }
                Ok(())
            }
            RecoveryStep::Fence(_) | RecoveryStep::Change(..) => {
                Err(Error::unavailable(&self.parts.own.name, "another recovery has begun there"))
            }
        }
    }

    async fn fence(&self) -> Result<Option<Fence>> {
        let saved = Arc::clone(&self.saved_fence);
        let fences = offload(move || saved.read::<Fence>()).await;
        Ok(fences.map_err(|error| self.failed("read the last recovery", &error))?.pop())
    }

    async fn set_fence(&self, fence: Fence) -> Result<()> {
        let lost: Vec<Member> = fence.lost.iter().map(|it| Member::removed(it.id, it.incarnation)).collect();
        let ids: Vec<NodeId> = lost.iter().map(|member| member.id).collect();
        warn!(plan = fence.plan, lost = ?ids, "recovery begun; the lost nodes are refused from now on");
        let saved = self.saved_fence.write(|| vec![fence]).await;
        saved.map_err(|error| self.failed("save the recovery", &error))?;
        self.parts.members.remove(lost).await.map_err(|error| self.failed("save the members", &error))
    }

    fn failed(&self, what: &str, error: &std::io::Error) -> Error {
        Error::unavailable(&self.parts.own.name, format!("{what}: {error}"))
    }

    async fn survey(&self) -> Result<NodeSurvey> {
        let SurvivorParts { registry, wal, members, keyspaces, access, standby, .. } = &*self.parts;
        let access = Arc::clone(access);
        let access = offload(move || access.saved()).await;
        let mut access = access.map_err(|error| self.failed("read the users", &error))?;
        let fence = self.fence().await?;
        let mut members = members.with_removed();
        if let Some(placement) = registry.placement() {
            let state = placement.state();
            let unknown = state.members().filter(|member| members.iter().all(|known| known.id != member.id));
            members.extend(unknown.cloned().collect::<Vec<_>>());
            if state.access().number > access.number {
                access = state.access().clone();
            }
        }
        // Before the replicas: if one was absorbed, the survey must show the shard that has its keys.
        let removed =
            wal.replicas().into_iter().filter(|known| known.removed).map(|known| known.id).collect();
        let timestamps = registry.shards().into_iter().map(|replica| replica.reader().last_timestamp());
        let groups = registry.groups().into_iter();
        let mut with_lost_entries: BTreeMap<_, _> =
            groups.filter_map(|group| Some((group.replica(), group.lost_up_to()?))).collect();
        // It cannot win an election. But it stays usable, since a recovery needs some state of placement.
        if registry.placement().is_some_and(|placement| placement.is_quarantined())
            && let Ok(group) = registry.group(GroupId::Placement)
        {
            with_lost_entries.entry(group.replica()).or_default();
        }
        Ok(NodeSurvey {
            removed,
            with_lost_entries,
            replicas: registry.groups().iter().filter_map(|group| self.replica(group)).collect(),
            members,
            answering: Vec::new(),
            keyspaces: keyspaces.list(),
            access,
            is_standby: standby.is_set(),
            fence,
            highest_bounds: self.highest_bounds(),
            highest_timestamp: timestamps.max().unwrap_or_default(),
        })
    }

    /// Shards of which no replica is left may be known only from routes and from placement.
    fn highest_bounds(&self) -> u64 {
        let SurvivorParts { registry, router, .. } = &*self.parts;
        let mut known = router.known();
        if let Some(placement) = registry.placement() {
            known.extend(placement.state().shards().cloned());
        }
        known.iter().map(|shard| shard.epoch.bounds).max().unwrap_or(0)
    }

    /// `None` if the replica has just ended.
    fn replica(&self, group: &Group) -> Option<SurveyedReplica> {
        let SurvivorParts { own, registry, wal, clock, .. } = &*self.parts;
        let (membership, applied) = (group.membership(), *group.applied().borrow());
        let located = |id: &_| Some(Replica { id: *id, node: *membership.nodes.get(id)? });
        let before =
            |age: Duration| Timestamp::from_wall(clock.wall_ms().saturating_sub(age.as_millis() as u64));
        let found = SurveyedReplica {
            replica: Replica { id: group.replica(), node: own.id },
            shard: registry.descriptor(group.id()).ok()?,
            voters: membership.voters.iter().map(|set| set.iter().filter_map(located).collect()).collect(),
            last: wal.log(group.replica())?.state().last.max(applied),
            is_usable: applied.is_some(),
            frozen_by: None,
            absorbed: Vec::new(),
            complete_up_to: Timestamp::ZERO,
            last_contact: group.time_since_contact().map(before),
            undecided: Vec::new(),
        };
        match group.id() {
            GroupId::Placement => Some(found),
            GroupId::Shard(shard) => Some(with_row(found, registry.shard(shard).ok()?.reader())),
        }
    }
}

fn with_row(found: SurveyedReplica, reader: &ShardReader) -> SurveyedReplica {
    let row = reader.row();
    let changes = || row.undecided.intents(&row.descriptor.range).filter(|(_, intent)| intent.is_change);
    // The commit record of an undecided write is removed when the lost replicas have finished the write.
    let decided = changes().map(|(_, intent)| Timestamp(intent.timestamp.0.saturating_sub(1)));
    SurveyedReplica {
        shard: row.descriptor.clone(),
        is_usable: found.is_usable && !reader.is_quarantined(),
        frozen_by: row.frozen().map(|frozen| frozen.attempt.left),
        absorbed: row.merge.absorbed.clone(),
        complete_up_to: decided.fold(row.last_timestamp, Timestamp::min),
        undecided: changes()
            .take(UNDECIDED_MAX)
            .map(|(key, it)| (key.clone(), it.first_key.clone()))
            .collect(),
        ..found
    }
}
