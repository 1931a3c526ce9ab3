//! The parts of an open node that answer requests.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tracing::warn;

use quorate_api::error::{Error, Result};
use quorate_api::etcd::names;
use quorate_api::standby_record::is_write_of_run;
use quorate_api::wire::request::{
    Channel, Confirmation, CreateReplica, Creation, GroupStatus, JoinRequest, JoinResponse, MembershipStatus,
    NodeStatus, RaiseTimestamp, ReadableShard, ReplicaName, SplitShard, StatusQuery,
};
use quorate_base::env::tasks::offload;
use quorate_base::types::inspection::MemoryBudget;
use quorate_base::types::node::{DiskSpace, Identity, JoiningNode, Member};
use quorate_base::types::report::{FEATURE_LEVEL_MIN, NodeReport, RELEASE_MIN};
use quorate_base::types::request::{Mutation, Write, WriteKind};
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::transaction::{Prepare, Step};
use quorate_base::types::{GroupId, Key, NodeId, Position, ShardId, Timestamp};
use quorate_cluster::node::agent::fitness::FitnessTable;
use quorate_cluster::node::changes::membership::MembershipChanges;
use quorate_cluster::node::changes::merge::Merges;
use quorate_cluster::node::changes::split;
use quorate_cluster::node::members::access::Access;
use quorate_cluster::node::members::initial_nodes::Formed;
use quorate_cluster::node::members::member_list::Members;
use quorate_cluster::node::members::standby::StandbyMark;
use quorate_cluster::node::placement::client::PlacementClient;
use quorate_cluster::node::recovery::SurvivorHandle;
use quorate_cluster::node::replicas::barrier::catch_up;
use quorate_cluster::node::replicas::cluster_clock::ClusterClock;
use quorate_cluster::node::replicas::manager::ReplicaManagerHandle;
use quorate_cluster::node::replicas::orphans::RemovalHints;
use quorate_cluster::node::replicas::registry::Registry;
use quorate_cluster::node::replicas::replica::Replica;
use quorate_cluster::node::routing::keyspaces::Keyspaces;
use quorate_cluster::node::routing::round_trips::RoundTrips;
use quorate_cluster::node::routing::router::Router;
use quorate_cluster::node::selfcheck::checks::Checks;
use quorate_cluster::placement::{PlacementAnswer, PlacementCommand};
use quorate_cluster::raft::{Group, HeardLists};
use quorate_storage::engine::Engine;
use quorate_storage::wal::Wal;

use crate::access::deletions::Deletions;
use crate::access::writes::AuditedPrefixes;
use crate::admission::fair_use::FairUse;
use crate::admission::growth::Growth;
use crate::diagnostics::conditions::Conditions;
use crate::diagnostics::samples::History;
use crate::etcd_jobs::WriterQueue;
use crate::health::defrags::Defrags;
use crate::health::readiness_state::Readiness;
use crate::health::space::{Space, majority_has};
use crate::memory::budgets::Budgets;
use crate::transaction_jobs::Transactions;

/// The parts of an open node that answer requests.
pub struct Host {
    pub identity: Identity,
    /// The node's entry in the list of members.
    pub member: Member,
    /// The cluster as it was formed.
    pub formed: Formed,
    /// The members of the cluster.
    pub members: Arc<Members>,
    /// Finds nodes for keys without a replica here.
    pub router: Arc<Router>,
    /// The distances to other nodes; `None` on a node without a region.
    pub round_trips: Option<Arc<RoundTrips>>,
    /// Sends requests to placement.
    pub placement: PlacementClient,
    pub keyspaces: Arc<Keyspaces>,
    /// The users and roles.
    pub access: Arc<Access>,
    /// Whether the cluster is a standby.
    pub standby: Arc<StandbyMark>,
    /// The replicas on this node.
    pub registry: Arc<Registry>,
    /// The lists of quiet heartbeats that they have joined.
    pub heard_lists: HeardLists,
    /// Creates and destroys replicas.
    pub replica_manager: ReplicaManagerHandle,
    /// Changes the membership of shards that this node leads.
    pub changes: MembershipChanges,
    /// Merges shards that this node leads.
    pub merges: Merges,
    /// Receives hints that a replica may have been removed from its group.
    pub hints: RemovalHints,
    /// Answers other nodes' checks of the replicas here.
    pub checks: Checks,
    /// Takes part in a recovery after the loss of a majority.
    pub survivor: SurvivorHandle,
    /// Sends requests to other nodes.
    pub channel: Arc<dyn Channel>,
    /// The clock for timestamps and request ids.
    pub clock: ClusterClock,
    /// When the node was started.
    pub started: Instant,
    /// The node's disk space.
    pub space: Arc<Space>,
    /// The requests to return unused disk space.
    pub defrags: Defrags,
    /// When the disk will be full; `None` if its free space does not fall.
    pub disk_full_in: watch::Receiver<Option<Duration>>,
    pub engine: Arc<dyn Engine>,
    pub wal: Wal,
    /// What the node has last measured for placement.
    pub report: watch::Receiver<Option<NodeReport>>,
    /// How well this node and the others could lead.
    pub fitness: Arc<FitnessTable>,
    pub conditions: Conditions,
    pub deletions: Deletions,
    pub audited_prefixes: AuditedPrefixes,
    /// The limits of callers and keyspaces.
    pub fair_use: FairUse,
    /// The limits of memory.
    pub budgets: Arc<Budgets>,
    /// The last hour of all nodes, for the console.
    pub history: Mutex<History>,
    /// Whether the node is ready.
    pub readiness: Readiness,
    /// Sends requests of the etcd API to the writers on this node.
    pub etcd: WriterQueue,
    /// The writes to several shards that this node coordinates.
    pub transactions: Transactions,
}

impl Host {
    /// What each budget of memory holds.
    pub(crate) fn report_budgets(&self) -> Vec<MemoryBudget> {
        let catch_ups = self.registry.shards().first().map(|replica| replica.reader().catch_up_budget());
        self.budgets.report().into_iter().chain(catch_ups).collect()
    }

    /// Rejects a write if a majority of the replicas has too little disk space. Deletes need less than puts.
    /// Called on the shard's leader.
    pub fn check_space(&self, replica: &Replica, write: &Write) -> Result<()> {
        match &write.kind {
            WriteKind::Keys { operations, .. } | WriteKind::WithRanges { operations, .. } => {
                self.check_space_of(replica, needed_by(operations))
            }
            WriteKind::Range { .. } => self.check_space_of(replica, DiskSpace::Low),
        }
    }

    /// Like [`Host::check_space`], for a step of a write to several shards.
    pub fn check_space_for_step(&self, replica: &Replica, step: &Step) -> Result<()> {
        let needed = match step {
            Step::Prepare(Prepare { part, .. }) | Step::PrepareKeepingHistory(Prepare { part, .. }) => {
                needed_by(&part.operations)
            }
            Step::Commit(_) | Step::Finish(_) | Step::Forget(_) | Step::Protect(_) => DiskSpace::Low,
        };
        self.check_space_of(replica, needed)
    }

    /// The full keyspaces in which a write needs more space, as far as the values in this replica show.
    pub(super) fn growth<'a>(&self, replica: &Replica, write: &'a Write) -> Vec<Growth<'a>> {
        let full = self.fair_use.full_keyspaces_of(write.operations());
        if full.is_empty() {
            return Vec::new();
        }
        // A standby stores whatever its source has.
        if self.standby.is_set() && is_write_of_run(&write.kind) {
            return Vec::new();
        }
        let read =
            |key: &Key| Some(replica.reader().get(key, None).ok()?.value.into_option().map(|it| it.value));
        let growing = full.into_iter().filter_map(|keyspace| {
            let mut growth = Growth::of(keyspace, write.operations());
            growth.subtract_known(read);
            (!growth.fits()).then_some(growth)
        });
        growing.collect()
    }

    pub(crate) fn check_space_of(&self, replica: &Replica, needed: DiskSpace) -> Result<()> {
        // The leader itself must have enough space too, since it writes every entry first.
        let here = self.space.disk_space() >= needed;
        match here && (!self.space.others_low() || self.others_have(needed, replica)) {
            true => Ok(()),
            false => Err(Error::NoSpace { free_bytes: self.space.free_bytes() }),
        }
    }

    fn others_have(&self, needed: DiskSpace, replica: &Replica) -> bool {
        let membership = replica.group().membership();
        majority_has(needed, &membership, |node| match node {
            here if here == self.identity.node => Some(self.space.disk_space()),
            other => self.channel.disk_space(other),
        })
    }

    /// The names of the nodes that are known to have too little disk space for puts.
    pub(crate) fn full_nodes(&self) -> Vec<String> {
        let is_full = |member: &Member| {
            if member.id == self.identity.node {
                return self.space.is_low();
            }
            !member.is_removed()
                && self.channel.disk_space(member.id).is_some_and(|space| space != DiskSpace::Enough)
        };
        self.members.list().into_iter().filter(is_full).map(|member| member.name).collect()
    }

    /// Rejects a node that is not in the local list of members. A new member appears there within a second.
    pub fn check_member(&self, node: NodeId) -> Result<()> {
        match self.members.list().iter().any(|member| member.id == node) {
            true => Ok(()),
            false => Err(Error::unavailable(
                node,
                "this node does not know it yet; check the node's id or retry in a second",
            )),
        }
    }

    /// The shard that contains a key, according to local routes, which may be outdated.
    pub fn locate_shard(&self, key: &[u8]) -> Option<ShardDescriptor> {
        self.router.locate(key).ok().map(|route| route.shard)
    }

    /// Splits a shard that this node leads.
    pub async fn split_shard(&self, split: SplitShard) -> Result<(ShardDescriptor, ShardDescriptor)> {
        let replica = self.registry.shard(split.shard)?;
        if self.find_split(&split).is_some() {
            // This replica may lack a merge that has undone that split.
            catch_up(replica.group(), &self.channel).await?;
        }
        let left = replica.reader().descriptor();
        if let Some(right) = self.find_split(&split).filter(|_| !left.range.contains(&split.at)) {
            return Ok((left, right));
        }

        let (left, right) = split::split(&replica, &self.placement, split.at, None).await?;
        self.router.learn(&right, Some(self.identity.node));
        Ok((left, right))
    }

    /// The right half, if the shard was already split at this key. The answer to the first request may have
    /// been lost.
    fn find_split(&self, split: &SplitShard) -> Option<ShardDescriptor> {
        let row = self.registry.shard_of(&split.at).ok()?.reader().row();
        let origin = row.split_origin.as_ref()?;
        let is_it = origin.parent == split.shard && row.descriptor.range.start == split.at;
        is_it.then(|| row.descriptor.clone())
    }

    /// Adds a node to the cluster. A repeated request returns the same id.
    pub async fn join(&self, join: JoinRequest, until: Instant) -> Result<JoinResponse> {
        self.check_joining_node(&join)?;
        self.check_name(&join.joining_node).await?;
        let joining_node = join.joining_node.clone();
        let command = PlacementCommand::AddMember(join.joining_node);
        let node = match self.placement.propose_until(command, until).await? {
            PlacementAnswer::Member(node) => node,
            other => return Err(Error::Internal(format!("placement has added no member: {other:?}"))),
        };
        if let Err(error) = self.members.learn(vec![joining_node.into_member(node)]).await {
            warn!(%error, "cannot store the list of members; it will be fetched again after a restart");
        }
        Ok(JoinResponse {
            node,
            cluster: self.formed.cluster,
            initial_nodes: self.formed.initial_nodes.clone(),
            members: self.members.list(),
        })
    }

    fn check_joining_node(&self, join: &JoinRequest) -> Result<()> {
        let JoinRequest { token, joining_node, feature_level } = join;
        if *token != self.formed.token {
            let reason = format!(
                "cluster {} was formed with another --initial-cluster-token than {token:?}; check the addresses in \
                 --join, or set the token of that cluster",
                self.formed.cluster
            );
            return Err(Error::invalid("token", reason));
        }
        if *feature_level < FEATURE_LEVEL_MIN {
            let reason = format!(
                "this program is from before release {RELEASE_MIN}, and cannot run in one cluster with quorate {}; use the \
                 version of the other nodes",
                env!("CARGO_PKG_VERSION")
            );
            return Err(Error::invalid("feature_level", reason));
        }
        if *feature_level < self.members.feature_level() {
            let reason = "all nodes of the cluster have a later version of quorate; use their version";
            return Err(Error::invalid("feature_level", reason));
        }
        if joining_node.name.is_empty() {
            return Err(Error::invalid("name", "must not be empty; set --name"));
        }
        if joining_node.node_address.is_empty() || joining_node.client_address.is_empty() {
            let reason = "a joining node must send its client and node addresses";
            return Err(Error::invalid("node_address", reason));
        }
        match self.formed.node_of(joining_node.incarnation) {
            Some(initial_node) => Err(Error::invalid(
                "incarnation",
                format!(
                    "the data directory is an old copy of the one of {initial_node}, an initial node of the cluster; start this node with an empty data directory"
                ),
            )),
            None => Ok(()),
        }
    }

    /// Rejects a name that a running node has. A node that has lost its disk may join under its former name: its former
    /// identity no longer answers. This is not asked if the address is the same.
    async fn check_name(&self, joining_node: &JoiningNode) -> Result<()> {
        let JoiningNode { name, incarnation, node_address, .. } = joining_node;
        let others = self.members.list().into_iter().filter(|member| {
            member.name == *name && member.incarnation != *incarnation && member.node_address != *node_address
        });
        for other in others {
            if self.answers(other.id).await {
                let address = &other.node_address;
                let reason =
                    format!("the running node at {address} is called {name} too; choose another --name");
                return Err(Error::invalid("name", reason));
            }
        }
        Ok(())
    }

    /// The timestamps of a shard that this node leads. Raises the last one if the request asks for that.
    pub async fn raise_timestamp(&self, replica: &Replica, raise: &RaiseTimestamp) -> Result<ReadableShard> {
        let readable = replica.readable(raise.skip_undecided).await?;
        if readable.last >= raise.at_least {
            return Ok(readable);
        }
        self.check_space_of(replica, DiskSpace::Low)?;
        replica.raise_to(raise.at_least, raise.skip_undecided).await
    }

    /// Keeps the history of a shard that this node leads.
    pub async fn hold_history(&self, replica: &Replica, from: Timestamp) -> Result<ShardDescriptor> {
        replica.group().leading()?;
        self.check_space_of(replica, DiskSpace::Enough)?;
        replica.hold_history(from).await
    }

    /// The position that a read on a follower must wait for. Fails unless this node leads the group.
    pub async fn read_position(
        &self,
        group: GroupId,
        confirmation: Option<Confirmation>,
    ) -> Result<Position> {
        match group {
            GroupId::Shard(shard) => self.registry.shard(shard)?.read_position_for(confirmation).await,
            GroupId::Placement => self.registry.group(group)?.read_position_for(confirmation).await,
        }
    }

    /// Creates a replica here. If another replica of the shard is in the way, it may have been removed from
    /// the group, and this is checked.
    pub async fn create_replica(&self, create: CreateReplica) -> Result<Creation> {
        let (shard, replica) = (create.descriptor.id, create.replica);
        let creation = self.replica_manager.create(create).await?;
        match self.registry.group(shard.group()) {
            Ok(other) if creation == Creation::NotYet && other.replica() != replica => {
                self.hints.may_have_left(other.replica());
            }
            Ok(_) | Err(_) => {}
        }
        Ok(creation)
    }

    /// Whether a replica belongs to its shard, with the shard's descriptor. Fails unless this node leads the
    /// shard, which a quorum must confirm, since the answer may lead to the replica's destruction.
    pub async fn standing(&self, name: ReplicaName) -> Result<(MembershipStatus, ShardDescriptor)> {
        let group = match self.registry.group(name.shard.group()) {
            Ok(group) => group,
            Err(error) => return self.absorber(name.shard).await.unwrap_or(Err(error)),
        };
        let position = self.read_position(group.id(), None).await?;
        group.wait_applied(position).await?;
        let shard = self.registry.descriptor(group.id())?;
        let is_member = group.membership().nodes.contains_key(&name.replica)
            || shard.replicas.iter().any(|known| known.id == name.replica);
        // After reading the membership, so that a change that has just ended is not missed.
        let standing = match is_member {
            true => MembershipStatus::Member,
            false if self.changes.may_become_member(name.replica) => MembershipStatus::NotYet,
            false => MembershipStatus::NonMember,
        };
        Ok((standing, shard))
    }

    /// The answer of a shard led here that has absorbed `shard`.
    async fn absorber(&self, shard: ShardId) -> Option<Result<(MembershipStatus, ShardDescriptor)>> {
        let absorber = self.registry.absorbers(shard).into_iter().next()?;
        let confirmed = async {
            let position = absorber.read_position().await?;
            absorber.group().wait_applied(position).await?;
            let absorbed = absorber.reader().row().merge.absorbed.clone();
            let standing = MembershipStatus::Absorbed(absorbed);
            Ok((standing, absorber.reader().descriptor()))
        };
        Some(confirmed.await)
    }

    pub async fn status(&self, query: StatusQuery) -> Result<NodeStatus> {
        let mut status = self.current_status();
        if query.state_hash {
            for group in &mut status.groups {
                self.hash_state(group).await?;
            }
        }
        Ok(status)
    }

    /// Adds the hash of a shard's state. `applied_index` becomes the hashed position.
    async fn hash_state(&self, status: &mut GroupStatus) -> Result<()> {
        let GroupId::Shard(shard) = status.group else {
            return Ok(());
        };
        let reader = self.registry.shard(shard)?.reader().clone();
        let hashed = offload(move || reader.state_hash()).await;
        let hashed = hashed.map_err(|error| Error::Internal(format!("hash {shard}: {error}")))?;
        status.state_hash = Some(hashed.hash);
        status.applied_index = hashed.position.map_or(0, |position| position.index);
        Ok(())
    }

    fn current_status(&self) -> NodeStatus {
        let groups = self.registry.groups();
        NodeStatus {
            cluster: self.identity.cluster,
            member: self.member.clone(),
            version: env!("CARGO_PKG_VERSION").to_string(),
            uptime_s: self.started.elapsed().as_secs(),
            ready: self.readiness.is_ready(),
            free_bytes: self.space.free_bytes(),
            disk_full_in_s: self.disk_full_in.borrow().map(|time| time.as_secs()),
            groups: groups.iter().map(|it| self.group_status(it)).collect(),
            members: self.members.list(),
        }
    }

    fn group_status(&self, group: &Group) -> GroupStatus {
        let view = group.view();
        let shard = match group.id() {
            GroupId::Shard(shard) => self.registry.shard(shard).ok(),
            GroupId::Placement => None,
        };
        GroupStatus {
            group: group.id(),
            replica: group.replica(),
            role: view.role.to_string(),
            leader: view.leader.map(|leader| leader.node),
            term: view.term,
            last_index: view.last_index,
            applied_index: view.applied_index,
            purged_index: view.purged_index,
            shard: shard.map(|replica| replica.reader().row().descriptor.clone()),
            state_hash: None,
        }
    }
}

/// The disk space that these changes need.
fn needed_by(operations: &[Mutation]) -> DiskSpace {
    match operations.iter().any(|it| it.leaves_value() && !names::is_always_written(it.key())) {
        true => DiskSpace::Enough,
        false => DiskSpace::Low,
    }
}
