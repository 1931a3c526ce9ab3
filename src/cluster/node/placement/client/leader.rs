//! Answers requests to placement on the node that leads its group.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use tokio::time::timeout;
use tracing::warn;

use quorate_api::error::{Error, Result};
use quorate_api::standby_record;
use quorate_api::wire::convert::access::decode_table;
use quorate_api::wire::request::{
    AdminRequest, AdminResponse, Call, InternalRequest, InternalResponse, OverviewQuery, Request, Response,
};
use quorate_base::env::tasks::offload;
use quorate_base::types::access::{AccessChange, AccessOverview};
use quorate_base::types::inspection::InspectionQuery;
use quorate_base::types::keyspace::Definition;
use quorate_base::types::node::{Duty, Member};
use quorate_base::types::overview::{Explained, Overview};
use quorate_base::types::placement::{Changes, ReportReply};
use quorate_base::types::policy::Policy;
use quorate_base::types::report::{Load, Report, ShardReport};
use quorate_base::types::shard::{ShardDescriptor, Size};
use quorate_base::types::standby;
use quorate_base::types::{GroupId, NodeId, ShardId};

use crate::node::placement::client::PlacementClient;
use crate::placement::{PlacementAnswer, PlacementCommand, PlacementState, access, certified, read_only};
use crate::raft::Group;

/// How long a node may take to name its clients. An attempt of a request to placement must also have time for its change.
const INSPECTION_MAX: Duration = Duration::from_millis(600);

impl PlacementClient {
    /// As [`PlacementClient::change_access`], if this node leads the placement group.
    pub async fn change_access_here(
        &self,
        expected: u64,
        changes: Vec<AccessChange>,
    ) -> Result<PlacementAnswer> {
        let (term, state) = self.led_with_users().await?;
        if state.access().number != expected {
            return Ok(PlacementAnswer::Outdated);
        }
        self.propose_here(self.access_command(changes, term, &state).await?).await
    }

    /// The command for an administrator's changes of users and roles. With the first user, it refuses certificates without a user.
    pub(super) async fn access_command(
        &self,
        mut changes: Vec<AccessChange>,
        term: u64,
        state: &PlacementState,
    ) -> Result<PlacementCommand> {
        let observed = &self.shared.observed;
        let first =
            observed.show(term, state, |shown, _| certified::closing_user(&changes, state, shown.observed));
        if let Some(user) = first {
            certified::check_connected(user, &self.connected_certified(state).await)?;
            changes.push(AccessChange::AcceptCertified(false));
        }
        access::command(changes, state)
    }

    /// The certificates without a user that are connected to any node. A node that does not answer must not prevent users.
    async fn connected_certified(&self, state: &PlacementState) -> Vec<Vec<String>> {
        let Some(own) = self.shared.access.connected_certified() else {
            return Vec::new();
        };

        let me = self.shared.me;
        let others: Vec<NodeId> =
            state.members().map(|member| member.id).filter(|id| *id != me.node).collect();
        let inspections = join_all(others.into_iter().map(|node| {
            let request = AdminRequest::inspect(InspectionQuery::default());
            let call = Call { request, deadline: INSPECTION_MAX, forwarded: true, cluster: Some(me.cluster) };
            timeout(INSPECTION_MAX, self.shared.channel.node(node).ask(call))
        }));
        let answered = inspections.await.into_iter().flatten().flatten();
        answered.flat_map(|inspection| inspection.certified).chain(own).collect()
    }

    /// Proposes a change if this node leads the placement group. Otherwise returns `NotLeader`, with the
    /// leader if it is known. A dropped call may have proposed the change.
    pub async fn propose_here(&self, command: PlacementCommand) -> Result<PlacementAnswer> {
        self.check_not_removed(&command).await?;
        self.propose_in(self.group()?.leading()?, command).await
    }

    /// Proposes a change if this node still leads in `term`.
    pub(super) async fn propose_in(&self, term: u64, command: PlacementCommand) -> Result<PlacementAnswer> {
        let group = self.group()?;
        let answer = async { group.propose(term, command.encode()).await?.await };
        let answer = answer.await.map_err(|error| match error {
            // The outcome is unknown, but every command may be repeated.
            Error::Unknown { reason, .. } => Error::unavailable(GroupId::Placement, reason),
            other => other,
        })?;
        PlacementAnswer::decode(&answer).map_err(|error| Error::Internal(error.to_string()))
    }

    /// Rejects a change that would add a removed node again. Other changes are not checked, since they are
    /// frequent.
    async fn check_not_removed(&self, command: &PlacementCommand) -> Result<()> {
        let is_of_member =
            matches!(command, PlacementCommand::RecordMember(_) | PlacementCommand::AddMember(_));
        if !is_of_member {
            return Ok(());
        }
        let (_, state) = self.led().await?;
        match state.removed_node_conflict(command) {
            Some(reason) => Err(Error::invalid("member", reason)),
            None => Ok(()),
        }
    }

    /// Records a report if this node leads the placement group, and returns what has changed since the last
    /// one. Known shards are not proposed again.
    pub async fn report_here(&self, report: &Report) -> Result<ReportReply> {
        let (mut term, mut state) = self.led_with_users().await?;
        let node = report.node.node;
        if let Some(removed) = state.removed_member(node) {
            let members = vec![removed.clone()];
            return Ok(ReportReply {
                changes: Changes { members, ..Changes::default() },
                ..ReportReply::default()
            });
        }
        if state.member(node).is_none() {
            return Err(Error::invalid("node", format!("{node} is not a member of the cluster")));
        }
        let changed = report.changed.iter();
        let new_shards: Vec<_> = changed.filter(|shard| state.would_record(shard)).collect();
        if !new_shards.is_empty() {
            let recorded = new_shards.into_iter().cloned().map(PlacementCommand::RecordShard);
            try_join_all(recorded.map(|command| self.propose_here(command))).await?;
            (term, state) = self.led().await?;
        }
        Ok(ReportReply {
            steps: self.shared.observed.record_report(term, report, &state),
            changes: state.changes_since(report.since),
            hosts: self.hosts()?,
            source: standby_record::source_of(state.settings()),
            snapshot_bytes_per_second: Policy::of(state.settings()).snapshot_bytes_per_second,
            access: (report.node.access_number != state.access().number).then(|| state.access().clone()),
            feature_level: self.shared.observed.feature_level(term, &state),
            limits: self.shared.observed.limits(term, &state),
            is_standby: standby::is_marked(state.settings()),
            is_drill: standby_record::is_drill(state.settings()),
            closure: state.settings().get(standby::CLOSURE_SETTING).cloned(),
            read_only_nodes: read_only::nodes(&state),
            is_drained: Some(state.node(node).duty != Duty::Serve),
        })
    }

    /// Removes the known nodes that a recovery has missed, if this node leads the placement group. Only nodes with a
    /// roster refuse them at once. Others accept their introductions until they receive this removal.
    pub async fn remove_forgotten(&self, known: Vec<Member>) -> Result<()> {
        let Some(local) = self.shared.registry.placement().map(|reader| reader.state()) else {
            return Ok(());
        };
        for member in known.iter().filter(|member| local.has_forgotten(member.id)) {
            // The local state may lack a node that has just joined.
            if self.led().await.is_ok_and(|(_, state)| state.has_forgotten(member.id)) {
                warn!(node = %member.id, name = member.name, "node was not part of the last recovery; removing it");
                let removed = Member::removed(member.id, member.incarnation);
                self.propose_here(PlacementCommand::RecordMember(removed)).await?;
            }
        }
        Ok(())
    }

    /// The state of the placement group, from its leader.
    pub fn own_group(&self) -> Result<(ShardDescriptor, ShardReport)> {
        let group = self.group()?;
        let (descriptor, membership) = self.shared.registry.placement_group()?;
        let progress = group.progress();
        let report = ShardReport {
            shard: descriptor.id,
            epoch: descriptor.epoch,
            leader: group.replica(),
            term: progress.term,
            led_for: Duration::ZERO,
            learners: membership.learners(),
            lags: progress.lags,
            size: Size::default(),
            load: Load::default(),
            sample: Vec::new(),
        };
        Ok((descriptor, report))
    }

    fn hosts(&self) -> Result<Vec<NodeId>> {
        let placement = self.shared.registry.descriptor(GroupId::Placement)?;
        Ok(placement.voting_replicas().map(|it| it.node).collect())
    }

    /// The overview of the cluster, if this node leads the placement group.
    async fn overview_here(&self, query: OverviewQuery) -> Result<Box<Overview>> {
        let (term, state) = self.led().await?;
        let me = self.shared.me.node;
        let overview = self
            .shared
            .observed
            .show(term, &state, |shown, events| Overview { events, ..shown.overview(me, query.shards) });
        Ok(Box::new(overview))
    }

    /// Why a shard is placed where it is, if this node leads the placement group.
    async fn explain_here(&self, shard: ShardId) -> Result<Box<Explained>> {
        let (term, state) = self.led().await?;
        if shard == ShardId::PLACEMENT {
            self.record_own_group(term)?;
        }
        let observed = self.shared.observed.clone();
        let explained = offload(move || observed.explain(term, &state, shard)).await;
        explained.map(Box::new).ok_or_else(|| Error::NotFound { what: shard.to_string() })
    }

    /// The groups that a starting node may wait for, if this node leads the placement group.
    async fn start_overview_here(&self, node: NodeId) -> Result<Box<Overview>> {
        let (term, state) = self.led().await?;
        self.record_own_group(term)?;
        Ok(Box::new(Overview {
            driver: self.shared.me.node,
            ..self.shared.observed.for_start(term, &state, node)
        }))
    }

    /// A new leader has not made its first round yet.
    fn record_own_group(&self, term: u64) -> Result<()> {
        let (descriptor, report) = self.own_group()?;
        self.shared.observed.record_placement_group(term, descriptor, report);
        Ok(())
    }

    /// All keyspaces, including deleted ones, if this node leads the placement group.
    async fn keyspaces_here(&self) -> Result<Vec<Definition>> {
        let (_, state) = self.led().await?;
        Ok(state.keyspaces().cloned().collect())
    }

    /// The users and roles, if this node leads the placement group.
    async fn access_here(&self) -> Result<Box<AccessOverview>> {
        let (term, state) = self.led_with_users().await?;
        let pending =
            self.shared.observed.show(term, &state, |shown, _| access::pending(&state, shown.observed));
        let (number, table) = (state.access().number, decode_table(state.access())?);
        Ok(Box::new(AccessOverview { number, table, pending }))
    }

    /// The term in which this node leads the placement group, and the state. Both are confirmed by a round to
    /// a quorum, so a deposed leader, or one that has not applied all entries, gets an error.
    pub async fn led(&self) -> Result<(u64, Arc<PlacementState>)> {
        let group = self.group()?;
        let term = group.leading()?;
        let position = group.read_position().await?;
        group.wait_applied(position).await?;
        let reader = self.shared.registry.placement();
        let reader = reader.ok_or_else(|| not_leader(None))?;
        Ok((term, reader.state()))
    }

    /// Like [`PlacementClient::led`], for answers that show or change the users. With `--require-users`, it first lets a new
    /// cluster refuse certificates without a user. Nodes admit no user before such an answer, so none is admitted in between.
    ///
    /// The initial state cannot say this, since it would differ between replicas whose nodes have different options.
    async fn led_with_users(&self) -> Result<(u64, Arc<PlacementState>)> {
        let (term, state) = self.led().await?;
        // In a cluster that exists, this node has received and saved the table, even an empty one.
        let is_new = || state.access().number == 0 && !self.shared.access.is_known();
        if !(self.shared.requires_users && is_new()) {
            return Ok((term, state));
        }

        self.propose_here(access::command(vec![AccessChange::AcceptCertified(false)], &state)?).await?;
        self.led().await
    }

    /// This node's replica of the group. Without a usable one, another node leads. That is not [`Error::NotFound`],
    /// which only the leader may return, about the subject of the request.
    fn group(&self) -> Result<Group> {
        if self.shared.registry.placement().is_some_and(|reader| reader.is_quarantined()) {
            return Err(not_leader(None));
        }
        let group = self.shared.registry.group(GroupId::Placement);
        group.map_err(|_none_here| not_leader(None))
    }

    pub(super) async fn answer_here(&self, request: Request) -> Result<Response> {
        match request {
            Request::Internal(InternalRequest::Placement(command)) => {
                self.propose_here(command).await.map(InternalResponse::Placement).map(Response::Internal)
            }
            Request::Internal(InternalRequest::ChangeAccess(expected, changes)) => {
                let answer = self.change_access_here(expected, changes).await?;
                Ok(Response::Internal(InternalResponse::ChangeAccess(answer)))
            }
            Request::Internal(InternalRequest::Report(report)) => {
                self.report_here(&report).await.map(InternalResponse::Report).map(Response::Internal)
            }
            Request::Admin(request) => self.answer(request).await.map(Response::Admin),
            other => Err(Error::Internal(format!("not a request to placement: {other:?}"))),
        }
    }

    pub(super) async fn answer(&self, request: AdminRequest) -> Result<AdminResponse> {
        match request {
            AdminRequest::Overview(query) => self.overview_here(query).await.map(AdminResponse::Overview),
            AdminRequest::StartOverview(node) => {
                self.start_overview_here(node).await.map(AdminResponse::StartOverview)
            }
            AdminRequest::Explain(shard) => self.explain_here(shard).await.map(AdminResponse::Explain),
            AdminRequest::ListKeyspaces => self.keyspaces_here().await.map(AdminResponse::ListKeyspaces),
            AdminRequest::ListKeyspaceUsage => {
                let (term, state) = self.led().await?;
                Ok(AdminResponse::ListKeyspaceUsage(self.shared.observed.usage(term, &state)))
            }
            AdminRequest::MarkTimeline(dry_run) => {
                self.mark_timeline_here(dry_run).await.map(AdminResponse::MarkTimeline)
            }
            AdminRequest::ListAccess => self.access_here().await.map(AdminResponse::ListAccess),
            AdminRequest::Arrange(arrangement) => {
                self.arrange_here(arrangement).await.map(|()| AdminResponse::Arrange)
            }
            other => Err(Error::Internal(format!("not a request to placement: {other:?}"))),
        }
    }
}

pub(super) fn not_leader(leader: Option<NodeId>) -> Error {
    Error::NotLeader { group: GroupId::Placement, leader }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::members::access::Access;
    use crate::node::members::member_list::Nodes;
    use crate::node::placement::observed::ObservedCluster;
    use crate::node::replicas::opener::tests::NoNetwork;
    use quorate_base::env::clock::Clock;
    use quorate_base::env::files::DiskFiles;
    use quorate_base::types::node::Identity;
    use quorate_base::types::{ClusterId, Incarnation};

    /// Other nodes may still send requests to a node that had a replica. Its answer must redirect them.
    #[tokio::test]
    async fn a_node_without_a_replica_of_placement_answers_not_leader() {
        let me = Identity { cluster: ClusterId([1; 16]), node: NodeId(1), incarnation: Incarnation([1; 16]) };
        let others = (ObservedCluster::new(Clock::manual(0)), Arc::new(Vec::new) as Nodes);
        let (registry, channel) = (Arc::default(), Arc::new(NoNetwork));
        let dir = tempfile::tempdir().unwrap();
        let access = Arc::new(Access::open(Arc::new(DiskFiles), dir.path(), Clock::manual(0)).unwrap());
        let placement = PlacementClient::new(me, vec![me.node], registry, channel, others, access, false);
        let change = placement.propose_here(PlacementCommand::AllocateIds { count: 1 });
        let query = OverviewQuery { shards: false };
        let asked =
            [change.await.err(), placement.overview_here(query).await.err(), placement.own_group().err()];
        assert_eq!(asked, [(); 3].map(|()| Some(not_leader(None))));
    }
}
