//! Stops replicas that a merge absorbs, and applies their logs up to the position of the merge. As the node's
//! `LocalReplicas`, it also tells `manager.rs` about the replicas that a split has created.
//!
//! A shard absorbs its right neighbour in the state in which the neighbour was frozen. The neighbour's
//! replica on this node may not have applied all entries up to the freeze, but its log has them, synced,
//! before the merge is proposed. So this needs no other node: the replica is retired, its group ends, and the
//! missing entries are applied from its log. One of them may itself absorb another shard or create one by a
//! split. A replica waits only for earlier entries, so there is no deadlock.
//!
//! After a crash the replica may not be open when the merge needs it, and then it is never opened. It may
//! even have no row: its creation record shows that a split created it, and the parent writes the row again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::mpsc;
use tracing::info;

use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::{offload, send_blocking};
use quorate_base::types::{ReplicaId, ShardId};
use quorate_storage::machine::{MachineError, Prerequisite};
use quorate_storage::shard::{self, ShardMachine};

use crate::node::replicas::manager::ReplicaEvent;
use crate::node::replicas::opener::ReplicaStores;
use crate::raft::{Fail, Flush, Group, LocalReplicas, StoppedReplica};

/// Gives the state machines of this node access to other replicas.
pub struct MergePreparer {
    this: Weak<MergePreparer>,
    stores: ReplicaStores,
    flush: Flush,
    fail: Fail,
    replica_manager: mpsc::Sender<ReplicaEvent>,
    /// Stopped replicas, until their row is removed.
    retired: Mutex<BTreeMap<ReplicaId, Retired>>,
}

/// A retired replica.
#[derive(Clone)]
struct Retired {
    /// The group, if it was running.
    group: Option<Group>,
    stopped_replica: StoppedReplica,
}

impl MergePreparer {
    /// Creates the preparer. It reports created and ended replicas to the replica manager.
    pub fn new(
        stores: ReplicaStores,
        (flush, fail): (Flush, Fail),
        replica_manager: mpsc::Sender<ReplicaEvent>,
    ) -> Arc<MergePreparer> {
        Arc::new_cyclic(|this| MergePreparer {
            this: Weak::clone(this),
            stores,
            flush,
            fail,
            replica_manager,
            retired: Mutex::default(),
        })
    }

    fn this(&self) -> Arc<MergePreparer> {
        let this = self.this.upgrade();
        this.expect("the caller has a reference")
    }

    async fn prepare(self: Arc<Self>, need: Prerequisite) -> Result<(), MachineError> {
        let Some(replica) = need.replica else {
            return Err(MachineError::Failed(format!("no replica on this node can provide {need}")));
        };
        info!(%replica, shard = %need.shard, position = %need.position, "preparing replica to be absorbed");
        self.pass_readers_to_the_left(need.shard);

        let stopped_replica = match self.stop_replica(replica).await {
            Some(stopped_replica) => stopped_replica,
            None => self.open_stopped(replica).await?,
        };
        stopped_replica.replay(need.position).await
    }

    /// Keeps the keys of a read replica fresh after its left neighbour has absorbed them.
    fn pass_readers_to_the_left(&self, absorbed: ShardId) {
        let Ok(right) = self.stores.registry.shard(absorbed) else { return };
        let border = Some(right.reader().descriptor().range.start);

        let replicas = self.stores.registry.shards();
        if let Some(left) = replicas.iter().find(|left| left.reader().row().descriptor.range.end == border) {
            left.inherit_readers(&right);
        }
    }

    /// Ends the replica's group. Returns `None` if the group was not running.
    async fn stop_replica(&self, replica: ReplicaId) -> Option<StoppedReplica> {
        if let Some(group) = self.stores.registry.retire(replica).await {
            // Store this before any await: if this call is dropped, the next one must find it.
            let stopped_replica = StoppedReplica::of(&group);
            let group = Some(group);
            self.retired.locked().insert(replica, Retired { group, stopped_replica });
        }
        let retired = self.retired.locked().get(&replica).cloned()?;
        if let Some(group) = &retired.group {
            group.end().await;
        }
        self.stores.registry.mark_stopped(replica);
        Some(retired.stopped_replica)
    }

    /// Opens the state of a replica that is not running and will never run.
    async fn open_stopped(self: &Arc<Self>, replica: ReplicaId) -> Result<StoppedReplica, MachineError> {
        let log = self.stores.wal.log(replica);
        let log = log.ok_or_else(|| MachineError::Failed(format!("{replica} has no log here")))?;
        let machine = self.with_row(replica).await?;
        let local_replicas: Arc<dyn LocalReplicas> = self.this();
        let callbacks = (Arc::clone(&self.flush), Arc::clone(&self.fail));
        let stopped_replica = StoppedReplica::new(log, Box::new(machine), callbacks, local_replicas);
        let retired = Retired { group: None, stopped_replica };
        // Another call may have stored one first.
        let stopped_replica = self.retired.locked().entry(replica).or_insert(retired).stopped_replica.clone();
        self.stores.registry.mark_stopped(replica);
        Ok(stopped_replica)
    }

    /// The replica's state, as soon as it has a row.
    async fn with_row(&self, replica: ReplicaId) -> Result<ShardMachine, MachineError> {
        let mut changes = self.stores.registry.changes();
        loop {
            changes.mark_unchanged();
            let stores = self.stores.clone();
            if let Some(machine) = offload(move || stores.shard(replica)).await? {
                return Ok(machine);
            }
            if self.stores.wal.log(replica).is_none() {
                return Err(MachineError::Failed(format!("{replica} has ended without a row")));
            }
            let changed = changes.changed().await;
            changed.expect("the registry owns the sender");
        }
    }
}

impl LocalReplicas for MergePreparer {
    fn created(&self, replicas: Vec<ReplicaId>) {
        self.stores.registry.notify_changed();
        // The receiver is gone if the node is stopping.
        send_blocking(&self.replica_manager, ReplicaEvent::Seeded(replicas));
    }

    fn removed(&self, replicas: Vec<ReplicaId>) {
        self.retired.locked().retain(|replica, _| !replicas.contains(replica));
        send_blocking(&self.replica_manager, ReplicaEvent::Ended(replicas));
    }

    fn fulfill(&self, need: Prerequisite) -> BoxFuture<'static, Result<(), MachineError>> {
        self.this().prepare(need).boxed()
    }

    fn has_lost(&self, need: Prerequisite) -> Result<bool, MachineError> {
        let Some(replica) = need.replica else { return Ok(false) };
        let last = self.stores.wal.log(replica).and_then(|log| log.state().last);
        if last >= Some(need.position) {
            return Ok(false);
        }

        // After a snapshot and a power cut, the state can be ahead of the log.
        let rows = shard::rows(self.stores.engine.as_ref())?;
        Ok(!rows.iter().any(|(id, row)| *id == replica && row.applied.position >= Some(need.position)))
    }

    fn stop(&self, replicas: Vec<ReplicaId>) -> BoxFuture<'static, ()> {
        let this = self.this();
        async move {
            for replica in replicas {
                this.stop_replica(replica).await;
            }
        }
        .boxed()
    }
}
