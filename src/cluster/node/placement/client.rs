//! Sends requests to placement from any node: to this node's own replica if it leads the group, otherwise to
//! the leader's node.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::try_join_all;
use tokio::time::{Instant, sleep};
use tracing::warn;

use quorate_api::error::{Advice, Error, Result};
use quorate_api::wire::convert::access::decode_table;
use quorate_api::wire::request::{
    AdminRequest, AdminResponse, Audience, Call, Channel, InternalRequest, InternalResponse, OverviewQuery,
    Request, Response, TypedRequest,
};
use quorate_base::env::sync::Locked;
use quorate_base::types::access::{AccessChange, AccessOverview};
use quorate_base::types::history::LAST_BACKUP_SETTING;
use quorate_base::types::keyspace::{Definition, KeyspaceName};
use quorate_base::types::limits::Limited;
use quorate_base::types::node::{Identity, Member};
use quorate_base::types::overview::{Arrangement, Explained, Overview};
use quorate_base::types::placement::{Changes, ReportReply};
use quorate_base::types::policy::Policy;
use quorate_base::types::report::{Load, READ_REPLICA_FEATURE_LEVEL, Report, ShardReport};
use quorate_base::types::shard::{ShardDescriptor, Size};
use quorate_base::types::{GroupId, NodeId, ShardId};
use quorate_base::types::{read_replicas, standby};

use crate::node::members::member_list::Nodes;
use crate::node::placement::observed::ObservedCluster;
use crate::node::replicas::registry::Registry;
use crate::placement::{
    PlacementAnswer, PlacementCommand, PlacementState, access, features, manual_operators, node_removal,
    read_only,
};
use crate::raft::Group;

/// How long placement may take to answer. Long enough for an election.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// How long one node may take to answer, so that an unresponsive node leaves time for others.
const ATTEMPT_MAX: Duration = Duration::from_secs(1);
/// The pause between two attempts.
const ATTEMPT_PAUSE: Duration = Duration::from_millis(20);

/// A client of placement. Clones share the leader cache.
#[derive(Clone)]
pub struct PlacementClient {
    shared: Arc<Shared>,
}

struct Shared {
    me: Identity,
    registry: Arc<Registry>,
    channel: Arc<dyn Channel>,
    observed: ObservedCluster,
    nodes: Nodes,
    /// Never held during an await.
    leader_cache: Mutex<LeaderCache>,
}

impl PlacementClient {
    /// The client for node `me`. `hosts` are the nodes that had a replica of placement at first, at least
    /// one. `nodes` returns all known nodes.
    pub fn new(
        me: Identity,
        hosts: Vec<NodeId>,
        registry: Arc<Registry>,
        channel: Arc<dyn Channel>,
        (observed, nodes): (ObservedCluster, Nodes),
    ) -> PlacementClient {
        let leader_cache = Mutex::new(LeaderCache::new(hosts, me.node));
        PlacementClient { shared: Arc::new(Shared { me, registry, channel, observed, nodes, leader_cache }) }
    }

    /// Allocates `count` consecutive ids and returns the first one. Ids are never assigned twice, but a lost
    /// answer leaves ids unused. Takes up to 5 s. A dropped call may have allocated ids.
    pub async fn take_ids(&self, count: u64) -> Result<u64> {
        match self.propose(PlacementCommand::AllocateIds { count }).await? {
            PlacementAnswer::FirstId(first) => Ok(first),
            other => Err(Error::Internal(format!("placement has allocated no ids: {other:?}"))),
        }
    }

    /// Proposes a change to placement's leader. Repeats it if the outcome is unknown, which all commands
    /// allow. Takes up to 5 s. After an error or a dropped call the change may still take effect.
    pub async fn propose(&self, command: PlacementCommand) -> Result<PlacementAnswer> {
        self.propose_until(command, Instant::now() + ANSWER_MAX).await
    }

    /// Like [`PlacementClient::propose`], with a deadline.
    pub async fn propose_until(&self, command: PlacementCommand, until: Instant) -> Result<PlacementAnswer> {
        self.ask(InternalRequest::placement(command), until).await
    }

    /// Sends this node's report to placement's leader and returns the answer: changes elsewhere and steps for
    /// this node. A removed node only receives that it was removed. Takes up to 5 s. A dropped call may have
    /// been recorded.
    pub async fn report(&self, report: Report) -> Result<ReportReply> {
        let until = Instant::now() + ANSWER_MAX;
        self.ask(InternalRequest::report(Box::new(report)), until).await
    }

    /// Answers an administrator's request at placement's leader. One that another node has forwarded is answered on this
    /// node only.
    pub async fn serve(
        &self,
        request: AdminRequest,
        until: Instant,
        is_forwarded: bool,
    ) -> Result<AdminResponse> {
        match is_forwarded {
            true => self.answer(request).await,
            false => self.ask(TypedRequest::from(request), until).await,
        }
    }

    /// Sends an administrator's request to placement's leader. It may be repeated. A dropped call may have
    /// been recorded.
    pub async fn arrange(&self, arrangement: Arrangement, until: Instant) -> Result<()> {
        self.ask(AdminRequest::arrange(arrangement), until).await
    }

    /// The overview with all shards, from placement's leader.
    pub async fn overview(&self, until: Instant) -> Result<Box<Overview>> {
        self.ask(AdminRequest::overview(OverviewQuery { shards: true }), until).await
    }

    /// A shard or placement's own group with the reasons for its placement, from placement's leader.
    pub async fn explain(&self, shard: ShardId, until: Instant) -> Result<Box<Explained>> {
        self.ask(AdminRequest::explain(shard), until).await
    }

    /// All keyspaces, including deleted ones, from placement's leader.
    pub async fn keyspaces(&self, until: Instant) -> Result<Vec<Definition>> {
        self.ask(AdminRequest::list_keyspaces(), until).await
    }

    /// The users and roles, from placement's leader.
    pub async fn access(&self, until: Instant) -> Result<Box<AccessOverview>> {
        self.ask(AdminRequest::list_access(), until).await
    }

    /// Changes users and roles in one step, if their table still has the number `expected`. After a lost answer, the
    /// result can be `Outdated` because of this change itself.
    pub async fn change_access(
        &self,
        expected: u64,
        changes: Vec<AccessChange>,
        until: Instant,
    ) -> Result<PlacementAnswer> {
        self.ask(InternalRequest::change_access(expected, changes), until).await
    }

    /// As [`PlacementClient::change_access`], if this node leads the placement group.
    pub async fn change_access_here(
        &self,
        expected: u64,
        changes: Vec<AccessChange>,
    ) -> Result<PlacementAnswer> {
        let (_, state) = self.led().await?;
        if state.access().number != expected {
            return Ok(PlacementAnswer::Outdated);
        }
        self.propose_here(access::command(changes, &state)?).await
    }

    /// Proposes a change if this node leads the placement group. Otherwise returns `NotLeader`, with the
    /// leader if it is known. A dropped call may have proposed the change.
    pub async fn propose_here(&self, command: PlacementCommand) -> Result<PlacementAnswer> {
        self.check_not_removed(&command).await?;
        let group = self.group()?;
        let term = group.leading()?;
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
        let (mut term, mut state) = self.led().await?;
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
            snapshot_bytes_per_second: Policy::of(state.settings()).snapshot_bytes_per_second,
            access: (report.node.access_number != state.access().number).then(|| state.access().clone()),
            feature_level: self.shared.observed.feature_level(term, &state),
            limits: self.shared.observed.limits(term, &state),
            is_standby: standby::is_marked(state.settings()),
            read_only_nodes: read_only::nodes(&state),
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
        let descriptor = self.shared.registry.descriptor(GroupId::Placement)?;
        let progress = group.progress();
        let report = ShardReport {
            shard: descriptor.id,
            epoch: descriptor.epoch,
            leader: group.replica(),
            term: progress.term,
            led_for: Duration::ZERO,
            learners: progress.learners,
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
            // A new leader has not made its first round yet.
            let (descriptor, report) = self.own_group()?;
            self.shared.observed.record_placement_group(term, descriptor, report);
        }
        let explained = self.shared.observed.show(term, &state, |shown, _| shown.explain(shard));
        explained.map(Box::new).ok_or_else(|| Error::NotFound { what: shard.to_string() })
    }

    /// All keyspaces, including deleted ones, if this node leads the placement group.
    async fn keyspaces_here(&self) -> Result<Vec<Definition>> {
        let (_, state) = self.led().await?;
        Ok(state.keyspaces().cloned().collect())
    }

    /// The users and roles, if this node leads the placement group.
    async fn access_here(&self) -> Result<Box<AccessOverview>> {
        let (term, state) = self.led().await?;
        let pending =
            self.shared.observed.show(term, &state, |shown, _| access::pending(&state, shown.observed));
        let (number, table) = (state.access().number, decode_table(state.access())?);
        Ok(Box::new(AccessOverview { number, table, pending }))
    }

    /// Records an administrator's request, if this node leads the placement group.
    async fn arrange_here(&self, arrangement: Arrangement) -> Result<()> {
        let (term, state) = self.led().await?;
        let conflict = match matches!(arrangement, Arrangement::ChangeAccess(_)) {
            true => "they were changed at the same time; retry",
            false => "another operator is running on it; see `quorate operator list`",
        };
        let (command, what) = self.command_for(arrangement, term, &state)?;
        let answer = self.propose_here(command).await?;
        self.shared.observed.plan_soon();
        match answer {
            PlacementAnswer::Recorded | PlacementAnswer::FirstId(_) | PlacementAnswer::Member(_) => Ok(()),
            PlacementAnswer::Missing => Err(Error::NotFound { what }),
            PlacementAnswer::Outdated => Err(Error::unavailable(what, conflict)),
        }
    }

    /// The command for an administrator's request, and the name of what it changes.
    fn command_for(
        &self,
        arrangement: Arrangement,
        term: u64,
        state: &PlacementState,
    ) -> Result<(PlacementCommand, String)> {
        Ok(match arrangement {
            Arrangement::SetDuty { node, duty } => {
                let command = PlacementCommand::SetDuty { node, duty };
                (command, node.to_string())
            }
            Arrangement::SetRule(rule) => {
                let what = rule_name(&rule.prefix);
                (PlacementCommand::SetRule(rule), what)
            }
            Arrangement::DeleteRule { prefix } => {
                let what = rule_name(&prefix);
                (PlacementCommand::DeleteRule { prefix }, what)
            }
            Arrangement::SetSetting { name, value } if Limited::of_setting(&name).is_some() => {
                if value.as_ref().is_some_and(|value| value.parse::<std::num::NonZeroU64>().is_err()) {
                    return Err(Error::invalid("setting", format!("{name} must be a whole number above 0")));
                }
                (PlacementCommand::SetSetting { name: name.clone(), value }, name)
            }
            Arrangement::SetSetting { name, value } if read_replicas::is_setting(&name) => {
                value.iter().try_for_each(|value| self.check_read_replicas(value, term, state))?;
                (PlacementCommand::SetSetting { name: name.clone(), value }, name)
            }
            Arrangement::SetSetting { name, value }
                if standby::is_internal_setting(&name) || name == LAST_BACKUP_SETTING =>
            {
                (PlacementCommand::SetSetting { name: name.clone(), value }, name)
            }
            Arrangement::SetSetting { name, value } => {
                let mut policy = Policy::default();
                let shown = policy.settings().into_iter();
                let default = shown.into_iter().find(|(known, _)| *known == name);
                let text = value
                    .as_deref()
                    .unwrap_or_else(|| default.as_ref().map_or("", |(_, text)| text.as_str()));
                let set = policy.set(&name, text);
                set.map_err(|error| Error::invalid("setting", error.to_string()))?;
                let what = name.clone();
                (PlacementCommand::SetSetting { name, value }, what)
            }
            Arrangement::SetPaused(paused) => (PlacementCommand::SetPaused(paused), "placement".to_owned()),
            Arrangement::RemoveNode { node } => {
                let removal = self.shared.observed.show(term, state, |shown, _| {
                    node_removal::removal(state, shown.view, shown.policy, node)
                });
                (removal?, node.to_string())
            }
            Arrangement::CancelOperator { shard, number } => {
                let command = PlacementCommand::EndOperator { shard, change: number };
                (command, format!("operator {number} of {shard}"))
            }
            Arrangement::MoveReplica { shard, from, to } => {
                let ordered = self.shared.observed.show(term, state, |shown, _| {
                    let what = (shard, from, to);
                    manual_operators::move_replica(shown.view, shown.policy, shown.now, what)
                });
                let operator = ordered.map_err(|error| Error::invalid("move_replica", error))?;
                let command = PlacementCommand::RecordOperators(vec![operator]);
                (command, shard.to_string())
            }
            Arrangement::MergeShard { shard } => {
                let ordered = self.shared.observed.show(term, state, |shown, _| {
                    manual_operators::merge(shown.view, shown.policy, shown.now, shard)
                });
                let operator = ordered.map_err(|error| Error::invalid("merge_shard", error))?;
                let command = PlacementCommand::RecordOperators(vec![operator]);
                (command, shard.to_string())
            }
            Arrangement::CreateKeyspace(keyspace) => {
                if let Some(refusal) = state.keyspace_conflict(&keyspace) {
                    return Err(Error::invalid("create_keyspace", refusal));
                }
                let what = keyspace_name(&keyspace.name);
                (PlacementCommand::CreateKeyspace(keyspace), what)
            }
            Arrangement::DeleteKeyspace { name } => {
                let what = keyspace_name(&name);
                (PlacementCommand::RetireKeyspace { name }, what)
            }
            Arrangement::ChangeAccess(change) => {
                (access::command(vec![change], state)?, "the list of users and roles".to_owned())
            }
        })
    }

    fn check_read_replicas(&self, value: &str, term: u64, state: &PlacementState) -> Result<()> {
        read_replicas::decode(value).map_err(|reason| Error::invalid("read_replicas", reason))?;
        // Then no earlier program can join, and further changes need not wait for nodes that are down.
        if state.settings().keys().any(|name| read_replicas::is_setting(name)) {
            return Ok(());
        }
        let feature = (READ_REPLICA_FEATURE_LEVEL, "read replicas");
        let observed = &self.shared.observed;
        let obstacle = observed.show(term, state, |shown, _| {
            features::obstacle(feature, "read_replicas", state, shown.observed)
        });
        obstacle.map_or(Ok(()), Err)
    }

    /// Updates which nodes have a replica of placement, as reported by its leader.
    pub fn learn_hosts(&self, hosts: Vec<NodeId>) {
        self.shared.leader_cache.locked().learn(hosts);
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

    /// This node's replica of the group. Without one, another node leads. That is not [`Error::NotFound`],
    /// which only the leader may return, about the subject of the request.
    fn group(&self) -> Result<Group> {
        let group = self.shared.registry.group(GroupId::Placement);
        group.map_err(|_none_here| not_leader(None))
    }

    async fn ask<A, Q: Audience>(&self, request: TypedRequest<A, Q>, until: Instant) -> Result<A> {
        let (request, answer_of) = request.into_parts();
        loop {
            let node = self.shared.leader_cache.locked().node();
            let left = until.saturating_duration_since(Instant::now());
            let error = match self.attempt(node, request.clone(), left.min(ATTEMPT_MAX)).await {
                Ok(response) => return answer_of(response),
                Err(error) => error,
            };
            self.shared.leader_cache.locked().refused(node, &error, &*self.shared.nodes);
            // Only the leader returns that something does not exist.
            if matches!(error.advice(), Advice::Fix | Advice::Stop)
                || matches!(error, Error::NotFound { .. })
                || Instant::now() + ATTEMPT_PAUSE >= until
            {
                return Err(error);
            }
            sleep(ATTEMPT_PAUSE).await;
        }
    }

    async fn attempt(&self, node: NodeId, request: Request, deadline: Duration) -> Result<Response> {
        if node == self.shared.me.node {
            let answer = tokio::time::timeout(deadline, self.answer_here(request)).await;
            return answer.unwrap_or_else(|_elapsed| {
                Err(Error::Timeout { what: GroupId::Placement.to_string(), after: deadline })
            });
        }
        let call = Call { request, deadline, forwarded: true, cluster: Some(self.shared.me.cluster) };
        self.shared.channel.node(node).call(call).await
    }

    async fn answer_here(&self, request: Request) -> Result<Response> {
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

    async fn answer(&self, request: AdminRequest) -> Result<AdminResponse> {
        match request {
            AdminRequest::Overview(query) => self.overview_here(query).await.map(AdminResponse::Overview),
            AdminRequest::Explain(shard) => self.explain_here(shard).await.map(AdminResponse::Explain),
            AdminRequest::ListKeyspaces => self.keyspaces_here().await.map(AdminResponse::ListKeyspaces),
            AdminRequest::ListKeyspaceUsage => {
                let (term, state) = self.led().await?;
                Ok(AdminResponse::ListKeyspaceUsage(self.shared.observed.usage(term, &state)))
            }
            AdminRequest::ListAccess => self.access_here().await.map(AdminResponse::ListAccess),
            AdminRequest::Arrange(arrangement) => {
                self.arrange_here(arrangement).await.map(|()| AdminResponse::Arrange)
            }
            other => Err(Error::Internal(format!("not a request to placement: {other:?}"))),
        }
    }
}

fn keyspace_name(name: &KeyspaceName) -> String {
    format!("keyspace {name}")
}

fn rule_name(prefix: &[u8]) -> String {
    format!("a rule for {:?}", prefix.escape_ascii().to_string())
}

fn not_leader(leader: Option<NodeId>) -> Error {
    Error::NotLeader { group: GroupId::Placement, leader }
}

/// Chooses the node for requests to placement: the last reported leader, otherwise one host after the other.
/// If no host reports a leader, all nodes are tried: the replicas may have moved while this node was down.
struct LeaderCache {
    hosts: Vec<NodeId>,
    next: usize,
    leader_hint: Option<NodeId>,
}

impl LeaderCache {
    /// Begins with this node if it is a host, since that costs no network call.
    fn new(hosts: Vec<NodeId>, me: NodeId) -> LeaderCache {
        assert!(!hosts.is_empty(), "placement has at least one replica");
        let own = hosts.iter().position(|host| *host == me);
        LeaderCache { next: own.unwrap_or(me.0 as usize % hosts.len()), hosts, leader_hint: None }
    }

    fn node(&self) -> NodeId {
        self.leader_hint.unwrap_or(self.hosts[self.next])
    }

    /// Updates the hosts from the leader. Requests continue to go to the last node.
    fn learn(&mut self, hosts: Vec<NodeId>) {
        if hosts.is_empty() || hosts == self.hosts {
            return;
        }
        self.leader_hint.get_or_insert(self.hosts[self.next]);
        self.hosts = hosts;
        self.next = 0;
    }

    /// If several requests fail at one node, only the first one changes the target.
    fn refused(&mut self, asked: NodeId, error: &Error, nodes: &dyn Fn() -> Vec<NodeId>) {
        if asked != self.node() {
            return;
        }
        self.leader_hint = match error {
            Error::NotLeader { group: GroupId::Placement, leader } => {
                leader.filter(|leader| *leader != asked)
            }
            _ => None,
        };
        if self.leader_hint.is_none() {
            self.next += 1;
        }
        if self.next == self.hosts.len() {
            let known = nodes().into_iter();
            let others = known.filter(|node| !self.hosts.contains(node));
            let others: Vec<NodeId> = others.collect();
            self.hosts.extend(others);
            self.next %= self.hosts.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::replicas::opener::tests::NoNetwork;
    use quorate_base::env::clock::Clock;
    use quorate_base::types::{ClusterId, Incarnation};

    fn leader_cache(me: u64) -> LeaderCache {
        LeaderCache::new(vec![NodeId(1), NodeId(2), NodeId(3)], NodeId(me))
    }

    /// Each step: the node that is asked, and the leader that it reports.
    fn check(me: u64, steps: &[(u64, Option<u64>)]) {
        let mut leader_cache = leader_cache(me);
        for (asked, leader_hint) in steps {
            assert_eq!(leader_cache.node(), NodeId(*asked), "{steps:?}");
            leader_cache.refused(NodeId(*asked), &not_leader(leader_hint.map(NodeId)), &Vec::new);
        }
    }

    #[test]
    fn a_host_asks_itself_first_and_then_the_reported_leader() {
        check(2, &[(2, Some(3)), (3, Some(1)), (1, None), (3, None), (1, None)]);
        check(4, &[(2, None), (3, None), (1, None), (2, None)]);
    }

    /// Other nodes may still send requests to a node that had a replica. Its answer must redirect them.
    #[tokio::test]
    async fn a_node_without_a_replica_of_placement_answers_not_leader() {
        let me = Identity { cluster: ClusterId([1; 16]), node: NodeId(1), incarnation: Incarnation([1; 16]) };
        let others = (ObservedCluster::new(Clock::manual(0)), Arc::new(Vec::new) as Nodes);
        let (registry, channel) = (Arc::default(), Arc::new(NoNetwork));
        let placement = PlacementClient::new(me, vec![me.node], registry, channel, others);
        let change = placement.propose_here(PlacementCommand::AllocateIds { count: 1 });
        let query = OverviewQuery { shards: false };
        let asked =
            [change.await.err(), placement.overview_here(query).await.err(), placement.own_group().err()];
        assert_eq!(asked, [(); 3].map(|()| Some(not_leader(None))));
    }

    #[test]
    fn several_failures_of_one_leader_change_the_target_once() {
        let mut leader_cache = leader_cache(1);
        leader_cache.refused(NodeId(1), &not_leader(Some(NodeId(3))), &Vec::new);
        let unreachable = Error::unavailable("n3", "no connection");
        for _ in 0..3 {
            leader_cache.refused(NodeId(3), &unreachable, &Vec::new);
        }
        assert_eq!(leader_cache.node(), NodeId(2));
    }

    #[test]
    fn a_host_that_reports_itself_without_leading_is_not_retried() {
        check(1, &[(1, Some(1)), (2, None)]);
    }

    #[test]
    fn if_no_host_reports_a_leader_all_nodes_are_asked() {
        let mut leader_cache = leader_cache(1);
        let nodes = || (1..=5).map(NodeId).collect();
        let mut asked = Vec::new();
        for _ in 0..6 {
            asked.push(leader_cache.node().0);
            leader_cache.refused(leader_cache.node(), &not_leader(None), &nodes);
        }
        assert_eq!(asked, [1, 2, 3, 4, 5, 1]);
    }

    #[test]
    fn the_hosts_reported_by_the_leader_replace_the_known_ones() {
        let mut leader_cache = leader_cache(1);
        leader_cache.refused(NodeId(1), &not_leader(Some(NodeId(5))), &Vec::new);
        leader_cache.learn(vec![NodeId(4), NodeId(5), NodeId(6)]);
        assert_eq!(leader_cache.node(), NodeId(5));
        leader_cache.refused(NodeId(5), &not_leader(None), &Vec::new);
        assert_eq!(leader_cache.node(), NodeId(5), "the second host");
    }

    #[test]
    fn the_leader_of_another_group_is_ignored() {
        let mut leader_cache = leader_cache(1);
        let other = Error::NotLeader { group: GroupId::Shard(ShardId(1)), leader: Some(NodeId(3)) };
        leader_cache.refused(NodeId(1), &other, &Vec::new);
        assert_eq!(leader_cache.node(), NodeId(2));
    }
}
