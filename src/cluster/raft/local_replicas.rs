//! Access of a state machine to the other replicas on the same node.

use futures::FutureExt;
use futures::future::BoxFuture;

use quorate_base::types::ReplicaId;
use quorate_storage::machine::{MachineError, Prerequisite};

/// What a state machine needs from the node for replicas other than its own.
pub trait LocalReplicas: Send + Sync + 'static {
    /// The state machine has created these replicas in the engine. Called without locks on a thread that may
    /// block.
    fn created(&self, replicas: Vec<ReplicaId>);

    /// These replicas have ended: their rows are removed from the engine, which is not flushed yet. Called
    /// like [`LocalReplicas::created`].
    fn removed(&self, replicas: Vec<ReplicaId>);

    /// Applies another replica's log up to the position that an entry needs. That replica then stays stopped.
    /// Returns an error when it cannot reach the position. Cancel-safe: the call may be repeated.
    fn fulfill(&self, prerequisite: Prerequisite) -> BoxFuture<'static, Result<(), MachineError>>;

    /// Whether this node has lost entries that the prerequisite needs, as after a restore of its disk. Their group has ended,
    /// so no leader sends them again. Blocks.
    fn has_lost(&self, _prerequisite: Prerequisite) -> Result<bool, MachineError> {
        Ok(false)
    }

    /// Stops these replicas permanently. Cancel-safe.
    fn stop(&self, replicas: Vec<ReplicaId>) -> BoxFuture<'static, ()>;
}

/// For a replica whose state machine never needs other replicas.
pub struct NoLocalReplicas;

impl LocalReplicas for NoLocalReplicas {
    fn created(&self, _replicas: Vec<ReplicaId>) {}

    fn removed(&self, _replicas: Vec<ReplicaId>) {}

    fn fulfill(&self, prerequisite: Prerequisite) -> BoxFuture<'static, Result<(), MachineError>> {
        let missing = MachineError::Failed(format!(
            "the entry needs {prerequisite}, which does not exist on this node"
        ));
        async { Err(missing) }.boxed()
    }

    fn stop(&self, _replicas: Vec<ReplicaId>) -> BoxFuture<'static, ()> {
        async {}.boxed()
    }
}
