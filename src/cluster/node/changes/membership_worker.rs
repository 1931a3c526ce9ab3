//! Performs the steps of a membership change, and checks that the group keeps a majority meanwhile.
//! `membership.rs` starts the change, and `membership_step.rs` decides each step. On the new node, `replicas/manager.rs`
//! creates an empty replica, and the leader sends it the log or a snapshot (`raft/network.rs`). On the old node,
//! `replicas/orphans.rs` confirms the removal and destroys the replica.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tracing::info;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{
    Call, Channel, CreateReplica, Creation, InternalRequest, ReplicaName, TypedRequest,
};
use quorate_base::env::sync::Locked;
use quorate_base::injected::is_injected;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{GroupId, NodeId, ReplicaId, ShardId, shard};
use quorate_storage::shard::row::MergeRole;

use crate::node::changes::membership_step::{ChangeRefusal, MembershipChange, NextStep, next_step};
use crate::node::placement::client::PlacementClient;
use crate::node::replicas::registry::Registry;
use crate::node::replicas::replica::merge_in_progress;
use crate::raft::{Group, Leadership, ObservedMembership};

/// How long a completed change is remembered. Meanwhile a repeated request gets its outcome, and the added
/// replica counts as a possible member.
const REMEMBERED: Duration = Duration::from_secs(10);
/// A new replica is removed unless it catches up within `CATCH_UP_BASE + shard bytes / BYTES_PER_SECOND_MIN`.
const CATCH_UP_BASE: Duration = Duration::from_secs(600);
/// The lowest copy rate that an administrator can set.
const BYTES_PER_SECOND_MIN: u64 = 1024 * 1024;
/// How long a new replica may be silent while it catches up. Limited, since the change blocks all others of
/// the shard.
const NO_ANSWER_MAX: Duration = Duration::from_secs(30);
/// A replica has caught up if it lacks at most this many entries. It gets them before the change is
/// committed.
const LAG_MAX: u64 = 100;
/// A voter must have answered within this time, since it counts for the quorum after the change.
const ANSWERED_WITHIN: Duration = Duration::from_secs(1);
/// The pause between two checks for an answer. Much shorter than a heartbeat.
const ANSWER_PAUSE: Duration = Duration::from_millis(10);
/// How long a node may take to create a new replica: another replica there may still have the shard's keys.
const CREATE_MAX: Duration = Duration::from_secs(10);
/// The pause between two attempts to create a replica.
const CREATE_PAUSE: Duration = Duration::from_millis(100);
/// How long one call to another node may take.
const CALL_MAX: Duration = Duration::from_secs(2);
/// How long a leader that is to be removed waits for the next leader.
const TRANSFER_MAX: Duration = Duration::from_secs(2);

/// The replicas that are being added, or were added recently.
#[derive(Default)]
pub(super) struct Candidates {
    /// When each change ended; `None` while it is running.
    ended: Mutex<BTreeMap<ReplicaId, Option<Instant>>>,
}

impl Candidates {
    pub(super) fn has(&self, replica: ReplicaId) -> bool {
        let ended = self.ended.locked().get(&replica).copied();
        ended.is_some_and(is_recent)
    }

    /// Counts the replica as a candidate until the guard is dropped, and for [`REMEMBERED`] after that.
    fn register(self: &Arc<Self>, replica: ReplicaId) -> CandidateGuard {
        let mut known = self.ended.locked();
        known.retain(|_, ended| is_recent(*ended));
        known.insert(replica, None);
        CandidateGuard { candidates: Arc::clone(self), replica }
    }
}

/// Whether a change is still running (`None`), or ended less than `REMEMBERED` ago.
pub(super) fn is_recent(ended: Option<Instant>) -> bool {
    ended.is_none_or(|ended| ended.elapsed() < REMEMBERED)
}

/// Marks a replica that is being added.
struct CandidateGuard {
    candidates: Arc<Candidates>,
    replica: ReplicaId,
}

impl Drop for CandidateGuard {
    fn drop(&mut self) {
        let now = Some(Instant::now());
        self.candidates.ended.locked().insert(self.replica, now);
    }
}

/// Performs the steps. Clones share the state.
#[derive(Clone)]
pub(super) struct Worker {
    pub(super) registry: Arc<Registry>,
    pub(super) placement: PlacementClient,
    pub(super) channel: Arc<dyn Channel>,
    pub(super) candidates: Arc<Candidates>,
}

impl Worker {
    /// A group that this node leads, and its shard.
    pub(super) fn led_group(&self, id: GroupId) -> Result<(Group, ShardDescriptor)> {
        let group = self.registry.group(id)?;
        group.leading()?;
        Ok((group, self.registry.descriptor(id)?))
    }

    /// Performs one step after the other until the change is complete, and returns the resulting shard.
    pub(super) async fn change(
        &self,
        group: &Group,
        mut change: MembershipChange,
    ) -> Result<ShardDescriptor> {
        let mut removed_from = None;
        let mut candidate_guard = None;

        loop {
            // Read the membership first, so that the linearizable read in `check_not_merging` covers this membership and
            // this
            // term.
            let observed = group.observed_membership()?;
            self.check_not_merging(group).await?;

            // Remember the node to notify: after the removal, the membership no longer names it.
            let membership = &observed.membership;
            if let MembershipChange::Remove { replica } = change {
                removed_from = membership.nodes.get(&replica).copied().or(removed_from);
            }

            let step = next_step(membership, group.replica(), change);
            match step.map_err(|refusal| refused(group.id(), refusal))? {
                NextStep::Done => break,
                NextStep::Create { node, kind } => {
                    let added = ReplicaId::new(self.placement.take_ids(1).await?, kind);
                    candidate_guard = Some(self.candidates.register(added));
                    self.add(group, &observed, shard::Replica { id: added, node }).await?;
                    if added.is_read_replica() && !is_injected("read-replica-votes") {
                        break;
                    }
                    // Continue as `Promote`: `Add` is refused once the node has a voter.
                    change = MembershipChange::Promote { replica: added };
                }
                NextStep::Promote { learner, voters } => {
                    let bytes = self.registry.copy_bytes_of(group.id());
                    catch_up(group, bytes, &observed, learner, &voters).await?;
                    group.set_voters(&observed, voters).await?;
                    change = MembershipChange::Promote { replica: learner };
                }
                NextStep::SetVoters(voters) => {
                    check_majority_remains(group, &voters).await?;
                    group.set_voters(&observed, voters).await?;
                }
                NextStep::RemoveLearner(learner) => group.remove_learner(&observed, learner).await?,
                NextStep::TransferLeader(voters) => {
                    check_majority_remains(group, &voters).await?;
                    let not_leader = transfer_leader(group).await?;
                    return Err(not_leader);
                }
            }
        }
        drop(candidate_guard);

        let shard = self.registry.descriptor(group.id())?;
        if let (MembershipChange::Remove { replica }, Some(node)) = (change, removed_from) {
            self.notify_removed(shard.id, replica, node).await;
        }
        Ok(shard)
    }

    /// A merge relies on the replicas that the shards had when it began. A linearizable read shows a merge that has
    /// begun, and none can begin while this change is running.
    async fn check_not_merging(&self, group: &Group) -> Result<()> {
        let GroupId::Shard(shard) = group.id() else {
            return Ok(());
        };

        let position = group.read_position().await?;
        group.wait_applied(position).await?;

        let row = self.registry.shard(shard)?.reader().row();
        if row.merge.role != MergeRole::Idle {
            return Err(merge_in_progress(group));
        }
        Ok(())
    }

    /// Creates a replica on its node and adds it as a learner. The id must be new: a replica that an earlier
    /// attempt created may have been removed.
    async fn add(&self, leader: &Group, observed: &ObservedMembership, added: shard::Replica) -> Result<()> {
        let create = CreateReplica { descriptor: self.registry.descriptor(leader.id())?, replica: added.id };
        let created = timeout(CREATE_MAX, self.create(added.node, create)).await;
        let Ok(outcome) = created else {
            let reason = "another replica on that node still has keys of the shard";
            return Err(Error::unavailable(added.node, reason));
        };
        outcome?;

        leader.add_learner(observed, added).await
    }

    async fn create(&self, node: NodeId, create: CreateReplica) -> Result<()> {
        loop {
            match self.ask(node, InternalRequest::create_replica(create.clone())).await? {
                Creation::Open => return Ok(()),
                Creation::NotYet => sleep(CREATE_PAUSE).await,
                Creation::Removed => {
                    let what = format!("{node} has removed the new replica {}", create.replica);
                    return Err(Error::Internal(what));
                }
            }
        }
    }

    /// Notifies a removed replica, which may not have received its removal. A failure is harmless: the
    /// replica then asks by itself.
    async fn notify_removed(&self, shard: ShardId, replica: ReplicaId, node: NodeId) {
        let name = ReplicaName { shard, replica };
        if let Err(error) = self.ask(node, InternalRequest::replica_left(name)).await {
            info!(%node, %replica, %error, "removed replica not notified; it will ask by itself");
        }
    }

    async fn ask<A>(&self, node: NodeId, request: TypedRequest<A, InternalRequest>) -> Result<A> {
        let call = Call { request, deadline: CALL_MAX, forwarded: true, cluster: None };
        self.channel.node(node).ask(call).await
    }
}

/// Checks that a majority of the remaining voters answers. If one of three is down and another one is
/// removed, the leader could not change anything any more, not even revert the removal. Only new answers
/// count, from voters that have all of the leader's present entries: a voter that has just failed answered a
/// moment ago, and one with a full disk answers without accepting entries.
async fn check_majority_remains(group: &Group, voters: &BTreeSet<ReplicaId>) -> Result<()> {
    let lagging = wait_for_majority(group, voters, ANSWERED_WITHIN).await?;
    if lagging.is_empty() {
        return Ok(());
    }

    let lagging: Vec<String> = lagging.iter().map(ToString::to_string).collect();
    let lagging = lagging.join(", ");
    let reason = format!(
        "{lagging} does not answer or lacks entries, and the remaining voters would need it for a majority; \
         remove it first"
    );
    Err(Error::invalid("replica", reason))
}

/// Returns an empty list as soon as a majority of the voters has answered and has all of the leader's present
/// entries. After `time_limit`, returns the voters that have not.
async fn wait_for_majority(
    group: &Group,
    voters: &BTreeSet<ReplicaId>,
    time_limit: Duration,
) -> Result<Vec<ReplicaId>> {
    let began = Instant::now();
    let last_index = group.view().last_index;

    loop {
        let lagging = group.unavailable_among(voters, last_index, began.elapsed())?;
        if is_majority(voters.len() - lagging.len(), voters.len()) {
            return Ok(Vec::new());
        }
        if began.elapsed() >= time_limit {
            return Ok(lagging.into_iter().collect());
        }
        sleep(ANSWER_PAUSE).await;
    }
}

fn is_majority(part: usize, voters: usize) -> bool {
    part * 2 > voters
}

/// Waits until a learner has caught up; otherwise it would be missing from the quorum as a voter. The new
/// voters must also have a majority that accepts entries, or the change could neither be committed nor
/// reverted. Removes a learner that fails to catch up.
async fn catch_up(
    group: &Group,
    shard_bytes: u64,
    observed: &ObservedMembership,
    learner: ReplicaId,
    voters: &BTreeSet<ReplicaId>,
) -> Result<()> {
    let caught_up = group.caught_up(learner, LAG_MAX, ANSWERED_WITHIN);
    let time_limit = CATCH_UP_BASE + Duration::from_secs(shard_bytes / BYTES_PER_SECOND_MIN);

    let failure = tokio::select! {
        caught_up = timeout(time_limit, caught_up) => match caught_up {
            Ok(caught_up) => {
                caught_up?;
                let lagging = wait_for_majority(group, voters, NO_ANSWER_MAX).await?;
                if lagging.is_empty() {
                    return Ok(());
                }
                if !lagging.contains(&learner) {
                    // Keep the learner: it can become a voter when the others are back.
                    let reason = "too few of its voters accept entries";
                    return Err(Error::unavailable(group.id(), reason));
                }
                "stopped accepting entries"
            }
            Err(_) => "did not catch up",
        },
        () = group.unresponsive(learner, NO_ANSWER_MAX) => "did not answer",
        () = group.refusal_for_space(learner) => "has too little disk space",
    };

    group.remove_learner(observed, learner).await?;
    let reason = format!("the new replica {learner} {failure} and was removed again");
    Err(Error::unavailable(group.id(), reason))
}

/// Transfers the leadership, since the next leader has to remove this replica. Returns the error that names
/// that leader.
async fn transfer_leader(group: &Group) -> Result<Error> {
    group.transfer_leader(None).await?;

    let mut leadership = group.leadership();
    let has_new_leader = |state: &Leadership| matches!(state, Leadership::Following { leader: Some(_) });
    let _ = timeout(TRANSFER_MAX, leadership.wait_for(has_new_leader)).await;

    match group.leading() {
        Err(not_leader @ Error::NotLeader { leader: Some(_), .. }) => Ok(not_leader),
        Ok(_) | Err(_) => Err(Error::unavailable(
            group.id(),
            "its leader is to be removed, and no other replica has become leader yet",
        )),
    }
}

/// The error for a refusal: `Unavailable` if a retry may succeed, otherwise `Invalid`.
pub(super) fn refused(group: GroupId, refusal: ChangeRefusal) -> Error {
    match refusal {
        ChangeRefusal::Joint | ChangeRefusal::Unfinished { .. } | ChangeRefusal::Removed { .. } => {
            Error::unavailable(group, refusal)
        }
        ChangeRefusal::HasReplica { .. } => Error::invalid("node", format!("{refusal} of {group}")),
        ChangeRefusal::LastVoter { .. } => Error::invalid("replica", refusal.to_string()),
    }
}
