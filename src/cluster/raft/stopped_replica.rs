//! A replica whose Raft group is not running here. It keeps its log and its state, and can apply its log
//! further.

use std::sync::Arc;

use quorate_base::env::tasks::offload;
use quorate_base::types::Position;
use quorate_base::types::log::LogEntry;
use quorate_storage::machine::{MachineError, StateMachine};
use quorate_storage::wal::ReplicaLog;

use crate::raft::config::Options;
use crate::raft::group::Group;
use crate::raft::local_replicas::LocalReplicas;
use crate::raft::state_machine::{Fail, Flush, HostedMachine};

/// Limit of bytes in one batch of entries.
const READ_BYTES_MAX: usize = 1024 * 1024;

/// Clones share the same replica.
#[derive(Clone)]
pub struct StoppedReplica {
    hosted: Arc<HostedMachine>,
    log: ReplicaLog,
}

impl StoppedReplica {
    /// A replica whose group has not run since the node started and will not run.
    pub fn new(
        log: ReplicaLog,
        machine: Box<dyn StateMachine>,
        (flush, fail): (Flush, Fail),
        local_replicas: Arc<dyn LocalReplicas>,
    ) -> StoppedReplica {
        let hosted =
            HostedMachine::new(machine, flush, fail, local_replicas, Arc::default(), &Options::default());
        StoppedReplica { hosted, log }
    }

    /// The replica of a group that has ended.
    pub fn of(ended: &Group) -> StoppedReplica {
        StoppedReplica { hosted: Arc::clone(&ended.inner.hosted), log: ended.inner.store.log().clone() }
    }

    /// Applies the log up to `upto`, which must be known to be committed. Cancel-safe: a later call waits for
    /// work in progress and continues from there.
    ///
    /// # Errors
    /// When the log does not contain the entry.
    pub async fn replay(&self, upto: Position) -> Result<(), MachineError> {
        loop {
            let exclusive_use = self.hosted.exclusive_use().await;
            let applied = self.hosted.machine().applied().position;
            if applied.is_some_and(|at| at.index >= upto.index) {
                return Ok(());
            }
            let entries = self.read(applied, upto).await?;
            let hosted = Arc::clone(&self.hosted);
            let prerequisite = offload(move || {
                let prerequisite = hosted.on_machine(|machine| {
                    machine.apply(&entries)?;
                    Ok(machine.take_prerequisite())
                });
                drop(exclusive_use);
                prerequisite
            });
            if let Some(prerequisite) = prerequisite.await? {
                self.hosted.local_replicas().fulfill(prerequisite).await?;
            }
        }
    }

    /// The next entries; at least one.
    async fn read(&self, applied: Option<Position>, upto: Position) -> Result<Vec<LogEntry>, MachineError> {
        let failed = |why: String| {
            let id = self.log.id();
            MachineError::Failed(format!("apply the log of {id} up to {upto}: {why}"))
        };
        // An entry that is not in the log yet will never arrive, since the group is not running.
        let last = self.log.state().last;
        if last.is_none_or(|last| last.index < upto.index) {
            return Err(failed(format!("the log ends at {last:?}")));
        }
        let synced = self.log.synced(upto.index).await;
        synced.map_err(|error| failed(error.to_string()))?;
        let from = applied.map_or(0, |at| at.index + 1);
        let log = self.log.clone();
        let entries = offload(move || log.read(from..upto.index + 1, READ_BYTES_MAX)).await;
        let entries = entries.map_err(|error| failed(error.to_string()))?;
        let first = entries.first().map(|entry| entry.position.index);
        let last = entries.last().map(|entry| entry.position);
        match (first, last) {
            (Some(first), _) if applied.is_some() && first != from => {
                Err(failed(format!("the log has a gap: {first} follows {}", from - 1)))
            }
            (_, Some(last)) if last.index == upto.index && last != upto => {
                Err(failed(format!("the log has {last} at this index")))
            }
            (None, _) => Err(failed("the log returned no entries".to_owned())),
            (Some(_), _) => Ok(entries),
        }
    }
}
