//! Rebuilds the quarantined replicas of this node.

use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{AddReplica, AdminRequest, Call, ReplicaName, TypedRequest};
use quorate_base::env::tasks::TaskResult;
use quorate_base::telemetry::metrics;
use quorate_base::types::{GroupId, ReplicaId};
use quorate_storage::shard::Quarantined;

use crate::node::replicas::replica::Replica;
use crate::node::selfcheck::comparison;
use crate::node::selfcheck::retries::RebuildRetries;
use crate::raft::{Group, Leadership};

use crate::node::selfcheck::driver::SelfCheck;

/// How often quarantined replicas are examined.
const REBUILD_INTERVAL: Duration = Duration::from_secs(1);
/// How long one step may take. Filling the new replica is part of a step.
const STEP_MAX: Duration = Duration::from_secs(60);

impl SelfCheck {
    /// Replaces quarantined replicas of this node until `stop`.
    pub async fn rebuild(self, stop: CancellationToken) -> TaskResult {
        let mut ticks = interval(REBUILD_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (began, mut retries) = (Instant::now(), RebuildRetries::default());
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            let quarantined = self.checks.quarantined().await?;
            metrics::replicas_quarantined(quarantined.len());
            let ids: Vec<ReplicaId> = quarantined.iter().map(|one| one.replica).collect();
            retries.retain_only(&ids);
            for one in quarantined {
                let now_ms = || began.elapsed().as_millis() as u64;
                if !retries.is_due(one.replica, now_ms()) {
                    continue;
                }
                let has_waited = retries.has_waited(one.replica, now_ms());
                let step = self.rebuild_step(one, has_waited);
                let stepped = stop.run_until_cancelled(step).await;
                let Some(stepped) = stepped else {
                    return Ok(());
                };
                let Err(error) = stepped else {
                    retries.succeeded(one.replica);
                    continue;
                };
                let (shard, replica) = (one.shard, one.replica);
                if retries.failed(replica, now_ms(), &error.to_string()) {
                    warn!(%shard, %replica, %error, "rebuilding step failed; retrying with growing pauses");
                }
            }
            metrics::rebuilds_stuck(retries.stuck());
        }
        Ok(())
    }

    async fn rebuild_step(&self, quarantined: Quarantined, has_waited: bool) -> Result<()> {
        let Quarantined { replica: id, shard } = quarantined;
        match self.registry.group(shard.group()) {
            Ok(here) if here.replica() == id => self.leave_group(&here, quarantined, has_waited).await,
            Ok(here) if self.is_filled(&here) => {
                info!(%shard, old = %id, new = %here.replica(), "replica rebuilt");
                self.remove_mark(id).await
            }
            // The new replica is being filled.
            Ok(_) => Ok(()),
            Err(_) => match self.registry.absorbers(shard) {
                // Placement adds the next read replica.
                absorbers if absorbers.is_empty() && id.is_read_replica() => self.remove_mark(id).await,
                absorbers if absorbers.is_empty() => {
                    let node = self.me;
                    self.send_to_any_node(AdminRequest::add_replica(AddReplica { shard, node })).await
                }
                absorbers => self.quarantine_absorbers(id, absorbers).await,
            },
        }
    }

    fn is_filled(&self, group: &Group) -> bool {
        match group.id() {
            GroupId::Placement => group.applied().borrow().is_some(),
            GroupId::Shard(shard) => self.registry.shard(shard).is_ok_and(|replica| replica.is_filled()),
        }
    }

    /// The replica was marked while another one absorbed it. The absorbing replicas now have the damaged
    /// data.
    async fn quarantine_absorbers(&self, marked: ReplicaId, absorbers: Vec<Replica>) -> Result<()> {
        for absorber in absorbers {
            self.checks.quarantine(&absorber).await?;
        }
        self.remove_mark(marked).await
    }

    async fn remove_mark(&self, marked: ReplicaId) -> Result<()> {
        let forgotten = self.checks.remove_mark(marked).await;
        forgotten.map_err(|error| Error::Internal(error.to_string()))
    }

    /// Transfers the leadership, then has the replica removed from its group. `orphans.rs` destroys it
    /// afterwards.
    async fn leave_group(&self, here: &Group, quarantined: Quarantined, has_waited: bool) -> Result<()> {
        // A replica that has absorbed damaged data was marked by its state machine, which cannot do this.
        here.refuse_leadership();
        if matches!(*here.leadership().borrow(), Leadership::Leading { .. }) {
            return here.transfer_leader(None).await;
        }
        let Quarantined { replica, shard } = quarantined;
        let others = self.state_of_others(here).await;
        let removal_obstacle =
            comparison::removal_obstacle(replica, &others, has_waited, (self.has_disk_space)());
        if let Some(why) = removal_obstacle {
            return Err(Error::unavailable(here.id(), why));
        }
        self.checks.flush_marks().await;
        self.send_to_any_node(AdminRequest::remove_replica(ReplicaName { shard, replica })).await
    }

    /// Sends the request to any other node, which forwards it to the shard's leader.
    async fn send_to_any_node<A>(&self, request: TypedRequest<A, AdminRequest>) -> Result<()> {
        let mut refusal = Error::unavailable("the other nodes", "no other node is known");
        for node in (self.nodes)() {
            if node == self.me {
                continue;
            }
            let request = request.clone();
            let call = Call { request, deadline: STEP_MAX, forwarded: false, cluster: None };
            match self.channel.node(node).ask(call).await {
                Ok(_) => return Ok(()),
                // This is the leader's answer, so other nodes would return the same.
                Err(error @ Error::Invalid { .. }) => return Err(error),
                Err(error) => refusal = error,
            }
        }
        Err(refusal)
    }
}
