//! Marks replicas that diverged from their peers or have unreadable records. Pure.
//!
//! A quarantined replica serves no reads. It stays a member of its group, with its log and its vote, until
//! the group has replaced it by a new replica. The mark remains in the engine until then, so that the
//! replacement continues after a restart or a change of leader. A replica created from a quarantined one by a
//! split is quarantined too, and so is one that absorbs it.

use quorate_base::codec::{layout, value};
use quorate_base::types::{ReplicaId, ShardId};

use crate::engine::{Batch, Engine};
use crate::machine::MachineError;

const FORMAT: u8 = 1;

/// A quarantined replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Quarantined {
    pub replica: ReplicaId,
    /// The replica's shard.
    pub shard: ShardId,
}

/// Marks a replica. Not flushed: a mark lost in a power failure is created again by the next comparison.
pub fn mark(engine: &dyn Engine, quarantined: Quarantined) -> Result<(), MachineError> {
    let mut batch = Batch::default();
    let (engine_key, mark) = entry(quarantined);
    batch.put(engine_key, mark);
    Ok(engine.write(batch)?)
}

/// The engine's key and value of a mark.
pub(crate) fn entry(quarantined: Quarantined) -> (Vec<u8>, Vec<u8>) {
    let engine_key = layout::quarantined_replica(quarantined.replica);
    (engine_key, value::encode(FORMAT, &quarantined.shard))
}

/// Removes the mark, after the replica has been replaced.
pub fn unmark(engine: &dyn Engine, replica: ReplicaId) -> Result<(), MachineError> {
    let mut batch = Batch::default();
    batch.delete(layout::quarantined_replica(replica));
    Ok(engine.write(batch)?)
}

/// Whether a replica is marked.
pub fn is_marked(engine: &dyn Engine, replica: ReplicaId) -> Result<bool, MachineError> {
    Ok(engine.get(&layout::quarantined_replica(replica))?.is_some())
}

/// All quarantined replicas, by id.
pub fn marked(engine: &dyn Engine) -> Result<Vec<Quarantined>, MachineError> {
    let (start, end) = layout::quarantined_replicas();
    let marks = engine.scan(&start, &end, false);
    marks
        .map(|pair| {
            let (engine_key, shard) = pair?;
            Ok(Quarantined {
                replica: layout::quarantined_replica_of(&engine_key)?,
                shard: value::decode("the mark of a quarantine", FORMAT, &shard)?,
            })
        })
        .collect()
}
