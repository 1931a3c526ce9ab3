//! Describes a node and its replicas.

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{GroupStatus, NodeStatus, StatusQuery};
use quorate_base::env::tasks::offload;
use quorate_base::types::GroupId;
use quorate_base::types::inspection::MemoryBudget;
use quorate_cluster::raft::Group;

use crate::host::Host;

impl Host {
    /// What each budget of memory holds.
    pub(crate) fn report_budgets(&self) -> Vec<MemoryBudget> {
        let catch_ups =
            self.replicas.registry.shards().first().map(|replica| replica.reader().catch_up_budget());
        self.admission.budgets.report().into_iter().chain(catch_ups).collect()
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
        let reader = self.replicas.registry.shard(shard)?.reader().clone();
        let hashed = offload(move || reader.state_hash()).await;
        let hashed = hashed.map_err(|error| Error::Internal(format!("hash {shard}: {error}")))?;
        status.state_hash = Some(hashed.hash);
        status.applied_index = hashed.position.map_or(0, |position| position.index);
        Ok(())
    }

    fn current_status(&self) -> NodeStatus {
        let groups = self.replicas.registry.groups();
        NodeStatus {
            cluster: self.identity.cluster,
            member: self.cluster.member.clone(),
            version: env!("CARGO_PKG_VERSION").to_string(),
            uptime_s: self.started.elapsed().as_secs(),
            ready: self.readiness.is_ready(),
            free_bytes: self.disk.space.free_bytes(),
            disk_full_in_s: self.disk.full_in.borrow().map(|time| time.as_secs()),
            groups: groups.iter().map(|it| self.group_status(it)).collect(),
            members: self.cluster.members.list(),
            lineage: self.cluster.standby.lineage(),
        }
    }

    fn group_status(&self, group: &Group) -> GroupStatus {
        let view = group.view();
        let shard = match group.id() {
            GroupId::Shard(shard) => self.replicas.registry.shard(shard).ok(),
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
