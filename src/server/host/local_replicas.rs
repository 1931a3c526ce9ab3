//! The replicas on a node, and the answers to other nodes' questions about them.

use std::sync::Arc;

use quorate_api::error::Result;
use quorate_api::wire::request::{Confirmation, CreateReplica, Creation, MembershipStatus, ReplicaName};
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{GroupId, Position, ShardId};
use quorate_cluster::node::changes::membership::MembershipChanges;
use quorate_cluster::node::changes::merge::Merges;
use quorate_cluster::node::recovery::SurvivorHandle;
use quorate_cluster::node::replicas::manager::ReplicaManagerHandle;
use quorate_cluster::node::replicas::orphans::RemovalHints;
use quorate_cluster::node::replicas::registry::Registry;
use quorate_cluster::node::selfcheck::checks::Checks;
use quorate_cluster::raft::HeardLists;

/// The replicas, and the tasks that change them.
pub struct LocalReplicas {
    pub(crate) registry: Arc<Registry>,
    /// The lists of quiet heartbeats that they have joined.
    pub(crate) heard_lists: HeardLists,
    /// Creates and destroys replicas.
    pub(crate) manager: ReplicaManagerHandle,
    /// Changes the membership of shards that this node leads.
    pub(crate) changes: MembershipChanges,
    /// Merges shards that this node leads.
    pub merges: Merges,
    /// Receives hints that a replica may have been removed from its group.
    pub(crate) hints: RemovalHints,
    /// Answers other nodes' checks of the replicas here.
    pub(crate) checks: Checks,
    /// Takes part in a recovery after the loss of a majority.
    pub(crate) survivor: SurvivorHandle,
}

impl LocalReplicas {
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
        let creation = self.manager.create(create).await?;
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
}
