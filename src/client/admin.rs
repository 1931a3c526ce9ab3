//! Administration of a cluster.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::OnceCell;

use quorate_api::error::{Advice, Error, Result};
use quorate_api::wire::request::{
    AddReplica, AdminRequest, BeginHistory, ChangesPage, GroupStatus, HoldHistory, KeyRequest, NodeStatus,
    OverviewQuery, RaiseTimestamp, ReadChanges, ReadableShard, Recover, ReplicaName, SplitShard, StatusQuery,
    TransferLeader, TypedRequest,
};
use quorate_base::types::access::{AccessCopy, AccessOverview};
use quorate_base::types::defrag::{DefragAnswer, DefragRequest};
use quorate_base::types::inspection::{CopyProgress, Inspection, InspectionQuery};
use quorate_base::types::job::TaggedPage;
use quorate_base::types::keyspace::Definition;
use quorate_base::types::limits::KeyspaceUsage;
use quorate_base::types::node::Member;
use quorate_base::types::overview::{Arrangement, Explained, Overview};
use quorate_base::types::recovery::{RecoveryReport, RecoveryRequest};
use quorate_base::types::shard::{Replica, ShardDescriptor};
use quorate_base::types::timeline::{MARK_CALL, Timeline};
use quorate_base::types::{GroupId, Key, NodeId, ReplicaId, ShardId, Timestamp};

use crate::choice::two_clusters;
use crate::sender::Sender;
use crate::shards::Shards;

/// How long a silent endpoint delays the check of all endpoints.
const ENDPOINT_WAIT: Duration = Duration::from_secs(2);

/// The status of all nodes that responded, and the errors of the others.
#[derive(Debug, Clone, PartialEq)]
pub struct ClusterStatus {
    /// The status by node; at least one.
    pub nodes: BTreeMap<NodeId, NodeStatus>,
    /// Members that did not respond, with the error.
    pub silent: BTreeMap<NodeId, (Member, Error)>,
    /// Addresses given by the caller that did not respond, with the error.
    pub unreachable: BTreeMap<String, Error>,
}

/// A shard, combined from the status of all nodes.
#[derive(Debug, Clone, PartialEq)]
pub struct ShardView {
    /// The newest known description.
    pub shard: ShardDescriptor,
    /// The leader in the newest known term.
    pub leader: Option<NodeId>,
    /// The replicas, in the order of the description.
    pub replicas: Vec<ReplicaView>,
}

/// A replica of a shard.
#[derive(Debug, Clone, PartialEq)]
pub struct ReplicaView {
    /// The replica and its node.
    pub replica: Replica,
    /// Its role, as in [`GroupStatus::role`]; `None` if its node does not report it.
    pub role: Option<String>,
}

impl ClusterStatus {
    /// All shards that a node has reported, in the order of their keys. Newer descriptions take precedence.
    /// There can be gaps.
    pub fn shards(&self) -> Vec<ShardView> {
        let mut shards = Shards::default();
        let groups = self.nodes.values().flat_map(|node| &node.groups);
        for shard in groups.filter_map(|group| group.shard.clone()) {
            shards.learn(shard);
        }
        shards.iter().map(|shard| self.view_of(shard)).collect()
    }

    fn view_of(&self, shard: &ShardDescriptor) -> ShardView {
        let replicas = shard
            .replicas
            .iter()
            .map(|replica| ReplicaView { replica: *replica, role: self.role_of(shard.id, *replica) });
        ShardView {
            leader: self.leader_of(GroupId::Shard(shard.id)),
            replicas: replicas.collect(),
            shard: shard.clone(),
        }
    }

    fn role_of(&self, shard: ShardId, replica: Replica) -> Option<String> {
        let mut groups = self.nodes.get(&replica.node)?.groups.iter();
        let is_it =
            |group: &&GroupStatus| group.group == GroupId::Shard(shard) && group.replica == replica.id;
        Some(groups.find(is_it)?.role.clone())
    }

    /// The node that leads a group. Only the newest term counts, because a partitioned leader may not know
    /// yet that it was replaced.
    pub fn leader_of(&self, group: GroupId) -> Option<NodeId> {
        let groups = self.nodes.values().flat_map(|node| &node.groups);
        let seen: Vec<&GroupStatus> = groups.filter(|seen| seen.group == group).collect();
        let term = seen.iter().map(|seen| seen.term).max()?;
        let mut newest = seen.iter().filter(|seen| seen.term == term);
        newest.find_map(|seen| seen.leader)
    }
}

/// Administers a cluster. Clones share connections and routes.
#[derive(Clone)]
pub struct Admin {
    sender: Arc<Sender>,
    /// Set if the first change must check the endpoints.
    endpoint_check: Option<Arc<OnceCell<()>>>,
}

impl Admin {
    /// Uses the given sender.
    pub fn new(sender: Arc<Sender>) -> Admin {
        Admin { sender, endpoint_check: None }
    }

    /// A client that calls [`Admin::check_endpoints`] before its first change. For commands. Any release can change it.
    #[doc(hidden)]
    pub fn checking_endpoints(self) -> Admin {
        Admin { endpoint_check: Some(Arc::default()), ..self }
    }

    /// The status of the first node that responds. Cancel-safe.
    pub async fn status(&self, deadline: Option<Duration>) -> Result<NodeStatus> {
        Ok(*self.sender.send(AdminRequest::status(StatusQuery::default()), deadline).await?)
    }

    /// The status of the node at `address`. Makes one attempt. Cancel-safe.
    pub async fn status_of(&self, address: &str, deadline: Duration) -> Result<NodeStatus> {
        Ok(*self.sender.ask(address, AdminRequest::status(StatusQuery::default()), deadline).await?)
    }

    /// The status of `node`, which the node at `address` asks for it. Makes one attempt. Cancel-safe.
    pub async fn member_status(&self, address: &str, node: NodeId, deadline: Duration) -> Result<NodeStatus> {
        Ok(*self.sender.ask(address, AdminRequest::member_status(node), deadline).await?)
    }

    /// The name of the storage engine of the node at `address`; `None` while it starts. Makes one attempt. Cancel-safe.
    pub async fn engine_of(&self, address: &str, deadline: Duration) -> Result<Option<String>> {
        self.sender.ask(address, AdminRequest::describe_node(), deadline).await
    }

    /// The measurements of the node at `address`, or of another one that the query names. Makes one attempt. Needs the level
    /// `view`. Cancel-safe.
    pub async fn inspect(
        &self,
        address: &str,
        query: InspectionQuery,
        deadline: Duration,
    ) -> Result<Inspection> {
        Ok(*self.sender.ask(address, AdminRequest::inspect(query), deadline).await?)
    }

    /// The copies that the leader of a shard is sending. Empty while placement knows no leader. Needs the level `view`.
    /// Cancel-safe.
    pub async fn copies(&self, shard: ShardId, deadline: Option<Duration>) -> Result<Vec<CopyProgress>> {
        let Some(leader) = self.explain(shard, deadline).await?.shard.leader_node() else {
            return Ok(Vec::new());
        };
        let query = InspectionQuery::new(Some(leader), Some(shard));
        let mut copies = self.sender.send(AdminRequest::inspect(query), deadline).await?.copies;
        copies.retain(|copy| copy.shard == shard);
        Ok(copies)
    }

    /// Lets a node return unused disk space, and waits for the result, which can take many minutes. With `force`, the node
    /// rewrites its engine even if that returns little. Needs the level `operate`. The node continues if this is dropped.
    pub async fn defrag(&self, node: NodeId, force: bool) -> Result<DefragAnswer> {
        let mut request = DefragRequest::new(node, force, 0);
        loop {
            let answer = self.change(AdminRequest::defrag(request), None).await?;
            match answer.ticket {
                Some(ticket) => request.ticket = ticket,
                None => return Ok(answer),
            }
        }
    }

    /// Lets the node at `address` plan a recovery after the loss of a majority, or carry out the plan that the request names.
    /// Makes one attempt. A dropped or failed call may have done a part, and can be repeated.
    pub async fn recover(
        &self,
        address: &str,
        request: RecoveryRequest,
        deadline: Duration,
    ) -> Result<RecoveryReport> {
        self.recover_keeping(address, request, Vec::new(), deadline).await
    }

    /// Like [`Admin::recover`], but refused unless all `running` nodes continue. Name every node that has answered this program:
    /// the survivors take a node behind a cut link for lost.
    pub async fn recover_keeping(
        &self,
        address: &str,
        request: RecoveryRequest,
        running: Vec<NodeId>,
        deadline: Duration,
    ) -> Result<RecoveryReport> {
        let sender = self.sender.with_attempt(deadline)?;
        Ok(*sender.ask(address, AdminRequest::recover(Recover { request, running }), deadline).await?)
    }

    /// Whether the node at `address` is ready. Makes one attempt, and needs no credentials. Cancel-safe.
    pub async fn is_ready(&self, address: &str, deadline: Duration) -> Result<bool> {
        self.sender.is_ready(address, deadline).await
    }

    /// The status of the nodes at all given addresses and of all members that these report. Makes one attempt
    /// for each, with the time limit `each`. Cancel-safe.
    ///
    /// # Errors
    /// The first error if no node responds. [`Error::Invalid`] if nodes of two clusters do.
    pub async fn cluster(&self, each: Duration) -> Result<ClusterStatus> {
        let given = self.ask_all(self.sender.addresses(), each).await;
        check_one_cluster(&given)?;
        let mut cluster =
            ClusterStatus { nodes: BTreeMap::new(), silent: BTreeMap::new(), unreachable: BTreeMap::new() };
        for (address, answer) in given {
            match answer {
                Ok(status) => {
                    cluster.nodes.insert(status.member.id, status);
                }
                Err(error) => {
                    cluster.unreachable.insert(address, error);
                }
            }
        }
        if cluster.nodes.is_empty() {
            let first = cluster.unreachable.into_values().next();
            return Err(first.unwrap_or_else(|| Error::unavailable("the cluster", "no address")));
        }
        let missing = missing_members(&cluster);
        let addresses = missing.iter().map(|member| member.client_address.clone());
        let answers = self.ask_all(addresses.collect(), each).await;
        for (member, (_, answer)) in missing.into_iter().zip(answers) {
            match answer {
                // Another node may have taken over the member's address.
                Ok(status) if status.member.id != member.id => {
                    let error = Error::unavailable(member.id, "another node responds at its address");
                    cluster.silent.insert(member.id, (member, error));
                }
                Ok(status) => {
                    cluster.nodes.insert(status.member.id, status);
                }
                Err(error) => {
                    cluster.silent.insert(member.id, (member, error));
                }
            }
        }
        Ok(cluster)
    }

    /// Like [`Admin::cluster`]. If no node responds, waits for one within the time limit of the client, and then asks all
    /// nodes again. Cancel-safe.
    pub async fn cluster_with_retries(&self, each: Duration) -> Result<ClusterStatus> {
        match self.cluster(each).await {
            Err(error) if !matches!(error.advice(), Advice::Fix | Advice::Stop) => {
                self.status(None).await?;
                self.cluster(each).await
            }
            answer => answer,
        }
    }

    /// Transfers the leadership of a group to the node `to`, or to a node that the leader selects. It can be
    /// repeated safely, so attempts without a response are repeated. Cancel-safe.
    pub async fn transfer_leader(
        &self,
        group: GroupId,
        to: Option<NodeId>,
        deadline: Option<Duration>,
    ) -> Result<()> {
        self.change(AdminRequest::transfer_leader(TransferLeader { group, to }), deadline).await
    }

    /// All shards that a node reports within `each`, in the order of their keys: see
    /// [`ClusterStatus::shards`]. Cancel-safe.
    ///
    /// # Errors
    /// The first error if no node responds.
    pub async fn shards(&self, each: Duration) -> Result<Vec<ShardView>> {
        Ok(self.cluster(each).await?.shards())
    }

    /// Splits a shard at `at`, the first key of the right part, and returns both parts. After an error the
    /// shard may have been split: check with [`Admin::shards`]. The same applies if the call is dropped.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the key is outside the shard or is its first key.
    pub async fn split_shard(
        &self,
        shard: ShardId,
        at: Key,
        deadline: Option<Duration>,
    ) -> Result<(ShardDescriptor, ShardDescriptor)> {
        self.change(AdminRequest::split_shard(SplitShard { shard, at }), deadline).await
    }

    /// Adds a replica of a shard on `node` and waits until it is a voter. A repeated request joins the one in
    /// progress, so attempts without a response are repeated. If the call is dropped, the change continues.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the node already has a replica of the shard.
    pub async fn add_replica(
        &self,
        shard: ShardId,
        node: NodeId,
        deadline: Option<Duration>,
    ) -> Result<ShardDescriptor> {
        self.change(AdminRequest::add_replica(AddReplica { shard, node }), deadline).await
    }

    /// Removes a replica of a shard. A replica that does not exist is no error. A repeated request joins the
    /// one in progress. If the call is dropped, the change continues.
    ///
    /// # Errors
    /// [`Error::Invalid`] if it is the last voter.
    pub async fn remove_replica(
        &self,
        shard: ShardId,
        replica: ReplicaId,
        deadline: Option<Duration>,
    ) -> Result<ShardDescriptor> {
        self.change(AdminRequest::remove_replica(ReplicaName { shard, replica }), deadline).await
    }

    /// The state of placement. Contains the shards only if requested. Cancel-safe.
    pub async fn overview(&self, query: OverviewQuery, deadline: Option<Duration>) -> Result<Overview> {
        Ok(*self.sender.send(AdminRequest::overview(query), deadline).await?)
    }

    /// Why the replicas of a shard are where they are, and what placement plans for it. Cancel-safe.
    ///
    /// # Errors
    /// [`Error::NotFound`] if placement does not know the shard.
    pub async fn explain(&self, shard: ShardId, deadline: Option<Duration>) -> Result<Explained> {
        Ok(*self.sender.send(AdminRequest::explain(shard), deadline).await?)
    }

    /// Changes placement settings, rules, keyspaces or nodes. It can be repeated safely, so attempts without
    /// a response are repeated. If the call is dropped, the change may have been made.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the change is not possible, [`Error::NotFound`] if its subject does not exist.
    pub async fn arrange(&self, arrangement: Arrangement, deadline: Option<Duration>) -> Result<()> {
        self.change(AdminRequest::arrange(arrangement), deadline).await
    }

    /// All keyspaces by name, including deleted ones. Cancel-safe.
    pub async fn keyspaces(&self, deadline: Option<Duration>) -> Result<Vec<Definition>> {
        self.sender.send(AdminRequest::list_keyspaces(), deadline).await
    }

    /// The sizes and limits of all keyspaces that exist, by name. Needs the level `view`. Cancel-safe.
    pub async fn keyspace_usage(&self, deadline: Option<Duration>) -> Result<Vec<KeyspaceUsage>> {
        self.sender.send(AdminRequest::list_keyspace_usage(), deadline).await
    }

    /// The users and roles. Callers without the level `admin` receive their own record and roles. Cancel-safe.
    pub async fn access(&self, deadline: Option<Duration>) -> Result<AccessOverview> {
        Ok(*self.sender.send(AdminRequest::list_access(), deadline).await?)
    }

    /// All users and roles. Needs the level `operate` and the right to read all keys. Cancel-safe.
    pub async fn copy_access(&self, deadline: Option<Duration>) -> Result<AccessCopy> {
        Ok(*self.sender.send(AdminRequest::copy_access(), deadline).await?)
    }

    /// Adds a mark to the [`Timeline`] of the cluster, and returns it. `None`: a node has 0.11.0 or earlier. Needs the level
    /// `operate`. Cancel-safe.
    pub async fn mark_timeline(&self, deadline: Option<Duration>) -> Result<Option<Timeline>> {
        self.ask_timeline(false, deadline).await
    }

    /// As [`Admin::mark_timeline`], without adding a mark.
    pub async fn timeline(&self, deadline: Option<Duration>) -> Result<Option<Timeline>> {
        self.ask_timeline(true, deadline).await
    }

    async fn ask_timeline(&self, dry_run: bool, deadline: Option<Duration>) -> Result<Option<Timeline>> {
        match self.sender.send(AdminRequest::mark_timeline(dry_run), deadline).await {
            Err(Error::Invalid { field, .. }) if field == MARK_CALL => Ok(None),
            answer => answer.map(Some),
        }
    }

    /// The timestamps of the shard with a key, after its last timestamp was raised to `at_least`. It can be
    /// repeated safely, so attempts without a response are repeated. Cancel-safe.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the clock of the shard's leader is too far behind `at_least`.
    pub async fn raise_timestamp(
        &self,
        key: Key,
        at_least: Timestamp,
        deadline: Option<Duration>,
    ) -> Result<ReadableShard> {
        let raise = KeyRequest::raise_timestamp(RaiseTimestamp { key, at_least, skip_undecided: false });
        Ok(*self.sender.send(raise, deadline).await?)
    }

    /// Like [`Admin::raise_timestamp`], but does not wait for undecided writes to several shards. The last timestamp can
    /// therefore be below their versions. Cancel-safe.
    pub async fn reach_timestamp(
        &self,
        key: Key,
        at_least: Timestamp,
        deadline: Option<Duration>,
    ) -> Result<ReadableShard> {
        let raise = KeyRequest::raise_timestamp(RaiseTimestamp { key, at_least, skip_undecided: true });
        Ok(*self.sender.send(raise, deadline).await?)
    }

    /// Makes the shard with a key keep its history from a timestamp on, or all that is left of it. The hold ends after half
    /// of [`ReadableShard::history_ms`], unless the call is repeated. Cancel-safe.
    pub async fn hold_history(
        &self,
        key: Key,
        from: Timestamp,
        deadline: Option<Duration>,
    ) -> Result<ShardDescriptor> {
        Ok(*self.sender.send(KeyRequest::hold_history(HoldHistory { key, from }), deadline).await?)
    }

    /// Makes the shard with a key refuse watches, reads and request ids from before a timestamp, because they can belong
    /// to another cluster. Changes no key. Cancel-safe.
    pub async fn begin_history(
        &self,
        key: Key,
        at: Timestamp,
        deadline: Option<Duration>,
    ) -> Result<ShardDescriptor> {
        Ok(*self.sender.send(KeyRequest::begin_history(BeginHistory { key, at }), deadline).await?)
    }

    /// One page of the versions that were made in a span of time. The shard's last timestamp must have reached the end of
    /// the span: see [`Admin::raise_timestamp`]. Cancel-safe.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the shard no longer keeps the history of that time.
    pub async fn read_changes(&self, wanted: ReadChanges, deadline: Option<Duration>) -> Result<ChangesPage> {
        Ok(self.read_tagged_changes(wanted, deadline).await?.page)
    }

    /// Like [`Admin::read_changes`], with the tag of each version. For commands. Any release can change it.
    #[doc(hidden)]
    pub async fn read_tagged_changes(
        &self,
        wanted: ReadChanges,
        deadline: Option<Duration>,
    ) -> Result<TaggedPage> {
        self.sender.send(KeyRequest::read_changes(wanted), deadline).await
    }

    /// Fails if the given addresses belong to several clusters. For commands. Any release can change it.
    #[doc(hidden)]
    pub async fn check_endpoints(&self) -> Result<()> {
        let endpoints = self.sender.endpoints();
        if endpoints.len() == 1 {
            return Ok(());
        }
        check_one_cluster(&self.ask_all(endpoints, ENDPOINT_WAIT.min(self.sender.deadline())).await)
    }

    async fn change<A>(
        &self,
        request: TypedRequest<A, AdminRequest>,
        deadline: Option<Duration>,
    ) -> Result<A> {
        if let Some(check) = &self.endpoint_check {
            Box::pin(check.get_or_try_init(|| self.check_endpoints())).await?;
        }
        self.sender.send(request, deadline).await
    }

    async fn ask_all(&self, addresses: Vec<String>, each: Duration) -> Vec<(String, Result<NodeStatus>)> {
        let questions = addresses.into_iter().map(|address| async move {
            let answer = self.status_of(&address, each).await;
            (address, answer)
        });
        join_all(questions).await
    }
}

/// Each cluster numbers its own nodes and groups, so the answers of two clusters cannot be combined.
fn check_one_cluster(answers: &[(String, Result<NodeStatus>)]) -> Result<()> {
    let mut clusters =
        answers.iter().filter_map(|(address, answer)| Some((address, answer.as_ref().ok()?.cluster)));
    let Some((first, cluster)) = clusters.next() else { return Ok(()) };
    let Some((second, other)) = clusters.find(|(_, other)| *other != cluster) else { return Ok(()) };
    Err(two_clusters([(first.as_str(), cluster), (second.as_str(), other)]))
}

fn missing_members(cluster: &ClusterStatus) -> Vec<Member> {
    let mut missing: BTreeMap<NodeId, Member> = BTreeMap::new();
    for member in cluster.nodes.values().flat_map(|node| &node.members) {
        if !cluster.nodes.contains_key(&member.id) {
            missing.insert(member.id, member.clone());
        }
    }
    missing.into_values().collect()
}
