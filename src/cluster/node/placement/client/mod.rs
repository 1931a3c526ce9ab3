//! Sends requests to placement from any node: to this node's own replica if it leads the group, otherwise to
//! the leader's node.

mod leader_cache;
mod leader;
mod arrangements;
mod timeline;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use quorate_api::error::{Advice, Error, Result};
use quorate_api::wire::request::{
    AdminRequest, AdminResponse, Audience, Call, Channel, InternalRequest, OverviewQuery, Request, Response,
    TypedRequest,
};
use quorate_base::env::sync::Locked;
use quorate_base::types::access::{AccessChange, AccessOverview};
use quorate_base::types::keyspace::Definition;
use quorate_base::types::node::Identity;
use quorate_base::types::overview::{Arrangement, Overview};
use quorate_base::types::placement::ReportReply;
use quorate_base::types::report::Report;
use quorate_base::types::{GroupId, NodeId};

use crate::node::members::access::Access;
use crate::node::members::member_list::Nodes;
use crate::node::placement::client::leader_cache::LeaderCache;
use crate::node::placement::observed::ObservedCluster;
use crate::node::replicas::registry::Registry;
use crate::placement::{PlacementAnswer, PlacementCommand};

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
    /// The users that this node has received.
    access: Arc<Access>,
    /// Whether this node has `--require-users`.
    requires_users: bool,
    /// Never held during an await.
    leader_cache: Mutex<LeaderCache>,
    /// The id of this process in the timeline, from its first mark on. Held while a mark is added.
    marking_process: tokio::sync::Mutex<Option<u64>>,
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
        access: Arc<Access>,
        requires_users: bool,
    ) -> PlacementClient {
        let leader_cache = Mutex::new(LeaderCache::new(hosts, me.node));
        PlacementClient {
            shared: Arc::new(Shared {
                me,
                registry,
                channel,
                observed,
                nodes,
                access,
                requires_users,
                leader_cache,
                marking_process: Default::default(),
            }),
        }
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

    /// The overview without shards, from placement's leader.
    pub async fn overview(&self, until: Instant) -> Result<Box<Overview>> {
        self.ask(AdminRequest::overview(OverviewQuery::default()), until).await
    }

    /// At least the groups that this node may have to wait for at its start, with placement's own one among the shards.
    pub async fn start_overview(&self, until: Instant) -> Result<Box<Overview>> {
        self.ask(AdminRequest::start_overview(self.shared.me.node), until).await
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

    /// Updates which nodes have a replica of placement, as reported by its leader.
    pub fn learn_hosts(&self, hosts: Vec<NodeId>) {
        self.shared.leader_cache.locked().learn(hosts);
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
        self.shared.channel.node(node).call(call).await.map_err(|error| error.of_member(node))
    }
}
