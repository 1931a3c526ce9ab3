//! Membership changes of a group, and the progress of its replicas. For the group's leader.
//!
//! A replica is added as a learner, which does not count in a quorum, and becomes a voter when it has caught
//! up. One voter is added or removed with one entry, because the majorities before and after it overlap (Ongaro's thesis,
//! section 4.1). That is safe only after the leader has committed an entry of its term, which openraft checks. A read replica
//! stays a learner.
//!
//! Releases up to 0.5.0 change voters with two entries. The first is a joint membership, which needs a majority of both the old
//! and the new voters. If such a leader fails between them, the next leader finishes the change.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::Precondition;

use quorate_api::error::{Error, Result};
use quorate_base::injected::is_injected;
use quorate_base::types::shard::Replica;
use quorate_base::types::{NodeId, Position, ReplicaId};
use quorate_storage::machine::Membership;

use crate::raft::config::{LogId, Metrics, StoredMembership, TypeConfig};
use crate::raft::convert;
use crate::raft::group::Group;

type Change = ChangeMembers<ReplicaId, NodeId>;

/// A group's membership as its leader observed it at one moment. A change based on it is made only if the
/// replica has led in the same term without interruption and the membership is still the same. Another leader
/// may have changed it since, or may have told a replica that is about to be added that it is not a member.
pub struct ObservedMembership {
    /// The last membership in the leader's log, committed or not.
    pub membership: Membership,
    at: Option<LogId>,
    term: u64,
}

/// The progress of a group's replicas, as one of them observes it.
pub struct Progress {
    pub term: u64,
    /// How many log entries each replica lacks. Contains only replicas that have responded to this leader;
    /// empty on a follower.
    pub lags: Vec<(ReplicaId, u64)>,
}

impl Group {
    /// The last membership in this replica's log, committed or not.
    pub fn membership(&self) -> Membership {
        convert::from_membership(self.effective().membership())
    }

    /// The group's membership, as the base for a change by its leader. A leader that has left the group still
    /// leads for a moment, but must not change the membership any more.
    ///
    /// # Errors
    /// `NotLeader` when this replica does not lead or is no longer a voter.
    pub fn observed_membership(&self) -> Result<ObservedMembership> {
        let raft = self.inner.raft();
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        if metrics.state != openraft::ServerState::Leader {
            return Err(self.not_leading());
        }
        let effective = &metrics.membership_config;
        let membership = convert::from_membership(effective.membership());
        if !membership.voters.iter().any(|voters| voters.contains(&self.replica())) {
            return Err(self.not_leading());
        }
        Ok(ObservedMembership { membership, at: *effective.log_id(), term: metrics.current_term })
    }

    /// Adds a learner: a replica that receives the log and does not count in a quorum. Returns when the
    /// change is committed. Not cancel-safe: a dropped call may have changed the group.
    pub async fn add_learner(&self, seen: &ObservedMembership, replica: Replica) -> Result<()> {
        let nodes = BTreeMap::from([(replica.id, replica.node)]);
        self.change(seen, ChangeMembers::AddNodes(nodes)).await
    }

    /// Makes exactly these replicas the voters. Each must be a voter or learner already. Voters that are not
    /// listed leave the group. Returns when the change is committed. Not cancel-safe: a dropped call may have
    /// changed the group.
    pub async fn set_voters(&self, seen: &ObservedMembership, voters: BTreeSet<ReplicaId>) -> Result<()> {
        if let Some(id) = voters.iter().find(|id| id.is_read_replica() && !is_injected("read-replica-votes"))
        {
            return Err(Error::invalid("replica", format!("{id} is a read replica and cannot vote")));
        }
        self.change(seen, ChangeMembers::ReplaceAllVoters(voters)).await
    }

    /// Removes a learner. Returns when the change is committed. Not cancel-safe: a dropped call may have
    /// changed the group.
    pub async fn remove_learner(&self, seen: &ObservedMembership, learner: ReplicaId) -> Result<()> {
        let learners = BTreeSet::from([learner]);
        self.change(seen, ChangeMembers::RemoveNodes(learners)).await
    }

    /// Finishes a joint membership change that a previous leader has started; does nothing when there is
    /// none.
    pub async fn finish_change(&self) -> Result<()> {
        let seen = self.observed_membership()?;
        match seen.membership.voters.last() {
            Some(voters) if seen.membership.is_joint() => self.set_voters(&seen, voters.clone()).await,
            Some(_) | None => Ok(()),
        }
    }

    /// How many log entries a replica lacks; `None` when this replica does not lead or has received no
    /// response from the other.
    pub fn lag(&self, replica: ReplicaId) -> Option<u64> {
        let metrics = self.inner.raft().metrics();
        let metrics = metrics.borrow_watched();
        lag(&metrics, replica)
    }

    /// The time since this replica has heard from its leader or, as the leader, from a majority. `None`: it has not since it
    /// was opened.
    pub fn time_since_contact(&self) -> Option<Duration> {
        match self.leading() {
            Ok(_) => self.majority_age(&self.inner.raft().metrics().borrow_watched()),
            Err(_) => self.has_heard_leader().then(|| self.time_since_leader_message()),
        }
    }

    /// The progress of the group's replicas. Called every second for each group led here, so it copies
    /// nothing else.
    pub fn progress(&self) -> Progress {
        let metrics = self.inner.raft().metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let nodes = membership.nodes();
        Progress {
            term: metrics.current_term,
            lags: nodes.filter_map(|(id, _)| Some((*id, lag(&metrics, *id)?))).collect(),
        }
    }

    /// Whether a joint membership change is in progress, as far as this replica has observed.
    pub fn is_joint(&self) -> bool {
        self.effective().membership().get_joint_config().len() > 1
    }

    /// A learner that is to become a voter, as far as this replica has observed.
    pub fn learner(&self) -> Option<Replica> {
        let effective = self.effective();
        let membership = effective.membership();
        let id = membership.non_write_voter_ids().find(|id| !id.is_read_replica())?;
        let node = *membership.get_node(&id)?;
        Some(Replica { id, node })
    }

    /// Returns when a replica lacks at most `lag` log entries and has responded within the given time.
    /// Cancel-safe.
    ///
    /// # Errors
    /// `NotLeader` as soon as this replica does not lead.
    pub async fn caught_up(&self, replica: ReplicaId, lag: u64, within: Duration) -> Result<()> {
        let mut metrics = self.inner.raft().metrics();
        loop {
            let answered = {
                let seen = metrics.borrow_and_update();
                let ages = self.answer_ages(&seen).ok_or_else(|| self.not_leading())?;
                ages.get(&replica).is_some_and(|age| *age < within)
            };
            if answered && self.lag(replica).is_some_and(|lacks| lacks <= lag) {
                return Ok(());
            }
            if metrics.changed().await.is_err() {
                return Err(Error::unavailable(self.id(), "its replica on this node is stopping"));
            }
        }
    }

    /// Returns when a new replica has refused its data for lack of disk space. Cancel-safe.
    pub async fn refusal_for_space(&self, replica: ReplicaId) {
        self.inner.network.creations.refusal_for_space(replica).await;
    }

    /// Returns when a replica has not responded to this leader for `length`, counted from this call at the
    /// earliest. Cancel-safe.
    pub async fn unresponsive(&self, replica: ReplicaId, length: Duration) {
        let metrics = self.inner.raft().metrics();
        let began = tokio::time::Instant::now();
        loop {
            let ages = self.answer_ages(&metrics.borrow_watched()).unwrap_or_default();
            let waited = began.elapsed();
            let silent_for = ages.get(&replica).map_or(waited, |age| waited.min(*age));
            match length.checked_sub(silent_for) {
                Some(left) if !left.is_zero() => tokio::time::sleep(left).await,
                Some(_) | None => return,
            }
        }
    }

    /// Returns those of `replicas` that have not responded within the given time or lack an entry up to
    /// `index`. A replica with a full disk responds but accepts no entries.
    ///
    /// # Errors
    /// `NotLeader` when this replica does not lead.
    pub fn unavailable_among(
        &self,
        replicas: &BTreeSet<ReplicaId>,
        index: u64,
        within: Duration,
    ) -> Result<Vec<ReplicaId>> {
        let metrics = self.inner.raft().metrics().borrow_watched().clone();
        let ages = self.answer_ages(&metrics).ok_or_else(|| self.not_leading())?;
        let matched = metrics.replication.unwrap_or_default();
        let is_there = |id: &ReplicaId| {
            let matched = matched.get(id).copied().flatten();
            let has = matched.map_or(0, |matched| matched.index()) >= index;
            *id == self.replica() || (has && ages.get(id).is_some_and(|age| *age < within))
        };
        let late = replicas.iter().filter(|id| !is_there(id));
        Ok(late.copied().collect())
    }

    /// A replica that lacks more than `lag` log entries or has not responded within the given time.
    ///
    /// # Errors
    /// `NotLeader` when this replica does not lead.
    pub fn lagging_replica(&self, lag: u64, within: Duration) -> Result<Option<ReplicaId>> {
        let metrics = self.inner.raft().metrics().borrow_watched().clone();
        let ages = self.answer_ages(&metrics).ok_or_else(|| self.not_leading())?;
        let membership = metrics.membership_config.membership();
        let mut others = membership.nodes().map(|(id, _)| *id);
        let is_late = |id: &ReplicaId| {
            ages.get(id).is_none_or(|age| *age >= within) || self.lag(*id).is_none_or(|lacks| lacks > lag)
        };
        Ok(others.find(|id| *id != self.replica() && is_late(id)))
    }

    /// Returns when every replica, including learners, has synced its log up to `position`, which this
    /// replica has applied. Cancel-safe.
    ///
    /// # Errors
    /// `NotLeader` as soon as this replica does not lead.
    pub async fn replicated_everywhere(&self, position: Position) -> Result<()> {
        let mut metrics = self.inner.raft().metrics();
        loop {
            let lacks = {
                let seen = metrics.borrow_and_update();
                let matched = seen.replication.as_ref();
                let matched = matched.ok_or_else(|| self.not_leading())?;
                let has = |id: &ReplicaId| {
                    let matched = matched.get(id).cloned().flatten();
                    matched.is_some_and(|matched| matched.index() >= position.index)
                };
                let membership = seen.membership_config.membership();
                let mut others = membership.nodes().map(|(id, _)| *id);
                others.any(|id| id != self.replica() && !has(&id))
            };
            if !lacks {
                return Ok(());
            }
            if metrics.changed().await.is_err() {
                return Err(Error::unavailable(self.id(), "its replica on this node is stopping"));
            }
        }
    }

    /// The error for a request that needs the leader.
    pub fn not_leading(&self) -> Error {
        self.leading().err().unwrap_or(Error::NotLeader { group: self.id(), leader: None })
    }

    async fn change(&self, seen: &ObservedMembership, change: Change) -> Result<()> {
        let same_membership = Precondition::LastMembershipLogId { last_membership_log_id: seen.at };
        let same_leader =
            Precondition::CommittedLeaderId { committed_leader_id: convert::to_leader_id(seen.term) };
        let preconditions = [same_membership, same_leader];
        let _ = tokio::time::timeout(self.lease(), self.committed_in(seen.term)).await;
        self.renew_lease().await;
        let raft = self.inner.raft();
        match raft.change_membership_if(change, false, preconditions).await {
            Ok(changed) => {
                self.wait_until_visible(changed.log_id).await;
                Ok(())
            }
            Err(RaftError::Fatal(fatal)) => Err(self.inner.stopped(&fatal)),
            Err(RaftError::APIError(error)) => Err(self.change_error(error)),
        }
    }

    /// Waits for a commit in this term or a later one. Before that, openraft refuses a membership change.
    async fn committed_in(&self, term: u64) {
        let mut metrics = self.inner.raft().metrics();
        let is_earlier = |at: LogId| convert::to_position(&at).term < term;
        while metrics.borrow_and_update().cluster_committed.is_none_or(is_earlier) {
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    /// Waits until the metrics show a membership change. openraft returns from the change a moment earlier.
    async fn wait_until_visible(&self, changed: LogId) {
        let mut metrics = self.inner.raft().metrics();
        while *metrics.borrow_and_update().membership_config.log_id() < Some(changed) {
            // The group has stopped, so no reader of the metrics is left.
            if metrics.changed().await.is_err() {
                return;
            }
        }
    }

    fn change_error(&self, error: ClientWriteError<TypeConfig>) -> Error {
        match error {
            ClientWriteError::ForwardToLeader(forward) => self.inner.not_leader(&forward),
            // Another leader may have committed the change; the caller must read the membership again.
            ClientWriteError::LogEntryDiscarded(_) => Error::unavailable(
                self.id(),
                "its leader changed during a membership change; read the membership before you retry",
            ),
            ClientWriteError::ChangeMembershipError(error) => {
                Error::unavailable(self.id(), format!("its membership was not changed: {error}"))
            }
            ClientWriteError::PreconditionFailed(_) => Error::unavailable(
                self.id(),
                "its membership or leader changed in the meantime; nothing was changed",
            ),
        }
    }

    fn effective(&self) -> std::sync::Arc<StoredMembership> {
        let raft = self.inner.raft();
        let metrics = raft.metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.clone()
    }
}

fn lag(metrics: &Metrics, replica: ReplicaId) -> Option<u64> {
    let matched = metrics.replication.as_ref()?.get(&replica)?.as_ref()?;
    let last = metrics.last_log_index.unwrap_or(0);
    Some(last.saturating_sub(matched.index()))
}
